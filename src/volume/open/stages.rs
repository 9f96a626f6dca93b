//! Starts the components of a volume that lie above the metadata: the local store, replication, the
//! checkpointer, the filesystem and the event log. Each stage takes the results of earlier ones.
//!
//! The stages also translate the settings and the memory plan into each component's options, and
//! apply the changes that were made to the settings while the volume was closed.
//!
//! The local store has one of two *roles*. As a replica it holds every file and counts as a copy.
//! As a cache it may evict data, and does not count. This is unrelated to the session's [`Role`],
//! which says whether it writes the volume or follows another machine.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_base::content::Profile;
use cairnfs_base::runtime::{Bridge, Clock, Shutdown};
use cairnfs_base::types::error::{Result, failed, usage};
use cairnfs_base::types::{BackendId, Ino, Timestamp, WriterId};
use cairnfs_metadata::{CopyRecord, CopyState, EventKind, EventLog, Namespace, VerifyMethod};
use cairnfs_replication::machine::MachineOptions;
use cairnfs_replication::{
    BackendCollector, Checkpointer, CheckpointerOptions, CheckpointerRuntime, EventFiles, Events,
    Evictor, Registry, Replicator, ReplicatorOptions, Session, WholePoints,
};
use cairnfs_store::{LocalStore, StoreOptions, space_reserve};
use cairnfs_vfs::{CommitIntervals, EngineIndex, Vfs, VfsOptions, VfsParts};

use super::role::Role;
use crate::backend::connect::PACK_INDEX_DIR;
use crate::backend::disks::DiskWatcher;
use crate::backend::spending;
use crate::config::{Config, LocalRole, MemoryPlan, Settings};
use crate::identity::Identity;
use crate::options::VolumeMode;
use crate::settings;
use crate::settings::{mount_rule, policy_fingerprint};
use crate::startup::{Attached, Handover};
use crate::workers::event_log::EventLogWorker;

/// The inputs that all stages share.
pub(super) struct Stages<'s> {
    pub dir: &'s Path,
    pub identity: &'s Identity,
    pub settings: &'s Settings,
    pub memory: &'s MemoryPlan,
    pub role: &'s Role,
    pub mode: &'s VolumeMode,
    pub bridge: &'s Bridge,
    pub clock: &'s Arc<dyn Clock>,
    pub namespace: &'s Arc<Namespace>,
    pub registry: &'s Arc<Registry>,
    pub events: &'s Events,
    pub shutdown: &'s Shutdown,
}

/// The running components that the stages produce.
pub(super) struct Components {
    pub store: Arc<LocalStore>,
    pub replicator: Arc<Replicator>,
    pub checkpointer: Arc<Checkpointer>,
    pub vfs: Arc<Vfs>,
    pub collector: Arc<BackendCollector>,
    pub evictor: Arc<Evictor>,
    pub whole_points: Arc<WholePoints>,
}

