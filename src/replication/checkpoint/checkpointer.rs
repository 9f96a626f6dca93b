//! Writes metadata checkpoints and replicates them to the backends.
//!
//! The metadata marks each row that has changed since the last checkpoint. One thread at a time
//! collects the changes into a delta or a base, makes it and its manifest durable locally, and then
//! clears the marks. Callers of [`Checkpointer::acknowledge`] that arrive meanwhile share the next
//! write (group commit). Each manifest has a *sequence* number, higher than the one before.
//!
//! One `publisher` thread per backend uploads the newest manifest. It does so only while this
//! session holds the backend's claim, which makes it the only writer there. A fenced session writes
//! to no backend again.
//!
//! Between checkpoints, small changes reach the backends through the journal.
//!
//! The `state` lock is never held across file or backend I/O.

mod acknowledge;
mod file_upload;
mod inherited_copies;
mod peer_state;
mod peers;
mod periodic;
mod publisher;
mod verify;
mod write;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use cairnfs_backends::BackendSpec;
use cairnfs_base::runtime::{Bridge, Clock, Shutdown, Worker};
use cairnfs_base::types::{BackendId, Cid, VolumeId, WriterId};
use cairnfs_metadata::checkpoint::{FileEntry, Manifest};
use cairnfs_metadata::{JournalCover, Namespace, Note};
use parking_lot::{Condvar, Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use self::peer_state::Peer;
use self::publisher::Publisher;
use self::write::WrittenCheckpoint;
use super::local_manifests::{highest_local, newest_local};
use super::remote_check::RemoteChecks;
use super::transfer::Source;
use crate::alerts::events::Events;
use crate::backend::registry::Registry;
use crate::error::{ReplicationError, Result};
use crate::history::{BackendNote, Conflict, Conflicts, Head, LocalHistory, Version};
use crate::journal::streams::Streams;
use crate::machine::BackendAccess;
use crate::ownership::Ownership;
use crate::policy::Policy;
use crate::send::deadline::LevelDeadline;

/// Interval at which waiters recheck the state of the backends.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Marker file in the checkpoint directory: the base came from another volume directory.
pub(crate) const INHERITED: &str = "inherited";

/// The writer session that a checkpointer works for.
pub struct Session {
    /// The session's claims on the backends.
    pub ownership: Arc<Ownership>,
    /// The previous session of this volume directory.
    pub previous: Option<String>,
    /// Interval at which each backend's head is reread when nothing else triggers a read.
    pub recheck: Duration,
    /// Sequence numbers up to and including this one must not be used.
    pub floor: u64,
    /// Whether a crash left files with writes in the journal, and the journal of some backend could
    /// not be read.
    pub has_unread_journal: bool,
    /// The version that was loaded, if this session only completes a recovery.
    pub recovered: Option<Version>,
    /// Receives events and alarms for the user.
    pub events: Events,
}

/// The services on which a checkpointer's background work runs.
pub struct CheckpointerRuntime {
    pub bridge: Bridge,
    pub clock: Arc<dyn Clock>,
    pub shutdown: Shutdown,
}

/// Configuration of a [`Checkpointer`].
#[derive(Debug, Clone)]
pub struct CheckpointerOptions {
    /// The volume's `checkpoints` directory. It holds plain Parquet files, which tools such as
    /// `DuckDB` can read.
    pub dir: PathBuf,
    /// The volume that the metadata belongs to.
    pub volume: VolumeId,
    /// Identifies this session in manifests. Use a new one for each session: histories are
    /// compared by these ids.
    pub writer: WriterId,
    /// Content profile name, for the manifest.
    pub profile: String,
    /// Maximum interval between deltas while there are changes.
    pub delta_interval: Duration,
    /// Age at which a base is rewritten, if its deltas have half its size.
    pub base_interval: Duration,
    /// Total delta size, in bytes, that triggers a new base.
    pub base_bytes: u64,
    /// Number of deltas that triggers a new base.
    pub max_deltas: usize,
    /// The time for which an acknowledgement waits while no upload that it needs advances.
    pub level_deadline: Duration,
    /// The volume's named policies, which are recorded in the manifest.
    pub definitions: BTreeMap<String, String>,
}

/// The status of the newest checkpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointStatus {
    /// The manifest's sequence number, which increases with each manifest; 0 if there is none.
    pub sequence: u64,
    /// CID of the manifest.
    pub cid: Option<String>,
    /// Seconds since it was written.
    pub age_s: u64,
    /// Number of locations that hold the complete checkpoint, including the local store.
    pub copies: u32,
    /// The locations that hold the complete checkpoint.
    #[serde(default)]
    pub places: Vec<BackendId>,
    /// Backends that no metadata is written to, with the reason.
    pub refused: Vec<String>,
}

