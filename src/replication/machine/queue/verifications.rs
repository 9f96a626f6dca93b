//! The bounded queue of replicas to verify, and the schedule of the daily samples.

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Duration;

use crate::replication::machine::time::apart;
use crate::types::{BackendId, Cid, Timestamp};

/// Copies that are remembered; a search finds more.
pub(crate) const MAX_QUEUED: usize = 16_384;

/// So often it is looked whether one is due.
const SAMPLE_CHECK_INTERVAL: Duration = Duration::from_mins(10);

/// When the next sample of each place is due.
#[derive(Debug, Default)]
pub(crate) struct SampleSchedule {
    pub(crate) next: HashMap<BackendId, Timestamp>,
    checked_at: Option<Timestamp>,
}

impl SampleSchedule {
    pub(crate) fn is_check_due(&mut self, now: Timestamp) -> bool {
        let late = self.checked_at.is_none_or(|at| apart(at, now) >= SAMPLE_CHECK_INTERVAL);
        if late {
            self.checked_at = Some(now);
        }
        late
    }
}

/// Copies to be proven, bounded.
#[derive(Debug, Default)]
pub(crate) struct VerificationQueue {
    pub(crate) due: VecDeque<(BackendId, Cid)>,
    known: HashSet<(BackendId, Cid)>,
    /// Some found no room.
    pub(crate) overflowed: bool,
    /// Those are searched for, and after which content that goes on.
    pub(crate) searching: bool,
    pub(crate) after: Option<Cid>,
}

impl VerificationQueue {
    pub fn add(&mut self, id: &BackendId, root: &Cid) {
        let copy = (id.clone(), *root);
        if self.known.contains(&copy) {
            return;
        }
        if self.due.len() >= MAX_QUEUED {
            self.overflowed = true;
            return;
        }
        self.known.insert(copy.clone());
        self.due.push_back(copy);
    }

    /// Taken, and not looked at: first again, the last one first.
    pub(crate) fn put_back(&mut self, copy: (BackendId, Cid)) {
        if self.known.insert(copy.clone()) {
            self.due.push_front(copy);
        }
    }

    pub(crate) fn take(&mut self, most: usize) -> Vec<(BackendId, Cid)> {
        let count = self.due.len().min(most);
        let taken: Vec<_> = self.due.drain(..count).collect();
        for copy in &taken {
            self.known.remove(copy);
        }
        taken
    }
}
