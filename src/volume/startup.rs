//! The steps that precede a volume's background work: opening its backends, acquiring ownership,
//! and fast-forwarding stale metadata.
//!
//! The backends may have changed while this folder was closed. A session therefore surveys them
//! first, reading their ownership records and newest checkpoints. A writer then takes ownership, so
//! that no other machine can go on writing. If the backends are ahead of this folder, its metadata
//! is rebuilt from their checkpoint.
//!
//! A follower's folder takes a separate path, on which a writing session *promotes* it to the
//! volume's writer.

mod alias_search;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_backends::encryption::key_store::KeyStore;
use cairnfs_backends::journal::vote::InSyncSet;
use cairnfs_backends::peer::members::node_of;
use cairnfs_backends::{
    Backend, BackendError, BackendSpec, Condition, ErrorKind, copy_indexes, wrap,
};
use cairnfs_base::runtime::{Bridge, Clock, SystemClock, in_parallel};
use cairnfs_base::types::error::{Error, ErrorCode, Result, busy, damaged, failed, usage};
use cairnfs_base::types::{BackendId, counted, printable};
use cairnfs_metadata::{
    BackendRecord, EmbeddedEngine, Engine, MetadataError, Namespace, Note, StagedChain,
};
use cairnfs_replication::voting::Election;
use cairnfs_replication::{
    BackendNote, Conflicts, Description, Events, Follower, Host, LocalHistory, OwnerRecord,
    Ownership, PATCH_FILE, Poll, Reading, Registry, Relation, ReplicationError, SavedPatches,
    Scope, Session, Survey, Takeover, TreeReader, Unsent, Version, alias_error,
    relation_to_backends,
};
use cairnfs_store::{LocalStore, Staging};
use cairnfs_vfs::Vfs;

use self::alias_search::{MarkerCheck, PossibleAlias, Unmerged, find_alias};
use super::backend::aliases;
use super::backend::connect::{OPEN_DEADLINE, PACK_INDEX_DIR, open_backend_within};
use super::conflicts;
use super::follow::election;
use super::follow::settings::adopt_settings;
use super::identity::{Identity, Lock};
use super::options::VolumeMode;
use super::rebuild::{self, OldTree, Outcome};
use super::schedule_log::ScheduleLog;
use super::settings::saved::SavedSettings;
use crate::config::{Config, MemoryPlan, Settings};

/// Timeout of the startup survey. Slower backends are compared in the background.
pub(super) const SURVEY_DEADLINE: Duration = Duration::from_secs(10);
/// Number of checkpoint sequence numbers that a new owner skips, so that an in-flight manifest of
/// the fenced owner cannot replace one of its own.
const TAKEOVER_GAP: u64 = 1000;

/// The kind of access that a session requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Intent {
    /// Own the volume, unless another owner is running.
    Own,
    /// Own the volume, and fence a running owner.
    TakeOver,
    /// Read the volume's newest state, and write to no backend.
    Follow,
    /// Read this folder's state as it is, and write to no backend.
    Inspect,
}

impl Intent {
    pub fn writes(self) -> bool {
        matches!(self, Self::Own | Self::TakeOver)
    }
}

/// The open parts of a volume folder, which a cluster's node passes to its next session.
#[derive(Clone)]
pub struct Handover {
    pub namespace: Arc<Namespace>,
    pub store: Arc<LocalStore>,
    pub lock: Arc<Lock>,
    /// The log of scheduled tasks. A task may outlast the session that has started it.
    pub schedule_log: Arc<ScheduleLog>,
    pub bridge: Bridge,
    /// Whether the old session uses the spare folder of pack indexes. Both sessions are open for a
    /// moment, so the next one uses the other folder.
    pub uses_spare_indexes: bool,
    pub following: Option<RunningFollower>,
}

/// The follower of a session that is being replaced.
#[derive(Clone)]
pub struct RunningFollower {
    pub follower: Arc<Follower>,
    /// The filesystem that serves the follower's tree until the next session does.
    pub vfs: Arc<Vfs>,
}

/// Options for a session of a cluster's node. One that does not write either follows, or is a
/// standby: it shows the tree that it wrote as the leader, and accepts no changes.
#[derive(Clone, Default)]
pub struct NodeOptions {
    /// The epoch in which the node was elected.
    pub epoch: Option<u64>,
    /// Lead even if some backends cannot be fenced.
    pub force: bool,
    pub handover: Option<Handover>,
    /// The newest in-sync set that the node knows.
    pub in_sync: Option<InSyncSet>,
    /// The backends that are opened in the background, so that the session does not wait for them.
    pub deferred: Vec<BackendId>,
}

