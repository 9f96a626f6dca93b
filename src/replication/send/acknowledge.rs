//! Waits until a pin has the replicas that its policy's consistency level requires.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::replication::error::ReplicationError;
use crate::replication::machine::{LevelProgress, Places, is_aged};
use crate::replication::policy::{OnDegraded, Policy, WriteResult};
use crate::replication::shared::Shared;
use crate::types::{BackendId, Cid};

/// Polling interval, needed because a backend going down does not wake waiters.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// See [`crate::replication::Replicator::level`].
pub(crate) async fn wait(
    shared: Arc<Shared>,
    root: Cid,
    policy: Policy,
) -> Result<WriteResult, ReplicationError> {
    let start = Instant::now();
    // Subscribe before checking, so that no change is missed.
    let mut changes = shared.waiters.of(&root).watch();
    let mut polls = 1u32;
    loop {
        shared.registry.refuse_if_fenced()?;
        let record = shared.namespace.content(&root)?;
        let Some(mut record) = record.filter(|record| record.refs > 0) else {
            // The file was unlinked or replaced, so there is nothing to wait for.
            return Ok(WriteResult::TargetAchieved);
        };
        // A replica that has not been verified for a long time counts only after an audit.
        let (age, now) = (shared.machine.options().dedup_proof, shared.clock.now());
        let all = record.copies.len();
        record.copies.retain(|copy| !is_aged(copy, age, now));
        let aged = record.copies.len() < all;
        {
            let places = shared.registry.places();
            let LevelProgress { have, want, held, reachable, .. } =
                LevelProgress::of(Some(&record), &policy, &places);
            if have >= want {
                return Ok(if held >= usize::from(policy.target) {
                    WriteResult::TargetAchieved
                } else {
                    WriteResult::QuorumAchieved
                });
            }
            let no_place =
                reachable < want && (have >= reachable || policy.on_degraded == OnDegraded::Fail);
            let row = shared.namespace.queue_row(&root)?;
            let cancelled = row.is_some_and(|row| shared.machine.is_cancelled(&row));
            let never = cancelled || shared.registry.write_refusal().is_some();
            let late = never || start.elapsed() >= shared.options.level_deadline;
            if no_place || late || shared.is_stopped() {
                shared.registry.refuse_if_fenced()?;
                return degraded(&shared, &policy, (have, want), (no_place, &places));
            }
        }
        if polls.is_power_of_two() && (aged || polls == 1) {
            // Skip the backoff, because a caller is waiting. This also retries a failed audit.
            shared.machine.lanes().lock().hurry(&root);
            shared.ask_for(&[root]);
            shared.wake_workers();
        }
        polls += 1;
        changes.changed(POLL_INTERVAL).await;
    }
}

fn degraded(
    shared: &Shared,
    policy: &Policy,
    (have, want): (usize, usize),
    (no_place, places): (bool, &Places),
) -> Result<WriteResult, ReplicationError> {
    let is_on_backend = have > usize::from(!places.is_local_cache());
    if shared.registry.accepts_degraded(policy.on_degraded, is_on_backend) {
        return Ok(if is_on_backend {
            WriteResult::BelowQuorum
        } else {
            WriteResult::NoReplication
        });
    }
    if shared.is_stopped() {
        return Err(ReplicationError::ShuttingDown);
    }
    let reason = if no_place {
        let why = describe_unavailable(shared, places);
        format!("too few backends in distinct failure domains are reachable ({why})")
    } else {
        "the backends are too slow".to_owned()
    };
    Err(ReplicationError::BelowLevel { have, want, reason })
}

/// Describes why each location cannot provide another replica.
fn describe_unavailable(shared: &Shared, places: &Places) -> String {
    let domain = places.domain_of(&BackendId::local());
    let mut reasons =
        vec![format!("local: {}", domain.unwrap_or("a cache, not counted as a copy"))];
    for status in shared.registry.statuses() {
        reasons.push(match status.last_error.as_str() {
            _ if places.get(&status.id).is_some_and(|place| place.paused) => {
                format!("{}: paused (`cairn queue resume`)", status.id)
            }
            "" => format!("{}: {}", status.id, status.domain),
            error => format!("{}: {error}", status.id),
        });
    }
    reasons.join("; ")
}
