//! Garbage collection of the local store, which reclaims the space of deleted and overwritten
//! files. Backends are collected by `backend_gc`.
//!
//! A pass is a mark and sweep, in this order:
//!
//! 1. The store begins a collection. Its guard protects every block committed from then on.
//! 2. The live blocks are marked from one snapshot of the pins.
//! 3. A checkpoint that reflects this state is made durable locally.
//! 4. Unreferenced rows are removed, and then unmarked blocks.
//!
//! Data is therefore deleted only when the newest checkpoint no longer references it, and a crash
//! at any point leaves at most garbage. An unreadable DAG node aborts the pass: its children are
//! unknown, so no block is provably dead. The exception is a lost content. What remains of it is
//! kept.
//!
//! A content's row in the metadata counts the files that refer to it, and lists its replicas.
//!
//! `versions` selects the unreferenced contents that stay because a restore point needs them. The
//! row of a content stays for as long as any backend must keep it. If the disk is short of space,
//! the contents that only snapshots refer to are first *offloaded*, and are then not marked.

mod history;
mod versions;

use std::collections::HashSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_base::content::ContentError;
use cairnfs_base::runtime::{Clock, Next, Schedule, Shutdown, Worker, failpoint};
use cairnfs_base::telemetry;
use cairnfs_base::types::error::{Error, Result, failed};
use cairnfs_base::types::{BackendId, ByteSize, Cid, Timestamp, counted};
use cairnfs_metadata::{ContentRecord, EventKind, MetadataError, Namespace, Note};
use cairnfs_replication::machine::apart;
use cairnfs_replication::{
    Checkpointer, Events, Evictor, Mark, Offloaded, Replicator, Retention, SoleCopies,
    offload_history, staged_files,
};
use cairnfs_store::{CollectReport, LocalStore, MarkSet, StoreError, StoreUsage};
use parking_lot::{Mutex, RwLock};

pub use self::history::HistoryMeter;
use self::history::{AlarmLimits, missing_bytes};
use self::versions::{Attempt, Selection, Selector, Space};
use super::overdue;
use crate::config::{ReplicationConfig, RuntimeSettings};
use crate::handle::Volume;

/// Number of content rows examined per batch.
const REMOVE_BATCH: usize = 1024;
/// Maximum number of unreferenced local pins that one pass considers while restore points exist.
const MAX_CANDIDATES: usize = 200_000;
/// Earlier versions of files may fill the cache's size divided by this number. Sole copies may
/// exceed that share, as may files that wait for their upload.
const CACHE_DIVISOR: u64 = 4;
/// How long a collection on a full disk waits for sole copies to be uploaded. The wait must end
/// even while the upload progresses, because programs cannot write meanwhile.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(15);
/// Memory limit of the set of rows that must not expire. If it is reached, the set also matches
/// some other rows, which then stay too.
const NEEDED_ROWS_BYTES: u64 = 8 << 20;
/// The interval at which the worker checks whether a pass is due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between passes triggered by the amount of garbage or by unfinished work.
const MIN_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum interval between passes triggered by a full disk or cache.
const MIN_INTERVAL_WHEN_FULL: Duration = Duration::from_secs(2);
/// The interval between collections while nothing changes. Each one reads and writes the disk.
const IDLE_INTERVAL: Duration = Duration::from_hours(24);
/// Minimum interval between updates of the stored time of the last pass.
const RECORD_INTERVAL: Duration = Duration::from_hours(3 * 24);

/// How long the rows of unneeded pins wait for a backend that is unreachable, in seconds.
const UNREACHABLE_ALLOWANCE_S: u64 = 7 * 86_400;
/// The upper bound of [`low_space_bytes`].
const MAX_LOW_SPACE_BYTES: u64 = 1 << 30;

/// Returns how long the pins that nothing needs are remembered, in seconds: two backend passes with
/// their grace periods, plus a week for an unreachable backend.
fn unneeded_row_retention_s(config: &ReplicationConfig) -> i64 {
    let passes = config.collect_interval_s.saturating_add(config.collect_grace_s) * 2;
    i64::try_from(passes.saturating_add(UNREACHABLE_ALLOWANCE_S)).unwrap_or(i64::MAX)
}

