//! Runs garbage collection passes over the backends of a volume.

use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::condemned::Condemned;
use super::lost_files;
use super::mark::Mark;
use super::nodes::{NodeReader, fetch_missing_roots};
use super::sweep::{Owners, Sweep};
use super::tracker::Tracker;
use crate::backends::{Backend, ErrorKind, Topic};
use crate::metadata::checkpoint::Manifest;
use crate::metadata::{ContentRecord, EventKind, MetadataError, Need};
use crate::replication::backend::status::BackendState;
use crate::replication::checkpoint::checkpointer::Checkpointer;
use crate::replication::checkpoint::event_files;
use crate::replication::checkpoint::transfer::Source;
use crate::replication::error::{ReplicationError, Result};
use crate::replication::history::{Heads, manifest_names, manifest_prefix, volume_of};
use crate::replication::history_data::retention::Retention;
use crate::replication::history_data::whole::is_recorded;
use crate::replication::machine::Content;
use crate::replication::ownership::claim_prefix;
use crate::replication::replicator::Replicator;
use crate::replication::send::deadline::{LevelDeadline, Patience};
use crate::replication::send::executor;
use crate::replication::shared::Shared;
use crate::runtime::failpoint;
use crate::types::{BackendId, Cid, VolumeId, cid};

/// Number of blocks per listing page.
const PAGE: usize = 1000;

/// Maximum number of released replicas handled per pass. The rest stay marked as live.
const MAX_RELEASED: usize = 4096;
/// More lost files than this stop a pass, wherever they are.
const MAX_LOST: usize = 100_000;

/// Number of pins per confirmation request to the other locations.
const CONFIRM_BATCH: usize = 256;

/// How long to wait for metadata uploads in flight, beyond those of checkpoints.
const UPLOAD_DEADLINE: Duration = Duration::from_secs(30);

/// How long to wait for the checkpoint to reach the backend, while it is not being uploaded.
const CHECKPOINT_DEADLINE: Duration = Duration::from_mins(2);

/// Polling interval for those waits.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The result of a GC pass over one backend.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Collected {
    /// Number of blocks listed.
    pub listed_blocks: u64,
    /// Total size of the listed blocks, in bytes.
    pub listed_bytes: u64,
    /// Number of listed blocks that are unreferenced.
    pub dead_blocks: u64,
    /// Total size of the unreferenced blocks, in bytes.
    pub dead_bytes: u64,
    /// Number of unreferenced blocks whose grace period has expired.
    pub due_blocks: u64,
    /// Total size of the blocks whose grace period has expired, in bytes.
    pub due_bytes: u64,
    /// Number of blocks deleted, including those of released replicas.
    pub deleted_blocks: u64,
    /// Bytes deleted, including those of released replicas.
    pub deleted_bytes: u64,
    /// Number of blocks kept because they became referenced or were used during the pass.
    pub kept_blocks: u64,
    /// Number of released replicas that were deleted.
    pub released_copies: u64,
    /// Number of released replicas kept because the other replicas lack a recent verification.
    pub waiting_copies: u64,
    /// When the next grace period expires, in seconds since the Unix epoch.
    pub next_due_s: Option<i64>,
    /// Whether there is more garbage than one pass can handle.
    pub more: bool,
}

/// Whether a GC pass deletes data. Each variant carries the grace period.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CollectMode {
    /// Dry run: reports what would be deleted with this grace period.
    Look(Duration),
    /// Condemns unreferenced blocks, and deletes those condemned at least this long ago.
    Delete(Duration),
}

/// Whether a pass obeys a backend's `collect=0`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CollectSetting {
    Obey,
    /// The owner has supplied keys for this pass, where the usual ones cannot delete.
    Ignore,
}

/// Collects garbage on backends.
pub struct BackendCollector {
    pub(super) shared: Arc<Shared>,
    pub(super) checkpointer: Arc<Checkpointer>,
    /// The directory that holds the lists of condemned blocks.
    pub(super) dir: PathBuf,
    volume: VolumeId,
}

/// The context of one GC pass.
pub(super) struct Pass<'p> {
    pub(super) shared: &'p Shared,
    pub(super) id: &'p BackendId,
    pub(super) backend: Arc<dyn Backend>,
    pub(super) tracker: &'p Tracker,
    pub(super) checkpointer: &'p Checkpointer,
    pub(super) progress: &'p dyn Fn(&Collected),
    pub(super) volume: VolumeId,
    setting: CollectSetting,
}

