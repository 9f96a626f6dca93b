//! Tells from the heartbeats which stores have fallen silent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use parking_lot::Mutex;

use crate::backends::wrap::{Around, Attempt, Operation, Wrapped};
use crate::backends::{Backend, BackendError, ErrorKind};
use crate::types::BackendId;

/// A store is silent once another has answered a heartbeat that was sent this much later. A pause
/// of this process or a queue on its own line therefore singles out no store.
const OVERTAKEN: Duration = Duration::from_secs(1);
/// It is also silent after this long.
const UNANSWERED: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Default)]
struct Heartbeats {
    /// When the first unanswered heartbeat was sent to each store that has had one.
    pending: BTreeMap<BackendId, Option<Instant>>,
    /// When the newest heartbeat that any store has answered was sent.
    answered: Option<Instant>,
}

#[derive(Default)]
pub(crate) struct Liveness(Mutex<Heartbeats>);

pub(super) fn silence() -> BackendError {
    BackendError::new(ErrorKind::Unavailable, "the store has stopped responding")
}

impl Liveness {
    pub(super) fn sent(&self, id: &BackendId, at: Instant) {
        self.0.lock().pending.entry(id.clone()).or_default().get_or_insert(at);
    }

    pub(super) fn answered(&self, id: &BackendId, sent: Instant) {
        let mut all = self.0.lock();
        all.pending.insert(id.clone(), None);
        all.answered = all.answered.max(Some(sent));
    }

    pub(super) fn forget(&self, id: &BackendId) {
        self.0.lock().pending.remove(id);
    }

    pub fn is_silent(&self, id: &BackendId) -> bool {
        let all = self.0.lock();
        let since = all.pending.get(id).copied().flatten();
        since.is_some_and(|at| all.answered >= Some(at + OVERTAKEN) || at.elapsed() >= UNANSWERED)
    }

    /// Makes each backend's calls fail while it is silent and another of them is not.
    pub fn impatient(self: &Arc<Self>, backends: &mut [(BackendId, Arc<dyn Backend>)]) {
        let all: Vec<_> = backends.iter().map(|(id, _)| id.clone()).collect();
        for (id, backend) in backends {
            let around = Impatient { liveness: Arc::clone(self), id: id.clone(), all: all.clone() };
            *backend = Arc::new(Wrapped::new(Arc::clone(backend), around));
        }
    }
}

struct Impatient {
    liveness: Arc<Liveness>,
    id: BackendId,
    all: Vec<BackendId>,
}

#[async_trait]
impl Around for Impatient {
    async fn around<T: Send + 'static>(
        &self,
        _: Operation,
        _: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T, BackendError> {
        let is_silent = |id: &BackendId| self.liveness.is_silent(id);
        let mut call = std::pin::pin!(attempt());
        while !is_silent(&self.id) || self.all.iter().all(is_silent) {
            if let Ok(result) = tokio::time::timeout(POLL_INTERVAL, &mut call).await {
                return result;
            }
        }
        Err(silence())
    }
}
