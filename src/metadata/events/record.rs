//! The stored record of one event.

use cairnfs_base::types::Timestamp;
use serde::{Deserialize, Serialize};

use super::kind::{EventKind, Severity};
use crate::records::Stored;

impl Stored for EventRecord {
    const VERSION: u8 = 2;
    /// The encoded defaults of the fields that version 2 adds, for reading older records:
    /// `severity` (info), `backend` (none) and `count` (1).
    const ADDED: &'static [&'static [u8]] = &[&[0, 0, 1]];
}

/// An entry in the event log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventRecord {
    /// Time of the event.
    pub at: Timestamp,
    /// The name of an [`EventKind`], or of a kind from a newer version.
    pub kind: String,
    /// The affected object: a CID, path, backend id or alarm.
    pub subject: String,
    /// Human-readable details.
    pub detail: String,
    /// Severity of the event.
    pub severity: Severity,
    /// The backend involved, or empty if none.
    pub backend: String,
    /// Number of occurrences that this record represents, usually 1.
    pub count: u64,
}

impl EventRecord {
    /// Creates an event with the severity of its kind.
    #[must_use]
    pub fn new(at: Timestamp, kind: EventKind, subject: impl Into<String>) -> Self {
        Self {
            at,
            kind: kind.as_str().to_owned(),
            subject: subject.into(),
            detail: String::new(),
            severity: kind.severity(),
            backend: String::new(),
            count: 1,
        }
    }

    /// Sets the human-readable details.
    #[must_use]
    pub fn detail(self, detail: impl Into<String>) -> Self {
        Self { detail: detail.into(), ..self }
    }

    /// Sets the backend involved.
    #[must_use]
    pub fn backend(self, backend: impl Into<String>) -> Self {
        Self { backend: backend.into(), ..self }
    }
}
