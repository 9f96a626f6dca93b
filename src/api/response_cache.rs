//! One answer for all who ask at a time: after an event, every open page does.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::body::Bytes;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::error::Problem;
use crate::protocol::handler::Seen;

/// An answer is given again for so long while nobody changed anything: what changes by itself,
/// as a backend that goes away, is not seen earlier by those who look for it either.
const TTL: Duration = Duration::from_millis(100);

struct CachedResponse {
    /// The how many-th.
    number: u64,
    /// What clients had done before its making began.
    seen: Option<Seen>,
    at: Instant,
    answer: Result<Bytes, Problem>,
}

/// An answer that is being made, or was. Nobody gets one that lacks what a client had done before
/// they asked.
#[derive(Default)]
pub(crate) struct ResponseCache {
    /// How many were begun.
    begun: AtomicU64,
    /// None at the beginning.
    last: Mutex<Option<CachedResponse>>,
}

impl ResponseCache {
    /// The answer that `make` gives, or gave to others: who asked meanwhile, or just before and
    /// `seen` has not changed since.
    ///
    /// # Errors
    /// Of `make`, for all who asked meanwhile: else each would wait for its own deadline, one
    /// after the other.
    pub async fn get(
        &self,
        seen: &(dyn Fn() -> Option<Seen> + Sync),
        make: impl AsyncFnOnce() -> Result<Bytes, Problem>,
    ) -> Result<Bytes, Problem> {
        let (before, asked) = (self.begun.load(Ordering::Acquire), seen());
        let mut last = self.last.lock().await;
        if let Some(cached) = &*last {
            let is_fresh = asked.is_some()
                && cached.seen == asked
                && cached.answer.is_ok()
                && cached.at.elapsed() < TTL;
            if cached.number > before || is_fresh {
                return cached.answer.clone();
            }
        }
        let number = self.begun.fetch_add(1, Ordering::AcqRel) + 1;
        let (seen, at) = (seen(), Instant::now());
        let answer = make().await;
        *last = Some(CachedResponse { number, seen, at, answer: answer.clone() });
        answer
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::sync::Notify;

    use super::*;
    use crate::api::error::ProblemCode;

    #[tokio::test]
    async fn those_who_ask_meanwhile_share_the_next_answer_and_none_is_old() {
        let (shared, cached, go) = (ResponseCache::default(), AtomicU64::new(0), Notify::new());
        let ask = || {
            shared.get(&|| None, async || {
                let number = cached.fetch_add(1, Ordering::Relaxed);
                go.notified().await;
                Ok(Bytes::from(number.to_string()))
            })
        };
        let later = async {
            // The first is under way by now: what it saw may be old.
            tokio::task::yield_now().await;
            go.notify_one();
            let answers = join_all((0..5).map(|_| ask()));
            let again = async {
                tokio::task::yield_now().await;
                go.notify_one();
            };
            tokio::join!(answers, again).0
        };
        let (first, later) = tokio::join!(ask(), later);
        assert_eq!(first.unwrap(), "0");
        assert!(later.into_iter().all(|answer| answer.unwrap() == "1"));
        // Nobody asks meanwhile: it is made anew.
        go.notify_one();
        assert_eq!(ask().await.unwrap(), "2");
        let fails = async || Err(Problem::new(ProblemCode::Failed, "no"));
        assert!(shared.get(&|| None, fails).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_holds_for_a_moment_unless_somebody_changes_something() {
        let (shared, cached, done) =
            (ResponseCache::default(), AtomicU64::new(0), AtomicU64::new(0));
        let seen = || Some([0, done.load(Ordering::Relaxed), 0]);
        let ask = async || {
            let make = async || {
                let number = cached.fetch_add(1, Ordering::Relaxed);
                if number == 3 {
                    // While it is made: it may lack that.
                    done.fetch_add(1, Ordering::Relaxed);
                }
                Ok(Bytes::from(number.to_string()))
            };
            shared.get(&seen, make).await.unwrap()
        };
        assert_eq!((ask().await, ask().await), ("0".into(), "0".into()));
        done.fetch_add(1, Ordering::Relaxed);
        assert_eq!((ask().await, ask().await), ("1".into(), "1".into()));
        tokio::time::advance(TTL).await;
        assert_eq!((ask().await, ask().await), ("2".into(), "2".into()));
        tokio::time::advance(TTL).await;
        assert_eq!((ask().await, ask().await), ("3".into(), "4".into()));
    }
}
