//! The part of an acknowledgement that waits for the in-sync set, whatever `on_degraded` says.

use std::time::{Duration, Instant};

use uuid::Uuid;

use crate::metadata::ContentRecord;
use crate::replication::backend::registry::Registry;
use crate::replication::error::{ReplicationError, Result};
use crate::replication::machine::{Places, Standing};
use crate::replication::policy::{Level, Policy};
use crate::types::BackendId;

/// A store that responds is dropped if it lacks a write this long after a majority has it.
const STRAGGLER_PATIENCE: Duration = Duration::from_secs(5);
/// How long a write waits while too few stores are in sync.
const OBSTACLE_PATIENCE: Duration = Duration::from_secs(15);

pub(crate) fn has_good_copy(record: &ContentRecord, id: &BackendId, places: &Places) -> bool {
    let mut copies = record.copies.iter().filter(|copy| copy.backend == *id);
    copies.any(|copy| matches!(places.standing(copy), Some((_, Standing::Good))))
}

pub(crate) struct VoterWait<'w> {
    registry: &'w Registry,
    policy: &'w Policy,
    /// Since when a majority has the write.
    on_majority: Option<Instant>,
    /// Since when too few stores are in sync.
    blocked: Option<Instant>,
}

impl<'w> VoterWait<'w> {
    pub fn new(registry: &'w Registry, policy: &'w Policy) -> Self {
        Self { registry, policy, on_majority: None, blocked: None }
    }

    /// Fails if the policy keeps file data off a member.
    pub fn refuse_exclusion(&self) -> Result<()> {
        let members = self.registry.voting.in_sync();
        let excluded = members.values().find(|id| self.policy.exclude.contains(id));
        excluded.filter(|_| self.policy.level != Level::LocalDurability).map_or(Ok(()), |id| {
            let reason = format!(
                "the file's policy excludes \"{id}\", but a voting store must hold every file"
            );
            Err(ReplicationError::BelowLevel { have: 0, want: members.len(), reason })
        })
    }

    /// Returns whether every awaited store `holds` the write. Fails if they will not in time.
    pub fn is_met(&mut self, holds: impl Fn(&BackendId) -> bool, is_late: bool) -> Result<bool> {
        let voting = &self.registry.voting;
        let Some(roster) = voting.roster().filter(|_| self.policy.level != Level::LocalDurability)
        else {
            return Ok(true);
        };
        let holds = |store: &Uuid, id: &BackendId| {
            holds(id) && self.registry.get(id).is_some_and(|backend| backend.id() == Some(*store))
        };
        if roster.may_acknowledge(holds) {
            return Ok(true);
        }
        let have = roster.in_sync.iter().filter(|(store, id)| holds(store, id)).count();
        let now = Instant::now();
        let is_on_majority = have >= roster.set.majority();
        if is_on_majority && self.on_majority.get_or_insert(now).elapsed() >= STRAGGLER_PATIENCE {
            let lacking: Vec<_> =
                roster.awaited().filter(|(store, id)| !holds(store, id)).collect();
            voting.stragglers.lock().extend(lacking.into_iter().map(|(store, _)| (*store, now)));
        }
        let obstacle = voting.obstacle();
        self.blocked = obstacle.as_ref().and(self.blocked.or(Some(now)));
        if is_late || self.blocked.is_some_and(|since| since.elapsed() >= OBSTACLE_PATIENCE) {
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