impl BackendCollector {
    /// Creates a collector for a volume's backends. It keeps the lists of condemned blocks in
    /// `dir`.
    #[must_use]
    pub fn new(
        replicator: &Replicator,
        checkpointer: Arc<Checkpointer>,
        dir: PathBuf,
        volume: VolumeId,
    ) -> Self {
        Self { shared: Arc::clone(&replicator.shared), checkpointer, dir, volume }
    }

    /// Runs one GC pass over a backend.
    ///
    /// # Errors
    /// Returns `NotCollected` with the reason if the pass is refused, `Fenced` if ownership is
    /// lost, or `ShuttingDown`. A backend error, a metadata error or an unreadable node also ends
    /// the pass, and nothing more is deleted.
    pub fn collect(&self, id: &BackendId, mode: CollectMode) -> Result<Collected> {
        self.collect_with_progress(id, mode, CollectSetting::Obey, &|_| ())
    }

    /// Like [`BackendCollector::collect`]. Passes the counts so far to `progress` after each page
    /// of the listing and each batch of deletions.
    pub(crate) fn collect_with_progress(
        &self,
        id: &BackendId,
        mode: CollectMode,
        setting: CollectSetting,
        progress: &dyn Fn(&Collected),
    ) -> Result<Collected> {
        let result = self.run_pass(id, mode, setting, progress);
        if matches!(mode, CollectMode::Delete(_)) {
            self.shared.registry.maintenance_failures.note(id, Topic::Collection, &result);
        }
        result
    }

    fn run_pass(
        &self,
        id: &BackendId,
        mode: CollectMode,
        setting: CollectSetting,
        progress: &dyn Fn(&Collected),
    ) -> Result<Collected> {
        let shared = &*self.shared;
        let no = |reason: &str| ReplicationError::NotCollected {
            id: id.clone(),
            reason: reason.to_owned(),
        };
        let backend = shared.registry.get(id).ok_or_else(|| no("it is unreachable"))?;
        let tracker = shared.registry.tracker(id).ok_or_else(|| no("it is unreachable"))?;
        let pass = Pass {
            shared,
            id,
            backend,
            tracker: &tracker,
            checkpointer: &self.checkpointer,
            progress,
            volume: self.volume,
            setting,
        };

        // A backend that was just added has to be reconciled first.
        self.checkpointer.serve_backends();
        pass.refuse(mode)?;
        fetch_missing_roots(shared)?;
        if matches!(mode, CollectMode::Delete(_)) {
            pass.delete_old_names()?;
            pass.end_old_whole_points()?;
        }

        let _watch = tracker.watch().ok_or_else(|| no("another GC pass is running there"))?;
        // Force senders to query every block that they rely on, so that the tracker sees it.
        shared.complete_nodes.forget(id);
        pass.wait_for_uploads()?;
        failpoint::reach("collect.begun");
        let (mut mark, spared, released) = pass.mark()?;
        failpoint::reach("collect.marked");

        let mut report = Collected::default();
        let grace = match mode {
            CollectMode::Delete(grace) => grace,
            CollectMode::Look(grace) => {
                pass.mark_retained_releases(&mut mark, &released, &mut report)?;
                pass.survey(&mut mark, &self.known(id), grace, &mut report)?;
                return Ok(report);
            }
        };

        pass.check_ownership()?;
        pass.write_checkpoint()?;
        failpoint::reach("collect.checkpointed");

        let mut sweep = Sweep { pass: &pass, mark: &mut mark, spared: &spared };
        sweep.released(&released, &mut report)?;
        let known = self.known(id);
        let (due, mut keep) = pass.survey(&mut mark, &known, grace, &mut report)?;
        pass.keep_unlisted(&mut mark, &due)?;
        failpoint::reach("collect.listed");
        let now_s = shared.clock.now().seconds;

        // Persist the list before deleting, so that a crash does not restart the grace periods.
        let mut all = due.clone();
        all.append(&mut keep.clone());
        super::condemned::store(&self.dir, id, &all, now_s)?;
        failpoint::reach("collect.condemned");

        let mut sweep = Sweep { pass: &pass, mark: &mut mark, spared: &spared };
        // A replica must stay complete as long as its root exists.
        for node in keep.iter().filter(|block| block.cid.codec() == cid::DAG_PB) {
            sweep.keep(&node.cid)?;
        }

        let left = sweep.delete(due, &Owners::new(), &mut report)?;
        keep.extend(left);
        super::condemned::store(&self.dir, id, &keep, now_s)?;
        failpoint::reach("collect.compacting");

        pass.compact()?;
        if report.deleted_blocks > 0 {
            pass.update_usage();
        }

        if mark.is_full() {
            tracing::warn!(backend = %id, "the GC mark set is saturated; some garbage is not collected");
        }
        Ok(report)
    }

