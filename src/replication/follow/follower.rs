//! [`Follower`], which moves a tree forward along the writer's history.
//!
//! A follower is a node that shows the changes of another, the *writer*. The *tree* is its local
//! copy of the metadata. The writer publishes checkpoints, each described by a *manifest*, and
//! between them a *stream* of journal records. The follower downloads the records into a local
//! *spool*.
//!
//! The tree is always one manifest (its *head*) plus the consecutive records after it, as a
//! recovery would load them. Both positions are stored in the transaction that applies their rows.
//! In a cluster, the leader's *watermark* limits them to changes that no failover can take back.

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use super::mirror;
use super::patched::{PatchedFiles, patched_files};
use super::peers::Watermark;
use super::poll::BackendCursor;
use super::spool::{Durability, RecordSpool};
use crate::backends::{Backend, BackendError, ErrorKind};
use crate::metadata::checkpoint::{
    Manifest, RowSet, TreeUpdate, continued_checkpoint, decode_rows, read_delta,
};
use crate::metadata::{MetadataError, Namespace, Note};
use crate::replication::checkpoint::transfer::Source;
use crate::replication::error::{ReplicationError, Result};
use crate::replication::history::{Head, Tombstone, Version};
use crate::replication::journal::record::{Header, Record};
use crate::replication::recovery::survey::ranked;
use crate::runtime::{Bridge, failpoint, in_parallel};
use crate::types::{BackendId, Ino, VolumeId};

/// The time for which a replaced writer's changes are ignored while its successor has published
/// nothing.
const TAKEOVER_HOLD: Duration = Duration::from_secs(10);
/// Limits on the records that the leader has sent and no checkpoint covers yet.
const MAX_RECEIVED_RECORDS: usize = 32_768;
const MAX_RECEIVED_BYTES: u64 = 512 << 20;

/// A reader of the tree, which caches parts of it.
pub(crate) trait TreeReader {
    /// An update begins, or has ended. Nothing that is read in between may stay cached.
    fn set_updating(&self, updating: bool);

    /// The update in progress may change this inode.
    fn invalidate(&self, ino: Ino);

    /// Runs `commit` while no read starts, and then reads the files that it returns from their
    /// patches.
    fn publish(&self, commit: &mut dyn FnMut() -> Result<PatchedFiles>) -> Result<()>;
}

/// Selects which of the changes on the polled backends an update applies.
#[derive(Clone, Copy)]
pub(crate) enum Scope<'s> {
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
pub(crate) struct Poll<'p> {
    pub backends: &'p [(BackendId, Arc<dyn Backend>)],
    pub scope: Scope<'p>,
    pub bridge: &'p Bridge,
    pub reader: Option<&'p dyn TreeReader>,
    /// Whether the previous writer is fenced. Everything that it left is then applied, and every
    /// backend must respond.
    pub is_final: bool,
    /// Receives the failures of single backends.
    pub failed: &'p dyn Fn(&BackendId, &ReplicationError),
}

