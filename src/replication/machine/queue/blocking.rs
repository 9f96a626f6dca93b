//! Tracks the contents on which a `close` or `fsync` is blocked right now. Their tasks are taken
//! ahead of a backend's backlog, so that the program does not wait for unrelated uploads.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use cairnfs_base::types::Cid;

/// The number of callers that wait for each content.
#[derive(Debug, Default)]
pub struct BlockingContents(HashMap<Cid, u32>);

impl BlockingContents {
    pub(crate) fn add_caller(&mut self, root: Cid) {
        *self.0.entry(root).or_default() += 1;
    }

    pub(crate) fn remove_caller(&mut self, root: Cid) {
        if let Entry::Occupied(mut callers) = self.0.entry(root) {
            debug_assert!(*callers.get() > 0, "a content without callers is still listed");
            *callers.get_mut() -= 1;
            if *callers.get() == 0 {
                callers.remove();
            }
        }
    }

    pub(super) fn contains(&self, root: &Cid) -> bool {
        self.0.contains_key(root)
    }

    pub(super) fn roots(&self) -> impl Iterator<Item = &Cid> {
        self.0.keys()
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::types::{BackendId, Timestamp, cid};
    use cairnfs_metadata::Risk;

    use crate::machine::{BackendQueues, EXPRESS_WORKER, Job, Taken, Task};

    #[test]
    fn express_worker_takes_only_small_awaited_contents_beside_large_uploads() {
        let mut queues = BackendQueues::default();
        let id = BackendId::local();
        let sizes = [90 << 20, 6 << 20, 100, 100];
        let task =
            |n: u8| Task { root: cid::of_raw(&[n]), bytes: sizes[usize::from(n)], job: Job::Send };
        for n in 0..4 {
            queues.assign(Risk::new(1, false, n.into()), &[(id.clone(), task(n))]);
        }

        for n in [0, 1, 3] {
            queues.blocking().add_caller(task(n).root);
        }

        let now = Timestamp::default();
        assert_eq!(queues.take(&id, EXPRESS_WORKER, now), Taken::Empty);
        queues.blocking().remove_caller(task(1).root);
        queues.blocking().remove_caller(task(3).root);
        assert_eq!(queues.take(&id, 1, now), Taken::Tasks(vec![task(0)]));
        queues.blocking().add_caller(task(1).root);
        queues.blocking().add_caller(task(3).root);
        assert_eq!(queues.take(&id, EXPRESS_WORKER, now), Taken::Tasks(vec![task(3)]));
        assert_eq!(queues.take(&id, EXPRESS_WORKER, now), Taken::Tasks(vec![task(1)]));
        assert_eq!(queues.take(&id, EXPRESS_WORKER, now), Taken::Empty);
        assert!(queues.is_express(&id, &[task(1)]) && !queues.is_express(&id, &[task(0)]));
    }

    #[test]
    fn content_passes_the_backlog_only_while_a_caller_waits() {
        let mut queues = BackendQueues::default();
        let id = BackendId::local();
        let sizes = [3 << 20, 3 << 20, 3 << 20, 3 << 20, 100, 100, 9 << 20];
        let task =
            |n: u8| Task { root: cid::of_raw(&[n]), bytes: sizes[usize::from(n)], job: Job::Send };
        for n in 0..7 {
            queues.assign(Risk::new(1, false, n.into()), &[(id.clone(), task(n))]);
        }

        for n in [4, 5, 6] {
            queues.blocking().add_caller(task(n).root);
        }

        queues.blocking().remove_caller(task(4).root);
        for (worker, n) in [(0, 5), (0, 0), (1, 6), (1, 1)] {
            assert_eq!(queues.take(&id, worker, Timestamp::default()), Taken::Tasks(vec![task(n)]));
        }
    }
}