/// The kind of checkpoint that a caller requests.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CheckpointKind {
    /// Only the changes. A base is written instead if one is due.
    Delta,
    Base,
}

/// A checkpoint write that failed.
struct FailedWrite {
    /// The value of [`State::writes_begun`] during the write.
    number: u64,
    reason: String,
}

/// A checkpoint, and the part of the journal that it replaces.
#[derive(Clone, Copy)]
struct CheckpointCover {
    sequence: u64,
    journal: JournalCover,
}

/// The mutable state of a [`Checkpointer`], which its writers and publishers share.
#[derive(Default)]
struct State {
    /// The newest local manifest.
    manifest: Option<Arc<Manifest>>,
    manifest_cid: Option<Cid>,
    /// When the last base was written, or when the session began if it has written none.
    base_written: Option<Instant>,
    /// Whether the base predates a completed recovery, and so still lists replicas on the lost
    /// disk.
    inherited: bool,
    /// The newest sequence that each backend holds completely.
    complete: BTreeMap<BackendId, u64>,
    /// The state of each backend's publisher.
    peers: BTreeMap<BackendId, Peer>,
    /// The checkpoints from which the local metadata descends.
    history: LocalHistory,
    /// The checkpoint that a backend needs to restore everything that was acknowledged.
    required: u64,
    /// The newest checkpoint that a caller has waited for.
    awaited: u64,
    /// The value of [`Checkpointer::local_syncs`] when the last successful write began.
    local_syncs_written: u64,
    /// Backends that have a publisher thread.
    publishers: BTreeSet<BackendId>,
    /// The number of writes that have begun, which also numbers them.
    writes_begun: u64,
    /// The number of the last write that succeeded.
    last_good_write: u64,
    /// The number of the write that a caller of [`Checkpointer::wait_for_regular`] needs.
    awaited_write: u64,
    /// Whether a write is in progress.
    is_writing: bool,
    /// The default policy and the named policies, to be recorded in the next manifest.
    policy: Policy,
    definitions: BTreeMap<String, String>,
    /// Sequence numbers up to this one are in use, locally or on a backend.
    floor: u64,
    /// The last failed write, for the callers that shared it.
    failed: Option<FailedWrite>,
    /// The last damaged local file that was replaced by a new base.
    last_damaged_file: Option<PathBuf>,
    /// The newest checkpoint that this session wrote, and the journal records that it replaces.
    cover: Option<CheckpointCover>,
    /// Whether checkpoints are no longer written, because this mount only follows another node's
    /// changes, or because another session has taken over the metadata.
    suspended: bool,
}

impl State {
    /// Builds the state of a new session from the local checkpoints and the notes on each backend.
    /// Also tells the registry which marker to expect on each backend.
    fn load(
        namespace: &Namespace,
        registry: &Registry,
        policy: Policy,
        options: &CheckpointerOptions,
        session: &Session,
        history: LocalHistory,
    ) -> Result<Self> {
        let mut state = Self {
            policy,
            definitions: options.definitions.clone(),
            floor: session.floor.max(history.highest()).max(highest_local(&options.dir)?),
            required: history.last_change.as_ref().map_or(0, |change| change.sequence),
            inherited: options.dir.join(INHERITED).try_exists()?,
            history,
            base_written: Some(Instant::now()),
            suspended: registry.is_following(),
            ..Self::default()
        };

        if let Some((manifest, id)) = newest_local(&options.dir)? {
            state.manifest = Some(Arc::new(manifest));
            state.manifest_cid = Some(id);
        }

        for spec in registry.specs() {
            let note = BackendNote::load(namespace, &spec.id)?;
            registry.expect_marker(&spec.id, note.marker);
            state.peers.insert(spec.id, Peer { note, ..Peer::default() });
        }
        Ok(state)
    }

    /// Returns the sequence of the newest manifest, or 0 if there is none.
    fn sequence(&self) -> u64 {
        self.manifest.as_ref().map_or(0, |manifest| manifest.sequence)
    }

    /// Makes the last checkpoint that changed files one that every backend needs.
    fn require_last_change(&mut self) {
        let changed = self.history.last_change.as_ref().map_or(0, |last| last.sequence);
        self.required = self.required.max(changed);
    }

