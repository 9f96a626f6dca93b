//! The part of the status that says how far the scrub is behind.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The state of the scrub on one backend.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ScrubStatus {
    pub backend: String,
    /// The time since which the oldest copy has not been read, in seconds since the Unix epoch. A
    /// checksum that the store confirmed counts as a read at the upload.
    pub oldest_unread: i64,
    /// The number of copies that have no date of verification.
    pub unverified: u64,
    /// The bytes that the scrub may download in a month. Null if there is no limit.
    pub budget_bytes: Option<u64>,
    /// The days that it takes to read every copy once. Null if the scrub is off or has a budget of 0.
    pub round_days: Option<u64>,
}
