//! The part of an acknowledgement that waits for the in-sync set.
//!
//! The *in-sync set* is the stores of a cluster that have every acknowledged write. A failover may
//! load from any member of the set, so a write must be on all of them before it is acknowledged.
//! Unlike the policy's level, this requirement is not relaxed by `on_degraded`.

use std::time::{Duration, Instant};

use uuid::Uuid;

use crate::metadata::ContentRecord;
use crate::replication::backend::registry::Registry;
use crate::replication::error::{ReplicationError, Result};
use crate::replication::machine::{Locations, Standing};
use crate::replication::policy::{Level, Policy};
use crate::types::BackendId;

/// The least time for which a store that responds may lack a write that a majority has.
const STRAGGLER_PATIENCE: Duration = Duration::from_secs(5);
/// The time for which a write waits while too few stores are in sync.
const OBSTACLE_PATIENCE: Duration = Duration::from_secs(15);

/// Returns whether `record` lists a replica on backend `id` that currently counts as good.
pub(crate) fn has_good_copy(record: &ContentRecord, id: &BackendId, locations: &Locations) -> bool {
    let mut copies = record.copies.iter().filter(|copy| copy.backend == *id);
    copies.any(|copy| matches!(locations.standing(copy), Some((_, Standing::Good))))
}

/// Returns when the stores that still lack a write are dropped. The uploads may share the leader's
/// link unevenly, so the other stores get as much time again as the majority has taken.
fn straggler_deadline(started: Instant, on_majority: Instant) -> Instant {
    on_majority + STRAGGLER_PATIENCE.max(on_majority - started)
}

/// One acknowledgement's wait for the in-sync set.
pub(crate) struct VoterWait<'w> {
    registry: &'w Registry,
    policy: &'w Policy,
    started: Instant,
    /// When a majority of the voters was first seen to have the write.
    on_majority: Option<Instant>,
    /// When too few stores began to be in sync, if that is still so.
    blocked_since: Option<Instant>,
}

impl<'w> VoterWait<'w> {
    pub fn new(registry: &'w Registry, policy: &'w Policy) -> Self {
        Self {
            registry,
            policy,
            started: registry.voting.now(),
            on_majority: None,
            blocked_since: None,
        }
    }

    /// Fails if the policy excludes a member of the in-sync set, which could then never get the
    /// write.
    pub fn refuse_exclusion(&self) -> Result<()> {
        if self.policy.level == Level::LocalDurability {
            return Ok(());
        }

        let members = self.registry.voting.in_sync();
        let Some(id) = members.values().find(|id| self.policy.exclude.contains(id)) else {
            return Ok(());
        };
        let reason =
            format!("the file's policy excludes \"{id}\", but a voting store must hold every file");
        Err(ReplicationError::BelowLevel { have: 0, want: members.len(), reason })
    }

    /// Returns whether every awaited store `holds` the write. Fails if they will not in time.
    pub fn is_met(&mut self, holds: impl Fn(&BackendId) -> bool, is_late: bool) -> Result<bool> {
        if self.policy.level == Level::LocalDurability {
            return Ok(true);
        }

        let voting = &self.registry.voting;
        let Some(roster) = voting.roster() else { return Ok(true) };

        let holds = |store: &Uuid, id: &BackendId| {
            holds(id) && self.registry.get(id).is_some_and(|backend| backend.id() == Some(*store))
        };
        if roster.may_acknowledge(holds) {
            return Ok(true);
        }

        let have = roster.in_sync.iter().filter(|(store, id)| holds(store, id)).count();
        let now = voting.now();
        if have >= roster.set.majority() {
            // A majority has the write. Report the stores that take much longer, so that the leader
            // drops them from the set and the write can succeed.
            let on_majority = *self.on_majority.get_or_insert(now);
            if now >= straggler_deadline(self.started, on_majority) {
                let lacking = roster.awaited().filter(|(store, id)| !holds(store, id));
                let stragglers: Vec<_> = lacking.map(|(store, _)| (*store, now)).collect();
                voting.stragglers.lock().extend(stragglers);
            }
        }

        let obstacle = voting.obstacle();
        self.blocked_since =
            if obstacle.is_some() { self.blocked_since.or(Some(now)) } else { None };
        if is_late || self.blocked_since.is_some_and(|since| now >= since + OBSTACLE_PATIENCE) {
            let reason =
                obstacle.unwrap_or_else(|| "the in-sync stores have not all stored it".to_owned());
            return Err(ReplicationError::BelowLevel {
                have,
                want: roster.awaited().count(),
                reason,
            });
        }

        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::{Clock, PausedClock};

    #[test]
    fn stragglers_get_as_long_as_the_majority_took() {
        let started = PausedClock::new().instant();
        let after = |seconds: u64| started + Duration::from_secs(seconds);

        assert_eq!(straggler_deadline(started, after(1)), after(6));
        assert_eq!(straggler_deadline(started, after(100)), after(200));
    }
}
