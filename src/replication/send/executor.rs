//! The workers that execute the tasks of the per-backend queues.
//!
//! Each backend has a few worker threads for its own queue, so a slow backend delays only its own
//! replicas. The local store has workers too, which download contents that exist only on backends.
//! A worker records a batch in one transaction. A crash before that repeats the batch, which then
//! finds its blocks already stored.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::complete_nodes::BackendNodes;
use super::sender::{BATCH_BYTES, Sender};
use crate::backends::{Backend, BackendError, ErrorKind, Layout, Presence};
use crate::metadata::{CopyState, VerifyMethod};
use crate::replication::backend::calls::BackendCalls;
use crate::replication::error::ReplicationError;
use crate::replication::fetch::contents::fetch_each;
use crate::replication::machine::{Content, Job, Outcome, Taken, Task, since};
use crate::replication::notifier::Notifier;
use crate::replication::scrub::audit::audit;
use crate::replication::scrub::read_back::read_back;
use crate::replication::scrub::verifier;
use crate::replication::shared::Shared;
use crate::runtime::{Cancel, failpoint};
use crate::telemetry;
use crate::types::{BackendId, Cid};

/// How long a worker waits before it looks whether it is still wanted.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The same while the volume is idle. The scheduler wakes a worker that has a task.
const IDLE_POLL_INTERVAL: Duration = Duration::from_mins(1);

/// Worker threads that run, by backend.
pub(super) type WorkerSlots = Mutex<HashMap<BackendId, Vec<bool>>>;

/// A worker's place among those of its lane; free again when it ends.
pub(super) struct Slot {
    pub(super) id: BackendId,
    pub(super) n: usize,
    pub(super) slots: Arc<WorkerSlots>,
}

impl Drop for Slot {
    fn drop(&mut self) {
        if let Some(running) = self.slots.lock().get_mut(&self.id)
            && let Some(slot) = running.get_mut(self.n)
        {
            *slot = false;
        }
    }
}

/// Gives tasks back to the queue, also when a worker panics.
struct TaskGuard<'c> {
    shared: &'c Shared,
    id: &'c BackendId,
    roots: Vec<Cid>,
}

impl Drop for TaskGuard<'_> {
    fn drop(&mut self) {
        if self.shared.machine.finished(self.id, &self.roots) {
            self.shared.scheduler.notify();
        }
    }
}

/// The next tasks of a lane; none after a while, or when the end has begun.
fn next(shared: &Shared, slot: &Slot, notifier: &Notifier) -> Vec<Task> {
    let generation = notifier.generation();
    let most = match shared.machine.take(&slot.id, slot.n) {
        Taken::Tasks(tasks) => {
            if shared.machine.lanes().lock().wants_scan() {
                shared.scheduler.notify();
            }
            // There may be more for the next one.
            shared.wake_workers();
            return tasks;
        }
        Taken::Later(until) => since(shared.clock.now(), until).min(POLL_INTERVAL),
        Taken::Empty if shared.registry.activity().is_idle() => IDLE_POLL_INTERVAL,
        Taken::Empty => POLL_INTERVAL,
    };
    if !shared.is_stopped() {
        notifier.wait(generation, most);
    }
    Vec::new()
}

pub(super) fn work(shared: &Arc<Shared>, slot: &Slot) {
    let (id, notifier) = (&slot.id, shared.workers.of(&slot.id));
    while !shared.is_stopped() && (id.is_local() || shared.registry.contains(id)) {
        let tasks = next(shared, slot, &notifier);
        let Some(first) = tasks.first() else { continue };
        let roots: Vec<Cid> = tasks.iter().map(|task| task.root).collect();
        let taken = TaskGuard { shared, id, roots: roots.clone() };
        let start = Instant::now();
        let outcomes = match first.job {
            Job::Release => release(shared, id, &tasks),
            Job::Verify | Job::Audit if id.is_local() => verify_local(shared, &tasks),
            Job::Send | Job::Repair if id.is_local() => fetch_local(shared, &tasks),
            job => match shared.registry.get_with_cancel(id) {
                Some(place) if matches!(job, Job::Verify | Job::Audit) => {
                    verify(shared, (id, &place.0, place.1), &tasks)
                }
                Some(place) => send(shared, (id, place.1), &tasks),
                None => Vec::new(),
            },
        };
        if !matches!(first.job, Job::Release | Job::Audit) {
            let bytes = done_bytes(&tasks, &outcomes);
            if bytes > 0 {
                shared.machine.lanes().lock().moved(id, bytes, start.elapsed());
            }
        }
        failpoint::reach("replication.send.sent");
        if let Err(error) = shared.record(id, &outcomes) {
            tracing::error!(%error, backend = %id, "results cannot be recorded; the work is repeated");
            shared.request_scan(false);
        }
        failpoint::reach("replication.send.recorded");
        drop(taken);
        resubmit_failed(shared, &outcomes);
        if !id.is_local() && shared.registry.get(id).is_none() {
            // It is down: other places may take them at once.
            shared.submit(&roots);
        }
    }
}

