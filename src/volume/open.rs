//! Opens a volume: builds its components from the bottom layer up, and starts replication,
//! checkpoints and the event log.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;

use super::backend::connect::PACK_INDEX_DIR;
use super::backend::disks::DiskWatcher;
use super::folder_owner::FolderOwner;
use super::handle::Volume;
use super::identity::{Identity, Lock};
use super::mountpoint::transition::Transition;
use super::options::VolumeMode;
use super::rebuild;
use super::schedule_log::ScheduleLog;
use super::settings;
use super::settings::active_hooks::ActiveHooks;
use super::settings::{mount_rule, policy_fingerprint};
use super::startup::{Attached, StartOptions, Started, Startup, metadata_failure};
use super::workers::event_log::EventLogWorker;
use super::workers::recovery::RecoveryWorker;
use crate::config::{Config, LocalRole, MemoryPlan, Settings};
use crate::content::Profile;
use crate::metadata::{
    CopyRecord, CopyState, EventKind, EventLog, History, Namespace, PathFinder, VerifyMethod,
};
use crate::protocol::failure::{ErrorCode, Failure, failed, usage};
use crate::replication::machine::MachineOptions;
use crate::replication::{
    BackendCollector, Checkpointer, CheckpointerOptions, EventFiles, Events, Evictor, Registry,
    Replicator, ReplicatorOptions, Session,
};
use crate::runtime::{Bridge, Clock, Shutdown, SystemClock};
use crate::store::{LocalStore, StoreOptions, space_reserve};
use crate::types::{AccessTimes, BackendId, Ino, Timestamp, WriterId};
use crate::vfs::{CommitIntervals, EngineIndex, Vfs, VfsOptions, VfsParts};

/// How long opening a volume waits for its backends to be claimed and compared.
pub(crate) const RECONCILE_DEADLINE: Duration = Duration::from_secs(10);

impl Volume {
    /// Opens a volume and starts its background work. Unreachable backends are retried later, and
    /// never stop a mount. If the backends have newer changes and this folder has none of its own,
    /// it is fast-forwarded. In read-only mode nothing is written to any backend.
    ///
    /// # Errors
    /// `NotFound`; `Busy` while the folder is in use or another owner of the volume is running;
    /// `Damaged` for damage that needs `fsck` or `recover`.
    pub fn open(dir: &Path, mode: &VolumeMode) -> Result<Self, Failure> {
        Self::start(dir, mode, &StartOptions::of(mode))
    }

    /// Like [`Volume::open`], with a choice of how to treat other owners.
    pub(crate) fn start(
        dir: &Path,
        mode: &VolumeMode,
        start: &StartOptions,
    ) -> Result<Self, Failure> {
        let shutdown = Shutdown::default();
        Self::build(dir, mode, start, shutdown.clone()).map_err(|mut failure| {
            shutdown.trigger();
            let is_full = space_reserve(&dir.join("store")).is_disk_full();
            if failure.code == ErrorCode::Failed && is_full && !mode.read_only {
                failure.message.push_str(
                    "\nhint: the volume's disk is full and its reserve is used up; free 64 MiB \
                     there, or mount with --read-only to read the files",
                );
            }
            failure
        })
    }

