//! [`Follower`], which moves a tree forward along the writer's history.
//!
//! The writer publishes checkpoints, and between them a stream of journal records. The follower
//! downloads the records into a local *spool*.
//!
//! The tree is always one manifest (its head) plus the consecutive records after it, as a recovery
//! would load them. Both positions are stored in the transaction that applies their rows. In a
//! cluster, the leader's *watermark* limits them to changes that no failover can take back. Those
//! are the changes that have reached its whole in-sync set.
//!
//! A file whose newest data is only in the journal is read from its patches.

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairnfs_backends::{Backend, BackendError, ErrorKind};
use cairnfs_base::runtime::{Bridge, failpoint, in_parallel};
use cairnfs_base::types::{BackendId, Ino, VolumeId};
use cairnfs_metadata::checkpoint::{
    Manifest, RowSet, TreeUpdate, continued_checkpoint, decode_rows, read_delta,
};
use cairnfs_metadata::{MetadataError, Namespace, Note};
use parking_lot::Mutex;

use super::mirror;
use super::patched::{PatchedFiles, patched_files};
use super::peers::Watermark;
use super::poll::BackendCursor;
use super::spool::{Durability, RecordSpool};
use crate::checkpoint::transfer::Source;
use crate::error::{ReplicationError, Result};
use crate::history::{Head, Tombstone, Version};
use crate::journal::record::{Header, Record};
use crate::recovery::survey::ranked;

/// The time for which a replaced writer's changes are ignored while its successor has published
/// nothing.
const TAKEOVER_WAIT: Duration = Duration::from_secs(10);
/// Limits on the records that the leader has sent and no checkpoint covers yet.
const MAX_RECEIVED_RECORDS: usize = 32_768;
const MAX_RECEIVED_BYTES: u64 = 512 << 20;

/// A reader of the tree, which caches parts of it.
pub trait TreeReader {
    /// Called with `true` before an update and with `false` after it. Nothing that is read in
    /// between may stay cached.
    fn set_updating(&self, updating: bool);

    /// Announces that the update in progress may change this inode.
    fn invalidate(&self, ino: Ino);

    /// Runs `commit`, and starts no read meanwhile. `commit` returns the files that must be read
    /// from their patches from then on.
    fn publish(&self, commit: &mut dyn FnMut() -> Result<PatchedFiles>) -> Result<()>;
}

/// Selects which of the changes on the polled backends an update applies.
#[derive(Clone, Copy)]
pub enum Scope<'s> {
    /// Applies everything that is newer than the tree.
    Newer,
    /// Applies only the changes that the leader's whole in-sync set has.
    UpTo(&'s Watermark),
    /// Applies the backends' state even in place of a newer tree. The backends are fenced members
    /// of the in-sync set.
    InSync,
}

impl Scope<'_> {
    fn watermark(&self) -> Option<&Watermark> {
        if let Self::UpTo(mark) = self { Some(mark) } else { None }
    }
}

/// The parameters of one update: the backends to read, and how to apply what they have.
pub struct Poll<'p> {
    pub backends: &'p [(BackendId, Arc<dyn Backend>)],
    pub scope: Scope<'p>,
    /// Runs the asynchronous backend calls from the updating thread.
    pub bridge: &'p Bridge,
    pub reader: Option<&'p dyn TreeReader>,
    /// Whether this is the last update before a takeover, so that the previous writer is fenced.
    /// Everything that it left is then applied, and every backend must respond.
    pub is_final: bool,
    /// Receives the failures of single backends.
    pub failed: &'p dyn Fn(&BackendId, &ReplicationError),
}

/// A follower's position and freshness.
#[derive(Debug, Clone, Default)]
pub struct FollowProgress {
    /// The manifest that the tree was last updated to.
    pub head: Option<Head>,
    /// The last record of the head's writer that the tree contains, or 0.
    pub record: u64,
    /// When the tree was last known to have every acknowledged change.
    pub current_at: Option<Instant>,
    /// The reason why the tree is not known to be current now.
    pub problem: Option<String>,
}

