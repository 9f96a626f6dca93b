//! Requests of `cairn queue`.

use serde::{Deserialize, Serialize};

use super::pins::What;
use crate::protocol::request::Request;

/// Returns a page of the queue, most at risk first.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ListQueue {
    /// Maximum number of entries.
    pub limit: u16,
    /// The cursor returned with the previous page.
    pub after: Option<String>,
}

impl Request for ListQueue {
    const NAME: &'static str = "queue.list";
    type Response = serde_json::Value;

    fn is_read_only(&self) -> bool {
        true
    }
}

/// Pauses the queue, or the work of one backend.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct PauseQueue {
    /// Id of the backend, or `None` for the whole queue.
    pub backend: Option<String>,
}

impl Request for PauseQueue {
    const NAME: &'static str = "queue.pause";
    type Response = serde_json::Value;

    fn is_open_to_user_tokens(&self) -> bool {
        true
    }
}

/// Resumes the queue, or the work of one backend.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ResumeQueue {
    /// Id of the backend, or `None` for the whole queue.
    pub backend: Option<String>,
}

impl Request for ResumeQueue {
    const NAME: &'static str = "queue.resume";
    type Response = serde_json::Value;

    fn is_open_to_user_tokens(&self) -> bool {
        true
    }
}

/// Retries queued pins immediately, ending their backoff.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RetryQueued {
    /// The pins to retry, or empty for all.
    pub of: Vec<What>,
}

impl Request for RetryQueued {
    const NAME: &'static str = "queue.retry";
    type Response = serde_json::Value;
}

/// Suspends the replication of queued pins for a day.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct CancelQueued {
    /// The pins to suspend.
    pub of: Vec<What>,
}

impl Request for CancelQueued {
    const NAME: &'static str = "queue.cancel";
    type Response = serde_json::Value;
}
