//! The workers that execute the tasks of the per-backend queues.
//!
//! A task uploads, repairs, verifies or releases one replica of a pin. Each pin that needs work has
//! a queue row in the metadata, so the work outlives a crash.
//!
//! Each backend has a few worker threads for its own queue, so a slow backend delays only its own
//! replicas. The local store has workers too, which download files that exist only on backends. A
//! worker records the outcomes of a batch of tasks in one transaction. A crash before that repeats
//! the batch, which then finds its blocks already stored.
//!
//! The `down` token that goes with a backend is cancelled when the backend goes down, which ends
//! the calls to it.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cairnfs_backends::wrap::{Express, Wrapped};
use cairnfs_backends::{Backend, BackendError, ErrorKind, Layout, Presence};
use cairnfs_base::runtime::{Cancel, failpoint};
use cairnfs_base::telemetry;
use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::{CopyRecord, CopyState, VerifyMethod};
use parking_lot::Mutex;

use super::complete_nodes::BackendNodes;
use super::evidence::Skipped;
use super::sender::{BATCH_BYTES, Sender};
use super::space::SpaceGate;
use crate::backend::calls::BackendCalls;
use crate::error::ReplicationError;
use crate::fetch::contents::fetch_each;
use crate::machine::{Content, EXPRESS_WORKER, Job, Outcome, Standing, Taken, Task, since};
use crate::notifier::Notifier;
use crate::scrub::audit::audit;
use crate::scrub::by_pack::{Finding, PackReader};
use crate::scrub::edits::is_scrub_due;
use crate::scrub::outcome::current_copy;
use crate::scrub::verifier;
use crate::shared::Shared;

/// The interval at which a worker without a task checks whether it should exit.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Replaces [`POLL_INTERVAL`] while the volume is idle. The scheduler wakes a worker that has a
/// task.
const IDLE_POLL_INTERVAL: Duration = Duration::from_mins(1);

/// Maximum batches that one worker has in flight.
const MAX_PUTS_PER_WORKER: usize = 4;

/// For each backend, which worker slots have a running thread.
pub(super) type WorkerSlots = Mutex<HashMap<BackendId, HashSet<usize>>>;

/// The class of an upload, which decides whether it may overtake others.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum UploadClass {
    Regular,
    /// A small batch that must not wait behind large uploads.
    Express,
}

/// A worker's slot in its backend's pool, freed on drop.
pub(super) struct WorkerSlot {
    /// The location whose queue the worker serves.
    pub(super) id: BackendId,
    /// The worker's index within the pool, or [`EXPRESS_WORKER`].
    pub(super) number: usize,
    pub(super) slots: Arc<WorkerSlots>,
}

impl Drop for WorkerSlot {
    fn drop(&mut self) {
        if let Some(running) = self.slots.lock().get_mut(&self.id) {
            running.remove(&self.number);
        }
    }
}

/// Tells the queue on drop that the worker has finished with these pins, even if it has panicked.
struct TaskGuard<'c> {
    shared: &'c Shared,
    id: &'c BackendId,
    roots: Vec<Cid>,
}

impl Drop for TaskGuard<'_> {
    fn drop(&mut self) {
        let needs_replanning = self.shared.machine.finished(self.id, &self.roots);
        if needs_replanning {
            self.shared.scheduler.notify();
        }
    }
}

/// Takes the next tasks from a backend's queue. Returns none after a timeout or on shutdown.
fn next_tasks(shared: &Shared, slot: &WorkerSlot, notifier: &Notifier) -> Vec<Task> {
    let generation = notifier.generation();
    let timeout = match shared.machine.take(&slot.id, slot.number) {
        Taken::Tasks(tasks) => {
            if shared.machine.queues().lock().wants_scan() {
                shared.scheduler.notify();
            }
            // There may be more tasks for another worker.
            shared.wake_workers();
            return tasks;
        }
        Taken::Later(until) => since(shared.clock.now(), until).min(POLL_INTERVAL),
        Taken::Empty if shared.registry.activity().is_idle() => IDLE_POLL_INTERVAL,
        Taken::Empty => POLL_INTERVAL,
    };

    if !shared.is_stopped() {
        notifier.wait(generation, timeout);
    }
    Vec::new()
}

