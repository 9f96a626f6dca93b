//! The alert payload, delivery result and retries that all kinds of hook share.

use std::time::Duration;

use cairnfs_base::types::{VolumeId, counted};
use cairnfs_replication::AlarmKind;
use serde::Serialize;
use tokio::time::Instant;

/// Delays before the second, third and fourth attempts.
const RETRY_DELAYS: [Duration; 3] =
    [Duration::from_millis(500), Duration::from_secs(2), Duration::from_secs(8)];

/// A raised or cleared alarm. Commands and webhooks receive it as JSON.
#[derive(Serialize)]
pub(super) struct Payload {
    pub advice: String,
    pub alarm: AlarmKind,
    pub detail: String,
    /// Number of earlier changes that the rate limit suppressed.
    pub held_back: u64,
    pub paths: Vec<String>,
    pub since: String,
    pub state: AlarmState,
    pub subject: String,
    pub version: u32,
    pub volume: VolumeId,
    pub volume_dir: String,
}

/// The change that an alert reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum AlarmState {
    Raised,
    Cleared,
}

impl AlarmState {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Raised => "raised",
            Self::Cleared => "cleared",
        }
    }
}

/// The outcome of one run of a hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HookOutcome {
    Ok,
    Failed,
    Timeout,
}

impl HookOutcome {
    /// Returns the name that metrics, events and `cairn hooks test` show.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Failed => "failed",
            Self::Timeout => "timeout",
        }
    }
}

/// The result of running a hook.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct HookResult {
    pub outcome: HookOutcome,
    /// Human-readable detail: the exit code and output, or the server's response.
    pub response: String,
}

impl HookResult {
    pub fn ok(response: impl Into<String>) -> Self {
        Self { outcome: HookOutcome::Ok, response: response.into() }
    }

    pub fn failed(response: impl Into<String>) -> Self {
        Self { outcome: HookOutcome::Failed, response: response.into() }
    }

    pub fn timeout(response: impl Into<String>) -> Self {
        Self { outcome: HookOutcome::Timeout, response: response.into() }
    }
}

/// The outcome of one attempt to deliver an alert, with the server's response or the error.
pub(super) enum Attempt {
    Delivered(String),
    /// Another attempt would fail in the same way.
    Rejected(String),
    /// Another attempt may succeed.
    Transient(String),
}

/// Repeats `attempt` after transient failures, at most four times and until the deadline.
pub(super) async fn with_retries<F: Future<Output = Attempt>>(
    deadline: Duration,
    mut attempt: impl FnMut() -> F,
) -> HookResult {
    let end = Instant::now() + deadline;
    let mut attempts = 0;
    loop {
        attempts += 1;
        let with_attempts = move |text: String| match attempts {
            1 => text,
            _ => format!("{text} (after {})", counted(attempts as u64, "attempt", "attempts")),
        };
        let failure = match tokio::time::timeout_at(end, attempt()).await {
            Ok(Attempt::Delivered(text)) => return HookResult::ok(with_attempts(text)),
            Ok(Attempt::Rejected(text)) => return HookResult::failed(with_attempts(text)),
            Ok(Attempt::Transient(text)) if Instant::now() < end => text,
            Ok(Attempt::Transient(_)) | Err(_) => {
                return HookResult::timeout(with_attempts(format!(
                    "no response within {deadline:?}"
                )));
            }
        };

        match RETRY_DELAYS.get(attempts - 1) {
            Some(&pause) if Instant::now() + pause < end => tokio::time::sleep(pause).await,
            _ => return HookResult::failed(with_attempts(failure)),
        }
    }
}