/// Options for starting a session.
#[derive(Clone)]
pub struct StartOptions {
    pub intent: Intent,
    /// Replace the local tree with the other side of this conflict.
    pub switch_to: Option<String>,
    /// Complete a recovery that has loaded this version.
    pub recovered: Option<Version>,
    /// Receives warnings and progress for the user.
    pub notify: Arc<dyn Fn(&str) + Send + Sync>,
    pub node: Option<NodeOptions>,
}

impl StartOptions {
    /// Creates options that write notices to the log.
    pub fn new(intent: Intent) -> Self {
        let notify = Arc::new(|notice: &str| tracing::warn!("{notice}"));
        Self { intent, switch_to: None, recovered: None, notify, node: None }
    }

    /// Returns whether the new session uses the spare folder. See [`Handover::uses_spare_indexes`].
    pub(crate) fn uses_spare_indexes(&self) -> bool {
        self.handover().is_some_and(|old| !old.uses_spare_indexes)
    }

    pub fn handover(&self) -> Option<&Handover> {
        self.node.as_ref()?.handover.as_ref()
    }

    pub fn of(mode: &VolumeMode) -> Self {
        Self::new(if mode.read_only { Intent::Follow } else { Intent::Own })
    }
}

/// A configured backend, and the result of opening it.
pub(crate) struct Attached {
    pub spec: BackendSpec,
    pub record: BackendRecord,
    pub opened: Result<Arc<dyn Backend>, BackendError>,
}

/// A volume that is ready for its background work.
pub(crate) struct Started {
    pub namespace: Arc<Namespace>,
    pub backends: Vec<Attached>,
    pub session: Session,
    /// Whether some backend did not respond to the survey, or has delayed the takeover. The caller
    /// then does not wait a second time for the backends to be compared with this folder.
    pub slow: bool,
    /// Present if the folder was a follower's. If this session writes, following has just ended.
    pub follower: Option<Arc<Follower>>,
}

/// Returns the backends that were opened, by id.
fn opened_backends(backends: &[Attached]) -> Vec<(BackendId, Arc<dyn Backend>)> {
    let opened = |attached: &Attached| {
        Some((attached.spec.id.clone(), attached.opened.as_ref().ok()?.clone()))
    };
    backends.iter().filter_map(opened).collect()
}

/// The inputs of the startup sequence. The caller must hold the folder's lock.
pub(crate) struct Startup<'s> {
    pub dir: &'s Path,
    pub identity: &'s Identity,
    pub mode: &'s VolumeMode,
    pub options: &'s StartOptions,
    pub memory: &'s MemoryPlan,
    pub bridge: &'s Bridge,
    pub registry: &'s Arc<Registry>,
}

