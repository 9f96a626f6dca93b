//! Determines from the heartbeats which stores have fallen silent.
//!
//! A *silent* store has left a heartbeat unanswered for too long. Noticing that takes seconds, so
//! callers can turn to another store long before their own request would time out.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use cairnfs_backends::wrap::{Around, Attempt, Operation, Wrapped};
use cairnfs_backends::{Backend, BackendError, ErrorKind};
use cairnfs_base::runtime::Clock;
use cairnfs_base::types::BackendId;
use parking_lot::Mutex;

/// A store is silent once another has answered a heartbeat that was sent this much later. A pause
/// of this process or a queue on its own link therefore singles out no store.
const MAX_LAG: Duration = Duration::from_secs(1);
/// A store is also silent once a heartbeat has been unanswered for this long.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Default)]
struct Heartbeats {
    /// For each store, when its oldest unanswered heartbeat was sent, or `None` if all are
    /// answered.
    pending: BTreeMap<BackendId, Option<Instant>>,
    /// When the newest heartbeat that any store has answered was sent.
    newest_answered: Option<Instant>,
}

/// Tracks the heartbeats that the stores have not answered.
pub struct Liveness {
    clock: Arc<dyn Clock>,
    heartbeats: Mutex<Heartbeats>,
}

/// Returns the error of a call to a silent store.
pub(super) fn silence() -> BackendError {
    BackendError::new(ErrorKind::Unavailable, "the store has stopped responding")
}

impl Liveness {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, heartbeats: Mutex::default() }
    }

    /// Notes a heartbeat to a store. Only the oldest unanswered one counts.
    pub(super) fn sent(&self, id: &BackendId, sent_at: Instant) {
        self.heartbeats.lock().pending.entry(id.clone()).or_default().get_or_insert(sent_at);
    }

    /// Notes the response to the heartbeat that was sent at `sent_at`.
    pub(super) fn record_response(&self, id: &BackendId, sent_at: Instant) {
        let mut heartbeats = self.heartbeats.lock();
        heartbeats.pending.insert(id.clone(), None);
        heartbeats.newest_answered = heartbeats.newest_answered.max(Some(sent_at));
    }

    pub(super) fn forget(&self, id: &BackendId) {
        self.heartbeats.lock().pending.remove(id);
    }

    /// Returns whether the store has left a heartbeat unanswered for too long.
    pub fn is_silent(&self, id: &BackendId) -> bool {
        let heartbeats = self.heartbeats.lock();
        let Some(&Some(sent_at)) = heartbeats.pending.get(id) else { return false };
        let is_overtaken = heartbeats.newest_answered >= Some(sent_at + MAX_LAG);
        is_overtaken || self.clock.instant() >= sent_at + HEARTBEAT_TIMEOUT
    }

    /// Wraps each of `backends`, so that its calls fail while it is silent and another of them is
    /// not.
    pub fn impatient(self: &Arc<Self>, backends: &mut [(BackendId, Arc<dyn Backend>)]) {
        let group: Vec<_> = backends.iter().map(|(id, _)| id.clone()).collect();
        for (id, backend) in backends {
            let around =
                FailWhenSilent { liveness: Arc::clone(self), id: id.clone(), group: group.clone() };
            *backend = Arc::new(Wrapped::new(Arc::clone(backend), around));
        }
    }
}

/// Middleware that abandons a call to a silent store if another store can serve instead.
struct FailWhenSilent {
    liveness: Arc<Liveness>,
    id: BackendId,
    /// This backend, and those that can serve in its place.
    group: Vec<BackendId>,
}

#[async_trait]
impl Around for FailWhenSilent {
    async fn around<T: Send + 'static>(
        &self,
        _: Operation,
        _: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T, BackendError> {
        let is_silent = |id: &BackendId| self.liveness.is_silent(id);
        let mut call = std::pin::pin!(attempt());
        // If the whole group is silent, there is no better store to turn to, so the call continues.
        while !is_silent(&self.id) || self.group.iter().all(is_silent) {
            if let Ok(result) = tokio::time::timeout(POLL_INTERVAL, &mut call).await {
                return result;
            }
        }
        Err(silence())
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::runtime::PausedClock;

    use super::*;

    fn id(name: &str) -> BackendId {
        name.parse().unwrap()
    }

    #[test]
    fn store_is_silent_from_its_oldest_unanswered_heartbeat_until_it_responds() {
        let clock = Arc::new(PausedClock::default());
        let liveness = Liveness::new(clock.clone());
        liveness.sent(&id("a"), clock.instant());
        clock.advance(HEARTBEAT_TIMEOUT / 2);
        let second = clock.instant();
        liveness.sent(&id("a"), second);
        assert!(!liveness.is_silent(&id("a")));

        clock.advance(HEARTBEAT_TIMEOUT / 2);
        assert!(liveness.is_silent(&id("a")));

        liveness.record_response(&id("a"), second);
        clock.advance(HEARTBEAT_TIMEOUT);
        assert!(!liveness.is_silent(&id("a")));
    }

    #[test]
    fn store_is_silent_once_another_answers_a_later_heartbeat() {
        let clock = Arc::new(PausedClock::default());
        let liveness = Liveness::new(clock.clone());
        let start = clock.instant();
        liveness.sent(&id("a"), start);
        liveness.sent(&id("b"), start);

        clock.advance(MAX_LAG);
        liveness.record_response(&id("b"), start);
        assert!(!liveness.is_silent(&id("a")), "a late response alone singles out no store");

        liveness.sent(&id("b"), clock.instant());
        liveness.record_response(&id("b"), clock.instant());
        assert!(liveness.is_silent(&id("a")));
        assert!(!liveness.is_silent(&id("b")));
    }
}
