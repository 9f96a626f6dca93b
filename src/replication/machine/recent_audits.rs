//! Remembers the replicas that have passed an audit lately.
//!
//! A write of a content that exists already relies on its old replicas only if they were checked
//! recently. An audit is enough for that, but leaves the date in the replica's record as it is.

use std::collections::HashMap;

use cairnfs_base::types::{BackendId, Cid, Timestamp};

/// The capacity of one generation. An audit that is forgotten is repeated when it is needed.
const GENERATION_LEN: usize = 8192;

/// The time of each recent audit, in two generations of which the older is dropped as a whole.
#[derive(Debug, Default)]
pub(super) struct RecentAudits {
    current: HashMap<(Cid, BackendId), Timestamp>,
    previous: HashMap<(Cid, BackendId), Timestamp>,
}

impl RecentAudits {
    pub fn insert(&mut self, root: &Cid, id: &BackendId, time: Timestamp) {
        if self.current.len() >= GENERATION_LEN {
            self.previous = std::mem::take(&mut self.current);
        }
        self.current.insert((*root, id.clone()), time);
    }

    pub fn get(&self, root: &Cid, id: &BackendId) -> Option<Timestamp> {
        let key = (*root, id.clone());
        self.current.get(&key).or_else(|| self.previous.get(&key)).copied()
    }
}
