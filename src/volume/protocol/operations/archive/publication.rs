//! The request that writes the archive of a publication.
//!
//! A file or directory is *hidden* if its name starts with a dot, and *private* if some user may
//! not read it. These and the ignored ones are *sensitive*: they are published only if the user
//! says so.

use cairnfs_archive::backup::manifest::Problems;
use cairnfs_base::types::grouped;
use serde::{Deserialize, Serialize};

use crate::protocol::request::request;

/// What a publication does with hidden, private and ignored files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SensitiveFiles {
    /// Fail before anything is written.
    Refuse,
    LeaveOut,
    Include,
}

/// Writes a file or directory as a `CARv1` archive without metadata.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExportPublication {
    pub path: Vec<u8>,
    /// The client's file descriptor to write to.
    pub fd: i32,
    pub sensitive: SensitiveFiles,
}

request!(ExportPublication, "export_publication", ExportedPublication, read_only);

/// The response to [`ExportPublication`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ExportedPublication {
    /// The sensitive paths that were left out or included. A directory stands for its contents.
    pub sensitive: Problems,
}

/// Returns an indented line for each of the sensitive `paths`.
pub fn sensitive_lines(paths: &Problems) -> Vec<String> {
    let mut lines: Vec<String> =
        paths.first.iter().map(|entry| format!("  {} ({})", entry.path, entry.reason)).collect();
    let unlisted = paths.count - paths.first.len() as u64;
    if unlisted > 0 {
        lines.push(format!("  and {} more", grouped(unlisted)));
    }
    lines
}