/// Runs a worker until the volume closes or its backend is removed.
pub(super) fn run_worker(shared: &Arc<Shared>, slot: &WorkerSlot) {
    let id = &slot.id;
    let notifier = shared.workers.of(&slot.id);
    let is_express_worker = slot.number == EXPRESS_WORKER;
    while !shared.is_stopped() && (id.is_local() || shared.registry.contains(id)) {
        let tasks = next_tasks(shared, slot, &notifier);
        let Some(first) = tasks.first() else { continue };
        let roots: Vec<Cid> = tasks.iter().map(|task| task.root).collect();
        let task_guard = TaskGuard { shared, id, roots: roots.clone() };
        let is_express = is_express_worker || shared.machine.queues().lock().is_express(id, &tasks);
        let class = if is_express { UploadClass::Express } else { UploadClass::Regular };
        let start = Instant::now();
        let outcomes = run_tasks(shared, id, first.job, &tasks, class);

        // Update the queue's estimate of the backend's throughput.
        if !is_express_worker && !matches!(first.job, Job::Release | Job::Audit) {
            let bytes = succeeded_bytes(&tasks, &outcomes);
            if bytes > 0 {
                shared.machine.queues().lock().moved(id, bytes, start.elapsed());
            }
        }
        failpoint::reach("replication.send.sent");

        if let Err(error) = shared.record(id, &outcomes) {
            tracing::error!(
                %error,
                backend = %id,
                "cannot record replication results; the work will be repeated"
            );
            shared.request_regular_scan();
        }
        failpoint::reach("replication.send.recorded");
        drop(task_guard);
        resubmit_failed(shared, &outcomes);
        if !id.is_local() && shared.registry.get(id).is_none() {
            // The backend is down, so replan these pins for other backends immediately.
            shared.submit(&roots);
        }
    }
}

/// Runs a batch of tasks at the location `id`. `job` is that of the first task. Returns no outcomes
/// if a backend that the job needs is down.
fn run_tasks(
    shared: &Arc<Shared>,
    id: &BackendId,
    job: Job,
    tasks: &[Task],
    class: UploadClass,
) -> Vec<(Cid, Outcome)> {
    match job {
        Job::Release => release_replicas(shared, id, tasks),
        Job::Verify | Job::Audit if id.is_local() => verify_local(shared, tasks),
        Job::Send | Job::Repair if id.is_local() => fetch_local(shared, tasks),
        Job::Verify | Job::Audit => match shared.registry.get_with_cancel(id) {
            Some((backend, down)) => verify_remote(shared, id, &backend, down, tasks),
            None => Vec::new(),
        },
        Job::Send | Job::Repair => match shared.registry.get_with_cancel(id) {
            Some((_, down)) => send(shared, id, down, tasks, class),
            None => Vec::new(),
        },
    }
}

/// Submits the pins whose queue row lists failed attempts, so that their retries are scheduled.
/// Recording the outcomes has submitted them once already. But the scheduler skips a pin that a
/// worker still holds, so that submission may have had no effect.
fn resubmit_failed(shared: &Shared, outcomes: &[(Cid, Outcome)]) {
    for (root, _) in outcomes {
        match shared.namespace.queue_row(root) {
            Ok(Some(row)) if !row.tries.is_empty() => shared.submit(&[*root]),
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(%error, cid = %root, "cannot read a queue row; rescanning the queue");
                shared.request_regular_scan();
            }
        }
    }
}

