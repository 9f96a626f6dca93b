//! `cairn backend drain`: moves all replicas off a backend.

use std::time::{Duration, Instant};

use crate::admin::error::{Error, failed};
use crate::admin::operation::{Context, Operation, Registered, register};
use crate::metadata::EventKind;
use crate::protocol::failure::ErrorCode;
use crate::protocol::handler::{Progress, ProgressReport};
use crate::protocol::operations::backend::migration::{DrainBackend, DrainReport};
use crate::types::{BackendId, ByteSize};
use crate::volume::lookup::known_backend;
use crate::volume::{Volume, record_event};

pub(crate) const OPERATIONS: &[Registered] = &[register::<DrainBackend>()];

/// Interval between checks of the remaining replica count.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The wait fails after this long with no progress and no work in flight.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);

impl Operation for DrainBackend {
    fn run(self, Context { volume, progress, .. }: Context<'_>) -> Result<DrainReport, Error> {
        set_draining(volume, &self, progress)
    }
}

/// Starts or stops draining a backend, and optionally waits until it is empty.
pub(crate) fn set_draining(
    volume: &Volume,
    request: &DrainBackend,
    progress: Progress<'_>,
) -> Result<DrainReport, Error> {
    let DrainBackend { ref id, stop, wait } = *request;
    let id = known_backend(volume, id)?;
    let record = {
        let mut backends = volume.registry.fleet().write();
        backends.set_draining(&id, !stop);
        backends.get(&id).map(|member| member.record.clone())
    };
    volume.namespace.set_backend_record(&id, record.as_ref()).map_err(failed)?;
    volume.namespace.engine().persist().map_err(failed)?;
    let detail = if stop { "drain stopped; the backend is in use again" } else { "" };
    record_event(volume, EventKind::BackendDraining, id.as_str(), detail);
    if wait && !stop {
        wait_until_empty(volume, &id, progress)?;
        record_event(volume, EventKind::BackendDrained, id.as_str(), "");
    }
    let eta = volume.replicator.pace().filter(|_| !stop).map(|(_, left)| left.as_secs());
    Ok(DrainReport { draining: !stop, copies_left: replica_count(volume, &id), eta_s: eta, id })
}

fn replica_count(volume: &Volume, id: &BackendId) -> u64 {
    volume.namespace.stats().backends.get(id).map_or(0, |(copies, _)| *copies)
}

fn wait_until_empty(volume: &Volume, id: &BackendId, progress: Progress<'_>) -> Result<(), Error> {
    let total = replica_count(volume, id);
    let (mut last, mut progressed_at) = (total, Instant::now());
    loop {
        let left = replica_count(volume, id);
        if left == 0 {
            return Ok(());
        }
        let eta = volume.replicator.pace().map_or_else(String::new, |(rate, left)| {
            format!(", {}/s, {} left", ByteSize(rate), humantime::format_duration(left))
        });
        let what = format!("copies moved away from {id}{eta}");
        progress(ProgressReport { what, done: total.saturating_sub(left), total: Some(total) });
        if left != last || !volume.replicator.is_idle() {
            (last, progressed_at) = (left, Instant::now());
        }
        if progressed_at.elapsed() >= STALL_TIMEOUT || volume.shutdown.wait(POLL_INTERVAL) {
            let reason = stall_reason(volume, id)?;
            let text = format!(
                "{left} copies are still at {id}{reason}; the drain continues in the background"
            );
            return Err(Error::new(ErrorCode::Degraded, text));
        }
    }
}

/// Returns the first queue error that mentions the backend, formatted as a message suffix.
fn stall_reason(volume: &Volume, id: &BackendId) -> Result<String, Error> {
    let rows = volume.namespace.queue_page(None, 64).map_err(failed)?;
    let mut errors = rows.into_iter().map(|(_, row)| row.last_error);
    let first = errors.find(|error| error.contains(id.as_str()));
    Ok(first.map_or_else(String::new, |error| format!(" ({error})")))
}
