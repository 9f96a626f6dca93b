//! Waits until a pin has the replicas that its policy's consistency level requires.
//!
//! A *pin* is a file's content with the record of its replicas.
//!
//! The waiter uploads nothing itself. It moves the pin ahead of the backlog, and checks the pin's
//! record after each change and at a fixed interval. Once no further replica can arrive in time,
//! the policy decides whether the write is degraded or fails.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::deadline::{LevelDeadline, Patience};
use crate::metadata::{ContentRecord, TryRecord};
use crate::replication::backend::registry::WaitProgress;
use crate::replication::error::ReplicationError;
use crate::replication::machine::{
    Candidate, Decision, LONG_DELAY, LevelProgress, Locations, Requirement, is_aged,
};
use crate::replication::policy::{Policy, WriteResult};
use crate::replication::shared::Shared;
use crate::replication::voting::wait::{VoterWait, has_good_copy};
use crate::types::{BackendId, Cid};

/// Polling interval, needed because a backend going down does not wake waiters.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// After so many failures during a wait, the retries of an upload do not count as being under way.
const MAX_ATTEMPTS: u32 = 3;
/// After this time, a wait also ends the long batching delays.
const PROMPT_PATIENCE: Duration = Duration::from_secs(5);
/// While a cluster's voting stores lack the space for a content, a wait ends this long after its
/// last upload.
const SPACE_PATIENCE: Duration = Duration::from_secs(2);

/// A guard that moves a content ahead of the backlog for as long as a caller waits for it.
struct BlockedCaller<'s> {
    shared: &'s Shared,
    root: Cid,
}

impl<'s> BlockedCaller<'s> {
    fn new(shared: &'s Shared, root: Cid) -> Self {
        shared.machine.queues().lock().blocking().add_caller(root);
        Self { shared, root }
    }
}

impl Drop for BlockedCaller<'_> {
    fn drop(&mut self) {
        self.shared.machine.queues().lock().blocking().remove_caller(self.root);
    }
}

/// Waits until the content `root` meets the level of `policy`, as `measure` counts its replicas.
/// This implements [`crate::replication::Replicator::level`].
pub(crate) async fn wait(
    shared: Arc<Shared>,
    root: Cid,
    policy: Policy,
    patience: Patience,
    measure: fn(&ContentRecord, &Policy, &Locations) -> LevelProgress,
) -> Result<WriteResult, ReplicationError> {
    let mut voters = VoterWait::new(&shared.registry, &policy);
    voters.refuse_exclusion()?;
    let deadline = LevelDeadline::new(
        patience.adjusted_for(&shared.registry.voting),
        shared.options.level_deadline,
        &shared.clock,
    );
    let space_deadline =
        LevelDeadline::new(Patience::WhileUploading, SPACE_PATIENCE, &shared.clock);
    let mut lateness = Lateness { deadline, space_deadline, earlier_tries: None };

    // Subscribe before checking, so that no change is missed.
    let mut changes = shared.waiters.of(&root).watch();
    let mut polls = 1u32;
    let mut blocked = None;
    let start = Instant::now();
    let mut has_hurried_delayed_backends = false;
    loop {
        shared.registry.refuse_if_fenced()?;
        let record = shared.namespace.content(&root)?;
        let Some(mut record) = record.filter(|record| record.refs > 0) else {
            // The file was unlinked or replaced, so there is nothing to wait for.
            return Ok(WriteResult::TargetAchieved);
        };

        let has_aged_copy = discard_aged_copies(&shared, &mut record);

        let is_late = lateness.is_late(&shared, &root, &record)?;
        let needs_delayed_backends = {
            let locations = shared.registry.locations();
            let progress = measure(&record, &policy, &locations);
            let level = Requirement::from(&progress);
            let is_in_sync = voters.is_met(|id| has_good_copy(&record, id, &locations), is_late)?;
            if is_in_sync
                && let Some(result) = conclude(&shared, &policy, &progress, &locations, is_late)?
            {
                return Ok(result);
            }

            level.want > prompt_locations(&locations) || start.elapsed() >= PROMPT_PATIENCE
        };

        blocked.get_or_insert_with(|| BlockedCaller::new(&shared, root));
        let is_widened = needs_delayed_backends && !has_hurried_delayed_backends;
        has_hurried_delayed_backends |= needs_delayed_backends;
        // The upload is requested at the first poll. An audit is requested again at doubling
        // intervals.
        let is_retry_due = polls == 1 || (has_aged_copy && polls.is_power_of_two());
        if is_widened || is_retry_due {
            // Skip the backoff, because a caller is waiting. This also retries a failed audit.
            shared.machine.queues().lock().hurry_where_needed(&root, needs_delayed_backends);
            shared.ask_for(&[root]);
            shared.wake_workers();
        }
        polls += 1;
        changes.changed(POLL_INTERVAL).await;
    }
}