impl Stages<'_> {
    /// Runs all stages in order. The replicator's threads run until `reads_shutdown` is triggered.
    pub fn start(
        &self,
        handover: Option<&Handover>,
        backends: Vec<Attached>,
        session: Session,
        profile: Profile,
        reads_shutdown: &Shutdown,
        log: &Arc<EventLog>,
    ) -> Result<Components> {
        let store = self.open_store(handover)?;
        let replicator = self.start_replicator(&store, backends, reads_shutdown)?;
        let checkpointer = self.start_checkpointer(session)?;
        let vfs = self.open_filesystem(profile, &store, &replicator, &checkpointer)?;
        self.start_event_log(log)?;

        let collector = Arc::new(BackendCollector::new(
            &replicator,
            Arc::clone(&checkpointer),
            self.dir.join("collect"),
            self.identity.id,
        ));
        let evictor = Arc::new(Evictor::new(&replicator, Arc::clone(&store)));
        let whole_points =
            Arc::new(WholePoints::new(&replicator, Arc::clone(&checkpointer), Arc::clone(&store)));
        Ok(Components { store, replicator, checkpointer, vfs, collector, evictor, whole_points })
    }

    /// Returns whether this session may turn a replica into a cache, or back.
    fn may_change_store_role(&self) -> bool {
        !self.mode.read_only || self.role.follower().is_some()
    }

    /// Opens the local block store, or takes over that of the previous session.
    fn open_store(&self, handover: Option<&Handover>) -> Result<Arc<LocalStore>> {
        let config = &self.settings.config;
        let is_cache = config.store.role == LocalRole::Cache;
        // Do not evict while replica records may still claim a complete local copy. They are gone
        // if the store is already recorded as a cache, or if this session changes its role.
        let evicts =
            is_cache && (self.may_change_store_role() || self.namespace.is_cache_noted()?);
        let options = StoreOptions {
            pack_bytes: config.store.pack_bytes.into(),
            cache_bytes: self.memory.node_cache,
            verified_entries: self.memory.verified_entries(),
            budget: evicts.then_some(config.store.cache_bytes.into()),
            ..StoreOptions::default()
        };

        let index = Arc::new(EngineIndex { engine: Arc::clone(self.namespace.engine()) });
        let store = match handover {
            Some(handover) => Arc::clone(&handover.store),
            None => Arc::new(LocalStore::open(&self.dir.join("store"), index, options)?),
        };
        if self.mode.is_served && !self.mode.read_only {
            // Set disk space aside, so that files can still be deleted on a full disk.
            space_reserve(store.root()).claim();
        }
        Ok(store)
    }

    /// Registers the backends, defines the policies and starts the replication threads.
    fn start_replicator(
        &self,
        store: &Arc<LocalStore>,
        backends: Vec<Attached>,
        reads_shutdown: &Shutdown,
    ) -> Result<Arc<Replicator>> {
        let config = &self.settings.config;
        let policy = config.policy();
        let is_cache = config.store.role == LocalRole::Cache;
        let runtime_settings = config.runtime_settings();
        let mut machine = MachineOptions { seed: fastrand::u64(..), ..MachineOptions::default() };
        settings::apply_to_machine(&runtime_settings, &mut machine).map_err(usage)?;

        self.restore_backend_table(is_cache)?;
        let has_store_role_changed = self.may_change_store_role()
            && apply_store_role(self.namespace, is_cache, self.events)?;
        let call_deadline = Duration::from_secs(config.replication.call_deadline_s);
        for Attached { spec, record, opened } in backends {
            self.registry.add(spec, record, opened);
        }

        DiskWatcher::new(self.dir, self.registry).update(policy.target.into());
        cairnfs_base::runtime::buffers::set_limit(self.memory.pooled());
        let definitions = config.policies.clone();
        let level_deadline = Duration::from_secs(config.replication.level_deadline_s);
        // Restore what the previous sessions have spent on each backend.
        spending::resume(self.namespace, self.registry);

        let replicator = Replicator::new(
            Arc::clone(self.namespace),
            Arc::clone(store),
            Arc::clone(self.registry),
            self.bridge.clone(),
            Arc::clone(self.clock),
            ReplicatorOptions {
                call_deadline,
                level_deadline,
                sending_bytes: self.memory.sending as usize,
                ahead_bytes: self.memory.ahead,
                events: self.events.clone(),
                places_dir: Some(self.dir.join(PACK_INDEX_DIR)),
                machine,
                ..ReplicatorOptions::default()
            },
        )?;

        replicator.policies().define(&policy, &definitions).map_err(usage)?;
        let fingerprint = policy_fingerprint(&policy, &definitions);
        self.refuse_removed_definitions(&replicator, fingerprint)?;
        replicator.machine().load_placement()?;
        replicator.start_threads(reads_shutdown.clone())?;

        if has_store_role_changed {
            self.complete_store_role_change(&replicator, store, is_cache)?;
        }
        self.apply_changed_policies(fingerprint)?;
        Ok(replicator)
    }

    /// Gives the backend table the state that the previous session has stored.
    fn restore_backend_table(&self, is_cache: bool) -> Result<()> {
        let paused = self.namespace.is_queue_paused()?;
        let table = self.registry.backend_table();
        table.write().set_paused(None, paused);
        table.write().set_local_cache(is_cache);
        table.write().set_latest_verifications(self.namespace.stats().newest);
        if !self.registry.is_passive() {
            // Check a backend as a whole when it returns after the grace period. A passive session
            // leaves the backends to the leader.
            table.write().enable_return_checks();
        }
        Ok(())
    }

    /// Completes what [`apply_store_role`] has begun. The new role is recorded last, so that the
    /// next open repeats the change after a crash.
    fn complete_store_role_change(
        &self,
        replicator: &Replicator,
        store: &LocalStore,
        is_cache: bool,
    ) -> Result<()> {
        if !is_cache {
            record_cached_replicas(self.namespace, store, self.clock.now())?;
        }
        // The role change alters the replica counts, so queue the missing replicas.
        if self.role.follower().is_none() {
            replicator.replan()?;
        }
        self.namespace.note_cache(is_cache).map_err(failed)
    }

    /// Fails if an edit of `cairn.toml` has left a path's rule without its named policy, because the
    /// path would lose the copies that only this policy keeps. A cluster's node is exempt: it gets
    /// its policies from the leader, and must be able to take over.
    fn refuse_removed_definitions(&self, replicator: &Replicator, fingerprint: u64) -> Result<()> {
        let is_sole_writer = self.role.is_writer() && self.registry.term().get().is_none();
        let noted = self.namespace.noted_policies()?;
        if !is_sole_writer || noted.is_none_or(|noted| noted == fingerprint) {
            return Ok(());
        }

        for name in replicator.policies().undefined() {
            if let Some(paths) = replicator.paths_using_policy(&name)? {
                let file = Config::path(self.dir);
                let problem = format!(
                    "{} lacks the policy `{name}`, which is used by {paths}",
                    file.display()
                );
                return Err(usage(problem).with_hint(
                    "put it back under [policies]; `cairn policy rm` removes it once it is unused",
                ));
            }
        }
        Ok(())
    }

    /// Requests a background walk of the tree that applies the policies to all files, unless the
    /// stored fingerprint shows that they are unchanged.
    fn apply_changed_policies(&self, fingerprint: u64) -> Result<()> {
        if !self.mode.read_only && self.namespace.noted_policies()? != Some(fingerprint) {
            // The policies were edited in the file, or an older version stored no fingerprint.
            self.namespace.request_walk(Ino::ROOT)?;
            self.namespace.note_policies(fingerprint)?;
        }
        Ok(())
    }

    fn start_checkpointer(&self, session: Session) -> Result<Arc<Checkpointer>> {
        let config = &self.settings.config;
        // An elected leader already has the id of its session. Any other session draws a new one.
        let writer = match self.registry.term().get() {
            Some(term) => term.session,
            None => WriterId::random(),
        };
        Checkpointer::start_session(
            Arc::clone(self.namespace),
            Arc::clone(self.registry),
            config.policy(),
            CheckpointerRuntime {
                bridge: self.bridge.clone(),
                clock: Arc::clone(self.clock),
                shutdown: self.shutdown.clone(),
            },
            CheckpointerOptions {
                dir: self.dir.join("checkpoints"),
                volume: self.identity.id,
                writer,
                profile: self.identity.profile.clone(),
                delta_interval: Duration::from_secs(config.checkpoint.delta_interval_s.max(1)),
                base_interval: Duration::from_secs(config.checkpoint.base_interval_s.max(1)),
                base_bytes: config.checkpoint.base_bytes.into(),
                max_deltas: config.checkpoint.max_deltas as usize,
                level_deadline: Duration::from_secs(config.replication.level_deadline_s),
                definitions: config.policies.clone(),
            },
            Session { events: self.events.clone(), ..session },
        )
        .map_err(failed)
    }

    /// Opens the filesystem, and starts its commit timer and, for a writer, its *sealer*: the
    /// thread that turns changes which are only in the journal into blocks.
    fn open_filesystem(
        &self,
        profile: Profile,
        store: &Arc<LocalStore>,
        replicator: &Arc<Replicator>,
        checkpointer: &Arc<Checkpointer>,
    ) -> Result<Arc<Vfs>> {
        let Settings { config, commit, .. } = self.settings;
        let vfs = Vfs::open(VfsParts {
            namespace: Arc::clone(self.namespace),
            store: Arc::clone(store),
            replicator: Arc::clone(replicator),
            checkpointer: Arc::clone(checkpointer),
            clock: Arc::clone(self.clock),
            options: VfsOptions {
                profile,
                policy: config.policy().overridden_by(&self.mode.policy_override).map_err(usage)?,
                mount_rule: mount_rule(&self.mode.policy_override),
                read_only: self.mode.read_only,
                access_times: self.mode.access_times,
                dirty_bytes: self.memory.dirty,
                memory_file_bytes: config.mount.memory_file_bytes.into(),
                hash_threads: config.mount.hash_threads as usize,
                commit_bytes: self.memory.commits,
                held_bytes: self.memory.held(),
                cached_rows: self.memory.cached_rows(),
                cached_directories: self.memory.cached_directories(),
                volume_dir: std::os::unix::ffi::OsStrExt::as_bytes(self.dir.as_os_str()).to_vec(),
            },
        })?;

        // A frozen filesystem refuses changes.
        vfs.set_frozen(self.role.is_standby());

        // Only an elected leader serves the mounts of other nodes. They cannot resume their calls
        // after the changes of any other writer, so delete what was kept for them.
        let is_elected = replicator.registry().term().get().is_some();
        if self.role.is_writer() && !is_elected && !self.mode.read_only {
            vfs.forget_clients()?;
        }

        let intervals =
            CommitIntervals { local: commit.interval(), replication: commit.replicate_open() };
        vfs.start_commit_timer(intervals)?;
        if self.role.is_writer() {
            vfs.start_sealer(self.shutdown.clone())?;
        }
        Ok(vfs)
    }

    fn start_event_log(&self, log: &Arc<EventLog>) -> Result<()> {
        let event_log_worker = EventLogWorker {
            events: self.events.clone(),
            log: Arc::clone(log),
            files: EventFiles::new(
                Arc::clone(self.registry),
                self.bridge.clone(),
                self.shutdown.clone(),
                self.identity.id,
            ),
            config: self.settings.config.events.clone(),
            clock: Arc::clone(self.clock),
            shutdown: self.shutdown.clone(),
            activity: self.registry.activity().clone(),
        };
        event_log_worker.start().map_err(failed)
    }
}

