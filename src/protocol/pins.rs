//! Responses about pins and the replication queue, and the path or CID that names a pin.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::metadata::{PinState, VerifyMethod};
use crate::replication::{CopyStatus, ReplicationStatus};

/// A page of pins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PinsPage {
    /// May be empty although more follow: a page looks at a bounded number of rows.
    pub pins: Vec<Pin>,
    /// Rows that were looked at.
    pub examined: u64,
    /// `after` of the next page; null at the end.
    pub next: Option<String>,
}

/// Pins that were asked for one by one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PinsOf {
    /// In the order of the question.
    pub pins: Vec<Pin>,
}

/// A content that files have, with its copies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Pin {
    /// Its root; null for an empty file, which has no blocks.
    pub cid: Option<String>,
    /// The path that was asked for, or else that of one file with this content; null if none
    /// was found.
    pub path: Option<String>,
    /// Bytes that a reader gets.
    #[serde(default)]
    pub size: u64,
    /// Files that have it.
    #[serde(default)]
    pub files: u64,
    /// When the volume first had it; RFC 3339.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created: Option<String>,
    /// Where it stands against its policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, example = "at_target")]
    pub pin: Option<PinState>,
    /// Where its replication is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, example = "COMPLETE")]
    pub status: Option<ReplicationStatus>,
    /// Distinct copies that count.
    #[serde(default)]
    pub have: u64,
    /// How many are wanted.
    #[serde(default)]
    pub target: u64,
    /// Its copies, those to come too.
    pub copies: Vec<Copy>,
    /// What is missing and why; empty when nothing is.
    pub missing: String,
    /// Its row of the queue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue: Option<QueueRow>,
}

/// A copy, there or to come.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Copy {
    /// Where; null where no place is left to choose.
    pub backend: Option<String>,
    /// Its state.
    #[schema(value_type = String, example = "verified")]
    pub state: CopyStatus,
    /// Since when that is known; RFC 3339.
    pub at: Option<String>,
    /// And how.
    #[schema(value_type = Option<String>, example = "read_back")]
    pub method: Option<VerifyMethod>,
    /// Why; may be empty.
    pub reason: String,
}

/// What is known of a content that waits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QueueRow {
    /// When it was first asked for; RFC 3339.
    pub since: String,
    /// Rounds that ended without the target.
    pub attempts: u32,
    /// Not tried before; null: it is due.
    pub next_try: Option<String>,
    /// The user wants no round for now.
    pub cancelled: bool,
    /// Why the last round failed; may be empty.
    pub reason: String,
    /// Seconds until all of it should be done; null when nobody can say.
    pub eta_s: Option<u64>,
    /// Backends that must come back before that can be said.
    pub waits_for: Vec<String>,
    /// What it waits for, in words.
    pub waits: String,
}

/// A page of the queue, riskiest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QueuePage {
    /// Contents that wait in all.
    pub pending: u64,
    /// What is held.
    pub paused: Paused,
    /// Of this page.
    pub items: Vec<QueuedPin>,
    /// `after` of the next page; null at the end.
    pub next: Option<String>,
}

/// What the user holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Paused {
    /// All of it.
    pub all: bool,
    /// The work of these backends.
    pub backends: Vec<String>,
}

/// A content that waits for copies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QueuedPin {
    /// The content.
    #[serde(flatten)]
    pub pin: Pin,
    /// What is under way.
    pub work: Vec<Work>,
    /// Seconds until all of it should be done; null when nobody can say.
    pub eta_s: Option<u64>,
}

/// One piece of work.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Work {
    /// Where.
    pub backend: String,
    /// `send`, `repair`, `verify`, `audit` or `release`.
    pub job: String,
    /// It is being done; else it waits for its turn.
    pub in_hand: bool,
    /// Seconds until it should be done.
    pub eta_s: Option<u64>,
}

/// A file or directory, or a content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum What {
    /// The bytes of its path from the volume's root.
    Path(Vec<u8>),
    /// Its CID, or (of a list's prefix) the beginning of one.
    Cid(String),
}
