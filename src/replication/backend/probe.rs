//! Probes backends periodically to detect recovery and to refresh their space usage.
//!
//! A full probe writes to the backend, which keeps its disk spinning. While the volume is idle, a
//! reachable backend gets a full probe only once a day, and otherwise a *light* probe,
//! which only queries the usage.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_backends::{Backend, BackendError, BackendSpec, ErrorKind, kind_named, wrap};
use cairnfs_base::runtime::{Shutdown, Worker};
use cairnfs_base::types::BackendId;
use parking_lot::Mutex;

use super::status::BackendState;
use crate::backend::registry::ProbeTarget;
use crate::error::ReplicationError;
use crate::machine::apart;
use crate::shared::Shared;

/// The interval between full probes of an idle volume's backends.
const IDLE_FULL_PROBE_INTERVAL: Duration = Duration::from_hours(24);
/// The interval at which the waiting thread checks whether the replicator has stopped.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The same interval while the volume is idle.
const IDLE_STOP_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Starts the thread that schedules probes. It also propagates shutdown to the other threads.
pub(crate) fn start(shared: &Arc<Shared>, shutdown: Shutdown) -> Result<(), ReplicationError> {
    let shared = Arc::clone(shared);
    Worker::new("cairn-probe").run(move || schedule(&shared, &shutdown))?;
    Ok(())
}

/// Runs rounds of probes until shutdown.
fn schedule(shared: &Arc<Shared>, shutdown: &Shutdown) {
    // At most one probe per backend is in flight, even if the backend hangs.
    let in_flight: Arc<Mutex<BTreeSet<BackendId>>> = Arc::default();
    let mut last_probe: Option<Instant> = None;
    let mut last_full_probe = shared.clock.now();
    loop {
        // An upload limit can depend on the time of day, so each round applies the current one.
        if shared.registry.follow_timetables() {
            shared.scheduler.notify();
        }

        // Between the regular probes, only the backends that are not up are retried.
        let is_regular =
            last_probe.is_none_or(|time| time.elapsed() >= shared.machine.options().probe_interval);
        let prefers_light = shared.registry.activity().is_idle()
            && apart(last_full_probe, shared.clock.now()) < IDLE_FULL_PROBE_INTERVAL;
        if is_regular {
            last_probe = Some(Instant::now());
            if !prefers_light {
                last_full_probe = shared.clock.now();
            }
        }

        for target in shared.registry.backends_to_probe(is_regular) {
            let light = prefers_light && allows_light_probe(shared, &target.spec.id);
            if is_regular || !light {
                spawn_probe(shared, &in_flight, target, light);
            }
        }

        if wait_for_next_round(shared, shutdown) {
            shared.stop();
            return;
        }
    }
}

/// Starts a probe on the async runtime, unless one of the same backend is still `in_flight`.
fn spawn_probe(
    shared: &Arc<Shared>,
    in_flight: &Arc<Mutex<BTreeSet<BackendId>>>,
    target: ProbeTarget,
    light: bool,
) {
    let ProbeTarget { spec, backend } = target;
    if !in_flight.lock().insert(spec.id.clone()) {
        return;
    }

    let shared = Arc::clone(shared);
    let in_flight = Arc::clone(in_flight);
    shared.calls.bridge.clone().spawn(async move {
        tokio::select! {
            () = shared.calls.stop.cancelled() => {}
            () = probe(&shared, &spec, backend, light) => {}
        }
        in_flight.lock().remove(&spec.id);
    });
}

/// Returns whether a light probe is enough for a backend. Only a full probe shows that it accepts
/// writes again, which matters if it is failing, or if it rejects writes while uploads are queued.
fn allows_light_probe(shared: &Shared, id: &BackendId) -> bool {
    match shared.registry.state(id) {
        Some(BackendState::Up) => true,
        Some(BackendState::ReadOnly | BackendState::Full) => shared.namespace.stats().queued == 0,
        Some(BackendState::Down | BackendState::Degraded) | None => false,
    }
}

/// Waits for the next probe round. Meanwhile, requests reports of free space from a cluster's
/// *voting stores*, which are the nodes' own disks. Returns true on shutdown.
fn wait_for_next_round(shared: &Shared, shutdown: &Shutdown) -> bool {
    let mut waited = Duration::ZERO;
    loop {
        shared.voter_space.request_reports(&shared.calls.bridge);

        let options = shared.machine.options();
        let round = options.retry_interval.min(options.probe_interval);
        // Wait in short slices, because the replicator may be dropped while the daemon keeps
        // running.
        let idle = shared.registry.activity().is_idle();
        let slice = if idle { IDLE_STOP_CHECK_INTERVAL } else { STOP_CHECK_INTERVAL }.min(round);
        if shutdown.wait(slice) || shared.is_stopped() {
            return true;
        }
        waited += slice;
        if waited >= round {
            return false;
        }
    }
}

/// Probes one backend and records the result, or reopens it if it has no handle. A `light` probe
/// avoids writing to the backend: where possible, it only queries the usage.
async fn probe(
    shared: &Shared,
    spec: &BackendSpec,
    backend: Option<Arc<dyn Backend>>,
    light: bool,
) {
    let Some(backend) = backend else { return reopen(shared, spec).await };

    // The usage query also checks reachability. If it fails, a full probe classifies the failure.
    // A kind of backend whose probe writes nothing always gets that probe.
    if light
        && !kind_named(backend.kind()).is_some_and(|kind| kind.has_read_only_probe)
        && let Ok(usage) = backend.usage().await
    {
        return shared.registry.set_usage(&spec.id, usage);
    }

    let start = Instant::now();
    match backend.probe().await {
        Ok(()) => {
            shared.registry.note_probe(&spec.id, start.elapsed());
            match backend.usage().await {
                Ok(usage) => shared.registry.set_usage(&spec.id, usage),
                Err(error) => {
                    tracing::debug!(%error, backend = %spec.id, "cannot query the backend's space usage");
                }
            }
            shared.registry.succeeded(&spec.id, None);
        }
        Err(error) => {
            shared.registry.failed(&spec.id, &error);
            if error.kind == ErrorKind::Unavailable {
                // A remounted disk is a different directory, so reopen the backend.
                reopen(shared, spec).await;
            }
        }
    }
}

/// Opens a backend again, and records the result in the registry.
async fn reopen(shared: &Shared, spec: &BackendSpec) {
    let owned_spec = spec.clone();
    let dir = shared.options.places_dir.clone();
    let registry = Arc::clone(&shared.registry);
    let open = move || registry.open(&owned_spec, dir.as_deref());
    let opened = shared.calls.bridge.spawn_blocking(open).await;
    match opened.map(|opened| shared.registry.admit(&spec.id, opened)) {
        Ok(Ok(backend)) => {
            let wrapped = wrap::for_spec(backend, shared.calls.deadline, spec);
            shared.registry.succeeded(&spec.id, Some(Arc::clone(&wrapped)));
            // A removable disk may be gone again before the next regular probe.
            if spec.is_removable()
                && let Ok(usage) = wrapped.usage().await
            {
                shared.registry.set_usage(&spec.id, usage);
            }
        }
        Ok(Err(error)) => shared.registry.failed_to_open(&spec.id, &error),
        Err(error) => {
            let error = BackendError::new(ErrorKind::Other, error.to_string());
            shared.registry.failed(&spec.id, &error);
        }
    }
}
