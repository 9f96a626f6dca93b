//! `cairn backend drain`: moves all replicas off a backend.
//!
//! Draining only marks the backend. The replicator then copies its replicas elsewhere and releases
//! them, and the command can wait for that or predict its result.
//!
//! Restore points may need earlier versions of files, which a drain moves too.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cairnfs_base::types::error::{Error, ErrorCode, Result, busy};
use cairnfs_base::types::{BackendId, ByteSize, Cid, counted};
use cairnfs_metadata::{ContentRecord, EventKind};
use cairnfs_replication::machine::{Content, Job, Locations, Plan, forecast, pause_after_count};
use cairnfs_replication::{Evacuation, VersionTally};
use cairnfs_volume::lookup::known_backend;
use cairnfs_volume::protocol::handler::{Progress, ProgressReport};
use cairnfs_volume::protocol::operations::backend::migration::{
    DrainBackend, DrainPreview, DrainReport, PreviewDrain,
};
use cairnfs_volume::protocol::operations::pins::BackendTotals;
use cairnfs_volume::protocol::progress_label::{pace_suffix, waiting_label};
use cairnfs_volume::{Volume, record_event};

use crate::backup::interruption::Interruption;
use crate::operation::{Context, Operation, Registered, register};
use crate::ticking::with_ticks;

pub(crate) const OPERATIONS: &[Registered] =
    &[register::<DrainBackend>(), register::<PreviewDrain>()];

/// Minimum interval between checks of the remaining replica count.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The wait fails after this long with no progress and no work in flight.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of pins read per page of a preview.
const PINS_PER_PAGE: usize = 1024;
/// Maximum number of paths in a preview.
const MAX_LISTED_PATHS: usize = 5;
/// Maximum number of rows of the replication queue that are searched for the cause of a stall.
const MAX_SEARCHED_QUEUE_ROWS: usize = 64;

impl Operation for PreviewDrain {
    fn run(self, Context { volume, progress, .. }: Context<'_>) -> Result<DrainPreview> {
        preview(volume, &known_backend(volume, &self.id)?, progress)
    }
}

/// Predicts the result of a drain. It runs the replicator's planner on each pin that has a replica
/// on the backend, as if the backend were draining.
fn preview(volume: &Volume, id: &BackendId, progress: Progress<'_>) -> Result<DrainPreview> {
    let machine = volume.replicator.machine();
    let mut locations = Locations::clone(&machine.locations());
    for location in &mut locations.all {
        location.draining |= location.id == *id;
    }

    let mut tally = PreviewTally::new(id);
    let mut after = None;
    let total = Some(replica_count(volume, id));
    loop {
        let page = volume.namespace.contents_page(after.as_ref(), PINS_PER_PAGE)?;
        let Some((last, _)) = page.last() else { break };
        after = Some(*last);
        for (root, record) in &page {
            if record.refs == 0 || !record.good_copies().any(|copy| copy.backend == *id) {
                continue;
            }

            tally.add_replica(record);
            let policy = machine.policy_of(record);
            let content = Content { root, record, policy: &policy };
            let environment = machine.moment(&locations);
            let outcome = forecast(&content, &environment);
            if outcome.record.good_copies().any(|copy| copy.backend == *id) {
                tally.add_blocked(root, record, outcome.end.plan);
            }

            for step in outcome.steps.into_iter().filter(|step| step.job == Job::Send) {
                reserve_space(&mut locations, &step.place, record.stored_bytes());
                tally.add_upload(step.place, record);
            }
        }

        progress(ProgressReport {
            what: "copies checked".into(),
            done: tally.preview.copies,
            total,
        });
        if volume.shutdown.is_triggered() {
            return Err(busy("the volume is being unmounted"));
        }
    }

    tally.into_preview(volume)
}

/// A preview in progress.
struct PreviewTally {
    preview: DrainPreview,
    /// What each destination would receive.
    destinations: BTreeMap<BackendId, BackendTotals>,
    /// The first pins whose replicas would have to stay on the backend.
    blocked_examples: Vec<Cid>,
}

