//! `cairn pin replicate --to`: creates a replica on a backend that the user chooses.
//!
//! The replica is uploaded and managed like any other. It is kept as long as the policy's maximum
//! allows.

use std::collections::VecDeque;

use super::batch::{Failures, MAX_IN_FLIGHT, sleep_unless_closing};
use super::select::each_content;
use crate::admin::error::{Error, failed};
use crate::metadata::ContentRecord;
use crate::protocol::failure::ErrorCode;
use crate::protocol::handler::ProgressReport;
use crate::protocol::operations::pins::{PinsReplicated, What};
use crate::replication::machine::Job;
use crate::types::{BackendId, Cid};
use crate::volume::Volume;
use crate::volume::lookup::known_backend;

/// Returns the reason that backend `id` cannot accept this replica now, if any.
fn refusal(volume: &Volume, id: &BackendId, record: &ContentRecord) -> Option<String> {
    let locations = volume.registry.fleet().read().places();
    let Some(location) = locations.get(id) else { return Some("the backend was removed".into()) };
    let policy = volume.replicator.machine().policy_of(record);
    if location.draining {
        return Some("the backend is draining; stop that with `cairn backend drain --stop`".into());
    }
    if location.paused {
        return Some("the backend is paused; run `cairn queue resume --backend`".into());
    }
    if policy.exclude.contains(id) {
        return Some("the policy excludes the backend".into());
    }
    if record.good_copies().count() >= usize::from(policy.max) {
        return Some(format!("the policy allows at most {} copies; raise its max", policy.max));
    }
    (!location.takes(record.stored_bytes()))
        .then(|| "the backend is not accepting writes or is full".into())
}

/// The in-flight uploads and the results of the finished ones.
struct Placement<'v> {
    volume: &'v Volume,
    id: BackendId,
    window: VecDeque<(String, Cid)>,
    placed: u64,
    short: Failures,
}

impl Placement<'_> {
    /// Removes finished uploads from the window and counts their results.
    fn reap_finished(&mut self) -> Result<(), Error> {
        for _ in 0..self.window.len() {
            let Some((label, root)) = self.window.pop_front() else { break };
            let record = self.volume.namespace.content(&root).map_err(failed)?;
            let present =
                record.is_none_or(|record| record.good_copies().any(|c| c.backend == self.id));
            if present {
                self.placed += 1;
            } else if self.volume.replicator.machine().is_busy(&root) {
                self.window.push_back((label, root));
            } else {
                let row = self.volume.namespace.queue_row(&root).map_err(failed)?;
                self.short.add(&label, &row.map(|row| row.last_error).unwrap_or_default());
            }
        }
        Ok(())
    }
}

/// Replicates each selected pin to backend `to`, skipping those that it already has.
pub(crate) fn replicate_to(
    volume: &Volume,
    of: &[What],
    to: &str,
    wait: bool,
    progress: &mut dyn FnMut(ProgressReport),
) -> Result<PinsReplicated, Error> {
    let id = known_backend(volume, to)?;
    let machine = volume.replicator.machine();
    let (mut contents, mut present) = (0u64, 0u64);
    let mut placement = Placement {
        volume,
        id: id.clone(),
        window: VecDeque::new(),
        placed: 0,
        short: Failures::default(),
    };
    each_content(volume, of, &mut |label, root, record| {
        contents += 1;
        if record.good_copies().any(|copy| copy.backend == id) {
            present += 1;
            return Ok(());
        }
        // Retry while the pin is in flight or the backend's queue is full; earlier requests run
        // first.
        loop {
            if let Some(cause) = refusal(volume, &id, &record) {
                placement.short.add(label, &cause);
                return Ok(());
            }
            let ids = std::slice::from_ref(&id);
            if machine.ask_for_proofs(ids, Job::Send, (&root, &record), false) {
                break;
            }
            placement.reap_finished()?;
            sleep_unless_closing(volume)?;
        }
        volume.replicator.wake();
        placement.window.push_back((label.to_owned(), root));
        while placement.window.len() >= MAX_IN_FLIGHT {
            placement.reap_finished()?;
            sleep_unless_closing(volume)?;
        }
        progress(ProgressReport { what: format!("copies to {id}"), done: contents, total: None });
        Ok(())
    })?;
    while wait && !placement.window.is_empty() {
        placement.reap_finished()?;
        let done = contents - placement.window.len() as u64;
        let label = format!("copies to {id}");
        progress(ProgressReport { what: label, done, total: Some(contents) });
        sleep_unless_closing(volume)?;
    }
    if placement.short.count > 0 {
        let text = format!(
            "{} pins cannot be copied to {id}: {}",
            placement.short.count,
            placement.short.text()
        );
        return Err(Error::new(ErrorCode::Degraded, text));
    }
    Ok(PinsReplicated {
        contents,
        complete: wait.then_some(placement.placed),
        to: Some(id.to_string()),
        there_before: Some(present),
    })
}
