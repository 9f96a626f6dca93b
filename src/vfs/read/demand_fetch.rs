//! Demand fetch: reads content without blocking a thread or a lock on a backend.
//!
//! Requests read content while holding an inode's state lock, on threads that serve other requests
//! too. An unresponsive backend must block neither. Inside [`Vfs::near`], a block that is missing
//! locally therefore aborts the work immediately. The request waits for the block with no locks
//! held, and is then retried. The scope is thread-local, so that reads nested beneath a staging see
//! it too.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::future::try_join_all;
use parking_lot::{RwLockReadGuard, RwLockWriteGuard};
use rustix::io::Errno;
use tokio::sync::watch;

use super::fetched_blocks::Brought;
use crate::content::ContentError;
use crate::replication::{Wanted, Whereabouts};
use crate::runtime::{Held, Step};
use crate::store::StoreError;
use crate::types::{Cid, Ino, Name};
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;
use crate::vfs::node::{Node, NodeState};

struct Scope {
    brought: Brought,
    missing: Option<Missing>,
}

/// Maximum number of blocks that one request waits for at a time.
const MAX_MISSING_BLOCKS: usize = 64;
const COMMIT_POLL: std::time::Duration = std::time::Duration::from_secs(1);

const SPACE_POLL: std::time::Duration = std::time::Duration::from_millis(25);

/// The reason why the work in a scope was aborted.
enum Missing {
    Blocks(Vec<Wanted>),
    /// The file is being committed. The receiver fires when a commit ends.
    Commit(watch::Receiver<u64>),
    /// A write waits for the cache to free disk space.
    Space,
}

thread_local! {
    static SCOPE: RefCell<Option<Scope>> = const { RefCell::new(None) };
}

/// Ends the scope on drop, even if the work panics.
struct ScopeGuard;

impl Drop for ScopeGuard {
    fn drop(&mut self) {
        SCOPE.with_borrow_mut(|scope| *scope = None);
    }
}

impl Vfs {
    /// Runs `work`, which reads content, without waiting for a backend. If blocks are missing,
    /// returns a `Wait` that fetches them; the caller then reruns `work` from the start with the
    /// same `brought`.
    ///
    /// # Errors
    /// Returns the error of `work`, or `NoSpace` if there is no space to keep a fetched block.
    pub fn near<T>(
        &self,
        brought: &Brought,
        work: impl FnOnce() -> Result<T, VfsError>,
    ) -> Result<Step<T, VfsError>, VfsError> {
        SCOPE.set(Some(Scope { brought: brought.clone(), missing: None }));
        let guard = ScopeGuard;
        let result = work();
        let missing = SCOPE.with_borrow_mut(|scope| scope.as_mut().and_then(|s| s.missing.take()));
        drop(guard);
        let missing_blocks = match (result, missing) {
            (Ok(value), _) => return Ok(Step::Done(value)),
            (Err(error), None) => return Err(error),
            (Err(_), Some(Missing::Blocks(missing_blocks))) => missing_blocks,
            (Err(_), Some(Missing::Space)) => {
                return Ok(Step::wait(async {
                    tokio::time::sleep(SPACE_POLL).await;
                    Ok(())
                }));
            }
            (Err(_), Some(Missing::Commit(mut ended))) => {
                return Ok(Step::wait(async move {
                    // An error means that the volume is closed, which the retry reports.
                    drop(ended.changed().await);
                    Ok(())
                }));
            }
        };
        let again = brought.note_missing(&missing_blocks);
        if again && brought.has_permit() {
            return Err(StoreError::NoSpace.into());
        }
        let (replicator, store) = (Arc::clone(&self.replicator), Arc::clone(&self.store));
        let (permits, brought) = (Arc::clone(&self.keep_blocks_permit), brought.clone());
        Ok(Step::wait(async move {
            if !brought.has_permit() {
                // Fetch into the store first, so that waiting requests hold blocks in memory only
                // during the transfer.
                if !again {
                    let fetches = missing_blocks
                        .iter()
                        .map(|wanted| replicator.await_readable(wanted.clone()));
                    try_join_all(fetches).await?;
                    let mut kept = true;
                    for wanted in &missing_blocks {
                        let id = &wanted.cid;
                        kept =
                            kept && (replicator.downloaded(id).is_some() || store.contains(id)?);
                    }
                    if kept {
                        return Ok(());
                    }
                }
                let permit = permits.acquire_owned().await.map_err(|_| Errno::SHUTDOWN)?;
                brought.set_permit(permit);
            }
            for wanted in missing_blocks {
                let id = wanted.cid;
                brought.put(id, replicator.bring(wanted).await?);
            }
            Ok(())
        }))
    }

