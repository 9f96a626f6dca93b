//! [`Volume`], which owns the components of an open volume.
//!
//! A cluster's node starts a new session, with a new [`Volume`], whenever it becomes the leader or
//! stops being it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use cairnfs_base::runtime::{Bridge, Clock, Shutdown};
use cairnfs_base::types::error::{Result, busy};
use cairnfs_metadata::{EventKind, EventLog, History, Namespace, PathFinder};
use cairnfs_replication::{
    BackendCollector, Checkpointer, Events, Evictor, Follower, Policy, Registry, Replicator,
    WholePoints,
};
use cairnfs_store::LocalStore;
use cairnfs_vfs::Vfs;
use parking_lot::RwLock;

use super::identity::{Identity, Lock};
use super::schedule_log::ScheduleLog;
use super::settings::active_hooks::ActiveHooks;
use super::workers::local_gc::HistoryMeter;
use crate::config::{Config, MemoryPlan, RestorePointsConfig, RuntimeSettings};

const REPLAY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// An open volume.
pub struct Volume {
    /// The volume folder.
    #[doc(hidden)]
    pub dir: PathBuf,
    #[doc(hidden)]
    pub identity: Identity,
    /// The configuration at the time the volume was opened.
    #[doc(hidden)]
    pub config: Config,
    /// Current values of the settings that can change without a remount.
    #[doc(hidden)]
    pub runtime_settings: Arc<RwLock<RuntimeSettings>>,
    /// The destinations of alarms.
    #[doc(hidden)]
    pub hooks: Arc<ActiveHooks>,
    #[doc(hidden)]
    pub history_meter: Arc<HistoryMeter>,
    #[doc(hidden)]
    pub restore_points: RestorePointsConfig,
    #[doc(hidden)]
    pub schedule_log: Arc<ScheduleLog>,
    /// The memory budget of each component.
    #[doc(hidden)]
    pub memory: MemoryPlan,
    /// Runs asynchronous backend calls for synchronous code.
    #[doc(hidden)]
    pub bridge: Bridge,
    #[doc(hidden)]
    pub clock: Arc<dyn Clock>,
    /// The metadata: the directory tree, and the records of contents and their replicas.
    #[doc(hidden)]
    pub namespace: Arc<Namespace>,
    /// The blocks on the local disk.
    #[doc(hidden)]
    pub store: Arc<LocalStore>,
    /// The backends and their state.
    #[doc(hidden)]
    pub registry: Arc<Registry>,
    /// Copies blocks to the backends, and reads them back.
    #[doc(hidden)]
    pub replicator: Arc<Replicator>,
    /// Writes checkpoints of the metadata, and publishes them on the backends.
    #[doc(hidden)]
    pub checkpointer: Arc<Checkpointer>,
    /// Garbage collector for the backends.
    #[doc(hidden)]
    pub collector: Arc<BackendCollector>,
    /// Tracks, for each backend, the newest restore point of which it has all data.
    #[doc(hidden)]
    pub whole_points: Arc<WholePoints>,
    /// Evicts blocks when the local store is a cache.
    #[doc(hidden)]
    pub evictor: Arc<Evictor>,
    #[doc(hidden)]
    pub vfs: Arc<Vfs>,
    /// Finds the paths of files.
    #[doc(hidden)]
    pub paths: Arc<PathFinder>,
    /// Event emitter.
    #[doc(hidden)]
    pub events: Events,
    /// Log of past events.
    #[doc(hidden)]
    pub log: Arc<EventLog>,
    /// Metrics history.
    #[doc(hidden)]
    pub history: Arc<History>,
    /// The current policy in `cairn.toml`.
    #[doc(hidden)]
    pub policy: RwLock<Policy>,
    /// Policy options that override `policy` until the volume is closed.
    #[doc(hidden)]
    pub policy_override: String,
    /// Stops the background work. Triggered after the final writes.
    #[doc(hidden)]
    pub shutdown: Shutdown,
    /// Whether a daemon opened the volume. Its workers then complete the work that commands start.
    pub(super) is_served: bool,
    /// Present if the tree follows another machine's.
    #[doc(hidden)]
    pub follower: Option<Arc<Follower>>,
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
    #[doc(hidden)]
    pub fn policy_in_effect(&self) -> Policy {
        let policy = self.policy.read().clone();
        match self.namespace.inode(cairnfs_base::types::Ino::ROOT) {
            Ok(root) if root.policy.is_empty() => policy,
            Ok(root) => self.replicator.policies().resolve(&policy, &[root.policy]).policy,
            Err(error) => {
                tracing::error!(%error, "cannot read the policy rule of the root directory");
                policy
            }
        }
    }

    /// Returns whether a daemon's background workers are running.
    #[doc(hidden)]
    pub fn is_served(&self) -> bool {
        self.is_served
    }

    /// On a cluster's new leader, waits until the mounts have sent their unsynced writes again.
    /// Fails with `Busy` if this session ends first.
    #[doc(hidden)]
    pub fn await_replay(&self) -> Result<()> {
        while self.vfs.awaits_replay() {
            if self.shutdown.wait(REPLAY_POLL_INTERVAL) {
                return Err(busy("the cluster's leader is changing; try again"));
            }
        }
        Ok(())
    }

    /// Marks the lock as closing after an unmount, so that other processes wait for it instead of
    /// failing.
    #[doc(hidden)]
    pub fn mark_closing(&self) {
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
pub fn record_event(volume: &Volume, kind: EventKind, subject: &str, detail: &str) {
    volume.events.emit(kind, subject, detail);
    volume.events.flush();
}
