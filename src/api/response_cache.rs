//! Coalesces concurrent requests for one response. Every open dashboard page refreshes after an
//! event, and they can all share a single computation.
//!
//! Callers queue on one lock, and its holder either reuses the last response or computes a new one.
//! The volume's *activity* counters, which advance whenever a client changes something, tell
//! whether a recent response is still current.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::body::Bytes;
use cairnfs_volume::protocol::handler::Seen;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::error::Problem;

/// Time for which a response is reused while no client changes anything. Background changes, such
/// as a backend outage, are not detected faster than this anyway.
const TTL: Duration = Duration::from_millis(100);

/// The result of one computation, and what decides whether it can be reused.
struct CachedResponse {
    /// Sequence number of the computation that produced this response.
    number: u64,
    /// Client activity counters, sampled before the computation started.
    activity: Option<Seen>,
    started: Instant,
    response: Result<Bytes, Problem>,
}

/// Caches the latest response. A caller never receives a response that misses a client change
/// completed before its request.
#[derive(Default)]
pub(crate) struct ResponseCache {
    /// Number of computations started.
    computations: AtomicU64,
    /// `None` until the first computation finishes.
    last: Mutex<Option<CachedResponse>>,
}

impl ResponseCache {
    /// Returns the result of `compute`, or a shared result. A result is shared if its computation
    /// started after this call, or if it is younger than [`TTL`] and `activity` has not changed.
    ///
    /// # Errors
    /// Returns the error of `compute` to all waiting callers. Otherwise they would each run into
    /// the timeout in turn.
    pub async fn get(
        &self,
        activity: &(dyn Fn() -> Option<Seen> + Sync),
        compute: impl AsyncFnOnce() -> Result<Bytes, Problem>,
    ) -> Result<Bytes, Problem> {
        let computations_at_call = self.computations.load(Ordering::Acquire);
        let current_activity = activity();
        let mut last = self.last.lock().await;
        if let Some(cached) = &*last {
            let is_fresh = current_activity.is_some()
                && cached.activity == current_activity
                && cached.response.is_ok()
                && cached.started.elapsed() < TTL;
            // A computation that started while this call waited for the lock has seen every change
            // that preceded the call.
            let started_after_call = cached.number > computations_at_call;
            if started_after_call || is_fresh {
                return cached.response.clone();
            }
        }

        let number = self.computations.fetch_add(1, Ordering::AcqRel) + 1;
        debug_assert!(
            last.as_ref().is_none_or(|cached| cached.number < number),
            "the number of computations went backwards"
        );
        let activity = activity();
        let started = Instant::now();
        let response = compute().await;
        *last = Some(CachedResponse { number, activity, started, response: response.clone() });
        response
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::sync::Notify;

    use super::*;
    use crate::api::error::ProblemCode;

    #[tokio::test]
    async fn concurrent_requests_share_a_fresh_response() {
        let cache = ResponseCache::default();
        let computations = AtomicU64::new(0);
        let may_finish = Notify::new();
        let request = || {
            cache.get(&|| None, async || {
                let number = computations.fetch_add(1, Ordering::Relaxed);
                may_finish.notified().await;
                Ok(Bytes::from(number.to_string()))
            })
        };

        let later = async {
            // The first computation has started, so its result may be stale for later callers.
            tokio::task::yield_now().await;
            may_finish.notify_one();
            let responses = join_all((0..5).map(|_| request()));
            let again = async {
                tokio::task::yield_now().await;
                may_finish.notify_one();
            };
            tokio::join!(responses, again).0
        };
        let (first, later) = tokio::join!(request(), later);
        assert_eq!(first.unwrap(), "0");
        assert!(later.into_iter().all(|response| response.unwrap() == "1"));

        // With no concurrent request, the response is recomputed.
        may_finish.notify_one();
        assert_eq!(request().await.unwrap(), "2");

        let fails = async || Err(Problem::new(ProblemCode::Failed, "no"));
        assert!(cache.get(&|| None, fails).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn cached_response_expires_on_ttl_or_change() {
        let cache = ResponseCache::default();
        let computations = AtomicU64::new(0);
        let changes = AtomicU64::new(0);
        let seen = || Some([0, changes.load(Ordering::Relaxed), 0]);
        let request = async || {
            let make = async || {
                let number = computations.fetch_add(1, Ordering::Relaxed);
                if number == 3 {
                    // A change during the computation may be missing from its result.
                    changes.fetch_add(1, Ordering::Relaxed);
                }
                Ok(Bytes::from(number.to_string()))
            };
            cache.get(&seen, make).await.unwrap()
        };
        assert_eq!((request().await, request().await), ("0".into(), "0".into()));

        changes.fetch_add(1, Ordering::Relaxed);
        assert_eq!((request().await, request().await), ("1".into(), "1".into()));
        tokio::time::advance(TTL).await;
        assert_eq!((request().await, request().await), ("2".into(), "2".into()));
        tokio::time::advance(TTL).await;
        assert_eq!((request().await, request().await), ("3".into(), "4".into()));
    }
}
