//! The alert payload, delivery result and retries that all kinds of hook share.

use std::time::Duration;

use serde::Serialize;
use tokio::time::Instant;

use crate::replication::AlarmKind;
use crate::types::{VolumeId, counted};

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
    /// `raised` or `cleared`.
    pub state: &'static str,
    pub subject: String,
    pub version: u32,
    pub volume: VolumeId,
    pub volume_dir: String,
}

/// The result of running a hook.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct HookResult {
    /// `ok`, `failed` or `timeout`.
    pub outcome: &'static str,
    /// Human-readable detail: the exit code and output, or the server's response.
    pub answer: String,
}

impl HookResult {
    pub fn ok(answer: impl Into<String>) -> Self {
        Self { outcome: "ok", answer: answer.into() }
    }

    pub fn failed(answer: impl Into<String>) -> Self {
        Self { outcome: "failed", answer: answer.into() }
    }

    pub fn timeout(answer: impl Into<String>) -> Self {
        Self { outcome: "timeout", answer: answer.into() }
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
        let after = move |text: String| match attempts {
            1 => text,
            _ => format!("{text} (after {})", counted(attempts as u64, "attempt", "attempts")),
        };
        let failure = match tokio::time::timeout_at(end, attempt()).await {
            Ok(Attempt::Delivered(text)) => return HookResult::ok(after(text)),
            Ok(Attempt::Rejected(text)) => return HookResult::failed(after(text)),
            Ok(Attempt::Transient(text)) if Instant::now() < end => text,
            Ok(Attempt::Transient(_)) | Err(_) => {
                return HookResult::timeout(after(format!("no response within {deadline:?}")));
            }
        };

        let pause = RETRY_DELAYS.get(attempts - 1).copied();
        match pause.filter(|pause| Instant::now() + *pause < end) {
            Some(pause) => tokio::time::sleep(pause).await,
            None => return HookResult::failed(after(failure)),
        }
    }
}