/// Returns the free space below which a disk is nearly full: a tenth of it, and at most 1 GiB.
fn low_space_bytes(usage: &StoreUsage) -> u64 {
    (usage.capacity_bytes / 10).min(MAX_LOW_SPACE_BYTES)
}

/// The garbage collector of the local store.
pub struct Collector {
    namespace: Arc<Namespace>,
    store: Arc<LocalStore>,
    replicator: Arc<Replicator>,
    evictor: Arc<Evictor>,
    checkpointer: Arc<Checkpointer>,
    events: Events,
    shutdown: Shutdown,
    clock: Arc<dyn Clock>,
    /// When the volume folder was created. It stands in for the last pass if none is recorded.
    created: Timestamp,
    interval: Duration,
    /// The amount of new garbage that starts a pass before `interval` has passed.
    trigger_bytes: u64,
    runtime_settings: Arc<RwLock<RuntimeSettings>>,
    sole_copies: SoleCopies,
    history: Arc<HistoryMeter>,
    full_percent: u64,
    /// When the present shortage of space was first seen.
    short_since: Mutex<Option<Timestamp>>,
}

/// Makes the writers of a store wait for a collector for as long as that runs.
struct DemandRegistration(Arc<LocalStore>);

impl DemandRegistration {
    fn new(store: &Arc<LocalStore>) -> Self {
        store.space_demand.add_collector();
        Self(Arc::clone(store))
    }
}

impl Drop for DemandRegistration {
    fn drop(&mut self) {
        self.0.space_demand.remove_collector();
    }
}

/// The state from which the collector's thread decides when the next pass is due.
struct Pacing {
    /// When the last pass ended, or the thread started.
    last_pass: Instant,
    /// The total of released bytes when the last pass began. Anything above it is new garbage.
    released_bytes: u64,
    /// Whether the last pass has left work undone.
    has_more_work: bool,
    /// The time until the next regular pass. The first one may come early.
    interval: Duration,
    /// The metadata's commit count when the last successful pass began.
    commits: Option<u64>,
    /// The growing interval at which a pass is repeated on a full disk, even without new garbage.
    /// That can free space, because a pass spares recently used blocks, and spares the contents of
    /// restore points while there is space.
    repeat_when_full: Duration,
    /// The growing interval at which a pass is repeated while the cache's eviction is blocked.
    repeat_when_stuck: Duration,
}

/// The result of the mark phase.
struct Marked {
    live: MarkSet,
    /// The unreferenced pins whose local replica may be dropped, or `None` for all of them.
    droppable: Option<HashSet<Cid>>,
    versions: Selection,
}

/// The result of a pass.
struct Pass {
    report: CollectReport,
    /// Whether the pass has kept sole copies, although there was no space for them.
    needs_second_pass: bool,
}

/// The reason that marking stopped early.
enum MarkError {
    Shutdown,
    Failed(Error),
}

impl From<Error> for MarkError {
    fn from(failure: Error) -> Self {
        Self::Failed(failure)
    }
}

impl From<MetadataError> for MarkError {
    fn from(error: MetadataError) -> Self {
        Self::Failed(failed(error))
    }
}

impl From<ContentError> for MarkError {
    fn from(error: ContentError) -> Self {
        Self::Failed(failed(error))
    }
}

impl Collector {
    pub fn new(volume: &Volume, shutdown: Shutdown) -> Self {
        let config = &volume.config.store;
        Self {
            namespace: Arc::clone(&volume.namespace),
            store: Arc::clone(&volume.store),
            replicator: Arc::clone(&volume.replicator),
            evictor: Arc::clone(&volume.evictor),
            checkpointer: Arc::clone(&volume.checkpointer),
            events: volume.events.clone(),
            shutdown,
            clock: Arc::clone(&volume.clock),
            created: volume.identity.created,
            interval: Duration::from_secs(config.collect_interval_s.max(1)),
            trigger_bytes: u64::from(config.collect_bytes).max(1),
            runtime_settings: Arc::clone(&volume.runtime_settings),
            sole_copies: SoleCopies::new(&volume.replicator),
            history: Arc::clone(&volume.history_meter),
            full_percent: volume.config.events.full_percent,
            short_since: Mutex::default(),
        }
    }

