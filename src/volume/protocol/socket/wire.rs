//! The messages on the control socket, and the path of the socket.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use cairnfs_base::types::error::Error;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::protocol::handler::ProgressReport;

/// Version of the wire protocol.
pub(super) const VERSION: u32 = 1;

/// The one line that a client sends.
#[derive(Serialize, Deserialize)]
pub(super) struct Envelope {
    pub(crate) version: u32,
    /// The result of `Message::to_wire`.
    pub(crate) request: Value,
}

/// A line that the daemon sends. `Ok` or `Error` is the last one.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Response {
    Progress(ProgressReport),
    Item(Value),
    Ok(Value),
    Error(Error),
}

/// A path to the socket that leads through a descriptor of the volume's directory.
pub(super) struct ShortPath {
    /// The path is valid only while this stays open.
    pub directory: File,
    pub path: PathBuf,
}

/// Returns a short path to the socket. A socket address holds only 107 bytes, and a volume's path
/// may be longer.
pub(super) fn short_path(volume: &Path) -> std::io::Result<ShortPath> {
    let directory = File::open(volume)?;
    let path = PathBuf::from(format!("/proc/self/fd/{}/control.sock", directory.as_raw_fd()));
    Ok(ShortPath { directory, path })
}
