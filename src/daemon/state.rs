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

/// Carries out commands on an open volume, mounted or not.
pub(crate) struct DaemonState {
    /// For who answers while the volume is open.
    pub weak_self: Weak<Self>,
    /// Gone once the volume is being closed.
    pub volume: Mutex<Option<Arc<Volume>>>,
    /// Where it is mounted.
    pub mountpoint: Option<PathBuf>,
    /// Begins with an unmount.
    pub stop_signal: StopSignal,
    /// Who follows events.
    pub followers: AtomicUsize,
    /// Who serves over HTTP.
    pub gateways: AtomicUsize,
    /// Who may ask over HTTP.
    pub auth: Arc<Auth>,
    /// Where the dashboard is, when it is.
    pub url: Mutex<Option<String>>,
    /// Changes names that the kernel knows.
    pub name_editor: Arc<NameEditor>,
    /// What others ask to be kept.
    pub requests: PinRequestQueue,
    /// Who asks the tables.
    pub sql: SqlRunner,
    /// Commands that were carried out.
    pub completed_commands: AtomicU64,
}

impl DaemonState {
    /// On an open volume.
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

    /// The volume, while it is mounted.
    ///
    /// # Errors
    /// `Busy` from an unmount on.
    pub fn volume(&self) -> Result<Arc<Volume>, Failure> {
        self.volume.lock().clone().ok_or_else(|| Failure::new(ErrorCode::Busy, UNMOUNTING))
    }
}