    /// Makes a checkpoint that was just written the newest one.
    fn install(&mut self, written: WrittenCheckpoint) {
        let WrittenCheckpoint { manifest, cid } = written;
        if manifest.base.sequence == manifest.sequence {
            self.base_written = Some(Instant::now());
            self.inherited = false;
        }
        self.manifest = Some(Arc::new(manifest));
        self.manifest_cid = Some(cid);
    }
}

/// Writes bases and deltas, and replicates them to the backends.
pub struct Checkpointer {
    namespace: Arc<Namespace>,
    registry: Arc<Registry>,
    bridge: Bridge,
    clock: Arc<dyn Clock>,
    shutdown: Shutdown,
    options: CheckpointerOptions,
    session: Session,
    /// The heads of other copies of the volume that have diverged from this one.
    conflicts: Conflicts,
    /// Counts the syncs and closes that were acknowledged without a checkpoint.
    local_syncs: AtomicU64,
    remote_checks: RemoteChecks,
    /// This session's journal on each backend.
    streams: Arc<Streams>,
    state: Mutex<State>,
    /// Signalled by [`Self::notify`].
    changed: Condvar,
    /// Counts the calls of [`Self::notify`]. Async callers wait on this instead of `changed`.
    change_count: watch::Sender<u64>,
}

impl Checkpointer {
    /// Reads the newest local manifest and starts the periodic checkpoint thread.
    ///
    /// # Errors
    /// Returns `Io` on a file error, `Metadata` if a local manifest has a newer format, or `Behind`
    /// if the metadata is older than the local checkpoints.
    pub fn start(
        namespace: Arc<Namespace>,
        registry: Arc<Registry>,
        policy: Policy,
        bridge: Bridge,
        clock: Arc<dyn Clock>,
        shutdown: Shutdown,
        options: CheckpointerOptions,
    ) -> Result<Arc<Self>> {
        let session = Session {
            ownership: Arc::new(Ownership::anonymous(options.volume)),
            previous: namespace.notes.read(&Note::LastSession)?,
            recheck: Duration::from_mins(5),
            floor: 0,
            has_unread_journal: false,
            recovered: None,
            events: Events::default(),
        };

        let runtime = CheckpointerRuntime { bridge, clock, shutdown };
        Self::start_session(namespace, registry, policy, runtime, options, session)
    }

    /// Like [`Checkpointer::start`], for a session that the caller has prepared.
    pub fn start_session(
        namespace: Arc<Namespace>,
        registry: Arc<Registry>,
        policy: Policy,
        runtime: CheckpointerRuntime,
        options: CheckpointerOptions,
        session: Session,
    ) -> Result<Arc<Self>> {
        let CheckpointerRuntime { bridge, clock, shutdown } = runtime;
        let history = LocalHistory::load(&namespace, &options.dir, options.writer)?;
        let conflicts = Conflicts::open(&Conflicts::folder(&options.dir), &history)?;
        // Changes that an earlier session left outside any checkpoint count as one local sync.
        let has_unwritten_changes = history.has_marked_changes(&namespace, None)?;
        let local_syncs = AtomicU64::new(has_unwritten_changes.into());
        let state = State::load(&namespace, &registry, policy, &options, &session, history)?;

        if registry.access() == BackendAccess::Write {
            namespace.marks.anchor_log()?;
        }

        if registry.access() == BackendAccess::Write && !registry.is_empty() {
            namespace.notes.write(&Note::LastSession, &session.ownership.session())?;
            namespace.engine().persist()?;
        }

        namespace.journal.start_journal(options.writer.stream(), state.floor, Arc::clone(&clock));
        registry.set_ownership(Arc::clone(&session.ownership));
        let checkpointer = Arc::new(Self {
            namespace,
            registry,
            bridge,
            streams: Arc::new(Streams::new(Arc::clone(&clock))),
            clock,
            shutdown,
            session,
            conflicts,
            local_syncs,
            remote_checks: RemoteChecks::default(),
            options,
            state: Mutex::new(state),
            changed: Condvar::new(),
            change_count: watch::Sender::new(0),
        });
        // A passive session only reads, so it needs none of the threads.
        if checkpointer.registry.is_passive() {
            return Ok(checkpointer);
        }

        let ticker = Arc::clone(&checkpointer);
        Worker::new("cairn-checkpoint").run(move || ticker.run_periodic())?;
        checkpointer.start_publishers();
        Ok(checkpointer)
    }

