//! The part of an acknowledgement that waits for the in-sync set.
//!
//! A failover may load from any member of the set, so a write must be on all of them before it is
//! acknowledged. This comes on top of the policy's level. The policy's `on_degraded` setting can
//! relax the level, but not this requirement.

use std::time::{Duration, Instant};

use cairnfs_base::types::BackendId;
use cairnfs_metadata::ContentRecord;
use uuid::Uuid;

use crate::backend::registry::Registry;
use crate::error::{ReplicationError, Result};
use crate::machine::{Locations, Standing};
use crate::policy::{Level, Policy};

/// The least time that a *straggler* gets before it is dropped from the set. A straggler is a store
/// that lacks a write which a majority already has.
const MIN_STRAGGLER_GRACE: Duration = Duration::from_secs(5);
/// The time for which a write waits while too few stores are in sync.
const NO_MAJORITY_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns whether `record` lists a replica on backend `id` that currently counts as good.
pub(crate) fn has_good_copy(record: &ContentRecord, id: &BackendId, locations: &Locations) -> bool {
    let mut copies = record.copies.iter().filter(|copy| copy.backend == *id);
    copies.any(|copy| matches!(locations.standing(copy), Some((_, Standing::Good))))
}

/// Returns when the stores that still lack a write are dropped. The uploads may share the leader's
/// link unevenly, so the other stores get as much time again as the majority has taken.
fn straggler_deadline(started: Instant, majority_reached_at: Instant) -> Instant {
    majority_reached_at + MIN_STRAGGLER_GRACE.max(majority_reached_at - started)
}

/// One acknowledgement's wait for the in-sync set.
pub(crate) struct VoterWait<'w> {
    registry: &'w Registry,
    policy: &'w Policy,
    started: Instant,
    /// When a majority of the voters was first seen to have the write.
    majority_reached_at: Option<Instant>,
    /// When too few stores began to be in sync, if that is still so.
    blocked_since: Option<Instant>,
}

impl<'w> VoterWait<'w> {
    pub fn new(registry: &'w Registry, policy: &'w Policy) -> Self {
        Self {
            registry,
            policy,
            started: registry.voting.now(),
            majority_reached_at: None,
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

    /// Returns whether every awaited store has the write. `holds` returns whether a backend has it,
    /// and `is_late` is whether the caller's deadline has passed. If a store lacks the write, this
    /// fails when `is_late` is set, or when too few stores have been usable for
    /// [`NO_MAJORITY_TIMEOUT`].
    pub fn is_met(&mut self, holds: impl Fn(&BackendId) -> bool, is_late: bool) -> Result<bool> {
        if self.policy.level == Level::LocalDurability {
            return Ok(true);
        }

        let voting = &self.registry.voting;
        let Some(roster) = voting.roster() else { return Ok(true) };

        // A backend whose store has been wiped and replaced does not count.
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
            let majority_reached_at = *self.majority_reached_at.get_or_insert(now);
            if now >= straggler_deadline(self.started, majority_reached_at) {
                let lacking = roster.awaited().filter(|(store, id)| !holds(store, id));
                let stragglers: Vec<_> = lacking.map(|(store, _)| (*store, now)).collect();
                voting.stragglers.lock().extend(stragglers);
            }
        }

        // The leader reports an obstacle while the members that accept writes are no majority.
        let obstacle = voting.obstacle();
        self.blocked_since =
            if obstacle.is_some() { self.blocked_since.or(Some(now)) } else { None };
        if is_late || self.blocked_since.is_some_and(|since| now >= since + NO_MAJORITY_TIMEOUT) {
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
    use cairnfs_base::runtime::{Clock, PausedClock};

    use super::*;

    #[test]
    fn stragglers_get_as_long_as_the_majority_took() {
        let started = PausedClock::default().instant();
        let after = |seconds: u64| started + Duration::from_secs(seconds);

        assert_eq!(straggler_deadline(started, after(1)), after(6));
        assert_eq!(straggler_deadline(started, after(100)), after(200));
    }
}
