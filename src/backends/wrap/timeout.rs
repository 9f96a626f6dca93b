//! Ends backend calls that make no progress. See `src/docs/design/storage.md`.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use cairnfs_base::runtime::progress::{SharedProgress, unless_stalled};

use super::around::{Around, Attempt};
use crate::error::{BackendError, ErrorKind};
use crate::operation::Operation;

/// The slowest rate for the part of a transfer that reports no progress, such as a disk write.
const MIN_BYTES_PER_SECOND: u64 = 256 * 1024;

/// Maximum deadline for `probe` and `usage`.
const MAX_PROBE_DEADLINE: Duration = Duration::from_secs(10);

/// Extra time for one compaction step, which reads and writes 64 MiB.
const COMPACTION_ALLOWANCE: Duration = Duration::from_mins(10);

/// Applies a deadline to each call, scaled by its size. It counts from the last progress.
pub struct Timeout {
    base: Duration,
    confirmation_time: Duration,
    progress: Arc<SharedProgress>,
}

impl Timeout {
    /// Creates the middleware. `base` is the deadline for a call that transfers no block data.
    #[must_use]
    pub fn new(base: Duration) -> Self {
        Self { base, confirmation_time: Duration::ZERO, progress: Arc::default() }
    }

    /// Extends the deadline of writes by the time that the backend may take to confirm one. A write
    /// may have to queue behind another that is still waiting for its confirmation.
    pub(super) fn with_confirmation_time(self, confirmation_time: Duration) -> Self {
        Self { confirmation_time, ..self }
    }
}

#[async_trait]
impl Around for Timeout {
    async fn around<T: Send + 'static>(
        &self,
        operation: Operation,
        bytes: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T, BackendError> {
        let deadline = match operation {
            Operation::Probe | Operation::Usage => self.base.min(MAX_PROBE_DEADLINE),
            Operation::Compact => self.base + COMPACTION_ALLOWANCE,
            _ => self.base + Duration::from_secs(bytes / MIN_BYTES_PER_SECOND),
        };
        let deadline =
            if operation.writes() { deadline + self.confirmation_time } else { deadline };
        let result = unless_stalled(deadline, Some(Arc::clone(&self.progress)), attempt()).await;
        result.unwrap_or_else(|| {
            let message = format!("{} timed out after {deadline:?}", operation.as_str());
            Err(BackendError::new(ErrorKind::Timeout, message))
        })
    }
}
