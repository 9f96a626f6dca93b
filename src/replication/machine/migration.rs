//! Runs migration jobs, which move replicas between backends.
//!
//! Each step admits contents to a bounded window, drops the finished ones and detects when nothing
//! is left. The planner schedules the uploads, verifications and releases.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::migration_job::{FillLevel, MigrationJob, MoveReport};
use super::planning::locations::{Locations, Standing};
use super::planning::migration_set::{Moves, WINDOW};
use super::planning::migration_stage::Stage;
use super::planning::planner::{Content, Moment};
use super::state::Machine;
use super::time::since;
use crate::metadata::{ContentRecord, MetadataError, MoveKind, MoveRecord, PinState};
use crate::types::{BackendId, Cid};

/// Contents per metadata page.
const PAGE: usize = 1024;
/// Maximum pages read in one step.
const PAGES: usize = 32;
/// Delay before rescanning when all remaining contents are waiting for a backend.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// Number of finished jobs whose reports are kept.
const MAX_FINISHED: usize = 16;
/// A backend is overfull if it exceeds its fair share by this percentage of its capacity.
const IMBALANCE_PERCENT: u64 = 5;

/// Returns the excess or deficit of each backend in an unbalanced tier. Fair shares are
/// proportional to capacity.
fn levels(places: &Locations, held: &BTreeMap<BackendId, (u64, u64)>) -> Vec<FillLevel> {
    let mut tiers: BTreeMap<Option<&str>, Vec<(&BackendId, u128, u128)>> = BTreeMap::new();
    for place in &places.all {
        if place.id.is_local() || !place.available || place.draining || !place.durable {
            continue;
        }
        let ours = held.get(&place.id).map_or(0, |(_, bytes)| *bytes);
        if let Some(room) = place.room.filter(|room| *room > 0) {
            let of_tier = tiers.entry(place.settings.tier.as_deref()).or_default();
            of_tier.push((&place.id, ours.into(), room.into()));
        }
    }

    let mut levels = Vec::new();
    for of_tier in tiers.into_values() {
        let ours: u128 = of_tier.iter().map(|(_, ours, _)| ours).sum();
        let room: u128 = of_tier.iter().map(|(.., room)| room).sum();
        let share = |of: u128| of.saturating_mul(ours) / room.max(1);
        let margin = |of: u128| of.saturating_mul(IMBALANCE_PERCENT.into()) / 100;
        let uneven = of_tier.iter().any(|(_, ours, room)| *ours > share(*room) + margin(*room));
        if !uneven {
            continue;
        }

        for (id, ours, room) in of_tier {
            let bytes = |n: u128| u64::try_from(n).unwrap_or(u64::MAX);
            levels.push(FillLevel {
                id: id.clone(),
                excess: bytes(ours.saturating_sub(share(room))),
                deficit: bytes(share(room).saturating_sub(ours)),
            });
        }
    }

    levels
}

impl Machine {
    /// Loads the migration jobs stored by earlier sessions.
    ///
    /// # Errors
    /// Fails if the metadata cannot be read.
    pub fn load_moves(&self) -> Result<(), MetadataError> {
        let rows = self.namespace.move_records()?;
        let mut migrations = self.migrations.lock();
        *migrations = rows.into_iter().map(|(number, row)| (number, self.new_job(row))).collect();
        self.set_pairs(&migrations);
        Ok(())
    }

    /// Creates a job. A replacement measures its progress against the replicas that the old backend
    /// holds now.
    fn new_job(&self, record: MoveRecord) -> MigrationJob {
        let mut job = MigrationJob::new(record);
        if let (MoveKind::Replace, Some(from)) = (job.record.kind, &job.record.from) {
            let held = self.namespace.stats().backends.get(from).copied();
            (job.last.contents, job.last.bytes) = held.unwrap_or_default();
        }
        job
    }