/// Schedules the retries of contents that a worker has just released. Recording the results
/// scheduled them too, but a scan in between skips busy contents and consumes their wake-up.
fn resubmit_failed(shared: &Shared, outcomes: &[(Cid, Outcome)]) {
    for (root, _) in outcomes {
        match shared.namespace.queue_row(root) {
            Ok(Some(row)) if !row.tries.is_empty() => shared.submit(&[*root]),
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(%error, cid = %root, "cannot read a queue row; rescanning the queue");
                shared.request_scan(false);
            }
        }
    }
}

/// Bytes of the tasks that did not fail: what fails at once says nothing of the speed.
fn done_bytes(tasks: &[Task], outcomes: &[(Cid, Outcome)]) -> u64 {
    let failed = |outcome: &Outcome| matches!(outcome, Outcome::Failed(_));
    let done: HashSet<&Cid> =
        outcomes.iter().filter(|(_, o)| !failed(o)).map(|(root, _)| root).collect();
    tasks.iter().filter(|task| done.contains(&task.root)).map(|task| task.bytes).sum()
}

/// Reads copies back that something waits for. One that is bad still is mended all the
/// same: no good copy is known then, but a cache may have its blocks, or several bad
/// copies all of them together.
fn verify(
    shared: &Shared,
    (id, backend, down): (&BackendId, &Arc<dyn Backend>, Cancel),
    tasks: &[Task],
) -> Vec<(Cid, Outcome)> {
    let calls = shared.calls.until(down.clone());
    let mut outcomes = Vec::new();
    for task in tasks {
        let Ok(Some(before)) = verifier::current_copy(shared, id, &task.root) else { continue };
        let looked = if task.job == Job::Audit {
            audit(backend, &calls, &task.root, &mut fastrand::Rng::new())
        } else {
            read_back(backend, &calls, &task.root)
        };
        let outcome = match looked {
            Ok((found, _)) => match verifier::current_copy(shared, id, &task.root) {
                Ok(now) if now.as_ref() == Some(&before) => {
                    verifier::outcome_of(id, &task.root, found)
                }
                _ => continue,
            },
            Err(ReplicationError::ShuttingDown) => break,
            Err(error) => {
                if let ReplicationError::Backend(error) = &error {
                    shared.registry.unread(id, error);
                }
                Outcome::Failed(format!("the copy could not be read back: {error}"))
            }
        };
        let takes =
            || shared.registry.places().get(id).is_some_and(|place| place.takes(task.bytes));
        if matches!(outcome, Outcome::Bad(_))
            && matches!(before.state, CopyState::Corrupt | CopyState::Lost)
            && takes()
        {
            let mend = Task { job: Job::Repair, ..*task };
            let mended = send(shared, (id, down.clone()), &[mend]);
            if let Some((_, stored @ Outcome::Stored(..))) = mended.into_iter().next() {
                outcomes.push((task.root, stored));
                continue;
            }
        }
        outcomes.push((task.root, outcome));
    }
    outcomes
}

/// Asks the places whose copies stay whether they have them. Nothing is deleted
/// here: a copy that was given up is garbage for that place's collection.
fn release(shared: &Shared, id: &BackendId, tasks: &[Task]) -> Vec<(Cid, Outcome)> {
    let roots: Vec<Cid> = tasks.iter().map(|task| task.root).collect();
    let mut confirmed = match confirm(shared, id, &roots) {
        Ok(confirmed) => confirmed,
        Err(ReplicationError::ShuttingDown) => return Vec::new(),
        Err(error) => {
            let failed = |root| (root, Outcome::Failed(format!("the copy stays: {error}")));
            return roots.into_iter().map(failed).collect();
        }
    };
    let released = |root| (root, Outcome::Released(confirmed.remove(&root).unwrap_or_default()));
    roots.into_iter().map(released).collect()
}