    /// Starts the collector thread, which runs until shutdown.
    pub fn start(self) -> std::io::Result<()> {
        let activity = self.replicator.registry().activity().clone();
        let schedule =
            Schedule::new(POLL_INTERVAL.min(self.interval), self.shutdown.clone(), activity);
        let mut pacing = Pacing {
            last_pass: Instant::now(),
            released_bytes: 0,
            has_more_work: false,
            interval: overdue::first_delay(
                self.since_recorded_pass(),
                self.interval,
                self.interval,
            ),
            commits: None,
            repeat_when_full: MIN_INTERVAL_WHEN_FULL,
            repeat_when_stuck: MIN_INTERVAL_WHEN_FULL,
        };

        let registration = DemandRegistration::new(&self.store);
        Worker::new("cairn-collect").every(schedule, move || {
            let is_urgent = registration.0.space_demand.has_waiting_writer();
            self.collect_if_due(&mut pacing, is_urgent);
            Next::Continue
        })
    }

    /// Runs a pass if one is due or a writer waits for it, and updates the intervals for the next.
    fn collect_if_due(&self, pacing: &mut Pacing, is_urgent: bool) {
        // Garbage is content that no file references any more, and retired staging files.
        let released_bytes = self.namespace.released_bytes() + self.store.aside_bytes();
        let garbage_bytes = released_bytes - pacing.released_bytes;
        let commits = self.namespace.commits();
        let is_unchanged =
            self.replicator.registry().activity().is_idle() && pacing.commits == Some(commits);
        let is_stuck = self.is_cache_stuck_with_garbage();
        if !is_stuck {
            pacing.repeat_when_stuck = MIN_INTERVAL_WHEN_FULL;
        }
        if !is_urgent && !self.is_due(pacing, garbage_bytes, is_unchanged, is_stuck) {
            return;
        }

        pacing.has_more_work = false;
        pacing.interval = self.interval;
        pacing.repeat_when_stuck = (pacing.repeat_when_stuck * 2).min(IDLE_INTERVAL);
        pacing.repeat_when_full = if garbage_bytes == 0 && self.is_low_on_space(0) {
            (pacing.repeat_when_full * 2).min(IDLE_INTERVAL)
        } else {
            MIN_INTERVAL_WHEN_FULL
        };

        let collected = self.collect();
        if is_urgent {
            let has_progress = |report: &CollectReport| report.bytes_freed > 0 || report.more;
            let report = collected.as_ref().ok().and_then(Option::as_ref);
            self.store.space_demand.finish_pass(report.is_some_and(has_progress));
        }

        match collected {
            Ok(Some(report)) => {
                if let Err(error) = self.history.refresh() {
                    tracing::warn!(%error, "cannot measure the space that history takes");
                }
                self.report_pass(&report);
                pacing.released_bytes = released_bytes;
                pacing.has_more_work = report.more;
                pacing.commits = Some(commits);
                self.record_pass();
            }
            Ok(None) => {}
            Err(failure) => {
                pacing.released_bytes = released_bytes;
                let local = BackendId::local();
                let cause = failure.to_string();
                self.events.emit_at(EventKind::CollectionAborted, &local, "store", &cause);
                tracing::warn!(error = %failure, "local garbage collection failed; retrying later");
            }
        }
        pacing.last_pass = Instant::now();
    }

    /// Returns whether a pass is due. `is_unchanged` says that the volume is idle and has not
    /// changed since the last pass, and `is_stuck` that garbage may be blocking eviction.
    fn is_due(
        &self,
        pacing: &Pacing,
        garbage_bytes: u64,
        is_unchanged: bool,
        is_stuck: bool,
    ) -> bool {
        let elapsed = pacing.last_pass.elapsed();
        let interval =
            if is_unchanged { self.interval.max(IDLE_INTERVAL) } else { pacing.interval };
        if elapsed >= interval || (is_stuck && elapsed >= pacing.repeat_when_stuck) {
            return true;
        }
        if elapsed >= MIN_INTERVAL && (pacing.has_more_work || garbage_bytes >= self.trigger_bytes)
        {
            return true;
        }
        if elapsed < MIN_INTERVAL_WHEN_FULL {
            return false;
        }

        // Only a lack of space justifies a pass this early.
        let may_free_space = pacing.has_more_work
            || garbage_bytes > 0
            || (elapsed >= pacing.repeat_when_full && !is_unchanged);
        (may_free_space && self.is_low_on_space(garbage_bytes))
            || (garbage_bytes > 0 && self.is_cache_full())
    }