impl PreviewTally {
    fn new(id: &BackendId) -> Self {
        Self {
            preview: empty_preview(id),
            destinations: BTreeMap::new(),
            blocked_examples: Vec::new(),
        }
    }

    /// Counts a replica that is on the backend now.
    fn add_replica(&mut self, record: &ContentRecord) {
        self.preview.files += record.refs;
        self.preview.copies += 1;
        self.preview.bytes = self.preview.bytes.saturating_add(record.size);
    }

    /// Counts a replica that would stay. The `final_plan` of the first one supplies the reason.
    fn add_blocked(&mut self, root: &Cid, record: &ContentRecord, final_plan: Plan) {
        self.preview.blocked_copies += 1;
        self.preview.blocked_bytes = self.preview.blocked_bytes.saturating_add(record.size);
        if self.blocked_examples.is_empty()
            && let Plan::Stuck(reason) = final_plan
        {
            self.preview.blocked_reason = reason;
        }
        if self.blocked_examples.len() < MAX_LISTED_PATHS {
            self.blocked_examples.push(*root);
        }
    }

    /// Counts a new replica that `destination` would receive.
    fn add_upload(&mut self, destination: BackendId, record: &ContentRecord) {
        let totals = self.destinations.entry(destination).or_insert_with_key(|id| BackendTotals {
            id: id.to_string(),
            copies: 0,
            bytes: 0,
        });
        totals.copies += 1;
        totals.bytes = totals.bytes.saturating_add(record.size);
    }

    fn into_preview(self, volume: &Volume) -> Result<DrainPreview> {
        let paths = volume.paths.paths(self.blocked_examples)?;
        let mut blocked_paths: Vec<String> = paths.into_values().collect();
        blocked_paths.sort_unstable();
        let destinations = self.destinations.into_values().collect();
        Ok(DrainPreview { destinations, blocked_paths, ..self.preview })
    }
}

/// Returns the preview for a backend that has no replicas.
fn empty_preview(id: &BackendId) -> DrainPreview {
    DrainPreview {
        id: id.clone(),
        dry_run: true,
        files: 0,
        copies: 0,
        bytes: 0,
        destinations: Vec::new(),
        blocked_copies: 0,
        blocked_bytes: 0,
        blocked_reason: String::new(),
        blocked_paths: Vec::new(),
    }
}

/// Subtracts a planned upload from the free space of its destination, so that the plans for later
/// pins see the space that it takes.
pub(crate) fn reserve_space(locations: &mut Locations, destination: &BackendId, bytes: u64) {
    if let Some(location) = locations.all.iter_mut().find(|location| location.id == *destination)
        && let Some((_, free)) = &mut location.space
    {
        *free = free.saturating_sub(bytes);
    }
}

impl Operation for DrainBackend {
    fn run(self, Context { volume, client, progress, .. }: Context<'_>) -> Result<DrainReport> {
        set_draining(volume, &self, client, progress)
    }
}

/// Starts or stops draining a backend, and optionally waits until it is empty.
pub fn set_draining(
    volume: &Volume,
    request: &DrainBackend,
    client_pid: i32,
    progress: Progress<'_>,
) -> Result<DrainReport> {
    let DrainBackend { ref id, stop, wait } = *request;
    let id = known_backend(volume, id)?;
    let record = {
        let mut backends = volume.registry.backend_table().write();
        backends.set_draining(&id, !stop);
        backends.get(&id).map(|member| member.record.clone())
    };
    volume.namespace.set_backend_record(&id, record.as_ref())?;
    volume.namespace.facts.note_draining(&id, !stop)?;
    volume.namespace.engine().persist()?;

    let detail = if stop { "drain stopped; the backend is in use again" } else { "" };
    record_event(volume, EventKind::BackendDraining, id.as_str(), detail);
    if wait && !stop {
        wait_until_empty(volume, &id, client_pid, progress)?;
        move_earlier_versions(volume, &id, progress)?;
        record_event(volume, EventKind::BackendDrained, id.as_str(), "");
    }

    let eta = match volume.replicator.pace() {
        Some((_rate, time_left)) if !stop => Some(time_left.as_secs()),
        _ => None,
    };
    let copies_left = match (stop, wait) {
        (true, _) => replica_count(volume, &id),
        (false, true) => 0,
        (false, false) => replicas_to_move(volume, &id)?,
    };
    Ok(DrainReport { draining: !stop, copies_left, eta_s: eta, id })
}

