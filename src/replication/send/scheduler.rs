//! The scheduler thread. It turns submitted roots and rows of the durable queue into tasks in the
//! per-backend queues, and starts the workers that execute them.

use std::sync::Arc;
use std::time::Duration;

use super::executor::{Served, Slot, work};
use crate::backends::PlaceSettings;
use crate::replication::error::ReplicationError;
use crate::replication::machine::Job;
use crate::replication::shared::Core;
use crate::runtime::Worker;
use crate::types::BackendId;

/// How long the scheduler waits before it looks at pauses and backends.
const TICK: Duration = Duration::from_millis(50);

/// Starts the scheduler.
pub(crate) fn start(core: &Arc<Core>) -> Result<(), ReplicationError> {
    let core = Arc::clone(core);
    Worker::new("cairn-plan").run(move || schedule(&core))?;
    Ok(())
}

fn schedule(core: &Arc<Core>) {
    let served = Arc::new(Served::default());
    while !core.is_stopped() {
        let heard = core.scheduler.heard();
        serve(core, &served);
        ask_for_doubted(core);
        let more = match core.machine.turn() {
            Ok(turn) => {
                if turn.back || !turn.given_up.is_empty() {
                    core.waiters.notify_all();
                }
                for id in turn.given_up {
                    tracing::warn!(backend = %id, "away for longer than the grace period: its copies do not count, others are made");
                }
                turn.more
            }
            Err(error) => {
                tracing::error!(%error, "the queue cannot be worked on; it is tried again");
                core.request_scan(false);
                core.calls.pause(Duration::from_secs(1));
                false
            }
        };
        core.wake_workers();
        if !more {
            core.scheduler.wait(heard, TICK);
        }
    }
}

/// Has copies read back that a reader found fault with.
fn ask_for_doubted(core: &Core) {
    let mut places = None;
    core.fetcher.doubts.settle(|root, id| {
        let places = places.get_or_insert_with(|| core.registry.places());
        match places.get(id) {
            // Removed, and its copies with it.
            None => return true,
            Some(place) if place.paused || !place.readable => return false,
            Some(_) => {}
        }
        match core.namespace.content(root) {
            Ok(Some(record))
                if record.refs > 0 && record.good_copies().any(|c| c.backend == *id) =>
            {
                let id = std::slice::from_ref(id);
                core.machine.ask_for_proofs(id, Job::Verify, (root, &record), false)
            }
            Ok(_) => true,
            Err(error) => {
                tracing::warn!(%error, cid = %root, "a doubted copy cannot be looked at now");
                false
            }
        }
    });
}

/// Starts workers for lanes that lack some.
fn serve(core: &Arc<Core>, served: &Arc<Served>) {
    let standard = core.options.parallel_rounds.max(2);
    let mut lanes = vec![(BackendId::local(), PlaceSettings::default())];
    lanes.extend(core.registry.settings());
    for (id, settings) in lanes {
        let workers = settings.parallel.unwrap_or(standard);
        core.machine.lanes().lock().limit(&id, &settings, core.clock.now());
        let missing: Vec<usize> = {
            let mut served = served.lock();
            let running = served.entry(id.clone()).or_default();
            running.resize(workers, false);
            let missing = (0..workers).filter(|n| !running[*n]).collect();
            running.fill(true);
            missing
        };
        for n in missing {
            let slot = Slot { id: id.clone(), n, served: Arc::clone(served) };
            let core = Arc::clone(core);
            if let Err(error) = Worker::new("cairn-send").run(move || work(&core, &slot)) {
                // The slot went with the closure; the next turn tries again.
                tracing::error!(%error, backend = %id, "no thread to send contents");
            }
        }
    }
}