    /// Returns when the backend's list of condemned blocks was last written, in seconds since the
    /// Unix epoch.
    #[must_use]
    pub fn last_pass_s(&self, id: &BackendId) -> Option<i64> {
        super::condemned::written_s(&self.dir, id)
    }

    pub(super) fn known(&self, id: &BackendId) -> HashMap<[u8; 32], i64> {
        let all = super::condemned::load(&self.dir, id).unwrap_or_else(|error| {
            tracing::warn!(backend = %id, %error, "cannot read the list of condemned blocks; restarting their grace period");
            Vec::new()
        });
        super::condemned::by_block(all)
    }
}

impl Pass<'_> {
    pub(super) fn source(&self) -> Source<'_> {
        Source { backend: &self.backend, bridge: &self.shared.calls.bridge }
    }

    pub(super) fn refusal(&self, reason: impl Into<String>) -> ReplicationError {
        ReplicationError::NotCollected { id: self.id.clone(), reason: reason.into() }
    }

    pub(super) fn check_running(&self) -> Result<()> {
        if self.shared.is_stopped() { Err(ReplicationError::ShuttingDown) } else { Ok(()) }
    }

    /// Reclaims the space of deleted blocks on backends that need explicit compaction.
    fn compact(&self) -> Result<()> {
        loop {
            self.check_ownership()?;
            if !self.shared.calls.wait(self.backend.compact())? {
                return Ok(());
            }
        }
    }

    /// Lets the uploads that wait for space resume now, instead of after the next probe.
    fn update_usage(&self) {
        match self.source().call(self.backend.usage()) {
            Ok(usage) => {
                self.shared.registry.set_usage(self.id, usage);
                self.shared.scheduler.notify();
            }
            Err(error) => {
                tracing::debug!(%error, backend = %self.id, "cannot query the backend's space usage");
            }
        }
    }

    /// Checks the preconditions of a pass.
    fn refuse(&self, mode: CollectMode) -> Result<()> {
        let can = self.backend.capabilities();
        let others_write = {
            let backend_table = self.shared.registry.backend_table().read();
            backend_table.get(self.id).is_some_and(|member| !member.settings.collect)
        };
        if others_write && self.setting == CollectSetting::Obey {
            return Err(self.refusal("its URL sets `collect=0`"));
        }
        if !can.list || !can.delete {
            return Err(self.refusal("it cannot list or delete blocks"));
        }

        let set_so = {
            let backend_table = self.shared.registry.backend_table().read();
            backend_table.get(self.id).is_some_and(|member| member.record.read_only)
        };
        if matches!(mode, CollectMode::Delete(_)) && (can.read_only || set_so) {
            return Err(self.refusal("it is read-only"));
        }
        if matches!(mode, CollectMode::Delete(_)) {
            self.checkpointer.await_reconciled(UPLOAD_DEADLINE);
            return self.check_ownership();
        }
        self.refuse_others()
    }

    /// Fails if another volume uses the backend, because its live blocks are unknown.
    fn refuse_others(&self) -> Result<()> {
        let names = self.source().call(self.backend.names("volumes/"))?;
        let other =
            names.iter().filter_map(|(name, _)| volume_of(name)).find(|id| *id != self.volume);
        match other {
            None => Ok(()),
            Some(other) if other.is_nil() => Err(self.refusal(
                "it is also a backup target, whose blocks would be deleted; give the volume its own folder or bucket",
            )),
            Some(other) => Err(self.refusal(format!(
                "volume {other} also stores data there, and its live blocks are unknown; give each volume its own folder or bucket to reclaim space"
            ))),
        }
    }

    /// Fails unless this session still owns the backend, and knows every history that uses it.
    pub(super) fn check_ownership(&self) -> Result<()> {
        self.check_running()?;
        if self.checkpointer.collection_blocker().is_some() {
            // A backend that has just returned is reconciled within moments.
            self.checkpointer.await_reconciled(UPLOAD_DEADLINE);
        }
        if let Some(reason) = self.checkpointer.collection_blocker() {
            return Err(self.refusal(reason));
        }
        self.checkpointer.verify_claim(self.id, &self.source())?;
        self.refuse_others()
    }

    fn wait_for_uploads(&self) -> Result<()> {
        let mut deadline = LevelDeadline::new(Patience::WhileUploading, UPLOAD_DEADLINE);
        while !self.tracker.is_quiet() {
            self.check_running()?;
            if deadline.has_expired(|| self.checkpointer.is_uploading_to(self.id)) {
                return Err(
                    self.refusal("timed out waiting for metadata uploads to finish; try again")
                );
            }
            self.shared.calls.pause(POLL_INTERVAL);
        }

        Ok(())
    }

    /// Writes a checkpoint and waits for it to reach the backend, so that the newest checkpoint
    /// there references no unmarked block. A full backend may take it only after the pass, and until
    /// then its checkpoint may name deleted files whose blocks are gone.
    fn write_checkpoint(&self) -> Result<()> {
        let sequence = self.checkpointer.write_local()?;
        self.await_checkpoint(sequence)
    }

    /// Waits until the backend has a checkpoint, or is too full for it.
    fn await_checkpoint(&self, sequence: u64) -> Result<()> {
        self.checkpointer.note_awaited(sequence);
        let mut deadline = LevelDeadline::new(Patience::WhileUploading, CHECKPOINT_DEADLINE);
        let has_no_room = || {
            let places = self.shared.registry.locations();
            places.get(self.id).is_some_and(|place| place.state == BackendState::Full)
                && !self.checkpointer.is_using_reserve(self.id)
        };

        while self.checkpointer.held_by(self.id) < sequence && !has_no_room() {
            self.check_running()?;
            if let Some(why) = self.shared.registry.write_refusal() {
                return Err(self.refusal(why));
            }
            if self.shared.registry.get(self.id).is_none() {
                return Err(self.refusal("it failed before it had the newest checkpoint"));
            }
            if deadline.has_expired(|| self.checkpointer.is_uploading_to(self.id)) {
                return Err(self.refusal(
                    "its newest checkpoint still references blocks that would be deleted",
                ));
            }
            self.shared.calls.pause(POLL_INTERVAL);
        }

        Ok(())
    }

    /// Ends the whole points that the backend need not keep: all of them if it holds only a share of
    /// the files now, or else those before the newest one that is recorded there.
    fn end_old_whole_points(&self) -> Result<()> {
        let namespace = &self.shared.namespace;
        let points = namespace.points.list();
        let marks = points.whole_on(self.id);
        let Some((_, newest)) = marks.last() else { return Ok(()) };

        if self.holds_only_a_share()? {
            namespace.whole.forget(self.id)?;
            let detail = "it no longer gets every file, so it keeps no whole state";
            let events = &self.shared.options.events;
            events.emit_at(EventKind::SettingChanged, self.id, self.id.as_str(), detail);
            return Ok(());
        }
        if marks.len() == 1 {
            return Ok(());
        }

        let sequence = self.checkpointer.write_local()?;
        self.await_checkpoint(sequence)?;
        if !is_recorded(self.checkpointer, newest) {
            self.checkpointer.allow_reserve(self.id);
            self.await_checkpoint(sequence)?;
        }

        let recorded = marks.iter().rfind(|(_, mark)| is_recorded(self.checkpointer, mark));
        let Some((point, _)) = recorded else { return Ok(()) };
        match namespace.whole.unmark_before(self.id, point.number) {
            // A newer point has taken its place meanwhile, and the next pass continues from there.
            Err(MetadataError::NotFound) => Ok(()),
            result => Ok(result?),
        }
    }

    /// Returns whether a policy keeps any referenced content off the backend.
    fn holds_only_a_share(&self) -> Result<bool> {
        let places = self.shared.registry.locations();
        if !places.gets_every_file(self.id, &self.shared.policies.base()) {
            return Ok(true);
        }

        let mut is_excluded = false;
        self.shared.namespace.each_content(&mut |_, record| {
            is_excluded = record.refs > 0
                && !self.has_replica_record(record)
                && !places.gets_every_file(self.id, &self.shared.machine.policy_of(record));
            if is_excluded { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        Ok(is_excluded)
    }

    /// Runs the mark phase. Returns the live blocks, the blocks of unreferenced pins that still
    /// record a replica on the backend, and the pins whose replica there is released and may be
    /// deleted.
    pub(super) fn mark(&self) -> Result<(Mark, Mark, Vec<(Cid, ContentRecord)>)> {
        let namespace = &self.shared.namespace;
        let stats = namespace.stats();
        let blocks = stats.blocks_estimate();
        let mut mark = Mark::new(blocks);

        // An undersized filter only spares more blocks than necessary.
        let mut spared = Mark::new(blocks / 8);
        self.mark_names(&mut mark)?;
        let in_hand: HashSet<Cid> =
            self.shared.machine.queues().lock().all_in_hand().into_iter().collect();
        let mut lost = HashSet::new();
        for root in &in_hand {
            self.mark_unless_lost(&mut mark, root, namespace.content(root)?.as_ref(), &mut lost)?;
        }

        let unqueued = self.shared.unqueued_uploads.lock().clone();
        for root in &unqueued {
            self.keep_part(&mut mark, root)?;
        }

        for (_, staged) in namespace.staged()? {
            if let Some(base) = staged.base {
                self.mark_content(&mut mark, &base)?;
            }
        }

        let mut released = Vec::new();
        let mut outcome = Ok(());
        namespace.each_content(&mut |root, record| {
            let given_up = record.is_given_up_at(self.id) && !in_hand.contains(root);
            if record.refs == 0 {
                if self.has_replica_record(record) {
                    outcome = self.keep_part(&mut spared, root);
                }
            } else if given_up && released.len() < MAX_RELEASED {
                released.push((*root, record.clone()));
            } else {
                outcome = self.mark_unless_lost(&mut mark, root, Some(record), &mut lost);
            }

            if outcome.is_ok() && self.shared.is_stopped() {
                outcome = Err(ReplicationError::ShuttingDown);
            }
            if outcome.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;

        outcome?;
        if let Some(reason) = lost_files::objection(namespace, &lost)? {
            return Err(self.refusal(reason));
        }

        let retention = Retention::new(namespace, self.shared.registry.locations());
        namespace.needed.each(&mut |root, needs| {
            self.check_running()?;
            if retention.is_kept_on(self.id, root, needs)?
                || self.is_unsent_edit(&retention, root, needs)?
            {
                self.keep_part(&mut mark, root)?;
            }
            Ok::<(), ReplicationError>(())
        })?;
        Ok((mark, spared, released))
    }

    /// Returns whether a version is kept only as local changes to blocks on the backends.
    fn is_unsent_edit(
        &self,
        retention: &Retention<'_>,
        root: &Cid,
        needs: &[Need<'_>],
    ) -> Result<bool> {
        let is_kept =
            |record: ContentRecord| !record.is_here() && retention.is_kept_locally(&record, needs);
        Ok(self.shared.namespace.content(root)?.is_some_and(is_kept)
            && self.shared.fetcher.here(root)?.is_some())
    }

    pub(super) fn mark_content(&self, mark: &mut Mark, root: &Cid) -> Result<()> {
        mark.content(root, false, &mut |id| self.shared.fetcher.block(id).map(Some))
    }

    /// Marks a content. If it has no good copy and an unreadable node, marks what can be reached, and
    /// adds it to `lost`.
    fn mark_unless_lost(
        &self,
        mark: &mut Mark,
        root: &Cid,
        record: Option<&ContentRecord>,
        lost: &mut HashSet<Cid>,
    ) -> Result<()> {
        let has_no_copy = record.is_some_and(|record| record.good_copies().next().is_none());
        // A failed walk would leave its nodes in `mark` as completely marked.
        if has_no_copy
            && lost.len() < MAX_LOST
            && self.mark_content(&mut Mark::new(0), root).is_err()
        {
            lost.insert(*root);
            return self.keep_part(mark, root);
        }
        self.mark_content(mark, root)
    }

    /// Returns whether a listed block must be kept, in which case its descendants are marked too.
    /// The mark is a Bloom filter; a false positive on a node is detected by an unmarked child.
    pub(super) fn is_needed(&self, mark: &mut Mark, id: &Cid) -> Result<bool> {
        let is_node = id.codec() == cid::DAG_PB;
        if self.tracker.is_touched(id) {
            if is_node && !mark.is_walked(id) {
                self.keep(mark, id)?;
            }
            return Ok(true);
        }

        if !mark.contains(id) {
            return Ok(false);
        }
        if !is_node || mark.is_walked(id) {
            return Ok(true);
        }
        Ok(self.node_reader().links(id)?.iter().all(|child| mark.contains(child)))
    }

    pub(super) fn node_reader(&self) -> NodeReader<'_> {
        NodeReader { shared: self.shared, source: self.source() }
    }

    /// Marks a block that stays on the backend, and all its descendants.
    pub(super) fn keep(&self, mark: &mut Mark, id: &Cid) -> Result<()> {
        let source = self.source();
        mark.content(id, false, &mut |id| match self.shared.fetcher.here(id)? {
            Some(data) => Ok(Some(data)),
            None => source.block(id).map(Some),
        })
    }

    /// Returns whether the pin records a good replica on the backend. A writer of the same data
    /// would rely on that record.
    fn has_replica_record(&self, record: &ContentRecord) -> bool {
        record.good_copies().any(|copy| copy.backend == *self.id)
    }

    /// Like [`Pass::keep`], but skips missing and corrupt nodes.
    fn keep_part(&self, mark: &mut Mark, id: &Cid) -> Result<()> {
        let source = self.source();
        mark.content(id, true, &mut |id| match self.shared.fetcher.here(id)? {
            Some(data) => Ok(Some(data)),
            None => match source.block(id) {
                Err(ReplicationError::Backend(error))
                    if matches!(error.kind, ErrorKind::NotFound | ErrorKind::Corrupt) =>
                {
                    Ok(None)
                }
                block => block.map(Some),
            },
        })
    }

    /// Marks the blocks of each unreferenced pin whose root is not due for deletion. A listing may
    /// omit the root, and the replica record is removed only together with the root.
    fn keep_unlisted(&self, mark: &mut Mark, due: &[Condemned]) -> Result<()> {
        let due: HashSet<[u8; 32]> =
            due.iter().map(|block| super::condemned::key(&block.cid)).collect();
        let mut outcome = Ok(());
        self.shared.namespace.each_content(&mut |root, record| {
            if record.refs == 0
                && self.has_replica_record(record)
                && !due.contains(&super::condemned::key(root))
            {
                outcome = self.keep_part(mark, root);
            }
            if outcome.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;

        outcome
    }

    /// Marks the blocks reachable from the volume's names: claims, checkpoints and event files.
    fn mark_names(&self, mark: &mut Mark) -> Result<()> {
        let source = self.source();
        let lost = |what: &str, error: &dyn std::fmt::Display| {
            self.refusal(format!("cannot resolve the blocks that {what} references: {error}"))
        };
        let mut files: HashMap<Cid, String> = HashMap::new();
        let (claims, names) =
            source.names_of_both(&claim_prefix(&self.volume), &manifest_prefix(&self.volume))?;
        claims.iter().for_each(|(_, record)| mark.block(record));

        let intact = |(_, id): &(u64, Cid)| *id != cid::of_nothing();
        for (sequence, id) in manifest_names(&self.volume, &names).into_iter().filter(intact) {
            let name = format!("{}{sequence:020}", manifest_prefix(&self.volume));
            mark.block(&id);
            let block = source.block(&id).map_err(|error| lost(&name, &error))?;
            for file in Manifest::decode(&block).map_err(|error| lost(&name, &error))?.files() {
                let root = file.cid.parse().map_err(|error| lost(&name, &error))?;
                files.insert(root, name.clone());
            }
        }

        // The files of the newest checkpoint are not uploaded twice, so protect them even if the
        // listing omitted its name.
        if let Some((manifest, id)) = self.checkpointer.newest() {
            mark.block(&id);
            for file in manifest.files() {
                let root =
                    file.cid.parse().map_err(|error| lost("the newest checkpoint", &error))?;
                self.keep_part(mark, &root)?;
            }
        }

        if self.shared.registry.peers().is_some() || !self.checkpointer.diverged_heads().is_empty()
        {
            // Leftovers, and what a former leader has uploaded since the backend was reconciled.
            for (_, head) in Heads::read(&source, &self.volume)?.conflicts {
                mark.block(&head.cid);
                head.manifest.roots()?.iter().try_for_each(|root| self.keep_part(mark, root))?;
            }
        }

        let events = source.call(self.backend.names(&event_files::prefix(&self.volume)))?;
        files.extend(events.into_iter().map(|(name, id)| (id, name)));
        for (root, name) in files {
            self.check_running()?;
            mark.content(&root, false, &mut |id| source.block(id).map(Some))
                .map_err(|error| lost(&name, &error))?;
        }
        Ok(())
    }

    /// Marks the released replicas that cannot be deleted yet.
    fn mark_retained_releases(
        &self,
        mark: &mut Mark,
        released: &[(Cid, ContentRecord)],
        report: &mut Collected,
    ) -> Result<()> {
        let roots: Vec<Cid> = released.iter().map(|(root, _)| *root).collect();
        let due = self.collectable(&roots)?;
        for root in &roots {
            if due.contains(root) {
                report.released_copies += 1;
            } else {
                self.mark_content(mark, root)?;
                report.waiting_copies += 1;
            }
        }

        Ok(())
    }

    /// Lists all blocks. Returns the unreferenced ones that are due, and those still in their grace
    /// period.
    fn survey(
        &self,
        mark: &mut Mark,
        known: &HashMap<[u8; 32], i64>,
        grace: Duration,
        report: &mut Collected,
    ) -> Result<(Vec<Condemned>, Vec<Condemned>)> {
        let now_s = self.shared.clock.now().seconds;
        let grace_s = i64::try_from(grace.as_secs()).unwrap_or(i64::MAX);
        let mut due = Vec::new();
        let mut keep = Vec::new();
        let mut from: Option<String> = None;
        loop {
            self.check_running()?;
            let page = self.shared.calls.wait(self.backend.list(from.as_deref(), PAGE))?;
            for (cid, bytes) in page.blocks {
                report.listed_blocks += 1;
                report.listed_bytes += bytes;
                if self.is_needed(mark, &cid)? {
                    continue;
                }
                report.dead_blocks += 1;
                report.dead_bytes += bytes;

                // A future timestamp means that the clock was set back.
                let since =
                    known.get(&super::condemned::key(&cid)).copied().filter(|at| *at <= now_s);
                let block = Condemned { cid, bytes, since_s: since.unwrap_or(now_s) };
                if since.is_some_and(|since| now_s.saturating_sub(since) >= grace_s) {
                    report.due_blocks += 1;
                    report.due_bytes += bytes;
                    due.push(block);
                } else if due.len() + keep.len() < super::condemned::MAX_CONDEMNED {
                    let at = block.since_s.saturating_add(grace_s);
                    report.next_due_s = Some(report.next_due_s.map_or(at, |next| next.min(at)));
                    keep.push(block);
                } else {
                    report.more = true;
                    self.keep(mark, &cid)?;
                }
            }

            (self.progress)(report);
            match page.next {
                None => return Ok((due, keep)),
                Some(next) if from.as_ref() == Some(&next) => {
                    return Err(self.refusal("its block listing does not advance"));
                }
                Some(next) => from = Some(next),
            }
        }
    }

    /// Returns the roots whose replica on the backend is released and safe to delete.
    pub(super) fn collectable(&self, roots: &[Cid]) -> Result<HashSet<Cid>> {
        let mut all = HashSet::new();
        for roots in roots.chunks(CONFIRM_BATCH) {
            let confirmed = executor::confirm(self.shared, self.id, roots)?;
            let places = self.shared.registry.locations();
            let moment = self.shared.machine.moment(&places);
            for root in roots {
                let Some(record) = self.shared.namespace.content(root)? else { continue };
                let policy = self.shared.machine.policy_of(&record);
                let content = Content { root, record: &record, policy: &policy };
                let given_up = record.is_given_up_at(self.id);
                let confirmed = confirmed.get(root).map_or(&[][..], Vec::as_slice);
                if given_up && content.may_collect(self.id, confirmed, &moment) {
                    all.insert(*root);
                }
            }
        }

        Ok(all)
    }
}
