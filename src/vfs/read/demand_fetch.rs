//! Work that reads content without waiting for a backend.
//!
//! Requests read content with an inode's state locked, and on threads that also
//! answer others: a backend that never answers must not hold either. So inside
//! [`Vfs::near`] a block that is not here ends the work at once, the request
//! waits for it holding nothing, and is tried again with the block at hand. The
//! scope is the thread's: a read deep below a staging finds it there.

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

/// Blocks that one request waits for at a time.
const MAX_MISSING_BLOCKS: usize = 64;

/// What work in a scope ended for.
enum Missing {
    Blocks(Vec<Wanted>),
    /// The file is being committed; this changes when a commit is over.
    Commit(watch::Receiver<u64>),
}

thread_local! {
    static SCOPE: RefCell<Option<Scope>> = const { RefCell::new(None) };
}

/// Ends a scope, also when its work panics.
struct ScopeGuard;

impl Drop for ScopeGuard {
    fn drop(&mut self) {
        SCOPE.with_borrow_mut(|scope| *scope = None);
    }
}

impl Vfs {
    /// Runs `work`, which reads content, without waiting for a backend. `Wait`
    /// brings the blocks that it found it lacked; then it is run again from its
    /// beginning, with the same `brought`.
    ///
    /// # Errors
    /// Of the work; `NoSpace` when a block that was brought has no place.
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
            (Err(_), Some(Missing::Commit(mut ended))) => {
                return Ok(Step::wait(async move {
                    // An error says that the volume is closed; the next try says so.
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
                // However many wait, their blocks are in memory on their way only.
                if !again {
                    let fetches = missing_blocks.iter().map(|wanted| {
                        let fetches = replicator.bring(wanted.clone());
                        async { fetches.await.map(drop) }
                    });
                    try_join_all(fetches).await?;
                    let mut kept = true;
                    for wanted in &missing_blocks {
                        kept = kept && store.contains(&wanted.cid)?;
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

    /// Keeps the bytes of a write that has to wait: in memory, or on the disk.
    ///
    /// # Errors
    /// `NoSpace`; of the disk.
    pub fn hold(&self, bytes: &[u8]) -> Result<Held, VfsError> {
        if let Some(held) = self.spool.in_memory(bytes) {
            return Ok(held);
        }
        self.store.admit(bytes.len() as u64, self.owed_bytes.load(Ordering::Relaxed))?;
        let held = self.spool.on_disk(bytes);
        Ok(held.map_err(|error| StoreError::io(self.store.root(), error))?)
    }

    /// Bytes in memory of writes that wait.
    pub fn held_bytes(&self) -> u64 {
        self.spool.held().0
    }

    /// The state for reading. Inside [`Vfs::near`] no thread waits for a commit.
    ///
    /// # Errors
    /// Ends the work in the scope.
    pub(crate) fn read_node<'n>(
        &self,
        node: &'n Node,
    ) -> Result<RwLockReadGuard<'n, NodeState>, VfsError> {
        self.refuse_if_busy(node)?;
        Ok(node.state.read())
    }

    /// As [`Vfs::read_node`], for writing.
    ///
    /// # Errors
    /// Ends the work in the scope.
    pub(crate) fn write_node<'n>(
        &self,
        node: &'n Node,
    ) -> Result<RwLockWriteGuard<'n, NodeState>, VfsError> {
        self.refuse_if_busy(node)?;
        Ok(node.state.write())
    }

    /// Before a change of a row that open state has to follow, and before its
    /// directory is locked. A commit that begins right after is waited for.
    ///
    /// # Errors
    /// Ends the work in the scope.
    pub(crate) fn refuse_busy(&self, ino: Ino) -> Result<(), VfsError> {
        self.nodes.get(ino).map_or(Ok(()), |node| self.refuse_if_busy(&node))
    }

    /// As [`Vfs::refuse_busy`]; what is not there is for the change to say.
    ///
    /// # Errors
    /// Ends the work in the scope.
    pub(crate) fn refuse_busy_name(&self, parent: Ino, name: &Name) -> Result<(), VfsError> {
        // Mostly nothing is: the look at the name is spared.
        if self.busy_nodes.load(Ordering::Acquire) == 0 || SCOPE.with_borrow(Option::is_none) {
            return Ok(());
        }
        let found = self.namespace.lookup(parent, name);
        found.map_or(Ok(()), |dentry| self.refuse_busy(dentry.ino))
    }

    /// As [`Node::mark_busy`].
    pub(crate) fn mark_busy(&self, node: &Node, state: &NodeState) {
        self.busy_nodes.fetch_add(1, Ordering::Release);
        node.mark_busy(state);
    }

    /// As [`Node::clear_busy`].
    pub(crate) fn clear_busy(&self, node: &Node) {
        node.clear_busy();
        self.busy_nodes.fetch_sub(1, Ordering::Release);
    }

    fn refuse_if_busy(&self, node: &Node) -> Result<(), VfsError> {
        if !node.is_busy() || SCOPE.with_borrow(Option::is_none) {
            return Ok(());
        }
        // Before the second look: a commit that ends in between is seen.
        let ended = self.commits_ended.subscribe();
        if !node.is_busy() {
            return Ok(());
        }
        SCOPE.with_borrow_mut(|scope| {
            if let Some(scope) = scope {
                scope.missing = Some(Missing::Commit(ended));
            }
        });
        Err(Errno::AGAIN.into())
    }

    /// A block for walks and reads. Inside [`Vfs::near`]: only when it is here.
    pub(crate) fn load(&self, id: &Cid) -> Result<Bytes, ContentError> {
        let failed = |error| ContentError::Io(std::io::Error::other(error));
        let in_scope = SCOPE.with_borrow(|scope| scope.as_ref().map(|s| s.brought.get(id)));
        match in_scope {
            None => return self.replicator.fetch(id).map_err(failed),
            Some(Some(data)) => return Ok(data),
            Some(None) => {}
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

    /// Whether an error is for a block that the scope waits for: the rest of the same
    /// read can be looked at, so that all that it lacks comes at once.
    pub(crate) fn can_collect_more(error: &VfsError) -> bool {
        matches!(error, VfsError::Content(ContentError::Missing(_))) && SCOPE.with_borrow(|scope| {
            matches!(
                scope.as_ref().and_then(|scope| scope.missing.as_ref()),
                Some(Missing::Blocks(missing_blocks)) if missing_blocks.len() < MAX_MISSING_BLOCKS
            )
        })
    }

    /// Inside [`Vfs::near`]: whether blocks were found to be lacking.
    pub(crate) fn has_missing_blocks() -> bool {
        SCOPE.with_borrow(|scope| {
            matches!(scope.as_ref().and_then(|s| s.missing.as_ref()), Some(Missing::Blocks(_)))
        })
    }

    /// Sends for what the scope's work was found to lack, of a content that lies there.
    pub(crate) fn fetch_missing(&self, whereabouts: &Whereabouts) {
        let missing_blocks = SCOPE.with_borrow_mut(|scope| match scope.as_mut() {
            Some(Scope { missing: Some(Missing::Blocks(missing_blocks)), .. }) => {
                for wanted in missing_blocks.iter_mut() {
                    wanted.whereabouts = whereabouts.clone();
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
