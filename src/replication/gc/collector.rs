//! Runs garbage collection passes over the backends of a volume.
//!
//! [`BackendCollector`] runs a pass over one backend. A [`Pass`] holds the context of its steps,
//! and makes the checks that refuse or end it. The steps are:
//!
//! 1. Track concurrent uploads, so that the blocks they use are not deleted.
//! 2. Mark the *live* blocks, which must stay. All other blocks are *garbage*.
//! 3. Write a checkpoint of the metadata that references no garbage.
//! 4. Delete the released replicas.
//! 5. List the blocks and *condemn* the garbage: record when it was first found. Delete the blocks
//!    that an earlier pass condemned at least one grace period ago.
//!
//! Only the session that owns a backend may delete there. It must first reconcile the backend.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_backends::{Backend, Topic};
use cairnfs_base::runtime::failpoint;
use cairnfs_base::types::{BackendId, Cid, VolumeId, cid};
use cairnfs_metadata::{ContentRecord, EventKind, MetadataError};
use serde::{Deserialize, Serialize};

use super::condemned::{self, Condemned};
use super::mark::Mark;
use super::nodes::fetch_missing_roots;
use super::sweep::{PinsByBlock, Sweep};
use super::tracker::Tracker;
use crate::backend::status::BackendState;
use crate::checkpoint::checkpointer::Checkpointer;
use crate::checkpoint::transfer::Source;
use crate::error::{ReplicationError, Result};
use crate::history::volume_of;
use crate::history_data::whole::is_recorded;
use crate::machine::{Content, Member};
use crate::replicator::Replicator;
use crate::scrub::presence::{self, ListedBlocks};
use crate::send::deadline::LevelDeadline;
use crate::send::executor;
use crate::shared::Shared;

/// Number of blocks per listing page.
const BLOCKS_PER_PAGE: usize = 1000;

/// Number of contents whose other replicas are confirmed in one batch.
const CONFIRM_BATCH: usize = 256;

/// The time limit for metadata uploads in flight, which is extended while a checkpoint is being
/// uploaded. Also limits the wait for the backends to be reconciled.
const UPLOAD_DEADLINE: Duration = Duration::from_secs(30);

/// The time limit for the checkpoint to reach the backend, while it is not being uploaded.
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
    /// Number of listed blocks that are garbage.
    pub dead_blocks: u64,
    /// Total size of the garbage blocks, in bytes.
    pub dead_bytes: u64,
    /// Number of garbage blocks whose grace period has expired.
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
    /// Condemns garbage, and deletes the blocks condemned at least this long ago.
    Delete(Duration),
}

/// Whether a pass obeys the setting `collect=0`, which turns off garbage collection on a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CollectSetting {
    Obey,
    /// The pass runs anyway, because the user has supplied credentials that can delete.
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
    /// Records the blocks that concurrent uploads use, which must not be deleted.
    pub(super) tracker: &'p Tracker,
    pub(super) checkpointer: &'p Checkpointer,
    /// Receives the counts so far.
    pub(super) progress: &'p dyn Fn(&Collected),
    pub(super) volume: VolumeId,
    setting: CollectSetting,
}

/// The result of the mark phase. A *pin* is a file's content with the record of its replicas.
pub(super) struct Marked {
    /// The blocks that must stay on the backend.
    pub live: Mark,
    /// The blocks of unreferenced pins that still record a replica on the backend.
    pub spared: Mark,
    /// The pins whose replica on the backend is released, and may be deleted.
    pub released: Vec<ReleasedPin>,
}

/// A referenced pin whose replica on the backend is released.
pub(super) struct ReleasedPin {
    pub root: Cid,
    pub record: ContentRecord,
}

