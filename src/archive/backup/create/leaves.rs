//! The second phase of a backup, which stores the contents of the files.
//!
//! The first phase has queued the files whose blocks the target may lack. [`NewLeaves`] walks the
//! DAG of each, stores its interior nodes as tree blocks, and collects the new leaves in batches.
//! The batches are written to parts. A file that cannot be read is reported, and the walk continues
//! with the next one.

use std::io::{BufRead, BufReader, Read};

use cairnfs_base::content::{Link, Node, inline_block, parse_node};
use cairnfs_base::runtime::pipeline;
use cairnfs_base::types::{Block, Cid, cid};

use super::blocks::BlockSink;
use super::tree::{PendingFile, TreeSummary};
use super::{BATCH_BYTES, Source};
use crate::backup::Progress;
use crate::backup::error::{BackupError, Result};
use crate::backup::manifest::Problems;
use crate::backup::part_writer::PartWriter;

/// Number of leaves that are prefetched ahead of the one being read.
const LOOKAHEAD: usize = 16;

/// Stores the leaves of the `pending` files that the target lacks. One thread reads while another
/// compresses. Returns the files that could not be read.
pub(super) fn store_leaves(
    source: &mut Source<'_>,
    blocks: &mut BlockSink<'_>,
    pending: impl Read,
    data_writer: &mut PartWriter<'_>,
    summary: &TreeSummary,
    progress: Progress<'_>,
) -> Result<Problems> {
    let mut leaves = NewLeaves {
        source,
        blocks,
        pending: BufReader::new(pending).lines(),
        path: String::new(),
        stack: Vec::new(),
        done_bytes: summary.stored_bytes,
        unreadable: Problems::default(),
    };

    let read = || leaves.next_batch(summary.totals.bytes, progress);
    let write = |batch: Vec<Block>| batch.iter().try_for_each(|block| data_writer.push(block));
    pipeline(read, write, BackupError::Io)?;
    Ok(leaves.unreadable)
}

/// A block of a file's DAG, and the size of the content below it.
#[derive(Clone, Copy)]
struct Subtree {
    cid: Cid,
    size: u64,
}

/// Walks the DAGs of the pending files and yields the leaves that the target lacks.
struct NewLeaves<'a, 's, 't, R> {
    source: &'a mut Source<'s>,
    blocks: &'a mut BlockSink<'t>,
    /// The files that are still to be walked, one [`PendingFile`] per line.
    pending: std::io::Lines<R>,
    /// The path of the current file.
    path: String,
    /// The subtrees of the current file that are still to be visited, the next one last.
    stack: Vec<Subtree>,
    /// Bytes of file content that were stored or skipped, for the progress report.
    done_bytes: u64,
    unreadable: Problems,
}

impl<R: BufRead> NewLeaves<'_, '_, '_, R> {
    /// Loads about [`BATCH_BYTES`] of new leaves, or returns `None` once every file is done.
    /// `total_bytes` is the size of all files, for the progress report.
    fn next_batch(
        &mut self,
        total_bytes: u64,
        progress: Progress<'_>,
    ) -> Result<Option<Vec<Block>>> {
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        while batch_bytes < BATCH_BYTES {
            progress("bytes backed up", self.done_bytes.min(total_bytes), Some(total_bytes))?;

            let previous_len = batch.len();
            if !self.step(&mut batch)? {
                break;
            }
            // A step adds at most one leaf.
            if let Some(new_leaf) = batch.get(previous_len) {
                batch_bytes += size_of::<Block>() + new_leaf.data.len();
            }
        }

        Ok((!batch.is_empty()).then_some(batch))
    }

    /// Puts the root of the next pending file on the stack. Returns false if there is none.
    fn start_next_file(&mut self) -> Result<bool> {
        let Some(line) = self.pending.next() else { return Ok(false) };
        let file: PendingFile = serde_json::from_str(&line?)?;
        let invalid = || BackupError::Failed("a temporary file has an invalid CID".into());
        let root = cid::parse(&file.cid).ok_or_else(invalid)?;
        self.stack.push(Subtree { cid: root, size: file.size });
        self.path = file.path;
        Ok(true)
    }

    /// Visits one block and adds it to `batch` if it is a new leaf. Returns false at the end.
    fn step(&mut self, batch: &mut Vec<Block>) -> Result<bool> {
        let Some(Subtree { cid: id, size }) = self.stack.pop() else {
            return self.start_next_file();
        };
        if self.blocks.has_leaf(&id)? {
            self.done_bytes += size;
            return Ok(true);
        }

        if let Some(lookahead_position) = self.stack.len().checked_sub(LOOKAHEAD) {
            self.prefetch_leaf(lookahead_position)?;
        }

        let inline = inline_block(&id);
        let loaded = match &inline {
            Some(data) => Ok(data.clone()),
            None => (self.source.load)(&id),
        };
        let parsed = loaded.and_then(|data| Ok((parse_node(&id, &data)?, data)));
        let (node, data) = match parsed {
            Ok(node_and_data) => node_and_data,
            Err(error) => {
                // Report the file, and skip the rest of it.
                self.unreadable.add(self.path.as_bytes(), error);
                let skipped_bytes: u64 = self.stack.drain(..).map(|subtree| subtree.size).sum();
                self.done_bytes += size + skipped_bytes;
                return Ok(true);
            }
        };

        let links = if let Node::File { links, .. } = node { links } else { Vec::new() };
        if links.is_empty() {
            self.done_bytes += size;
            if inline.is_none() && !self.blocks.has(&id)? {
                self.blocks.index.mark_seen(&id)?;
                batch.push(Block { cid: id, data });
            }
            return Ok(true);
        }

        if inline.is_none() {
            self.blocks.store_tree_block(Block { cid: id, data })?;
        }

        self.push_children(&links)?;
        Ok(true)
    }

    /// Queues the children of an interior node, and prefetches the subtrees that come next.
    fn push_children(&mut self, links: &[Link]) -> Result<()> {
        self.stack
            .extend(links.iter().rev().map(|link| Subtree { cid: link.cid, size: link.size }));
        let upcoming = self.stack.len().saturating_sub(LOOKAHEAD)..self.stack.len();
        upcoming.rev().try_for_each(|position| self.prefetch_leaf(position))
    }

    /// Prefetches the subtree at `position` in the stack, if it is small enough to be a leaf and is
    /// not stored yet.
    fn prefetch_leaf(&mut self, position: usize) -> Result<()> {
        let Subtree { cid: id, size } = &self.stack[position];
        if *size <= Block::MAX_LEN as u64 && !self.blocks.has_leaf(id)? {
            (self.source.prefetch)(id, *size);
        }
        Ok(())
    }
}
