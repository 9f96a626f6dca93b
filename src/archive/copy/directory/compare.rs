//! Compares a file of the destination with one of the source. Holes are not read.
//!
//! If the source has parts, each range of the existing file is hashed and compared with the CID of
//! its leaf, so the leaves rarely have to be loaded. A leaf is either *raw* (the bytes themselves)
//! or wrapped in a dag-pb node.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use cairnfs_base::content::{Profile, leaf};
use cairnfs_base::types::{Block, Cid, cid};
use rustix::fs::SeekFrom;
use rustix::io::Errno;

use crate::backup::Progress;
use crate::backup::error::Result;
use crate::copy::node::Content;
use crate::copy::source::{FileData, Parts, Piece, leaf_content};

/// Bytes that are read at a time where zeros are expected.
const CHUNK_BYTES: u64 = 1 << 20;

/// Returns a range of a file, or `None` if it cannot be read or is longer than any block.
fn read_range(file: &File, offset: u64, len: u64) -> Option<Vec<u8>> {
    let len = usize::try_from(len).ok()?;
    if len > Block::MAX_LEN {
        return None;
    }

    let mut data = vec![0; len];
    file.read_exact_at(&mut data, offset).ok()?;
    Some(data)
}

/// Returns whether a range of a file hashes to the leaf `id`. The result can be false despite equal
/// bytes, if another program encoded the leaf as dag-pb in a different way.
pub(super) fn has_leaf(file: &File, offset: u64, len: u64, id: &Cid) -> bool {
    let Some(data) = read_range(file, offset, len) else { return false };
    if id.codec() == cid::RAW {
        return cid::verify(id, &data) == cid::Verdict::Match;
    }
    let (link, _) = leaf(&Profile::UNIXFS_V0_2015, &data);
    link.cid.hash() == id.hash()
}

/// Returns whether a file has no byte other than zero in `range`, which may exceed its end.
pub(super) fn has_only_zeros(
    file: &File,
    range: Range<u64>,
    progress: Progress<'_>,
) -> Result<bool> {
    let mut offset = range.start;
    let mut buffer = Vec::new();
    while offset < range.end {
        match rustix::fs::seek(file, SeekFrom::Data(offset)) {
            Ok(data_start) if data_start < range.end => offset = data_start,
            // The rest of the range is a hole, or lies beyond the end of the file.
            Ok(_) | Err(Errno::NXIO) => break,
            // A filesystem that cannot find holes has to read them.
            Err(_) => {}
        }

        progress("bytes compared", offset, None)?;
        buffer.resize(CHUNK_BYTES.min(range.end - offset) as usize, 0);
        match file.read_at(&mut buffer, offset) {
            Ok(0) => break,
            Ok(len) if buffer[..len].iter().all(|byte| *byte == 0) => offset += len as u64,
            _ => return Ok(false),
        }
    }

    Ok(true)
}

fn has_bytes(file: &File, offset: u64, data: &[u8]) -> bool {
    read_range(file, offset, data.len() as u64).is_some_and(|actual| actual == data)
}

/// Returns whether a file of the content's size has that content.
pub(super) fn has_content(
    data: &dyn FileData,
    file: &File,
    content: &Content,
    progress: Progress<'_>,
) -> Result<bool> {
    if let Some(parts) = data.parts() {
        return has_pieces(data, parts, file, content, progress);
    }

    let mut is_same = true;
    let mut compared_end = 0;
    data.read(content, &mut |offset, bytes| {
        progress("bytes compared", offset, None)?;
        is_same = is_same
            && has_only_zeros(file, compared_end..offset, progress)?
            && has_bytes(file, offset, bytes);
        compared_end = offset + bytes.len() as u64;
        Ok(())
    })?;
    Ok(is_same && has_only_zeros(file, compared_end..content.size, progress)?)
}

/// Implements [`has_content`] without loading the leaves.
fn has_pieces(
    data: &dyn FileData,
    parts: &dyn Parts,
    file: &File,
    content: &Content,
    progress: Progress<'_>,
) -> Result<bool> {
    let mut is_same = true;
    let mut leaves_to_load = Vec::new();
    // The walk skips repeated zeros, so the bytes between two pieces must be zeros in the file.
    let mut compared_end = 0;

    parts.pieces(content, &mut |piece| {
        let range = piece.range();
        is_same = is_same && has_only_zeros(file, compared_end..range.start, progress)?;
        compared_end = range.end;
        if !is_same {
            return Ok(());
        }

        progress("bytes compared", range.start, None)?;
        match piece {
            Piece::Loaded { offset, data, .. } => is_same = has_bytes(file, offset, &data),
            Piece::Leaf { cid, offset, len } if has_leaf(file, offset, len, &cid) => {}
            Piece::Leaf { cid, offset, .. } if cid.codec() != cid::RAW => {
                // The same bytes may be encoded differently in dag-pb, so the hash proves nothing.
                // The leaf is loaded and compared after the walk.
                leaves_to_load.push((cid, offset));
            }
            Piece::Leaf { .. } => is_same = false,
        }
        Ok(())
    })?;
    is_same = is_same && has_only_zeros(file, compared_end..content.size, progress)?;

    for (cid, offset) in leaves_to_load {
        if !is_same {
            break;
        }
        let block = Block { cid, data: data.block(&content.root, &cid)? };
        is_same = has_bytes(file, offset, &leaf_content(&block)?);
    }
    Ok(is_same)
}
