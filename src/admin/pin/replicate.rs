//! `cairn pin replicate`: retries replication, and optionally waits for the target replica count.
//!
//! The unit of work is the pin.

use cairnfs_base::types::error::{Error, ErrorCode, Result};
use cairnfs_base::types::{Cid, counted};
use cairnfs_metadata::{ContentRecord, CopyRecord};
use cairnfs_replication::CopyStatus;
use cairnfs_replication::machine::copy_count;
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::handler::Progress;
use cairnfs_volume::protocol::operations::pins::{PinsReplicated, ReplicatePins, What};

use super::batch::{Failures, MAX_IN_FLIGHT, Meter, must_wait, sleep_unless_closing};
use super::replicate_to::replicate_to;
use super::select::each_pin;
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[register::<ReplicatePins>()];

impl Operation for ReplicatePins {
    fn run(self, Context { volume, client, progress, .. }: Context<'_>) -> Result<PinsReplicated> {
        let wait = must_wait(volume, self.wait);
        match self.to {
            Some(to) => replicate_to(volume, client, &self.of, &to, wait, progress),
            None => replicate(volume, client, &self.of, wait, progress),
        }
    }
}

/// A pin whose replication was requested.
struct RequestedPin {
    /// The path or CID that names the pin in messages.
    label: String,
    root: Cid,
    size: u64,
}

/// Retries pins a page at a time, and counts how they end.
struct Replication<'v> {
    volume: &'v Volume,
    /// The pid of the requesting process, whose exit ends the wait.
    client: i32,
    wait: bool,
    meter: Meter,
    /// Number of pins that have reached their target.
    complete: u64,
    failures: Failures,
}

impl Replication<'_> {
    /// Retries the pins of `page` and empties it. With `wait`, returns once all have ended.
    fn run_page(&mut self, page: &mut Vec<RequestedPin>, progress: Progress<'_>) -> Result<()> {
        let roots: Vec<Cid> = page.iter().map(|pin| pin.root).collect();
        self.volume.replicator.retry(&roots)?;
        while !page.is_empty() {
            for pin in std::mem::take(page) {
                if !self.wait {
                    self.meter.skip(pin.size);
                    continue;
                }
                match target_state(self.volume, &pin.root)? {
                    TargetState::InProgress => page.push(pin),
                    TargetState::Reached => {
                        self.meter.finish(pin.size);
                        self.complete += 1;
                    }
                    TargetState::Blocked(cause) => {
                        self.meter.finish(pin.size);
                        self.failures.add(&pin.label, &cause);
                    }
                }
            }

            progress(self.meter.report());
            if !page.is_empty() {
                sleep_unless_closing(self.volume, self.client)?;
            }
        }

        Ok(())
    }
}

/// Retries the selected pins. With `wait`, fails if any of them cannot reach its target.
fn replicate(
    volume: &Volume,
    client: i32,
    selectors: &[What],
    wait: bool,
    progress: Progress<'_>,
) -> Result<PinsReplicated> {
    let meter = Meter::start(volume, selectors, "files replicated".into())?;
    let mut replication =
        Replication { volume, client, wait, meter, complete: 0, failures: Failures::default() };
    let mut contents = 0u64;
    let mut page = Vec::new();
    let files = each_pin(volume, selectors, &mut |label, root, record| {
        contents += 1;
        page.push(RequestedPin { label: label.to_owned(), root, size: record.size });
        if page.len() < MAX_IN_FLIGHT { Ok(()) } else { replication.run_page(&mut page, progress) }
    })?;

    replication.run_page(&mut page, progress)?;
    if replication.failures.count > 0 {
        let text = format!(
            "{} fewer copies than the target: {}. Add or reconnect a backend, or lower the target",
            counted(replication.failures.count, "file has", "files have"),
            replication.failures.text()
        );
        return Err(Error::new(ErrorCode::Degraded, text));
    }

    Ok(PinsReplicated {
        contents,
        files,
        complete: wait.then_some(replication.complete),
        to: None,
        there_before: None,
    })
}

/// The state of a pin relative to its target replica count.
enum TargetState {
    /// It has the replicas, or needs none any more.
    Reached,
    InProgress,
    /// It cannot get more replicas now, for this reason.
    Blocked(String),
}

/// Returns whether the pin `root` has reached its target, or still can.
fn target_state(volume: &Volume, root: &Cid) -> Result<TargetState> {
    let Some(record) = volume.namespace.content(root)? else {
        return Ok(TargetState::Reached);
    };
    if record.refs == 0 {
        return Ok(TargetState::Reached);
    }

    let shortfall =
        unreachable_shortfall(volume, &record).or_else(|| off_machine_shortfall(volume, &record));
    let pins = volume.replicator.show_pins(&[(*root, record)])?;
    let Some(pin) = pins.into_iter().next() else { return Ok(TargetState::Reached) };
    let is_uploading = pin.copies.iter().any(|copy| {
        matches!(copy.state, CopyStatus::Wanted | CopyStatus::Queued | CopyStatus::Sending)
    });
    // A pin at its target may still be owed a copy, as on a backend that gets every file.
    let is_below_target = pin.have < pin.target;
    let lacks_copies = is_below_target || shortfall.is_some();
    if is_uploading || (lacks_copies && volume.replicator.machine().is_busy(root)) {
        return Ok(TargetState::InProgress);
    }

    let blocked = pin.copies.iter().find(|copy| copy.state == CopyStatus::Blocked);
    if !is_below_target && blocked.is_none() {
        return Ok(shortfall.map_or(TargetState::Reached, TargetState::Blocked));
    }

    let mut causes = blocked.map(|copy| copy.reason.clone()).into_iter().chain([pin.missing]);
    let cause = causes.find(|cause| !cause.is_empty());
    Ok(TargetState::Blocked(cause.unwrap_or_else(|| copy_count(pin.have, pin.target))))
}

/// Describes a pin that needs a copy off this machine, and has none.
fn off_machine_shortfall(volume: &Volume, record: &ContentRecord) -> Option<String> {
    let machine = volume.replicator.machine();
    let locations = machine.locations();
    let mut holders = record.good_copies().filter_map(|copy| locations.number(&copy.backend));
    let lacks_copy = locations.places_off_machine(record, &machine.policy_of(record))
        && !holders.any(|index| locations.is_off_machine(index));
    lacks_copy.then(|| "no copy is off this machine".to_owned())
}

/// Describes a pin that has its target only with replicas on unreachable backends. The planner
/// counts those during the grace period, but nobody knows whether they still exist. A removable
/// disk that is unplugged is not in doubt.
fn unreachable_shortfall(volume: &Volume, record: &ContentRecord) -> Option<String> {
    let machine = volume.replicator.machine();
    let locations = machine.locations();
    let policy = machine.policy_of(record);
    let is_unreachable = |copy: &CopyRecord| {
        locations.get(&copy.backend).is_some_and(|location| !location.readable)
            && !volume.registry.is_unplugged(&copy.backend)
    };
    let (unreachable, reachable): (Vec<_>, Vec<_>) =
        record.good_copies().cloned().partition(is_unreachable);

    let have = locations.held(&reachable, policy.distinct).len();
    let target = usize::from(policy.target);
    let id = &unreachable.first().filter(|_| have < target)?.backend;
    Some(format!("{}; {id}: unreachable", copy_count(have, target)))
}
