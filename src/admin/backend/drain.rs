//! `cairn backend drain`: moves all replicas off a backend.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::metadata::EventKind;
use crate::protocol::failure::{ErrorCode, Failure, failed};
use crate::protocol::handler::ProgressReport;
use crate::types::{BackendId, ByteSize};
use crate::volume::lookup::known_backend;
use crate::volume::{Volume, record_event};

/// Interval between checks of the remaining replica count.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The wait fails after this long with no progress and no work in flight.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);

/// Starts or stops draining a backend, and optionally waits until it is empty.
pub(crate) fn drain(
    volume: &Volume,
    id: &str,
    (stop, wait): (bool, bool),
    progress: &mut dyn FnMut(ProgressReport),
) -> Result<Value, Failure> {
    let id = known_backend(volume, id)?;
    let record = {
        let mut fleet = volume.registry.fleet().write();
        fleet.set_draining(&id, !stop);
        fleet.get(&id).map(|member| member.record.clone())
    };
    volume.namespace.set_backend_record(&id, record.as_ref()).map_err(failed)?;
    volume.namespace.engine().persist().map_err(failed)?;
    let said = if stop { "it is used again" } else { "" };
    record_event(volume, EventKind::BackendDraining, id.as_str(), said);
    if wait && !stop {
        wait_until_empty(volume, &id, progress)?;
        record_event(volume, EventKind::BackendDrained, id.as_str(), "");
    }
    let eta = volume.replicator.pace().filter(|_| !stop).map(|(_, left)| left.as_secs());
    Ok(json!({
        "id": id, "draining": !stop, "copies_left": replica_count(volume, &id), "eta_s": eta,
    }))
}

fn replica_count(volume: &Volume, id: &BackendId) -> u64 {
    volume.namespace.stats().backends.get(id).map_or(0, |(copies, _)| *copies)
}

fn wait_until_empty(
    volume: &Volume,
    id: &BackendId,
    progress: &mut dyn FnMut(ProgressReport),
) -> Result<(), Failure> {
    let all = replica_count(volume, id);
    let (mut last, mut moved) = (all, Instant::now());
    loop {
        let left = replica_count(volume, id);
        if left == 0 {
            return Ok(());
        }
        let eta = volume.replicator.pace().map_or_else(String::new, |(rate, left)| {
            format!(", {}/s, {} left", ByteSize(rate), humantime::format_duration(left))
        });
        let what = format!("copies moved away from {id}{eta}");
        progress(ProgressReport { what, done: all.saturating_sub(left), total: Some(all) });
        if left != last || !volume.replicator.is_idle() {
            (last, moved) = (left, Instant::now());
        }
        if moved.elapsed() >= STALL_TIMEOUT || volume.shutdown.wait(POLL_INTERVAL) {
            let why = stall_reason(volume, id)?;
            let text = format!("{left} copies are still at {id}{why}; it goes on by itself");
            return Err(Failure::new(ErrorCode::Degraded, text));
        }
    }
}

/// Returns the first queue error that mentions the backend, formatted as a message suffix.
fn stall_reason(volume: &Volume, id: &BackendId) -> Result<String, Failure> {
    let rows = volume.namespace.queue_page(None, 64).map_err(failed)?;
    let mut said = rows.into_iter().map(|(_, row)| row.last_error);
    let first = said.find(|error| error.contains(id.as_str()));
    Ok(first.map_or_else(String::new, |said| format!(" ({said})")))
}
