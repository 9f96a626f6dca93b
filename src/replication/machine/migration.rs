//! Runs migration jobs, which move replicas between backends.
//!
//! There are three kinds of job:
//!
//! - A *replacement* waits until a backend that is being replaced can be removed.
//! - A *migration* moves contents from one backend to another.
//! - A *rebalancing* moves contents from the overfull backends of a tier to the underfull ones.
//!
//! The last two scan the contents, and work on a bounded *window* of them at a time. Each step
//! drops the finished contents from the window, admits new ones, and detects when nothing is left.
//! The replication planner reads the window, and schedules the uploads, the verifications and the
//! removal of the old replicas.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_base::types::{BackendId, Cid, Ino, Timestamp};
use cairnfs_metadata::{ContentRecord, MetadataError, MoveKind, MoveRecord};

use super::migration_job::{CountTime, FillLevel, MigrationJob, MoveReport};
use super::planning::locations::{Locations, Standing};
use super::planning::migration_set::{Moves, WINDOW};
use super::planning::migration_stage::{Stage, TOO_FEW_VERIFIED};
use super::planning::planner::{Content, Moment};
use super::state::Machine;
use super::time::since;

/// Contents per metadata page.
const CONTENTS_PER_PAGE: usize = 1024;
/// Maximum pages read in one step.
const MAX_PAGES_PER_STEP: usize = 32;
/// Delay before rescanning when all remaining contents are waiting for a backend.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// Number of finished jobs whose reports are kept.
const MAX_FINISHED_REPORTS: usize = 16;
/// A backend is overfull if it exceeds its fair share by this percentage of its capacity.
const IMBALANCE_PERCENT: u64 = 5;

/// The reason why a stranded replica stays.
const SOURCE_IN_DOUBT: &str =
    "the source's copy does not count, because it has not been verified since an outage";

/// The bytes of replicas on a backend, and the capacity that is available to the volume there.
struct BackendFill<'l> {
    id: &'l BackendId,
    stored: u128,
    capacity: u128,
}

/// A possible move of one content's replica, and the stage that it has reached.
struct ContentMove {
    from: BackendId,
    to: BackendId,
    stage: Stage,
}

/// Returns the excess or deficit of each backend in an unbalanced tier. Fair shares are
/// proportional to capacity. `held` has the number and the bytes of the replicas on each backend.
fn fill_levels(locations: &Locations, held: &BTreeMap<BackendId, (u64, u64)>) -> Vec<FillLevel> {
    let mut tiers: BTreeMap<Option<&str>, Vec<BackendFill<'_>>> = BTreeMap::new();
    for backend in &locations.all {
        if backend.id.is_local() || !backend.available || backend.draining || !backend.durable {
            continue;
        }
        let stored = held.get(&backend.id).map_or(0, |(_, bytes)| *bytes);
        if let Some(capacity) = backend.room.filter(|capacity| *capacity > 0) {
            let fill =
                BackendFill { id: &backend.id, stored: stored.into(), capacity: capacity.into() };
            tiers.entry(backend.settings.tier.as_deref()).or_default().push(fill);
        }
    }

    let mut levels = Vec::new();
    for tier in tiers.into_values() {
        let total_stored: u128 = tier.iter().map(|fill| fill.stored).sum();
        let total_capacity: u128 = tier.iter().map(|fill| fill.capacity).sum();
        let share = |fill: &BackendFill<'_>| {
            fill.capacity.saturating_mul(total_stored) / total_capacity.max(1)
        };
        let margin =
            |fill: &BackendFill<'_>| fill.capacity.saturating_mul(IMBALANCE_PERCENT.into()) / 100;
        if tier.iter().all(|fill| fill.stored <= share(fill) + margin(fill)) {
            continue;
        }

        let saturated = |bytes: u128| u64::try_from(bytes).unwrap_or(u64::MAX);
        for fill in &tier {
            levels.push(FillLevel {
                id: fill.id.clone(),
                excess: saturated(fill.stored.saturating_sub(share(fill))),
                deficit: saturated(share(fill).saturating_sub(fill.stored)),
            });
        }
    }

    levels
}