    /// Wakes every thread and task that waits for a change of `state`.
    fn notify(&self) {
        self.changed.notify_all();
        self.change_count.send_modify(|count| *count = count.wrapping_add(1));
        self.registry.activity().nudge();
    }

    /// Waits at most `timeout` for [`Self::notify`]. Returns at once if it was called since
    /// `change_count` had the value `seen_count`.
    fn wait_for_change(&self, seen_count: u64, timeout: Duration) {
        let mut state = self.state.lock();
        if *self.change_count.borrow() == seen_count {
            self.changed.wait_for(&mut state, timeout);
        }
    }

    /// Notes that a caller waits for the checkpoint `sequence`, so that no backend delays its
    /// upload in order to save requests.
    pub(crate) fn note_awaited(&self, sequence: u64) {
        let mut state = self.state.lock();
        if state.awaited < sequence {
            state.awaited = sequence;
            self.notify();
        }
    }

    /// Starts a publisher thread for each backend that has none.
    pub fn start_publishers(self: &Arc<Self>) {
        if self.registry.is_passive() {
            return;
        }

        for spec in self.registry.specs() {
            let is_new = self.state.lock().publishers.insert(spec.id.clone());
            if !is_new {
                continue;
            }

            let checkpointer = Arc::clone(self);
            let id = spec.id.clone();
            let publish = move || Publisher::new(&checkpointer, &id).run();
            if let Err(error) = Worker::new("cairn-metadata").run(publish) {
                tracing::error!(
                    %error, backend = %spec.id,
                    "cannot start the checkpoint publisher; retrying"
                );
                self.state.lock().publishers.remove(&spec.id);
            }
        }
    }

    /// Schedules a recheck of a backend that has returned, because it may be a different disk.
    pub fn schedule_recheck(&self, id: &BackendId) {
        self.remote_checks.check_soon(id);
        self.request_reconcile(id);
    }

    /// Writes a new base to replace a missing or damaged local `file` of `manifest`, unless a newer
    /// checkpoint does not need that file.
    fn replace_unusable(&self, file: &FileEntry, manifest: &Manifest) -> Result<()> {
        let is_superseded =
            self.newest().is_some_and(|(newest, _)| newest.files().all(|listed| listed != file));
        if is_superseded {
            return Ok(());
        }

        let path = self.options.dir.join(Manifest::local_name(file));
        tracing::error!(path = %path.display(), "a local checkpoint is damaged; writing a new base");
        let is_replaced = {
            let mut state = self.state.lock();
            state.last_damaged_file = Some(path);
            state.manifest.as_ref().is_some_and(|newest| newest.base.sequence > manifest.sequence)
        };
        if !is_replaced {
            self.write_shared(CheckpointKind::Base)?;
        }
        Ok(())
    }

    /// Makes sure that the newest manifest has a sequence above `sequence`.
    fn rewrite_above(&self, sequence: u64) -> Result<()> {
        let mut state = self.state.lock();
        state.floor = state.floor.max(sequence);
        let is_above = state.manifest.as_ref().is_some_and(|newest| newest.sequence > sequence);
        drop(state);

        if !is_above {
            self.write_shared(CheckpointKind::Base)?;
        }
        Ok(())
    }

    /// Returns the folder of the local checkpoints.
    pub fn dir(&self) -> &Path {
        &self.options.dir
    }

    pub fn policy(&self) -> Policy {
        self.state.lock().policy.clone()
    }

    pub fn history(&self) -> LocalHistory {
        self.state.lock().history.clone()
    }

    /// Returns the unresolved conflicts, oldest first.
    pub fn conflicts(&self) -> Vec<Conflict> {
        self.diverged_heads().into_iter().filter(|conflict| !conflict.is_leftover).collect()
    }

    /// Returns the heads that the local history does not contain, oldest first. Unlike
    /// [`Self::conflicts`], it includes those marked [`Conflict::is_leftover`].
    pub fn diverged_heads(&self) -> Vec<Conflict> {
        // A follower's folder may still have the conflicts of its time as the writer.
        if self.registry.is_following() { Vec::new() } else { self.conflicts.list() }
    }

    /// Stops writing checkpoints, and waits for the one in progress.
    pub fn suspend(&self) {
        let mut state = self.state.lock();
        state.suspended = true;
        self.changed.wait_while(&mut state, |state| state.is_writing);
    }

    /// Makes `head` the newest checkpoint of a follower, which writes none of its own. Its status
    /// then shows that checkpoint.
    pub fn show(&self, head: &Head) {
        let mut state = self.state.lock();
        state.manifest = Some(Arc::clone(&head.manifest));
        state.manifest_cid = Some(head.cid);
    }

