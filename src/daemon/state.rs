//! The state that the control socket, the HTTP API and the gateways of one volume share.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use cairnfs_admin::files::names::NameEditor;
use cairnfs_admin::sql::SqlRunner;
use cairnfs_base::runtime::own_mount::MountProbe;
use cairnfs_base::types::error::{Result, busy, failed};
use cairnfs_base::types::printable;
use cairnfs_volume::Volume;
use parking_lot::Mutex;

use super::cluster::node::Node;
use super::pin_requests::PinRequestQueue;
use super::stop_signal::StopSignal;
use crate::api::Auth;

const UNMOUNTING: &str = "the volume is being unmounted";
/// The time that the mount may take to answer a request that needs no backend.
const MOUNT_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Refers to a daemon's current volume without keeping it open.
#[derive(Clone)]
pub(crate) struct VolumeRef(Weak<Mutex<Option<Arc<Volume>>>>);

impl VolumeRef {
    /// Returns the volume, unless it is closing.
    pub fn upgrade(&self) -> Option<Arc<Volume>> {
        self.0.upgrade()?.lock().clone()
    }
}

/// Executes commands on an open volume, whether or not it is mounted.
pub(crate) struct DaemonState {
    /// Lets a `&self` method hand this state to a server thread.
    pub weak_self: Weak<Self>,
    /// `None` once the volume is closing.
    pub volume: Arc<Mutex<Option<Arc<Volume>>>>,
    /// Set if the mount has joined a cluster.
    pub node: OnceLock<Arc<Node>>,
    /// `None` if the volume is not mounted.
    pub mountpoint: Option<PathBuf>,
    /// Checks that the mount responds; see [`Self::check_mount`].
    mount_probe: MountProbe,
    /// Triggered by an unmount.
    pub stop_signal: StopSignal,
    /// Number of clients following the event log.
    pub followers: AtomicUsize,
    /// Number of running gateways.
    pub gateways: AtomicUsize,
    /// Authentication for the HTTP API.
    pub auth: Arc<Auth>,
    /// URL of the dashboard, while it is being served.
    pub url: Mutex<Option<String>>,
    /// URL of the dashboard that `cairn open` starts if the daemon serves none.
    pub url_on_demand: Mutex<Option<String>>,
    /// Changes directory entries that the kernel may have cached.
    pub name_editor: Arc<NameEditor>,
    /// Requests of the Pinning Service API.
    pub requests: PinRequestQueue,
    /// Runs SQL queries on the metadata.
    pub sql: SqlRunner,
    /// Number of completed commands other than `Status`.
    pub completed_commands: AtomicU64,
}

impl DaemonState {
    /// Creates the state for an open volume.
    pub fn new(
        volume: &Arc<Volume>,
        mountpoint: Option<PathBuf>,
        stop_signal: StopSignal,
    ) -> Arc<Self> {
        Arc::new_cyclic(|weak_self| Self {
            weak_self: weak_self.clone(),
            name_editor: Arc::new(NameEditor::new(mountpoint.clone())),
            requests: PinRequestQueue::new(&volume.dir),
            sql: SqlRunner::default(),
            completed_commands: AtomicU64::new(0),
            volume: Arc::new(Mutex::new(Some(Arc::clone(volume)))),
            node: OnceLock::new(),
            mountpoint,
            mount_probe: MountProbe::default(),
            stop_signal,
            followers: AtomicUsize::new(0),
            gateways: AtomicUsize::new(0),
            auth: Arc::new(Auth::new(&volume.dir, Arc::clone(&volume.clock))),
            url: Mutex::new(None),
            url_on_demand: Mutex::new(None),
        })
    }

    pub fn volume_ref(&self) -> VolumeRef {
        VolumeRef(Arc::downgrade(&self.volume))
    }

    /// Returns this mount's node, while it is a member of a cluster.
    pub fn node(&self) -> Option<&Arc<Node>> {
        self.node.get().filter(|node| !node.has_left())
    }

    /// Fails if the mount does not serve requests.
    pub fn check_mount(&self) -> Result<()> {
        let Some(mountpoint) = &self.mountpoint else { return Ok(()) };
        // A mount that forwards its calls may be waiting for the leader, which is no fault of this
        // daemon, so it is not probed.
        let forwards = self.node.get().is_some_and(|node| node.forwards_writes());
        if forwards || self.mount_probe.responds(mountpoint, MOUNT_RESPONSE_TIMEOUT)? {
            return Ok(());
        }

        let problem = format!(
            "the mount at {} has not responded for {} s",
            printable(&mountpoint.to_string_lossy()),
            MOUNT_RESPONSE_TIMEOUT.as_secs()
        );
        Err(failed(problem).with_hint(format!(
            "check the volume's disk with `dmesg`; if that works, end the daemon with `kill -9 {}`, \
             and mount again",
            std::process::id()
        )))
    }

    /// Returns the open volume.
    ///
    /// # Errors
    /// `Busy` once an unmount has begun.
    pub fn volume(&self) -> Result<Arc<Volume>> {
        self.volume.lock().clone().ok_or_else(|| busy(UNMOUNTING))
    }
}
