//! The requests of `cairn snapshot`, in the form that earlier releases made public.

use serde::{Deserialize, Serialize};

/// An operation on snapshots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "verb", rename_all = "snake_case", deny_unknown_fields)]
pub enum SnapshotCommand {
    /// Takes a snapshot of a directory.
    Create {
        /// Name of the snapshot. Defaults to the current time.
        name: Option<String>,
        /// Path of the directory relative to the volume root, or empty for the root.
        path: Vec<u8>,
    },
    /// Lists all snapshots, oldest first.
    List,
    /// Describes a snapshot, including the size of the data that only it retains.
    Show {
        /// Name of the snapshot.
        name: String,
    },
    /// Removes a snapshot.
    Remove {
        /// Name of the snapshot.
        name: String,
    },
    /// Copies files from a snapshot into the live tree.
    Restore {
        /// Name of the snapshot.
        name: String,
        /// Path to restore, relative to the snapshot's root, or empty for everything.
        path: Vec<u8>,
        /// Destination path. Must not exist.
        to: Vec<u8>,
    },
}
