//! `cairn pin verify`: reads replicas back and reports which were good, repaired or unreadable.
//!
//! The replicator does the reading. This module queues a request for each selected pin, keeps a
//! window of the pins in flight, and counts their outcomes as they finish.
//!
//! A verification of the whole volume also covers the checkpoints and packs on the backends.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_base::content::is_self_contained;
use cairnfs_base::types::error::{Error, ErrorCode, Result, damaged, usage};
use cairnfs_base::types::{BackendId, Cid, Timestamp, counted, grouped};
use cairnfs_metadata::{ContentRecord, CopyState};
use cairnfs_replication::machine::{Job, Outcome, since};
use cairnfs_replication::{BulkVerification, ReplicationError, Replicator};
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::known_backend;
use cairnfs_volume::protocol::handler::{Progress, ProgressReport};
use cairnfs_volume::protocol::operations::pins::{PinsVerified, VerifyPins, What};
use cairnfs_volume::workers::recovery_check::RecoveryCheck;

use super::batch::{Failures, MAX_IN_FLIGHT, Meter, must_wait, sleep_unless_closing};
use super::select::each_pin;
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[register::<VerifyPins>()];

/// Maximum number of pins without `--wait`, because the per-backend queues hold only a few thousand
/// jobs.
const MAX_WITHOUT_WAIT: u64 = 4096;
/// From this many pins on, a request reads whole packs. For fewer, most of a pack would be of no use.
const MIN_BULK_PINS: u64 = 64;

/// A pin whose replicas are being verified. The replicator keeps their outcomes until this is
/// dropped.
struct PendingVerification {
    /// The path or CID that names the pin in messages.
    label: String,
    root: Cid,
    size: u64,
    backends: Vec<BackendId>,
    replicator: Arc<Replicator>,
}

impl Drop for PendingVerification {
    fn drop(&mut self) {
        self.replicator.machine().unwatch(&self.root);
    }
}

/// The results of a request so far. All but `contents` count replicas.
#[derive(Default)]
struct VerificationTally {
    verified: u64,
    /// Replicas that passed a partial read (audit).
    audited: u64,
    repaired: u64,
    /// Replicas skipped because they were verified recently.
    skipped_recent: u64,
    bad: Failures,
    unreadable: Failures,
    contents: u64,
}

impl VerificationTally {
    /// Fails if a replica is bad or could not be read.
    fn check(&self) -> Result<()> {
        if self.bad.count > 0 {
            return Err(damaged(format!(
                "{} bad and cannot be repaired now: {}. Data that is readable elsewhere is kept; \
                 run `cairn pin status PATH` to see what is missing, or `cairn backend add URL` to \
                 add a backend for new copies",
                counted(self.bad.count, "copy is", "copies are"),
                self.bad.text()
            )));
        }

        if self.unreadable.count > 0 {
            let text = format!(
                "{} could not be read back: {}. No damage is known; `cairn backend list` shows \
                 which backend is unreachable",
                counted(self.unreadable.count, "copy", "copies"),
                self.unreadable.text()
            );
            return Err(Error::new(ErrorCode::Degraded, text));
        }

        Ok(())
    }
}

/// Selects the replicas that a request verifies.
struct ReplicaFilter<'f> {
    /// The only location to read, if the request names one.
    backend: Option<&'f BackendId>,
    /// A replica that was verified more recently than this is skipped.
    min_age: Option<Duration>,
    now: Timestamp,
}

impl ReplicaFilter<'_> {
    /// Returns the locations whose replicas of a pin are selected and can be read now. Counts the
    /// recently verified and the unreadable replicas in `tally`.
    fn replicas_to_read(
        &self,
        volume: &Volume,
        label: &str,
        record: &ContentRecord,
        tally: &mut VerificationTally,
    ) -> Vec<BackendId> {
        let locations = volume.registry.backend_table().read().locations();
        let mut readable = Vec::new();
        for copy in &record.copies {
            let Some(location) = locations.get(&copy.backend) else { continue };
            let is_selected = self.backend.is_none_or(|id| *id == copy.backend);
            if !is_selected || copy.state == CopyState::Released {
                continue;
            }

            let is_recent = self.min_age.is_some_and(|age| since(copy.at, self.now) < age);
            if is_recent && copy.is_fully_verified() && copy.at >= location.trusted_since {
                tally.skipped_recent += 1;
                continue;
            }

            let subject = format!("{label} at {}", copy.backend);
            if location.paused {
                tally.unreadable.add(&subject, "paused; run `cairn queue resume`");
            } else if location.readable {
                readable.push(copy.backend.clone());
            } else {
                tally.unreadable.add(&subject, "the backend is unreachable");
            }
        }

        readable
    }
}

impl Operation for VerifyPins {
    fn run(self, Context { volume, client, progress, .. }: Context<'_>) -> Result<PinsVerified> {
        let result = verify(volume, &self, client, progress);
        // The recovery check repairs damage, so it runs second. Otherwise the verification would
        // not report that damage.
        if self.of.iter().any(is_whole_volume) {
            RecoveryCheck::new(volume).run_all();
        }
        result
    }
}