impl FollowProgress {
    /// Returns the number of the last manifest or record that the tree contains.
    pub fn sequence(&self) -> u64 {
        self.head.as_ref().map_or(0, |head| head.manifest.sequence).max(self.record)
    }
}

/// The sessions that owned the backends when the followed writer's changes were first read.
#[derive(Default)]
struct KnownOwners {
    sessions: HashSet<String>,
    /// The backends whose owner has been added to `sessions`.
    backends: HashSet<BackendId>,
    /// Since when some backend has been owned by a session that is not in `sessions`.
    replaced_at: Option<Instant>,
}

/// The state that a follower carries from one update to the next. It is locked during an update.
#[derive(Default)]
pub(super) struct FollowState {
    /// What has been read from each backend. The backends are polled in parallel.
    cursors: BTreeMap<BackendId, Mutex<BackendCursor>>,
    known_owners: KnownOwners,
    pub base_download: mirror::BaseDownload,
    /// The files that are read from their patches.
    files: PatchedFiles,
    /// Whether some backend has been read since the follower was opened.
    has_polled: bool,
    /// Whether the tree is being turned into a writer's, and takes no more updates.
    pub is_promoting: bool,
}

/// Keeps a read-only tree up to date with the checkpoints and journal records of another machine.
///
/// Lock order: `state`, then one of the others.
pub struct Follower {
    pub(super) namespace: Arc<Namespace>,
    volume: VolumeId,
    /// The folder that holds the files of the followed checkpoint.
    pub(super) checkpoints: PathBuf,
    pub(super) state: Mutex<FollowState>,
    /// The records that were downloaded from the backends.
    pub(super) spool: Mutex<RecordSpool>,
    /// The records that the leader sent here directly. They may have reached no backend, so only a
    /// takeover applies them.
    received: Mutex<RecordSpool>,
    progress: Mutex<FollowProgress>,
}

/// Journal records that follow a position without a gap.
struct RecordRun {
    /// The encoded rows of each record.
    rows: Vec<Bytes>,
    /// The sequence of the last record, or the starting position if there is none.
    last_record: u64,
}

/// Returns the sequence of the last journal record of the manifest's own writer that the checkpoint
/// contains, or 0.
fn last_record_in(manifest: &Manifest) -> u64 {
    manifest.versions.get(&manifest.writer.stream().to_string()).copied().unwrap_or(0)
}

fn lacks_patches(files: &PatchedFiles) -> bool {
    files.values().any(|file| file.missing_since.is_some())
}

fn spool_dir(checkpoints: &Path) -> PathBuf {
    checkpoints.with_file_name("follow")
}

fn to_json(value: &impl serde::Serialize) -> std::io::Result<Vec<u8>> {
    Ok(serde_json::to_vec(value)?)
}

impl Follower {
    /// Returns whether a tree is a follower's.
    pub fn is_following(namespace: &Namespace) -> Result<bool, MetadataError> {
        Ok(namespace.notes.read::<u64>(&Note::Following)?.is_some())
    }

    /// Marks a tree as a follower's. `loaded` is the head from which the tree was just loaded, if
    /// any. Without one, the first update replaces the whole tree, so its changes must be on the
    /// backends already.
    pub fn begin(namespace: &Namespace, loaded: Option<&Head>) -> Result<(), MetadataError> {
        match loaded {
            Some(head) => {
                let text = String::from_utf8_lossy(&head.bytes);
                namespace.notes.write(&Note::FollowedManifest, &text)?;
            }
            None => namespace.notes.remove(&[Note::FollowedManifest])?,
        }

        let record = loaded.map_or(0, |head| last_record_in(&head.manifest));
        namespace.notes.write(&Note::Following, &record)?;
        namespace.engine().persist()
    }