/// The blocks in a backend's listing that are not live.
#[derive(Default)]
struct Garbage {
    /// The blocks whose grace period has expired.
    due: Vec<Condemned>,
    /// The blocks that are still within their grace period.
    in_grace: Vec<Condemned>,
    /// The whole listing, live blocks included, if the scrub needs it.
    listed: Option<ListedBlocks>,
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
    pub fn collect_with_progress(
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
        let refusal = |reason: &str| ReplicationError::NotCollected {
            id: id.clone(),
            reason: reason.to_owned(),
        };
        let backend = shared.registry.get(id).ok_or_else(|| refusal("it is unreachable"))?;
        let tracker = shared.registry.tracker(id).ok_or_else(|| refusal("it is unreachable"))?;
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

        // A backend that was just added must first be reconciled. Its publisher thread does that,
        // so start one for each backend that has none.
        self.checkpointer.start_publishers();
        pass.check_preconditions(mode)?;
        fetch_missing_roots(shared)?;
        if matches!(mode, CollectMode::Delete(_)) {
            // Old checkpoints and restore points keep blocks live, so drop them before marking.
            pass.delete_old_names()?;
            pass.expire_restore_points()?;
        }

        let _tracking =
            tracker.begin_pass().ok_or_else(|| refusal("another GC pass is running there"))?;
        // Forget which DAG nodes are known to be complete on the backend. Uploads must then query
        // every block that they rely on, so that the tracker sees it.
        shared.complete_nodes.forget(id);
        pass.wait_for_uploads()?;
        failpoint::reach("collect.begun");
        let marked = pass.mark()?;
        failpoint::reach("collect.marked");

        match mode {
            CollectMode::Look(grace) => self.dry_run(&pass, marked, grace),
            CollectMode::Delete(grace) => self.delete_garbage(&pass, marked, grace),
        }
    }

    /// Reports what [`Self::delete_garbage`] would delete.
    fn dry_run(&self, pass: &Pass<'_>, marked: Marked, grace: Duration) -> Result<Collected> {
        let Marked { mut live, released, .. } = marked;
        let mut report = Collected::default();
        pass.mark_retained_releases(&mut live, &released, &mut report)?;
        pass.list_garbage(&mut live, &self.condemned_since(pass.id), grace, &mut report)?;
        Ok(report)
    }

    /// Runs the steps of a pass that follow the mark phase. The tracker must still be recording.
    fn delete_garbage(
        &self,
        pass: &Pass<'_>,
        marked: Marked,
        grace: Duration,
    ) -> Result<Collected> {
        let Marked { mut live, spared, released } = marked;
        let id = pass.id;
        let mut report = Collected::default();

        pass.check_ownership()?;
        pass.write_checkpoint()?;
        failpoint::reach("collect.checkpointed");

        let mut sweep = Sweep { pass, mark: &mut live, spared: &spared };
        sweep.delete_released(&released, &mut report)?;

        let condemned_since = self.condemned_since(id);
        let Garbage { due, in_grace, listed } =
            pass.list_garbage(sweep.mark, &condemned_since, grace, &mut report)?;
        pass.mark_unlisted_pins(sweep.mark, &due)?;
        failpoint::reach("collect.listed");

        // Persist the list before deleting, so that a crash does not restart the grace periods.
        let now_s = self.shared.clock.now().seconds;
        condemned::store(&self.dir, id, &[due.as_slice(), &in_grace].concat(), now_s)?;
        failpoint::reach("collect.condemned");

        // A replica must stay complete as long as its root exists.
        for node in in_grace.iter().filter(|block| block.cid.codec() == cid::DAG_PB) {
            sweep.mark_subtree(&node.cid)?;
        }

        // These blocks belong to no released replica, so the map of their pins is empty.
        let mut remaining = in_grace;
        remaining.extend(sweep.delete(due, &PinsByBlock::new(), &mut report)?);

        // Persist the list again, now without the deleted blocks.
        condemned::store(&self.dir, id, &remaining, now_s)?;
        failpoint::reach("collect.compacting");

        pass.compact()?;
        if report.deleted_blocks > 0 {
            pass.update_usage();
        }

        if let Some(listed) = listed {
            presence::check(&self.shared, id, &listed)?;
        }

        if live.is_full() {
            tracing::warn!(
                backend = %id,
                "the GC mark set is saturated; some garbage is not collected"
            );
        }
        Ok(report)
    }

    /// Returns when the backend's list of condemned blocks was last written, in seconds since the
    /// Unix epoch.
    #[must_use]
    pub fn last_pass_s(&self, id: &BackendId) -> Option<i64> {
        condemned::written_s(&self.dir, id)
    }

    /// Returns when each block on the backend's list was condemned, by [`condemned::key`].
    fn condemned_since(&self, id: &BackendId) -> HashMap<[u8; 32], i64> {
        let blocks = condemned::load(&self.dir, id).unwrap_or_else(|error| {
            tracing::warn!(
                backend = %id,
                %error,
                "cannot read the list of condemned blocks; restarting their grace period"
            );
            Vec::new()
        });
        condemned::times_by_key(blocks)
    }
}

