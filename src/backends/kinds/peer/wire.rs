//! The messages that a storage node (`cairn serve`) and its clients exchange over HTTP. The
//! protocol is specified in `src/docs/reference/node.md`.

use cairnfs_base::types::macros::named_enum;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::backend::{Capabilities, Presence};
use crate::error::ErrorKind;

/// Version of the protocol.
pub const FORMAT: u32 = 1;
/// Name of the response header that carries the store's ID. It shows which store a response, such
/// as "absent", applies to.
pub const STORE: &str = "cairn-store";
/// Maximum request body size in bytes. Clients upload CAR archives of about half this size.
pub const BODY_MAX: usize = 16 << 20;
/// Maximum number of CIDs per request. It also limits a list of journal segments.
pub const MAX_CIDS_PER_REQUEST: usize = 10_000;
/// Media type of a CAR archive.
pub const CAR: &str = "application/vnd.ipld.car";
/// Media type of a raw block.
pub const RAW: &str = "application/vnd.ipld.raw";

named_enum! {
    /// Access level of a token. Each role includes the preceding ones.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum Role {
        /// May read blocks, listings and names.
        Read = "read",
        /// May also put blocks and names, but not delete them.
        Write = "write",
        /// May also delete.
        Admin = "admin",
    }
}

/// Response to `GET /v1/node`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct About {
    /// The node's protocol version; see [`FORMAT`].
    pub format: u32,
    /// ID of the node's store.
    pub store: Uuid,
    /// Role of the token that made the request.
    pub role: Role,
    /// Capabilities of the node's store.
    pub capabilities: Capabilities,
}

/// [`About`], with the keys that later releases have added.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Description {
    #[serde(flatten)]
    pub about: About,
    /// Present if the node serves `/v1/journal`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub journal: Option<JournalSupport>,
}

/// The journal features of a storage node.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct JournalSupport {
    /// Creating a segment never replaces one.
    pub exclusive: bool,
    /// The node serves `/v1/votes`.
    #[serde(default)]
    pub votes: bool,
}

/// Body of an error response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorBody {
    /// Name of an [`ErrorKind`].
    pub kind: String,
    /// Human-readable description.
    pub message: String,
}

/// Response to `POST /v1/blocks`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stored {
    /// ID of the store that accepted the blocks.
    pub store: Uuid,
    /// Number of blocks from the request that are durably stored.
    pub blocks: usize,
}

/// Response to `GET /v1/blocks`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// CID and length in bytes of each block.
    pub blocks: Vec<(String, u64)>,
    /// Cursor for the next page, or `None` on the last page.
    pub next: Option<String>,
}

/// Encodes a block's presence as its length, `absent` or `unknown`.
#[must_use]
pub fn presence_text(presence: Presence) -> String {
    match presence {
        Presence::Present(len) => len.to_string(),
        Presence::Absent => "absent".to_owned(),
        Presence::Unknown => "unknown".to_owned(),
    }
}

/// Parses the output of [`presence_text`].
#[must_use]
pub fn presence_of(text: &str) -> Option<Presence> {
    match text {
        "absent" => Some(Presence::Absent),
        "unknown" => Some(Presence::Unknown),
        len => len.parse().ok().map(Presence::Present),
    }
}

/// Parses the name of an error kind. Unknown names map to [`ErrorKind::Other`].
#[must_use]
pub fn kind_of(word: &str) -> ErrorKind {
    ErrorKind::ALL.into_iter().find(|kind| kind.as_str() == word).unwrap_or(ErrorKind::Other)
}

/// Returns the HTTP status code for an error kind.
#[must_use]
pub fn status_of(kind: ErrorKind) -> u16 {
    match kind {
        ErrorKind::NotFound => 404,
        ErrorKind::Denied | ErrorKind::ReadOnly => 403,
        ErrorKind::Full => 507,
        ErrorKind::Unavailable => 503,
        ErrorKind::Timeout => 504,
        ErrorKind::Throttled => 429,
        ErrorKind::Invalid => 400,
        ErrorKind::Unsupported => 501,
        ErrorKind::Corrupt | ErrorKind::Other => 500,
    }
}
