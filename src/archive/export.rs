//! Exports a DAG as a CAR.
//!
//! Like `ipfs dag export`, an export writes each block once, depth first, starting with the root.
//! It makes two passes: the first lists the blocks, and the second loads and writes them. Both
//! announce upcoming blocks to a prefetch callback.

use std::collections::HashSet;
use std::io::Write;

use bytes::Bytes;
use cairnfs_base::content::Load;
use cairnfs_base::content::car::{
    IndexBuilder, V2_DATA_OFFSET, encode_wide_header, put_v2_header, section_len, stream::CarStream,
};
use cairnfs_base::content::ipld::{Child, children};
use cairnfs_base::types::{Block, Cid, WideCid, cid};

use super::block_index::Key;
use super::error::ArchiveError;

/// Statistics of an export.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExportReport {
    /// Number of blocks written.
    pub blocks: u64,
    /// Size of the archive in bytes.
    pub bytes: u64,
}

/// A block to write.
struct ListedBlock {
    key: Key,
    /// The length of the block, if the first pass has learned it.
    len: Option<u32>,
}

impl ListedBlock {
    /// Loads the block, and checks that it has the length that the first pass found.
    fn load(&self, load: &mut Load<'_>) -> Result<Bytes, ArchiveError> {
        let id = self.key.cid();
        let data = load(&id)?;
        if self.len.is_some_and(|len| len as usize != data.len()) || data.len() > Block::MAX_LEN {
            let reason = format!("block {id} has {} bytes; expected {:?}", data.len(), self.len);
            return Err(ArchiveError::Unusable(reason));
        }
        Ok(data)
    }

    /// Returns the length of the block's section in the archive.
    fn section_len(&self) -> u64 {
        section_len(&self.key.cid(), u64::from(self.len.unwrap_or(0)))
    }
}

/// A prefetch callback. It receives each block that will be loaded soon, with its length if known.
pub type Soon<'a> = dyn FnMut(&Cid, Option<u64>) + 'a;

/// Prefetch distance, in blocks.
pub(super) const LOOKAHEAD_BLOCKS: usize = 16;

/// Lists the blocks under `roots` in export order, omitting identity CIDs. A raw leaf is loaded
/// only if `needs_lengths` is set and its parent does not declare its length.
fn list_blocks(
    roots: &[WideCid],
    needs_lengths: bool,
    load: &mut Load<'_>,
    prefetch: &mut Soon<'_>,
) -> Result<Vec<ListedBlock>, ArchiveError> {
    let mut announce = |next: &Child| {
        let will_be_loaded = next.cid.codec() != cid::RAW || (needs_lengths && next.size.is_none());
        if will_be_loaded && next.inline.is_none() {
            prefetch(&next.cid, next.size);
        }
    };

    let mut seen = HashSet::new();
    let mut seen_inline = HashSet::new();
    let mut blocks = Vec::new();
    let mut stack: Vec<Child> = roots.iter().rev().map(|id| (*id).into()).collect();
    while let Some(Child { cid: id, inline, size }) = stack.pop() {
        // The top of the stack is loaded next, so each pop brings one more block into prefetch
        // range.
        if let Some(index) = stack.len().checked_sub(LOOKAHEAD_BLOCKS) {
            announce(&stack[index]);
        }

        if let Some(block) = inline {
            if id.codec() != cid::RAW && seen_inline.insert(id) {
                stack.extend(children(&id, &block)?.into_iter().rev());
            }
            continue;
        }

        let key = Key::of(&id);
        if !seen.insert(key.clone()) {
            continue;
        }

        let declared_len = size.and_then(|len| u32::try_from(len).ok());
        if id.codec() == cid::RAW && (declared_len.is_some() || !needs_lengths) {
            blocks.push(ListedBlock { key, len: declared_len });
            continue;
        }

        let block = load(&id)?;
        if block.len() > Block::MAX_LEN {
            let reason =
                format!("block {id} has {} bytes; the limit is {}", block.len(), Block::MAX_LEN);
            return Err(ArchiveError::Unusable(reason));
        }

        blocks.push(ListedBlock { key, len: Some(block.len() as u32) });
        stack.extend(children(&id, &block)?.into_iter().rev());
        stack.iter().rev().take(LOOKAHEAD_BLOCKS).for_each(&mut announce);
    }

    Ok(blocks)
}