/// Places other than `id` that have these contents at this moment; each is asked once for
/// all of them.
pub(crate) fn confirm(
    shared: &Shared,
    id: &BackendId,
    roots: &[Cid],
) -> Result<HashMap<Cid, Vec<BackendId>>, ReplicationError> {
    let mut asked: BTreeMap<BackendId, Vec<Cid>> = BTreeMap::new();
    {
        let places = shared.registry.places();
        let moment = shared.machine.moment(&places);
        for root in roots {
            let Some(record) = shared.namespace.content(root)? else { continue };
            let policy = shared.machine.policy_of(&record);
            let content = Content { root, record: &record, policy: &policy };
            for witness in content.witnesses(&moment) {
                if witness != *id {
                    asked.entry(witness).or_default().push(*root);
                }
            }
        }
    }
    let mut confirmed: HashMap<Cid, Vec<BackendId>> = HashMap::new();
    for (witness, roots) in asked {
        let mut there = Vec::new();
        if witness.is_local() {
            for root in &roots {
                there.push(shared.fetcher.here(root)?.is_some());
            }
        } else if let Some((backend, down)) = shared.registry.get_with_cancel(&witness) {
            // Of one that does not answer nothing is known: it confirms nothing.
            let answer = shared.calls.until(down).wait(backend.presence(&roots));
            there.extend(answer.iter().flatten().map(|p| matches!(p, Presence::Present(_))));
        }
        for (root, _) in roots.iter().zip(there).filter(|(_, there)| *there) {
            confirmed.entry(*root).or_default().push(witness.clone());
        }
    }
    Ok(confirmed)
}

/// Reads the local copy back from the disk; what is not here is brought.
fn verify_local(shared: &Arc<Shared>, tasks: &[Task]) -> Vec<(Cid, Outcome)> {
    let mut outcomes = Vec::new();
    for task in tasks {
        match verifier::verify_local_copy(shared, &[task.root]) {
            Ok((proven, _))
                if matches!(proven.first(), None | Some((_, Outcome::Bad(CopyState::Lost)))) =>
            {
                match fetch_local(shared, std::slice::from_ref(task)).pop() {
                    // It is known to be gone, whatever became of the bringing.
                    Some((_, Outcome::Failed(_))) if !proven.is_empty() => outcomes.extend(proven),
                    brought => outcomes.extend(brought),
                }
            }
            Ok((proven, _)) => outcomes.extend(proven),
            Err(ReplicationError::ShuttingDown) => break,
            Err(error) => outcomes.push((task.root, Outcome::Failed(error.to_string()))),
        }
    }
    outcomes
}

/// Heals the local copy (after a recovery, or a lost disk).
fn fetch_local(shared: &Arc<Shared>, tasks: &[Task]) -> Vec<(Cid, Outcome)> {
    let roots: Vec<Cid> = tasks.iter().map(|task| task.root).collect();
    let mut outcomes = Vec::new();
    for (root, result) in roots.iter().zip(fetch_each(shared, &roots)) {
        let outcome = match result {
            Ok(_) => Outcome::Stored(CopyState::Verified, VerifyMethod::ReadBack),
            Err(ReplicationError::ShuttingDown) => continue,
            Err(error) => {
                tracing::warn!(%error, cid = %root, "a content cannot be brought here");
                Outcome::Failed(error.to_string())
            }
        };
        outcomes.push((*root, outcome));
    }
    outcomes
}

/// Why a content was not sent.
#[derive(Debug, Default)]
struct Failure {
    reason: String,
    /// The place's own answer.
    place: Option<BackendError>,
    stopped: bool,
}

impl From<ReplicationError> for Failure {
    fn from(error: ReplicationError) -> Self {
        let reason = error.to_string();
        match error {
            ReplicationError::ShuttingDown => Self { reason, stopped: true, place: None },
            ReplicationError::Backend(place) => Self { reason, place: Some(place), stopped: false },
            _ => Self { reason, ..Self::default() },
        }
    }
}

