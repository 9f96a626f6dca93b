//! Creates, opens and closes a volume.

use std::collections::BTreeMap;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;

use super::folder_check::{check_folder, unsupported};
use super::identity::{Identity, Lock};
use super::settings;
use super::settings::{mark, mount_rule};
use super::startup::{Attached, StartOptions, Started, Startup, unusable};
use super::workers::event_log::Keeper;
use super::{aliases, rebuild, recovery};
use crate::backends::{Backend, BackendError, BackendSpec, ErrorKind, open_in, refuse_overlap};
use crate::config::{Config, LocalChange, LocalRole, MemoryPlan, Settings, TEMPLATE, Upkeep};
use crate::content::Profile;
use crate::metadata::{
    CopyRecord, CopyState, EventKind, EventLog, History, Namespace, PathFinder, VerifyMethod,
};
use crate::protocol::failure::{ErrorCode, Failure, failed, usage};
use crate::replication::machine::MachineOptions;
use crate::replication::{
    BackendCollector, Checkpointer, CheckpointerOptions, EventFiles, Events, Evictor, Policy,
    Progress, Recovered, Registry, Replicator, ReplicatorOptions, Session,
};
use crate::runtime::{Bridge, Clock, Shutdown, SystemClock, failpoint, within};
use crate::store::{LocalStore, StoreOptions};
use crate::types::{AccessTimes, BackendId, Ino, Timestamp, VolumeId, WriterId};
use crate::vfs::{CommitIntervals, EngineIndex, Vfs, VfsOptions, VfsParts};

/// How long opening a volume waits for its backends to be claimed and compared.
pub(crate) const RECONCILE_DEADLINE: Duration = Duration::from_secs(10);
/// A backend that does not open in this time is opened by a probe later.
const OPEN_DEADLINE: Duration = Duration::from_secs(5);
/// How long a volume that is closed waits for its last checkpoint to reach the
/// backends; the next opening goes on with it.
const LAST_CHECKPOINT: Duration = Duration::from_secs(5);
/// Folder of a volume for what is known of places with packs: a cache.
pub(crate) const PLACES: &str = "places";

/// How a volume is opened.
#[derive(Debug, Clone, Default)]
pub struct VolumeMode {
    /// No changes of files.
    pub read_only: bool,
    /// Of what a read moves the time of access.
    pub access_times: AccessTimes,
    /// Replaces parts of the stored policy, for this opening only.
    pub policy_override: String,
    /// Where it will be mounted, to refuse overlaps.
    pub mountpoint: Option<PathBuf>,
    /// A daemon opens it that others ask, mounted or not.
    pub is_served: bool,
}

/// What a new volume starts with.
#[derive(Debug, Clone)]
pub struct CreateOptions {
    /// URLs of backends.
    pub backends: Vec<String>,
    /// The policy.
    pub policy: Policy,
    /// The profile.
    pub profile: Profile,
    /// What the local store is.
    pub local: LocalChange,
}

/// What a recovery needs.
#[derive(Debug, Clone)]
pub struct RecoverOptions {
    /// URL of the backend that has everything.
    pub from: String,
    /// Which volume, when several lie there.
    pub volume_id: Option<VolumeId>,
    /// What the local store is.
    pub local: LocalChange,
}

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
    is_served: bool,
    lock: Lock,
}

/// Reads backend URLs; each gets an id of its own.
pub(crate) fn parse_backends(
    urls: &[String],
    existing: &[BackendSpec],
) -> Result<Vec<BackendSpec>, Failure> {
    let mut specs = existing.to_vec();
    for url in urls {
        let taken: Vec<_> = specs.iter().map(|spec| spec.id.clone()).collect();
        let spec = BackendSpec::parse(url, &taken).map_err(usage)?;
        if !specs.iter().any(|known| known.url == spec.url) {
            specs.push(spec);
        }
    }
    Ok(specs)
}