/// Returns the bytes of the tasks that did not fail. Fast failures would distort the measured rate.
fn succeeded_bytes(tasks: &[Task], outcomes: &[(Cid, Outcome)]) -> u64 {
    let failed = |outcome: &Outcome| matches!(outcome, Outcome::Failed(_));
    let succeeded: HashSet<&Cid> =
        outcomes.iter().filter(|(_, outcome)| !failed(outcome)).map(|(root, _)| root).collect();
    tasks.iter().filter(|task| succeeded.contains(&task.root)).map(|task| task.bytes).sum()
}

/// Verifies the replicas on a backend, in full or, for an audit, by a sample. If a replica known to
/// be bad is still bad, a repair is attempted although no good replica is known: the cache may hold
/// the blocks, or several damaged replicas may together be complete.
fn verify_remote(
    shared: &Shared,
    id: &BackendId,
    backend: &Arc<dyn Backend>,
    down: Cancel,
    tasks: &[Task],
) -> Vec<(Cid, Outcome)> {
    let calls = shared.calls.until(down.clone());
    let mut outcomes = Vec::new();
    let mut pending: VecDeque<(&Task, bool)> = tasks.iter().map(|task| (task, false)).collect();
    while let Some((task, is_repeated)) = pending.pop_front() {
        let Ok(Some(before)) = current_copy(shared, id, &task.root) else { continue };
        let outcome = match inspect(shared, backend, &calls, task, &before) {
            Ok(finding) => match (finding, current_copy(shared, id, &task.root)) {
                (Some(finding), Ok(Some(after))) if after == before => {
                    finding.outcome(id, &task.root)
                }
                // The record has changed meanwhile, so the result may be out of date. But so may the
                // change, if the verifier thread has just recorded an earlier read.
                (Some(_), Ok(Some(_))) if !is_repeated => {
                    pending.push_front((task, true));
                    continue;
                }
                _ => continue,
            },
            Err(ReplicationError::ShuttingDown) => break,
            Err(error) => {
                if let ReplicationError::Backend(error) = &error {
                    shared.registry.verification_failed(id, error);
                }
                Outcome::Failed(format!("the copy could not be read back: {error}"))
            }
        };

        let is_still_bad = matches!(outcome, Outcome::Bad(_))
            && matches!(before.state, CopyState::Corrupt | CopyState::Lost);
        let repaired = if is_still_bad { try_repair(shared, id, &down, task) } else { None };
        outcomes.push((task.root, repaired.unwrap_or(outcome)));
    }

    outcomes
}

/// Reads the replica `copy` as `task` asks.
fn inspect(
    shared: &Shared,
    backend: &Arc<dyn Backend>,
    calls: &BackendCalls,
    task: &Task,
    copy: &CopyRecord,
) -> Result<Option<Finding>, ReplicationError> {
    let root = &task.root;
    if task.job == Job::Audit {
        // The planner audits every replica of a distrusted backend with a budget. A sample of each
        // would be most of its data.
        if shared.machine.is_stale(copy) && !shared.machine.is_watched(root) {
            return Ok(verifier::scrub_replica(shared, backend, calls, root, copy)?.finding);
        }
        return Ok(Some(Finding::Now(
            audit(backend, calls, root, &mut fastrand::Rng::new())?.found,
        )));
    }

    // Only the contents of a request are watched. Any other is verified for a reason of its own.
    let request_start = *shared.scrub.bulk_request_start.lock();
    let scrubbed = match request_start {
        Some(start) if backend.pack_layout().is_some() && shared.machine.is_watched(root) => {
            PackReader::new(shared, backend, calls, copy).only_after(start).verify(root)?
        }
        _ => verifier::read_blocks(shared, backend, calls, root, copy)?,
    };
    Ok(scrubbed.finding)
}

