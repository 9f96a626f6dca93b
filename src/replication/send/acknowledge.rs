//! Waits until a pin has the replicas that its policy's consistency level requires.
//!
//! In a cluster, a write must also be on every store of the in-sync set, from which a failover may
//! load the volume.
//!
//! The waiter uploads nothing itself. It moves the pin ahead of the backlog, and checks the pin's
//! record after each change and at a fixed interval. It waits for as long as an upload that it needs
//! advances. Once no further replica can arrive, the policy decides whether the write fails, or
//! succeeds with fewer replicas.
//!
//! A backend may be configured to delay uploads, to batch them. A wait ends a long delay of that
//! kind only if the level needs such a backend, or if the wait has lasted some seconds.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::{ContentRecord, CopyRecord, CopyState, QueueRecord, VerifyMethod};

use super::deadline::{LevelDeadline, UploadState};
use super::upload_watch::UploadWatch;
use crate::backend::registry::WaitProgress;
use crate::error::ReplicationError;
use crate::machine::{Candidate, Decision, LONG_DELAY, LevelProgress, Locations, Requirement};
use crate::policy::{Policy, WriteResult};
use crate::shared::Shared;
use crate::voting::wait::{VoterWait, has_good_copy};

/// Polling interval, needed because a backend going down does not wake waiters.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A wait that has lasted this long also ends the backends' long batching delays.
const END_BATCHING_AFTER: Duration = Duration::from_secs(5);
/// While a cluster's voting stores (the nodes' own disks) lack the space for a content, a wait ends
/// this long after its last upload.
const NO_SPACE_TIMEOUT: Duration = Duration::from_secs(2);

/// A guard that moves a content ahead of the backlog for as long as a caller waits for it.
struct PriorityGuard<'s> {
    shared: &'s Shared,
    root: Cid,
}

impl<'s> PriorityGuard<'s> {
    fn new(shared: &'s Shared, root: Cid) -> Self {
        shared.machine.queues().lock().blocking().add_caller(root);
        Self { shared, root }
    }
}

impl Drop for PriorityGuard<'_> {
    fn drop(&mut self) {
        self.shared.machine.queues().lock().blocking().remove_caller(self.root);
    }
}

/// Why a caller waits for a content.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitReason {
    /// A program has just written or edited it.
    Write,
    /// It is part of a tree that is synced, and may not have changed for years.
    Sync,
}

/// Returns whether the aged replicas of a content count only after an audit. That protects a new
/// write which relies on them. An audit of every old file would download the whole volume.
fn relies_on_audit(
    shared: &Shared,
    root: &Cid,
    reason: WaitReason,
) -> Result<bool, ReplicationError> {
    let is_busy = || shared.machine.queues().lock().is_busy(root);
    Ok(reason == WaitReason::Write || shared.namespace.queue_row(root)?.is_some() || is_busy())
}

