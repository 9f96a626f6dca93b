//! The contents on which a `close` or `fsync` is blocked right now. They pass a backlog.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use crate::types::Cid;

/// The number of callers that wait for each content.
#[derive(Debug, Default)]
pub(crate) struct BlockingContents(HashMap<Cid, u32>);

impl BlockingContents {
    pub fn add_caller(&mut self, root: Cid) {
        *self.0.entry(root).or_default() += 1;
    }

    pub fn remove_caller(&mut self, root: Cid) {
        if let Entry::Occupied(mut callers) = self.0.entry(root) {
            *callers.get_mut() -= 1;
            if *callers.get() == 0 {
                callers.remove();
            }
        }
    }

    pub(super) fn roots(&self) -> impl Iterator<Item = &Cid> {
        self.0.keys()
    }
}

#[cfg(test)]
mod tests {
    use crate::metadata::Risk;
    use crate::replication::machine::{EXPRESS_WORKER, Job, Lanes, Taken, Task};
    use crate::types::{BackendId, Timestamp, cid};

    #[test]
    fn express_worker_takes_only_small_awaited_contents_beside_large_uploads() {
        let mut lanes = Lanes::default();
        let id = BackendId::local();
        let sizes = [9 << 20, 2 << 20, 100, 100];
        let task =
            |n: u8| Task { root: cid::of_raw(&[n]), bytes: sizes[usize::from(n)], job: Job::Send };
        for n in 0..4 {
            lanes.assign(Risk::new(1, false, n.into()), &[(id.clone(), task(n))]);
        }
        for n in [0, 1, 3] {
            lanes.blocking().add_caller(task(n).root);
        }
        let now = Timestamp::default();
        assert_eq!(lanes.take(&id, EXPRESS_WORKER, now), Taken::Empty);
        lanes.blocking().remove_caller(task(1).root);
        lanes.blocking().remove_caller(task(3).root);
        assert_eq!(lanes.take(&id, 1, now), Taken::Tasks(vec![task(0)]));
        lanes.blocking().add_caller(task(1).root);
        lanes.blocking().add_caller(task(3).root);
        assert_eq!(lanes.take(&id, EXPRESS_WORKER, now), Taken::Tasks(vec![task(3)]));
        assert_eq!(lanes.take(&id, EXPRESS_WORKER, now), Taken::Empty);
    }

    #[test]
    fn content_passes_the_backlog_only_while_a_caller_waits() {
        let mut lanes = Lanes::default();
        let id = BackendId::local();
        let sizes = [3 << 20, 3 << 20, 3 << 20, 3 << 20, 100, 100, 9 << 20];
        let task =
            |n: u8| Task { root: cid::of_raw(&[n]), bytes: sizes[usize::from(n)], job: Job::Send };
        for n in 0..7 {
            lanes.assign(Risk::new(1, false, n.into()), &[(id.clone(), task(n))]);
        }
        for n in [4, 5, 6] {
            lanes.blocking().add_caller(task(n).root);
        }
        lanes.blocking().remove_caller(task(4).root);
        for (worker, n) in [(0, 5), (0, 0), (1, 6), (1, 1)] {
            assert_eq!(lanes.take(&id, worker, Timestamp::default()), Taken::Tasks(vec![task(n)]));
        }
    }
}
