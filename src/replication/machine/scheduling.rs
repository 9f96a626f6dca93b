//! Connects the planner to the content records and the durable queue.
//!
//! Submitted roots and scanned queue rows are planned into tasks. Job outcomes are written back to
//! the records, with a retry backoff per backend. A periodic sweep replans all contents.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use super::backend::table::BackendAccess;
use super::planning::job::{Job, Plan};
use super::planning::locations::{Candidate, Locations, Standing};
use super::planning::outcome::{Outcome, apply};
use super::planning::planner::{Content, Moment, Verdict, plan};
use super::queue::scans::{Scan, Scanned};
use super::queue::task::Task;
use super::state::Machine;
use super::time::{apart, plus, since};
use crate::backends::Scrub;
use crate::metadata::{
    ContentRecord, CopyRecord, CopyState, MetadataError, QueueRecord, Risk, TryRecord,
};
use crate::types::{BackendId, Cid, Timestamp};

/// Maximum submitted roots planned per scheduler tick.
const PLAN_BATCH: usize = 512;
/// How long a cancelled content stays suspended.
pub(super) const CANCEL_DURATION: Duration = Duration::from_hours(24);
/// Content records per page of a sweep.
const PAGE: usize = 1024;

/// The result of a job at one location, to be stored in the queue row.
pub(crate) struct Attempt<'t> {
    id: &'t BackendId,
    error: Option<String>,
    /// Whether to back off before retrying at this location.
    pause: bool,
    /// Whether the replica was verified successfully.
    proven: bool,
}

/// Returns whether the row's cancellation is in effect. Setting the clock back also ends it.
pub(super) fn is_cancelled(row: &QueueRecord, now: Timestamp) -> bool {
    row.cancelled && row.not_before > now && since(now, row.not_before) <= CANCEL_DURATION
}

impl Machine {
    /// Requests a sweep over all contents.
    pub fn request_sweep(&self) {
        self.sweep.lock().wanted = true;
    }

    /// Returns whether a full sweep has completed since the last request.
    #[must_use]
    pub fn is_swept(&self) -> bool {
        let sweep = self.sweep.lock();
        !sweep.wanted && !sweep.running
    }

    /// Plans a content from its record and effective policy.
    #[must_use]
    pub fn plan(&self, root: &Cid, record: &ContentRecord, moment: &Moment<'_>) -> Verdict {
        let policy = self.policy_of(record);
        plan(&Content { root, record, policy: &policy }, moment)
    }

    pub(super) fn plan_due(&self) -> Result<(), MetadataError> {
        let roots = self.queues.lock().take_incoming(PLAN_BATCH);
        self.plan_all(&roots)?;
        let start = self.clock.now();
        let Some(scan) = self.queues.lock().scans().begin(start) else { return Ok(()) };
        let scanned = self.scan(scan);
        let now = self.clock.now();
        let mut queues = self.queues.lock();
        match scanned {
            Ok(scanned) => {
                queues.scans().end(scan, now, since(start, now), &scanned);
                if scanned.incomplete {
                    queues.left_out();
                }
                Ok(())
            }
            Err(error) => {
                queues.scans().failed(scan, now, since(start, now));
                Err(error)
            }
        }
    }

    fn plan_all(&self, roots: &[Cid]) -> Result<(), MetadataError> {
        if roots.is_empty() {
            return Ok(());
        }

        let places = self.locations();
        let mut settled = Vec::new();
        for root in roots {
            if !self.plan_one(root, &places, false)? {
                settled.push(*root);
            }
        }
        self.settle_all(&settled)
    }

