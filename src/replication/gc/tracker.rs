//! Protects the blocks that uploads write or rely on while garbage collection runs.
//!
//! The mark phase cannot see concurrent uploads, and an upload skips blocks that the backend
//! reports as present. The tracker therefore never deletes a *touched* block: one that was queried
//! or uploaded since the pass began. It also holds back such calls while a batch is being deleted.
//!
//! A deletion that failed or got no response is *unconfirmed*, and may still take effect. For a
//! while, queries and uploads of those blocks fail, so that no upload relies on one of them.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use cairnfs_backends::wrap::{Around, Attempt, Operation, Wrapped};
use cairnfs_backends::{Backend, BackendError, ErrorKind};
use cairnfs_base::types::Cid;
use cairnfs_store::MarkSet;
use parking_lot::Mutex;

/// Size of the filter of touched blocks, enough for about 800,000 per pass. Beyond that, some
/// garbage is retained.
const TOUCHED_BYTES: u64 = 1 << 20;
/// The time for which an unconfirmed deletion is assumed to be able to take effect.
const UNCONFIRMED_DELETE_WINDOW: Duration = Duration::from_mins(15);
/// Maximum unconfirmed deletions recorded per batch. A pass ends at its first failed batch.
const MAX_UNCONFIRMED_DELETES: usize = 4096;

/// Tracks the block accesses of one backend, across reopenings.
#[derive(Debug, Default)]
pub struct Tracker {
    /// Held exclusively while a batch is deleted, and shared while blocks are recorded as touched.
    deletion_lock: tokio::sync::RwLock<()>,
    state: Mutex<State>,
    /// The number of metadata uploads in flight.
    uploads: AtomicUsize,
}

#[derive(Debug, Default)]
struct State {
    /// The blocks touched during the current pass, or `None` if no pass is running.
    touched: Option<MarkSet>,
    /// The time until which each unconfirmed deletion may still take effect.
    unconfirmed_deletes: HashMap<Cid, Instant>,
}

/// Middleware that reports a backend's calls to its [`Tracker`].
pub struct TrackingMiddleware {
    tracker: Arc<Tracker>,
}

/// Guard for an upload of blocks that no name references yet, or that relies on presence checks
/// made before a pass began.
#[derive(Debug)]
pub struct Upload<'t> {
    tracker: &'t Tracker,
}

impl Drop for Upload<'_> {
    fn drop(&mut self) {
        let in_flight = self.tracker.uploads.fetch_sub(1, Ordering::AcqRel);
        debug_assert!(in_flight > 0, "more uploads ended than began");
    }
}

/// Guard that keeps the tracker recording touched blocks.
#[derive(Debug)]
pub struct PassGuard<'t> {
    tracker: &'t Tracker,
}

impl Drop for PassGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.tracker.state.lock();
        debug_assert!(state.touched.is_some(), "a pass ended that was not being tracked");
        state.touched = None;
    }
}

impl Tracker {
    /// Wraps a backend so that its calls are tracked.
    pub fn wrap(self: &Arc<Self>, backend: Arc<dyn Backend>) -> Arc<dyn Backend> {
        Arc::new(Wrapped::new(backend, TrackingMiddleware { tracker: Arc::clone(self) }))
    }

