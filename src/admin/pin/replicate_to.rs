//! `cairn pin replicate --to`: creates a replica on a backend that the user chooses.
//!
//! Such a replica is uploaded and managed like any other. It is kept as long as the policy's
//! maximum allows.
//!
//! The unit of work is the pin.

use cairnfs_base::types::error::{Error, ErrorCode, Result};
use cairnfs_base::types::{BackendId, Cid, counted};
use cairnfs_metadata::ContentRecord;
use cairnfs_replication::BackendState;
use cairnfs_replication::machine::Job;
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::known_backend;
use cairnfs_volume::protocol::handler::Progress;
use cairnfs_volume::protocol::operations::pins::{PinsReplicated, What};

use super::batch::{Failures, MAX_IN_FLIGHT, Meter, sleep_unless_closing};
use super::select::each_pin;

/// Returns the reason that backend `id` cannot accept this replica now, if any.
fn refusal_reason(volume: &Volume, id: &BackendId, record: &ContentRecord) -> Option<String> {
    let locations = volume.registry.backend_table().read().locations();
    let Some(location) = locations.get(id) else { return Some("the backend was removed".into()) };
    let policy = volume.replicator.machine().policy_of(record);
    let reason = match location.state {
        _ if location.draining => {
            format!("the backend is draining; stop that with `cairn backend drain {id} --stop`")
        }
        _ if location.paused => "uploads are paused; run `cairn queue resume`".into(),
        _ if policy.exclude.contains(id) => "the policy excludes the backend".into(),
        _ if record.good_copies().count() >= usize::from(policy.max) => {
            let max = counted(policy.max.into(), "copy", "copies");
            format!("the policy allows at most {max}; raise its max")
        }
        _ if location.takes(record.stored_bytes()) => return None,
        BackendState::ReadOnly => "the backend is read-only".into(),
        _ if !location.readable => "the backend is unreachable".into(),
        _ => "the backend is full".into(),
    };
    Some(reason)
}

fn has_replica_on(record: &ContentRecord, id: &BackendId) -> bool {
    record.good_copies().any(|copy| copy.backend == *id)
}

/// An upload in flight.
struct Upload {
    /// The path or CID that names the pin (the file content) in messages.
    label: String,
    root: Cid,
    size: u64,
}

/// The uploads to one backend and the results of the finished ones.
struct Placement<'v> {
    volume: &'v Volume,
    client: i32,
    id: &'v BackendId,
    meter: Meter,
    in_flight: Vec<Upload>,
    /// Number of pins whose upload has finished.
    uploaded: u64,
    /// Number of pins that the backend had already.
    already_present: u64,
    failures: Failures,
}

impl Placement<'_> {
    /// Starts the upload of one pin, unless the backend has it or cannot accept it.
    fn submit(
        &mut self,
        label: &str,
        root: Cid,
        record: &ContentRecord,
        progress: Progress<'_>,
    ) -> Result<()> {
        let volume = self.volume;
        let id = self.id;
        // Retry while the pin is in flight or the backend's queue is full; earlier requests run
        // first, and may create the replica.
        loop {
            let current = volume.namespace.content(&root)?;
            let record = current.as_ref().unwrap_or(record);
            if has_replica_on(record, id) {
                self.already_present += 1;
                self.meter.skip(record.size);
                return Ok(());
            }
            if let Some(cause) = refusal_reason(volume, id, record) {
                self.failures.add(label, &cause);
                self.meter.skip(record.size);
                return Ok(());
            }

            // Queue the upload. This fails while the pin is busy, or the backend is paused or its
            // queue is full.
            let ids = std::slice::from_ref(id);
            let watches_outcome = false;
            let machine = volume.replicator.machine();
            if machine.request_jobs(ids, Job::Send, (&root, record), watches_outcome) {
                break;
            }
            self.poll(progress)?;
        }

        volume.replicator.wake();
        debug_assert!(self.in_flight.len() < MAX_IN_FLIGHT, "too many uploads are in flight");
        self.in_flight.push(Upload { label: label.to_owned(), root, size: record.size });
        while self.in_flight.len() >= MAX_IN_FLIGHT {
            self.poll(progress)?;
        }
        Ok(())
    }

    /// Waits briefly, then removes finished uploads from `in_flight` and counts their results.
    fn poll(&mut self, progress: Progress<'_>) -> Result<()> {
        sleep_unless_closing(self.volume, self.client)?;
        for upload in std::mem::take(&mut self.in_flight) {
            // Read in this order, so that an upload that ends in between does not count as failed.
            let is_busy = self.volume.replicator.machine().is_busy(&upload.root);
            let record = self.volume.namespace.content(&upload.root)?;
            match record.filter(|record| !has_replica_on(record, self.id)) {
                // The backend has the replica, or the pin no longer exists.
                None => self.uploaded += 1,
                Some(_) if is_busy => {
                    self.in_flight.push(upload);
                    continue;
                }
                Some(record) => {
                    let cause = self.failure_cause(&upload.root, &record)?;
                    self.failures.add(&upload.label, &cause);
                }
            }
            self.meter.finish(upload.size);
        }

        progress(self.meter.report());
        Ok(())
    }

    /// Explains an upload that ended without a replica. A pin at its target has no queue row to
    /// record the error, so the backend's last error is the fallback.
    fn failure_cause(&self, root: &Cid, record: &ContentRecord) -> Result<String> {
        let row = self.volume.namespace.queue_row(root)?;
        let backend =
            self.volume.registry.statuses().into_iter().find(|status| status.id == *self.id);
        let causes = [
            refusal_reason(self.volume, self.id, record),
            row.map(|row| row.last_error),
            backend.map(|backend| backend.last_error),
        ];
        let cause = causes.into_iter().flatten().find(|cause| !cause.is_empty());
        Ok(cause.unwrap_or_else(|| "the upload failed; see `cairn events`".into()))
    }
}

/// Replicates each selected pin to backend `to`, skipping those that it already has.
pub(crate) fn replicate_to(
    volume: &Volume,
    client: i32,
    selectors: &[What],
    to: &str,
    wait: bool,
    progress: Progress<'_>,
) -> Result<PinsReplicated> {
    let id = known_backend(volume, to)?;
    let mut placement = Placement {
        volume,
        client,
        id: &id,
        meter: Meter::start(volume, selectors, format!("files copied to {id}"))?,
        in_flight: Vec::new(),
        uploaded: 0,
        already_present: 0,
        failures: Failures::default(),
    };

    let mut contents = 0;
    let files = each_pin(volume, selectors, &mut |label, root, record| {
        contents += 1;
        placement.submit(label, root, &record, progress)
    })?;
    while wait && !placement.in_flight.is_empty() {
        placement.poll(progress)?;
    }

    let Placement { uploaded, already_present, failures, .. } = placement;
    if failures.count > 0 {
        let count = counted(failures.count, "file", "files");
        let text = format!("{count} cannot be copied to {id}: {}", failures.text());
        return Err(Error::new(ErrorCode::Degraded, text));
    }

    Ok(PinsReplicated {
        contents,
        files,
        complete: wait.then_some(uploaded),
        to: Some(id.to_string()),
        there_before: Some(already_present),
    })
}
