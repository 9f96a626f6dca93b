//! Seeded fault injection, for tests.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;

use super::around::{Around, Attempt};
use crate::backend::ListPage;
use crate::error::{BackendError, ErrorKind};
use crate::operation::Operation;

/// Probability of each fault, as a percentage of calls.
#[derive(Debug, Clone, Copy, Default)]
pub struct FaultPlan {
    /// The call fails without reaching the backend.
    pub refused: u8,
    /// The call takes effect but reports an error.
    pub applied_then_failed: u8,
    /// The call stalls for an hour.
    pub stalled: u8,
    /// The call is delayed by one second.
    pub slow: u8,
    /// The call fails with `Full`.
    pub full: u8,
    /// A read is truncated.
    pub short: u8,
    /// A read has one bit flipped.
    pub wrong: u8,
    /// A listing page is returned empty.
    pub lost_page: u8,
}

/// Test middleware that injects reproducible faults.
pub struct Fault {
    plan: FaultPlan,
    random: Mutex<fastrand::Rng>,
}

impl Fault {
    /// Creates an injector. The same seed and sequence of calls produce the same faults.
    #[must_use]
    pub fn new(plan: FaultPlan, seed: u64) -> Self {
        Self { plan, random: Mutex::new(fastrand::Rng::with_seed(seed)) }
    }

    fn happens(&self, percent: u8) -> bool {
        self.random.lock().u8(0..100) < percent
    }
}

fn fault(kind: ErrorKind) -> BackendError {
    BackendError::new(kind, "a planned fault")
}

#[async_trait]
impl Around for Fault {
    async fn around<T: Send + 'static>(
        &self,
        _: Operation,
        _: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T, BackendError> {
        if self.happens(self.plan.refused) {
            return Err(fault(ErrorKind::Unavailable));
        }
        if self.happens(self.plan.full) {
            return Err(fault(ErrorKind::Full));
        }

        if self.happens(self.plan.stalled) {
            tokio::time::sleep(Duration::from_hours(1)).await;
        }

        if self.happens(self.plan.slow) {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }

        let result = attempt().await;
        if self.happens(self.plan.applied_then_failed) {
            return Err(fault(ErrorKind::Other));
        }
        result
    }

    fn received(&self, bytes: Bytes) -> Bytes {
        if self.happens(self.plan.short) && !bytes.is_empty() {
            return bytes.slice(..bytes.len() - 1);
        }
        if self.happens(self.plan.wrong) && !bytes.is_empty() {
            let mut wrong = bytes.to_vec();
            wrong[0] ^= 1;
            return Bytes::from(wrong);
        }
        bytes
    }

    fn listed(&self, page: ListPage) -> ListPage {
        if self.happens(self.plan.lost_page) {
            return ListPage { blocks: Vec::new(), next: page.next };
        }
        page
    }
}