impl Pass<'_> {
    pub(super) fn source(&self) -> Source<'_> {
        Source { backend: &self.backend, bridge: &self.shared.calls.bridge }
    }

    /// Returns the error with which the pass is refused for `reason`.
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

    /// Fails if the backend may not or cannot be collected in this `mode`.
    fn check_preconditions(&self, mode: CollectMode) -> Result<()> {
        let capabilities = self.backend.capabilities();
        let is_disabled = self.table_entry_matches(|entry| !entry.settings.collect);
        if is_disabled && self.setting == CollectSetting::Obey {
            return Err(self.refusal("its URL sets `collect=0`"));
        }
        if !capabilities.list || !capabilities.delete {
            return Err(self.refusal("it cannot list or delete blocks"));
        }

        let is_set_read_only = self.table_entry_matches(|entry| entry.record.read_only);
        match mode {
            CollectMode::Look(_) => self.refuse_other_volumes(),
            CollectMode::Delete(_) if capabilities.read_only || is_set_read_only => {
                Err(self.refusal("it is read-only"))
            }
            CollectMode::Delete(_) => {
                self.checkpointer.await_reconciled(UPLOAD_DEADLINE);
                self.check_ownership()
            }
        }
    }

    /// Returns whether the backend's entry in the backend table satisfies `predicate`.
    fn table_entry_matches(&self, predicate: impl FnOnce(&Member) -> bool) -> bool {
        self.shared.registry.backend_table().read().get(self.id).is_some_and(predicate)
    }

    /// Fails if another volume uses the backend, because its live blocks are unknown.
    fn refuse_other_volumes(&self) -> Result<()> {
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
        self.refuse_other_volumes()
    }

    /// Waits for the metadata uploads in flight. Refuses the pass if they take too long.
    fn wait_for_uploads(&self) -> Result<()> {
        let mut deadline = LevelDeadline::new(UPLOAD_DEADLINE, &self.shared.clock);
        while !self.tracker.has_no_uploads() {
            self.check_running()?;
            if deadline.has_expired(self.checkpointer.upload_state(self.id)) {
                return Err(
                    self.refusal("timed out waiting for metadata uploads to finish; try again")
                );
            }
            self.shared.calls.pause(POLL_INTERVAL);
        }

        Ok(())
    }

    /// Writes a checkpoint and waits for it to reach the backend, so that the newest checkpoint
    /// there references no garbage.
    ///
    /// A full backend is not waited for. It may accept the checkpoint only after the pass, and
    /// until then its old checkpoint may name deleted files whose blocks are gone.
    fn write_checkpoint(&self) -> Result<()> {
        let sequence = self.checkpointer.write_local()?;
        self.await_checkpoint(sequence)
    }

    /// Waits until the backend has checkpoint `sequence` or a newer one, or is too full for it.
    fn await_checkpoint(&self, sequence: u64) -> Result<()> {
        self.checkpointer.note_awaited(sequence);
        let mut deadline = LevelDeadline::new(CHECKPOINT_DEADLINE, &self.shared.clock);
        // A full backend may still accept the checkpoint in its reserved space.
        let is_full = || {
            let locations = self.shared.registry.locations();
            locations.get(self.id).is_some_and(|backend| backend.state == BackendState::Full)
                && !self.checkpointer.is_using_reserve(self.id)
        };
        let newest_stored_sequence = || self.checkpointer.sequence_held_by(self.id);

        while newest_stored_sequence() < sequence && !is_full() {
            self.check_running()?;
            if let Some(reason) = self.shared.registry.write_refusal() {
                return Err(self.refusal(reason));
            }
            if self.shared.registry.get(self.id).is_none() {
                return Err(self.refusal("it failed before it had the newest checkpoint"));
            }
            if deadline.has_expired(self.checkpointer.upload_state(self.id)) {
                return Err(self.refusal(
                    "its newest checkpoint still references blocks that would be deleted",
                ));
            }
            self.shared.calls.pause(POLL_INTERVAL);
        }

        Ok(())
    }

    /// Stops retaining the data of old restore points on the backend. This concerns its *whole
    /// points*: the restore points for which it has all the data.
    ///
    /// If the volume's policy no longer gives the backend every file, all its whole points expire.
    /// Otherwise the newest one that a checkpoint on the backend records is kept, and the older
    /// ones expire.
    fn expire_restore_points(&self) -> Result<()> {
        let namespace = &self.shared.namespace;
        let points = namespace.points.list();
        let whole_points = points.whole_on(self.id);
        let Some((_, newest_marker)) = whole_points.last() else { return Ok(()) };

        let locations = self.shared.registry.locations();
        if !locations.gets_every_file(self.id, &self.shared.policies.base()) {
            namespace.whole.forget(self.id)?;
            let detail = "it no longer gets every file, so it keeps no whole state";
            let events = &self.shared.options.events;
            events.emit_at(EventKind::SettingChanged, self.id, self.id.as_str(), detail);
            return Ok(());
        }
        if whole_points.len() == 1 {
            return Ok(());
        }

        // Record the newest point in a checkpoint on the backend.
        let sequence = self.checkpointer.write_local()?;
        self.await_checkpoint(sequence)?;
        if !is_recorded(self.checkpointer, newest_marker) {
            // The first wait gives up on a full backend. Once the backend may use its reserved
            // space, the same wait lasts until the checkpoint is stored or does not fit there.
            self.checkpointer.allow_reserve(self.id);
            self.await_checkpoint(sequence)?;
        }

        let newest_recorded =
            whole_points.iter().rfind(|(_, marker)| is_recorded(self.checkpointer, marker));
        let Some((point, _)) = newest_recorded else { return Ok(()) };
        match namespace.whole.unmark_before(self.id, point.number) {
            // A newer point has taken its place meanwhile, and the next pass continues from there.
            Err(MetadataError::NotFound) => Ok(()),
            result => Ok(result?),
        }
    }

    /// Lists all blocks, and returns the garbage among them. `condemned_since` has the times at
    /// which earlier passes found them.
    fn list_garbage(
        &self,
        live: &mut Mark,
        condemned_since: &HashMap<[u8; 32], i64>,
        grace: Duration,
        report: &mut Collected,
    ) -> Result<Garbage> {
        let now_s = self.shared.clock.now().seconds;
        let grace_s = i64::try_from(grace.as_secs()).unwrap_or(i64::MAX);
        let listed =
            presence::is_checked(self.shared, self.id).then(|| ListedBlocks::new(self.shared));
        let mut garbage = Garbage { listed, ..Garbage::default() };
        let mut cursor: Option<String> = None;
        loop {
            self.check_running()?;
            let page =
                self.shared.calls.wait(self.backend.list(cursor.as_deref(), BLOCKS_PER_PAGE))?;
            for (cid, bytes) in page.blocks {
                report.listed_blocks += 1;
                report.listed_bytes += bytes;
                if let Some(listed) = &garbage.listed {
                    listed.insert(&cid, bytes);
                }
                if self.is_needed(live, &cid)? {
                    continue;
                }
                report.dead_blocks += 1;
                report.dead_bytes += bytes;

                // A future timestamp means that the clock was set back.
                let since = condemned_since
                    .get(&condemned::key(&cid))
                    .copied()
                    .filter(|since| *since <= now_s);
                let block = Condemned { cid, bytes, since_s: since.unwrap_or(now_s) };
                if since.is_some_and(|since| now_s.saturating_sub(since) >= grace_s) {
                    report.due_blocks += 1;
                    report.due_bytes += bytes;
                    garbage.due.push(block);
                } else if garbage.due.len() + garbage.in_grace.len() < condemned::MAX_CONDEMNED {
                    let due_s = block.since_s.saturating_add(grace_s);
                    report.next_due_s =
                        Some(report.next_due_s.map_or(due_s, |next| next.min(due_s)));
                    garbage.in_grace.push(block);
                } else {
                    // The list of condemned blocks is full, so this one waits for a later pass.
                    report.more = true;
                    self.mark_subtree(live, &cid)?;
                }
            }

            (self.progress)(report);
            match page.next {
                None => return Ok(garbage),
                Some(next) if cursor.as_ref() == Some(&next) => {
                    return Err(self.refusal("its block listing does not advance"));
                }
                Some(next) => cursor = Some(next),
            }
        }
    }

    /// Returns the roots whose replica on the backend is released and safe to delete, after the
    /// other locations have confirmed that they still hold theirs.
    pub(super) fn deletable_replicas(&self, roots: &[Cid]) -> Result<HashSet<Cid>> {
        let mut deletable = HashSet::new();
        for batch in roots.chunks(CONFIRM_BATCH) {
            let holders_by_root = executor::confirm(self.shared, self.id, batch)?;
            let locations = self.shared.registry.locations();
            let planning_context = self.shared.machine.moment(&locations);
            for root in batch {
                let Some(record) = self.shared.namespace.content(root)? else { continue };
                let policy = self.shared.machine.policy_of(&record);
                let content = Content { root, record: &record, policy: &policy };
                let is_released = record.is_given_up_at(self.id);
                let holders = holders_by_root.get(root).map_or(&[][..], Vec::as_slice);
                if is_released && content.may_collect(self.id, holders, &planning_context) {
                    deletable.insert(*root);
                }
            }
        }

        Ok(deletable)
    }
}