/// Writes everything under `roots` as a CAR of `version` 1, or 2 with a `MultihashIndexSorted`.
///
/// A first pass determines the block order, from interior nodes alone where possible. A damaged
/// tree therefore fails before anything is written, and a `CARv2` can be streamed to a pipe. `load`
/// must return verified blocks. `progress` receives the blocks written and the total. Uses about
/// 130 bytes of memory per block.
///
/// # Errors
/// Returns the error from `load` or `out`, or `Unusable` if a block changes during the export or
/// exceeds 2 MiB.
pub fn export(
    out: &mut dyn Write,
    version: u8,
    roots: &[Cid],
    load: &mut Load<'_>,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<ExportReport, ArchiveError> {
    export_telling(out, version, roots, (load, &mut |_, _| {}), progress)
}

/// Like [`export`], but announces upcoming blocks to `prefetch`, so that remote ones can be
/// fetched early.
///
/// # Errors
/// Same as [`export`].
pub fn export_telling(
    out: &mut dyn Write,
    version: u8,
    roots: &[Cid],
    (load, prefetch): (&mut Load<'_>, &mut Soon<'_>),
    progress: &mut dyn FnMut(u64, u64),
) -> Result<ExportReport, ArchiveError> {
    let roots: Vec<WideCid> = roots.iter().map(|root| (*root).into()).collect();
    let preamble = None;
    export_measured(out, version, preamble, &roots, load, prefetch, &mut |written| {
        progress(written.blocks, written.total_blocks);
    })
}

/// The progress of an export's second pass.
#[derive(Debug, Clone, Copy)]
pub struct ExportProgress {
    pub blocks: u64,
    pub total_blocks: u64,
    /// Bytes of block data.
    pub bytes: u64,
    /// `None` if the first pass did not need the length of every block.
    pub total_bytes: Option<u64>,
}

/// Like [`export_telling`], with progress in bytes as well as blocks. The DAG under `preamble` is
/// written first, and the header does not name it.
pub fn export_measured(
    out: &mut dyn Write,
    version: u8,
    preamble: Option<Cid>,
    roots: &[WideCid],
    load: &mut Load<'_>,
    prefetch: &mut Soon<'_>,
    progress: &mut dyn FnMut(ExportProgress),
) -> Result<ExportReport, ArchiveError> {
    let has_index = match version {
        1 => false,
        2 => true,
        _ => return Err(ArchiveError::Unusable(format!("unsupported CAR version {version}"))),
    };

    let dags: Vec<WideCid> =
        preamble.map(WideCid::from).into_iter().chain(roots.iter().copied()).collect();
    let blocks = list_blocks(&dags, has_index, load, prefetch)?;
    let header = encode_wide_header(roots)?;
    let mut data_offset = 0;
    // The header of a `CARv2` declares the size of its payload, which needs every block's length.
    if has_index {
        let sections_len: u64 = blocks.iter().map(ListedBlock::section_len).sum();
        put_v2_header(out, header.len() as u64 + sections_len)?;
        data_offset = V2_DATA_OFFSET;
    }

    let mut stream = CarStream::start(out, roots)?;
    let mut offset = header.len() as u64;
    let mut index = IndexBuilder::default();
    let mut announce = |block: &ListedBlock| prefetch(&block.key.cid(), block.len.map(u64::from));
    blocks.iter().take(LOOKAHEAD_BLOCKS).for_each(&mut announce);

    let total_bytes = blocks.iter().map(|block| block.len.map(u64::from)).sum();
    let mut written =
        ExportProgress { blocks: 0, total_blocks: blocks.len() as u64, bytes: 0, total_bytes };
    for (position, block) in blocks.iter().enumerate() {
        let id = block.key.cid();
        if let Some(upcoming) = blocks.get(position + LOOKAHEAD_BLOCKS) {
            announce(upcoming);
        }

        let data = block.load(load)?;
        stream.write(out, &id, &data)?;
        if has_index {
            index.push(&id, offset);
        }

        offset += section_len(&id, data.len() as u64);
        written.blocks += 1;
        written.bytes += data.len() as u64;
        progress(written);
    }

    let mut bytes = data_offset + offset;
    if has_index {
        bytes += index.write(out)?;
    }
    out.flush()?;
    Ok(ExportReport { blocks: blocks.len() as u64, bytes })
}
