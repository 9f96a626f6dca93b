//! Ends backend calls that make no progress. See `src/docs/design/storage.md`.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use super::around::{Around, Attempt};
use crate::backends::error::{BackendError, ErrorKind};
use crate::backends::operation::Operation;
use crate::runtime::progress::{SharedProgress, unless_stalled};

/// The slowest rate for the part of a transfer that reports no progress, such as a disk write.
const BYTES_PER_SECOND: u64 = 256 * 1024;

/// Maximum deadline for `probe` and `usage`.
const PROBE: Duration = Duration::from_secs(10);

/// Extra time for one compaction step, which reads and writes 64 MiB.
const COMPACT: Duration = Duration::from_mins(10);

/// Applies a deadline to each call, scaled by its size. It counts from the last progress.
pub struct Timeout {
    base: Duration,
    confirmation_time: Duration,
    progress: Arc<SharedProgress>,
}

// The released type is unwind-safe, and a panic cannot leave a time of progress inconsistent.
impl std::panic::UnwindSafe for Timeout {}
impl std::panic::RefUnwindSafe for Timeout {}

impl Timeout {
    /// Creates the middleware. `base` is the deadline for a call that transfers no block data.
    #[must_use]
    pub fn new(base: Duration) -> Self {
        Self { base, confirmation_time: Duration::ZERO, progress: Arc::default() }
    }

    /// Extends the deadline of writes, which may queue behind one that awaits its confirmation.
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
            Operation::Probe | Operation::Usage => self.base.min(PROBE),
            Operation::Compact => self.base + COMPACT,
            _ => self.base + Duration::from_secs(bytes / BYTES_PER_SECOND),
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