    /// Reports a finished pass in the log, the events and the metrics.
    fn report_pass(&self, report: &CollectReport) {
        tracing::info!(
            blocks = report.blocks_removed,
            freed_bytes = report.bytes_freed,
            segments = report.segments_removed,
            moved_bytes = report.bytes_moved,
            "collected garbage in the local store"
        );

        if report.blocks_removed > 0 {
            let blocks = report.blocks_removed;
            let bytes = ByteSize(report.bytes_freed);
            let detail = format!("{blocks} blocks, {bytes} reclaimed");
            let local = BackendId::local();
            self.events.emit_at(EventKind::BlockCollected, &local, "store", &detail);
        }

        let metrics = telemetry::metrics();
        metrics.store_collections.inc();
        metrics.store_freed_bytes.inc_by(report.bytes_freed);
    }

    /// Returns the time since the last recorded pass, or else since the volume folder was created.
    fn since_recorded_pass(&self) -> Duration {
        // An unreadable note is replaced after the next pass.
        let recorded = self.namespace.notes.read(&Note::LocalCollection).ok().flatten();
        apart(recorded.unwrap_or(self.created), self.clock.now())
    }

    /// Records the time of a pass in the metadata. That change itself causes one more pass, so it
    /// is made only every [`RECORD_INTERVAL`].
    fn record_pass(&self) {
        if self.since_recorded_pass() >= RECORD_INTERVAL
            && let Err(error) =
                self.namespace.notes.write(&Note::LocalCollection, &self.clock.now())
        {
            tracing::warn!(%error, "cannot record the time of the local garbage collection");
        }
    }

    /// Returns whether the cache exceeds its budget. Garbage should be freed before useful blocks
    /// are evicted.
    fn is_cache_full(&self) -> bool {
        self.store.excess().is_ok_and(|excess| excess > 0)
    }

    /// Returns whether eviction is blocked although no file waits for a backend. Eviction removes
    /// only referenced contents, so the cause may be earlier versions that were read or kept.
    fn is_cache_stuck_with_garbage(&self) -> bool {
        let cache = self.evictor.state();
        cache.stuck && cache.waits_for_copies_bytes == 0 && cache.waits_for_proof_bytes == 0
    }

    /// Returns whether free space is below [`low_space_bytes`], or the garbage has reached that.
    fn is_low_on_space(&self, garbage_bytes: u64) -> bool {
        self.store.usage().is_ok_and(|usage| {
            let threshold = low_space_bytes(&usage);
            usage.available_bytes < threshold || garbage_bytes >= threshold
        })
    }

