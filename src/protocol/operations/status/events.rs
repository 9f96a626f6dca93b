//! The response of `cairn events`: a page of the event log.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::metadata::{EventQuery, Severity};
use crate::protocol::request::Request;

/// Returns a page of events, or streams them.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ListEvents {
    /// Selects the events.
    pub query: EventQuery,
    /// Keeps streaming new events.
    pub follow: bool,
}

impl Request for ListEvents {
    const NAME: &'static str = "events";
    type Response = serde_json::Value;

    fn is_read_only(&self) -> bool {
        true
    }
}

/// Sends a test alarm to every hook.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct TestHooks {}

impl Request for TestHooks {
    const NAME: &'static str = "hooks_test";
    type Response = serde_json::Value;

    fn is_read_only(&self) -> bool {
        true
    }
}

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