    /// Registers a metadata upload until the guard is dropped. A pass waits for such uploads before
    /// it marks, so that it finds their blocks through the names that they store last.
    pub fn upload(&self) -> Upload<'_> {
        self.uploads.fetch_add(1, Ordering::AcqRel);
        Upload { tracker: self }
    }

    /// Starts tracking for a GC pass. Returns `None` if a pass is already running.
    pub fn begin_pass(&self) -> Option<PassGuard<'_>> {
        let mut state = self.state.lock();
        if state.touched.is_some() {
            return None;
        }
        // Requesting the most entries yields the largest filter that the memory limit allows.
        state.touched = Some(MarkSet::new(u64::MAX, TOUCHED_BYTES));
        Some(PassGuard { tracker: self })
    }

    /// Returns true if no metadata upload is in flight.
    pub fn has_no_uploads(&self) -> bool {
        self.uploads.load(Ordering::Acquire) == 0
    }

    /// Returns whether a block may have been queried or uploaded since the pass began.
    pub fn is_touched(&self, cid: &Cid) -> bool {
        self.state.lock().touched.as_ref().is_none_or(|touched| touched.contains(cid))
    }

    /// Deletes the untouched blocks among `cids` and returns them.
    ///
    /// # Errors
    /// Fails if the backend call fails. It is then unknown which blocks were deleted.
    pub async fn delete(
        &self,
        backend: &dyn Backend,
        cids: &[Cid],
    ) -> Result<Vec<Cid>, BackendError> {
        let _exclusive = self.deletion_lock.write().await;
        let untouched: Vec<Cid> = {
            let state = self.state.lock();
            // Outside a pass, accesses are unknown, so nothing is deleted.
            let touched = |cid: &Cid| state.touched.as_ref().is_none_or(|set| set.contains(cid));
            cids.iter().filter(|cid| !touched(cid)).copied().collect()
        };
        if untouched.is_empty() {
            return Ok(untouched);
        }

        // Record this before the call, which may take effect even if this future is dropped.
        let until = Instant::now() + UNCONFIRMED_DELETE_WINDOW;
        self.record_unconfirmed_deletes(&untouched, until);
        backend.delete_many(&untouched).await?;

        let mut state = self.state.lock();
        for cid in &untouched {
            state.unconfirmed_deletes.remove(cid);
        }
        Ok(untouched)
    }

    fn record_unconfirmed_deletes(&self, cids: &[Cid], until: Instant) {
        debug_assert!(
            cids.len() <= MAX_UNCONFIRMED_DELETES,
            "a batch is too large to be remembered"
        );

        let mut state = self.state.lock();
        let now = Instant::now();
        state.unconfirmed_deletes.retain(|_, until| *until > now);
        for cid in cids.iter().take(MAX_UNCONFIRMED_DELETES) {
            state.unconfirmed_deletes.insert(*cid, until);
        }
    }

    /// Protects `cids` for the rest of the pass. Waits while a batch is being deleted, and fails if
    /// an unconfirmed deletion may still remove one of them.
    async fn touch(&self, cids: &[Cid]) -> Result<(), BackendError> {
        let _shared = self.deletion_lock.read().await;
        let state = self.state.lock();
        if let Some(touched) = &state.touched {
            for cid in cids {
                touched.insert(cid);
            }
        }

        let now = Instant::now();
        let may_vanish =
            |cid: &&Cid| state.unconfirmed_deletes.get(cid).is_some_and(|until| *until > now);
        match cids.iter().find(may_vanish) {
            None => Ok(()),
            Some(cid) => {
                let message = format!(
                    "a request to delete block {cid} got no response; the block will be uploaded again once that request can no longer take effect"
                );
                Err(BackendError::new(ErrorKind::Throttled, message))
            }
        }
    }
}

#[async_trait]
impl Around for TrackingMiddleware {
    async fn around<T: Send + 'static>(
        &self,
        _: Operation,
        _: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T, BackendError> {
        attempt().await
    }

    async fn before(&self, cids: &[Cid]) -> Result<(), BackendError> {
        self.tracker.touch(cids).await
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_backends::{MemoryBackend, Presence};
    use cairnfs_base::types::Block;

    use super::*;

    fn block(n: u8) -> Block {
        Block::raw(vec![n; 10].into())
    }

    #[tokio::test]
    async fn blocks_used_during_gc_are_not_deleted() {
        let inner = Arc::new(MemoryBackend::new("m"));
        let tracker = Arc::new(Tracker::default());
        let tracked = tracker.wrap(Arc::clone(&inner) as Arc<dyn Backend>);
        let [queried, put, known, dead] = [1, 2, 3, 4].map(block);
        let all = [queried.clone(), put.clone(), known.clone(), dead.clone()];
        tracked.put_many(&all).await.unwrap();

        let cids = all.each_ref().map(|block| block.cid);
        assert_eq!(
            tracker.delete(&*tracked, &cids).await.unwrap(),
            [],
            "nothing is deleted without a watch"
        );

        let pass = tracker.begin_pass().unwrap();
        assert!(tracker.begin_pass().is_none(), "only one watch at a time");
        tracked.presence(&[queried.cid]).await.unwrap();
        tracked.put(&put).await.unwrap();
        tracked.put_many(std::slice::from_ref(&known)).await.unwrap();
        assert_eq!(tracker.delete(&*tracked, &cids).await.unwrap(), [dead.cid]);

        let left = [true, true, true, false];
        assert_eq!(cids.map(|cid| inner.contains(&cid)), left);
        drop(pass);
        assert!(tracker.begin_pass().is_some());
    }

    #[tokio::test]
    async fn unconfirmed_delete_makes_blocks_untrusted() {
        let inner = Arc::new(MemoryBackend::new("m"));
        let tracker = Arc::new(Tracker::default());
        let tracked = tracker.wrap(Arc::clone(&inner) as Arc<dyn Backend>);
        let late = block(1);
        let other = block(2);
        tracked.put(&late).await.unwrap();
        let pass = tracker.begin_pass().unwrap();
        inner.fail(Operation::DeleteMany, ErrorKind::Timeout);
        assert!(tracker.delete(&*tracked, &[late.cid]).await.is_err());

        inner.heal();
        drop(pass);
        assert!(tracked.put(&late).await.is_err(), "the delete may still be in flight");
        assert!(tracked.presence(&[late.cid]).await.is_err());
        tracked.put(&other).await.unwrap();
        assert_eq!(tracked.presence(&[other.cid]).await.unwrap(), [Presence::Present(10)]);

        // A later, confirmed deletion removes the uncertainty.
        let _pass = tracker.begin_pass().unwrap();
        assert_eq!(tracker.delete(&*tracked, &[late.cid]).await.unwrap(), [late.cid]);
        tracked.put(&late).await.unwrap();
    }
}
