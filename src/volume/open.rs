//! Opens a volume: builds its components from the bottom layer up, and starts replication,
//! checkpoints and the event log.
//!
//! Opening locks the folder, runs the [`Startup`] sequence to obtain the metadata and the backends,
//! and then starts the [`Stages`] above them. It ends by assuming the session's [`Role`]. If any
//! step fails, the shutdown signal stops the threads that have already started.
//!
//! When a cluster's node changes its role, it opens a new session, and the old one passes on its
//! lock and its stores in a *handover*.

mod role;
mod stages;

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_backends::journal::vote::Term;
use cairnfs_base::content::Profile;
use cairnfs_base::runtime::{Bridge, Clock, Shutdown, SystemClock};
use cairnfs_base::types::error::{Error, ErrorCode, Failure, Result, busy, failed, usage};
use cairnfs_base::types::{VolumeId, WriterId};
use cairnfs_metadata::{EmbeddedEngine, EventLog, History, PathFinder};
use cairnfs_replication::{Events, Registry};
use cairnfs_store::space_reserve;
use parking_lot::RwLock;

use self::role::Role;
use self::stages::{Components, Stages};
use super::handle::Volume;
use super::identity::{Identity, Lock};
use super::mountpoint::transition::Transition;
use super::options::VolumeMode;
use super::owner::own_volume;
use super::schedule_log::ScheduleLog;
use super::settings::active_hooks::ActiveHooks;
use super::startup::{StartOptions, Started, Startup, metadata_failure};
use super::workers::local_gc::HistoryMeter;
use super::workers::recovery::RecoveryWorker;
use super::{rebuild, settings};
use crate::config::{Config, MemoryPlan, Settings};

/// The threads of the async runtime that runs the volume's backend calls.
const RUNTIME_THREADS: usize = 2;

/// The time that opening a volume waits to take ownership of its backends, and to compare their
/// checkpoints with its own.
pub const RECONCILE_DEADLINE: Duration = Duration::from_secs(10);

/// Changes the code of a general failure to `Damaged`, if the metadata of the volume in `dir` is
/// known to be damaged.
pub fn blame_damaged_metadata(dir: &Path, mut failure: Error) -> Error {
    if failure.code == ErrorCode::Failed && EmbeddedEngine::has_detected_damage(&dir.join("meta")) {
        failure.code = ErrorCode::Damaged;
    }
    failure
}

/// Adds a likely cause to a general failure to open a volume: damaged metadata, or a full disk.
fn explain_open_failure(dir: &Path, mode: &VolumeMode, failure: Error) -> Error {
    let failure = blame_damaged_metadata(dir, failure);

    let is_full = space_reserve(&dir.join("store")).is_disk_full();
    if failure.code == ErrorCode::Failed && is_full && !mode.read_only {
        return failure.with_hint(
            "the volume's disk is full and its reserve is used up; free 64 MiB \
             there, or mount with --read-only to read the files",
        );
    }
    failure
}

impl Volume {
    /// Opens a volume and starts its background work. Unreachable backends are retried later, and
    /// never stop a mount. If the backends have newer changes and this folder has none of its own,
    /// it is fast-forwarded: it loads their metadata. In read-only mode nothing is written to any
    /// backend.
    ///
    /// # Errors
    /// `NotFound`; `Busy` while the folder is in use or another owner of the volume is running;
    /// `Damaged` for damage that needs `fsck` or `recover`; `Usage` or `Failed` for a folder that
    /// another user controls.
    pub fn open(dir: &Path, mode: &VolumeMode) -> Result<Self, Failure> {
        Ok(Self::start(dir, mode, &StartOptions::of(mode))?)
    }

    /// Like [`Volume::open`], with a choice of how to treat other owners.
    #[doc(hidden)]
    pub fn start(dir: &Path, mode: &VolumeMode, start: &StartOptions) -> Result<Self> {
        let dir = &own_volume(dir)?;
        let shutdown = Shutdown::default();
        Self::build(dir, mode, start, shutdown.clone()).map_err(|failure| {
            shutdown.trigger();
            explain_open_failure(dir, mode, failure)
        })
    }