    fn set_pairs(&self, migrations: &BTreeMap<u32, MigrationJob>) {
        let whole = migrations.values().filter(|one| one.record.below.is_none());
        let pairs = whole.filter_map(|one| one.record.from.clone().zip(one.record.to.clone()));
        self.backend_table.write().change_moves(|moves| moves.set_pairs(pairs.collect()));
    }

    /// Returns the active migration jobs, each with the report of its latest scan.
    #[must_use]
    pub fn moves(&self) -> Vec<(u32, MoveRecord, MoveReport)> {
        let migrations = self.migrations.lock();
        migrations.iter().map(|(n, one)| (*n, one.record.clone(), one.last.clone())).collect()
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
        self.set_pairs(&migrations);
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
        self.set_pairs(&migrations);
        {
            let mut kept = self.ended.lock();
            kept.insert(number, (ended.record.clone(), ended.last.clone()));
            while kept.len() > MAX_FINISHED {
                kept.pop_first();
            }
        }

        if ended.record.kind == MoveKind::Replace {
            return Ok(());
        }

        let dropped: Vec<Cid> = self.backend_table.read().moves().contents().copied().collect();
        self.backend_table
            .write()
            .change_moves(|moves| dropped.iter().for_each(|root| moves.drop(root)));
        drop(migrations);
        self.settle_all(&dropped)
    }

    /// Reports what a job would move, without changing anything.
    ///
    /// # Errors
    /// Fails if the metadata cannot be read.
    pub fn survey_move(&self, record: &MoveRecord) -> Result<MoveReport, MetadataError> {
        let places = self.locations();
        let mut one = MigrationJob::new(record.clone());
        let moment = self.moment(&places);
        one.levels = levels(&places, &self.namespace.stats().backends);
        self.visit_contents(record, &mut None, usize::MAX, &mut |root, content| {
            self.consider(&mut one, root, content, &moment);
            true
        })?;
        Ok(one.now)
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
            let Some(mut one) = self.migrations.lock().get(&number).cloned() else { continue };
            let before = one.record.clone();
            match one.record.kind {
                MoveKind::Replace => self.replace_some(&mut one)?,
                MoveKind::Migrate | MoveKind::Rebalance => self.fill(&mut one)?,
            }

            reports.push((number, one.record.clone(), one.last.clone()));
            let mut migrations = self.migrations.lock();
            let Some(known) = migrations.get_mut(&number) else { continue };
            if before != one.record {
                self.namespace.set_move(number, Some(&one.record))?;
            }
            *known = one;
        }