/// Updates the replica records for the local store's role. Returns `true` if the role changed.
///
/// All local replica records are removed before a cache evicts anything. After a crash, the next
/// open repeats this step.
fn apply_store_role(namespace: &Namespace, is_cache: bool, events: &Events) -> Result<bool> {
    if namespace.is_cache_noted()? == is_cache {
        return Ok(false);
    }

    if is_cache {
        namespace.forget_backend(&BackendId::local())?;
    }

    let detail = if is_cache {
        "now a cache; local data no longer counts as a copy"
    } else {
        "a replica again; missing data will be downloaded"
    };
    events.emit_at(EventKind::LocalRole, &BackendId::local(), "store", detail);
    Ok(true)
}

/// Adds an unverified local replica record for each file content whose root block is in the former
/// cache.
///
/// The cache may hold a complete copy, possibly the only one. The record counts only after
/// verification.
fn record_cached_replicas(namespace: &Namespace, store: &LocalStore, at: Timestamp) -> Result<()> {
    let updated = namespace.update_all_contents(&mut |root, record, _| {
        let has_local_record = record.copies.iter().any(|copy| copy.backend.is_local());
        if record.refs > 0 && !has_local_record && store.contains(root).unwrap_or(true) {
            let backend = BackendId::local();
            let method = VerifyMethod::None;
            // As `Lost`, the copy does not count until it has been verified.
            record.copies.push(CopyRecord { backend, state: CopyState::Lost, at, method });
        }
    });
    updated.map(drop).map_err(failed)
}
