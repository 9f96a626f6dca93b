//! Rebuilds the block index from the segment files, after the metadata that held it was lost.
//!
//! There are two kinds of segment file. A pack is a CAR, which names its blocks. A flat segment is
//! a sparse copy of one file, whose blocks are found by hashing it one leaf at a time.

use std::fs::{self, File};
use std::io::{BufReader, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use cairnfs_base::content::car::CarReader;
use cairnfs_base::types::{SegmentId, cid};
use rustix::fs::SeekFrom;
use rustix::io::Errno;

use super::error::{Result, StoreError};
use super::index::{BlockIndex, IndexChange, Location};
use super::layout::{self, Layout};

/// Index entries per transaction.
const BATCH_ENTRIES: usize = 4096;

/// Hashes every block in the store at `dir` and adds it to `index`. Flat segments hold raw
/// leaves of `leaf_bytes`. Changes no file.
pub fn reindex(dir: &Path, leaf_bytes: u64, index: &dyn BlockIndex) -> Result<()> {
    let layout = Layout::new(dir);
    for shard in list_directory(&layout.segments())? {
        if !std::fs::metadata(&shard).map_err(|error| StoreError::io(&shard, error))?.is_dir() {
            continue;
        }
        for SegmentFile { id, path } in list_segments(&shard, "seg")? {
            index_flat(id, &path, leaf_bytes, index)?;
        }
    }

    for SegmentFile { id, path } in list_segments(&layout.packs(), "car")? {
        index_pack(id, &path, index)?;
    }
    Ok(())
}

/// Copies all entries of one index into another.
pub fn copy_index(from: &dyn BlockIndex, to: &dyn BlockIndex) -> Result<()> {
    let mut after = None;
    loop {
        let page = from.page(after.as_ref(), BATCH_ENTRIES)?;
        let Some((last, _)) = page.last() else { break };
        after = Some(*last);
        let changes: Vec<_> =
            page.into_iter().map(|(cid, location)| IndexChange::Put(cid, location)).collect();
        to.apply(&changes)?;
    }

    let marks = from.marks()?.into_iter().map(|mark| IndexChange::Mark(mark.segment, mark.len));
    to.apply(&marks.collect::<Vec<_>>())
}

/// Returns the paths in `dir`, or none if it does not exist.
fn list_directory(dir: &Path) -> Result<Vec<PathBuf>> {
    let listed =
        fs::read_dir(dir).and_then(|listing| listing.map(|entry| Ok(entry?.path())).collect());
    match listed {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        listed => listed.map_err(|error| StoreError::io(dir, error)),
    }
}

/// A segment on the disk. The derived order is by id.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SegmentFile {
    id: SegmentId,
    path: PathBuf,
}

/// Returns the segments in `dir` whose names have `extension`, the oldest first.
fn list_segments(dir: &Path, extension: &str) -> Result<Vec<SegmentFile>> {
    let parse = |path: PathBuf| {
        let id = layout::parse_segment_name(path.file_name()?.to_str()?, extension)?;
        Some(SegmentFile { id, path })
    };
    let mut found: Vec<_> = list_directory(dir)?.into_iter().filter_map(parse).collect();
    found.sort();
    Ok(found)
}

/// Indexes each leaf of a flat segment, except those that lie entirely in a hole.
fn index_flat(
    segment: SegmentId,
    path: &Path,
    leaf_bytes: u64,
    index: &dyn BlockIndex,
) -> Result<()> {
    let io = |error| StoreError::io(path, error);
    let file = File::open(path).map_err(io)?;
    let size = file.metadata().map_err(io)?.len();
    let mut changes = Vec::new();
    let mut buffer = Vec::new();
    let mut scan_position = 0;
    while scan_position < size {
        let offset = match rustix::fs::seek(&file, SeekFrom::Data(scan_position)) {
            // Round down to the start of the leaf that contains the data.
            Ok(data) => data - data % leaf_bytes,
            // Only a hole is left.
            Err(Errno::NXIO) => break,
            Err(errno) => return Err(io(errno.into())),
        };
        let len = leaf_bytes.min(size - offset);
        buffer.resize(len as usize, 0);
        file.read_exact_at(&mut buffer, offset).map_err(io)?;

        let location = Location { segment, offset, len: len as u32 };
        changes.push(IndexChange::Put(cid::of_raw(&buffer), location));
        if changes.len() == BATCH_ENTRIES {
            index.apply(&std::mem::take(&mut changes))?;
        }
        scan_position = offset + len;
    }

    index.apply(&changes)
}

/// Indexes the intact blocks of a pack, up to the first section that cannot be read.
fn index_pack(segment: SegmentId, path: &Path, index: &dyn BlockIndex) -> Result<()> {
    let file = File::open(path).map_err(|error| StoreError::io(path, error))?;
    let size = file.metadata().map_err(|error| StoreError::io(path, error))?.len();
    let mut changes = Vec::new();
    let scanned = CarReader::new(BufReader::new(file)).and_then(|mut reader| {
        // This call reports a hash mismatch in `verdict` instead of failing, so a corrupt block
        // does not end the scan.
        while let Some(read) = reader.next_unchecked()? {
            // A section is a length prefix and a body. The body is the CID followed by the data.
            let mut varint = unsigned_varint::encode::usize_buffer();
            let prefix_len = unsigned_varint::encode::usize(read.body.len(), &mut varint).len();
            let len = read.section.data.len();
            let cid_len = read.body.len() - len;
            let offset = read.section.offset + (prefix_len + cid_len) as u64;
            if read.verdict == cid::Verdict::Match {
                let location = Location { segment, offset, len: len as u32 };
                changes.push(IndexChange::Put(read.section.cid, location));
            }
        }

        Ok(())
    });

    if let Err(error) = scanned {
        tracing::warn!(%error, path = %path.display(), "skipping the unreadable end of a pack");
    }

    // The mark (the pack's indexed length) covers the whole file, so that opening the store
    // truncates nothing.
    changes.push(IndexChange::Mark(segment, size));
    for batch in changes.chunks(BATCH_ENTRIES) {
        index.apply(batch)?;
    }
    Ok(())
}