    /// Builds all components. Their threads run until `shutdown` is triggered.
    fn build(
        dir: &Path,
        mode: &VolumeMode,
        start: &StartOptions,
        shutdown: Shutdown,
    ) -> Result<Self> {
        let identity = Identity::load(dir)?;
        let LockedDirectory { lock, bridge } = LockedDirectory::take(dir, start)?;
        let config = Settings::load(dir).map_err(usage)?;
        let memory = MemoryPlan::of_this_process(&config).map_err(usage)?;

        // Validate the options now, so that a mistake cannot take the volume from another owner.
        config.policy().overridden_by(&mode.policy_override).map_err(usage)?;
        let profile: Profile = identity.profile.parse().map_err(failed)?;
        let clock: Arc<dyn Clock> = Arc::new(SystemClock);
        // A cluster's node keeps serving reads after `shutdown`, until its next session does.
        let reads_shutdown =
            if start.node.is_some() { Shutdown::default() } else { shutdown.clone() };
        // A full disk must not keep the files from being read. Format 1 has to be upgraded even so.
        let defers_upgrade = mode.read_only
            && identity.format > 1
            && space_reserve(&dir.join("store")).is_disk_full();
        let identity = if defers_upgrade { identity } else { identity.upgrade(dir)? };
        let registry = new_registry(dir, identity.id, &config, start, &clock)?;

        let startup = Startup {
            dir,
            identity: &identity,
            mode,
            options: start,
            memory: &memory,
            bridge: &bridge,
            registry: &registry,
        };
        let Started { namespace, backends, session, slow, follower } = startup.run(&config)?;
        let role = Role::decide(start, follower);
        let mode = &role.restrict(mode.clone());
        // Load the settings again, because a fast-forward during the startup may have changed them.
        let settings = Settings::load(dir).map_err(usage)?;

        // Opening the store truncates unindexed data, so the index must be durable first: a crash
        // must not bring back entries for that data.
        namespace.engine().persist()?;

        let log = Arc::new(EventLog::open(&dir.join("events"), Arc::clone(&namespace))?);
        let activity = registry.activity().clone();
        let events = Events::with_activity(Arc::clone(&namespace), Arc::clone(&clock), activity)
            .map_err(|error| metadata_failure(dir, &error))?;

        let stages = Stages {
            dir,
            identity: &identity,
            settings: &settings,
            memory: &memory,
            role: &role,
            mode,
            bridge: &bridge,
            clock: &clock,
            namespace: &namespace,
            registry: &registry,
            events: &events,
            shutdown: &shutdown,
        };

        let Components { store, replicator, checkpointer, vfs, collector, evictor, whole_points } =
            stages.start(start.handover(), backends, session, profile, &reads_shutdown, &log)?;

        let Settings { config, restore_points, .. } = settings;
        let schedule_log = match start.handover() {
            Some(handover) => Arc::clone(&handover.schedule_log),
            None => Arc::new(ScheduleLog::open(dir)),
        };

        let volume = Self {
            dir: dir.to_owned(),
            identity,
            history_meter: Arc::new(HistoryMeter::new(&namespace, &store)),
            hooks: Arc::new(ActiveHooks::new(config.hooks.clone())),
            runtime_settings: Arc::new(RwLock::new(config.runtime_settings())),
            policy: RwLock::new(config.policy()),
            config,
            restore_points,
            schedule_log,
            memory,
            bridge,
            clock,
            paths: Arc::new(PathFinder::new(Arc::clone(&namespace))),
            namespace,
            store,
            registry,
            replicator,
            checkpointer,
            collector,
            whole_points,
            evictor,
            vfs,
            events,
            log,
            history: Arc::new(History::open(dir)),
            policy_override: mode.policy_override.clone(),
            shutdown,
            is_served: mode.is_served,
            follower: role.follower().cloned(),
            updating: RwLock::default(),
            newest_backend_list: 0.into(),
            reads_shutdown,
            uses_spare_indexes: start.uses_spare_indexes(),
            lock,
        };

        // If a backend was already slow during the startup, do not wait for it a second time.
        let deadline = if slow { Duration::ZERO } else { RECONCILE_DEADLINE };
        volume.assume_role(role, start, deadline)
    }

