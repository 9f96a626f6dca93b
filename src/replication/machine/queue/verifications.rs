//! The bounded queue of replicas to verify, and the schedule of the daily samples.

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::BuildHasher;
use std::time::Duration;

use crate::replication::machine::time::apart;
use crate::types::{BackendId, Cid, Timestamp};

/// Maximum replicas queued in memory. A search finds the rest.
pub(crate) const MAX_QUEUED: usize = 16_384;

/// Interval between checks for a due sample.
const SAMPLE_CHECK_INTERVAL: Duration = Duration::from_mins(10);

/// Time of the next sample at each location.
#[derive(Debug, Default)]
pub(crate) struct SampleSchedule {
    pub(crate) next: HashMap<BackendId, Timestamp>,
    checked_at: Option<Timestamp>,
}

impl SampleSchedule {
    pub(crate) fn is_check_due(&mut self, now: Timestamp) -> bool {
        let is_due =
            self.checked_at.is_none_or(|checked| apart(checked, now) >= SAMPLE_CHECK_INTERVAL);
        if is_due {
            self.checked_at = Some(now);
        }
        is_due
    }
}

/// A bounded queue of replicas to verify.
#[derive(Debug, Default)]
pub(crate) struct VerificationQueue {
    pub(crate) due: VecDeque<(BackendId, Cid)>,
    /// Keyed hashes of `due`, to save memory. A collision leaves a replica to the next sweep.
    hashes: HashSet<u64>,
    /// Whether a replica was dropped because the queue was full.
    pub(crate) overflowed: bool,
    /// Whether a search for dropped replicas is running. `after` is its cursor.
    pub(crate) searching: bool,
    pub(crate) after: Option<Cid>,
}

impl VerificationQueue {
    fn hash(&self, copy: &(BackendId, Cid)) -> u64 {
        self.hashes.hasher().hash_one(copy)
    }

    pub fn add(&mut self, id: &BackendId, root: &Cid) {
        let copy = (id.clone(), *root);
        let hash = self.hash(&copy);
        if self.hashes.contains(&hash) {
            return;
        }
        if self.due.len() >= MAX_QUEUED {
            self.overflowed = true;
            return;
        }

        self.hashes.insert(hash);
        self.due.push_back(copy);
    }

    /// Returns an unprocessed replica to the front of the queue. Call in reverse order.
    pub(crate) fn put_back(&mut self, id: BackendId, root: Cid) {
        let copy = (id, root);
        if !self.hashes.insert(self.hash(&copy)) {
            return;
        }

        if self.due.len() >= MAX_QUEUED
            && let Some(last) = self.due.pop_back()
        {
            self.hashes.remove(&self.hash(&last));
            self.overflowed = true;
        }
        self.due.push_front(copy);
        debug_assert!(self.due.len() <= MAX_QUEUED, "the queue exceeds its limit");
    }

    pub(crate) fn take(&mut self, limit: usize) -> Vec<(BackendId, Cid)> {
        let count = self.due.len().min(limit);
        let taken: Vec<_> = self.due.drain(..count).collect();
        for copy in &taken {
            self.hashes.remove(&self.hash(copy));
        }
        debug_assert_eq!(self.hashes.len(), self.due.len(), "the hashes and the queue disagree");
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::cid;

    #[test]
    fn returned_replica_displaces_the_last_of_a_full_queue() {
        let id = BackendId::local();
        let root = |n: usize| cid::of_raw(&n.to_le_bytes());
        let mut queue = VerificationQueue::default();
        queue.add(&id, &root(0));
        let first = queue.take(1).remove(0);
        (1..=MAX_QUEUED).for_each(|n| queue.add(&id, &root(n)));
        assert!(!queue.overflowed);

        let (first_backend, first_root) = first.clone();
        queue.put_back(first_backend, first_root);
        assert!(queue.overflowed);
        assert_eq!(queue.take(1), [first]);
        assert_eq!(queue.due.len(), MAX_QUEUED - 1);
        queue.add(&id, &root(MAX_QUEUED));
        assert_eq!(queue.due.len(), MAX_QUEUED);
    }
}