/// One request in progress. At most [`MAX_IN_FLIGHT`] pins are awaited at a time.
struct Verification<'v> {
    volume: &'v Volume,
    client: i32,
    job: Job,
    /// Whether the results are collected. Otherwise the jobs are only queued.
    wait: bool,
    filter: ReplicaFilter<'v>,
    meter: Meter,
    tally: VerificationTally,
    /// The pins whose results are outstanding.
    window: VecDeque<PendingVerification>,
    /// Set once the request reads whole packs.
    bulk: Option<BulkVerification>,
}

impl Verification<'_> {
    /// Queues the verification of one pin's replicas, and waits while the window is full.
    fn submit(
        &mut self,
        label: &str,
        root: Cid,
        record: &ContentRecord,
        progress: Progress<'_>,
    ) -> Result<()> {
        let volume = self.volume;
        self.tally.contents += 1;
        if !self.wait && self.tally.contents > MAX_WITHOUT_WAIT {
            return Err(usage(format!(
                "more than {} files are selected; use --wait",
                grouped(MAX_WITHOUT_WAIT)
            )));
        }

        let has_no_replica = record.copies.iter().all(|copy| copy.state == CopyState::Released);
        if has_no_replica && self.filter.backend.is_none() && !is_self_contained(&root) {
            self.tally.bad.add(label, "no copy is known");
        }

        let backends = self.filter.replicas_to_read(volume, label, record, &mut self.tally);
        if backends.is_empty() {
            self.meter.skip(record.size);
            return Ok(());
        }

        if self.wait && self.bulk.is_none() && self.tally.contents >= MIN_BULK_PINS {
            self.bulk = Some(BulkVerification::begin(&volume.replicator));
        }
        let machine = volume.replicator.machine();
        while !machine.request_jobs(&backends, self.job, (&root, record), self.wait) {
            // The pin is in flight or a backend's queue is full; earlier requests run first.
            self.reap_finished()?;
            sleep_unless_closing(volume, self.client)?;
            progress(self.meter.report());

            if !are_all_readable(volume, &backends) {
                self.tally
                    .unreadable
                    .add(label, "a backend became unavailable during verification");
                self.meter.skip(record.size);
                return Ok(());
            }
        }

        if self.wait {
            self.window.push_back(PendingVerification {
                label: label.to_owned(),
                root,
                size: record.size,
                backends,
                replicator: Arc::clone(&volume.replicator),
            });
        } else {
            self.meter.skip(record.size);
        }

        while self.window.len() >= MAX_IN_FLIGHT {
            self.reap_finished()?;
            sleep_unless_closing(volume, self.client)?;
        }
        progress(self.meter.report());
        Ok(())
    }

    /// Waits for the results of all pins in the window.
    fn await_remaining(&mut self, progress: Progress<'_>) -> Result<()> {
        while !self.window.is_empty() {
            self.reap_finished()?;
            progress(self.meter.report());
            sleep_unless_closing(self.volume, self.client)?;
        }
        Ok(())
    }

    /// Removes finished verifications from the window and counts their results.
    fn reap_finished(&mut self) -> Result<()> {
        let machine = self.volume.replicator.machine();
        for _ in 0..self.window.len() {
            let Some(pending) = self.window.pop_front() else { break };
            let is_finished = !machine.is_busy(&pending.root)
                && tally_if_finished(self.volume, &pending, &mut self.tally)?;
            if is_finished {
                self.meter.finish(pending.size);
            } else {
                self.window.push_back(pending);
            }
        }

        Ok(())
    }
}

fn are_all_readable(volume: &Volume, backends: &[BackendId]) -> bool {
    let locations = volume.registry.backend_table().read().locations();
    backends
        .iter()
        .all(|id| locations.get(id).is_some_and(|location| location.readable && !location.paused))
}

/// Requests the verification of the selected replicas and, if the request waits, collects the
/// results.
fn verify(
    volume: &Volume,
    request: &VerifyPins,
    client: i32,
    progress: Progress<'_>,
) -> Result<PinsVerified> {
    let selectors = &request.of;
    let wait = must_wait(volume, request.wait);
    let only_backend = match request.backend.as_deref() {
        Some("local") => Some(BackendId::local()),
        Some(id) => Some(known_backend(volume, id)?),
        None => None,
    };

    let start = volume.clock.now();
    let includes_metadata = wait && !request.audit && selectors.iter().any(is_whole_volume);
    let mut verification = Verification {
        volume,
        client,
        job: if request.audit { Job::Audit } else { Job::Verify },
        wait,
        filter: ReplicaFilter {
            backend: only_backend.as_ref(),
            min_age: request.older_s.map(Duration::from_secs),
            now: start,
        },
        meter: Meter::start(volume, selectors, "files verified".into())?,
        tally: VerificationTally::default(),
        window: VecDeque::new(),
        bulk: includes_metadata.then(|| BulkVerification::begin(&volume.replicator)),
    };
    let files = each_pin(volume, selectors, &mut |label, root, record| {
        verification.submit(label, root, &record, progress)
    })?;
    verification.await_remaining(progress)?;

    let filter = verification.filter;
    let mut tally = verification.tally;
    let metadata_repaired = if includes_metadata {
        verify_metadata(volume, client, &filter, &mut tally.unreadable, progress)?
    } else {
        0
    };

    tally.check()?;
    let VerificationTally { verified, audited, repaired, skipped_recent, contents, .. } = tally;
    Ok(PinsVerified {
        contents,
        files,
        verified,
        audited,
        repaired,
        left_out: skipped_recent,
        waited: wait,
        metadata_repaired,
    })
}