/// Returns whether a replica that does not count is left on the source of a move, which has put
/// none on its destination.
fn is_stranded(record: &ContentRecord, content_move: &ContentMove, locations: &Locations) -> bool {
    let standing = |id: &BackendId| {
        let copy = record.copies.iter().find(|copy| copy.backend == *id)?;
        locations.standing(copy).map(|(_, standing)| standing)
    };
    matches!(standing(&content_move.from), Some(Standing::Stale | Standing::Uncounted))
        && standing(&content_move.to) != Some(Standing::Good)
}

/// Returns whether a job has stalled so recently that it should not scan again yet.
fn is_in_retry_pause(job: &MigrationJob, now: Timestamp) -> bool {
    job.stalled_at.is_some_and(|stalled| stalled <= now && since(stalled, now) < RETRY_PAUSE)
}

impl Machine {
    /// Loads the migration jobs stored by earlier sessions.
    ///
    /// # Errors
    /// Fails if the metadata cannot be read.
    pub fn load_moves(&self) -> Result<(), MetadataError> {
        let rows = self.namespace.move_records()?;
        let mut migrations = self.migrations.lock();
        *migrations =
            rows.into_iter().map(|(number, row)| (number, MigrationJob::new(row))).collect();
        self.publish_successors(&migrations);
        Ok(())
    }

    /// Creates a job. A replacement measures its progress against the replicas that the old backend
    /// holds now.
    fn new_job(&self, record: MoveRecord) -> MigrationJob {
        let mut job = MigrationJob::new(record);
        if job.record.kind == MoveKind::Replace
            && let Some(from) = &job.record.from
        {
            let (contents, bytes) =
                self.namespace.stats().backends.get(from).copied().unwrap_or_default();
            job.last_report = MoveReport { contents, bytes, ..MoveReport::default() };
        }
        job
    }

    /// Tells the planner which backend takes over from which, for each job that covers the whole
    /// volume and not only the files below a directory.
    fn publish_successors(&self, migrations: &BTreeMap<u32, MigrationJob>) {
        let volume_wide = migrations.values().filter(|job| job.record.below.is_none());
        let pairs =
            volume_wide.filter_map(|job| job.record.from.clone().zip(job.record.to.clone()));
        self.backend_table.write().change_moves(|moves| moves.set_pairs(pairs.collect()));
    }

    /// Returns the number and the record of each active job, with the report of its latest scan.
    #[must_use]
    pub fn moves(&self) -> Vec<(u32, MoveRecord, MoveReport)> {
        let migrations = self.migrations.lock();
        migrations
            .iter()
            .map(|(number, job)| (*number, job.record.clone(), job.last_report.clone()))
            .collect()
    }

    /// Returns the record and final report of a recently finished job.
    #[must_use]
    pub fn ended_move(&self, number: u32) -> Option<(MoveRecord, MoveReport)> {
        self.ended.lock().get(&number).cloned()
    }

    /// Starts a migration job and returns its number. The job is durable once the metadata engine's
    /// log is flushed.
    ///
    /// # Errors
    /// Fails if the metadata cannot be written.
    pub fn begin_move(&self, record: &MoveRecord) -> Result<u32, MetadataError> {
        let _step = self.stepping.lock();
        let mut migrations = self.migrations.lock();
        // Do not reuse the number of a finished job: a caller may still be waiting for it.
        let last = migrations.last_key_value().map(|(last, _)| *last);
        let ended = self.ended.lock().last_key_value().map(|(last, _)| *last);
        let number = last.max(ended).map_or(1, |last| last.saturating_add(1));
        self.namespace.set_move(number, Some(record))?;
        migrations.insert(number, self.new_job(record.clone()));
        self.publish_successors(&migrations);
        Ok(number)
    }

    /// Ends a finished or cancelled job. Replicas that were being moved stay where they are.
    ///
    /// # Errors
    /// Fails if the metadata cannot be written.
    pub fn end_move(&self, number: u32) -> Result<(), MetadataError> {
        let _step = self.stepping.lock();
        let mut migrations = self.migrations.lock();
        self.namespace.set_move(number, None)?;
        let Some(ended) = migrations.remove(&number) else { return Ok(()) };
        self.publish_successors(&migrations);
        self.keep_final_report(number, &ended);

        if ended.record.kind == MoveKind::Replace {
            return Ok(());
        }

        let dropped: Vec<Cid> = self.backend_table.read().moves().contents().copied().collect();
        self.backend_table.write().change_moves(|moves| {
            for root in &dropped {
                moves.drop(root);
            }
        });
        drop(migrations);
        self.reconcile_all(&dropped)
    }