impl Startup<'_> {
    /// Runs the startup sequence. It may change `cairn.toml`, so reload the file afterwards.
    pub fn run(&self, config: &Config) -> Result<Started> {
        let mut namespace = match self.options.handover() {
            Some(handover) => Arc::clone(&handover.namespace),
            None => self.open_namespace()?,
        };
        if Follower::is_following(&namespace).map_err(|error| metadata_failure(self.dir, &error))? {
            return self.start_from_follower(config, namespace);
        }

        let checkpoints = self.dir.join("checkpoints");
        let history = self.load_history(&namespace, &checkpoints)?;

        let mut backends = self.attach_backends(&namespace)?;
        let mut session = self.new_session(config, &namespace)?;
        let reachable = opened_backends(&backends);
        if self.options.intent == Intent::Inspect {
            // Even a session that only inspects seals the files that a crash left open, so it needs
            // their patches.
            let survey = || Survey::run(self.identity.id, &reachable, self.bridge, SURVEY_DEADLINE);
            session.has_unread_journal =
                !self.fetch_staged_patches(&namespace, &history, backends.len(), survey)?;
            return Ok(Started { namespace, backends, session, slow: false, follower: None });
        }

        let mut survey = self.first_survey(&reachable);
        if self.options.intent.writes()
            && let Some(election) =
                self.take_ownership(&mut survey, &mut session, &namespace, &backends)?
        {
            // Only the voters in the in-sync set are known to have every acknowledged write.
            survey = survey.only(&election.sources());
        }

        let slow = survey.backends.len() < reachable.len();
        let conflicts = Conflicts::open(&Conflicts::folder(&checkpoints), &history)?;
        let is_staged = self.stage_rebuild(&namespace, &history, &conflicts, &mut survey)?;
        if is_staged {
            // Close the old metadata, install the staged one in its place, and open that.
            drop((namespace, backends, reachable, survey));
            rebuild::finish(self.dir)?;
            namespace = self.open_namespace()?;
            backends = self.attach_backends(&namespace)?;
        } else {
            self.fetch_patches(&namespace, &history, &mut survey, backends.len())?;
            session.has_unread_journal =
                !self.fetch_staged_patches(&namespace, &history, backends.len(), || survey)?;
        }

        Ok(Started { namespace, backends, session, slow, follower: None })
    }

    /// Builds new metadata beside the current one, if the session switches sides in a conflict or
    /// the backends are ahead. Returns whether it did. The caller installs the result.
    fn stage_rebuild(
        &self,
        namespace: &Namespace,
        history: &LocalHistory,
        conflicts: &Conflicts,
        survey: &mut Survey,
    ) -> Result<bool> {
        if let Some(id) = &self.options.switch_to {
            let conflict = conflicts::find(&conflicts.list(), Some(id))?;
            let old = OldTree { namespace, history };
            self.report_unsent(&rebuild::switch(self.dir, old, &conflict, survey)?);
            return Ok(true);
        }

        // The tree of a cluster's node is in use, so only a follower's updates may replace it.
        if self.options.node.is_some() {
            if relation_to_backends(namespace, history, survey)? != Relation::Known {
                return Err(busy(
                    "the backends have newer changes, which this node must load first",
                ));
            }
            return Ok(false);
        }

        self.stage_fast_forward(namespace, history, conflicts, survey)
    }

    /// Loads this folder's history. Metadata that is older than its own checkpoints is damaged.
    fn load_history(&self, namespace: &Namespace, checkpoints: &Path) -> Result<LocalHistory> {
        LocalHistory::load(namespace, checkpoints, self.identity.writer).map_err(
            |error| match error {
                ReplicationError::Behind { .. } => damaged(error.to_string()),
                ReplicationError::Metadata(error) => metadata_failure(self.dir, &error),
                other => failed(other),
            },
        )
    }

    fn is_elected(&self) -> bool {
        self.options.node.as_ref().is_some_and(|node| node.epoch.is_some())
    }

    /// Surveys the backends before ownership is taken. An elected node reads only their ownership
    /// records, because it reads the rest once it has fenced the previous leader.
    fn first_survey(&self, backends: &[(BackendId, Arc<dyn Backend>)]) -> Survey {
        let volume = self.identity.id;
        if self.is_elected() {
            Survey::run_until_silent(
                volume,
                backends,
                self.bridge,
                SURVEY_DEADLINE,
                Reading::Claims,
            )
        } else {
            Survey::run(volume, backends, self.bridge, SURVEY_DEADLINE)
        }
    }

    /// Starts a session on a follower's tree. One that writes makes it a writer's tree.
    fn start_from_follower(&self, config: &Config, namespace: Arc<Namespace>) -> Result<Started> {
        let writes = self.options.intent.writes();
        if writes && self.mode.mountpoint.is_none() {
            let problem = format!(
                "{} follows another machine's volume and cannot change it",
                self.dir.display()
            );
            return Err(usage(problem).with_hint("run this command where the volume is written"));
        }

        let running = self.options.handover().and_then(|handover| handover.following.as_ref());
        let running = running.filter(|running| !running.follower.is_finished());
        let follower = if let Some(running) = running {
            Arc::clone(&running.follower)
        } else {
            let checkpoints = self.dir.join("checkpoints");
            let opened = Follower::open(Arc::clone(&namespace), self.identity.id, &checkpoints);
            Arc::new(opened?)
        };

        let mut session = self.new_session(config, &namespace)?;
        let mut backends = self.attach_backends(&namespace)?;
        let start = Instant::now();
        if writes {
            let reader = running.map(|running| running.vfs.tree_reader());
            // A backend that the last checkpoint adds may hold still newer changes.
            while !self.promote(&follower, reader, &mut session, &namespace, &backends)? {
                backends = self.attach_backends(&namespace)?;
            }
        } else {
            self.registry.set_following();
        }

        let slow = self.is_elected() && start.elapsed() >= SURVEY_DEADLINE;
        Ok(Started { namespace, backends, session, slow, follower: Some(follower) })
    }

    /// Fences the previous writer, applies all that it left, and ends following.
    ///
    /// Returns `false`, still following, if those changes have added, removed or withheld a backend.
    /// The caller must then reopen the backends and try again.
    fn promote(
        &self,
        follower: &Follower,
        reader: Option<&dyn TreeReader>,
        session: &mut Session,
        namespace: &Namespace,
        backends: &[Attached],
    ) -> Result<bool> {
        debug_assert!(self.options.intent.writes(), "only a session that writes is promoted");
        let bridge = self.bridge;
        let mut survey = self.first_survey(&opened_backends(backends));
        let election = self.take_ownership(&mut survey, session, namespace, backends)?;
        let (sources, scope) = match &election {
            Some(election) => (survey.only(&election.sources()).opened(), Scope::InSync),
            None => (survey.opened(), Scope::Newer),
        };
        let poll =
            Poll { backends: &sources, scope, bridge, reader, is_final: true, failed: &|_, _| {} };
        let updated = follower.update(&poll);
        updated.map_err(|error| failed(format!("cannot load the newest changes: {error}")))?;

        let head = follower.progress().head.ok_or_else(|| failed("no backend has a checkpoint"))?;
        let ids: Vec<_> = survey.opened().into_iter().map(|(id, _)| id).collect();
        let specs = adopt_settings(self.dir, &head.manifest, &ids)?.backends;
        let is_attached = |spec: &BackendSpec| {
            let mut opened = backends.iter().map(|attached| &attached.spec);
            opened.any(|own| own.id == spec.id && own.is_withheld() == spec.is_withheld())
        };
        if specs.len() != backends.len() || !specs.iter().all(is_attached) {
            return Ok(false);
        }

        rebuild::note_backends(namespace, &specs, &survey, &head.manifest, &BTreeMap::new())?;
        if let Some(election) = &election {
            election::note_unsurveyed(namespace, &specs, election)?;
        }

        // Blocks that this folder marked for deletion in an earlier term get a new grace period.
        rebuild::remove_all(&self.dir.join("collect"))?;

        // If the previous writer waited for the in-sync set, it has never acknowledged data that
        // only the absent voters have, so that data may be rolled back.
        let absent_voters = match election {
            Some(election) if self.registry.voting.covers(head.manifest.writer) => {
                Some(election.absent())
            }
            _ => None,
        };
        let surveyed_all = ids.len() == specs.len();
        let rolled_back = follower.promote(&survey, surveyed_all, absent_voters.as_deref())?;

        let unsent = rolled_back.unsent;
        if rolled_back.has_undone_acknowledged {
            // The tree may now mix older and newer files. If so, keep the last consistent state.
            super::recovery::whole::hold_if_mixed(
                namespace,
                &survey,
                &unsent,
                rolled_back.has_undone_acknowledged,
            )?;
        }

        self.report_lost_changes(&unsent);
        Ok(true)
    }

    /// Tells the user how many files a promotion has rolled back or removed, if any.
    fn report_lost_changes(&self, unsent: &Unsent) {
        let lost = unsent.earlier.count + unsent.missing.count;
        if lost > 0 {
            let files = counted(lost, "file", "files");
            (self.options.notify)(&format!(
                "the previous writer had not uploaded the latest changes to {files}"
            ));
        }
    }

    fn open_namespace(&self) -> Result<Arc<Namespace>> {
        let meta = self.dir.join("meta");
        let memory = self.memory;
        let engine = EmbeddedEngine::open_sized(&meta, memory.engine_cache, memory.memtable());
        let engine: Arc<dyn Engine> =
            Arc::new(engine.map_err(|error| metadata_failure(self.dir, &error))?);
        let namespace = Namespace::open(engine, SystemClock.now());
        Ok(Arc::new(namespace.map_err(|error| metadata_failure(self.dir, &error))?))
    }

    fn new_session(&self, config: &Config, namespace: &Namespace) -> Result<Session> {
        let description = Description {
            host: Host::current(),
            folder: cairnfs_base::types::named_path(self.dir).display().to_string(),
            settings: SavedSettings::reader(self.dir.to_owned(), Arc::downgrade(self.registry)),
        };

        let recheck = Duration::from_secs(config.replication.probe_interval_s.max(1));
        let take_over = self.options.intent == Intent::TakeOver;
        let epoch = self.options.node.as_ref().and_then(|node| node.epoch);
        let ownership = Ownership::new(self.identity.id, description, recheck, take_over);
        Ok(Session {
            ownership: Arc::new(ownership?.elected(epoch)),
            previous: namespace.notes.read(&Note::LastSession)?,
            recheck,
            floor: 0,
            has_unread_journal: false,
            recovered: self.options.recovered.clone(),
            events: Events::default(),
        })
    }

    /// Returns the folder for this session's indexes of the backends' packs (objects of many
    /// blocks). A session that is being replaced still uses its own, so those are copied. Otherwise
    /// a failover would have to read every pack.
    fn prepare_index_folder(&self) -> PathBuf {
        let main = self.dir.to_owned();
        let spare = self.dir.join(PACK_INDEX_DIR).join(".spare");
        let (own, other) =
            if self.options.uses_spare_indexes() { (spare, main) } else { (main, spare) };

        if self.options.handover().is_some()
            && let Err(error) = copy_indexes(&other.join(PACK_INDEX_DIR), &own.join(PACK_INDEX_DIR))
        {
            tracing::debug!(%error, "cannot copy the pack indexes that are in use");
        }
        own
    }

    /// Opens the configured backends, and merges those that are the same storage under two URLs.
    fn attach_backends(&self, namespace: &Namespace) -> Result<Vec<Attached>> {
        let config = Settings::load(self.dir).map_err(usage)?;
        let load_records = || -> Result<BTreeMap<BackendId, BackendRecord>> {
            Ok(namespace.backend_records()?.into_iter().collect())
        };
        let stored_records = load_records()?;
        let deadline = Duration::from_secs(config.replication.call_deadline_s);
        let indexes = self.prepare_index_folder();
        let keys = KeyStore::of_volume(self.dir);

        // Without voters, an election fails if any backend times out, so each gets more time.
        let needs_all = self.is_elected() && !self.registry.voting.has_voters();
        let stall_timeout = if needs_all { SURVEY_DEADLINE } else { OPEN_DEADLINE };
        let attach = |spec: &BackendSpec| {
            let record = stored_records.get(&spec.id).cloned().unwrap_or_default();
            if self.is_deferred(spec) {
                let opened = Err(BackendError::new(ErrorKind::Unavailable, "not opened yet"));
                let attached = Attached { spec: spec.clone(), record, opened };
                return Ok(Unmerged { attached, marker: MarkerCheck::NotCompared });
            }

            let writes = self.options.intent.writes() && !record.read_only;
            let spec_to_open = if writes { spec.clone() } else { spec.read_only() };
            let mountpoint = self.mode.mountpoint.as_deref();
            let create = false;
            let opened = open_backend_within(
                &spec_to_open,
                &indexes,
                keys.clone(),
                mountpoint,
                create,
                stall_timeout,
            )?;

            let opened = opened.map(|backend| wrap::for_spec(backend, deadline, spec));
            let expected = BackendNote::load(namespace, &spec.id)?.marker;
            let actual = opened.as_ref().ok().and_then(|backend| backend.id());
            let marker = match expected {
                None => MarkerCheck::NotCompared,
                Some(_) if expected == actual => MarkerCheck::Matches,
                Some(_) => MarkerCheck::Differs,
            };
            Ok(Unmerged { attached: Attached { spec: spec.clone(), record, opened }, marker })
        };

        let attached = in_parallel(&config.backends, attach).into_iter().collect::<Result<_>>()?;
        let mut kept = self.merge_aliases(namespace, attached)?;

        // A merge changes the record of the backend that it keeps.
        let mut records = load_records()?;
        for attached in &mut kept {
            attached.record = records.remove(&attached.spec.id).unwrap_or_default();
        }
        Ok(kept)
    }

    /// Returns whether a backend is opened in the background, after the session has started.
    fn is_deferred(&self, spec: &BackendSpec) -> bool {
        let Some(node) = &self.options.node else { return false };
        // The first session begins before the node has registered with its peers.
        node.deferred.contains(&spec.id)
            || (node.handover.is_none() && node_of(&spec.url).is_some())
    }

    /// Merges the backends that are the same storage, and returns those that remain.
    fn merge_aliases(
        &self,
        namespace: &Namespace,
        mut backends: Vec<Unmerged>,
    ) -> Result<Vec<Attached>> {
        // When two backends are aliases, the first in this order is kept.
        backends.sort_by_key(|backend| {
            (backend.marker == MarkerCheck::Differs, backend.attached.record.draining)
        });

        let mut kept: Vec<Attached> = Vec::new();
        for Unmerged { mut attached, marker } in backends {
            match find_alias(&attached, marker, &kept, self.bridge) {
                Some(PossibleAlias { primary, is_confirmed: true })
                    if marker != MarkerCheck::Differs =>
                {
                    let now = SystemClock.now();
                    let notice =
                        aliases::merge(self.dir, namespace, &attached.spec.id, &primary, now)?;
                    (self.options.notify)(&notice);
                    continue;
                }
                Some(alias) => attached.opened = Err(alias_error(&alias.primary)),
                None => {}
            }

            self.warn_if_unreachable(&attached);
            kept.push(attached);
        }
        Ok(kept)
    }

    /// Logs why a backend could not be opened, unless that was to be expected.
    fn warn_if_unreachable(&self, attached: &Attached) {
        let Err(error) = &attached.opened else { return };
        let spec = &attached.spec;

        // A recovery never reaches the nodes' stores, and its report names them.
        let is_expected = (self.options.recovered.is_some() && node_of(&spec.url).is_some())
            || self.is_deferred(spec)
            || (spec.is_removable() && Condition::Unplugged.is_cause_of(error));
        if !is_expected {
            tracing::warn!(backend = %spec.id, %error, "a backend is unreachable");
        }
    }

    /// Claims the backends for this session, and fences their previous owner. Returns the election,
    /// if the volume has voters.
    fn take_ownership(
        &self,
        survey: &mut Survey,
        session: &mut Session,
        namespace: &Namespace,
        backends: &[Attached],
    ) -> Result<Option<Election>> {
        if let Some(node) = &self.options.node {
            let specs: Vec<_> = backends
                .iter()
                .filter(|attached| !attached.record.read_only)
                .map(|attached| attached.spec.clone())
                .collect();
            let quorum = election::fence_previous_leader(
                survey,
                self.registry,
                &session.ownership,
                &specs,
                node.force,
                SURVEY_DEADLINE,
            )?;

            session.floor = sequence_floor(survey);
            return Ok(quorum.into_election());
        }

        let mut own_sessions: Vec<String> = session.previous.iter().cloned().collect();
        for surveyed in &survey.backends {
            own_sessions.extend(BackendNote::load(namespace, &surveyed.id)?.claim);
        }

        // The user is told only once, however many backends have an owner to wait for.
        let once = std::sync::Once::new();
        let on_wait = |owner: &OwnerRecord, timeout: Duration| {
            once.call_once(|| {
                (self.options.notify)(&format!(
                    "the volume was not unmounted on {owner}; waiting up to {} s for it to \
                     respond (--take-over does not wait)",
                    timeout.as_secs()
                ));
            });
        };

        match survey.take_ownership(&session.ownership, &own_sessions, &on_wait, SURVEY_DEADLINE) {
            Ok(Takeover::Unowned) => Ok(None),
            Ok(Takeover::Taken) => {
                session.floor = sequence_floor(survey);
                Ok(None)
            }
            Ok(Takeover::Refused(owner)) => Err(in_use_error(survey, &owner)),
            Err(error) => Err(busy(error.to_string())),
        }
    }

    /// Downloads the patches that this folder lacks, as after a repair of its metadata, or a
    /// recovery during which a backend was unreachable.
    fn fetch_patches(
        &self,
        namespace: &Namespace,
        history: &LocalHistory,
        survey: &mut Survey,
        configured_backends: usize,
    ) -> Result<(), ReplicationError> {
        let checkpoints = self.dir.join("checkpoints");
        if namespace.chains.unreplayed_chains()?.is_empty()
            || checkpoints.join(PATCH_FILE).try_exists()?
        {
            return Ok(());
        }

        let journal = survey.read_journal();
        journal.copy.save_patches(&history.vector, &checkpoints)?;
        // If every journal was read, the patches that are still missing are lost for good.
        if journal.failures.is_empty() && survey.backends.len() == configured_backends {
            let lost = SavedPatches::open(&checkpoints)?.settle_incomplete(&namespace.chains)?;
            if lost > 0 {
                let files = counted(lost as u64, "file", "files");
                (self.options.notify)(&format!("no backend has the latest changes to {files}"));
            }
        }
        Ok(())
    }

    /// Downloads the patches of the files that were open at a crash. Their uncommitted data is in
    /// local *staging files*, and a damaged one must not replace what the patches have. If all
    /// of them match their checksums, nothing is downloaded.
    ///
    /// Returns `false` if one of the `configured_backends` may have further patches.
    fn fetch_staged_patches(
        &self,
        namespace: &Namespace,
        history: &LocalHistory,
        configured_backends: usize,
        survey: impl FnOnce() -> Survey,
    ) -> Result<bool> {
        let checkpoints = self.dir.join("checkpoints");
        let staged =
            namespace.chains.staged_chains().map_err(|error| metadata_failure(self.dir, &error))?;
        let is_intact = |StagedChain { ino, staged, .. }: &StagedChain| {
            Staging::is_intact(&self.dir.join("store"), *ino, staged.size, &staged.pages)
        };
        if self.options.handover().is_some() || staged.iter().all(is_intact) {
            return Ok(true);
        }
        if checkpoints.join(PATCH_FILE).try_exists()? {
            return Ok(false);
        }

        let mut survey = survey();
        let journal = survey.read_journal();
        if let Err(error) = journal.copy.save_patches(&history.vector, &checkpoints) {
            tracing::warn!(%error, "cannot save the journal to check the files that were open");
            return Ok(false);
        }
        Ok(journal.failures.is_empty() && survey.backends.len() == configured_backends)
    }

    /// Names the files whose latest changes the other writer had not uploaded.
    fn report_unsent(&self, unsent: &Unsent) {
        for (subject, detail) in unsent.events() {
            (self.options.notify)(&format!("{}: {detail}", printable(subject)));
        }
    }

    /// Stages a fast-forward to the best head that is ahead; returns whether there is one.
    fn stage_fast_forward(
        &self,
        namespace: &Namespace,
        history: &LocalHistory,
        conflicts: &Conflicts,
        survey: &mut Survey,
    ) -> Result<bool> {
        if survey.is_within(history) {
            return Ok(false);
        }

        let journal = survey.read_journal();
        for head in survey.heads() {
            let head = head.with_journal(&journal.copy)?;
            let relation = history.relation_to(&head.manifest, namespace)?;
            if relation != Relation::Ahead || conflicts.contain(&head.manifest) {
                continue;
            }

            match rebuild::fast_forward(self.dir, OldTree { namespace, history }, &head, survey)? {
                Outcome::Staged(unsent) => {
                    let sequence = head.manifest.sequence;
                    let written = head.manifest.created;
                    (self.options.notify)(&format!(
                        "this folder was behind its backends; loaded checkpoint {sequence} of {}",
                        humantime::format_rfc3339_seconds(written.to_system())
                    ));
                    self.report_unsent(&unsent);
                    return Ok(true);
                }
                Outcome::Refused(reason) => {
                    (self.options.notify)(&format!("cannot load the newer checkpoint: {reason}"));
                    conflicts.add(&head, &survey.sources_of(&head))?;
                }
            }
        }

        Ok(false)
    }
}