/// Repairs the replica of `task` if the backend can accept its data. Returns the outcome only if
/// the repair has succeeded.
fn try_repair(shared: &Shared, id: &BackendId, down: &Cancel, task: &Task) -> Option<Outcome> {
    let accepts_data =
        shared.registry.locations().get(id).is_some_and(|location| location.takes(task.bytes));
    if !accepts_data {
        return None;
    }

    let repair_task = Task { job: Job::Repair, ..*task };
    let outcomes = send(shared, id, down.clone(), &[repair_task], UploadClass::Regular);
    let (_, outcome) = outcomes.into_iter().next()?;
    matches!(outcome, Outcome::Stored(..)).then_some(outcome)
}

/// Confirms that the remaining replicas exist before releasing one. Deletes nothing; the backend's
/// garbage collection removes a released replica.
fn release_replicas(shared: &Shared, id: &BackendId, tasks: &[Task]) -> Vec<(Cid, Outcome)> {
    let roots: Vec<Cid> = tasks.iter().map(|task| task.root).collect();
    let mut confirmed = match confirm(shared, id, &roots) {
        Ok(confirmed) => confirmed,
        Err(ReplicationError::ShuttingDown) => return Vec::new(),
        Err(error) => {
            let failed = |root| (root, Outcome::Failed(format!("the copy was kept: {error}")));
            return roots.into_iter().map(failed).collect();
        }
    };
    let released = |root| (root, Outcome::Released(confirmed.remove(&root).unwrap_or_default()));
    roots.into_iter().map(released).collect()
}

/// Returns, for each root, the locations other than `id` that confirm holding it now. Each location
/// is queried once for all roots.
pub(crate) fn confirm(
    shared: &Shared,
    id: &BackendId,
    roots: &[Cid],
) -> Result<HashMap<Cid, Vec<BackendId>>, ReplicationError> {
    // Group the roots by witness: a location whose replica can justify releasing another one.
    let mut to_confirm: BTreeMap<BackendId, Vec<Cid>> = BTreeMap::new();
    {
        let locations = shared.registry.locations();
        let moment = shared.machine.moment(&locations);
        for root in roots {
            let Some(record) = shared.namespace.content(root)? else { continue };
            let policy = shared.machine.policy_of(&record);
            let content = Content { root, record: &record, policy: &policy };
            for witness in content.witnesses(&moment) {
                if witness != *id {
                    to_confirm.entry(witness).or_default().push(*root);
                }
            }
        }
    }

    let mut confirmed: HashMap<Cid, Vec<BackendId>> = HashMap::new();
    for (witness, roots) in to_confirm {
        let has_root = query_root_blocks(shared, &witness, &roots)?;
        for (root, _) in roots.iter().zip(has_root).filter(|(_, has_root)| *has_root) {
            confirmed.entry(*root).or_default().push(witness.clone());
        }
    }

    Ok(confirmed)
}

/// Returns whether the location `id` has each of `roots`. The result is empty for a backend that is
/// down or does not respond, which therefore confirms nothing.
fn query_root_blocks(
    shared: &Shared,
    id: &BackendId,
    roots: &[Cid],
) -> Result<Vec<bool>, ReplicationError> {
    let mut has_root = Vec::new();
    if id.is_local() {
        for root in roots {
            has_root.push(shared.fetcher.here(root)?.is_some());
        }
    } else if let Some((backend, down)) = shared.registry.get_with_cancel(id) {
        let presences = shared.calls.until(down).wait(backend.presence(roots)).unwrap_or_default();
        has_root.extend(presences.iter().map(|presence| matches!(presence, Presence::Present(_))));
    }

    Ok(has_root)
}

