//! Notices when an ejected disk has left, so that it is used again when it returns.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use cairnfs_backends::{BackendError, Condition, marker_at};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use uuid::Uuid;

/// A removable disk that the user has ejected, and that may still be plugged in.
pub struct Ejection {
    path: PathBuf,
    /// The id in the *marker*, the file that identifies a backend. It tells this disk from another
    /// at the same path.
    marker: Option<Uuid>,
    /// An inotify descriptor that gets an event when the disk is unmounted, without preventing
    /// that. Polling alone would miss a disk that is back before the next probe.
    watch: Option<OwnedFd>,
}

fn watch(path: &Path) -> rustix::io::Result<OwnedFd> {
    let events = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
    inotify::add_watch(&events, path, WatchFlags::MOVE_SELF | WatchFlags::DELETE_SELF)?;
    Ok(events)
}

impl Ejection {
    pub fn new(path: PathBuf, marker: Option<Uuid>) -> Self {
        let watch = watch(&path)
            .inspect_err(|errno| tracing::debug!(%errno, "cannot watch the disk; polling it"));
        Self { path, marker, watch: watch.ok() }
    }

    /// Returns the error of calls to an ejected backend.
    pub fn error() -> BackendError {
        Condition::Unplugged.error("its disk was ejected")
    }

    /// Returns whether the disk is gone, or has been since it was ejected. May block on the disk.
    pub fn has_left(&self) -> bool {
        let has_event = |events| rustix::io::ioctl_fionread(events).is_ok_and(|bytes| bytes > 0);
        self.watch.as_ref().is_some_and(has_event)
            || marker_at(&self.path).is_ok_and(|found| found.is_none() || found != self.marker)
    }
}