fn send(shared: &Shared, (id, down): (&BackendId, Cancel), tasks: &[Task]) -> Vec<(Cid, Outcome)> {
    let Some(backend) = shared.registry.paced(id) else { return Vec::new() };
    let calls = shared.calls.until(down);
    let verifies = backend.capabilities().verifies;
    let stored = if verifies {
        Outcome::Stored(CopyState::Verified, VerifyMethod::Service)
    } else {
        Outcome::Stored(CopyState::Claimed, VerifyMethod::Written)
    };
    let (mut outcomes, mut sent, mut blamed) = (Vec::new(), Vec::new(), false);
    for (task, result) in tasks.iter().zip(send_batch(shared, (id, &backend, &calls), tasks)) {
        let outcome = match result {
            Ok(()) => {
                shared.bytes_sent.fetch_add(task.bytes, Ordering::Relaxed);
                telemetry::metrics().replication_contents_sent.inc();
                sent.push(task.root);
                stored.clone()
            }
            // Nothing is known of it; the row stays as it is.
            Err(failure) if failure.stopped => continue,
            Err(failure) => {
                telemetry::metrics().replication_rounds_failed.inc();
                if let Some(error) = failure.place {
                    blamed = true;
                    shared.registry.failed(id, &error);
                }
                Outcome::Failed(failure.reason)
            }
        };
        outcomes.push((task.root, outcome));
    }
    if !blamed && !sent.is_empty() {
        shared.registry.succeeded(id, None);
    }
    outcomes
}

/// Sends all in as few puts as can be. When these fail for a reason that may
/// lie in one content, each is sent by itself.
fn send_batch(
    shared: &Shared,
    (id, backend, calls): (&BackendId, &Arc<dyn Backend>, &BackendCalls),
    tasks: &[Task],
) -> Vec<Result<(), Failure>> {
    let workers = (shared.registry.specs().len().max(1), shared.options.parallel_rounds.max(2));
    let most = backend.capabilities().parallel_puts.clamp(1, 4);
    // Each worker fills one batch while others are on their way.
    // Leaves that are read while they are sent need none of it.
    let large =
        tasks.iter().any(|task| task.bytes > BATCH_BYTES as u64) && backend.leaves_from().is_none();
    let lent = shared.memory_budget.share(workers, large);
    let share = lent.bytes;
    let in_flight = (share / BATCH_BYTES).saturating_sub(1).clamp(1, most);
    // What keeps a record of each batch takes longer ones better, where there is room.
    let batches = backend.capabilities().layout == Layout::Batches;
    let full = if batches { 4 * BATCH_BYTES } else { BATCH_BYTES };
    let batch_bytes = full.min(share / (in_flight + 1));
    let age = shared.machine.options().dedup_proof;
    let below = BackendNodes { id, backend, whole: &shared.complete_nodes, age };
    let sender = || Sender::new(backend, calls, &shared.fetcher, &below, (in_flight, batch_bytes));
    let alone = |task: &Task| -> Result<(), Failure> {
        let mut sender = sender();
        let result = match task.job {
            Job::Repair => sender.repair(&task.root).inspect(|()| {
                telemetry::metrics().replication_repairs.inc();
            }),
            Job::Send | Job::Verify | Job::Audit | Job::Release => {
                sender.add(&task.root).and_then(|()| sender.finish())
            }
        };
        result.map_err(|error| Failure::from(sender.fault().unwrap_or(error)))
    };
    if tasks.len() == 1 || tasks.iter().any(|task| task.job == Job::Repair) {
        return tasks.iter().map(alone).collect();
    }
    let mut together = sender();
    let (mut results, mut failed) = (Vec::new(), None);
    for task in tasks {
        match together.add(&task.root) {
            Ok(()) => results.push(Ok(())),
            // A call failed, and with it what else was in flight.
            Err(
                error @ (ReplicationError::Backend(_)
                | ReplicationError::WentDown
                | ReplicationError::ShuttingDown),
            ) => {
                failed = Some(error);
                break;
            }
            // It cannot be read here: the others go on.
            Err(error) => results.push(Err(error.into())),
        }
    }
    match failed.or_else(|| together.finish().err()) {
        None => results,
        Some(ReplicationError::Backend(error)) if may_be_content_specific(error.kind) => {
            tasks.iter().map(alone).collect()
        }
        Some(error) => {
            // One call failed, however many contents were in it: one blame.
            let Failure { reason, mut place, stopped } = error.into();
            let failure = |_| Err(Failure { reason: reason.clone(), place: place.take(), stopped });
            tasks.iter().map(failure).collect()
        }
    }
}

/// Whether a failure may come from what was sent, and not from the place.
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
