//! Requests and responses of `cairn events` and `cairn hooks test`.
//!
//! An *event* is an entry in the volume's event log.

use cairnfs_base::types::error::{Result, failed, usage};
use cairnfs_base::types::input::word::closest;
use cairnfs_base::types::printable;
use cairnfs_metadata::{EventKind, EventQuery, Severity};
use cairnfs_replication::{AlarmKind, MASS_CHANGE};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::protocol::request::{Request, StreamRequest, request};

/// Returns a page of events, or streams them.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListEvents {
    /// Selects the events.
    pub query: EventQuery,
    /// Keeps streaming new events.
    pub follow: bool,
}

impl Request for ListEvents {
    const NAME: &'static str = "events";
    type Response = EventsResponse;

    fn validate(&self) -> Result<()> {
        // A mass change is logged under a kind that is not an `EventKind`.
        let valid_kinds: Vec<&str> =
            EventKind::ALL.iter().map(|kind| kind.as_str()).chain([MASS_CHANGE]).collect();
        let unknown_kind =
            self.query.kinds.iter().find(|kind| !valid_kinds.contains(&kind.as_str()));
        let Some(kind) = unknown_kind else { return Ok(()) };

        let hint = match closest(kind, valid_kinds.iter().copied()) {
            Some(suggestion) => format!("did you mean `{suggestion}`?"),
            None => format!("valid kinds: {}", valid_kinds.join(", ")),
        };
        Err(usage(format!("unknown event kind `{}`; {hint}", printable(kind))))
    }

    fn is_read_only(&self) -> bool {
        true
    }
}

impl StreamRequest for ListEvents {
    type Item = Event;
}

impl ListEvents {
    /// Requests one page of events.
    pub fn page(query: EventQuery) -> Self {
        Self { query, follow: false }
    }
}

/// The response to [`ListEvents`].
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(untagged)]
pub enum EventsResponse {
    /// The result of a request without `follow`.
    Page(EventsPage),
    /// The daemon ended the stream.
    Ended {
        /// The reason.
        ended: String,
    },
    /// The client ended the stream. Encoded as `null`.
    Disconnected,
}

impl EventsResponse {
    /// Returns the page. Fails for the response to a stream.
    pub fn into_page(self) -> Result<EventsPage> {
        match self {
            Self::Page(page) => Ok(page),
            Self::Ended { .. } | Self::Disconnected => {
                Err(failed("the daemon's response is not a page of events"))
            }
        }
    }
}

/// Sends a test alarm to every hook.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TestHooks {}

request!(TestHooks, "hooks_test", HookTests, read_only);

/// A page of events, oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EventsPage {
    /// The events, up to the requested limit.
    pub events: Vec<Event>,
    /// Pass this as `after` to get the next page.
    pub next: u64,
    /// Whether more events may exist in the direction of the query.
    pub more: bool,
}

/// An entry in the event log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Event {
    /// Sequence number. It increases, possibly with gaps.
    pub number: u64,
    /// Time of the event in RFC 3339 format, with microseconds.
    pub time: String,
    /// Event type, such as `mount`, `policy_set` or `copy_verified`.
    pub kind: String,
    /// Severity level.
    #[schema(value_type = String, example = "notice")]
    pub severity: Severity,
    /// The CID, path or backend that the event concerns.
    pub subject: String,
    /// The backend on which the event occurred, if any.
    pub backend: Option<String>,
    /// Number of occurrences within one second that this entry represents.
    pub count: u64,
    /// Human-readable details.
    pub detail: String,
}

/// Tests a hook, and adds it to `cairn.toml` and to the running volume if it works.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddHook {
    pub hook: crate::config::HookConfig,
}

request!(AddHook, "hooks_add", HookTest, read_only);

/// Removes a hook, and returns its name.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveHook {
    /// Its position in `cairn.toml`, counted from 1.
    pub number: usize,
}

request!(RemoveHook, "hooks_remove", String, read_only);

/// The response to [`TestHooks`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct HookTests {
    /// One result per hook, in the order of `cairn.toml`.
    pub hooks: Vec<HookTest>,
    /// Whether the hooks in `cairn.toml` have changed since the volume was mounted.
    #[serde(default)]
    pub needs_remount: bool,
}

/// The result of sending a test alarm to one hook.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct HookTest {
    /// Name of the hook, without secrets.
    pub hook: String,
    /// The alarms that the hook subscribes to.
    pub on: Vec<AlarmKind>,
    /// `ok`, `failed` or `timeout`.
    pub outcome: String,
    /// The exit code and output, or the server's response.
    pub answer: String,
    /// Duration of the delivery, in milliseconds.
    pub took_ms: u64,
}
