//! Blocking backend calls for worker threads, cancelled when the daemon stops.

use std::time::Duration;

use cairnfs_backends::{BackendError, ErrorKind};
use cairnfs_base::runtime::{Bridge, Cancel};

use crate::error::ReplicationError;

/// A call is abandoned once it has stalled for this many times its timeout.
const STALL_FACTOR: u32 = 20;

/// Runs async backend calls from a thread, with cancellation and a timeout.
#[derive(Debug, Clone)]
pub(crate) struct BackendCalls {
    /// Lets a blocking thread wait for a future on the async runtime.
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

    /// Blocks on a call to a backend that has the standard timeouts. A much longer outer timeout
    /// guards against a backend that ignores them.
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

        match self.bridge.wait_unless_stalled(self.deadline.saturating_mul(STALL_FACTOR), stoppable)
        {
            Ok(result) => result,
            Err(stalled) => Err(BackendError::new(ErrorKind::Timeout, stalled.to_string()).into()),
        }
    }

    /// Sleeps for `time`. Returns false if the replicator stops first.
    pub fn pause(&self, time: Duration) -> bool {
        let stop_or_timeout = async { tokio::time::timeout(time, self.stop.cancelled()).await };
        let outcome = self.bridge.wait(time + Duration::from_secs(1), stop_or_timeout);
        // The sleep is complete if waiting for the stop has timed out.
        matches!(outcome, Ok(Err(_)))
    }
}

/// Resolves when `down` is cancelled. Without a token, it never resolves.
async fn went_down(down: Option<&Cancel>) {
    match down {
        Some(down) => down.cancelled().await,
        None => std::future::pending().await,
    }
}