impl Volume {
    /// Makes a volume: its folder, identity, settings, and its backends' places.
    ///
    /// # Errors
    /// `Usage` for a folder with other things in it, a bad URL, an overlap.
    pub fn create(dir: &Path, options: &CreateOptions) -> Result<Identity, Failure> {
        prepare_folder(dir)?;
        let specs = parse_backends(&options.backends, &[])?;
        check_local(&options.local, LocalRole::Replica, specs.len())?;
        let bridge = Bridge::start(1).map_err(failed)?;
        let mut distinct: Vec<(BackendSpec, Arc<dyn Backend>)> = Vec::new();
        for spec in specs {
            let backend = reach(&spec, dir, None, true)?;
            let backend = backend.map_err(|e| failed(format!("backend {}: {e}", spec.id)))?;
            let is_alias = |(known, opened): &(BackendSpec, Arc<dyn Backend>)| {
                aliases::is_alias((known, opened), (&spec, &backend), &bridge) != Some(false)
            };
            match distinct.iter().find(|known| is_alias(known)) {
                Some((known, _)) => {
                    tracing::warn!("{} is the same backend as {}", spec.url, known.url);
                }
                None => distinct.push((spec, backend)),
            }
        }
        let specs: Vec<BackendSpec> = distinct.into_iter().map(|(spec, _)| spec).collect();
        let identity =
            Identity::new(VolumeId::random(), options.profile.name.to_owned(), SystemClock.now());
        write_settings(dir, &specs, &options.policy, &BTreeMap::new())?;
        Config::set_local(dir, &options.local).map_err(failed)?;
        identity.store(dir)?;
        Ok(identity)
    }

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
        let identity = Identity::load(dir)?;
        let lock = Lock::take(dir)?;
        rebuild::finish(dir)?;
        let (config, _) = Config::load(dir).map_err(usage)?;
        let memory = MemoryPlan::of(&config).map_err(usage)?;
        // Checked before the volume is taken from another owner.
        config.policy().overridden_by(&mode.policy_override).map_err(usage)?;
        let profile: Profile = identity.profile.parse().map_err(failed)?;
        let bridge = Bridge::start(2).map_err(failed)?;
        let clock: Arc<dyn Clock> = Arc::new(SystemClock);
        let shutdown = Shutdown::default();
        let identity = identity.upgrade(dir)?;
        let grace = settings::grace(&config.replication);
        let registry = Arc::new(Registry::new(local_domain(dir)?, grace, Arc::clone(&clock)));
        if !start.intent.writes() {
            registry.forbid_writes();
        }
        let startup = Startup {
            dir,
            identity: &identity,
            mode,
            options: start,
            memory: &memory,
            bridge: &bridge,
        };
        let Started { namespace, backends, session, slow } = startup.run(&config, &registry)?;
        let (Settings { config, commit }, _) = Settings::load(dir).map_err(usage)?;
        let policy = config.policy();
        let mount_policy = policy.overridden_by(&mode.policy_override).map_err(usage)?;
        let engine = Arc::clone(namespace.engine());
        // The store cuts what the index does not name: that must not come back.
        engine.persist().map_err(failed)?;
        let log = EventLog::open(&dir.join("events"), Arc::clone(&namespace)).map_err(failed)?;
        let (log, activity) = (Arc::new(log), registry.activity().clone());
        let events =
            Events::with_activity(Arc::clone(&namespace), Arc::clone(&clock), activity.clone());
        let events = events.map_err(|e| unusable(dir, &e))?;
        let cache = config.store.role == LocalRole::Cache;
        // While records may still say that all is here, nothing goes.
        let evicts = cache && (!mode.read_only || namespace.is_cache_noted().map_err(failed)?);
        let options = StoreOptions {
            pack_bytes: config.store.pack_bytes.0,
            cache_bytes: memory.node_cache,
            verified_entries: memory.verified_entries(),
            budget: evicts.then_some(config.store.cache_bytes.0),
            ..StoreOptions::default()
        };
        let index = Arc::new(EngineIndex { engine });
        let store = Arc::new(LocalStore::open(&dir.join("store"), index, options).map_err(failed)?);
        let upkeep = config.upkeep();
        let mut machine = MachineOptions { seed: fastrand::u64(..), ..MachineOptions::default() };
        settings::tell(&upkeep, &mut machine).map_err(usage)?;
        let paused = namespace.is_queue_paused().map_err(failed)?;
        registry.fleet().write().set_paused(None, paused);
        registry.fleet().write().set_local_cache(cache);
        registry.fleet().write().set_newest_proofs(namespace.stats().newest);
        let new_role = !mode.read_only && take_role(&namespace, cache, &events)?;
        let call_deadline = Duration::from_secs(config.replication.call_deadline_s);
        for Attached { spec, record, opened } in backends {
            registry.add(spec, record, opened);
        }
        let definitions = config.policies.clone();
        let level_deadline = Duration::from_secs(config.replication.level_deadline_s);
        super::spending::resume(&namespace, &registry);
        let replicator = Replicator::start(
            Arc::clone(&namespace),
            Arc::clone(&store),
            Arc::clone(&registry),
            bridge.clone(),
            Arc::clone(&clock),
            shutdown.clone(),
            ReplicatorOptions {
                call_deadline,
                level_deadline,
                sending_bytes: memory.sending as usize,
                ahead_bytes: memory.ahead,
                events: events.clone(),
                places_dir: Some(dir.join(PLACES)),
                machine,
                ..ReplicatorOptions::default()
            },
        )
        .map_err(failed)?;
        replicator.policies().define(&policy, &definitions).map_err(usage)?;
        if new_role {
            if !cache {
                look_here(&namespace, &store, clock.now())?;
            }
            // What counts is another number now, and what lacks is queued.
            replicator.replan().map_err(failed)?;
            namespace.note_cache(cache).map_err(failed)?;
        }
        let mark = mark(&policy, &definitions);
        if !mode.read_only && namespace.noted_policies().map_err(failed)? != Some(mark) {
            // Changed by hand, or of a version that kept no numbers.
            namespace.request_walk(Ino::ROOT).map_err(failed)?;
            namespace.note_policies(mark).map_err(failed)?;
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
        let intervals =
            CommitIntervals { local: commit.interval(), replication: commit.replicate_open() };
        vfs.start_commit_timer(intervals).map_err(failed)?;
        let keeper = Keeper {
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
        keeper.start().map_err(failed)?;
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
            config,
            upkeep: Arc::new(RwLock::new(upkeep)),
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
            lock,
        };
        volume.checkpointer.await_reconciled(if slow {
            Duration::ZERO
        } else {
            RECONCILE_DEADLINE
        });
        if let Some(reason) = volume.registry.fence_reason() {
            volume.close()?;
            return Err(Failure::new(ErrorCode::Busy, format!("cannot own the volume: {reason}")));
        }
        if !mode.read_only
            && let Err(error) = volume.clear_spool()
        {
            tracing::warn!(%error, "what an export or import left is still there; the next mount tries again");
        }
        Ok(volume)
    }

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
    pub(crate) fn say_ending(&self) {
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

    /// Commits everything and waits for the queue; false when some is left.
    ///
    /// # Errors
    /// Of committing.
    pub fn drain(
        &self,
        deadline: Option<Duration>,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<bool, Failure> {
        self.vfs.commit_all().map_err(failed)?;
        Ok(self.replicator.drain(deadline, progress))
    }

    /// Commits, writes a last checkpoint, and stops. What is pending stays in
    /// the durable queue; the next opening goes on with it.
    ///
    /// # Errors
    /// Of the last commit or checkpoint; the volume is closed all the same.
    pub fn close(self) -> Result<(), Failure> {
        let committed = self.vfs.close();
        failpoint::reach("daemon.end.committed");
        self.events.flush();
        let written = self.checkpointer.checkpoint_within(false, LAST_CHECKPOINT);
        failpoint::reach("daemon.end.checkpointed");
        super::spending::keep(
            &self.namespace,
            &self.registry,
            &mut super::spending::Spending::new(),
        );
        super::workers::metrics_history::save(&self.history);
        if let Err(error) = self.namespace.save_coverage() {
            tracing::warn!(%error, "cannot save the file counters; the next mount recounts them");
        }
        let persisted = self.namespace.engine().persist();
        failpoint::reach("daemon.end.persisted");
        self.shutdown.trigger();
        self.replicator.stop();
        let released = self.checkpointer.release();
        self.stop();
        committed.map_err(failed)?;
        written.map_err(failed)?;
        released.map_err(failed)?;
        persisted.map_err(failed)
    }

    /// Ends the background threads and closes the files. Commits nothing.
    pub(crate) fn stop(self) {
        self.vfs.stop_commit_timer();
        self.shutdown.trigger();
        self.events.hurry();
        let Self {
            namespace,
            store,
            registry,
            replicator,
            checkpointer,
            collector,
            evictor,
            vfs,
            paths,
            events,
            log,
            ..
        } = self;
        replicator.stop();
        checkpointer.retire();
        drop((vfs, collector, evictor, replicator, checkpointer, registry, store, events, log));
        drop(paths);
        // The background threads end; then the engine's files are free again.
        let pause = Shutdown::default();
        for _ in 0..200 {
            if Arc::strong_count(&namespace) == 1 || pause.wait(Duration::from_millis(25)) {
                break;
            }
        }
        drop(namespace);
    }

    /// Makes a volume from the newest complete checkpoint on a backend and on the others that it
    /// names. Writes to none of them, so it does not disturb a running owner.
    ///
    /// # Errors
    /// `Usage` for an occupied folder; `NotFound` when there is no complete
    /// checkpoint.
    pub fn recover(dir: &Path, options: &RecoverOptions) -> Result<Recovered, Failure> {
        recovery::recover(dir, options).map(|recovery| recovery.recovered)
    }
}

/// Creates the folder of a new volume, or checks that it is empty.
pub(crate) fn prepare_folder(dir: &Path) -> Result<(), Failure> {
    if Identity::exists(dir) {
        let text = format!("{} is a cairn volume already", dir.display());
        return Err(Failure::new(ErrorCode::Usage, text));
    }
    let io = |e| failed(format!("{}: {e}", dir.display()));
    std::fs::create_dir_all(dir).map_err(io)?;
    let occupied = std::fs::read_dir(dir).map_err(failed)?.filter_map(Result::ok).any(|entry| {
        // What an earlier try that failed may have left.
        !matches!(
            entry.file_name().to_str(),
            Some("lock" | "cairn.toml" | "daemon.log" | "lost+found")
        )
    });
    if occupied {
        let text = format!("{} has other files in it: name an empty or new folder", dir.display());
        return Err(Failure::new(ErrorCode::Usage, text));
    }
    // It holds every file's bytes, whatever the modes inside of the mount say.
    let restricted = std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o700));
    let mode = std::fs::metadata(dir).map_err(io)?.permissions().mode();
    match restricted {
        _ if mode.trailing_zeros() >= 6 => {}
        Ok(()) => tracing::warn!(
            "the filesystem of {} ignores chmod: other users may be able to read every file of the volume",
            dir.display()
        ),
        Err(error) if owns(dir) => return Err(unsupported(dir, "private folders (chmod)", error)),
        Err(error) => {
            return Err(failed(format!("cannot make {} private: {error}", dir.display())));
        }
    }
    // Commands that open the volume without a mount may still work there.
    if let Err(failure) = check_folder(dir) {
        tracing::warn!("this volume will not mount: {failure}");
    }
    Ok(())
}