    /// Keeps the report of a job that has ended, and drops the oldest ones beyond the limit.
    fn keep_final_report(&self, number: u32, job: &MigrationJob) {
        let mut reports = self.ended.lock();
        reports.insert(number, (job.record.clone(), job.last_report.clone()));
        while reports.len() > MAX_FINISHED_REPORTS {
            reports.pop_first();
        }
    }

    /// Reports what a job would move, without changing anything.
    ///
    /// # Errors
    /// Fails if the metadata cannot be read.
    pub fn survey_move(&self, record: &MoveRecord) -> Result<MoveReport, MetadataError> {
        let locations = self.locations();
        let mut job = MigrationJob::new(record.clone());
        let moment = self.moment(&locations);
        job.levels = fill_levels(&locations, &self.namespace.stats().backends);
        let mut cursor = None;
        self.visit_contents(record, &mut cursor, usize::MAX, &mut |root, content| {
            self.evaluate_move(&mut job, root, content, &moment);
            true
        })?;
        Ok(job.scan_report)
    }

    /// Advances each job by one step, replacing finished contents in the window with new ones.
    ///
    /// # Errors
    /// Fails on a metadata error; the step is then retried.
    pub fn move_some(&self) -> Result<Vec<(u32, MoveRecord, MoveReport)>, MetadataError> {
        let _step = self.stepping.lock();
        let numbers: Vec<u32> = self.migrations.lock().keys().copied().collect();
        let mut reports = Vec::new();
        for number in numbers {
            let Some(mut job) = self.migrations.lock().get(&number).cloned() else { continue };
            let before = job.record.clone();
            match job.record.kind {
                MoveKind::Replace => self.check_replacement(&mut job)?,
                MoveKind::Migrate | MoveKind::Rebalance => self.refill_window(&mut job)?,
            }

            reports.push((number, job.record.clone(), job.last_report.clone()));
            let mut migrations = self.migrations.lock();
            let Some(stored_job) = migrations.get_mut(&number) else { continue };
            if before != job.record {
                self.namespace.set_move(number, Some(&job.record))?;
            }
            *stored_job = job;
        }

        Ok(reports)
    }

    /// Visits the contents in a job's scope, until `visit` returns false or `max_pages` pages of
    /// metadata have been read. The cursor `after` is the last content that has been dealt with.
    /// Returns true, with `after` set to `None`, once all have been visited.
    ///
    /// A job that is limited to a directory ignores both `after` and `max_pages`.
    fn visit_contents(
        &self,
        record: &MoveRecord,
        after: &mut Option<Cid>,
        max_pages: usize,
        visit: &mut dyn FnMut(&Cid, &ContentRecord) -> bool,
    ) -> Result<bool, MetadataError> {
        if let Some(directory) = record.below {
            return self.visit_contents_below(directory, visit);
        }

        for _ in 0..max_pages {
            let page = self.namespace.contents_page(after.as_ref(), CONTENTS_PER_PAGE)?;
            if page.is_empty() {
                *after = None;
                return Ok(true);
            }

            for (root, content) in &page {
                if content.refs > 0 && !visit(root, content) {
                    return Ok(false);
                }
                *after = Some(*root);
            }

            if self.is_stopped() {
                return Ok(false);
            }
        }

        Ok(false)
    }

