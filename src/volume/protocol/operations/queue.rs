//! Requests and responses of `cairn queue`.
//!
//! The queue holds the pins that still need work on some backend.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::pins::{Paused, PinDetails, What, Work};
use crate::protocol::request::{Request, request};

/// Returns a page of the queue, most at risk first.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListQueue {
    /// Maximum number of entries.
    pub limit: u16,
    /// The cursor returned with the previous page.
    pub after: Option<String>,
}

request!(ListQueue, "queue.list", QueueListing, read_only);

/// Pauses the queue, or the work of one backend.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PauseQueue {
    /// Id of the backend, or `None` for the whole queue.
    pub backend: Option<String>,
}

impl Request for PauseQueue {
    const NAME: &'static str = "queue.pause";
    type Response = QueuePauses;

    fn is_open_to_user_tokens(&self) -> bool {
        true
    }
}

/// Resumes the queue, or the work of one backend.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ResumeQueue {
    /// Id of the backend, or `None` for the whole queue.
    pub backend: Option<String>,
}

impl Request for ResumeQueue {
    const NAME: &'static str = "queue.resume";
    type Response = QueuePauses;

    fn is_open_to_user_tokens(&self) -> bool {
        true
    }
}

/// Retries queued pins immediately, ending their backoff.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RetryQueued {
    /// The pins to retry, or empty for all.
    pub of: Vec<What>,
}

request!(RetryQueued, "queue.retry", PinsRetried);

/// Suspends the replication of queued pins for a day.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CancelQueued {
    /// The pins to suspend.
    pub of: Vec<What>,
}

request!(CancelQueued, "queue.cancel", PinsCancelled);

/// A page of the replication queue, most at risk first.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[schema(as = QueuePage)]
pub struct QueueListing {
    /// Total number of queued pins.
    pub pending: u64,
    pub paused: Paused,
    pub items: Vec<QueueItem>,
    /// Pass this as `after` to get the next page. Null on the last page.
    pub next: Option<String>,
}

/// A pin that is waiting for replicas.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[schema(as = QueuedPin)]
pub struct QueueItem {
    #[serde(flatten)]
    pub details: PinDetails,
    /// Scheduled and running jobs.
    pub work: Vec<Work>,
    /// Estimated seconds until all jobs complete, if known.
    pub eta_s: Option<u64>,
}

/// The pause state after a pause or a resume.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct QueuePauses {
    /// Id of the affected backend. Null for the whole queue.
    pub backend: Option<String>,
    /// The work that is paused.
    pub paused: Paused,
}

/// The result of retrying queued pins.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PinsRetried {
    /// Number of selected pins.
    pub contents: u64,
}

/// The result of suspending queued pins.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PinsCancelled {
    /// Number of selected pins.
    pub contents: u64,
    /// Pins whose replication was suspended.
    pub cancelled: u64,
}