    fn build(
        dir: &Path,
        mode: &VolumeMode,
        start: &StartOptions,
        shutdown: Shutdown,
    ) -> Result<Self, Failure> {
        let (identity, handover) = (Identity::load(dir)?, start.handover());
        if start.intent.writes() {
            Transition::Left.refuse(dir)?;
        }
        let mut folder_owner = None;
        let (lock, bridge) = if let Some(open) = handover {
            open.namespace.db.forget_strictest();
            (Arc::clone(&open.lock), open.bridge.clone())
        } else {
            folder_owner = FolderOwner::of(dir, start.intent.writes())?;
            space_reserve(&dir.join("store")).release_if_full();
            let lock = Arc::new(Lock::take(dir)?);
            rebuild::finish(dir)?;
            (lock, Bridge::start(2).map_err(failed)?)
        };
        let (config, _) = Config::load(dir).map_err(usage)?;
        let memory = MemoryPlan::of(&config).map_err(usage)?;
        // Checked before the volume is taken from another owner.
        config.policy().overridden_by(&mode.policy_override).map_err(usage)?;
        let profile: Profile = identity.profile.parse().map_err(failed)?;
        let clock: Arc<dyn Clock> = Arc::new(SystemClock);
        let reads_shutdown =
            if start.node.is_some() { Shutdown::default() } else { shutdown.clone() };
        let identity = identity.upgrade(dir)?;
        let grace = settings::offline_grace(&config.replication);
        let registry = Arc::new(Registry::new(local_domain(dir)?, grace, Arc::clone(&clock)));
        match (start.intent.writes(), &start.node) {
            (true, _) => {}
            (false, Some(_)) => registry.set_passive(),
            (false, None) => registry.forbid_writes(),
        }
        let startup = Startup {
            dir,
            identity: &identity,
            mode,
            options: start,
            memory: &memory,
            bridge: &bridge,
        };
        let Started { namespace, backends, session, slow, follower } =
            startup.run(&config, &registry)?;
        let (follower, promoted) =
            if start.intent.writes() { (None, follower) } else { (follower, None) };
        let is_standby = start.node.is_some() && !start.intent.writes() && follower.is_none();
        let mode = &VolumeMode {
            read_only: mode.read_only || follower.is_some(),
            access_times: if is_standby { AccessTimes::None } else { mode.access_times },
            ..mode.clone()
        };
        let sets_role = !mode.read_only || follower.is_some();
        let (Settings { config, commit, restore_points, .. }, _) =
            Settings::load(dir).map_err(usage)?;
        let policy = config.policy();
        let mount_policy = policy.overridden_by(&mode.policy_override).map_err(usage)?;
        let engine = Arc::clone(namespace.engine());
        // Opening the store truncates unindexed data, so the index must be durable first: a crash
        // must not bring back entries for that data.
        engine.persist().map_err(failed)?;
        let log = EventLog::open(&dir.join("events"), Arc::clone(&namespace)).map_err(failed)?;
        let (log, activity) = (Arc::new(log), registry.activity().clone());
        let events =
            Events::with_activity(Arc::clone(&namespace), Arc::clone(&clock), activity.clone());
        let events = events.map_err(|e| metadata_failure(dir, &e))?;
        let cache = config.store.role == LocalRole::Cache;
        // Do not evict while replica records may still claim a complete local copy.
        let evicts = cache && (sets_role || namespace.is_cache_noted().map_err(failed)?);
        let options = StoreOptions {
            pack_bytes: config.store.pack_bytes.0,
            cache_bytes: memory.node_cache,
            verified_entries: memory.verified_entries(),
            budget: evicts.then_some(config.store.cache_bytes.0),
            ..StoreOptions::default()
        };
        let index = Arc::new(EngineIndex { engine });
        let store = match handover {
            Some(open) => Arc::clone(&open.store),
            None => Arc::new(LocalStore::open(&dir.join("store"), index, options).map_err(failed)?),
        };
        if mode.is_served && !mode.read_only {
            space_reserve(store.root()).claim();
        }
        let upkeep = config.upkeep();
        let mut machine = MachineOptions { seed: fastrand::u64(..), ..MachineOptions::default() };
        settings::apply_to_machine(&upkeep, &mut machine).map_err(usage)?;
        let paused = namespace.is_queue_paused().map_err(failed)?;
        registry.fleet().write().set_paused(None, paused);
        registry.fleet().write().set_local_cache(cache);
        registry.fleet().write().set_newest_proofs(namespace.stats().newest);
        if !registry.is_passive() {
            registry.fleet().write().enable_return_checks();
        }
        let new_role = sets_role && apply_store_role(&namespace, cache, &events)?;
        let call_deadline = Duration::from_secs(config.replication.call_deadline_s);
        for Attached { spec, record, opened } in backends {
            registry.add(spec, record, opened);
        }
        DiskWatcher::new(dir, &registry).update(policy.target.into());
        crate::runtime::buffers::set_limit(memory.pooled());
        let definitions = config.policies.clone();
        let level_deadline = Duration::from_secs(config.replication.level_deadline_s);
        super::backend::spending::resume(&namespace, &registry);
        let replicator = Replicator::new(
            Arc::clone(&namespace),
            Arc::clone(&store),
            Arc::clone(&registry),
            bridge.clone(),
            Arc::clone(&clock),
            ReplicatorOptions {
                call_deadline,
                level_deadline,
                sending_bytes: memory.sending as usize,
                ahead_bytes: memory.ahead,
                events: events.clone(),
                places_dir: Some(dir.join(PACK_INDEX_DIR)),
                machine,
                ..ReplicatorOptions::default()
            },
        )
        .map_err(failed)?;
        replicator.policies().define(&policy, &definitions).map_err(usage)?;
        replicator.start_threads(reads_shutdown.clone()).map_err(failed)?;
        if new_role {
            if !cache {
                record_cached_replicas(&namespace, &store, clock.now())?;
            }
            // The role change alters the replica counts, so queue the missing replicas.
            if follower.is_none() {
                replicator.replan().map_err(failed)?;
            }
            namespace.note_cache(cache).map_err(failed)?;
        }
        let fingerprint = policy_fingerprint(&policy, &definitions);
        if !mode.read_only && namespace.noted_policies().map_err(failed)? != Some(fingerprint) {
            // The policies were edited in the file, or an older version stored no fingerprint.
            namespace.request_walk(Ino::ROOT).map_err(failed)?;
            namespace.note_policies(fingerprint).map_err(failed)?;
        }
        let checkpointer = Checkpointer::start_session(
            Arc::clone(&namespace),
            Arc::clone(&registry),
            policy.clone(),
            bridge.clone(),
            (Arc::clone(&clock), shutdown.clone()),
            CheckpointerOptions {
                dir: dir.join("checkpoints"),
                volume: identity.id,
                writer: WriterId::random(),
                profile: identity.profile.clone(),
                delta_interval: Duration::from_secs(config.checkpoint.delta_interval_s.max(1)),
                base_interval: Duration::from_secs(config.checkpoint.base_interval_s.max(1)),
                base_bytes: config.checkpoint.base_bytes.0,
                max_deltas: config.checkpoint.max_deltas as usize,
                level_deadline,
                definitions,
            },
            Session { events: events.clone(), ..session },
        )
        .map_err(failed)?;
        let vfs = Vfs::open(VfsParts {
            namespace: Arc::clone(&namespace),
            store: Arc::clone(&store),
            replicator: Arc::clone(&replicator),
            checkpointer: Arc::clone(&checkpointer),
            clock: Arc::clone(&clock),
            options: VfsOptions {
                profile,
                policy: mount_policy,
                mount_rule: mount_rule(&mode.policy_override),
                read_only: mode.read_only,
                access_times: mode.access_times,
                dirty_bytes: memory.dirty,
                memory_file_bytes: config.mount.memory_file_bytes.0,
                hash_threads: config.mount.hash_threads as usize,
                commit_bytes: memory.commits,
                held_bytes: memory.held(),
                cached_rows: memory.cached_rows(),
                cached_directories: memory.cached_directories(),
                volume_dir: std::os::unix::ffi::OsStrExt::as_bytes(dir.as_os_str()).to_vec(),
            },
        })
        .map_err(failed)?;
        vfs.base.access.set_frozen(is_standby);
        let intervals =
            CommitIntervals { local: commit.interval(), replication: commit.replicate_open() };
        vfs.write.interval.start(intervals).map_err(failed)?;
        if start.intent.writes() {
            vfs.write.sealer.start(shutdown.clone()).map_err(failed)?;
        }
        let event_log_worker = EventLogWorker {
            events: events.clone(),
            log: Arc::clone(&log),
            files: EventFiles::new(
                Arc::clone(&registry),
                bridge.clone(),
                shutdown.clone(),
                identity.id,
            ),
            config: config.events.clone(),
            clock: Arc::clone(&clock),
            shutdown: shutdown.clone(),
            activity,
        };
        event_log_worker.start().map_err(failed)?;
        let collector = Arc::new(BackendCollector::new(
            &replicator,
            Arc::clone(&checkpointer),
            dir.join("collect"),
            identity.id,
        ));
        let evictor = Arc::new(Evictor::new(&replicator, Arc::clone(&store)));
        let volume = Self {
            dir: dir.to_owned(),
            identity,
            hooks: Arc::new(ActiveHooks::new(config.hooks.clone())),
            config,
            upkeep: Arc::new(RwLock::new(upkeep)),
            restore_points,
            schedule_log: ScheduleLog::open(dir),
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
            evictor,
            vfs,
            events,
            log,
            history: Arc::new(History::open(dir)),
            policy: RwLock::new(policy),
            policy_override: mode.policy_override.clone(),
            shutdown,
            is_served: mode.is_served,
            follower,
            updating: RwLock::default(),
            reads_shutdown,
            uses_spare_indexes: start.uses_spare_indexes(),
            folder_owner,
            lock,
        };
        volume.start_following(start.intent)?;
        if let Some(follower) = promoted {
            volume.complete_promotion(handover.is_none().then_some(&follower))?;
        }
        volume.checkpointer.await_reconciled(if slow {
            Duration::ZERO
        } else {
            RECONCILE_DEADLINE
        });
        if let Some(reason) = volume.registry.fence_reason() {
            if handover.is_some() {
                volume.quiesce();
                volume.retire();
            } else {
                volume.close()?;
            }
            return Err(Failure::new(
                ErrorCode::Busy,
                format!("cannot take ownership of the volume: {reason}"),
            ));
        }
        if start.intent.writes() && !mode.read_only && handover.is_none() {
            RecoveryWorker::new(&volume)
                .attempt(&|file| volume.vfs.unlink(file.parent, &file.name).map_err(failed));
        }
        if !mode.read_only
            && !is_standby
            && let Err(error) = volume.clear_spool()
        {
            tracing::warn!(%error, "cannot clean up after an export or import; the next mount retries");
        }
        Ok(volume)
    }
}