/// Returns whether `selector` is the root path.
fn is_whole_volume(selector: &What) -> bool {
    matches!(selector, What::Path(path) if path.iter().all(|byte| *byte == b'/'))
}

/// Verifies the newest checkpoint and the structure of the packs on each backend that `filter`
/// selects. Returns the number of blocks and packs repaired.
fn verify_metadata(
    volume: &Volume,
    client: i32,
    filter: &ReplicaFilter<'_>,
    unreadable: &mut Failures,
    progress: Progress<'_>,
) -> Result<u64> {
    let mut repaired = 0;
    let locations = volume.registry.backend_table().read().locations();
    let is_selected =
        |id: &BackendId| !id.is_local() && filter.backend.is_none_or(|selected| selected == id);
    for location in &locations.all {
        // A repair needs a backend that currently accepts writes, which `takes(0)` tests.
        if !is_selected(&location.id) || !location.takes(0) {
            continue;
        }

        let label = format!("metadata at {} verified", location.id);
        progress(ProgressReport { what: label.clone(), done: 0, total: Some(1) });
        match verify_backend_metadata(volume, &location.id, filter) {
            Ok(count) => repaired += count,
            Err(ReplicationError::ShuttingDown) => sleep_unless_closing(volume, client)?,
            Err(error) => {
                unreadable.add(&format!("metadata at {}", location.id), &error.to_string());
            }
        }
        progress(ProgressReport { what: label, done: 1, total: Some(1) });
    }

    Ok(repaired)
}

/// Verifies the checkpoint on one backend, and then the structure of the packs that the request has
/// not read. Returns the number of repairs.
fn verify_backend_metadata(
    volume: &Volume,
    id: &BackendId,
    filter: &ReplicaFilter<'_>,
) -> Result<u64, ReplicationError> {
    let mut repaired = volume.checkpointer.verify_and_repair(id)?;
    // A request for what is due must let the other packs go cold.
    if filter.min_age.is_some() {
        return Ok(repaired + volume.collector.repair_found_packs(id)?);
    }

    let mut next = Some(String::new());
    while let Some(after) = next {
        let step = volume.collector.scrub_packs(id, &after, filter.now)?;
        repaired += step.repaired;
        next = step.next;
    }
    Ok(repaired)
}

/// Counts the results for one pin. Returns `false` while a repair is still pending.
fn tally_if_finished(
    volume: &Volume,
    pending: &PendingVerification,
    tally: &mut VerificationTally,
) -> Result<bool> {
    let Some(record) = volume.namespace.content(&pending.root)? else {
        return Ok(true);
    };
    let row = volume.namespace.queue_row(&pending.root)?;
    let outcomes = volume.replicator.machine().seen_of(&pending.root);

    // Do not wait for a repair that is deferred or stuck.
    let is_repair_delayed = row.as_ref().is_none_or(|row| row.not_before > volume.clock.now())
        || volume.replicator.machine().is_stuck(&pending.root, &record);
    let is_good = |id: &BackendId| record.good_copies().any(|copy| copy.backend == *id);
    let was_bad = |id: &BackendId| {
        outcomes
            .iter()
            .any(|(location, outcome)| location == id && matches!(outcome, Outcome::Bad(_)))
    };
    if !is_repair_delayed && pending.backends.iter().any(|id| was_bad(id) && !is_good(id)) {
        return Ok(false);
    }

    let cause = row.map(|row| row.last_error).unwrap_or_default();
    for id in &pending.backends {
        let subject = format!("{} at {id}", pending.label);
        let outcome =
            outcomes.iter().find(|(location, _)| location == id).map(|(_, outcome)| outcome);
        match outcome {
            // A replica already known to be bad is uploaded again instead of verified.
            Some(Outcome::Bad(_) | Outcome::Stored(..)) if is_good(id) => tally.repaired += 1,
            Some(Outcome::Bad(_) | Outcome::Stored(..)) => tally.bad.add(&subject, &cause),
            Some(Outcome::Failed(reason)) => tally.unreadable.add(&subject, reason),
            Some(Outcome::Verified(_) | Outcome::Scrubbed(_) | Outcome::Released(_)) => {
                tally.verified += 1;
            }
            Some(Outcome::Audited) => tally.audited += 1,
            None => {
                tally
                    .unreadable
                    .add(&subject, "the backend became unavailable during verification");
            }
        }
    }

    Ok(true)
}