        Ok(reports)
    }

    /// Visits the contents in a job's scope, resuming from `after`, until `visit` returns false.
    /// Returns true, with `after` set to `None`, once all have been visited.
    fn visit_contents(
        &self,
        record: &MoveRecord,
        after: &mut Option<Cid>,
        pages: usize,
        visit: &mut dyn FnMut(&Cid, &ContentRecord) -> bool,
    ) -> Result<bool, MetadataError> {
        if let Some(top) = record.below {
            let mut failure = None;
            let whole = self.namespace.each_file(top, &mut |_, root| {
                let go_on = match self.namespace.content(root) {
                    Ok(Some(content)) => visit(root, &content),
                    Ok(None) => true,
                    Err(error) => {
                        failure = Some(error);
                        false
                    }
                };

                if go_on && !self.is_stopped() {
                    std::ops::ControlFlow::Continue(())
                } else {
                    std::ops::ControlFlow::Break(())
                }
            })?;
            return failure.map_or(Ok(whole), Err);
        }

        for _ in 0..pages {
            let page = self.namespace.contents_page(after.as_ref(), PAGE)?;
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

    /// Returns the source and destination if the content should move now, and updates the report.
    fn consider(
        &self,
        one: &mut MigrationJob,
        root: &Cid,
        record: &ContentRecord,
        moment: &Moment<'_>,
    ) -> Option<(BackendId, BackendId)> {
        let policy = self.policy_of(record);
        let content = Content { root, record, policy: &policy };
        let (way, stage) = match (&one.record.from, &one.record.to) {
            (Some(from), Some(to)) => ((from.clone(), to.clone()), content.stage(from, to, moment)),
            _ => balance(&mut one.levels, &content, moment)?,
        };

        match stage {
            Stage::Done => return None,
            Stage::Stays(why) => {
                *one.now.stays.entry(why).or_default() += 1;
                return None;
            }
            Stage::Waits(why) => {
                *one.now.waits.entry(why).or_default() += 1;
                return None;
            }
            Stage::Send | Stage::Leave => {}
        }

        one.now.contents += 1;
        one.now.bytes = one.now.bytes.saturating_add(record.size);
        Some(way)
    }

    fn fill(&self, one: &mut MigrationJob) -> Result<(), MetadataError> {
        let places = self.locations();
        let moment = self.moment(&places);
        let mut moves = Moves::clone(&places.moves);
        let mut changed = self.prune(one, &mut moves, &moment)?;
        let now = self.clock.now();
        let rests = one.stalled_at.is_some_and(|at| at <= now && since(at, now) < RETRY_PAUSE);
        if !one.running && moves.is_empty() && !rests {
            one.running = true;
            (one.after, one.added, one.now) = (None, 0, MoveReport::default());
            one.levels = levels(&places, &self.namespace.stats().backends);
        }

        if one.running && moves.len() < WINDOW / 2 {
            let mut after = one.after;
            let mut added = Vec::new();
            let record = one.record.clone();
            let whole = self.visit_contents(&record, &mut after, PAGES, &mut |root, content| {
                if moves.of(root).is_some() {
                    return true;
                }

                let Some((from, to)) = self.consider(one, root, content, &moment) else {
                    return true;
                };
                if !moves.add(*root, &from, &to) {
                    return false;
                }
                added.push(*root);
                true
            })?;

            one.after = after;
            one.added += added.len() as u64;
            changed.extend(added);

            // A tree walk cannot resume; it restarts from the top.
            if whole || record.below.is_some() {
                one.running = false;
                let idle = one.now.waits.is_empty() && whole;
                one.now.finished = one.added == 0 && moves.is_empty() && idle;
                one.stalled_at = (one.added == 0).then_some(now);
            }
            one.last = one.now.clone();
        }

        if !changed.is_empty() {
            self.backend_table.write().change_moves(|kept| *kept = moves);
            self.settle_all(&changed)?;
            self.queues.lock().request_scan(false);
        }
        Ok(())
    }

    /// Removes finished and unmovable contents from the window, and returns them.
    fn prune(
        &self,
        one: &mut MigrationJob,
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
                    one.record.contents += 1;
                    one.record.bytes = one.record.bytes.saturating_add(record.size);
                }
                _ => {}
            }

            moves.drop(&root);
            dropped.push(root);
        }

        Ok(dropped)
    }

    /// Checks whether a replaced backend can be removed: it is empty, or it is presumed lost and
    /// other locations hold all of its contents.
    fn replace_some(&self, one: &mut MigrationJob) -> Result<(), MetadataError> {
        let Some(from) = one.record.from.clone() else { return Ok(()) };
        let places = self.locations();
        let (copies, bytes) =
            self.namespace.stats().backends.get(&from).copied().unwrap_or_default();
        let mut report = MoveReport { contents: copies, bytes, ..MoveReport::default() };
        report.finished = copies == 0;

        let source_lost = places.get(&from).is_none_or(|place| place.given_up);
        let now = self.clock.now();
        let rests = one.stalled_at.is_some_and(|at| at <= now && since(at, now) < RETRY_PAUSE);
        if copies > 0 && source_lost && rests {
            return Ok(());
        }

        if copies > 0 && source_lost {
            one.stalled_at = Some(now);
            (report.contents, report.bytes) = self.count_dependent_on(&from, &places)?;
            report.finished = report.contents == 0;
            if !report.finished {
                report.waits.insert("others do not have enough proven copies yet", report.contents);
            }
        }

        one.record.contents += one.last.contents.saturating_sub(report.contents);
        one.record.bytes =
            one.record.bytes.saturating_add(one.last.bytes.saturating_sub(report.bytes));
        one.last = report;
        Ok(())
    }

    /// Returns the count and bytes of the contents with a replica on `gone` that would have too few
    /// verified replicas without it.
    fn count_dependent_on(
        &self,
        gone: &BackendId,
        places: &Locations,
    ) -> Result<(u64, u64), MetadataError> {
        let mut contents = 0;
        let mut bytes = 0;
        let mut after = None;
        loop {
            let page = self.namespace.contents_page(after.as_ref(), PAGE)?;
            let Some((last, _)) = page.last() else { return Ok((contents, bytes)) };
            after = Some(*last);
            for (_, record) in page.iter().filter(|(_, record)| record.refs > 0) {
                if !record.good_copies().any(|copy| copy.backend == *gone) {
                    continue;
                }

                let policy = self.policy_of(record);
                let mut proven = super::planning::locations::DomainSet::default();
                for copy in record.copies.iter().filter(|copy| copy.backend != *gone) {
                    if let Some((number, Standing::Good)) = places.standing(copy)
                        && copy.is_proven()
                    {
                        proven.insert(places.domain(number, policy.distinct));
                    }
                }

                let possible = places.configured(&proven, &policy);
                if proven.len() < usize::from(policy.target).min(possible)
                    || record.pin == PinState::BelowMin
                {
                    contents += 1;
                    bytes += record.size;
                }
            }

            if self.is_stopped() {
                return Ok((contents.max(1), bytes));
            }
        }
    }
}