/// Verifies local replicas from disk, and downloads those that are missing.
fn verify_local(shared: &Arc<Shared>, tasks: &[Task]) -> Vec<(Cid, Outcome)> {
    let mut outcomes = Vec::new();
    for task in tasks {
        let verified = match verifier::verify_local_copy(shared, &[task.root]) {
            Ok(verification) => verification.outcomes,
            Err(ReplicationError::ShuttingDown) => break,
            Err(error) => {
                outcomes.push((task.root, Outcome::Failed(error.to_string())));
                continue;
            }
        };

        let may_be_missing =
            matches!(verified.first(), None | Some((_, Outcome::Bad(CopyState::Lost))));
        if !may_be_missing {
            outcomes.extend(verified);
            continue;
        }

        match fetch_local(shared, std::slice::from_ref(task)).pop() {
            // Record the loss even though the download failed.
            Some((_, Outcome::Failed(_))) if !verified.is_empty() => outcomes.extend(verified),
            fetched => outcomes.extend(fetched),
        }
    }

    outcomes
}

/// Restores local replicas from the backends, for example after a recovery or a disk loss.
fn fetch_local(shared: &Arc<Shared>, tasks: &[Task]) -> Vec<(Cid, Outcome)> {
    let roots: Vec<Cid> = tasks.iter().map(|task| task.root).collect();
    let mut outcomes = Vec::new();
    for (root, result) in roots.iter().zip(fetch_each(shared, &roots, &Cancel::default())) {
        let outcome = match result {
            Ok(_) => Outcome::Stored(CopyState::Verified, VerifyMethod::ReadBack),
            Err(ReplicationError::ShuttingDown) => continue,
            Err(error) => {
                tracing::warn!(%error, cid = %root, "cannot download a file to the local store");
                Outcome::Failed(error.to_string())
            }
        };
        outcomes.push((*root, outcome));
    }

    outcomes
}

/// The failure of one pin's upload.
#[derive(Debug, Default)]
struct UploadFailure {
    reason: String,
    /// The backend's error, if the backend caused the failure.
    backend_error: Option<BackendError>,
    /// Whether a shutdown interrupted the upload, so that its result is unknown.
    is_interrupted: bool,
}

impl From<ReplicationError> for UploadFailure {
    fn from(error: ReplicationError) -> Self {
        let reason = error.to_string();
        match error {
            ReplicationError::ShuttingDown => {
                Self { reason, is_interrupted: true, backend_error: None }
            }
            ReplicationError::Backend(error) => {
                Self { reason, backend_error: Some(error), is_interrupted: false }
            }
            _ => Self { reason, ..Self::default() },
        }
    }
}

/// Returns whether the blocks that the upload of `root` has skipped, because the backend had them,
/// need no verification. That is so if they all belong to the newest earlier version of the file
/// that has a replica on this backend, and that replica is verified and not due for its periodic
/// check.
fn are_skipped_blocks_verified(
    shared: &Shared,
    id: &BackendId,
    root: &Cid,
    skipped: Skipped,
) -> Result<bool, ReplicationError> {
    if skipped.is_empty() {
        return Ok(true);
    }

    let locations = shared.registry.locations();
    for ancestor in shared.evidence.ancestors(root) {
        let copies = shared.namespace.content(&ancestor)?.map(|record| record.copies);
        if let Some(copy) = copies.into_iter().flatten().find(|copy| copy.backend == *id) {
            // Read only local nodes. A download would cost more than the verification it saves.
            let load = |node: &Cid| shared.fetcher.here(node).ok().flatten();
            return Ok(matches!(locations.standing(&copy), Some((_, Standing::Good)))
                && copy.state == CopyState::Verified
                && !is_scrub_due(shared, root, &copy)
                && shared.evidence.covers(id, &ancestor, skipped, load));
        }
    }

    Ok(false)
}

