//! The requests of `cairn snapshot`.

use serde::{Deserialize, Serialize};

/// What is asked about snapshots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "verb", rename_all = "snake_case", deny_unknown_fields)]
pub enum SnapshotCommand {
    /// Keeps a directory as it is now.
    Create {
        /// How it is called; none: by the time.
        name: Option<String>,
        /// Bytes of the directory's path from the volume's root; empty is the root.
        path: Vec<u8>,
    },
    /// All of them, the oldest first.
    List,
    /// One, and what it alone keeps.
    Show {
        /// Its name.
        name: String,
    },
    /// Removes it.
    Remove {
        /// Its name.
        name: String,
    },
    /// Copies what it has into the living tree.
    Restore {
        /// Its name.
        name: String,
        /// What of it, from its top; empty is all.
        path: Vec<u8>,
        /// A path that does not exist.
        to: Vec<u8>,
    },
}