    /// Opens the follower of a tree for which [`Follower::begin`] was called.
    pub fn open(namespace: Arc<Namespace>, volume: VolumeId, checkpoints: &Path) -> Result<Self> {
        std::fs::create_dir_all(checkpoints)?;
        mirror::remove_manifests(checkpoints)?;
        namespace.updater.reset_checkpoint(0)?;
        namespace.notes.remove(&[Note::Lineage, Note::LastChange, Note::LastRecord])?;
        let text = namespace.notes.read::<String>(&Note::FollowedManifest)?;
        let progress = FollowProgress {
            head: text.map(|text| Head::decode(text.into())).transpose()?,
            record: namespace.notes.read(&Note::Following)?.unwrap_or(0),
            problem: Some("no backend has been read yet".to_owned()),
            current_at: None,
        };

        let spool = RecordSpool::open(&spool_dir(checkpoints).join("records"))?;
        let files = patched_files(&namespace, &spool, &PatchedFiles::new())?;
        Ok(Self {
            namespace,
            volume,
            checkpoints: checkpoints.to_owned(),
            state: Mutex::new(FollowState { files, ..FollowState::default() }),
            spool: Mutex::new(spool),
            received: Mutex::new(RecordSpool::open(&spool_dir(checkpoints).join("received"))?),
            progress: Mutex::new(progress),
        })
    }

    /// Deletes the records of a follower that has become the writer.
    pub fn remove_files(&self) -> std::io::Result<()> {
        std::fs::remove_dir_all(spool_dir(&self.checkpoints))
    }

    pub fn progress(&self) -> FollowProgress {
        self.progress.lock().clone()
    }

    /// Returns whether the tree is being, or has been, turned into a writer's.
    pub fn is_finished(&self) -> bool {
        self.state.lock().is_promoting
    }

    /// Returns the tombstones that were found since the last call. A tombstone marks a backend that
    /// the writer has removed from the volume.
    pub fn take_tombstones(&self) -> Vec<(BackendId, Tombstone)> {
        let state = self.state.lock();
        state
            .cursors
            .iter()
            .filter_map(|(id, cursor)| Some((id.clone(), cursor.lock().tombstone.take()?)))
            .collect()
    }

    pub fn patched_files(&self) -> PatchedFiles {
        self.state.lock().files.clone()
    }

    /// Notes that the writer had published nothing new at `time`.
    pub fn confirm_current(&self, time: Instant) {
        let mut progress = self.progress.lock();
        if progress.problem.is_none() {
            progress.current_at = progress.current_at.max(Some(time));
        }
    }

    /// Notes why the tree cannot be updated.
    pub fn note_problem(&self, problem: String) {
        self.progress.lock().problem = Some(problem);
    }

    /// Durably stores a record that the leader has sent.
    pub fn receive(&self, encoded: &Bytes) -> Result<()> {
        let refuse = |text: &str| std::io::Error::other(text.to_owned());
        let record = Record::decode(encoded)?.ok_or_else(|| refuse("the record is damaged"))?;
        let mut received = self.received.lock();
        if received.record_count() >= MAX_RECEIVED_RECORDS || received.bytes() >= MAX_RECEIVED_BYTES
        {
            return Err(refuse("this node is too far behind the leader's checkpoints").into());
        }
        Ok(received.insert(&record, Durability::Synced)?)
    }

    /// Reads the backends and applies what is new. Returns whether the tree then has everything
    /// that was acknowledged on the backends that responded, as of the call.
    pub fn update(&self, poll: &Poll<'_>) -> Result<bool> {
        let called_at = Instant::now();
        let mut state = self.state.lock();
        let progress = self.progress();
        // If another caller's update began after this call and has succeeded, it serves this one
        // too.
        if !poll.is_final
            && matches!(poll.scope, Scope::Newer)
            && progress.problem.is_none()
            && progress.current_at > Some(called_at)
        {
            return Ok(true);
        }

        let started_at = Instant::now();
        let outcome = self.update_locked(&mut state, poll);
        let mut progress = self.progress.lock();
        progress.problem = match &outcome {
            Ok(problem) => problem.map(str::to_owned),
            Err(error) => Some(error.to_string()),
        };

        if progress.problem.is_none() {
            progress.current_at = Some(started_at);
        }
        outcome.map(|problem| problem.is_none())
    }