    /// Resolves a conflict in favour of the local tree, by making the other head an ancestor.
    pub fn discard(&self, conflict: &Conflict) -> Result<()> {
        let history = {
            let mut state = self.state.lock();
            state.history.merge(&conflict.head.manifest.versions);
            state.floor = state.floor.max(state.history.highest());
            state.history.clone()
        };
        let base = true;
        self.checkpoint(base)?;
        Ok(self.conflicts.remove_resolved(&history)?)
    }

    /// Writes a checkpoint, and then records `version` as the last one that changed files. A
    /// recovery uses this so that its own changes do not conflict with the original volume.
    pub fn checkpoint_as(&self, version: Version) -> Result<()> {
        self.write_local()?;
        self.namespace.notes.write(&Note::LastChange, &Some(&version))?;
        self.state.lock().history.last_change = Some(version);
        Ok(())
    }

    /// Records that a sync or a close was acknowledged while only the local disk has its metadata.
    /// No backend counts as up to date until it has the next checkpoint.
    pub fn note_local_sync(&self) {
        self.local_syncs.fetch_add(1, Ordering::Release);
    }

    /// Returns the last damaged file that was replaced by a new base since the volume was opened.
    pub fn last_repaired_file(&self) -> Option<PathBuf> {
        self.state.lock().last_damaged_file.clone()
    }

    /// Writes a delta, or a new base if `base` is set, and waits for the reachable backends to
    /// receive it, for as long as an upload to them advances.
    ///
    /// # Errors
    /// Returns `Metadata` or `Io` if the checkpoint cannot be written locally.
    pub fn checkpoint(&self, base: bool) -> Result<CheckpointStatus> {
        let sequence = self.write_awaited(base)?;
        let mut deadline = LevelDeadline::new(self.options.level_deadline, &self.clock);
        self.await_reachable(sequence, POLL_INTERVAL, |uploads| deadline.has_expired(uploads));
        Ok(self.status())
    }

    /// Like [`Checkpointer::checkpoint`], but waits at most `timeout` for the backends.
    ///
    /// # Errors
    /// Returns `Metadata` or `Io` if the checkpoint cannot be written locally.
    pub fn checkpoint_within(&self, base: bool, timeout: Duration) -> Result<CheckpointStatus> {
        let sequence = self.write_awaited(base)?;
        let start = Instant::now();
        self.await_reachable(sequence, POLL_INTERVAL.min(timeout), |_| start.elapsed() >= timeout);
        Ok(self.status())
    }

    /// Writes a checkpoint whose upload no backend delays, and returns its sequence.
    fn write_awaited(&self, base: bool) -> Result<u64> {
        self.namespace.engine().persist()?;
        let kind = if base { CheckpointKind::Base } else { CheckpointKind::Delta };
        let sequence = self.write_shared(kind)?;
        self.note_awaited(sequence);
        Ok(sequence)
    }

    /// Returns whether files have changed since the last checkpoint.
    pub fn has_unwritten_file_changes(&self) -> Result<bool> {
        Ok(self.namespace.marks.has_file_changes(None)?)
    }

    /// Writes pending changes to a locally durable delta and returns its sequence. Does not wait
    /// for backends.
    ///
    /// # Errors
    /// Returns `Metadata` or `Io` if the checkpoint cannot be written.
    pub fn write_local(&self) -> Result<u64> {
        self.namespace.engine().persist()?;
        self.write_shared(CheckpointKind::Delta)
    }

    /// Returns whether a backend holds the newest checkpoint.
    #[must_use]
    pub fn is_complete_at(&self, id: &BackendId) -> bool {
        let state = self.state.lock();
        let has = |sequence| state.complete.get(id).is_some_and(|held| *held >= sequence);
        state.manifest.as_ref().is_none_or(|manifest| has(manifest.sequence))
    }

    /// Returns the sequence of the newest complete checkpoint that this session knows a backend to
    /// hold.
    pub fn sequence_held_by(&self, id: &BackendId) -> u64 {
        self.state.lock().complete.get(id).copied().unwrap_or(0)
    }

    /// Returns the newest local manifest and its CID.
    pub fn newest(&self) -> Option<(Arc<Manifest>, Cid)> {
        let state = self.state.lock();
        state.manifest.clone().zip(state.manifest_cid)
    }

    /// Returns the sequence of the newest local manifest, or 0 if there is none.
    fn newest_sequence(&self) -> u64 {
        self.state.lock().sequence()
    }