/// Waits until the content `root` meets the level of `policy`. This implements
/// [`crate::Replicator::level`].
pub(crate) async fn wait(
    shared: Arc<Shared>,
    root: Cid,
    policy: Policy,
    reason: WaitReason,
) -> Result<WriteResult, ReplicationError> {
    let measure = |record: &ContentRecord, policy: &Policy, locations: &Locations| match reason {
        WaitReason::Write => LevelProgress::of_write(record, policy, locations),
        WaitReason::Sync => LevelProgress::of(Some(record), policy, locations),
    };
    let relies_on_audit = relies_on_audit(&shared, &root, reason)?;
    let mut voters = VoterWait::new(&shared.registry, &policy);
    // Fail at once if the policy excludes a store of the in-sync set.
    voters.refuse_exclusion()?;
    let mut limits = WaitLimits {
        deadline: LevelDeadline::new(shared.options.level_deadline, &shared.clock),
        space_deadline: LevelDeadline::new(NO_SPACE_TIMEOUT, &shared.clock),
    };
    let mut watch = UploadWatch::new(&shared, root);

    // Subscribe before checking, so that no change is missed.
    let mut changes = shared.waiters.of(&root).watch();
    let mut polls = 1u32;
    let mut priority_guard = None;
    let start = Instant::now();
    let mut has_hurried_delayed_backends = false;
    loop {
        shared.registry.refuse_if_fenced()?;
        let record = shared.namespace.content(&root)?;
        let Some(mut record) = record.filter(|record| record.refs > 0) else {
            // The file was unlinked or replaced, so there is nothing to wait for.
            return Ok(WriteResult::TargetAchieved);
        };

        let has_aged_copy = relies_on_audit && discard_aged_copies(&shared, &root, &mut record);

        let row = shared.namespace.queue_row(&root)?;
        let tries = row.as_ref().map_or(&[][..], |row| &row.tries);
        let is_backoff_over;
        let needs_delayed_backends = {
            let locations = shared.registry.locations();
            let mut progress = measure(&record, &policy, &locations);
            let replicas_with = |added: &[&Candidate]| {
                measure(&with_copies(&record, added), &policy, &locations).have
            };
            let awaited_voters = shared.registry.voting.awaited_backends();
            let is_needed = |location: &Candidate| {
                let id = &location.id;
                let raises_level = progress.have < progress.want
                    && !policy.exclude.contains(id)
                    && replicas_with(&[location]) > progress.have;
                raises_level
                    || (awaited_voters.contains(id) && !has_good_copy(&record, id, &locations))
            };

            let uploads = watch.poll(&locations, is_needed, tries, record.stored_bytes());
            is_backoff_over = uploads.is_retry_due;
            if !uploads.running.is_empty() {
                // The upload itself may have left less free space than the whole content takes.
                progress.reachable = progress.reachable.max(replicas_with(&uploads.running));
            }

            let is_late = limits.is_late(&shared, &record, row.as_ref(), uploads.state);
            let level = Requirement::from(&progress);
            let is_in_sync = voters.is_met(|id| has_good_copy(&record, id, &locations), is_late)?;
            if is_in_sync
                && let Some(result) =
                    conclude(&shared, &record, &policy, &progress, &locations, is_late)?
            {
                return Ok(result);
            }

            level.want > count_undelayed_locations(&locations)
                || start.elapsed() >= END_BATCHING_AFTER
        };

        priority_guard.get_or_insert_with(|| PriorityGuard::new(&shared, root));
        let first_needs_delayed_backends = needs_delayed_backends && !has_hurried_delayed_backends;
        has_hurried_delayed_backends |= needs_delayed_backends;
        // The upload is requested at the first poll. An audit is requested again at doubling
        // intervals.
        let is_retry_due =
            polls == 1 || is_backoff_over || (has_aged_copy && polls.is_power_of_two());
        if first_needs_delayed_backends || is_retry_due {
            // Skip the backoff, because a caller is waiting. This also retries a failed audit.
            shared.machine.queues().lock().hurry_where_needed(&root, needs_delayed_backends);
            shared.submit_and_audit(&[root]);
            shared.wake_workers();
        }
        polls += 1;
        changes.changed(POLL_INTERVAL).await;
    }
}

/// Implements [`crate::Replicator::level_of_all`]. Pins with the same holders have the same result,
/// so one stands for each row of the coverage table.
pub(crate) fn common_result(shared: &Shared, policy: &Policy) -> Option<WriteResult> {
    // A queued pin may need an audit, and voters have a rule of their own.
    if shared.namespace.stats().queued > 0 || shared.registry.voting.is_enforced() {
        return None;
    }

    let coverage = shared.namespace.holdings.coverage();
    let locations = shared.registry.locations();
    let mut results = Vec::new();
    for holders in coverage.holders() {
        let trusted = holders.copies.iter().filter(|holder| holder.trusted);
        let trusted: Vec<_> = trusted.filter_map(|holder| locations.get(&holder.id)).collect();
        let record = with_copies(&holders.blank_record(), &trusted);

        for policy in [policy, &shared.machine.policy_of(&record)] {
            let progress = LevelProgress::of(Some(&record), policy, &locations);
            if !Requirement::from(&progress).is_met() {
                return None;
            }
            results.push(result_at_level(&record, policy, &locations));
        }
    }

    results.dedup();
    results.pop().filter(|_| results.is_empty())
}

/// Returns the result of a wait for a content that has met its level.
fn result_at_level(record: &ContentRecord, policy: &Policy, locations: &Locations) -> WriteResult {
    if has_target_in_reach(record, policy, locations) {
        WriteResult::TargetAchieved
    } else {
        WriteResult::QuorumAchieved
    }
}

/// Removes from `record` the replicas that have not been verified for a long time, because they
/// count only after an audit. Returns whether there were any.
fn discard_aged_copies(shared: &Shared, root: &Cid, record: &mut ContentRecord) -> bool {
    let recorded_copies = record.copies.len();
    record.copies.retain(|copy| !shared.machine.needs_audit(root, copy));
    record.copies.len() < recorded_copies
}

/// Returns `record` as it will be once each of `locations` has a good replica.
fn with_copies(record: &ContentRecord, locations: &[&Candidate]) -> ContentRecord {
    let mut record = record.clone();
    record.copies.extend(locations.iter().map(|location| CopyRecord {
        backend: location.id.clone(),
        state: CopyState::Verified,
        at: location.trusted_since,
        method: VerifyMethod::Written,
    }));
    record
}

