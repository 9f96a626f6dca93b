//! [`Volume`], which owns the components of an open volume.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::RwLock;

use super::identity::{Identity, Lock};
use crate::config::{Config, MemoryPlan, Upkeep};
use crate::metadata::{EventKind, EventLog, History, Namespace, PathFinder};
use crate::replication::{
    BackendCollector, Checkpointer, Events, Evictor, Policy, Registry, Replicator,
};
use crate::runtime::{Bridge, Clock, Shutdown};
use crate::store::LocalStore;
use crate::vfs::Vfs;

/// An open volume.
pub struct Volume {
    pub(crate) dir: PathBuf,
    pub(crate) identity: Identity,
    /// As it was opened with.
    pub(crate) config: Config,
    /// What of it holds at once when it is changed, as it is now.
    pub(crate) upkeep: Arc<RwLock<Upkeep>>,
    pub(crate) memory: MemoryPlan,
    pub(crate) bridge: Bridge,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) namespace: Arc<Namespace>,
    pub(crate) store: Arc<LocalStore>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) replicator: Arc<Replicator>,
    pub(crate) checkpointer: Arc<Checkpointer>,
    /// Collects on backends.
    pub(crate) collector: Arc<BackendCollector>,
    /// Makes room in a local store that is a cache.
    pub(crate) evictor: Arc<Evictor>,
    pub(crate) vfs: Arc<Vfs>,
    pub(crate) paths: Arc<PathFinder>,
    /// Takes what happens.
    pub(crate) events: Events,
    /// Has what happened.
    pub(crate) log: Arc<EventLog>,
    /// Has how it was.
    pub(crate) history: Arc<History>,
    /// As `cairn.toml` has it now.
    pub(crate) policy: RwLock<Policy>,
    /// What this opening puts over it.
    pub(crate) policy_override: String,
    /// Ends the background work once everything is written.
    pub(crate) shutdown: Shutdown,
    /// Opened for a mount, whose threads do what verbs leave to be done.
    pub(super) is_served: bool,
    pub(super) lock: Lock,
}

impl Volume {
    /// The filesystem, for programs that use the library without a mount.
    #[must_use]
    pub fn vfs(&self) -> &Arc<Vfs> {
        &self.vfs
    }

    /// Whether a daemon's threads run.
    pub(crate) fn is_served(&self) -> bool {
        self.is_served
    }

    /// The mount is gone: who wants the volume waits until it is closed.
    pub(crate) fn mark_closing(&self) {
        if let Err(error) = self.lock.say_ending() {
            tracing::warn!(%error, "a mount that follows at once will be refused");
        }
    }

    /// The blocks, for exports.
    #[must_use]
    pub fn replicator(&self) -> &Arc<Replicator> {
        &self.replicator
    }

    /// The volume's folder.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }
}

/// What somebody did; it is in the tree when this returns.
pub(crate) fn record_event(volume: &Volume, kind: EventKind, subject: &str, detail: &str) {
    volume.events.emit(kind, subject, detail);
    volume.events.flush();
}