/// Uploads or repairs the contents of `tasks` on a backend. A task that was interrupted has no
/// outcome.
pub(crate) fn send(
    shared: &Shared,
    id: &BackendId,
    down: Cancel,
    tasks: &[Task],
    class: UploadClass,
) -> Vec<(Cid, Outcome)> {
    let Some(backend) = shared.registry.paced(id) else { return Vec::new() };
    let calls = shared.calls.until(down);
    let space_gate = shared.voter_space.gate(id);
    let results = upload_tasks(shared, id, &backend, &calls, space_gate.clone(), class, tasks);

    // A new replica counts as verified if the backend hashes what it stores, or if it confirms the
    // checksums of the uploaded blocks and the skipped blocks are verified already. Any other
    // replica is only *claimed* to be stored until it is read back.
    let trusts_checksums =
        || shared.registry.spec_of(id).is_some_and(|spec| !spec.reads_everything_back());
    let is_verified = |root: &Cid, skipped| {
        let service = backend.object_service();
        let has_checksums =
            service.is_some_and(|service| service.confirms_checksums() && trusts_checksums());
        backend.capabilities().verifies
            // If that cannot be determined, the replica is read back.
            || (has_checksums && are_skipped_blocks_verified(shared, id, root, skipped).unwrap_or(false))
    };

    let mut outcomes = Vec::new();
    let mut sent = Vec::new();
    let mut has_backend_failed = false;
    for (task, result) in tasks.iter().zip(results) {
        let outcome = match result {
            Ok(skipped) => {
                shared.bytes_sent.fetch_add(task.bytes, Ordering::Relaxed);
                telemetry::metrics().replication_contents_sent.inc();
                sent.push(task.root);
                if is_verified(&task.root, skipped) {
                    Outcome::Stored(CopyState::Verified, VerifyMethod::Service)
                } else {
                    Outcome::Stored(CopyState::Claimed, VerifyMethod::Written)
                }
            }
            // The outcome is unknown, so the queue row stays unchanged.
            Err(failure) if failure.is_interrupted => continue,
            Err(failure) => {
                telemetry::metrics().replication_rounds_failed.inc();
                // A refusal by the space gate says nothing about the backend's health.
                if let Some(error) = failure.backend_error
                    && !space_gate.as_ref().is_some_and(|gate| gate.is_source_of(&error))
                {
                    has_backend_failed = true;
                    shared.registry.failed(id, &error);
                }
                Outcome::Failed(failure.reason)
            }
        };
        outcomes.push((task.root, outcome));
    }

    if !has_backend_failed && !sent.is_empty() {
        shared.registry.succeeded(id, None);
    }
    outcomes
}

/// Uploads the tasks in as few puts as possible. If that fails for a reason that may be specific to
/// one pin, each is retried separately.
fn upload_tasks(
    shared: &Shared,
    id: &BackendId,
    backend: &Arc<dyn Backend>,
    calls: &BackendCalls,
    space_gate: Option<SpaceGate>,
    class: UploadClass,
    tasks: &[Task],
) -> Vec<Result<Skipped, UploadFailure>> {
    // A backend that reads leaves only as it uploads them needs no extra memory for a large file.
    let is_large_upload =
        tasks.iter().any(|task| task.bytes > BATCH_BYTES as u64) && backend.leaves_from().is_none();
    let memory = shared.worker_memory(is_large_upload);
    let BatchLimits { in_flight, batch_bytes } = BatchLimits::new(backend.as_ref(), memory.bytes);

    let nodes = BackendNodes {
        id,
        backend,
        complete: &shared.complete_nodes,
        evidence: &shared.evidence,
        age: shared.machine.options().dedup_proof,
    };

    // The cache of complete subtrees in `nodes` is valid only for the backend handle that filled
    // it. So `nodes` keeps the plain handle, and only the sender gets the wrapped one.
    let mut wrapped = Arc::clone(backend);
    if class == UploadClass::Express {
        wrapped = Arc::new(Wrapped::new(wrapped, Express));
    }
    if let Some(gate) = space_gate {
        wrapped = Arc::new(Wrapped::new(wrapped, gate));
    }

    let ahead_of = |task: &Task| shared.uploads_ahead.end_of(id, &task.root);
    let new_sender =
        || Sender::new(&wrapped, calls, &shared.fetcher, &nodes, in_flight, batch_bytes);
    let upload_alone = |task: &Task| -> Result<Skipped, UploadFailure> {
        let mut sender = new_sender();
        let result = match task.job {
            Job::Repair => sender.repair(&task.root).map(|()| {
                telemetry::metrics().replication_repairs.inc();
                Skipped::default()
            }),
            Job::Send | Job::Verify | Job::Audit | Job::Release => {
                let added = sender.add_content(&task.root, ahead_of(task));
                added.and_then(|skipped| sender.finish().map(|()| skipped))
            }
        };
        result.map_err(|error| UploadFailure::from(sender.take_read_error().unwrap_or(error)))
    };
    if tasks.len() == 1 || tasks.iter().any(|task| task.job == Job::Repair) {
        return tasks.iter().map(upload_alone).collect();
    }

    let mut shared_sender = new_sender();
    match upload_together(&mut shared_sender, tasks, ahead_of) {
        Ok(results) => results,
        Err(ReplicationError::Backend(error)) if may_be_content_specific(error.kind) => {
            tasks.iter().map(upload_alone).collect()
        }
        Err(error) => {
            // Count one failure against the backend, however many pins the call covered.
            let UploadFailure { reason, mut backend_error, is_interrupted } = error.into();
            let mut results = Vec::new();
            for _ in tasks {
                let backend_error = backend_error.take();
                results.push(Err(UploadFailure {
                    reason: reason.clone(),
                    backend_error,
                    is_interrupted,
                }));
            }
            results
        }
    }
}

