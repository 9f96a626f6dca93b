//! Requests to the daemon itself: its listeners, remount and unmount.
//!
//! The *daemon* is the process that serves a volume. [`ServeHttp`] and [`ServeGateway`] start a
//! server inside it. Each sends the server's address as a stream item, and keeps the server running
//! until the stream ends.

use std::net::SocketAddr;
use std::path::PathBuf;

use cairnfs_base::types::AccessTimes;
use serde::{Deserialize, Serialize};

use crate::protocol::request::{StreamRequest, request};

/// Serves the API and the dashboard while the client stays connected. The response is a stream.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServeHttp {
    /// The address to listen on.
    pub listen: SocketAddr,
}

request!(ServeHttp, "http", Option<ServerStopped>);

impl StreamRequest for ServeHttp {
    type Item = DashboardUrl;
}

/// Serves files and blocks over HTTP while the client stays connected. The response is a
/// stream.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServeGateway {
    /// The address to listen on, as `ADDRESS:PORT`.
    pub listen: String,
    /// Path of a file with one `ROLE TOKEN` pair per line.
    pub tokens: Option<PathBuf>,
    /// Paths of the TLS certificate chain and its private key.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// Allows a non-loopback address without tokens or TLS, and other users without tokens.
    pub insecure: bool,
    /// Also serves files that are not world-readable.
    pub all: bool,
}

request!(ServeGateway, "gateway", Option<ServerStopped>, read_only);

impl StreamRequest for ServeGateway {
    type Item = GatewayUrls;
}

/// Returns the dashboard's URL with a one-time sign-in code.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OpenDashboard {}

request!(OpenDashboard, "open", SignInUrl, read_only);

/// Applies the options of a remount by mount(8).
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Remount {
    /// Whether the mount is now read-only.
    pub read_only: bool,
    /// When reads update access times.
    pub access_times: AccessTimes,
}

request!(Remount, "remount", ());

/// Drains the replication queue and unmounts the volume.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Unmount {
    /// Unmounts without waiting for pending replication.
    pub force: bool,
    /// Maximum time to wait for the queue to drain, in seconds.
    pub timeout_s: Option<u64>,
}

request!(Unmount, "umount", Unmounted);

/// Sent once, when the API and the dashboard accept connections.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DashboardUrl {
    pub url: String,
}

/// Sent once, when a gateway accepts connections.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GatewayUrls {
    pub url: String,
    /// URL prefix for access by path.
    pub files: String,
    /// URL prefix for access by CID.
    pub blocks: String,
}

/// The last response of a server. A client that ends the stream itself receives `None` instead.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ServerStopped {
    /// The reason, if the daemon stopped the server.
    pub ended: Option<String>,
}

/// The response to [`OpenDashboard`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SignInUrl {
    pub url: String,
    /// Seconds until the sign-in code expires.
    pub lasts_s: u64,
}

/// The response to [`Unmount`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Unmounted {
    /// `None` if the daemon served the volume without a mount.
    pub mountpoint: Option<String>,
    /// Number of pins (distinct file contents) that still wait for replication.
    pub pending: u64,
    /// Unavailable backends, each with its state and last error.
    #[serde(default)]
    pub waiting_for: Vec<String>,
    /// A sample of the paths that wait for replication.
    #[serde(default)]
    pub files: Vec<String>,
    /// A warning for the user about unfinished work.
    pub note: Option<String>,
    /// Sequence number of the final checkpoint, if it was written.
    pub checkpoint: Option<u64>,
}
