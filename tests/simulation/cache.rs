//! Simulated eviction in cache mode, where the local store may drop only data that backends hold.

use cairnfs_base::types::Cid;
use cairnfs_replication::machine::Content;

use crate::invariants::is_proof;
use crate::world::{World, short};

impl World {
    /// Evicts a random subset of the evictable pins, confirming the replicas of each one first.
    pub fn evict(&mut self) {
        if !self.cache || self.random.bool() {
            return;
        }

        let here: Vec<Cid> = self.places[0].truth.keys().copied().collect();
        for root in here {
            let Some(record) = self.content(&root) else { continue };
            if self.machine.queues().lock().is_busy(&root) || self.random.bool() {
                continue;
            }

            let confirmed = self.confirmed(0, &root);
            let places = self.machine.locations();
            let policy = self.machine.policy_of(&record);
            let content = Content { root: &root, record: &record, policy: &policy };
            if content.may_evict(Some(&confirmed), &self.machine.moment(&places)) {
                let proofs = record
                    .copies
                    .iter()
                    .filter(|copy| !copy.backend.is_local() && is_proof(copy))
                    .count();
                if proofs < usize::from(policy.min) {
                    self.fail(&format!("{} is evicted with {proofs} proven copies", short(&root)));
                }

                self.note(format!("local {} leaves the cache", short(&root)));
                self.places[0].truth.remove(&root);
                self.check_above_min(&root);
                self.check();
            }
        }
    }
}
