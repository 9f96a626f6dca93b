//! The bounded queue of replicas to verify, and the schedule of the daily samples.
//!
//! A replica that does not fit into the queue is dropped, and a later *search* of the content
//! records finds it again. A *sample* is a random selection of one location's replicas, which are
//! verified to detect widespread damage early.

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::BuildHasher;
use std::time::Duration;

use cairnfs_base::types::{BackendId, Cid, Timestamp};

use crate::machine::time::apart;

/// Maximum replicas queued in memory. A search finds the rest.
pub(crate) const MAX_QUEUED: usize = 16_384;

/// Interval between checks for a due sample.
const SAMPLE_CHECK_INTERVAL: Duration = Duration::from_mins(10);

/// Time of the next sample at each location.
#[derive(Debug, Default)]
pub(crate) struct SampleSchedule {
    pub(crate) next: HashMap<BackendId, Timestamp>,
    /// When [`Self::is_check_due`] last returned true.
    checked_at: Option<Timestamp>,
}

impl SampleSchedule {
    /// Returns whether it is time to look for due samples, and restarts the interval if so.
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
    /// The queued replicas, each as its location and the root CID of its content.
    pub(crate) due: VecDeque<(BackendId, Cid)>,
    /// Detects duplicates in `due`. It holds keyed hashes instead of entries, to save memory. After
    /// a collision, a replica is left out until the next periodic sweep over all contents.
    hashes: HashSet<u64>,
    /// Whether a replica was dropped because the queue was full.
    pub(crate) overflowed: bool,
    /// Whether a search for dropped replicas is running.
    pub(crate) searching: bool,
    /// The last content that the running search has visited.
    pub(crate) after: Option<Cid>,
}

impl VerificationQueue {
    fn hash(&self, replica: &(BackendId, Cid)) -> u64 {
        self.hashes.hasher().hash_one(replica)
    }

    /// Queues the replica of `root` on `id`, unless it is already queued or the queue is full.
    pub fn add(&mut self, id: &BackendId, root: &Cid) {
        let replica = (id.clone(), *root);
        let hash = self.hash(&replica);
        if self.hashes.contains(&hash) {
            return;
        }
        if self.due.len() >= MAX_QUEUED {
            self.overflowed = true;
            return;
        }

        self.hashes.insert(hash);
        self.due.push_back(replica);
    }

    /// Returns an unprocessed replica to the front of the queue. To keep the order of several, put
    /// the last one back first.
    pub(crate) fn put_back(&mut self, id: BackendId, root: Cid) {
        let replica = (id, root);
        if !self.hashes.insert(self.hash(&replica)) {
            return;
        }

        if self.due.len() >= MAX_QUEUED
            && let Some(last) = self.due.pop_back()
        {
            self.hashes.remove(&self.hash(&last));
            self.overflowed = true;
        }
        self.due.push_front(replica);
        debug_assert!(self.due.len() <= MAX_QUEUED, "the queue exceeds its limit");
    }

    /// Removes and returns up to `limit` replicas from the front.
    pub(crate) fn take(&mut self, limit: usize) -> Vec<(BackendId, Cid)> {
        let count = self.due.len().min(limit);
        let taken: Vec<_> = self.due.drain(..count).collect();
        for replica in &taken {
            self.hashes.remove(&self.hash(replica));
        }
        debug_assert_eq!(self.hashes.len(), self.due.len(), "the hashes and the queue disagree");
        taken
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::types::cid;

    use super::*;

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