    /// Visits the contents of the files in a directory tree until `visit` returns false. Returns
    /// whether all have been visited.
    fn visit_contents_below(
        &self,
        directory: Ino,
        visit: &mut dyn FnMut(&Cid, &ContentRecord) -> bool,
    ) -> Result<bool, MetadataError> {
        let mut failure = None;
        let is_complete = self.namespace.each_file(directory, &mut |_, root| {
            let continues = match self.namespace.content(root) {
                Ok(Some(content)) => visit(root, &content),
                Ok(None) => true,
                Err(error) => {
                    failure = Some(error);
                    false
                }
            };

            if continues && !self.is_stopped() {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        })?;

        match failure {
            Some(error) => Err(error),
            None => Ok(is_complete),
        }
    }

    /// Returns the content's move if it should proceed now, and updates the job's scan report.
    fn evaluate_move(
        &self,
        job: &mut MigrationJob,
        root: &Cid,
        record: &ContentRecord,
        moment: &Moment<'_>,
    ) -> Option<ContentMove> {
        let policy = self.policy_of(record);
        let content = Content { root, record, policy: &policy };
        let content_move = if let Some(from) = &job.record.from
            && let Some(to) = &job.record.to
        {
            ContentMove {
                from: from.clone(),
                to: to.clone(),
                stage: content.stage(from, to, moment),
            }
        } else {
            choose_rebalancing_move(&mut job.levels, &content, moment)?
        };

        match content_move.stage {
            Stage::Done => {
                if is_stranded(record, &content_move, moment.places) {
                    *job.scan_report.stays.entry(SOURCE_IN_DOUBT).or_default() += 1;
                }
                return None;
            }
            Stage::Stays(reason) => {
                *job.scan_report.stays.entry(reason).or_default() += 1;
                return None;
            }
            Stage::Waits(reason) => {
                *job.scan_report.waits.entry(reason).or_default() += 1;
                return None;
            }
            // The new replica has yet to be uploaded, or the old one to be released.
            Stage::Send | Stage::Leave => {}
        }

        job.scan_report.contents += 1;
        job.scan_report.bytes = job.scan_report.bytes.saturating_add(record.size);
        Some(content_move)
    }

    /// Advances a migration or a rebalancing: drops the finished contents from the window, and
    /// continues the scan for new ones.
    fn refill_window(&self, job: &mut MigrationJob) -> Result<(), MetadataError> {
        debug_assert!(job.record.kind != MoveKind::Replace, "a replacement has no window");
        let locations = self.locations();
        let moment = self.moment(&locations);
        let mut moves = Moves::clone(&locations.moves);
        let mut changed = self.prune_window(job, &mut moves, &moment)?;

        let now = self.clock.now();
        if !job.running && moves.is_empty() && !is_in_retry_pause(job, now) {
            // Begin a new scan.
            job.running = true;
            job.after = None;
            job.added = 0;
            job.scan_report = MoveReport::default();
            job.levels = fill_levels(&locations, &self.namespace.stats().backends);
        }

        if job.running && moves.len() < WINDOW / 2 {
            changed.extend(self.continue_scan(job, &mut moves, &moment, now)?);
        }

        if !changed.is_empty() {
            self.backend_table.write().change_moves(|current| *current = moves);
            // Bring the replication queue up to date with the new window.
            self.reconcile_all(&changed)?;
            self.queues.lock().request_regular_scan();
        }
        Ok(())
    }

    /// Scans for contents to move until the window is full or the step's pages are read. Returns
    /// the contents that were added to `moves`.
    fn continue_scan(
        &self,
        job: &mut MigrationJob,
        moves: &mut Moves,
        moment: &Moment<'_>,
        now: Timestamp,
    ) -> Result<Vec<Cid>, MetadataError> {
        let record = job.record.clone();
        let mut after = job.after;
        let mut added = Vec::new();
        // Returns whether the scan should go on, which it does until the window is full.
        let mut admit = |root: &Cid, content: &ContentRecord| {
            if moves.of(root).is_some() {
                return true;
            }
            let Some(ContentMove { from, to, .. }) = self.evaluate_move(job, root, content, moment)
            else {
                return true;
            };

            let fits = moves.add(*root, &from, &to);
            if fits {
                added.push(*root);
            }
            fits
        };
        let is_complete =
            self.visit_contents(&record, &mut after, MAX_PAGES_PER_STEP, &mut admit)?;
        job.after = after;
        job.added += added.len() as u64;

        // A tree walk cannot resume; it restarts from the top.
        if is_complete || record.below.is_some() {
            job.running = false;
            let has_nothing_waiting = job.scan_report.waits.is_empty() && is_complete;
            job.scan_report.finished = job.added == 0 && moves.is_empty() && has_nothing_waiting;
            job.stalled_at = (job.added == 0).then_some(now);
        }
        job.last_report = job.scan_report.clone();
        Ok(added)
    }

    /// Removes finished and unmovable contents from the window, and returns them.
    fn prune_window(
        &self,
        job: &mut MigrationJob,
        moves: &mut Moves,
        moment: &Moment<'_>,
    ) -> Result<Vec<Cid>, MetadataError> {
        let mut dropped = Vec::new();
        let roots: Vec<Cid> = moves.contents().copied().collect();
        for root in roots {
            let Some((from, to)) = moves.of(&root) else { continue };
            let record = self.namespace.content(&root)?.filter(|record| record.refs > 0);
            let stage = record.as_ref().map(|record| {
                let policy = self.policy_of(record);
                Content { root: &root, record, policy: &policy }.stage(from, to, moment)
            });

            match (stage, record) {
                (Some(Stage::Send | Stage::Leave), _) => continue,
                (Some(Stage::Done), Some(record)) => {
                    job.record.contents += 1;
                    job.record.bytes = job.record.bytes.saturating_add(record.size);
                    // The scan that admitted the content has counted it as left to move.
                    for report in [&mut job.scan_report, &mut job.last_report] {
                        report.contents = report.contents.saturating_sub(1);
                        report.bytes = report.bytes.saturating_sub(record.size);
                    }
                }
                // The content was deleted or cannot move now. A later scan admits it again if it
                // can.
                _ => {}
            }

            moves.drop(&root);
            dropped.push(root);
        }

        Ok(dropped)
    }

    /// Checks whether a replaced backend can be removed, because no content depends on it any more.
    fn check_replacement(&self, job: &mut MigrationJob) -> Result<(), MetadataError> {
        let Some(from) = job.record.from.clone() else { return Ok(()) };
        let started = self.clock.now();
        if job.last_count.is_some_and(|count| count.is_recent(started)) {
            // Only a fresh count may end the job.
            job.last_report.finished = false;
            return Ok(());
        }

        let dependents = self.dependents_of(&from, job.record.to.as_ref())?;
        job.last_count = Some(CountTime { started, duration: since(started, self.clock.now()) });
        let mut report = MoveReport {
            contents: dependents.contents,
            bytes: dependents.bytes,
            finished: dependents.contents == 0,
            ..MoveReport::default()
        };
        if dependents.blocked > 0 {
            report.waits.insert(TOO_FEW_VERIFIED, dependents.blocked);
        }

        // Whatever has stopped depending on the backend since the last check counts as moved.
        job.record.contents += job.last_report.contents.saturating_sub(report.contents);
        job.record.bytes =
            job.record.bytes.saturating_add(job.last_report.bytes.saturating_sub(report.bytes));
        job.last_report = report;
        Ok(())
    }

    /// Returns whether a migration job may move replicas from or to `id`.
    #[must_use]
    pub fn is_moving(&self, id: &BackendId) -> bool {
        self.migrations.lock().values().any(|job| {
            job.record.kind == MoveKind::Rebalance
                || job.record.from.as_ref() == Some(id)
                || job.record.to.as_ref() == Some(id)
        })
    }
}

/// Chooses an overfull source and an underfull destination in the same tier for a content, and
/// updates `levels` for that move.
fn choose_rebalancing_move(
    levels: &mut [FillLevel],
    content: &Content<'_>,
    moment: &Moment<'_>,
) -> Option<ContentMove> {
    let bytes = content.record.size;
    let has_replica = |id: &BackendId| content.record.good_copies().any(|copy| copy.backend == *id);
    let tier = |id: &BackendId| moment.places.get(id)?.settings.tier.clone();
    let from =
        levels.iter().position(|level| level.excess >= bytes.max(1) && has_replica(&level.id))?;
    let mut destinations: Vec<usize> =
        (0..levels.len()).filter(|index| levels[*index].deficit >= bytes).collect();
    // Prefer a destination that already has a replica, which needs no upload.
    destinations.sort_by_key(|index| {
        (!has_replica(&levels[*index].id), std::cmp::Reverse(levels[*index].deficit))
    });

    for to in destinations {
        let source = &levels[from].id;
        let destination = &levels[to].id;
        if tier(source) != tier(destination) {
            continue;
        }

        let stage = content.stage(source, destination, moment);
        match stage {
            Stage::Send => levels[to].deficit -= bytes,
            Stage::Leave => {}
            Stage::Done | Stage::Stays(_) | Stage::Waits(_) => continue,
        }
        levels[from].excess -= bytes;
        return Some(ContentMove {
            from: levels[from].id.clone(),
            to: levels[to].id.clone(),
            stage,
        });
    }

    None
}

impl super::backend::table::BackendTable {
    /// Returns the set of replicas being migrated.
    #[must_use]
    pub fn moves(&self) -> Arc<Moves> {
        Arc::clone(&self.moves)
    }

    /// Modifies the set of replicas being migrated.
    pub fn change_moves(&mut self, change: impl FnOnce(&mut Moves)) {
        self.invalidate();
        change(Arc::make_mut(&mut self.moves));
    }
}
