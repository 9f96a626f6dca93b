//! The state that the control socket, the HTTP API and the gateways of one volume share.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::pin_requests::PinRequestQueue;
use super::stop_signal::StopSignal;
use crate::admin::files::names::NameEditor;
use crate::admin::sql::SqlRunner;
use crate::api::Auth;
use crate::protocol::failure::{ErrorCode, Failure};
use crate::volume::Volume;

const UNMOUNTING: &str = "the volume is being unmounted";

/// Executes commands on an open volume, whether or not it is mounted.
pub(crate) struct DaemonState {
    /// Lets a `&self` method hand this state to a server thread.
    pub weak_self: Weak<Self>,
    /// `None` once the volume is closing.
    pub volume: Mutex<Option<Arc<Volume>>>,
    /// `None` if the volume is not mounted.
    pub mountpoint: Option<PathBuf>,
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
            volume: Mutex::new(Some(Arc::clone(volume))),
            mountpoint,
            stop_signal,
            followers: AtomicUsize::new(0),
            gateways: AtomicUsize::new(0),
            auth: Arc::new(Auth::new(&volume.dir, Arc::clone(&volume.clock))),
            url: Mutex::new(None),
        })
    }

    /// Returns the open volume.
    ///
    /// # Errors
    /// `Busy` once an unmount has begun.
    pub fn volume(&self) -> Result<Arc<Volume>, Failure> {
        self.volume.lock().clone().ok_or_else(|| Failure::new(ErrorCode::Busy, UNMOUNTING))
    }
}