    /// Collects the garbage. Returns `None` if a long-running operation blocks collection or
    /// shutdown has begun.
    ///
    /// If the disk is too full to keep the sole copies, this tries to upload them, and then runs a
    /// second pass, which may drop them.
    pub fn collect(&self) -> Result<Option<CollectReport>> {
        let offloaded = self.offload_if_short().unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot make history give way to new files");
            Offloaded::default()
        });
        let Some(mut first) = self.run_pass(Attempt::First)? else { return Ok(None) };
        first.report.more |= offloaded.is_pending;
        if !first.needs_second_pass {
            return Ok(Some(first.report));
        }

        self.sole_copies.upload_within(UPLOAD_TIMEOUT)?;
        Ok(Some(match self.run_pass(Attempt::Last)? {
            Some(second) => first.report.followed_by(second.report),
            None => CollectReport { more: true, ..first.report },
        }))
    }

    /// Returns when the present shortage of space began. One that lasts begins again each day.
    fn shortage_start(&self) -> Timestamp {
        let now = self.clock.now();
        let mut since = self.short_since.lock();
        since.take_if(|since| *since > now || apart(*since, now) > Duration::from_hours(24));
        *since.get_or_insert(now)
    }

    /// Offloads the contents that only snapshots need, if the disk is short of space. A cache evicts
    /// them instead.
    fn offload_if_short(&self) -> Result<Offloaded> {
        let usage = self.store.usage()?;
        let ByteSize(used_bytes) = self.runtime_settings.read().capacity.local_alarm_bytes;
        let limits = AlarmLimits { full_percent: self.full_percent, used_bytes };
        let margin_bytes = low_space_bytes(&usage);
        let for_writer =
            if self.store.space_demand.has_waiting_writer() { margin_bytes } else { 0 };
        let wanted_bytes = missing_bytes(&usage, &limits, margin_bytes).max(for_writer);
        if wanted_bytes == 0 || self.store.budget().is_some() {
            *self.short_since.lock() = None;
            return Ok(Offloaded::default());
        }
        let short_since = self.shortage_start();

        let _reclaiming = self.namespace.engine().reclaiming();
        let is_candidate = |record: &ContentRecord| {
            record.is_pin() && !record.is_offloaded() && record.ignored_refs == 0
        };
        let found = self.namespace.history_only.search(u64::MAX, &is_candidate)?;
        let offloaded = offload_history(
            &self.replicator,
            &self.evictor,
            found.contents,
            wanted_bytes,
            short_since,
        )?;
        if offloaded.bytes > 0 {
            let size = ByteSize(offloaded.bytes);
            let detail = format!("{size} that only snapshots need are now on the backends alone");
            self.events.emit_at(EventKind::BlockCollected, &BackendId::local(), "history", &detail);
        }
        Ok(offloaded)
    }

    /// Runs the four steps of a pass. Returns `None` under the same conditions as
    /// [`Self::collect`].
    fn run_pass(&self, attempt: Attempt) -> Result<Option<Pass>> {
        // This guard lets the pass commit metadata on a nearly full disk. The store's reserve file
        // is not released, but left for the user's deletions: a pass starts by itself when space
        // runs low, so the program that is filling the disk would take whatever was released here.
        let _reclaiming = self.namespace.engine().reclaiming();
        // Delete the incomplete snapshots that a crash has left.
        self.namespace.finish_snapshots()?;
        let is_cancelled = || self.shutdown.is_triggered();
        if let Err(error) = self.replicator.lost_contents().search_nodes(&is_cancelled) {
            tracing::warn!(%error, "cannot look for the files that have no good copy");
        }

        let Some(collection) = self.store.begin_collection() else { return Ok(None) };
        failpoint::reach("daemon.collect.begun");

        let Marked { live: marks, droppable, versions } = match self.mark(attempt) {
            Ok(marked) => marked,
            Err(MarkError::Shutdown) => return Ok(None),
            Err(MarkError::Failed(failure)) => return Err(failure),
        };
        failpoint::reach("daemon.collect.marked");

        self.mark_incomplete_points(&versions.lost)?;
        self.checkpointer.write_local()?;
        failpoint::reach("daemon.collect.checkpointed");

        self.remove_rows(droppable.as_ref())?;
        // A file needs a fallback, the earlier content that a recovery can use instead, only while
        // its present content is waiting to be replicated.
        let retention = self.retention();
        self.namespace.fallbacks.sweep(&|root| retention.is_waiting(root))?;
        failpoint::reach("daemon.collect.rows_removed");

        // During shutdown, treat every block as live so that the sweep ends quickly.
        let is_live = |id: &Cid| marks.contains(id) || self.shutdown.is_triggered();
        let mut persist = || {
            self.namespace.engine().persist().map_err(|error| StoreError::Index(error.to_string()))
        };
        let files_in_use = || staged_files(&self.namespace);
        let report = collection.run(&is_live, &files_in_use, &mut persist)?;

        if versions.is_crowded && !versions.needs_second_pass {
            self.sole_copies.start()?;
        }
        Ok(Some(Pass { report, needs_second_pass: versions.needs_second_pass }))
    }

    /// Marks the restore points that are about to lose these contents as incomplete, and reports
    /// that.
    fn mark_incomplete_points(&self, lost: &HashSet<Cid>) -> Result<()> {
        if lost.is_empty() {
            return Ok(());
        }
        let names = self.namespace.points.mark_incomplete(lost)?;
        let points = match names.as_slice() {
            [] => return Ok(()),
            [only] => format!("restore point {only} is"),
            [first, .., last] => {
                format!("{} restore points from {first} to {last} are", names.len())
            }
        };

        let detail = format!(
            "{points} incomplete: there was no space left for {}, and no backend had a copy",
            counted(lost.len() as u64, "earlier version", "earlier versions")
        );
        tracing::warn!("{detail}");
        self.events.warn(EventKind::BlockCollected, "restore points", &detail);
        Ok(())
    }

    /// Returns the number and total size of the unreferenced blocks in the local store.
    pub fn survey(&self) -> Result<(u64, u64)> {
        match self.mark(Attempt::First) {
            Ok(marked) => self.store.unreferenced(&|id| marked.live.contains(id)).map_err(failed),
            Err(MarkError::Shutdown) => Ok((0, 0)),
            Err(MarkError::Failed(failure)) => Err(failure),
        }
    }

    /// Marks every block reachable from a referenced pin, from an ignored file, from the base of a
    /// staged file, or from content that a restore point needs here.
    fn mark(&self, attempt: Attempt) -> Result<Marked, MarkError> {
        let stats = self.namespace.stats();
        let mut mark = Mark::new(stats.blocks_estimate());
        self.mark_staged_bases(&mut mark)?;

        let has_points = self.namespace.points.list().newest().is_some();
        let mut droppable = has_points.then(HashSet::new);
        let mut outcome = Ok(());
        let scanned = self.namespace.each_content(&mut |root, record| {
            if record.ignored_refs > 0 {
                outcome = self.mark_local_blocks(&mut mark, root);
            } else if record.refs > 0 {
                if !(record.is_offloaded() && record.is_elsewhere()) {
                    outcome = self.mark_content(&mut mark, root, Some(record));
                }
            } else if let Some(candidates) = &mut droppable
                && self.is_local(root, record)
            {
                if candidates.len() < MAX_CANDIDATES {
                    candidates.insert(*root);
                } else {
                    // It stays until a later pass can consider it.
                    outcome = self.mark_local_blocks(&mut mark, root);
                }
            }

            if outcome.is_ok() && self.shutdown.is_triggered() {
                outcome = Err(MarkError::Shutdown);
            }
            if outcome.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        scanned?;
        outcome?;

        let versions = match &mut droppable {
            Some(droppable) if !droppable.is_empty() => {
                let keep = &mut |root: &Cid| self.mark_local_blocks(&mut mark, root);
                self.selector(attempt)?.select(droppable, keep)?
            }
            _ => Selection::default(),
        };

        if mark.is_full() {
            tracing::warn!("the mark set is full; some garbage will not be reclaimed");
        }
        Ok(Marked { live: mark.into_marks(), droppable, versions })
    }

    /// Marks the *base* of each staged file, which is the content that its uncommitted writes
    /// modify. That is normally its inode's content, but the two may differ.
    fn mark_staged_bases(&self, mark: &mut Mark) -> Result<(), MarkError> {
        for (_, staged) in self.namespace.staged()? {
            let Some(base) = staged.base else { continue };
            // A cache may hold only part of the base, as with any pin.
            let is_cache = self.store.budget().is_some();
            let record = self.namespace.content(&base)?;
            let record = record.filter(|record| is_cache || record.is_lost());
            self.mark_content(mark, &base, record.as_ref())?;
        }
        Ok(())
    }

    fn retention(&self) -> Retention<'_> {
        Retention::new(&self.namespace, self.replicator.machine().locations())
    }

    /// Returns whether the local store has a content.
    ///
    /// The row alone cannot tell. It lists no local replica in a cache, nor for an edit that has
    /// not been uploaded, of a file that has not been downloaded. So the store's index is consulted
    /// too. If that cannot be read, the content counts as local, and the sweep reports the error.
    fn is_local(&self, root: &Cid, record: &ContentRecord) -> bool {
        // `locate` has no side effect, whereas `contains` would protect the block from this pass.
        record.is_here() || !matches!(self.store.locate(root), Ok(None))
    }

    /// Creates the selector of earlier versions, with the space that the disk and the cache can
    /// spare.
    fn selector(&self, attempt: Attempt) -> Result<Selector<'_>> {
        let usage = self.store.usage()?;
        let spare_bytes = usage.available_bytes.checked_sub(low_space_bytes(&usage));
        let cache_share = self.store.retained_capacity()?.map(|bytes| bytes / CACHE_DIVISOR);

        let budget_bytes = cache_share.unwrap_or(u64::MAX);
        let space = match spare_bytes {
            Some(spare_bytes) => {
                Space::Available { budget_bytes, upload_bytes: budget_bytes.min(spare_bytes) }
            }
            None => Space::Exhausted,
        };
        Ok(Selector {
            namespace: &self.namespace,
            retention: self.retention(),
            sole_copies: &self.sole_copies,
            space,
            attempt,
        })
    }

    /// Marks the blocks of unreferenced content, skipping those that are absent.
    fn mark_local_blocks(&self, mark: &mut Mark, root: &Cid) -> Result<(), MarkError> {
        let partial = true;
        mark.content(root, partial, &mut |id| {
            if self.shutdown.is_triggered() {
                return Err(MarkError::Shutdown);
            }

            // Nothing repairs unreferenced content, so its damage must not block every pass.
            match self.store.get(id) {
                Err(error @ (StoreError::Corrupt { .. } | StoreError::SegmentMissing { .. })) => {
                    tracing::warn!(%error, %root, "an earlier version of a file is damaged");
                    // With the node of another copy, the blocks below it stay.
                    Ok(self.replicator.fetch(id).ok())
                }
                block => Ok(block.map_err(failed)?),
            }
        })
    }

    /// Marks the blocks of live content.
    fn mark_content(
        &self,
        mark: &mut Mark,
        root: &Cid,
        record: Option<&ContentRecord>,
    ) -> Result<(), MarkError> {
        if let Some(record) = record.filter(|record| record.is_lost()) {
            let losses = self.replicator.lost_contents();
            return mark
                .partial_dag(root, &mut |id| Ok(losses.node(record, None, id).map_err(failed)?));
        }

        // If all good replicas are remote, the local store may hold only part of the DAG.
        let partial = record.is_some_and(|record| {
            let mut good = record.good_copies().peekable();
            good.peek().is_some() && good.all(|copy| !copy.backend.is_local())
        });

        mark.content(root, partial, &mut |id| {
            if self.shutdown.is_triggered() {
                return Err(MarkError::Shutdown);
            }
            if partial && let Ok(block) = self.store.get(id) {
                return Ok(block);
            }
            Ok(Some(self.replicator.fetch(id).map_err(failed)?))
        })
    }

    /// Returns the contents whose rows must not expire. The set may have others too.
    fn needed_rows(&self) -> Result<MarkSet, MetadataError> {
        let stats = self.namespace.stats();
        let rows = MarkSet::new(stats.pins.saturating_mul(4).max(1 << 18), NEEDED_ROWS_BYTES);
        let retention = self.retention();
        self.namespace.needed.each(&mut |root, needs| {
            if retention.is_row_kept(needs)? {
                rows.insert(root);
            }
            Ok::<(), MetadataError>(())
        })?;
        Ok(rows)
    }

    /// Drops the local replicas of the unreferenced contents, and the rows that have expired.
    /// Local contents outside `droppable`, if that is given, are left alone.
    fn remove_rows(&self, droppable: Option<&HashSet<Cid>>) -> Result<()> {
        let now_s = self.clock.now().seconds;
        let oldest_s = now_s
            .saturating_sub(unneeded_row_retention_s(&self.runtime_settings.read().replication));
        // This set is built on demand, because most passes find no old row.
        let mut needed_rows = None;

        let mut after = None;
        loop {
            let page = self.namespace.contents_page(after.as_ref(), REMOVE_BATCH)?;
            let Some((last, _)) = page.last() else { return Ok(()) };
            after = Some(*last);

            let mut unexpired = Vec::new();
            let mut expired = Vec::new();
            for (root, record) in page.iter().filter(|(_, record)| record.refs == 0) {
                if droppable.is_some_and(|droppable| !droppable.contains(root))
                    && self.is_local(root, record)
                {
                    continue;
                }

                let is_old = record.accessed_s < oldest_s;
                if is_old && needed_rows.is_none() {
                    needed_rows = Some(self.needed_rows()?);
                }
                if is_old && needed_rows.as_ref().is_some_and(|rows| !rows.contains(root)) {
                    expired.push(*root);
                } else {
                    unexpired.push(*root);
                }
            }

            // With a cutoff of `i64::MIN`, no row counts as expired.
            self.namespace.remove_unreferenced(&unexpired, (now_s, i64::MIN))?;
            self.namespace.remove_unreferenced(&expired, (now_s, oldest_s))?;
        }
    }
}
