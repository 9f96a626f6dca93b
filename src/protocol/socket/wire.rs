//! The messages on the control socket, and the path of the socket.

use std::fs::File;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::protocol::handler::ProgressReport;
use crate::types::error::Error;

/// Version of the wire protocol.
pub(super) const VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
pub(super) struct Envelope {
    pub(crate) version: u32,
    /// The result of `Message::to_wire`.
    pub(crate) request: Value,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Response {
    Progress(ProgressReport),
    Item(Value),
    Ok(Value),
    Error(Error),
}

/// Returns a short path to the socket, valid while the returned directory stays open. A socket
/// address holds only 107 bytes, and a volume's path may be longer.
pub(super) fn short_path(volume: &Path) -> std::io::Result<(File, PathBuf)> {
    use std::os::fd::AsRawFd;
    let dir = File::open(volume)?;
    let path = PathBuf::from(format!("/proc/self/fd/{}/control.sock", dir.as_raw_fd()));
    Ok((dir, path))
}