    /// Downloads the patches that the tree's files lack, and applies nothing newer. Patches can be
    /// lost in a power cut, because the spool is not synced.
    pub fn restore_patches(&self, poll: &Poll<'_>) -> Result<()> {
        let mut state = self.state.lock();
        // `state.files` omits a committed file whose patches are missing. Before the first poll,
        // any file with a chain of patches may therefore lack some.
        let may_lack_some = !state.has_polled && self.namespace.chains.count() > 0;
        if state.is_promoting || !(may_lack_some || lacks_patches(&state.files)) {
            return Ok(());
        }
        self.read_backends(&mut state, poll)?;

        let mut reload = || {
            state.files = patched_files(&self.namespace, &self.spool.lock(), &state.files)?;
            Ok(state.files.clone())
        };
        match poll.reader {
            Some(reader) => reader.publish(&mut reload),
            None => reload().map(drop),
        }
    }

    /// Performs one update. Returns the reason why the tree is still not current, if there is one.
    fn update_locked(
        &self,
        state: &mut FollowState,
        poll: &Poll<'_>,
    ) -> Result<Option<&'static str>> {
        if state.is_promoting {
            return Ok(Some("this node is becoming the writer"));
        }

        let sources = self.read_backends(state, poll)?;
        if poll.is_final {
            self.spool_received()?;
        }

        let current = self.progress();
        let newer = state.next_head(current.head.as_ref(), poll);
        let watermark = poll.scope.watermark();
        let Some(head) = newer.as_ref().or(current.head.as_ref()) else {
            return Ok(Some("no backend has a checkpoint of the volume"));
        };
        let is_same_writer =
            current.head.as_ref().is_some_and(|old| old.manifest.writer == head.manifest.writer);
        if !is_same_writer {
            state.known_owners = KnownOwners::default();
        }

        // Apply nothing more from a writer that has been replaced, except in a takeover.
        let is_replaced = match watermark {
            Some(mark) => mark.checkpoint == 0 || mark.stream != head.manifest.writer.stream(),
            None => state.is_writer_replaced(),
        };
        if is_replaced && !poll.is_final {
            return Ok(Some(
                "the writer was replaced, and its successor has published nothing yet",
            ));
        }

        // Collect the journal records to apply on top of the head.
        let start_after =
            if newer.is_some() { last_record_in(&head.manifest) } else { current.record };
        // A watermark never takes back records that the tree already has.
        let last_applied = if is_same_writer { current.record } else { 0 };
        let last_allowed = watermark.map_or(u64::MAX, |mark| mark.record.max(last_applied));
        let RecordRun { rows: journaled, last_record: record } =
            self.records_after(&head.manifest, start_after, last_allowed)?;
        let loses_records = is_same_writer && record < current.record;
        if loses_records && !poll.is_final {
            return Ok(Some("journal records are missing"));
        }

        if newer.is_some() || record != current.record || lacks_patches(&state.files) {
            let mut update = TreeUpdate { base: None, rows: RowSet::default(), notes: Vec::new() };
            let base_dir =
                self.checkpoints.join(format!("base-{:012}", head.manifest.base.sequence));
            if newer.is_some() {
                // Deltas cannot undo records that the tree has applied, so that needs the base.
                let reused = if loses_records {
                    None
                } else {
                    self.reusable_deltas(state, &current, &head.manifest, &sources)?
                };
                self.add_checkpoint(state, head, reused, &sources, &base_dir, &mut update)?;
            }

            for rows in journaled {
                update.rows.add_journaled(decode_rows(&rows)?);
            }
            update.notes.push((Note::Following, to_json(&record)?));
            self.apply(state, poll.reader, &update, newer.as_ref(), record)?;
        }

