//! The scheduler thread, which plans replication work and starts the workers that execute it.
//!
//! Work comes from two sources: contents that other threads submit by their root CID, and the
//! durable queue in the metadata, which lists the contents that still need work. On each tick, the
//! replication state machine (`shared.machine`) turns both into tasks in the per-backend queues.

use std::sync::Arc;
use std::time::Duration;

use cairnfs_backends::PlaceSettings;
use cairnfs_base::runtime::Worker;
use cairnfs_base::types::BackendId;

use super::executor::{WorkerSlot, WorkerSlots, run_worker};
use crate::error::ReplicationError;
use crate::machine::EXPRESS_WORKER;
use crate::shared::Shared;

/// Interval at which the scheduler rechecks backoffs and backend states.
const TICK: Duration = Duration::from_millis(50);

/// The pause after a tick that has failed.
const ERROR_PAUSE: Duration = Duration::from_secs(1);

/// Starts the scheduler.
pub(crate) fn start(shared: &Arc<Shared>) -> Result<(), ReplicationError> {
    let shared = Arc::clone(shared);
    Worker::new("cairn-plan").run(move || run_scheduler(&shared))?;
    Ok(())
}

/// Runs ticks until the replicator stops.
fn run_scheduler(shared: &Arc<Shared>) {
    let slots = Arc::new(WorkerSlots::default());
    while !shared.is_stopped() {
        // Read before the tick, so that a notification during it ends the wait below at once.
        let generation = shared.scheduler.generation();
        start_workers(shared, &slots);
        verify_suspects(shared);
        let has_more_work = match shared.machine.tick() {
            Ok(tick) => {
                // A backend has become usable, or is now presumed lost. Either can change the
                // result for a caller that waits for replicas.
                if tick.back || !tick.given_up.is_empty() {
                    shared.waiters.notify_all();
                }
                for id in tick.given_up {
                    tracing::warn!(
                        backend = %id,
                        "backend unreachable for longer than the grace period; replacing its replicas"
                    );
                }
                tick.more
            }
            Err(error) => {
                tracing::error!(%error, "cannot process the replication queue; retrying");
                shared.request_regular_scan();
                shared.calls.pause(ERROR_PAUSE);
                false
            }
        };

        shared.wake_workers();
        if !has_more_work {
            shared.scheduler.wait(generation, TICK);
        }
    }
}

/// Queues the verification of *suspects*: replicas in which a read has found a fault.
fn verify_suspects(shared: &Shared) {
    let mut locations = None;
    // The callback returns true once a suspect needs no further attention.
    shared.fetcher.suspects.settle(|root, id| {
        let locations = locations.get_or_insert_with(|| shared.registry.locations());
        match locations.get(id) {
            // The backend was removed, and its replica records with it.
            None => return true,
            Some(location) if location.paused || !location.readable => return false,
            Some(_) => {}
        }

        // Verify the replica only if its content is still in use and it is still recorded as good.
        match shared.namespace.content(root) {
            Ok(Some(record))
                if record.refs > 0 && record.good_copies().any(|copy| copy.backend == *id) =>
            {
                shared.machine.assign_verification(id, root, &record)
            }
            Ok(_) => true,
            Err(error) => {
                tracing::warn!(
                    %error,
                    cid = %root,
                    "cannot read the record of a suspect replica; retrying"
                );
                false
            }
        }
    });
}

/// Starts the missing workers of each backend queue.
fn start_workers(shared: &Arc<Shared>, slots: &Arc<WorkerSlots>) {
    let default_workers = shared.options.parallel_rounds.max(2);
    let mut queues = vec![(BackendId::local(), PlaceSettings::default())];
    queues.extend(shared.registry.settings());
    for (id, settings) in queues {
        let workers = settings.parallel.unwrap_or(default_workers);
        // Apply the backend's current bandwidth limit and batching delay to its queue.
        shared.machine.queues().lock().limit(&id, &settings, shared.clock.now());
        for number in claim_free_slots(slots, &id, workers) {
            let slot = WorkerSlot { id: id.clone(), number, slots: Arc::clone(slots) };
            let shared = Arc::clone(shared);
            if let Err(error) = Worker::new("cairn-send").run(move || run_worker(&shared, &slot)) {
                // Dropping the closure freed the slot, so the next tick retries.
                tracing::error!(%error, backend = %id, "cannot start an upload worker; retrying");
            }
        }
    }
}

/// Marks a backend's free worker slots as running, and returns their numbers. Besides its `workers`
/// regular slots, a remote backend has one for very small uploads.
fn claim_free_slots(slots: &WorkerSlots, id: &BackendId, workers: usize) -> Vec<usize> {
    let mut slots = slots.lock();
    let running = slots.entry(id.clone()).or_default();
    let express = (!id.is_local()).then_some(EXPRESS_WORKER);

    let mut claimed = Vec::new();
    for number in (0..workers).chain(express) {
        if running.insert(number) {
            claimed.push(number);
        }
    }
    claimed
}