/// Returns the error for a volume whose `owner` is still running.
fn in_use_error(survey: &Survey, owner: &OwnerRecord) -> Error {
    let written = survey.heads().first().map(|head| head.manifest.created);
    let active = written.unwrap_or_default().max(owner.updated).to_system();
    let active = humantime::format_rfc3339_seconds(active);
    busy(format!("the volume is in use on {owner}, last active {active}")).with_hint(
        "unmount it there, mount it here with --read-only, or use --take-over to stop that \
         mount's writes",
    )
}

/// Returns the sequence number above which a session continues after it has fenced another.
fn sequence_floor(survey: &Survey) -> u64 {
    let records = survey.backends.iter().flat_map(|surveyed| &surveyed.last_record);
    let checkpoints = survey.backends.iter().map(|surveyed| surveyed.heads.highest());
    checkpoints.chain(records.map(|record| record.sequence)).max().unwrap_or(0) + TAKEOVER_GAP
}

/// Converts a metadata error into a failure for the user.
pub(crate) fn metadata_failure(volume: &Path, error: &MetadataError) -> Error {
    let text = format!("{}: {error}", volume.join("meta").display());
    match error {
        MetadataError::Unopenable(_) => damaged(text),
        MetadataError::Damaged { .. } => damaged(format!(
            "{text} with --repair, or `cairn recover --from` a backend into a new folder"
        )),
        _ => Error::new(ErrorCode::Failed, text),
    }
}