fn owns(dir: &Path) -> bool {
    let user = rustix::process::geteuid();
    user.is_root() || std::fs::metadata(dir).is_ok_and(|found| found.uid() == user.as_raw())
}

pub(crate) fn write_settings(
    dir: &Path,
    specs: &[BackendSpec],
    policy: &Policy,
    definitions: &BTreeMap<String, String>,
) -> Result<(), Failure> {
    std::fs::write(Config::path(dir), TEMPLATE).map_err(failed)?;
    Config::set_policy(dir, policy).map_err(failed)?;
    for (name, text) in definitions {
        Config::set_definition(dir, name, Some(text)).map_err(failed)?;
    }
    Config::set_backends(dir, specs).map_err(failed)
}

/// Opens a backend that does not overlap the volume. The outer error is that of
/// an overlap, or of the path; the inner one says that it is not in reach now, as
/// one whose disk hangs.
///
/// # Errors
/// `Usage` for an overlap.
pub(crate) fn reach(
    spec: &BackendSpec,
    volume: &Path,
    mountpoint: Option<&Path>,
    create: bool,
) -> Result<Result<Arc<dyn Backend>, BackendError>, Failure> {
    let (wanted, volume) = (spec.clone(), volume.to_owned());
    let mountpoint = mountpoint.map(Path::to_owned);
    let work = move || {
        if let Some(path) = wanted.path() {
            match refuse_overlap(&path, &volume, mountpoint.as_deref()) {
                // A dead disk says nothing, and must not be in the way of the others.
                Err(error) if error.kind == ErrorKind::Unavailable && !create => {
                    return Ok(Err(error));
                }
                refused => refused.map_err(usage)?,
            }
        }
        Ok(open_in(&wanted, create, Some(&volume.join(PLACES))))
    };
    within(OPEN_DEADLINE, work).map_err(failed)?.unwrap_or_else(|| {
        let text = format!("no answer within {OPEN_DEADLINE:?}: does its disk hang?");
        Ok(Err(BackendError::new(ErrorKind::Timeout, text)))
    })
}

