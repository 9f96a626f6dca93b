//! Asks backends that are away whether they are back, and all for their space.
//!
//! A full probe writes to the backend, which keeps its disk spinning. While the volume is idle,
//! a reachable backend gets one only once a day, and is otherwise only asked for its space.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::status::BackendState;
use crate::backends::{Backend, BackendError, BackendSpec, ErrorKind, open_in, wrap};
use crate::replication::error::ReplicationError;
use crate::replication::machine::apart;
use crate::replication::shared::Core;
use crate::runtime::{Shutdown, Worker};
use crate::types::BackendId;

/// The interval between full probes of an idle volume's backends.
const IDLE_FULL_PROBE: Duration = Duration::from_hours(24);
/// Kinds whose probe writes nothing, and also renews credentials.
const READING_PROBES: [&str; 4] = ["kubo", "cluster", "pinning", "pinata"];

/// Starts the thread that paces the probes. It also hears of the shutdown, and
/// tells the others.
pub(crate) fn start(core: &Arc<Core>, shutdown: Shutdown) -> Result<(), ReplicationError> {
    let core = Arc::clone(core);
    let run = move || {
        // A backend that hangs has one probe under way, not one a round.
        let under_way: Arc<Mutex<BTreeSet<BackendId>>> = Arc::default();
        let mut asked: Option<Instant> = None;
        let mut fully_probed = core.clock.now();
        loop {
            let all = asked.is_none_or(|at| at.elapsed() >= core.machine.options().probe_interval);
            let resting = core.registry.activity().is_idle()
                && apart(fully_probed, core.clock.now()) < IDLE_FULL_PROBE;
            if all {
                asked = Some(Instant::now());
                if !resting {
                    fully_probed = core.clock.now();
                }
            }
            for (spec, backend) in core.registry.to_probe(all) {
                let light = resting && may_rest(&core, &spec.id);
                if (all || !light) && under_way.lock().insert(spec.id.clone()) {
                    let (core, under_way) = (Arc::clone(&core), Arc::clone(&under_way));
                    core.calls.bridge.clone().spawn(async move {
                        tokio::select! {
                            () = core.calls.stop.cancelled() => {}
                            () = probe(&core, &spec, backend, light) => {}
                        }
                        under_way.lock().remove(&spec.id);
                    });
                }
            }
            if end_comes(&core, &shutdown) {
                core.stop();
                return;
            }
        }
    };
    Worker::new("cairn-probe").run(run)?;
    Ok(())
}

/// Whether nothing depends on learning soon that a backend accepts writes.
fn may_rest(core: &Core, id: &BackendId) -> bool {
    match core.registry.state(id) {
        Some(BackendState::Up) => true,
        Some(BackendState::ReadOnly | BackendState::Full) => core.namespace.stats().queued == 0,
        Some(BackendState::Down | BackendState::Degraded) | None => false,
    }
}

/// Waits for the next round; true means the end.
fn end_comes(core: &Core, shutdown: &Shutdown) -> bool {
    let mut waited = Duration::ZERO;
    loop {
        let times = core.machine.options();
        let round = times.retry_interval.min(times.probe_interval);
        // The replicator may be dropped while the daemon goes on: looked at often.
        let idle = core.registry.activity().is_idle();
        let slice = Duration::from_millis(if idle { 5000 } else { 250 }).min(round);
        if shutdown.wait(slice) || core.is_stopped() {
            return true;
        }
        waited += slice;
        if waited >= round {
            return false;
        }
    }
}

async fn probe(core: &Core, spec: &BackendSpec, backend: Option<Arc<dyn Backend>>, light: bool) {
    let Some(backend) = backend else { return reopen(core, spec).await };
    // This also checks that the backend is still there. A full probe classifies a failure.
    if light
        && !READING_PROBES.contains(&backend.kind())
        && let Ok(usage) = backend.usage().await
    {
        return core.registry.set_usage(&spec.id, usage);
    }
    let start = Instant::now();
    match backend.probe().await {
        Ok(()) => {
            core.registry.probed(&spec.id, start.elapsed());
            match backend.usage().await {
                Ok(usage) => core.registry.set_usage(&spec.id, usage),
                Err(error) => tracing::debug!(%error, backend = %spec.id, "no answer about space"),
            }
            core.registry.succeeded(&spec.id, None);
        }
        Err(error) => {
            core.registry.failed(&spec.id, &error);
            if error.kind == ErrorKind::Unavailable {
                // A disk that was mounted again is another directory: open it anew.
                reopen(core, spec).await;
            }
        }
    }
}

async fn reopen(core: &Core, spec: &BackendSpec) {
    let (wanted, dir) = (spec.clone(), core.options.places_dir.clone());
    let open = move || open_in(&wanted, false, dir.as_deref());
    let opened = core.calls.bridge.spawn_blocking(open).await;
    match opened.map(|opened| core.registry.admit(&spec.id, opened)) {
        Ok(Ok(backend)) => {
            let wrapped = wrap::standard(backend, core.calls.deadline, &spec.settings());
            core.registry.succeeded(&spec.id, Some(wrapped));
        }
        Ok(Err(error)) => core.registry.failed(&spec.id, &error),
        Err(error) => {
            let error = BackendError::new(ErrorKind::Other, error.to_string());
            core.registry.failed(&spec.id, &error);
        }
    }
}