    /// Buffers the data of a write that has to wait, in memory or on disk.
    ///
    /// # Errors
    /// `NoSpace`, or an I/O error of the local disk.
    pub fn hold(&self, bytes: &[u8]) -> Result<Held, VfsError> {
        if let Some(held) = self.spool.in_memory(bytes) {
            return Ok(held);
        }
        self.store.admit(bytes.len() as u64, self.owed_bytes.load(Ordering::Relaxed))?;
        let held = self.spool.on_disk(bytes);
        Ok(held.map_err(|error| StoreError::io(self.store.root(), error))?)
    }

    /// Returns the bytes of blocked writes that are buffered in memory.
    pub fn held_bytes(&self) -> u64 {
        self.spool.held().0
    }

    /// Locks the state for reading. Inside [`Vfs::near`], never blocks on a commit.
    ///
    /// # Errors
    /// Aborts the work in the scope if the file is busy.
    pub(crate) fn read_node<'n>(
        &self,
        node: &'n Node,
    ) -> Result<RwLockReadGuard<'n, NodeState>, VfsError> {
        self.refuse_if_busy(node)?;
        Ok(node.state.read())
    }

    /// Like [`Vfs::read_node`], but locks for a change.
    ///
    /// # Errors
    /// Aborts the work in the scope if the file is busy.
    pub(crate) fn write_node<'n>(
        &self,
        node: &'n Node,
    ) -> Result<RwLockWriteGuard<'n, NodeState>, VfsError> {
        self.refuse_if_busy(node)?;
        let mut state = node.state.write();
        self.cuts.captures.before_change(node.ino, &mut state);
        Ok(state)
    }

    /// Inside [`Vfs::near`], aborts the work while a write of `bytes` should wait for eviction.
    pub(in crate::vfs) fn refuse_until_evicted(&self, bytes: u64) -> Result<(), VfsError> {
        if SCOPE.with_borrow(Option::is_none) || !self.awaits_eviction(bytes)? {
            return Ok(());
        }
        SCOPE.with_borrow_mut(|scope| {
            if let Some(scope) = scope {
                scope.missing = Some(Missing::Space);
            }
        });
        Err(StoreError::NoSpace.into())
    }

    /// Checks that `ino` is not being committed or synced. Call it before changing a record that
    /// in-memory state must follow, and before locking the directory. A commit that starts right
    /// after the check blocks the caller.
    ///
    /// # Errors
    /// Aborts the work in the scope if the file is busy.
    pub(crate) fn refuse_busy(&self, ino: Ino) -> Result<(), VfsError> {
        self.nodes.get(ino).map_or(Ok(()), |node| self.refuse_if_busy(&node))
    }

    /// Like [`Vfs::refuse_busy`], but by name. A missing name is left for the operation itself to
    /// report.
    ///
    /// # Errors
    /// Aborts the work in the scope if the file is busy.
    pub(crate) fn refuse_busy_name(&self, parent: Ino, name: &Name) -> Result<(), VfsError> {
        // Usually no file is busy, and the lookup can be skipped.
        if self.busy_nodes.load(Ordering::Acquire) == 0 || SCOPE.with_borrow(Option::is_none) {
            return Ok(());
        }
        let found = self.namespace.lookup(parent, name);
        found.map_or(Ok(()), |dentry| self.refuse_busy(dentry.ino))
    }

    /// Calls [`Node::mark_busy`] and counts the node as busy.
    pub(crate) fn mark_busy(&self, node: &Node, state: &NodeState) {
        self.busy_nodes.fetch_add(1, Ordering::Release);
        node.mark_busy(state);
    }

    /// Calls [`Node::clear_busy`] and stops counting the node as busy.
    pub(crate) fn clear_busy(&self, node: &Node) {
        node.clear_busy();
        self.busy_nodes.fetch_sub(1, Ordering::Release);
    }

    fn refuse_if_busy(&self, node: &Node) -> Result<(), VfsError> {
        if !node.is_busy() || SCOPE.with_borrow(Option::is_none) {
            return Ok(());
        }
        // Subscribe before checking again, so that a commit that ends in between is not missed.
        let ended = self.commits_ended.subscribe();
        if !node.is_busy() {
            return Ok(());
        }
        self.await_commit(ended)
    }

    /// Waits briefly for the next commit or update. Inside [`Vfs::near`], aborts the work until then.
    pub(crate) fn await_commit(&self, mut ended: watch::Receiver<u64>) -> Result<(), VfsError> {
        if SCOPE.with_borrow(Option::is_none) {
            // The caller checks again in any case.
            drop(self.bridge().wait(COMMIT_POLL, ended.changed()));
            return Ok(());
        }
        SCOPE.with_borrow_mut(|scope| {
            if let Some(scope) = scope {
                scope.missing = Some(Missing::Commit(ended));
            }
        });
        Err(Errno::AGAIN.into())
    }

    /// Loads a block for a DAG walk or a read. Inside [`Vfs::near`], fails unless the block is
    /// available locally.
    pub(crate) fn load(&self, id: &Cid) -> Result<Bytes, ContentError> {
        let failed = |error| ContentError::Io(std::io::Error::other(error));
        let in_scope = SCOPE.with_borrow(|scope| scope.as_ref().map(|s| s.brought.get(id)));
        match in_scope {
            None => return self.replicator.fetch(id).map_err(failed),
            Some(Some(data)) => return Ok(data),
            Some(None) => {}
        }
        if let Some(data) = self.replicator.downloaded(id) {
            return Ok(data);
        }
        if let Some(data) = self.replicator.here(id).map_err(failed)? {
            return Ok(data);
        }
        SCOPE.with_borrow_mut(|scope| {
            if let Some(scope) = scope {
                scope.add_missing(*id);
            }
        });
        Err(ContentError::Missing(*id))
    }

    /// Returns whether `error` is a missing block and the scope can wait for more. The read then
    /// continues, so that all its missing blocks are fetched together.
    pub(crate) fn can_collect_more(error: &VfsError) -> bool {
        matches!(error, VfsError::Content(ContentError::Missing(_))) && SCOPE.with_borrow(|scope| {
            matches!(
                scope.as_ref().and_then(|scope| scope.missing.as_ref()),
                Some(Missing::Blocks(missing_blocks)) if missing_blocks.len() < MAX_MISSING_BLOCKS
            )
        })
    }

    /// Returns whether the current [`Vfs::near`] scope has found missing blocks.
    pub(crate) fn has_missing_blocks() -> bool {
        SCOPE.with_borrow(|scope| {
            matches!(scope.as_ref().and_then(|s| s.missing.as_ref()), Some(Missing::Blocks(_)))
        })
    }

    /// Starts fetching the scope's missing blocks from the given replica locations.
    pub(crate) fn fetch_missing(&self, replica_locations: &Whereabouts) {
        let missing_blocks = SCOPE.with_borrow_mut(|scope| match scope.as_mut() {
            Some(Scope { missing: Some(Missing::Blocks(missing_blocks)), .. }) => {
                for wanted in missing_blocks.iter_mut() {
                    wanted.whereabouts = replica_locations.clone();
                }
                missing_blocks.clone()
            }
            _ => Vec::new(),
        });
        for wanted in missing_blocks {
            self.replicator.begin(wanted);
        }
    }
}

impl Scope {
    fn add_missing(&mut self, id: Cid) {
        let wanted = Wanted::new(id);
        match &mut self.missing {
            Some(Missing::Blocks(missing_blocks)) => {
                if missing_blocks.iter().all(|known| known.cid != id) {
                    missing_blocks.push(wanted);
                }
            }
            missing => *missing = Some(Missing::Blocks(vec![wanted])),
        }
    }
}
