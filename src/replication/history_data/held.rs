//! Replicates the earlier versions of files in held restore points, as their policies require.
//!
//! The replication queue covers only the contents whose reference count is above zero, and a hold
//! does not always increment that count. The automatic hold after a mass change never does, because
//! that would download everything that was deleted and count it in the status. A user's hold does
//! not for a version that only a cache has. This module uploads the versions that the queue
//! therefore leaves out.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use cairnfs_base::runtime::Worker;
use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::{ContentRecord, MetadataError, Need};

use super::rounds::{Round, copy_in_rounds};
use super::upload::upload;
use crate::error::{ReplicationError, Result};
use crate::machine::{DomainSet, Locations, Wanted, choose};
use crate::replicator::Replicator;
use crate::shared::Shared;

/// The longest time between two passes while a point is held.
const MAX_PASS_INTERVAL: Duration = Duration::from_hours(1);

/// The inputs of a pass. A change calls for another pass.
#[derive(Default, PartialEq, Eq)]
struct PassInputs {
    /// The numbers of the held restore points.
    held_points: Vec<u64>,
    /// The backends that take uploads.
    backends: Vec<BackendId>,
}

/// Uploads the versions in held points, in background passes that run one at a time.
pub struct HeldCopies {
    shared: Arc<Shared>,
    last_inputs: PassInputs,
    last_start: Instant,
    /// The thread of the latest pass, which may have finished.
    pass: Option<JoinHandle<()>>,
}

impl HeldCopies {
    pub fn new(replicator: &Replicator) -> Self {
        Self {
            shared: Arc::clone(&replicator.shared),
            last_inputs: PassInputs::default(),
            last_start: Instant::now(),
            pass: None,
        }
    }

    /// Starts a pass if the held points or the backends have changed and the replication queue is
    /// empty. Otherwise, one starts after [`MAX_PASS_INTERVAL`].
    pub fn step(&mut self) -> std::io::Result<()> {
        let shared = &self.shared;
        let points = shared.namespace.points.list();
        let now_s = points.clock.seconds();
        let held = points.all.iter().filter(|point| point.is_held(now_s));
        let held: Vec<u64> = held.map(|point| point.number).collect();
        let is_running = self.pass.as_ref().is_some_and(|pass| !pass.is_finished());
        let is_writer = shared.registry.write_refusal().is_none() && !shared.registry.is_passive();
        if held.is_empty() || is_running || !is_writer {
            return Ok(());
        }

        let locations = shared.registry.locations();
        let backends =
            locations.all.iter().filter(|location| !location.id.is_local() && location.takes(0));
        let inputs = PassInputs {
            held_points: held,
            backends: backends.map(|location| location.id.clone()).collect(),
        };
        let has_new_inputs = inputs != self.last_inputs && shared.namespace.stats().queued == 0;
        if !has_new_inputs && self.last_start.elapsed() < MAX_PASS_INTERVAL {
            return Ok(());
        }

        let shared = Arc::clone(shared);
        let work = move || match run_pass(&shared) {
            Ok(()) | Err(ReplicationError::ShuttingDown) => {}
            Err(error) => tracing::warn!(%error, "cannot replicate a held restore point"),
        };
        self.pass = Some(Worker::new("cairn-held").spawn(work)?);
        self.last_inputs = inputs;
        self.last_start = Instant::now();
        Ok(())
    }
}

fn run_pass(shared: &Shared) -> Result<()> {
    copy_in_rounds(|| plan(shared), |destination, roots| upload(shared, destination, roots))
}

/// Chooses the next copies to make of the held versions that no file refers to.
fn plan(shared: &Shared) -> Result<Round, MetadataError> {
    let locations = shared.registry.locations();
    let is_readable = |id: &BackendId| locations.get(id).is_some_and(|location| location.readable);
    let mut round = Round::default();

    shared.namespace.needed.each_in_points(&mut |root, needs| {
        if round.is_full() || !needs.contains(&Need::Held) {
            return Ok(());
        }
        let Some(record) = shared.namespace.content(root)?.filter(|record| record.refs == 0) else {
            return Ok(());
        };

        // A cache has no replica records. If its index cannot be read, the upload reports that.
        let is_cached = || shared.fetcher.is_here(root).unwrap_or(true);
        let has_source = || record.good_copies().any(|copy| is_readable(&copy.backend));
        let destinations = choose_destinations(shared, &locations, root, &record);
        if !destinations.is_empty() && (has_source() || is_cached()) {
            for index in destinations {
                round.add(&locations.all[index].id, root);
            }
        }
        Ok::<(), MetadataError>(())
    })?;
    Ok(round)
}

/// Returns the indexes of the backends that would get a copy if a file referred to the content.
fn choose_destinations(
    shared: &Shared,
    locations: &Locations,
    root: &Cid,
    record: &ContentRecord,
) -> BTreeSet<usize> {
    let policy = shared.machine.policy_of(record);
    let bytes = record.stored_bytes();
    let holders =
        locations.lasting_holders(record).filter_map(|location| locations.number(&location.id));
    let holders: Vec<usize> = holders.collect();

    let lacks_copy = |index: &usize| {
        let location = &locations.all[*index];
        !holders.contains(index)
            && location.takes(bytes)
            && locations.gets_every_file(&location.id, &policy)
    };
    // Backends that get every file come first, regardless of the policy's number of copies.
    let backends = (0..locations.all.len()).filter(|index| !locations.all[*index].id.is_local());
    let mut chosen: BTreeSet<usize> = backends.filter(lacks_copy).collect();

    let mut covered = DomainSet::default();
    for index in holders.iter().chain(&chosen).copied().chain(locations.local_replica()) {
        covered.insert(locations.domain(index, policy.distinct));
    }

    // Add backends until the copies are in as many failure domains as the policy's target.
    let wanted = Wanted {
        root,
        bytes,
        policy: &policy,
        copies: usize::from(policy.target),
        tier: None,
        successor: None,
        untimely: &[],
    };
    chosen.extend(choose(&wanted, &covered, &[], locations).selected);
    chosen
}
