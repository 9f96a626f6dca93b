//! Blocking backend calls for worker threads, cancelled when the daemon stops.

use std::time::Duration;

use crate::backends::{BackendError, ErrorKind};
use crate::replication::error::ReplicationError;
use crate::runtime::{Bridge, Cancel};

/// Runs async backend calls from a thread, with cancellation and a timeout.
#[derive(Debug, Clone)]
pub(crate) struct BackendCalls {
    pub bridge: Bridge,
    /// Cancelled when the replicator stops.
    pub stop: Cancel,
    /// Timeout of one call.
    pub deadline: Duration,
    /// Cancelled when the target backend goes down.
    pub down: Option<Cancel>,
}

impl BackendCalls {
    /// Returns a handle whose calls also fail when `down` is cancelled.
    pub fn until(&self, down: Cancel) -> Self {
        Self { down: Some(down), ..self.clone() }
    }

    /// Blocks on a call to a backend that has the standard timeouts. An outer timeout, twenty times
    /// as long, guards against a backend that ignores them.
    pub fn wait<T>(
        &self,
        future: impl Future<Output = Result<T, BackendError>>,
    ) -> Result<T, ReplicationError> {
        let stoppable = async {
            tokio::select! {
                biased;
                () = self.stop.cancelled() => Err(ReplicationError::ShuttingDown),
                () = went_down(self.down.as_ref()) => Err(ReplicationError::WentDown),
                result = future => result.map_err(ReplicationError::from),
            }
        };

        match self.bridge.wait_unless_stalled(self.deadline.saturating_mul(20), stoppable) {
            Ok(result) => result,
            Err(stalled) => Err(BackendError::new(ErrorKind::Timeout, stalled.to_string()).into()),
        }
    }

    /// Sleeps for `time`. Returns false if the replicator stops first.
    pub fn pause(&self, time: Duration) -> bool {
        let stop = &self.stop;
        let waited = async { tokio::time::timeout(time, stop.cancelled()).await };
        self.bridge.wait(time + Duration::from_secs(1), waited).is_ok_and(|end| end.is_err())
    }
}

async fn went_down(down: Option<&Cancel>) {
    match down {
        Some(down) => down.cancelled().await,
        None => std::future::pending().await,
    }
}
