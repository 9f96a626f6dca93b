//! Waits until the data of all protected files in a tree has the replicas that their levels require.

use std::ops::ControlFlow;
use std::sync::Arc;

use cairnfs_base::runtime::{Step, Worker};
use cairnfs_base::types::macros::component;
use cairnfs_base::types::{FileKind, Ino};
use cairnfs_metadata::{InodeRecord, MetadataError, Tree};
use cairnfs_replication::{Replicator, WriteResult};
use rustix::io::Errno;
use tokio::sync::oneshot;

use crate::base::Base;
use crate::base::ignoring::Ignoring;
use crate::base::inodes::Inodes;
use crate::base::policies::Policies;
use crate::error::{Result, VfsError};
use crate::node::NodeTable;
use crate::shared::Shared;
use crate::write::WritePath;
use crate::write::commit::Committer;
use crate::write::staged::Flusher;

/// The number of directory entries that are read at a time.
const PAGE_ENTRIES: usize = 1024;
/// The number of files after which a sync checks again whether the whole volume is replicated.
const FILES_PER_CHECK: u64 = 256;

/// Receives an inode, and the number of those that have been found and not visited yet.
type Visit<'v> = &'v mut dyn FnMut(Ino, &InodeRecord, u64) -> Result<ControlFlow<()>>;

/// What a walk has yet to visit.
enum Unvisited {
    Inode(Ino),
    /// The entries of a directory that follow `cookie`.
    Entries {
        directory: Ino,
        cookie: u64,
    },
}

component! {
    /// Waits for the data of trees.
    pub(super) struct TreeSyncs(shared: &Shared, base: &Base, write: &WritePath) {
        tree: Arc<Tree> = Arc::clone(&shared.namespace.tree),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        nodes: Arc<NodeTable> = Arc::clone(&shared.nodes),
        inodes: Arc<Inodes> = Arc::clone(&base.inodes),
        policies: Arc<Policies> = Arc::clone(&base.policies),
        ignoring: Arc<Ignoring> = Arc::clone(&base.ignoring),
        flusher: Arc<Flusher> = Arc::clone(&write.flusher),
        committer: Arc<Committer> = Arc::clone(&write.committer),
    }
}

impl TreeSyncs {
    /// Commits the files, waits for the data at and below `top`, and returns the worst outcome.
    /// `progress` receives the number of inodes synced, and the number found so far.
    pub fn sync_data(&self, top: Ino, progress: &mut dyn FnMut(u64, u64)) -> Result<WriteResult> {
        self.ignoring.settle()?;
        // A file that cannot be committed fails only the syncs that include it.
        let mut failures = self.committer.commit_named_files();
        self.flusher.persist()?;

        let top_policy = self.policies.policy_of(top)?;
        let mut worst = WriteResult::TargetAchieved;
        let mut synced_inodes = 0;
        let mut synced_files: u64 = 0;
        self.each_inode(top, &mut |ino, inode, remaining| {
            if let Some(error) = failures.remove(&ino) {
                return Err(self.committer.with_path(ino, error));
            }

            if let Some(root) = &inode.protected_content() {
                if synced_files.is_multiple_of(FILES_PER_CHECK)
                    && failures.is_empty()
                    && self.policies.are_applied()?
                    && let Some(result) = self.replicator.level_of_all(&top_policy)
                {
                    worst = worst.max(result);
                    return Ok(ControlFlow::Break(()));
                }

                let level = self.replicator.level(root, &self.policies.policy_of(ino)?);
                worst = worst.max(self.replicator.block_on(level)?);
                synced_files += 1;
            }
            synced_inodes += 1;
            progress(synced_inodes, synced_inodes + remaining);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(worst)
    }

    /// Returns the wait of an `fsync` of `directory` for the files that have become protected with
    /// it, or as its entries. It runs on a thread, which stops if it is dropped.
    pub fn await_newly_protected(self: &Arc<Self>, directory: Ino) -> Result<Step<(), VfsError>> {
        let trees = self.ignoring.unsynced_trees(directory)?;
        if trees.is_empty() {
            return Ok(Step::Done(()));
        }

        let syncs = Arc::clone(self);
        let (sender, receiver) = oneshot::channel();
        let wait = move || {
            let is_cancelled = || sender.is_closed();
            let outcome = trees.iter().try_for_each(|top| syncs.await_writes(*top, &is_cancelled));
            drop(syncs);
            // The caller may have been interrupted.
            drop(sender.send(outcome));
        };
        Worker::new("cairn-sync").run(wait).map_err(|error| VfsError::Replication(error.into()))?;
        Ok(Step::wait(async move { receiver.await.map_err(|_| Errno::IO)? }))
    }

    fn await_writes(&self, top: Ino, is_cancelled: &dyn Fn() -> bool) -> Result<()> {
        self.each_inode(top, &mut |ino, inode, _| {
            if is_cancelled() {
                return Err(Errno::INTR.into());
            }

            let mut inode = inode.clone();
            if let Some(node) = self.nodes.get(ino).filter(|_| !inode.is_ignored) {
                self.replicator.block_on(self.committer.begin_commit(&node))?;
                inode = node.row();
            }
            if let Some(root) = &inode.protected_content() {
                let policy = self.policies.policy_of_locked(&inode)?;
                self.replicator.block_on(self.replicator.level_of_write(root, &policy))?;
            }
            Ok(ControlFlow::Continue(()))
        })?;
        self.ignoring.note_synced(top);
        Ok(())
    }

    /// Visits `top` and everything below it, apart from what is deleted meanwhile.
    fn each_inode(&self, top: Ino, visit: Visit<'_>) -> Result<()> {
        let mut stack = vec![Unvisited::Inode(top)];
        while let Some(next) = stack.pop() {
            let ino = match next {
                Unvisited::Inode(ino) => ino,
                Unvisited::Entries { directory, cookie } => {
                    self.push_page(directory, cookie, &mut stack)?;
                    continue;
                }
            };

            let inode = match self.inodes.record(ino) {
                Err(VfsError::Metadata(MetadataError::NotFound)) if ino != top => continue,
                inode => inode?,
            };
            if inode.kind == FileKind::Directory {
                self.push_page(ino, 0, &mut stack)?;
            }
            if visit(ino, &inode, stack.len() as u64)?.is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Adds the next entries of a directory after `cookie`. One that has been deleted has none.
    fn push_page(&self, directory: Ino, cookie: u64, stack: &mut Vec<Unvisited>) -> Result<()> {
        let page = match self.tree.read_directory(directory, cookie, PAGE_ENTRIES) {
            Err(MetadataError::NotFound) => return Ok(()),
            page => page?,
        };
        if let Some((_, last)) = page.entries.last().filter(|_| !page.last) {
            stack.push(Unvisited::Entries { directory, cookie: last.cookie });
        }
        stack.extend(page.entries.iter().map(|(_, dentry)| Unvisited::Inode(dentry.ino)));
        Ok(())
    }
}