/// Describes the earlier versions that only one backend has, if there are any.
pub(super) fn describe_exclusive_versions(tally: VersionTally) -> Option<String> {
    if tally.versions == 0 {
        return None;
    }
    let versions = counted(tally.versions, "earlier version", "earlier versions");
    Some(format!("the only copy of {versions} in restore points ({})", ByteSize(tally.bytes)))
}

/// Copies the earlier versions of files, which only restore points need, off a backend that has no
/// replicas of current files left. Fails if the backend still has the only copy of some.
fn move_earlier_versions(volume: &Volume, id: &BackendId, progress: Progress<'_>) -> Result<()> {
    let work = || Evacuation::new(&volume.replicator).run(id, None);
    let left = with_ticks(work, || {
        let what = waiting_label(&format!("the data of restore points is being moved off {id}"));
        progress(ProgressReport { what, done: 0, total: None });
    })?;

    let Some(left) = describe_exclusive_versions(left?) else { return Ok(()) };
    let text = format!(
        "{id} still has {left}; the drain continues once it is reachable and another location has \
         room, and `cairn backend remove {id} --force` abandons them"
    );
    Err(Error::new(ErrorCode::Degraded, text))
}

fn replica_count(volume: &Volume, id: &BackendId) -> u64 {
    volume.namespace.stats().backends.get(id).map_or(0, |(copies, _)| *copies)
}

/// Returns the number of replicas on a draining backend that other locations do not make up for
/// yet. Those that are stale or on a dead disk are never released, so they stay on record.
fn replicas_to_move(volume: &Volume, id: &BackendId) -> Result<u64> {
    let dependents = volume.replicator.machine().dependents_of(id, None)?;
    Ok(dependents.contents)
}

/// Polls until no file depends on the backend. Fails if the drain stalls or the wait is interrupted.
fn wait_until_empty(
    volume: &Volume,
    id: &BackendId,
    client_pid: i32,
    progress: Progress<'_>,
) -> Result<()> {
    let total = replica_count(volume, id);
    let mut previous_count = total;
    let mut progressed_at = Instant::now();
    loop {
        volume.replicator.flush_batches();
        let counted_at = Instant::now();
        let left = replicas_to_move(volume, id)?;
        let pause = pause_after_count(counted_at.elapsed()).max(POLL_INTERVAL);
        if left == 0 {
            return Ok(());
        }

        let what = format!("copies moved off {id}{}", pace_suffix(volume.replicator.pace()));
        progress(ProgressReport { what, done: total.saturating_sub(left), total: Some(total) });
        if left != previous_count || !volume.replicator.is_idle() {
            previous_count = left;
            progressed_at = Instant::now();
        }

        Interruption::of_client(volume, client_pid).check("the wait")?;
        if progressed_at.elapsed() >= STALL_TIMEOUT || volume.shutdown.wait(pause) {
            let reason = stall_reason(volume, id)?;
            let text = format!(
                "{} still at {id}{reason}; the drain continues in the background, and `cairn \
                 backend drain {id} --stop` cancels it",
                counted(left, "copy is", "copies are")
            );
            return Err(Error::new(ErrorCode::Degraded, text));
        }
    }
}

/// Returns the first queue error of a pin on the backend, formatted as a message suffix.
fn stall_reason(volume: &Volume, id: &BackendId) -> Result<String> {
    for (root, row) in volume.namespace.queue_page(None, MAX_SEARCHED_QUEUE_ROWS)? {
        let record = volume.namespace.content(&root)?;
        let mut copies = record.iter().flat_map(|record| &record.copies);
        if !row.last_error.is_empty() && copies.any(|copy| copy.backend == *id) {
            return Ok(format!(" ({})", row.last_error));
        }
    }
    Ok(String::new())
}
