//! Connects the planner to the content records and the durable queue.
//!
//! Each file content has a record, which lists its replicas, and a queue row while it needs work.
//! Newly submitted roots, and the rows that a *scan* finds due, are planned into tasks. Job
//! outcomes are written back to the records, with a retry backoff per backend. A periodic *sweep*
//! replans all contents, including those without a row.
//!
//! A content's *pin state* compares its number of replicas with the policy. To *reconcile* it is to
//! plan it and store the result in its record and row.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use cairnfs_base::types::{BackendId, Cid, Timestamp};
use cairnfs_metadata::{ContentRecord, CopyState, MetadataError, QueueRecord, Risk, TryRecord};

use super::backend::table::BackendAccess;
use super::planning::job::{Job, Plan};
use super::planning::locations::{Candidate, Locations};
use super::planning::outcome::{Outcome, apply};
use super::planning::planner::{Content, Moment, Verdict, plan};
use super::queue::scans::{Scan, ScanResult};
use super::queue::task::Task;
use super::state::Machine;
use super::sweep::Sweep;
use super::time::{plus, since};

/// Maximum submitted roots planned per scheduler tick.
const PLAN_BATCH: usize = 512;
/// The time for which a cancelled content stays suspended.
pub(super) const CANCEL_DURATION: Duration = Duration::from_hours(24);
/// Content records per page of a sweep.
const CONTENTS_PER_PAGE: usize = 1024;

/// The result of a job at one location, to be stored in the queue row.
pub(crate) struct Attempt<'t> {
    id: &'t BackendId,
    error: Option<String>,
    /// Whether to back off before retrying at this location.
    backs_off: bool,
    /// Whether the replica was verified successfully.
    verified: bool,
}

impl<'t> Attempt<'t> {
    /// `before` is the replica's previous state. `refused` says that the outcome is a release which
    /// was not applied.
    fn new(id: &'t BackendId, outcome: &Outcome, before: Option<CopyState>, refused: bool) -> Self {
        let error = match outcome {
            Outcome::Failed(reason) => Some(format!("{id}: {reason}")),
            Outcome::Bad(_) => Some(format!("{id}: the copy failed verification")),
            Outcome::Released(_) if refused => {
                Some(format!("{id}: the copy was kept because too few others could be confirmed"))
            }
            Outcome::Stored(..)
            | Outcome::Verified(_)
            | Outcome::Scrubbed(_)
            | Outcome::Audited
            | Outcome::Released(_) => None,
        };

        // Recheck a replica that is still bad with increasing backoff.
        let still_bad = matches!(outcome, Outcome::Bad(_))
            && matches!(before, Some(CopyState::Corrupt | CopyState::Lost));
        let backs_off = refused || still_bad || matches!(outcome, Outcome::Failed(_));
        let verified = matches!(outcome, Outcome::Verified(_) | Outcome::Scrubbed(_));
        Self { id, error, backs_off, verified }
    }
}

/// Returns whether the row's cancellation is in effect. Setting the clock back also ends it.
pub(super) fn is_cancelled(row: &QueueRecord, now: Timestamp) -> bool {
    row.cancelled && row.not_before > now && since(now, row.not_before) <= CANCEL_DURATION
}

