//! The response of `cairn events`: a page of the event log.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::metadata::Severity;

/// A page of events, the newest last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EventsPage {
    /// At most as many as were asked for.
    pub events: Vec<Event>,
    /// `after` of the next page.
    pub next: u64,
    /// Whether there may be more in the direction of the question.
    pub more: bool,
}

/// Something that happened.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Event {
    /// Rises, with gaps.
    pub number: u64,
    /// RFC 3339, with microseconds.
    pub time: String,
    /// `mount`, `policy_set`, `copy_verified`, ...
    pub kind: String,
    /// How much it matters.
    #[schema(value_type = String, example = "notice")]
    pub severity: Severity,
    /// What it is about: a CID, a path, a backend.
    pub subject: String,
    /// Where it happened.
    pub backend: Option<String>,
    /// Of many in one second, how many.
    pub count: u64,
    /// More about it, for people.
    pub detail: String,
}
