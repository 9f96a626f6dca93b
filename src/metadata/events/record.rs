//! The stored record of one event.

use serde::{Deserialize, Serialize};

use super::kind::{EventKind, Severity};
use crate::metadata::records::Stored;
use crate::types::Timestamp;

impl Stored for EventRecord {
    const VERSION: u8 = 2;
    /// `severity`: info; `backend`: none; `count`: one.
    const ADDED: &'static [&'static [u8]] = &[&[0, 0, 1]];
}

/// Something that happened to the volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventRecord {
    /// When.
    pub at: Timestamp,
    /// What: a name of [`EventKind`], or of a newer version's.
    pub kind: String,
    /// To what: a CID, a path, a backend's id, an alarm.
    pub subject: String,
    /// For people.
    pub detail: String,
    /// How much it matters.
    pub severity: Severity,
    /// At which backend; empty: at none.
    pub backend: String,
    /// How many of the kind it stands for; mostly 1.
    pub count: u64,
}

impl EventRecord {
    /// An event of a kind, with its severity.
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

    /// With words for people.
    #[must_use]
    pub fn detail(self, detail: impl Into<String>) -> Self {
        Self { detail: detail.into(), ..self }
    }

    /// At a backend.
    #[must_use]
    pub fn backend(self, backend: impl Into<String>) -> Self {
        Self { backend: backend.into(), ..self }
    }
}