/// Chooses an overfull source and an underfull destination for a content.
fn balance(
    levels: &mut [FillLevel],
    content: &Content<'_>,
    moment: &Moment<'_>,
) -> Option<((BackendId, BackendId), Stage)> {
    let bytes = content.record.size;
    let held = |id: &BackendId| content.record.good_copies().any(|copy| copy.backend == *id);
    let tier = |id: &BackendId| moment.places.get(id)?.settings.tier.clone();
    let from = levels.iter().position(|one| one.excess >= bytes.max(1) && held(&one.id))?;
    let mut to: Vec<usize> = (0..levels.len()).filter(|n| levels[*n].deficit >= bytes).collect();
    // Prefer a destination that already has a replica, which needs no upload.
    to.sort_by_key(|n| (!held(&levels[*n].id), std::cmp::Reverse(levels[*n].deficit)));

    for number in to {
        let source = &levels[from].id;
        let sink = &levels[number].id;
        if tier(source) != tier(sink) {
            continue;
        }

        let way = (source.clone(), sink.clone());
        match content.stage(source, sink, moment) {
            stage @ (Stage::Send | Stage::Leave) => {
                levels[from].excess -= bytes;
                if stage == Stage::Send {
                    levels[number].deficit -= bytes;
                }
                return Some((way, stage));
            }
            Stage::Done | Stage::Stays(_) | Stage::Waits(_) => {}
        }
    }

    None
}

impl Machine {
    /// Returns whether a migration job may move replicas from or to `id`.
    #[must_use]
    pub fn is_moving(&self, id: &BackendId) -> bool {
        self.migrations.lock().values().any(|one| {
            one.record.kind == MoveKind::Rebalance
                || one.record.from.as_ref() == Some(id)
                || one.record.to.as_ref() == Some(id)
        })
    }
}

impl super::backend::table::BackendTable {
    /// Returns the set of replicas being migrated.
    #[must_use]
    pub fn moves(&self) -> Arc<Moves> {
        Arc::clone(&self.moves)
    }

    /// Modifies the set of replicas being migrated.
    pub fn change_moves(&mut self, change: impl FnOnce(&mut Moves)) {
        self.changed();
        change(Arc::make_mut(&mut self.moves));
    }
}