    /// The last stage: waits up to `deadline` until the backends have been compared with this
    /// folder, and completes the work that an earlier session has left unfinished.
    fn assume_role(self, role: Role, start: &StartOptions, deadline: Duration) -> Result<Self> {
        let handover = start.handover();
        self.start_following(start.intent)?;
        let is_writer = role.is_writer();
        let is_standby = role.is_standby();
        if let Role::Writer { promoted: Some(follower) } = role {
            // After a handover, the previous session still reads the follower's files.
            let former_follower = handover.is_none().then_some(&follower);
            self.complete_promotion(former_follower)?;
        }

        self.checkpointer.await_reconciled(deadline);
        // The session is *fenced* if another writer has the volume. It must then end at once.
        if let Some(reason) = self.registry.fence_reason() {
            if handover.is_some() {
                self.quiesce();
                self.retire();
            } else {
                self.close()?;
            }
            return Err(busy(format!("cannot take ownership of the volume: {reason}")));
        }

        // Complete the repairs and rollbacks that a recovery or a crash has left to the mount.
        if is_writer && !self.vfs.is_read_only() && handover.is_none() {
            RecoveryWorker::new(&self)
                .attempt(&|file| self.vfs.unlink(file.parent, &file.name).map_err(failed));
        }

        if !self.vfs.is_read_only()
            && !is_standby
            && let Err(error) = self.clear_spool()
        {
            tracing::warn!(%error, "cannot clean up after an export or import; the next mount retries");
        }
        Ok(self)
    }
}

/// The first stage: exclusive use of the volume's directory.
struct LockedDirectory {
    lock: Arc<Lock>,
    bridge: Bridge,
}

impl LockedDirectory {
    /// Locks the folder and completes an interrupted rebuild of its metadata. After a handover, it
    /// shares the lock of the previous session instead.
    fn take(dir: &Path, start: &StartOptions) -> Result<Self> {
        if start.intent.writes() {
            // A volume is read-only once `cairn leave` has begun to move its files out.
            Transition::Left.refuse(dir)?;
        }

        if let Some(handover) = start.handover() {
            // Remove the previous session's callback for pruning policies, so that this session can
            // install its own.
            handover.namespace.db.forget_strictest();
            let lock = Arc::clone(&handover.lock);
            return Ok(Self { lock, bridge: handover.bridge.clone() });
        }

        space_reserve(&dir.join("store")).release_if_full();
        let lock = Arc::new(Lock::take(dir)?);
        rebuild::finish(dir)?;
        if start.intent.writes() && start.node.is_none() {
            // The marker says that the backends have every acknowledged change. Only the leader of
            // a cluster keeps it up to date.
            super::follow::leftovers::remove_marker(dir)?;
        }
        Ok(Self { lock, bridge: Bridge::start(RUNTIME_THREADS)? })
    }
}

/// Creates the backend registry, with the write access that the session has. An elected leader also
/// gets its *term*, which identifies its period of leadership.
fn new_registry(
    dir: &Path,
    volume: VolumeId,
    config: &Config,
    start: &StartOptions,
    clock: &Arc<dyn Clock>,
) -> Result<Arc<Registry>> {
    let grace = settings::offline_grace(&config.replication);
    let registry = Arc::new(Registry::new(local_domain(dir)?, grace, Arc::clone(clock)));
    if !start.intent.writes() {
        if start.node.is_some() {
            registry.set_passive();
        } else {
            registry.forbid_writes();
        }
    }

    if let Some(node) = &start.node {
        registry.voting.note_reported_set(node.in_sync.as_ref());
        if let Some(epoch) = node.epoch {
            registry.term().get_or_init(|| Term { volume, epoch, session: WriterId::random() });
        }
    }
    Ok(registry)
}

/// Returns the local store's failure domain, which is its device.
fn local_domain(dir: &Path) -> Result<String> {
    let device = std::fs::metadata(dir)?.dev();
    Ok(format!("device:{}:{}", rustix::fs::major(device), rustix::fs::minor(device)))
}