/// Updates the replica records for the local store's role. Returns `true` if the role changed.
///
/// All local replica records are removed before a cache evicts anything. After a crash, the next
/// open repeats this step.
fn apply_store_role(namespace: &Namespace, cache: bool, events: &Events) -> Result<bool, Failure> {
    if namespace.is_cache_noted().map_err(failed)? == cache {
        return Ok(false);
    }
    if cache {
        namespace.forget_backend(&BackendId::local()).map_err(failed)?;
    }
    let detail = if cache {
        "now a cache; local data no longer counts as a copy"
    } else {
        "a replica again; missing data will be downloaded"
    };
    events.emit_at(EventKind::LocalRole, &BackendId::local(), "store", detail);
    Ok(true)
}

/// Adds an unverified local replica record for each pin whose root block is in the former cache.
///
/// The cache may hold a complete copy, possibly the only one. The record counts only after
/// verification.
fn record_cached_replicas(
    namespace: &Namespace,
    store: &LocalStore,
    at: Timestamp,
) -> Result<(), Failure> {
    let updated = namespace.update_all_contents(&mut |root, record, _| {
        let known = record.copies.iter().any(|copy| copy.backend.is_local());
        if record.refs > 0 && !known && store.contains(root).unwrap_or(true) {
            let (backend, method) = (BackendId::local(), VerifyMethod::None);
            record.copies.push(CopyRecord { backend, state: CopyState::Lost, at, method });
        }
    });
    updated.map(drop).map_err(failed)
}

/// Returns the local store's failure domain, which is its device.
fn local_domain(dir: &Path) -> Result<String, Failure> {
    let device = std::fs::metadata(dir).map_err(failed)?.dev();
    Ok(format!("device:{}:{}", rustix::fs::major(device), rustix::fs::minor(device)))
}