/// Adds a record of the failures on `id` to a queue row, and returns its index. In a full row, it
/// displaces the record whose backoff ends first.
fn add_failure_record(row: &mut QueueRecord, id: &BackendId, now: Timestamp) -> usize {
    if row.tries.len() >= QueueRecord::TRIES
        && let Some(first) = (0..row.tries.len()).min_by_key(|index| row.tries[*index].not_before)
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

    /// Plans a batch of submitted roots, and then scans the queue rows if a scan is due.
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
                queues.scans().end_failed(scan, now, since(start, now));
                Err(error)
            }
        }
    }

    fn plan_all(&self, roots: &[Cid]) -> Result<(), MetadataError> {
        if roots.is_empty() {
            return Ok(());
        }

        let locations = self.locations();
        let mut without_jobs = Vec::new();
        for root in roots {
            let needs_reconciling = self.plan_one(root, &locations)?;
            if needs_reconciling {
                without_jobs.push(*root);
            }
        }
        self.reconcile_all(&without_jobs)
    }

    /// Plans a content and enqueues its tasks. Returns true if the plan has no jobs, in which case
    /// the caller must reconcile the content. A deleted or cancelled content is skipped.
    ///
    /// Backends in retry backoff are skipped. A content requested through `submit_and_audit`
    /// ignores the backoff and has its aged replicas audited.
    fn plan_one(&self, root: &Cid, locations: &Locations) -> Result<bool, MetadataError> {
        let Some(record) = self.namespace.content(root)? else { return Ok(false) };
        if record.refs == 0 {
            return Ok(false);
        }

        let row = self.namespace.queue_row(root)?;
        if row.as_ref().is_some_and(|row| is_cancelled(row, self.clock.now())) {
            return Ok(false);
        }

        let moment = self.moment(locations);
        let plan = self.plan(root, &record, &moment).plan;
        let has_jobs = matches!(plan, Plan::Act(_));
        let hurry = false;
        self.enqueue_planned(root, &record, row.as_ref(), plan, &moment, hurry);
        Ok(!has_jobs)
    }

    /// Enqueues the tasks of `plan`, which was made from `record`, as [`Self::plan_one`] describes.
    /// With `hurry`, it ignores the retry backoff.
    fn enqueue_planned(
        &self,
        root: &Cid,
        record: &ContentRecord,
        row: Option<&QueueRecord>,
        plan: Plan,
        moment: &Moment<'_>,
        hurry: bool,
    ) {
        let mut jobs = match plan {
            Plan::Act(jobs) => jobs,
            Plan::Satisfied | Plan::Stuck(_) => Vec::new(),
        };
        let is_requested = self.take_request(root);
        if !hurry
            && !is_requested
            && let Some(row) = row
            && let Some(retry_at) = self.remove_backed_off(&mut jobs, row, moment.now)
        {
            self.queues.lock().due_at(retry_at);
        }

        if is_requested {
            let policy = self.policy_of(record);
            let content = Content { root, record, policy: &policy };
            for id in content.aged(self.options().dedup_proof, moment) {
                if !self.was_audited(root, &id) && jobs.iter().all(|(backend, _)| *backend != id) {
                    jobs.push((id, Job::Audit));
                }
            }
        }

        if !jobs.is_empty() {
            self.assign(root, record, Risk::of(record, row), jobs, moment.places);
        }
    }

    /// Removes the jobs whose backend is in retry backoff, and returns the earliest retry time.
    fn remove_backed_off(
        &self,
        jobs: &mut Vec<(BackendId, Job)>,
        row: &QueueRecord,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let mut earliest: Option<Timestamp> = None;
        for (id, job) in std::mem::take(jobs) {
            match self.waits_until(row, &id, now) {
                Some(until) => {
                    earliest = Some(earliest.map_or(until, |earliest| earliest.min(until)));
                }
                None => jobs.push((id, job)),
            }
        }
        earliest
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
        let (_, longest_backoff) = self.options().backoff;
        (until > now && since(now, until) <= longest_backoff).then_some(until)
    }

    /// Consumes a pending `submit_and_audit` request for the content. A busy content keeps its
    /// request until it is replanned.
    fn take_request(&self, root: &Cid) -> bool {
        let mut requested = self.requested.lock();
        let has_tasks = || self.queues.lock().in_hand(root) > 0;
        !requested.is_empty() && !has_tasks() && requested.remove(root)
    }

    /// Queues verification of the replicas whose last check is too old to justify collecting a
    /// released replica.
    pub(crate) fn verify_others(&self, root: &Cid, record: &ContentRecord) {
        let locations = self.locations();
        let policy = self.policy_of(record);
        let content = Content { root, record, policy: &policy };
        let unproven = content.unproven(&self.moment(&locations));
        let jobs = unproven.into_iter().map(|id| (id, Job::Verify)).collect();
        self.assign(root, record, Risk::of(record, None), jobs, &locations);
    }

    /// Returns the contents that the current records allow to be evicted. `confirmed` maps each
    /// content to the backends that just confirmed its replicas. Of those in `downloaded`, the
    /// cache has only blocks that came from backends.
    pub(crate) fn may_evict(
        &self,
        confirmed: &HashMap<Cid, Vec<BackendId>>,
        downloaded: &HashSet<Cid>,
    ) -> Result<HashSet<Cid>, MetadataError> {
        let roots: Vec<Cid> = confirmed.keys().copied().collect();
        let locations = self.locations();
        let moment = self.moment(&locations);
        let mut evictable = HashSet::new();

        // The closure may run again after a conflict, so it must also undo an earlier decision.
        let _recording = self.recording.lock();
        self.namespace.update_contents(&roots, &mut |root, record, _| {
            let policy = self.policy_of(record);
            let content = Content { root, record, policy: &policy };
            let confirming = confirmed.get(root).map_or(&[][..], Vec::as_slice);
            let is_allowed = if downloaded.contains(root) {
                content.may_drop_downloads(confirming, &moment)
            } else {
                content.may_evict(Some(confirming), &moment)
            };
            if record.refs > 0 && is_allowed {
                evictable.insert(*root);
            } else {
                evictable.remove(root);
            }
        })?;

        Ok(evictable)
    }

    /// Queues as many verifications as are needed to evict the content.
    pub(crate) fn verify_for_eviction(&self, root: &Cid, record: &ContentRecord) {
        let locations = self.locations();
        let policy = self.policy_of(record);
        let content = Content { root, record, policy: &policy };
        let backends = content.backends_to_verify_for_eviction(&self.moment(&locations));
        self.verify_replicas(root, record, backends);
    }

    /// Queues a verification of the content on each of `backends`.
    pub(crate) fn verify_replicas(
        &self,
        root: &Cid,
        record: &ContentRecord,
        backends: Vec<BackendId>,
    ) {
        let jobs: Vec<_> = backends.into_iter().map(|id| (id, Job::Verify)).collect();
        if !jobs.is_empty() {
            self.assign(root, record, Risk::of(record, None), jobs, &self.locations());
        }
    }

    /// Queues the jobs, except those on a paused backend. If this process may not write to the
    /// backends, they get only verifications and audits.
    fn assign(
        &self,
        root: &Cid,
        record: &ContentRecord,
        risk: Risk,
        jobs: Vec<(BackendId, Job)>,
        locations: &Locations,
    ) {
        let bytes = record.stored_bytes();
        let is_paused = |id: &BackendId| locations.get(id).is_some_and(|location| location.paused);
        let may_write = self.backend_table.read().access() == BackendAccess::Write;
        let is_allowed = |id: &BackendId, job: Job| {
            may_write || id.is_local() || matches!(job, Job::Verify | Job::Audit)
        };
        let jobs = jobs.into_iter().filter(|(id, job)| !is_paused(id) && is_allowed(id, *job));
        let tasks: Vec<(BackendId, Task)> =
            jobs.map(|(id, job)| (id, Task { root: *root, bytes, job })).collect();
        self.queues.lock().assign(risk, &tasks);
    }

    /// Enqueues the durable rows that are due, riskiest first, until the queues are full.
    fn scan(&self, scan: Scan) -> Result<ScanResult, MetadataError> {
        let Scan { full, hurry } = scan;
        let locations = self.locations();
        let budget = self.queues.lock().scan_limit();
        let now = self.clock.now();
        let moment = self.moment(&locations);
        let mut scanned = ScanResult::default();
        let mut after = None;
        loop {
            let page = self.namespace.waiting_page(after.as_deref())?;
            let Some((last, _)) = page.last() else { return Ok(scanned) };
            after = Some(last.clone());

            let mut without_jobs = Vec::new();
            let before_page = scanned;
            for (_, root) in &page {
                if self.is_stopped() {
                    return Ok(scanned);
                }
                if self.queues.lock().is_busy(root) {
                    continue;
                }
                debug_assert!(scanned.enqueued <= budget, "the scan has exceeded its budget");
                if scanned.enqueued == budget {
                    scanned.incomplete = true;
                    break;
                }

                let Some(row) = self.namespace.queue_row(root)? else { continue };
                scanned.examined += 1;
                if (!hurry && row.not_before > now) || is_cancelled(&row, now) {
                    self.queues.lock().due_at(row.not_before);
                    continue;
                }

                let Some(record) = self.namespace.content(root)? else { continue };
                let plan = self.plan(root, &record, &moment).plan;
                match &plan {
                    Plan::Satisfied => without_jobs.push(*root),
                    // The row of a stuck content is rewritten only if the reason has changed.
                    Plan::Stuck(reason) if row.last_error != *reason => without_jobs.push(*root),
                    Plan::Stuck(_) => {}
                    Plan::Act(_) => {
                        self.enqueue_planned(root, &record, Some(&row), plan, &moment, hurry);
                        // A row whose queues were full does not use up the scan's budget.
                        scanned.enqueued += usize::from(self.queues.lock().is_busy(root));
                    }
                }
            }

            self.reconcile_all(&without_jobs)?;
            // A partial scan ends at the first page that has rows to examine but yields no task.
            let is_fruitless =
                scanned.examined > before_page.examined && scanned.enqueued == before_page.enqueued;
            if !full && is_fruitless {
                scanned.incomplete = true;
                scanned.stopped_early = true;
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
            if !sweep.running && !self.begin_sweep_if_due(&mut sweep, now) {
                return Ok(false);
            }
            sweep.after
        };

        let page = self.namespace.contents_page(after.as_ref(), CONTENTS_PER_PAGE)?;
        let locations = self.locations();
        let moment = self.moment(&locations);
        let mut changed = Vec::new();
        let mut has_due_work = false;
        for (root, record) in &page {
            if record.refs == 0 {
                continue;
            }

            self.queue_verifications(root, record, &locations);
            if self.queues.lock().is_busy(root) {
                continue;
            }

            let verdict = self.plan(root, record, &moment);
            if verdict.pin == record.pin && verdict.plan == Plan::Satisfied {
                continue;
            }
            has_due_work |= matches!(verdict.plan, Plan::Act(_));

            // Skip writes that change nothing. While a backend is unreachable, this applies to
            // every content stored on it.
            if self.would_change(root, record, verdict, &moment)? {
                changed.push(*root);
            }
        }

        self.note_newest_verifications(&page);
        self.reconcile_all(&changed)?;

        // The scan handles both existing and newly written rows.
        has_due_work |= !changed.is_empty();
        if has_due_work {
            self.queues.lock().request_regular_scan();
        }

        let period = self.options().scrub_period;
        let mut sweep = self.sweep.lock();
        sweep.unread.add(&page, &moment, period);
        let is_full_page = page.len() == CONTENTS_PER_PAGE;
        sweep.after = if is_full_page { page.last().map(|(root, _)| *root) } else { None };
        if sweep.after.is_none() {
            sweep.running = false;
            sweep.ended = Some(now);
            self.queue_unread(std::mem::take(&mut sweep.unread));
        }
        Ok(sweep.running || has_due_work)
    }

    /// Starts a sweep if one was requested or its interval has passed. Returns whether it did.
    fn begin_sweep_if_due(&self, sweep: &mut Sweep, now: Timestamp) -> bool {
        let is_overdue = sweep
            .ended
            .is_none_or(|ended| ended > now || since(ended, now) >= self.options().check_interval);
        if !sweep.wanted && !is_overdue {
            return false;
        }

        sweep.wanted = false;
        sweep.running = true;
        sweep.after = None;
        true
    }

    /// Tells the backend table the time of each backend's newest replica record in `page`.
    fn note_newest_verifications(&self, page: &[(Cid, ContentRecord)]) {
        let mut newest: HashMap<&BackendId, Timestamp> = HashMap::new();
        for copy in page.iter().flat_map(|(_, record)| &record.copies) {
            let time = newest.entry(&copy.backend).or_insert(copy.at);
            *time = copy.at.max(*time);
        }

        let mut backend_table = self.backend_table.write();
        for (id, time) in newest {
            backend_table.record_verification(id, time);
        }
    }

    /// Returns whether applying `verdict` to a content would change its record or its queue row.
    fn would_change(
        &self,
        root: &Cid,
        record: &ContentRecord,
        verdict: Verdict,
        moment: &Moment<'_>,
    ) -> Result<bool, MetadataError> {
        let row = self.namespace.queue_row(root)?;
        let mut record_after = record.clone();
        let mut row_after = row.clone();
        self.apply_verdict(verdict, root, &mut record_after, &mut row_after, moment, None);
        Ok(record_after != *record || row_after != row)
    }

    /// Records the outcomes of jobs at one location in a single transaction.
    ///
    /// Decisions use the current records, so results from several locations and new commits may
    /// arrive in any order. `on_change` receives each replica's previous state and the updated
    /// record, and may be called again after a transaction conflict.
    ///
    /// # Errors
    /// Fails on a metadata error. Nothing is recorded in that case, and the work is retried.
    pub fn record(
        &self,
        id: &BackendId,
        outcomes: &[(Cid, Outcome)],
        on_change: &mut dyn FnMut(&Cid, Option<CopyState>, &ContentRecord),
    ) -> Result<(), MetadataError> {
        if outcomes.is_empty() {
            return Ok(());
        }

        let by_root: HashMap<&Cid, &Outcome> =
            outcomes.iter().map(|(root, outcome)| (root, outcome)).collect();
        let roots: Vec<Cid> = outcomes.iter().map(|(root, _)| *root).collect();
        let locations = self.locations();

        // Whether a verification counts depends on its backend's `trusted_since`. Save that first.
        self.save_backends()?;
        let moment = self.moment(&locations);
        let holds_copies = locations.get(id).is_some_and(Candidate::holds_copies);
        let mut earliest_retry: Option<Timestamp> = None;
        // Whether each content has more work that is due at once.
        let mut is_due: HashMap<Cid, bool> = HashMap::new();
        {
            let _recording = self.recording.lock();
            self.namespace.update_contents(&roots, &mut |root, record, row| {
                let Some(outcome) = by_root.get(root) else { return };
                let policy = self.policy_of(record);
                let copy = record.copies.iter().find(|copy| copy.backend == *id);
                let before = copy.map(|copy| copy.state);

                let mut refused = false;
                if holds_copies {
                    let applied = apply(root, record, &policy, (id, outcome), &moment);
                    refused = !applied && matches!(outcome, Outcome::Released(_));
                }

                let attempt = Attempt::new(id, outcome, before, refused);
                let verdict = self.plan(root, record, &moment);
                self.apply_verdict(verdict, root, record, row, &moment, Some(attempt));
                on_change(root, before, record);

                let delayed_until =
                    row.as_ref().map(|row| row.not_before).filter(|time| *time > moment.now);
                if let Some(until) = delayed_until {
                    earliest_retry = Some(earliest_retry.map_or(until, |first| first.min(until)));
                }
                is_due.insert(*root, row.is_some() && delayed_until.is_none());
            })?;

            // Schedule follow-up work, such as the next tier or a release, immediately.
            let mut queues = self.queues.lock();
            for (root, _) in outcomes {
                queues.follows(root, is_due.get(root).copied().unwrap_or(false));
            }
        }

        self.notify_watchers(id, outcomes);
        self.update_health(id, outcomes, moment.now);
        self.follow_up(id, outcomes, moment.now);

        let mut queues = self.queues.lock();
        if let Some(due) = earliest_retry {
            queues.due_at(due);
        }
        Ok(())
    }

    /// Tells the backend table when results were last recorded for `id`, and whether any of them
    /// has read a replica there.
    fn update_health(&self, id: &BackendId, outcomes: &[(Cid, Outcome)], now: Timestamp) {
        let mut backend_table = self.backend_table.write();
        backend_table.record_verification(id, now);
        let was_read = |(_, outcome): &(Cid, Outcome)| {
            matches!(
                outcome,
                Outcome::Verified(_) | Outcome::Scrubbed(_) | Outcome::Audited | Outcome::Bad(_)
            )
        };
        if outcomes.iter().any(was_read) {
            backend_table.read(id);
        }
    }

    /// Queues a verification of the replicas on `id` that were only acknowledged, and remembers
    /// those that were audited.
    fn follow_up(&self, id: &BackendId, outcomes: &[(Cid, Outcome)], now: Timestamp) {
        for (root, outcome) in outcomes {
            match outcome {
                Outcome::Stored(CopyState::Claimed, _) => self.verifications.lock().add(id, root),
                Outcome::Audited => self.recent_audits.lock().insert(root, id, now),
                _ => {}
            }
        }
    }

    /// Updates a record's limits, pin state and queue row from its policies and its replicas.
    pub(crate) fn reconcile(
        &self,
        root: &Cid,
        record: &mut ContentRecord,
        row: &mut Option<QueueRecord>,
        moment: &Moment<'_>,
    ) {
        let verdict = self.plan(root, record, moment);
        self.apply_verdict(verdict, root, record, row, moment, None);
    }

    /// Writes a verdict and the latest attempt into a content's record and queue row. A failure
    /// starts a backoff for that backend; the whole row is delayed only if no other backend has
    /// work.
    fn apply_verdict(
        &self,
        verdict: Verdict,
        root: &Cid,
        record: &mut ContentRecord,
        row: &mut Option<QueueRecord>,
        moment: &Moment<'_>,
        attempt: Option<Attempt<'_>>,
    ) {
        let policy = self.policy_of(record);
        record.min = policy.min;
        record.target = policy.target;
        record.max = policy.max;
        record.pin = verdict.pin;

        let (mut jobs, stuck_reason) = match verdict.plan {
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
        // The count saturates below the value that stands for an unknown count.
        row.verified = verified.unwrap_or(u8::MAX).min(QueueRecord::NOT_COUNTED - 1);
        self.queues.lock().reorder(root, Risk::of(record, Some(row)));
        if is_cancelled(row, now) {
            return;
        }

        row.cancelled = false;
        row.tries.retain(|failure| moment.places.get(&failure.backend).is_some());
        let backoff_end = match attempt {
            Some(attempt) => self.record_attempt(row, attempt, &jobs, now),
            None => None,
        };
        if backoff_end.is_none()
            && let Some(reason) = stuck_reason
        {
            row.last_error = reason;
        }

        if jobs.is_empty() {
            row.not_before = backoff_end.unwrap_or(row.not_before);
            return;
        }

        // The row is due at once, unless each of its jobs is in backoff.
        let earliest_retry = self.remove_backed_off(&mut jobs, row, now);
        row.not_before = match earliest_retry {
            Some(time) if jobs.is_empty() => time,
            _ => Timestamp::default(),
        };
    }

    /// Stores an attempt in the queue row. Returns the end of the backoff, if one starts.
    fn record_attempt(
        &self,
        row: &mut QueueRecord,
        attempt: Attempt<'_>,
        jobs: &[(BackendId, Job)],
        now: Timestamp,
    ) -> Option<Timestamp> {
        let Attempt { id, error, backs_off, verified } = attempt;
        // If the plan asks for the verification that has just succeeded, that one did not count,
        // because the clock was set back. Back off instead of repeating it at once.
        let must_verify_again =
            verified && jobs.iter().any(|(backend, job)| backend == id && *job == Job::Verify);
        let index = row.tries.iter().position(|failure| failure.backend == *id);
        if let Some(error) = &error {
            row.last_error.clone_from(error);
        } else if !must_verify_again && let Some(index) = index {
            // This backend succeeded; keep reporting the failures of the others.
            row.tries.remove(index);
            let latest = row.tries.iter().max_by_key(|failure| failure.not_before);
            row.last_error = latest.map(|failure| failure.error.clone()).unwrap_or_default();
        }

        if !backs_off && !must_verify_again {
            return None;
        }

        row.attempts = row.attempts.saturating_add(1);
        let index = index.unwrap_or_else(|| add_failure_record(row, id, now));
        let failure = row.tries.get_mut(index)?;
        failure.attempts = failure.attempts.saturating_add(1);
        failure.not_before = plus(now, self.backoff(failure.attempts));
        failure.error = error.unwrap_or_default();
        Some(failure.not_before)
    }

    /// Reconciles each of `roots`. This stores the reason in the queue rows of stuck contents, and
    /// deletes the rows of satisfied ones.
    pub fn reconcile_all(&self, roots: &[Cid]) -> Result<(), MetadataError> {
        if roots.is_empty() {
            return Ok(());
        }
        let locations = self.locations();
        let moment = self.moment(&locations);
        let _recording = self.recording.lock();
        self.namespace.update_contents(roots, &mut |root, record, row| {
            self.reconcile(root, record, row, &moment);
        })
    }
}