/// Uploads all tasks through one sender, and returns the result of each. Fails as a whole if a
/// backend call fails, because that also fails everything else in flight.
fn upload_together(
    sender: &mut Sender<'_>,
    tasks: &[Task],
    ahead_of: impl Fn(&Task) -> Option<Cancel>,
) -> Result<Vec<Result<Skipped, UploadFailure>>, ReplicationError> {
    let mut results = Vec::new();
    for task in tasks {
        match sender.add_content(&task.root, ahead_of(task)) {
            Ok(skipped) => results.push(Ok(skipped)),
            Err(
                error @ (ReplicationError::Backend(_)
                | ReplicationError::WentDown
                | ReplicationError::ShuttingDown),
            ) => return Err(error),
            // This pin cannot be read locally; continue with the others.
            Err(error) => results.push(Err(error.into())),
        }
    }

    sender.finish()?;
    Ok(results)
}

/// The division of a worker's memory into batches.
struct BatchLimits {
    /// The number of batches that may be uploading while the next one is filled.
    in_flight: usize,
    batch_bytes: usize,
}

impl BatchLimits {
    fn new(backend: &dyn Backend, memory_bytes: usize) -> Self {
        let capabilities = backend.capabilities();
        let max_puts = capabilities.parallel_puts.clamp(1, MAX_PUTS_PER_WORKER);
        let in_flight = (memory_bytes / BATCH_BYTES).saturating_sub(1).clamp(1, max_puts);

        // A backend that keeps a record per batch prefers larger batches, if memory allows.
        let max_batch_bytes =
            if capabilities.layout == Layout::Batches { 4 * BATCH_BYTES } else { BATCH_BYTES };
        Self { in_flight, batch_bytes: max_batch_bytes.min(memory_bytes / (in_flight + 1)) }
    }
}

/// Returns whether an error may be caused by the uploaded data rather than by the backend.
fn may_be_content_specific(kind: ErrorKind) -> bool {
    match kind {
        ErrorKind::NotFound
        | ErrorKind::Corrupt
        | ErrorKind::Invalid
        | ErrorKind::Unsupported
        | ErrorKind::Other => true,
        ErrorKind::Denied
        | ErrorKind::ReadOnly
        | ErrorKind::Full
        | ErrorKind::Unavailable
        | ErrorKind::Timeout
        | ErrorKind::Throttled => false,
    }
}