    /// Plans a content and enqueues its tasks. Returns false if the plan has no jobs.
    ///
    /// Backends in retry backoff are skipped unless `hurry` is set. A content requested through
    /// `ask_for` ignores the backoff and has its aged replicas audited.
    fn plan_one(&self, root: &Cid, places: &Locations, hurry: bool) -> Result<bool, MetadataError> {
        let Some(record) = self.namespace.content(root)? else { return Ok(true) };
        if record.refs == 0 {
            return Ok(true);
        }

        let row = self.namespace.queue_row(root)?;
        if row.as_ref().is_some_and(|row| is_cancelled(row, self.clock.now())) {
            return Ok(true);
        }

        let moment = self.moment(places);
        let plan = self.plan(root, &record, &moment).plan;
        Ok(self.enqueue_planned(root, (&record, row.as_ref()), plan, (places, &moment), hurry))
    }

    /// Like `plan_one`, for a content already planned from these rows.
    fn enqueue_planned(
        &self,
        root: &Cid,
        (record, row): (&ContentRecord, Option<&QueueRecord>),
        plan: Plan,
        (places, moment): (&Locations, &Moment<'_>),
        hurry: bool,
    ) -> bool {
        let (mut jobs, planned) = match plan {
            Plan::Act(jobs) => (jobs, true),
            Plan::Satisfied | Plan::Stuck(_) => (Vec::new(), false),
        };
        let asked = self.is_asked_for(root);
        if let Some(row) = row.filter(|_| !hurry && !asked)
            && let Some(later) = self.withhold(&mut jobs, row, moment.now)
        {
            self.queues.lock().due_at(later);
        }

        if asked {
            let policy = self.policy_of(record);
            let content = Content { root, record, policy: &policy };
            for id in content.aged(self.options().dedup_proof, moment) {
                if jobs.iter().all(|(place, _)| *place != id) {
                    jobs.push((id, Job::Audit));
                }
            }
        }

        if !jobs.is_empty() {
            self.assign(root, record, Risk::of(record, row), jobs, places);
        }
        planned
    }

    /// Removes the jobs whose backend is in retry backoff, and returns the earliest retry time.
    fn withhold(
        &self,
        jobs: &mut Vec<(BackendId, Job)>,
        row: &QueueRecord,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let mut first: Option<Timestamp> = None;
        jobs.retain(|(id, _)| {
            let until = self.waits_until(row, id, now);
            first = first.into_iter().chain(until).min();
            until.is_none()
        });
        first
    }

    /// Returns the end of the content's retry backoff on `id`, if one is in effect. Setting the
    /// clock back ends it.
    #[must_use]
    pub fn waits_until(
        &self,
        row: &QueueRecord,
        id: &BackendId,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let until = row.tried(id)?.not_before;
        (until > now && since(now, until) <= self.options().backoff.1).then_some(until)
    }

    /// Consumes a pending `ask_for` request for the content. A busy content keeps its request until
    /// it is replanned.
    fn is_asked_for(&self, root: &Cid) -> bool {
        let mut asked = self.asked.lock();
        !asked.is_empty() && self.queues.lock().in_hand(root) == 0 && asked.remove(root)
    }

    /// Queues verification of the replicas whose last check is too old to justify collecting a
    /// released replica.
    pub(crate) fn verify_others(&self, root: &Cid, record: &ContentRecord) {
        let places = self.locations();
        let policy = self.policy_of(record);
        let content = Content { root, record, policy: &policy };
        let unproven = content.unproven(&self.moment(&places));
        let jobs = unproven.into_iter().map(|id| (id, Job::Verify)).collect();
        self.assign(root, record, Risk::of(record, None), jobs, &places);
    }

    /// Returns the contents that the current records allow to be evicted. `confirmed` maps each
    /// content to the backends that just confirmed its replicas. Of those in `downloaded`, the cache has
    /// only blocks that came from backends.
    pub(crate) fn may_evict(
        &self,
        confirmed: &HashMap<Cid, Vec<BackendId>>,
        downloaded: &HashSet<Cid>,
    ) -> Result<HashSet<Cid>, MetadataError> {
        let roots: Vec<Cid> = confirmed.keys().copied().collect();
        let places = self.locations();
        let moment = self.moment(&places);
        let mut may = HashSet::new();
        let _one = self.recording.lock();
        self.namespace.update_contents(&roots, &mut |root, record, _| {
            let policy = self.policy_of(record);
            let content = Content { root, record, policy: &policy };
            let by = confirmed.get(root).map_or(&[][..], Vec::as_slice);
            let is_allowed = if downloaded.contains(root) {
                content.may_drop_downloads(by, &moment)
            } else {
                content.may_evict(Some(by), &moment)
            };
            if record.refs > 0 && is_allowed {
                may.insert(*root);
            } else {
                may.remove(root);
            }
        })?;

        Ok(may)
    }

    /// Queues as many verifications as are needed to evict the content.
    pub(crate) fn verify_for_eviction(&self, root: &Cid, record: &ContentRecord) {
        let places = self.locations();
        let policy = self.policy_of(record);
        let content = Content { root, record, policy: &policy };
        let jobs: Vec<_> = content
            .proofs_to_evict(&self.moment(&places))
            .into_iter()
            .map(|id| (id, Job::Verify))
            .collect();
        if !jobs.is_empty() {
            self.assign(root, record, Risk::of(record, None), jobs, &places);
        }
    }

    fn assign(
        &self,
        root: &Cid,
        record: &ContentRecord,
        risk: Risk,
        jobs: Vec<(BackendId, Job)>,
        places: &Locations,
    ) {
        let bytes = record.stored_bytes();
        let held = |id: &BackendId| places.get(id).is_some_and(|place| place.paused);
        let may_write = self.backend_table.read().access() == BackendAccess::Write;
        let allowed = |id: &BackendId, job: Job| {
            may_write || id.is_local() || matches!(job, Job::Verify | Job::Audit)
        };
        let jobs = jobs.into_iter().filter(|(id, job)| !held(id) && allowed(id, *job));
        let tasks: Vec<(BackendId, Task)> =
            jobs.map(|(id, job)| (id, Task { root: *root, bytes, job })).collect();
        self.queues.lock().assign(risk, &tasks);
    }

    /// Enqueues the durable rows that are due, riskiest first, until the queues are full.
    fn scan(&self, Scan { whole, hurry }: Scan) -> Result<Scanned, MetadataError> {
        let places = self.locations();
        let room = self.queues.lock().room();
        let now = self.clock.now();
        let moment = self.moment(&places);
        let mut scanned = Scanned::default();
        let mut after = None;
        loop {
            let page = self.namespace.waiting_page(after.as_deref())?;
            let Some((last, _)) = page.last() else { return Ok(scanned) };
            after = Some(last.clone());

            let mut settled = Vec::new();
            let before = scanned;
            for (_, root) in &page {
                if self.is_stopped() {
                    return Ok(scanned);
                }
                if self.queues.lock().is_busy(root) {
                    continue;
                }
                if scanned.taken == room {
                    scanned.incomplete = true;
                    break;
                }

                let Some(row) = self.namespace.queue_row(root)? else { continue };
                scanned.looked += 1;
                if (!hurry && row.not_before > now) || is_cancelled(&row, now) {
                    self.queues.lock().due_at(row.not_before);
                    continue;
                }

                let Some(record) = self.namespace.content(root)? else { continue };
                let verdict = self.plan(root, &record, &moment);
                match &verdict.plan {
                    Plan::Satisfied => settled.push(*root),
                    Plan::Stuck(reason) if row.last_error != *reason => settled.push(*root),
                    Plan::Stuck(_) => {}
                    Plan::Act(_) => {
                        let rows = (&record, Some(&row));
                        self.enqueue_planned(root, rows, verdict.plan, (&places, &moment), hurry);
                        // A row whose queues were full does not use up the scan's budget.
                        scanned.taken += usize::from(self.queues.lock().is_busy(root));
                    }
                }
            }

            self.settle_all(&settled)?;
            if !whole && scanned.looked > before.looked && scanned.taken == before.taken {
                (scanned.incomplete, scanned.cut) = (true, true);
            }

            if scanned.incomplete {
                return Ok(scanned);
            }
        }
    }

    /// Sweeps one page of contents if a sweep is due, updating queue rows and pin states to match
    /// the current backends. Returns true if more work is pending.
    pub(super) fn sweep_page(&self) -> Result<bool, MetadataError> {
        let now = self.clock.now();
        let after = {
            let mut sweep = self.sweep.lock();
            if !sweep.running {
                let late = sweep.ended.is_none_or(|ended| {
                    ended > now || since(ended, now) >= self.options().check_interval
                });
                if !sweep.wanted && !late {
                    return Ok(false);
                }
                sweep.wanted = false;
                sweep.running = true;
                sweep.after = None;
            }

            sweep.after
        };

        let page = self.namespace.contents_page(after.as_ref(), PAGE)?;
        let places = self.locations();
        let moment = self.moment(&places);
        let mut changed = Vec::new();
        let mut due = false;
        let mut newest: HashMap<&BackendId, Timestamp> = HashMap::new();
        for (root, record) in &page {
            for copy in &record.copies {
                let at = newest.entry(&copy.backend).or_insert(copy.at);
                *at = copy.at.max(*at);
            }

            if record.refs == 0 {
                continue;
            }

            self.queue_verifications(root, record, &places);
            if self.queues.lock().is_busy(root) {
                continue;
            }

            let verdict = self.plan(root, record, &moment);
            if verdict.pin == record.pin && verdict.plan == Plan::Satisfied {
                continue;
            }
            due |= matches!(verdict.plan, Plan::Act(_));

            // Skip writes that change nothing. While a backend is unreachable, this applies to
            // every content stored on it.
            let row = self.namespace.queue_row(root)?;
            let mut record_after = record.clone();
            let mut row_after = row.clone();
            self.settle_by(verdict, root, &mut record_after, &mut row_after, &moment, None);
            if record_after != *record || row_after != row {
                changed.push(*root);
            }
        }

        {
            let mut backend_table = self.backend_table.write();
            newest.iter().for_each(|(id, at)| backend_table.proven(id, *at));
        }
        self.settle_all(&changed)?;

        // The scan handles both existing and newly written rows.
        due |= !changed.is_empty();
        if due {
            self.queues.lock().request_scan(false);
        }

        let mut sweep = self.sweep.lock();
        sweep.after = page.last().filter(|_| page.len() == PAGE).map(|(root, _)| *root);
        if sweep.after.is_none() {
            sweep.running = false;
            sweep.ended = Some(now);
        }
        Ok(sweep.running || due)
    }

    /// Records the outcomes of jobs at one location in a single transaction.
    ///
    /// Decisions use the current records, so results from several locations and new commits may
    /// arrive in any order. `seen` receives each replica's previous state and the updated record,
    /// and may be called again after a transaction conflict.
    ///
    /// # Errors
    /// Fails on a metadata error. Nothing is recorded in that case, and the work is retried.
    pub fn record(
        &self,
        id: &BackendId,
        outcomes: &[(Cid, Outcome)],
        seen: &mut dyn FnMut(&Cid, Option<CopyState>, &ContentRecord),
    ) -> Result<(), MetadataError> {
        if outcomes.is_empty() {
            return Ok(());
        }

        let by_root: HashMap<&Cid, &Outcome> = outcomes.iter().map(|(root, o)| (root, o)).collect();
        let roots: Vec<Cid> = outcomes.iter().map(|(root, _)| *root).collect();
        let places = self.locations();

        // Verifications count from their backend's `trusted_since`, so persist that first.
        self.save_backends()?;
        let moment = self.moment(&places);
        let known = places.get(id).is_some_and(Candidate::holds_copies);
        let mut first_due: Option<Timestamp> = None;
        let mut due: HashMap<Cid, bool> = HashMap::new();
        let mut outproved: HashSet<Cid> = HashSet::new();
        let fresh = self.options().dedup_proof.min(self.options().scrub_period);
        {
            let _one = self.recording.lock();
            self.namespace.update_contents(&roots, &mut |root, record, row| {
                let Some(outcome) = by_root.get(root) else { return };
                let policy = self.policy_of(record);
                let held = |copy: &&CopyRecord| copy.backend == *id;
                let before = record.copies.iter().find(held).map(|copy| copy.state);

                // A recent full verification is stronger evidence than an audit.
                let less = **outcome == Outcome::Audited
                    && record.copies.iter().find(held).is_some_and(|copy| {
                        let standing = moment.places.standing(copy);
                        standing.is_some_and(|(_, standing)| standing == Standing::Good)
                            && copy.is_proven()
                            && apart(copy.at, moment.now) < fresh
                    });
                if less {
                    outproved.insert(*root);
                } else {
                    outproved.remove(root);
                }

                let mut refused = false;
                if known && !less {
                    let applied = apply(root, record, &policy, (id, outcome), &moment);
                    refused = !applied && matches!(outcome, Outcome::Released(_));
                }

                let error = match outcome {
                    Outcome::Failed(reason) => Some(format!("{id}: {reason}")),
                    Outcome::Bad(_) => Some(format!("{id}: the copy failed verification")),
                    Outcome::Released(_) if refused => Some(format!(
                        "{id}: the copy was kept because too few others could be confirmed"
                    )),
                    Outcome::Stored(..)
                    | Outcome::Verified(_)
                    | Outcome::Audited
                    | Outcome::Released(_) => None,
                };

                // Recheck a replica that is still bad with increasing backoff.
                let still_bad = matches!(outcome, Outcome::Bad(_))
                    && matches!(before, Some(CopyState::Corrupt | CopyState::Lost));
                let pause = refused || still_bad || matches!(outcome, Outcome::Failed(_));
                let proven = matches!(outcome, Outcome::Verified(_));
                self.settle(root, record, row, &moment, Some(Attempt { id, error, pause, proven }));
                seen(root, before, record);

                let waits = row.as_ref().map(|row| row.not_before).filter(|at| *at > moment.now);
                if let Some(until) = waits {
                    first_due = Some(first_due.map_or(until, |first| first.min(until)));
                }
                due.insert(*root, row.is_some() && waits.is_none());
            })?;

            // Schedule follow-up work, such as the next tier or a release, immediately.
            let mut queues = self.queues.lock();
            for (root, _) in outcomes {
                queues.follows(root, due.get(root).copied().unwrap_or(false));
            }
        }

        self.notify_watchers(id, outcomes);
        {
            let mut backend_table = self.backend_table.write();
            backend_table.proven(id, moment.now);
            let read = |(_, outcome): &(Cid, Outcome)| {
                matches!(outcome, Outcome::Verified(_) | Outcome::Audited | Outcome::Bad(_))
            };
            if outcomes.iter().any(read) {
                backend_table.read(id);
            }
        }

        let audits = places.get(id).is_some_and(|place| place.settings.scrub == Scrub::Audit);
        let mut verifications = self.verifications.lock();
        for (root, outcome) in outcomes {
            if matches!(outcome, Outcome::Stored(CopyState::Claimed, _))
                || (*outcome == Outcome::Audited && !audits && !outproved.contains(root))
            {
                verifications.add(id, root);
            }
        }
        drop(verifications);

        let mut queues = self.queues.lock();
        if let Some(due) = first_due {
            queues.due_at(due);
        }
        Ok(())
    }

    /// Updates a record's limits, pin state and queue row from its policies, its replicas and the
    /// latest attempt. A failure starts a backoff for that backend; the whole row is delayed only
    /// if no other backend has work.
    pub(crate) fn settle(
        &self,
        root: &Cid,
        record: &mut ContentRecord,
        row: &mut Option<QueueRecord>,
        moment: &Moment<'_>,
        tried: Option<Attempt<'_>>,
    ) {
        let verdict = self.plan(root, record, moment);
        self.settle_by(verdict, root, record, row, moment, tried);
    }

    fn settle_by(
        &self,
        verdict: Verdict,
        root: &Cid,
        record: &mut ContentRecord,
        row: &mut Option<QueueRecord>,
        moment: &Moment<'_>,
        tried: Option<Attempt<'_>>,
    ) {
        let policy = self.policy_of(record);
        (record.min, record.target, record.max) = (policy.min, policy.target, policy.max);
        record.pin = verdict.pin;

        let (mut jobs, stuck) = match verdict.plan {
            Plan::Satisfied => {
                *row = None;
                return;
            }
            Plan::Stuck(reason) => (Vec::new(), Some(reason)),
            Plan::Act(jobs) => (jobs, None),
        };

        let now = moment.now;
        let row = row.get_or_insert_with(|| QueueRecord::new(now));
        let verified = u8::try_from(moment.places.verified(record, &policy));
        row.verified = verified.unwrap_or(u8::MAX).min(QueueRecord::NOT_COUNTED - 1);
        self.queues.lock().reorder(root, Risk::of(record, Some(row)));
        if is_cancelled(row, now) {
            return;
        }

        row.cancelled = false;
        row.tries.retain(|one| moment.places.get(&one.backend).is_some());
        let paused = tried.and_then(|tried| self.note(row, tried, &jobs, now));
        if let Some(reason) = stuck.filter(|_| paused.is_none()) {
            row.last_error = reason;
        }

        if jobs.is_empty() {
            row.not_before = paused.unwrap_or(row.not_before);
        } else {
            let later = self.withhold(&mut jobs, row, now).filter(|_| jobs.is_empty());
            row.not_before = later.unwrap_or_default();
        }
    }

    /// Stores an attempt in the queue row. Returns the end of the backoff, if one starts.
    fn note(
        &self,
        row: &mut QueueRecord,
        tried: Attempt<'_>,
        jobs: &[(BackendId, Job)],
        now: Timestamp,
    ) -> Option<Timestamp> {
        let Attempt { id, error, pause, proven } = tried;
        // The verification did not count, because the clock was set back.
        let again = proven && jobs.iter().any(|(at, job)| at == id && *job == Job::Verify);
        let known = row.tries.iter().position(|one| one.backend == *id);
        if let Some(error) = &error {
            row.last_error.clone_from(error);
        } else if !again && let Some(known) = known {
            // This backend succeeded; keep reporting the failures of the others.
            row.tries.remove(known);
            let left = row.tries.iter().max_by_key(|one| one.not_before);
            row.last_error = left.map(|one| one.error.clone()).unwrap_or_default();
        }

        if !pause && !again {
            return None;
        }

        row.attempts = row.attempts.saturating_add(1);
        let known = known.unwrap_or_else(|| {
            if row.tries.len() >= QueueRecord::TRIES
                && let Some(first) = (0..row.tries.len()).min_by_key(|n| row.tries[*n].not_before)
            {
                row.tries.remove(first);
            }

            row.tries.push(TryRecord {
                backend: id.clone(),
                attempts: 0,
                not_before: now,
                error: String::new(),
            });
            row.tries.len() - 1
        });

        let one = row.tries.get_mut(known)?;
        one.attempts = one.attempts.saturating_add(1);
        one.not_before = plus(now, self.backoff(one.attempts));
        one.error = error.unwrap_or_default();
        Some(one.not_before)
    }

    /// Stores the reason in the queue rows of stuck contents, and deletes the rows of satisfied
    /// ones.
    pub(crate) fn settle_all(&self, roots: &[Cid]) -> Result<(), MetadataError> {
        if roots.is_empty() {
            return Ok(());
        }
        let places = self.locations();
        let moment = self.moment(&places);
        let _one = self.recording.lock();
        self.namespace.update_contents(roots, &mut |root, record, row| {
            self.settle(root, record, row, &moment, None);
        })
    }
}