/// Whether the local store may become what is asked for. Without a backend nothing
/// could ever leave a cache, and no write be acknowledged.
///
/// # Errors
/// `Usage`, with what to do.
pub(crate) fn check_local(
    change: &LocalChange,
    now: LocalRole,
    backends: usize,
) -> Result<(), Failure> {
    let role = change.check(now).map_err(usage)?;
    if role == LocalRole::Cache && change.role.is_some() && backends == 0 {
        return Err(usage(
            "a cache keeps what backends have, and this volume has none: name one (--backend URL), or leave the local store a replica",
        ));
    }
    Ok(())
}

/// Brings the records in line with what the local store is now; true when it was
/// something else. Before a cache lets go of anything no record says that it is here;
/// a crash amid this repeats it.
fn take_role(namespace: &Namespace, cache: bool, events: &Events) -> Result<bool, Failure> {
    if namespace.is_cache_noted().map_err(failed)? == cache {
        return Ok(false);
    }
    if cache {
        namespace.forget_backend(&BackendId::local()).map_err(failed)?;
    }
    let detail = if cache {
        "a cache now: what lies there is no copy"
    } else {
        "a replica again: what is not there is brought"
    };
    events.emit_at(EventKind::LocalRole, &BackendId::local(), "store", detail);
    Ok(true)
}

/// After a cache some contents are all here, perhaps nowhere else: each whose root is
/// here has a copy that is to be looked at before it counts.
fn look_here(namespace: &Namespace, store: &LocalStore, at: Timestamp) -> Result<(), Failure> {
    let looked = namespace.update_all_contents(&mut |root, record, _| {
        let known = record.copies.iter().any(|copy| copy.backend.is_local());
        if record.refs > 0 && !known && store.contains(root).unwrap_or(true) {
            let (backend, method) = (BackendId::local(), VerifyMethod::None);
            record.copies.push(CopyRecord { backend, state: CopyState::Lost, at, method });
        }
    });
    looked.map(drop).map_err(failed)
}

/// The local store's failure domain: its device.
fn local_domain(dir: &Path) -> Result<String, Failure> {
    let device = std::fs::metadata(dir).map_err(failed)?.dev();
    Ok(format!("device:{}:{}", rustix::fs::major(device), rustix::fs::minor(device)))
}

/// What somebody did; it is in the tree when this returns.
pub(crate) fn event(volume: &Volume, kind: EventKind, subject: &str, detail: &str) {
    volume.events.emit(kind, subject, detail);
    volume.events.flush();
}