/// Removes from `record` the replicas that have not been verified for a long time, because they
/// count only after an audit. Returns whether there were any.
fn discard_aged_copies(shared: &Shared, record: &mut ContentRecord) -> bool {
    let max_age = shared.machine.options().dedup_proof;
    let now = shared.clock.now();
    let recorded_copies = record.copies.len();

    record.copies.retain(|copy| !is_aged(copy, max_age, now));
    record.copies.len() < recorded_copies
}

/// Returns the result of a wait that has made this `progress`, or `None` if it should continue.
///
/// # Errors
/// Fails if the level cannot be met and the policy fails degraded writes, or if the session is
/// fenced.
fn conclude(
    shared: &Shared,
    policy: &Policy,
    progress: &LevelProgress,
    locations: &Locations,
    is_late: bool,
) -> Result<Option<WriteResult>, ReplicationError> {
    let level = Requirement::from(progress);
    let is_on_backend = level.have > usize::from(!locations.is_local_cache());
    let wait = WaitProgress { is_on_backend, is_late: is_late && !level.is_met() };
    let waiter = shared.registry.waiter(policy, wait);

    let result = match waiter.decide(&[level]) {
        Decision::Wait => return Ok(None),
        Decision::Succeed if progress.held >= usize::from(policy.target) => {
            WriteResult::TargetAchieved
        }
        Decision::Succeed => WriteResult::QuorumAchieved,
        Decision::Degrade => {
            shared.registry.refuse_if_fenced()?;
            shared.note_unreplicated_acknowledgement()?;
            if is_on_backend { WriteResult::BelowQuorum } else { WriteResult::NoReplication }
        }
        Decision::Fail(level) => {
            shared.registry.refuse_if_fenced()?;
            return Err(failure(shared, level, locations));
        }
    };
    Ok(Some(result))
}

/// Counts the locations that take a copy without a long batching delay.
fn prompt_locations(locations: &Locations) -> usize {
    let is_prompt = |location: &&Candidate| {
        if location.id.is_local() {
            !locations.is_local_cache()
        } else {
            location.available && location.settings.gather.is_none_or(|delay| delay < LONG_DELAY)
        }
    };
    locations.all.iter().filter(is_prompt).count()
}

/// Decides when a wait must end, because no replica will come in time.
struct Lateness {
    deadline: LevelDeadline,
    space_deadline: LevelDeadline,
    /// The failures before the wait, as of its first check. An outage may have left many.
    earlier_tries: Option<Vec<TryRecord>>,
}

impl Lateness {
    /// Returns whether the pin was cancelled, the session cannot upload, or a deadline has expired.
    fn is_late(
        &mut self,
        shared: &Shared,
        root: &Cid,
        record: &ContentRecord,
    ) -> Result<bool, ReplicationError> {
        let row = shared.namespace.queue_row(root)?;
        let tries = row.as_ref().map_or(&[][..], |row| &row.tries);
        let earlier_tries = self.earlier_tries.get_or_insert_with(|| tries.to_vec());
        let attempts = |tries: &[TryRecord], id: &BackendId| {
            tries.iter().find(|tried| tried.backend == *id).map_or(0, |tried| tried.attempts)
        };
        let may_succeed = |id: &BackendId| {
            attempts(tries, id).saturating_sub(attempts(earlier_tries, id)) < MAX_ATTEMPTS
        };
        let is_uploading =
            || shared.machine.queues().lock().locations_with_task(root).any(may_succeed);
        let holds = |id: &BackendId| has_good_copy(record, id, &shared.registry.locations());
        let lacks_space = shared.voter_space.is_too_small_for(record.stored_bytes(), holds);

        Ok(row.as_ref().is_some_and(|row| shared.machine.is_cancelled(row))
            || shared.registry.write_refusal().is_some()
            || shared.is_stopped()
            || self.space_deadline.has_expired(|| !lacks_space || is_uploading())
            || self.deadline.has_expired(is_uploading))
    }
}

/// Returns the error for a `level` that was not reached.
fn failure(shared: &Shared, level: Requirement, locations: &Locations) -> ReplicationError {
    if shared.is_stopped() {
        return ReplicationError::ShuttingDown;
    }

    let reason = if level.is_attainable() {
        "the backends are too slow".to_owned()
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
