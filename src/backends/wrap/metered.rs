//! Metrics for calls, bytes and latency.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use cairnfs_base::telemetry;
use parking_lot::Mutex;

use super::around::{Around, Attempt};
use crate::error::BackendError;
use crate::operation::Operation;

/// The metrics labels for the outcome of a call. A failed call has the name of its error kind.
const OUTCOME_OK: &str = "ok";
const OUTCOME_CANCELLED: &str = "cancelled";

/// Counters for one operation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OperationStats {
    /// Calls that succeeded.
    pub succeeded: u64,
    /// Calls that failed.
    pub failed: u64,
    /// Calls that the caller cancelled.
    pub cancelled: u64,
    /// Bytes sent or received by calls that succeeded.
    pub bytes: u64,
    /// Total time spent in calls.
    pub busy: Duration,
}

/// Records calls, bytes and latency, both per backend and in the process-wide metrics.
pub struct Metered {
    kind: &'static str,
    stats: Mutex<BTreeMap<Operation, OperationStats>>,
}

impl Metered {
    /// Creates the middleware. `kind` is the backend kind, used as a metrics label.
    #[must_use]
    pub fn new(kind: &'static str) -> Self {
        Self { kind, stats: Mutex::default() }
    }

    /// Returns a snapshot of the counters.
    pub fn stats(&self) -> BTreeMap<Operation, OperationStats> {
        self.stats.lock().clone()
    }

    fn record(
        &self,
        operation: Operation,
        outcome: &'static str,
        sent_bytes: u64,
        elapsed: Duration,
    ) {
        let metrics = telemetry::metrics();
        metrics.backend_call(self.kind, operation.as_str(), outcome, elapsed);
        metrics.backend_sent(self.kind, sent_bytes);

        let mut stats = self.stats.lock();
        let entry = stats.entry(operation).or_default();
        match outcome {
            OUTCOME_OK => entry.succeeded += 1,
            OUTCOME_CANCELLED => entry.cancelled += 1,
            _ => entry.failed += 1,
        }
        entry.bytes += sent_bytes;
        entry.busy += elapsed;
    }
}

/// Guard that records a call as cancelled if it is dropped before completion.
struct RunningCall<'a> {
    metered: &'a Metered,
    operation: Operation,
    start: Instant,
    is_finished: bool,
}

impl Drop for RunningCall<'_> {
    fn drop(&mut self) {
        if !self.is_finished {
            self.metered.record(self.operation, OUTCOME_CANCELLED, 0, self.start.elapsed());
        }
    }
}

#[async_trait]
impl Around for Metered {
    async fn around<T: Send + 'static>(
        &self,
        operation: Operation,
        bytes: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T, BackendError> {
        let mut running =
            RunningCall { metered: self, operation, start: Instant::now(), is_finished: false };
        let result = attempt().await;
        running.is_finished = true;
        let outcome = match &result {
            Ok(_) => OUTCOME_OK,
            Err(error) => error.kind.as_str(),
        };
        // The bytes of a read are counted in `received`.
        let sent_bytes = if result.is_ok() && operation != Operation::Get { bytes } else { 0 };
        self.record(operation, outcome, sent_bytes, running.start.elapsed());
        result
    }

    fn consumed(&self, bytes: u64) {
        telemetry::metrics().backend_received(self.kind, bytes);
        self.stats.lock().entry(Operation::Get).or_default().bytes += bytes;
    }
}