    /// Fails unless this session owns the backend. Fences this session if another one owns it.
    pub(crate) fn verify_claim(&self, id: &BackendId, source: &Source<'_>) -> Result<()> {
        let verified = self.session.ownership.verify(id, source);
        if let Err(ReplicationError::Fenced { .. }) = &verified {
            self.fence(self.session.ownership.describe_loss(id, source));
        } else if verified.is_err() {
            self.request_reconcile(id);
        }
        verified.map(drop)
    }

    /// Returns the status of the newest checkpoint, without contacting any backend.
    pub fn status(&self) -> CheckpointStatus {
        let refusal = |spec: BackendSpec| {
            self.registry.fence_reason().map(|reason| format!("{}: {reason}", spec.id))
        };
        let refused = self.registry.specs().into_iter().filter_map(refusal).collect();
        let state = self.state.lock();
        let Some(manifest) = &state.manifest else {
            return CheckpointStatus { refused, ..CheckpointStatus::default() };
        };

        let age = self.clock.now().seconds.saturating_sub(manifest.created.seconds);
        let local = (!self.registry.is_local_cache()).then(BackendId::local);
        // A writer knows what it has uploaded. A follower got the checkpoint from the reachable
        // backends, and another reader relies on what was last seen on each backend.
        let holders = state.peers.iter().filter(|(id, peer)| match self.registry.access() {
            BackendAccess::Write => state.complete.get(*id) >= Some(&manifest.sequence),
            BackendAccess::Read if state.suspended => self.registry.get(id).is_some(),
            BackendAccess::Read => peer.note.covers >= manifest.sequence,
            BackendAccess::Fenced => false,
        });

        let places: Vec<_> = local.into_iter().chain(holders.map(|(id, _)| id.clone())).collect();
        CheckpointStatus {
            sequence: manifest.sequence,
            cid: state.manifest_cid.map(|id| id.to_string()),
            age_s: u64::try_from(age).unwrap_or(0),
            copies: u32::try_from(places.len()).unwrap_or(u32::MAX),
            places,
            refused,
        }
    }

    /// Sets the policies to record in subsequent manifests.
    pub fn set_policies(&self, policy: Policy, definitions: BTreeMap<String, String>) {
        let mut state = self.state.lock();
        state.policy = policy;
        state.definitions = definitions;
    }

    /// Writes a checkpoint, or joins a write that begins after this call. Returns a sequence that
    /// covers every change made before the call.
    fn write_shared(&self, kind: CheckpointKind) -> Result<u64> {
        let mut state = self.state.lock();
        let next_write = state.writes_begun + 1;
        loop {
            if let Some(failed) = &state.failed
                && failed.number >= next_write
            {
                return Err(ReplicationError::Io(std::io::Error::other(failed.reason.clone())));
            }
            if state.suspended
                || (state.last_good_write >= next_write && kind == CheckpointKind::Delta)
            {
                return Ok(state.sequence());
            }
            if !state.is_writing {
                return self.lead_write(state, kind);
            }
            self.changed.wait(&mut state);
        }
    }

    /// Performs the next write on behalf of all waiting callers, and returns the newest sequence.
    /// No write may be running. The lock is released while the files are written.
    fn lead_write(&self, mut state: MutexGuard<'_, State>, kind: CheckpointKind) -> Result<u64> {
        state.is_writing = true;
        state.writes_begun += 1;
        let number = state.writes_begun;
        let previous = state.manifest.clone();
        let kind = match kind {
            CheckpointKind::Delta if self.needs_base(&state) => CheckpointKind::Base,
            requested => requested,
        };
        let policy = state.policy.clone();
        let definitions = state.definitions.clone();
        let sequence = state.sequence().max(state.floor) + 1;
        let local_syncs = self.local_syncs.load(Ordering::Acquire);
        drop(state);

        let result = self.write(previous.as_deref(), kind, sequence, policy, definitions);

        let mut state = self.state.lock();
        debug_assert!(
            state.is_writing && state.writes_begun == number,
            "two checkpoints were written at once"
        );
        state.is_writing = false;
        self.notify();
        let written = result.inspect_err(|error| {
            state.failed = Some(FailedWrite { number, reason: error.to_string() });
        })?;

        state.last_good_write = number;
        if local_syncs > state.local_syncs_written {
            state.require_last_change();
            state.local_syncs_written = local_syncs;
        }
        if let Some(written) = written {
            state.install(written);
        }
        Ok(state.sequence())
    }
}
