//! Finds the files of a tree whose blocks cannot be read, so that an export can name them or leave
//! them out.
//!
//! An export with `--salvage` reads every block in advance, with [`find_unreadable`]. An export
//! that fails on a block looks for the affected file afterwards, with [`locate_block`].

use std::collections::HashSet;

use bytes::Bytes;
use cairnfs_archive::backup::manifest::Problems;
use cairnfs_base::content::{inline_block, parse_node};
use cairnfs_base::types::error::{Result, failed};
use cairnfs_base::types::{Cid, FileKind, Ino, cid};
use cairnfs_metadata::TreeView;
use cairnfs_replication::ReplicationError;
use cairnfs_volume::protocol::handler::{Progress, ProgressReport};
use cairnfs_volume::{Volume, blocks};

use super::interruption::Interruption;

/// Maximum number of visited blocks that are remembered, so that a block that repeats within a file
/// is read only once.
const RECENT_BLOCKS: usize = 1 << 16;

/// Visits each path below `top` that has a content, with its inode and root.
fn each_content(
    view: &TreeView<'_>,
    top: Ino,
    visit: &mut dyn FnMut(&[u8], Ino, &Cid) -> Result<()>,
) -> Result<()> {
    let mut stack = vec![(Vec::new(), top)];
    while let Some((path, ino)) = stack.pop() {
        let inode = view.inode(ino)?;
        if let Some(root) = &inode.content {
            visit(&path, ino, root)?;
        }

        if inode.kind == FileKind::Directory {
            let separator: &[u8] = if path.is_empty() { b"" } else { b"/" };
            let result = view.each_entry(ino, &mut |name, child| {
                stack.push(([&path, separator, name.as_bytes()].concat(), child));
                std::ops::ControlFlow::Continue(())
            });
            result?;
        }
    }

    Ok(())
}

/// Calls `load` for the blocks below `root`, depth-first. `load` returns the block's bytes, or
/// `None` to skip the block's children.
fn each_block<E: From<std::io::Error>>(
    root: &Cid,
    load: &mut dyn FnMut(&Cid) -> Result<Option<Bytes>, E>,
) -> Result<(), E> {
    let mut visited = HashSet::new();
    let mut stack = vec![*root];
    while let Some(id) = stack.pop() {
        if visited.len() == RECENT_BLOCKS {
            visited.clear();
        }
        if !visited.insert(id) {
            continue;
        }

        let block = match inline_block(&id) {
            Some(block) => Some(block),
            None => load(&id)?,
        };
        if id.codec() == cid::DAG_PB
            && let Some(block) = block
        {
            let node = parse_node(&id, &block).map_err(std::io::Error::other)?;
            stack.extend(node.children().into_iter().rev());
        }
    }

    Ok(())
}

/// The result of [`find_unreadable`].
#[derive(Default)]
pub(super) struct Unreadable {
    /// Files, and imported directories whose original nodes are lost.
    pub inodes: HashSet<Ino>,
    /// The path of each of those inodes, with the reason.
    pub paths: Problems,
}

/// Reads every block below `top`, and returns the inodes for which that fails.
pub(super) fn find_unreadable(
    volume: &Volume,
    view: &TreeView<'_>,
    top: Ino,
    interruption: &Interruption,
    progress: Progress<'_>,
) -> Result<Unreadable> {
    let mut unreadable = Unreadable::default();
    let mut checker = FileChecker { volume, interruption, progress, bytes_checked: 0 };
    each_content(view, top, &mut |path, ino, root| {
        let Some(error) = checker.first_read_error(root)? else { return Ok(()) };

        unreadable.inodes.insert(ino);
        if view.inode(ino)?.kind == FileKind::Directory {
            unreadable.paths.add(path, format_args!("it is exported with a new CID: {error}"));
        } else {
            unreadable.paths.add(path, error);
        }
        Ok(())
    })?;
    Ok(unreadable)
}

/// Reads the blocks of one file after another, and reports the progress.
struct FileChecker<'a> {
    volume: &'a Volume,
    interruption: &'a Interruption,
    progress: Progress<'a>,
    /// The running total over all files.
    bytes_checked: u64,
}

impl FileChecker<'_> {
    /// Reads the content at `root`, and returns the error of its first unreadable block, if any.
    /// Fails if the export is interrupted or the replicator shuts down.
    fn first_read_error(&mut self, root: &Cid) -> Result<Option<ReplicationError>> {
        let result = each_block(root, &mut |id| self.read_block(root, id).map(Some));
        self.interruption.check("the export")?;

        match result {
            Ok(()) => Ok(None),
            Err(error @ ReplicationError::ShuttingDown) => Err(failed(error)),
            Err(error) => Ok(Some(error)),
        }
    }

    /// Reads the block `id` of the content at `root`, and counts its bytes.
    fn read_block(&mut self, root: &Cid, id: &Cid) -> Result<Bytes, ReplicationError> {
        // An interruption is returned as `ShuttingDown`, the only error that does not mark the file
        // as unreadable. `first_read_error` checks the interruption again to report the real cause.
        if !matches!(self.interruption.cause(), Ok(None)) {
            return Err(ReplicationError::ShuttingDown);
        }

        let volume = self.volume;
        let block = blocks::fetch(volume, id).or_else(|_| volume.replicator.fetch_of(root, id))?;

        self.bytes_checked += block.len() as u64;
        (self.progress)(ProgressReport {
            what: "bytes checked".into(),
            done: self.bytes_checked,
            total: None,
        });
        Ok(block)
    }
}

/// The position of a block in a tree.
pub(super) struct BlockLocation {
    /// A path that has the block, relative to the top of the tree.
    pub path: Vec<u8>,
    /// The root of the content at that path.
    root: Cid,
    /// The CID by which that content refers to the block.
    block: Cid,
}

impl BlockLocation {
    /// Fetches the block once more. If that fails, the replicator marks the replicas of its content
    /// as suspect.
    pub fn recheck_replicas(&self, volume: &Volume) {
        if let Err(error) = volume.replicator.fetch_of(&self.root, &self.block) {
            tracing::debug!(%error, "a block is still unreadable");
        }
    }
}

/// Finds a path below `top` whose content has the block `block_id`. Only local nodes are read.
pub(super) fn locate_block(
    volume: &Volume,
    view: &TreeView<'_>,
    top: Ino,
    block_id: &Cid,
) -> Result<Option<BlockLocation>> {
    let mut location = None;
    each_content(view, top, &mut |path, _, root| {
        let result = each_block::<std::io::Error>(root, &mut |id| {
            if location.is_none() && id.hash() == block_id.hash() {
                location = Some(BlockLocation { path: path.to_vec(), root: *root, block: *id });
            }
            if location.is_some() || id.codec() != cid::DAG_PB {
                return Ok(None);
            }
            // A node that cannot be read hides its leaves, which only makes the message less exact.
            Ok(volume.store.get(id).ok().flatten())
        });
        result.map_err(failed)
    })?;
    Ok(location)
}
