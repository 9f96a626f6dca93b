//! Demand fetch: reads content without blocking a thread or a lock on a backend.
//!
//! Requests read content while holding an inode's state lock, on threads that serve other requests
//! too. An unresponsive backend must block neither. Inside [`DemandFetch::with_fetched`], a block
//! that is missing locally therefore aborts the work immediately. The request waits for the block
//! with no locks held, and is then retried. The same mechanism lets a request wait for a commit.
//!
//! One such attempt is called a *scope*. Its state is thread-local, so that it also reaches reads
//! that the store makes through a callback.

use std::cell::RefCell;
use std::sync::Arc;

use bytes::Bytes;
use cairnfs_base::content::ContentError;
use cairnfs_base::runtime::Step;
use cairnfs_base::types::Cid;
use cairnfs_base::types::macros::component;
use cairnfs_replication::{ReplicaLocations, Replicator, Wanted};
use cairnfs_store::{LocalStore, StoreError};
use futures_util::future::try_join_all;
use rustix::io::Errno;
use tokio::sync::{Semaphore, watch};

use super::fetched_blocks::FetchedBlocks;
use crate::error::{Result, VfsError};
use crate::shared::Shared;

/// The state of one [`DemandFetch::with_fetched`] call: the blocks that earlier attempts have
/// fetched, and what this attempt has found missing.
struct Scope {
    fetched: FetchedBlocks,
    missing: Option<Missing>,
}

/// Maximum number of blocks that one request waits for at a time.
const MAX_MISSING_BLOCKS: usize = 64;

/// What the aborted work of a scope must wait for before it is retried.
pub(crate) enum Missing {
    /// These blocks are not available locally.
    Blocks(Vec<Wanted>),
    /// The file is being committed. The receiver fires when a commit ends.
    Commit(watch::Receiver<u64>),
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

/// Returns whether this thread's work can be aborted and repeated later, instead of blocking.
pub(crate) fn can_defer() -> bool {
    SCOPE.with_borrow(Option::is_some)
}

/// Returns how many blocks this thread's work lacks, or `None` unless it waits for blocks.
fn missing_block_count() -> Option<usize> {
    SCOPE.with_borrow(|scope| match &scope.as_ref()?.missing {
        Some(Missing::Blocks(blocks)) => Some(blocks.len()),
        _ => None,
    })
}

/// Records what the current scope is to wait for. The caller must then return an error, to abort
/// the work.
pub(crate) fn defer(missing: Missing) {
    SCOPE.with_borrow_mut(|scope| {
        if let Some(scope) = scope {
            scope.missing = Some(missing);
        }
    });
}

/// Fetches `blocks`, and returns whether all of them can now be read locally.
async fn fetch_into_store(
    replicator: &Replicator,
    store: &LocalStore,
    blocks: &[Wanted],
) -> Result<bool> {
    let fetches = blocks.iter().map(|wanted| replicator.await_readable(wanted.clone()));
    try_join_all(fetches).await?;

    for Wanted { cid, .. } in blocks {
        if replicator.downloaded(cid).is_none() && !store.contains(cid)? {
            return Ok(false);
        }
    }
    Ok(true)
}

component! {
    /// Loads blocks, and repeats the work that lacked some.
    pub struct DemandFetch(shared: &Shared) {
        /// Lets one request at a time keep fetched blocks in memory when the store is full.
        keep_blocks_permit: Arc<Semaphore> = Arc::new(Semaphore::new(1)),
        store: Arc<LocalStore> = Arc::clone(&shared.store),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
    }
}

impl DemandFetch {
    /// Runs `work`, which reads content, without waiting for a backend. If blocks are missing,
    /// returns a `Wait` that fetches them; the caller then reruns `work` from the start with the
    /// same `fetched`.
    pub fn with_fetched<T>(
        &self,
        fetched: &FetchedBlocks,
        work: impl FnOnce() -> Result<T>,
    ) -> Result<Step<T, VfsError>> {
        SCOPE.set(Some(Scope { fetched: fetched.clone(), missing: None }));
        let guard = ScopeGuard;
        let result = work();
        let missing = SCOPE.with_borrow_mut(|scope| scope.as_mut()?.missing.take());
        drop(guard);

        let missing_blocks = match (result, missing) {
            (Ok(value), _) => return Ok(Step::Done(value)),
            (Err(error), None) => return Err(error),
            (Err(_), Some(Missing::Blocks(missing_blocks))) => missing_blocks,
            (Err(_), Some(Missing::Commit(mut ended))) => {
                return Ok(Step::wait(async move {
                    // An error means that the volume is closed, which the retry reports.
                    drop(ended.changed().await);
                    Ok(())
                }));
            }
        };

        self.wait_for_blocks(fetched, missing_blocks)
    }

    /// Returns the wait after which `missing_blocks` are in the store, or else in `fetched`.
    fn wait_for_blocks<T>(
        &self,
        fetched: &FetchedBlocks,
        missing_blocks: Vec<Wanted>,
    ) -> Result<Step<T, VfsError>> {
        // If a block is missing for the second time, the store has not kept it. The request then
        // takes the permit to keep blocks in memory, and fails if even that has not helped.
        let is_missing_again = fetched.note_missing(&missing_blocks);
        if is_missing_again && fetched.has_permit() {
            return Err(StoreError::NoSpace.into());
        }

        let replicator = Arc::clone(&self.replicator);
        let store = Arc::clone(&self.store);
        let permits = Arc::clone(&self.keep_blocks_permit);
        let fetched = fetched.clone();
        Ok(Step::wait(async move {
            if !fetched.has_permit() {
                // Fetch into the store first, so that waiting requests hold blocks in memory only
                // during the transfer.
                if !is_missing_again
                    && fetch_into_store(&replicator, &store, &missing_blocks).await?
                {
                    return Ok(());
                }

                let permit = permits.acquire_owned().await.map_err(|_| Errno::SHUTDOWN)?;
                fetched.set_permit(permit);
            }

            for wanted in missing_blocks {
                let id = wanted.cid;
                fetched.put(id, replicator.fetch_block(wanted).await?);
            }
            Ok(())
        }))
    }

    /// Loads a block for a DAG walk or a read. Inside [`Self::with_fetched`], fails unless the
    /// block is available locally.
    pub fn load(&self, id: &Cid) -> Result<Bytes, ContentError> {
        let to_content_error = |error| ContentError::Io(std::io::Error::other(error));
        if !can_defer() {
            return self.replicator.fetch(id).map_err(to_content_error);
        }

        // Try the blocks that this request keeps in memory, then the downloads that are not stored
        // yet, and then the local store.
        if let Some(data) = SCOPE.with_borrow(|scope| scope.as_ref()?.fetched.get(id)) {
            return Ok(data);
        }
        if let Some(data) = self.replicator.downloaded(id) {
            return Ok(data);
        }
        if let Some(data) = self.replicator.here(id).map_err(to_content_error)? {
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
        matches!(error, VfsError::Content(ContentError::Missing(_)))
            && missing_block_count().is_some_and(|count| count < MAX_MISSING_BLOCKS)
    }

    /// Returns whether the current [`Self::with_fetched`] scope has found missing blocks.
    pub(crate) fn has_missing_blocks() -> bool {
        missing_block_count().is_some()
    }

    /// Starts fetching the scope's missing blocks from the given replica locations.
    pub(crate) fn fetch_missing(&self, replica_locations: &ReplicaLocations) {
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
                if missing_blocks.iter().all(|block| block.cid != id) {
                    missing_blocks.push(wanted);
                }
            }
            missing => *missing = Some(Missing::Blocks(vec![wanted])),
        }
    }
}
