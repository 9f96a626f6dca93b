//! Tracks suspect replicas: those in which a read found a corrupt or missing block.
//!
//! The scheduler takes the suspects in batches and has them verified. In a cluster, only the leader
//! can repair a replica, so the other nodes keep their findings until they have reported them to
//! it.

use std::collections::BTreeSet;
use std::ops::Bound;

use cairnfs_base::types::{BackendId, Cid};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Maximum number of tracked suspects. The periodic scrub finds any others.
const MAX_SUSPECTS: usize = 4096;
/// Maximum number of suspects examined per scheduler tick.
const MAX_PER_TICK: usize = 64;

/// A content's root CID and the backend that holds the suspect replica.
type Suspect = (Cid, BackendId);

/// A fault that a read has found on a node that is not the leader.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Damage {
    pub backend: BackendId,
    /// The root of the replica or, if the reader knew of none, the corrupt block.
    pub cid: String,
    /// Whether `cid` is the root of a replica.
    pub is_replica: bool,
}

#[derive(Debug, Default)]
struct State {
    /// The findings that the leader has not confirmed yet.
    unreported: BTreeSet<Damage>,
    suspects: BTreeSet<Suspect>,
    /// Round-robin cursor, so that suspects that cannot be handled yet do not block others.
    cursor: Option<Suspect>,
}

/// The suspect replicas awaiting verification. Kept in memory only; after a restart the scrub finds
/// them.
#[derive(Debug, Default)]
pub(crate) struct SuspectReplicas(Mutex<State>);

impl SuspectReplicas {
    /// Adds the replica of `root` on backend `id`, unless too many suspects are tracked already.
    pub fn add(&self, root: Cid, id: &BackendId) {
        let mut state = self.0.lock();
        if state.suspects.len() < MAX_SUSPECTS {
            state.suspects.insert((root, id.clone()));
        }
    }

    /// Keeps a finding until [`Self::report`] has passed it to the cluster's leader.
    pub fn add_for_leader(&self, damage: Damage) {
        let mut state = self.0.lock();
        if state.unreported.len() < MAX_SUSPECTS {
            state.unreported.insert(damage);
        }
    }

    /// Passes up to `limit` findings to `report`, if there are any, and forgets them if it
    /// succeeds.
    pub fn report<E>(
        &self,
        limit: usize,
        report: impl FnOnce(&[Damage]) -> Result<(), E>,
    ) -> Result<(), E> {
        let batch: Vec<Damage> = self.0.lock().unreported.iter().take(limit).cloned().collect();
        if !batch.is_empty() {
            report(&batch)?;
            self.0.lock().unreported.retain(|damage| !batch.contains(damage));
        }
        Ok(())
    }

    /// Returns the suspects after the cursor, and advances the cursor.
    fn next_batch(&self) -> Vec<Suspect> {
        let mut state = self.0.lock();
        let after = state.cursor.take().map_or(Bound::Unbounded, Bound::Excluded);
        let batch: Vec<Suspect> =
            state.suspects.range((after, Bound::Unbounded)).take(MAX_PER_TICK).cloned().collect();
        // After a short batch, the next one starts from the beginning.
        if batch.len() == MAX_PER_TICK {
            state.cursor = batch.last().cloned();
        }
        batch
    }

    /// Passes each suspect of the next batch to `handle`, without holding the lock. Forgets those
    /// for which it returns true.
    pub fn settle(&self, mut handle: impl FnMut(&Cid, &BackendId) -> bool) {
        for (root, id) in self.next_batch() {
            if handle(&root, &id) {
                self.0.lock().suspects.remove(&(root, id));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::types::cid;

    use super::*;

    #[test]
    fn unresolved_suspects_are_bounded_and_block_none() {
        let suspects = SuspectReplicas::default();
        let id = BackendId::local();
        for n in 0..=MAX_SUSPECTS {
            suspects.add(cid::of_raw(&n.to_le_bytes()), &id);
            suspects.add(cid::of_raw(&n.to_le_bytes()), &id);
        }

        let mut checked = BTreeSet::new();
        for _ in 0..MAX_SUSPECTS / MAX_PER_TICK {
            suspects.settle(|root, _| {
                checked.insert(*root);
                checked.len() % 2 == 0
            });
        }
        assert_eq!(checked.len(), MAX_SUSPECTS, "each suspect is checked once per round");

        let mut left = 0;
        for _ in 0..=MAX_SUSPECTS / MAX_PER_TICK / 2 {
            suspects.settle(|_, _| {
                left += 1;
                true
            });
        }
        assert_eq!(left, MAX_SUSPECTS / 2);
        suspects.settle(|_, _| panic!("a suspect should remain"));
    }
}