/// A follower's position and freshness.
#[derive(Debug, Clone, Default)]
pub(crate) struct FollowProgress {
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
struct Owners {
    sessions: HashSet<String>,
    backends: HashSet<BackendId>,
    replaced_at: Option<Instant>,
}

/// The state that a follower carries from one update to the next. It is locked during an update.
#[derive(Default)]
pub(super) struct Tail {
    cursors: BTreeMap<BackendId, Mutex<BackendCursor>>,
    owners: Owners,
    pub prefetch: mirror::Prefetch,
    files: PatchedFiles,
    /// Some backend has been read in this session.
    has_polled: bool,
    /// The tree is being turned into a writer's, and takes no more updates.
    pub is_finished: bool,
}

/// Keeps a read-only tree up to date with the checkpoints and journal records of another machine.
///
/// Lock order: `tail`, then one of the others.
pub(crate) struct Follower {
    pub(super) namespace: Arc<Namespace>,
    volume: VolumeId,
    pub(super) checkpoints: PathBuf,
    pub(super) tail: Mutex<Tail>,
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

/// Returns the last record of the manifest's own writer that it contains.
fn position_of(manifest: &Manifest) -> u64 {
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

    /// Makes a tree a follower's. Unless it equals `loaded`, the first update replaces it, so its
    /// changes must be on the backends.
    pub fn begin(namespace: &Namespace, loaded: Option<&Head>) -> Result<(), MetadataError> {
        match loaded {
            Some(head) => {
                let text = String::from_utf8_lossy(&head.bytes);
                namespace.notes.write(&Note::FollowedManifest, &text)?;
            }
            None => namespace.notes.remove(&[Note::FollowedManifest])?,
        }

        let record = loaded.map_or(0, |head| position_of(&head.manifest));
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
            tail: Mutex::new(Tail { files, ..Tail::default() }),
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

    pub fn is_finished(&self) -> bool {
        self.tail.lock().is_finished
    }

    /// Returns the tombstones that were found since the last call.
    pub fn take_tombstones(&self) -> Vec<(BackendId, Tombstone)> {
        let tail = self.tail.lock();
        tail.cursors
            .iter()
            .filter_map(|(id, cursor)| Some((id.clone(), cursor.lock().tombstone.take()?)))
            .collect()
    }

    pub fn patched_files(&self) -> PatchedFiles {
        self.tail.lock().files.clone()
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
        let mut tail = self.tail.lock();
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
        let outcome = self.update_locked(&mut tail, poll);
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

    /// Downloads the patches that the tree's files lack, and applies nothing newer. A power cut can
    /// take them, because the spool is not synced.
    pub fn restore_patches(&self, poll: &Poll<'_>) -> Result<()> {
        let mut tail = self.tail.lock();
        // A committed file whose patches are missing is not among the files.
        let may_lack_some = !tail.has_polled && self.namespace.chains.count() > 0;
        if tail.is_finished || !(may_lack_some || lacks_patches(&tail.files)) {
            return Ok(());
        }
        self.read_backends(&mut tail, poll)?;

        let mut reload = || {
            tail.files = patched_files(&self.namespace, &self.spool.lock(), &tail.files)?;
            Ok(tail.files.clone())
        };
        match poll.reader {
            Some(reader) => reader.publish(&mut reload),
            None => reload().map(drop),
        }
    }

    /// Performs one update. Returns the reason why the tree is still not current, if there is one.
    fn update_locked(&self, tail: &mut Tail, poll: &Poll<'_>) -> Result<Option<&'static str>> {
        if tail.is_finished {
            return Ok(Some("this node is becoming the writer"));
        }

        let sources = self.read_backends(tail, poll)?;
        if poll.is_final {
            self.spool_received()?;
        }

        let current = self.progress();
        let newer = tail.next_head(current.head.as_ref(), poll);
        let watermark = poll.scope.watermark();
        let Some(head) = newer.as_ref().or(current.head.as_ref()) else {
            return Ok(Some("no backend has a checkpoint of the volume"));
        };
        let is_same_writer =
            current.head.as_ref().is_some_and(|old| old.manifest.writer == head.manifest.writer);
        if !is_same_writer {
            tail.owners = Owners::default();
        }

        let is_replaced = match watermark {
            Some(mark) => mark.checkpoint == 0 || mark.stream != head.manifest.writer.stream(),
            None => tail.is_writer_replaced(),
        };
        if is_replaced && !poll.is_final {
            return Ok(Some(
                "the writer was replaced, and its successor has published nothing yet",
            ));
        }

        let start_after =
            if newer.is_some() { position_of(&head.manifest) } else { current.record };
        // A watermark never takes back records that the tree already has.
        let last_applied = if is_same_writer { current.record } else { 0 };
        let last_allowed = watermark.map_or(u64::MAX, |mark| mark.record.max(last_applied));
        let RecordRun { rows: journaled, last_record: record } =
            self.records_after(&head.manifest, start_after, last_allowed)?;
        let loses_records = is_same_writer && record < current.record;
        if loses_records && !poll.is_final {
            return Ok(Some("journal records are missing"));
        }

        if newer.is_some() || record != current.record || lacks_patches(&tail.files) {
            let mut update = TreeUpdate { base: None, rows: RowSet::default(), notes: Vec::new() };
            let base = self.checkpoints.join(format!("base-{:012}", head.manifest.base.sequence));
            if newer.is_some() {
                let reused = if loses_records {
                    None
                } else {
                    self.reusable_deltas(tail, &current, &head.manifest, &sources)?
                };
                if reused.is_none() {
                    tracing::info!(
                        checkpoint = head.manifest.sequence,
                        "comparing the tree with a base"
                    );
                    tail.prefetch.finish();
                    update.base = Some(&base);
                }

                self.read_checkpoint(&head.manifest, reused, &sources, &mut update.rows)?;
                let text = String::from_utf8_lossy(&head.bytes);
                update.notes.push((Note::FollowedManifest, to_json(&text)?));
            }

            for rows in journaled {
                update.rows.add_journaled(decode_rows(&rows)?);
            }
            update.notes.push((Note::Following, to_json(&record)?));
            self.apply(tail, poll.reader, &update, newer.as_ref(), record)?;
        }

        let is_behind = self.is_behind(&head.manifest, record, watermark);
        Ok(if is_behind {
            Some("the next journal record needs an earlier record or a checkpoint")
        } else {
            lacks_patches(&tail.files).then_some("some files' latest changes are on no backend yet")
        })
    }

    /// Returns whether a tree at `manifest` and `record` is short of the watermark, or without one,
    /// of a record in the spool.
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
    fn read_backends<'p>(&self, tail: &mut Tail, poll: &Poll<'p>) -> Result<Vec<Source<'p>>> {
        for (id, _) in poll.backends {
            tail.cursors.entry(id.clone()).or_default();
        }

        let source = |backend| Source { backend, bridge: poll.bridge };
        let cursors = &tail.cursors;
        let bridge = poll.bridge;
        let last = poll.scope.watermark().map_or(u64::MAX, |mark| mark.checkpoint);
        let read = |(id, backend): &(BackendId, Arc<dyn Backend>)| {
            cursors[id].lock().poll(&Source { backend, bridge }, self.volume, &self.spool, last)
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

        tail.has_polled = true;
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
            if record.header.previous != position
                || record.header.sequence > last
                || record.header.anchor > manifest.sequence
            {
                break;
            }
            // A copy, which does not keep the record's file data in memory.
            rows.push(Bytes::copy_from_slice(&record.read()?.rows));
            position = record.header.sequence;
        }

        Ok(RecordRun { rows, last_record: position })
    }

    /// Returns how many of the deltas of `new` the tree has, if the others lead to `new` without
    /// its base. A new base is then downloaded in the background.
    fn reusable_deltas(
        &self,
        tail: &mut Tail,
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

        tail.prefetch.start(&self.checkpoints, new, sources)?;
        Ok(Some(0))
    }

    /// Returns whether the deltas of `new` lead to it from the tree, although it has a new base.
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

    /// Downloads a checkpoint, and reads its deltas but the first `reused`.
    fn read_checkpoint(
        &self,
        manifest: &Manifest,
        reused: Option<usize>,
        sources: &[Source<'_>],
        rows: &mut RowSet,
    ) -> Result<()> {
        if reused.is_none() {
            for file in &manifest.base.files {
                mirror::fetch(&self.checkpoints, file, sources)?;
            }
        }

        for file in manifest.deltas.iter().skip(reused.unwrap_or(0)) {
            rows.add_checkpointed(read_delta(&mirror::fetch(&self.checkpoints, file, sources)?)?);
        }
        Ok(())
    }

    /// Applies an update durably. The tree is then at `record`, and at the head `newer` if there is
    /// one.
    fn apply(
        &self,
        tail: &mut Tail,
        reader: Option<&dyn TreeReader>,
        update: &TreeUpdate<'_>,
        newer: Option<&Head>,
        record: u64,
    ) -> Result<()> {
        let namespace = &self.namespace;
        // The rows that are dirty now are in the new checkpoint, or the update marks them again.
        let only_marked = true;
        let marks = match newer {
            Some(_) => Some(namespace.snapshot_rows(only_marked, &mut |_| Ok(()))?),
            None => None,
        };

        if let Some(reader) = reader {
            reader.set_updating(true);
        }
        let published = self.publish(tail, reader, update, newer, record);
        if let Some(reader) = reader {
            reader.set_updating(false);
        }
        published?;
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
    fn publish(
        &self,
        tail: &mut Tail,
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

            tail.files = patched_files(namespace, &self.spool.lock(), &tail.files)?;
            Ok(tail.files.clone())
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
        let position = position_of(manifest);
        let obsolete = |record: &Header| {
            let covered = if record.stream == stream { position } else { manifest.sequence };
            record.sequence <= covered
        };
        let live = self.namespace.chains.all().values().map(|chain| chain.id).collect();
        self.spool.lock().prune(obsolete, &live)?;
        self.received.lock().prune(obsolete, &live)
    }
}

impl Tail {
    /// Returns the head that should replace `current`.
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
        let owners = &mut self.owners;
        let is_overdue = owners.replaced_at.is_some_and(|time| time.elapsed() >= TAKEOVER_HOLD);
        let mut is_replaced = false;
        for (id, cursor) in &self.cursors {
            let Some(owner) = cursor.lock().owner.clone() else { continue };
            if owners.backends.insert(id.clone()) || is_overdue {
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
    let is_listed = heads.iter().any(|head| head.cid == current.cid);
    heads.retain(|head| {
        // A lower number wins only if the backends were rolled back.
        !Version::of(&head.manifest).is_in(&current.manifest.versions)
            && (head.manifest.sequence > current.manifest.sequence || !is_listed)
    });
    ranked(heads).into_iter().next()
}

/// Returns how many deltas of the checkpoint `new` the tree already has. Returns `None` if applying
/// the remaining deltas to the tree would not produce `new`.
fn known_deltas(current: &FollowProgress, new: &Manifest) -> Option<usize> {
    let old = &current.head.as_ref()?.manifest;
    let last = Version { writer: old.writer.stream().to_string(), sequence: current.record };
    // Deltas cannot undo journal records, so `new` must include those that the tree has applied.
    let has_records = old.writer == new.writer || current.record == 0 || last.is_in(&new.versions);
    let shared = old.deltas.iter().zip(&new.deltas).take_while(|(old, new)| old == new).count();
    // Within one session, the deltas that are gone were merged into later ones.
    let is_successor = old.writer == new.writer && old.sequence < new.sequence;
    (has_records && old.base == new.base && (shared == old.deltas.len() || is_successor))
        .then_some(shared)
}
