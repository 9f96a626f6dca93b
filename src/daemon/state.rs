//! The state that the control socket, the HTTP API and the gateways of one volume share.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::pin_requests::Requests;
use super::stop_signal::Ending;
use crate::admin::files::names::Through;
use crate::admin::sql::Questions;
use crate::api::Auth;
use crate::protocol::failure::{ErrorCode, Failure};
use crate::volume::handle::Volume;

const UNMOUNTING: &str = "the volume is being unmounted";

/// Carries out commands on an open volume, mounted or not.
pub(crate) struct Commands {
    /// For who answers while the volume is open.
    pub itself: Weak<Self>,
    /// Gone once the volume is being closed.
    pub volume: Mutex<Option<Arc<Volume>>>,
    /// Where it is mounted.
    pub mountpoint: Option<PathBuf>,
    /// Begins with an unmount.
    pub ending: Ending,
    /// Who follows events.
    pub followers: AtomicUsize,
    /// Who serves over HTTP.
    pub gateways: AtomicUsize,
    /// Who may ask over HTTP.
    pub auth: Arc<Auth>,
    /// Where the dashboard is, when it is.
    pub url: Mutex<Option<String>>,
    /// Changes names that the kernel knows.
    pub through: Arc<Through>,
    /// What others ask to be kept.
    pub requests: Requests,
    /// Who asks the tables.
    pub questions: Questions,
    /// Commands that were carried out.
    pub ended: AtomicU64,
}

impl Commands {
    /// On an open volume.
    pub fn new(volume: &Arc<Volume>, mountpoint: Option<PathBuf>, ending: Ending) -> Arc<Self> {
        Arc::new_cyclic(|itself| Self {
            itself: itself.clone(),
            through: Arc::new(Through::new(mountpoint.clone())),
            requests: Requests::new(&volume.dir),
            questions: Questions::default(),
            ended: AtomicU64::new(0),
            volume: Mutex::new(Some(Arc::clone(volume))),
            mountpoint,
            ending,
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
