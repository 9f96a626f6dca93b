//! [`Volume`], which owns the components of an open volume.
//!
//! A cluster's node starts a new session, with a new [`Volume`], whenever it becomes the leader or
//! stops being it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use parking_lot::RwLock;

use super::identity::{Identity, Lock};
use super::schedule_log::ScheduleLog;
use super::settings::active_hooks::ActiveHooks;
use crate::config::{Config, MemoryPlan, RestorePointsConfig, RuntimeSettings};
use crate::metadata::{EventKind, EventLog, History, Namespace, PathFinder};
use crate::replication::{
    BackendCollector, Checkpointer, Events, Evictor, Follower, Policy, Registry, Replicator,
    WholePoints,
};
use crate::runtime::{Bridge, Clock, Shutdown};
use crate::store::LocalStore;
use crate::types::error::{Result, busy};
use crate::vfs::Vfs;

const REPLAY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// An open volume.
pub struct Volume {
    /// The volume folder.
    pub(crate) dir: PathBuf,
    pub(crate) identity: Identity,
    /// The configuration at the time the volume was opened.
    pub(crate) config: Config,
    /// Current values of the settings that can change without a remount.
    pub(crate) runtime_settings: Arc<RwLock<RuntimeSettings>>,
    /// The destinations of alarms.
    pub(crate) hooks: Arc<ActiveHooks>,
    pub(crate) restore_points: RestorePointsConfig,
    pub(crate) schedule_log: Arc<ScheduleLog>,
    /// The memory budget of each component.
    pub(crate) memory: MemoryPlan,
    /// Runs asynchronous backend calls for synchronous code.
    pub(crate) bridge: Bridge,
    pub(crate) clock: Arc<dyn Clock>,
    /// The metadata: the directory tree, and the records of contents and their replicas.
    pub(crate) namespace: Arc<Namespace>,
    /// The blocks on the local disk.
    pub(crate) store: Arc<LocalStore>,
    /// The backends and their state.
    pub(crate) registry: Arc<Registry>,
    /// Copies blocks to the backends, and reads them back.
    pub(crate) replicator: Arc<Replicator>,
    /// Writes checkpoints of the metadata, and publishes them on the backends.
    pub(crate) checkpointer: Arc<Checkpointer>,
    /// Garbage collector for the backends.
    pub(crate) collector: Arc<BackendCollector>,
    /// Tracks, for each backend, the newest restore point of which it has all data.
    pub(crate) whole_points: Arc<WholePoints>,
    /// Evicts blocks when the local store is a cache.
    pub(crate) evictor: Arc<Evictor>,
    pub(crate) vfs: Arc<Vfs>,
    /// Finds the paths of files.
    pub(crate) paths: Arc<PathFinder>,
    /// Event emitter.
    pub(crate) events: Events,
    /// Log of past events.
    pub(crate) log: Arc<EventLog>,
    /// Metrics history.
    pub(crate) history: Arc<History>,
    /// The current policy in `cairn.toml`.
    pub(crate) policy: RwLock<Policy>,
    /// Policy options that override `policy` until the volume is closed.
    pub(crate) policy_override: String,
    /// Stops the background work. Triggered after the final writes.
    pub(crate) shutdown: Shutdown,
    /// Whether a daemon opened the volume. Its workers then complete the work that commands start.
    pub(super) is_served: bool,
    /// Present if the tree follows another machine's.
    pub(crate) follower: Option<Arc<Follower>>,
    /// Locked for reading while the follower updates the tree. A session that ends locks it for
    /// writing, to wait for such an update.
    pub(super) updating: RwLock<()>,
    /// The checkpoint number of the newest list of backends that was read from etcd, or from the
    /// tombstone that a removed backend holds.
    pub(super) newest_backend_list: AtomicU64,
    /// Stops the backends' probes and with them all reads. On a cluster's node, reads continue
    /// after `shutdown`, until the next session serves them.
    pub(super) reads_shutdown: Shutdown,
    /// Whether this session uses the second of the two folders of cached pack indexes. The sessions
    /// of a cluster's node alternate between them.
    pub(super) uses_spare_indexes: bool,
    /// The lock on the volume folder. It is shared with the next session of a cluster's node.
    pub(super) lock: Arc<Lock>,
}

impl Volume {
    /// Returns the filesystem, for programs that use the library without a mount.
    #[must_use]
    pub fn vfs(&self) -> &Arc<Vfs> {
        &self.vfs
    }

    /// Returns the policy that files inherit: the volume's, changed by a rule on the root
    /// directory.
    pub(crate) fn policy_in_effect(&self) -> Policy {
        let policy = self.policy.read().clone();
        match self.namespace.inode(crate::types::Ino::ROOT) {
            Ok(root) if root.policy.is_empty() => policy,
            Ok(root) => self.replicator.policies().resolve(&policy, &[root.policy]).policy,
            Err(error) => {
                tracing::error!(%error, "cannot read the policy rule of the root directory");
                policy
            }
        }
    }

    /// Returns whether a daemon's background workers are running.
    pub(crate) fn is_served(&self) -> bool {
        self.is_served
    }

    /// On a cluster's new leader, waits until the mounts have sent their unsynced writes again.
    /// Fails with `Busy` if this session ends first.
    pub(crate) fn await_replay(&self) -> Result<()> {
        while self.vfs.awaits_replay() {
            if self.shutdown.wait(REPLAY_POLL_INTERVAL) {
                return Err(busy("the cluster's leader is changing; try again"));
            }
        }
        Ok(())
    }

    /// Marks the lock as closing after an unmount, so that other processes wait for it instead of
    /// failing.
    pub(crate) fn mark_closing(&self) {
        if let Err(error) = self.lock.announce_shutdown() {
            tracing::warn!(%error, "cannot mark the volume as closing; an immediate remount will be refused");
        }
    }

    /// Returns the replicator, which exports use to read blocks.
    #[must_use]
    pub fn replicator(&self) -> &Arc<Replicator> {
        &self.replicator
    }

    /// Returns the path of the volume folder.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }
}

/// Records a user action as an event, and flushes it to the metadata before returning.
pub(crate) fn record_event(volume: &Volume, kind: EventKind, subject: &str, detail: &str) {
    volume.events.emit(kind, subject, detail);
    volume.events.flush();
}