        if self.is_behind(&head.manifest, record, watermark) {
            return Ok(Some("the next journal record needs an earlier record or a checkpoint"));
        }
        if lacks_patches(&state.files) {
            return Ok(Some("some files' latest changes are on no backend yet"));
        }
        Ok(None)
    }

    /// Returns whether a tree at `manifest` and `record` has yet to reach the watermark. Without a
    /// watermark, returns whether the spool has a later record.
    fn is_behind(&self, manifest: &Manifest, record: u64, watermark: Option<&Watermark>) -> bool {
        let checkpoint = manifest.sequence;
        match watermark {
            Some(mark) => checkpoint < mark.checkpoint || record.max(checkpoint) < mark.record,
            None => self.spool.lock().after(manifest.writer.stream(), record).next().is_some(),
        }
    }

    /// Adds the records that the leader sent here directly to the spool, for a takeover.
    fn spool_received(&self) -> Result<()> {
        for record in self.received.lock().all() {
            self.spool.lock().insert(&record.read()?, Durability::Unsynced)?;
        }
        Ok(())
    }

    /// Polls the backends, and returns those that responded.
    fn read_backends<'p>(
        &self,
        state: &mut FollowState,
        poll: &Poll<'p>,
    ) -> Result<Vec<Source<'p>>> {
        for (id, _) in poll.backends {
            state.cursors.entry(id.clone()).or_default();
        }

        let source = |backend| Source { backend, bridge: poll.bridge };
        let cursors = &state.cursors;
        let bridge = poll.bridge;
        let last_checkpoint = poll.scope.watermark().map_or(u64::MAX, |mark| mark.checkpoint);
        let read = |(id, backend): &(BackendId, Arc<dyn Backend>)| {
            cursors[id].lock().poll(
                &Source { backend, bridge },
                self.volume,
                &self.spool,
                last_checkpoint,
            )
        };

        let mut sources = Vec::new();
        let mut failure = None;
        let mut has_unremoved_backend = false;
        for ((id, backend), result) in poll.backends.iter().zip(in_parallel(poll.backends, read)) {
            match result {
                Ok(()) => {
                    sources.push(source(backend));
                    has_unremoved_backend |= cursors[id].lock().tombstone.is_none();
                }
                Err(error) => {
                    (poll.failed)(id, &error);
                    failure = Some(error);
                }
            }
        }

        if let Some(error) = failure
            && (poll.is_final || sources.is_empty())
        {
            return Err(error);
        }
        if sources.is_empty() {
            return Err(BackendError::new(ErrorKind::Unavailable, "no backend is reachable").into());
        }
        if !has_unremoved_backend {
            return Err(BackendError::new(ErrorKind::Unavailable, Tombstone::ONLY_REMOVED).into());
        }

        state.has_polled = true;
        Ok(sources)
    }

    /// Returns the applicable records that follow `position` without a gap, up to the record
    /// `last`.
    fn records_after(
        &self,
        manifest: &Manifest,
        mut position: u64,
        last: u64,
    ) -> Result<RecordRun> {
        let mut rows = Vec::new();
        for record in self.spool.lock().after(manifest.writer.stream(), position) {
            let follows_gap = record.header.previous != position;
            let needs_newer_checkpoint = record.header.anchor > manifest.sequence;
            if follows_gap || record.header.sequence > last || needs_newer_checkpoint {
                break;
            }
            // Copy the rows, because a slice would keep the record's file data in memory too.
            rows.push(Bytes::copy_from_slice(&record.read()?.rows));
            position = record.header.sequence;
        }

        Ok(RecordRun { rows, last_record: position })
    }

    /// Returns how many deltas of `new` the tree already has, or `None` if the tree cannot reach
    /// `new` through deltas alone. If a new base can be skipped, starts downloading it in the
    /// background, for a later takeover.
    fn reusable_deltas(
        &self,
        state: &mut FollowState,
        current: &FollowProgress,
        new: &Manifest,
        sources: &[Source<'_>],
    ) -> Result<Option<usize>> {
        if let Some(reused) = known_deltas(current, new) {
            return Ok(Some(reused));
        }
        if !self.can_skip_base(current, new, sources)? {
            return Ok(None);
        }

        state.base_download.start(&self.checkpoints, new, sources)?;
        Ok(Some(0))
    }

    /// Returns whether the tree can reach `new` through its deltas alone, although `new` has
    /// another base. That is so if the delta that was written with the base continues the tree's
    /// head.
    fn can_skip_base(
        &self,
        current: &FollowProgress,
        new: &Manifest,
        sources: &[Source<'_>],
    ) -> Result<bool> {
        let Some(old) = &current.head else { return Ok(false) };
        let Some(first) = new.deltas.first() else { return Ok(false) };
        if old.manifest.writer != new.writer || first.sequence != new.base.sequence {
            return Ok(false);
        }

        let path = mirror::fetch(&self.checkpoints, first, sources)?;
        Ok(continued_checkpoint(&path)? == Some(old.manifest.sequence))
    }

    /// Downloads the checkpoint of `head`, and adds it to `update`.
    ///
    /// `reused` is the number of its deltas that the tree already has. `None` means that the deltas
    /// are not enough, so that the base is downloaded too. `base_dir` is the folder of that base.
    fn add_checkpoint<'u>(
        &self,
        state: &mut FollowState,
        head: &Head,
        reused: Option<usize>,
        sources: &[Source<'_>],
        base_dir: &'u Path,
        update: &mut TreeUpdate<'u>,
    ) -> Result<()> {
        let manifest = &head.manifest;
        if reused.is_none() {
            tracing::info!(checkpoint = manifest.sequence, "comparing the tree with a base");
            state.base_download.wait();
            update.base = Some(base_dir);
            for file in &manifest.base.files {
                mirror::fetch(&self.checkpoints, file, sources)?;
            }
        }

        for file in manifest.deltas.iter().skip(reused.unwrap_or(0)) {
            let path = mirror::fetch(&self.checkpoints, file, sources)?;
            update.rows.add_checkpointed(read_delta(&path)?);
        }

        let text = String::from_utf8_lossy(&head.bytes);
        update.notes.push((Note::FollowedManifest, to_json(&text)?));
        Ok(())
    }

    /// Applies an update durably. The tree is then at `record`, and at the head `newer` if there is
    /// one.
    fn apply(
        &self,
        state: &mut FollowState,
        reader: Option<&dyn TreeReader>,
        update: &TreeUpdate<'_>,
        newer: Option<&Head>,
        record: u64,
    ) -> Result<()> {
        let namespace = &self.namespace;
        // A *mark* flags a row as changed since the last checkpoint. The rows that are marked now
        // are in the new checkpoint, or the update marks them again, so the present marks are
        // cleared afterwards. The snapshot is taken only for the token that identifies them.
        let only_marked = true;
        let marks = match newer {
            Some(_) => Some(namespace.snapshot_rows(only_marked, &mut |_| Ok(()))?),
            None => None,
        };

        if let Some(reader) = reader {
            reader.set_updating(true);
        }
        let committed = self.commit_update(state, reader, update, newer, record);
        if let Some(reader) = reader {
            reader.set_updating(false);
        }
        committed?;
        failpoint::reach("follow.applied");

        if let Some(marks) = &marks {
            namespace.clear_marks(marks)?;
        }
        namespace.engine().persist()?;
        if let Some(head) = newer {
            self.prune(&head.manifest)?;
        }
        Ok(())
    }

    /// Prepares the transaction of an update, and commits it while the reader starts no read.
    fn commit_update(
        &self,
        state: &mut FollowState,
        reader: Option<&dyn TreeReader>,
        update: &TreeUpdate<'_>,
        newer: Option<&Head>,
        record: u64,
    ) -> Result<()> {
        let namespace = &self.namespace;
        let invalidate = |ino| {
            if let Some(reader) = reader {
                reader.invalidate(ino);
            }
        };
        // Committing consumes the transaction, so the `FnMut` below takes it out of an `Option`.
        let mut prepared = Some(namespace.updater.prepare_update(update, &invalidate)?);

        let mut commit = || {
            if let Some(prepared) = prepared.take() {
                prepared.commit()?;
            }

            let mut progress = self.progress.lock();
            if let Some(head) = newer {
                progress.head = Some(head.clone());
            }
            progress.record = record;
            drop(progress);

            state.files = patched_files(namespace, &self.spool.lock(), &state.files)?;
            Ok(state.files.clone())
        };
        match reader {
            Some(reader) => reader.publish(&mut commit),
            None => commit().map(drop),
        }
    }

    /// Deletes the files and records that `manifest` has made obsolete.
    fn prune(&self, manifest: &Manifest) -> std::io::Result<()> {
        mirror::prune(&self.checkpoints, manifest)?;
        let stream = manifest.writer.stream();
        let position = last_record_in(manifest);
        let obsolete = |record: &Header| {
            let covered = if record.stream == stream { position } else { manifest.sequence };
            record.sequence <= covered
        };
        let live_chains = self.namespace.chains.all().values().map(|chain| chain.id).collect();
        self.spool.lock().prune(obsolete, &live_chains)?;
        self.received.lock().prune(obsolete, &live_chains)
    }
}

impl FollowState {
    /// Returns the head that should replace `current`, or `None` to stay at it.
    fn next_head(&self, current: Option<&Head>, poll: &Poll<'_>) -> Option<Head> {
        let head_of = |cursor: &Mutex<BackendCursor>| cursor.lock().head.clone();
        let polled = poll.backends.iter().filter_map(|(id, _)| head_of(self.cursors.get(id)?));
        let best = match poll.scope {
            Scope::Newer => {
                choose_head(current, self.cursors.values().filter_map(head_of).collect())
            }
            Scope::UpTo(mark) => polled
                .filter(|head| head.manifest.sequence <= mark.checkpoint)
                .chain(current.cloned())
                .filter(|head| head.manifest.writer.stream() == mark.stream)
                .max_by_key(|head| head.manifest.sequence),
            Scope::InSync => ranked(polled.collect()).into_iter().next(),
        };
        best.filter(|best| current.is_none_or(|current| current.cid != best.cid))
    }

    /// Returns whether a new session has claimed a backend since the followed writer's changes were
    /// first read. What that writer adds afterwards was never acknowledged, and its successor may
    /// lack it.
    fn is_writer_replaced(&mut self) -> bool {
        let owners = &mut self.known_owners;
        // Once the wait has expired, the new owners are accepted as known.
        let is_overdue = owners.replaced_at.is_some_and(|time| time.elapsed() >= TAKEOVER_WAIT);
        let mut is_replaced = false;
        for (id, cursor) in &self.cursors {
            let Some(owner) = cursor.lock().owner.clone() else { continue };
            let is_first_owner_seen = owners.backends.insert(id.clone());
            if is_first_owner_seen || is_overdue {
                owners.sessions.insert(owner);
            } else {
                is_replaced |= !owners.sessions.contains(&owner);
            }
        }

        owners.replaced_at =
            if is_replaced { Some(owners.replaced_at.unwrap_or_else(Instant::now)) } else { None };
        is_replaced
    }
}

/// Returns the best of the backends' `heads` if it should replace `current`.
fn choose_head(current: Option<&Head>, mut heads: Vec<Head>) -> Option<Head> {
    let Some(current) = current else { return ranked(heads).into_iter().next() };
    let is_current_listed = heads.iter().any(|head| head.cid == current.cid);
    heads.retain(|head| {
        let is_known = Version::of(&head.manifest).is_in(&current.manifest.versions);
        // A lower sequence wins only if no backend has the current head as its newest any more,
        // which means that the backends were rolled back.
        !is_known && (head.manifest.sequence > current.manifest.sequence || !is_current_listed)
    });
    ranked(heads).into_iter().next()
}

/// Returns how many deltas of the checkpoint `new` the tree already has. Returns `None` if applying
/// the remaining deltas to the tree would not produce `new`.
fn known_deltas(current: &FollowProgress, new: &Manifest) -> Option<usize> {
    let old = &current.head.as_ref()?.manifest;
    let last_record = Version { writer: old.writer.stream().to_string(), sequence: current.record };
    // Deltas cannot undo journal records, so `new` must include those that the tree has applied.
    let has_records =
        old.writer == new.writer || current.record == 0 || last_record.is_in(&new.versions);
    let shared = old.deltas.iter().zip(&new.deltas).take_while(|(old, new)| old == new).count();
    // Within one session, the deltas that are gone were merged into later ones.
    let is_successor = old.writer == new.writer && old.sequence < new.sequence;
    let covers_old_deltas = shared == old.deltas.len() || is_successor;
    (has_records && old.base == new.base && covers_old_deltas).then_some(shared)
}