/// Returns the result of a wait that has made this `progress`, or `None` if it should continue.
///
/// # Errors
/// Fails if the level cannot be met and the policy fails degraded writes, or if the session is
/// fenced.
fn conclude(
    shared: &Shared,
    record: &ContentRecord,
    policy: &Policy,
    progress: &LevelProgress,
    locations: &Locations,
    is_late: bool,
) -> Result<Option<WriteResult>, ReplicationError> {
    let level = Requirement::from(progress);
    // The local store counts as one replica, unless it is a cache.
    let local_replicas = usize::from(!locations.is_local_cache());
    let is_on_backend = level.have > local_replicas;
    let wait = WaitProgress { is_on_backend, is_late: is_late && !level.is_met() };
    let waiter = shared.registry.waiter(policy, wait);

    let result = match waiter.decide(&[level]) {
        Decision::Wait => return Ok(None),
        Decision::Succeed => result_at_level(record, policy, locations),
        Decision::Degrade => {
            shared.registry.refuse_if_fenced()?;
            shared.note_unreplicated_acknowledgement()?;
            if is_on_backend { WriteResult::BelowQuorum } else { WriteResult::NoReplication }
        }
        Decision::Fail(level) => {
            shared.registry.refuse_if_fenced()?;
            return Err(level_error(shared, level, locations));
        }
    };
    Ok(Some(result))
}

/// Returns whether the reachable replicas meet the target. During its grace period, a replica on an
/// unreachable backend still counts towards the level, but nothing shows that it exists.
fn has_target_in_reach(record: &ContentRecord, policy: &Policy, locations: &Locations) -> bool {
    let is_reachable = |copy: &&CopyRecord| {
        copy.backend.is_local()
            || locations.get(&copy.backend).is_some_and(|backend| backend.readable)
    };
    let reachable: Vec<CopyRecord> = record.copies.iter().filter(is_reachable).cloned().collect();
    locations.held(&reachable, policy.distinct).len() >= usize::from(policy.target)
}

/// Counts the locations that take a copy without a long batching delay.
fn count_undelayed_locations(locations: &Locations) -> usize {
    let is_undelayed = |location: &&Candidate| {
        if location.id.is_local() {
            !locations.is_local_cache()
        } else {
            location.available && location.settings.gather.is_none_or(|delay| delay < LONG_DELAY)
        }
    };
    locations.all.iter().filter(is_undelayed).count()
}

/// Decides when a wait must end, because no replica will come in time.
struct WaitLimits {
    /// The configured time that the wait lasts without progress.
    deadline: LevelDeadline,
    /// The shorter timeout that runs only while a cluster's voting stores lack space.
    space_deadline: LevelDeadline,
}

impl WaitLimits {
    /// Returns whether the pin was cancelled, the session cannot upload, or a deadline has expired.
    fn is_late(
        &mut self,
        shared: &Shared,
        record: &ContentRecord,
        row: Option<&QueueRecord>,
        uploads: UploadState,
    ) -> bool {
        let locations = shared.registry.locations();
        let holds = |id: &BackendId| has_good_copy(record, id, &locations);
        let lacks_space = shared.voter_space.is_too_small_for(record.stored_bytes(), holds);
        let uploads_without_space = if lacks_space { uploads } else { UploadState::Advancing };

        row.is_some_and(|row| shared.machine.is_cancelled(row))
            || shared.registry.write_refusal().is_some()
            || shared.is_stopped()
            || self.space_deadline.has_expired(uploads_without_space)
            || self.deadline.has_expired(uploads)
    }
}

/// Returns the error for a `level` that was not reached.
fn level_error(shared: &Shared, level: Requirement, locations: &Locations) -> ReplicationError {
    if shared.is_stopped() {
        return ReplicationError::ShuttingDown;
    }

    let reason = if level.is_attainable() {
        "the uploads have stalled or keep failing".to_owned()
    } else {
        let causes = describe_unavailable(shared, locations);
        format!("too few backends in distinct failure domains are reachable ({causes})")
    };
    ReplicationError::BelowLevel { have: level.have, want: level.want, reason }
}

/// Describes why each location cannot provide another replica.
fn describe_unavailable(shared: &Shared, locations: &Locations) -> String {
    let domain = locations.domain_of(&BackendId::local());
    let mut reasons =
        vec![format!("local: {}", domain.unwrap_or("a cache, not counted as a copy"))];
    for status in shared.registry.statuses() {
        reasons.push(match status.last_error.as_str() {
            _ if locations.get(&status.id).is_some_and(|location| location.paused) => {
                format!("{}: paused (`cairn queue resume`)", status.id)
            }
            "" => format!("{}: {}", status.id, status.domain),
            error => format!("{}: {error}", status.id),
        });
    }

    reasons.join("; ")
}
