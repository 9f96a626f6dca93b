//! Requests to the daemon itself: its listeners, remount and unmount.

use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::protocol::request::Request;
use crate::types::AccessTimes;

/// Serves the API and the dashboard while the client stays connected. The response is a stream.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ServeHttp {
    /// The address to listen on.
    pub listen: SocketAddr,
}

impl Request for ServeHttp {
    const NAME: &'static str = "http";
    type Response = serde_json::Value;
}

/// Serves files and blocks over HTTP while the client stays connected. The response is a
/// stream.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ServeGateway {
    /// The address to listen on, as `ADDRESS:PORT`.
    pub listen: String,
    /// Path of a file with one `ROLE TOKEN` pair per line.
    pub tokens: Option<PathBuf>,
    /// Paths of the TLS certificate chain and its private key.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// Allows a non-loopback address without tokens or TLS.
    pub insecure: bool,
    /// Also serves files that are not world-readable.
    pub all: bool,
}

impl Request for ServeGateway {
    const NAME: &'static str = "gateway";
    type Response = serde_json::Value;

    fn is_read_only(&self) -> bool {
        true
    }
}

/// Returns the dashboard's URL with a one-time sign-in code.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct OpenDashboard {}

impl Request for OpenDashboard {
    const NAME: &'static str = "open";
    type Response = serde_json::Value;

    fn is_read_only(&self) -> bool {
        true
    }
}

/// Applies the options of a remount by mount(8).
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Remount {
    /// Whether the mount is now read-only.
    pub read_only: bool,
    /// When reads update access times.
    pub access_times: AccessTimes,
}

impl Request for Remount {
    const NAME: &'static str = "remount";
    type Response = serde_json::Value;
}

/// Drains the replication queue and unmounts the volume.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Unmount {
    /// Unmounts without waiting for pending replication.
    pub force: bool,
    /// Maximum time to wait for the queue to drain, in seconds.
    pub timeout_s: Option<u64>,
}

impl Request for Unmount {
    const NAME: &'static str = "umount";
    type Response = serde_json::Value;
}
