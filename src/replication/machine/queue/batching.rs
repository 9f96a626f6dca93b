//! Batches small uploads for backends that pack several contents into one object.
//!
//! Every request costs money, and without a delay each would carry a single file. Small contents
//! (the data of files) are therefore held back briefly, unless a caller is waiting for one of them.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use cairnfs_base::types::{Cid, Timestamp};

use super::task::Task;
use crate::machine::time::{plus, since};

/// Maximum contents tracked as awaited. Further contents get the normal batching delay.
const MAX_AWAITED: usize = 4096;
/// A batching delay of this length marks a backend that is expensive to write to. A waiting caller
/// ends such a delay only if it needs that backend.
pub(crate) const LONG_DELAY: Duration = Duration::from_secs(30);
/// The time for which one request to flush suspends the long delays.
const FLUSH_TIME: Duration = Duration::from_secs(5);
/// Maximum contents per request.
pub(crate) const MAX_BATCH_CONTENTS: usize = 1024;

/// Batching timer of one backend.
#[derive(Debug, Default)]
pub(crate) struct Batcher {
    /// Maximum delay; zero disables batching.
    pub max_delay: Duration,
    /// Start time of the current batch.
    started_at: Option<Timestamp>,
}

impl Batcher {
    /// Returns the time until which the `small_tasks` are held back. A batch is full at
    /// `full_bytes`. `None` means that the batch is due now, and resets the timer for the next
    /// batch.
    pub fn hold_until<'t>(
        &mut self,
        small_tasks: impl ExactSizeIterator<Item = &'t Task>,
        full_bytes: u64,
        awaited: &AwaitedContents,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let until = self.peek_hold_until(small_tasks, full_bytes, awaited, now);
        if until.is_none() {
            self.started_at = None;
        }
        until
    }

    /// Like [`Self::hold_until`], but does not reset the timer when the batch is due. It does start
    /// the timer of a new batch.
    pub fn peek_hold_until<'t>(
        &mut self,
        small_tasks: impl ExactSizeIterator<Item = &'t Task>,
        full_bytes: u64,
        awaited: &AwaitedContents,
        now: Timestamp,
    ) -> Option<Timestamp> {
        if self.max_delay.is_zero() || small_tasks.len() == 0 {
            return None;
        }

        let batch_start = *self.started_at.get_or_insert(now);
        let is_long = self.max_delay >= LONG_DELAY;
        let is_flushed = is_long
            && awaited.flushed_at.is_some_and(|flushed_at| since(flushed_at, now) < FLUSH_TIME);
        // A clock that was set back must not extend the delay.
        let has_expired = since(batch_start, now) >= self.max_delay || batch_start > now;
        if small_tasks.len() >= MAX_BATCH_CONTENTS || is_flushed || has_expired {
            return None;
        }

        let mut bytes = 0u64;
        for task in small_tasks {
            bytes = bytes.saturating_add(task.bytes);
            if bytes >= full_bytes || awaited.ends_delay(&task.root, is_long) {
                return None;
            }
        }
        Some(plus(batch_start, self.max_delay))
    }
}

/// Removes the first tasks for one request: at most `max_tasks` tasks, and at most `max_bytes`
/// bytes unless a single task is larger.
pub(crate) fn take_batch<K: Ord>(
    small_tasks: &mut BTreeMap<K, Task>,
    max_tasks: usize,
    max_bytes: u64,
) -> Vec<Task> {
    let mut taken = Vec::new();
    let mut bytes = 0;
    while let Some(entry) = small_tasks.first_entry() {
        bytes += entry.get().bytes;
        if taken.len() >= max_tasks || (bytes > max_bytes && !taken.is_empty()) {
            break;
        }
        taken.push(entry.remove());
    }
    taken
}

/// Contents that a caller is waiting for, bounded by [`MAX_AWAITED`].
#[derive(Debug, Default)]
pub(crate) struct AwaitedContents {
    /// Maps each awaited content to whether it is also needed on the backends with a long delay.
    roots: HashMap<Cid, bool>,
    /// When a caller last requested a flush, because it waits for all contents.
    pub flushed_at: Option<Timestamp>,
}

impl AwaitedContents {
    pub fn add(&mut self, root: Cid, is_needed_everywhere: bool) {
        if self.roots.len() < MAX_AWAITED || self.roots.contains_key(&root) {
            *self.roots.entry(root).or_default() |= is_needed_everywhere;
        }
    }

    pub fn remove(&mut self, root: &Cid) {
        self.roots.remove(root);
    }

    /// Returns whether a caller waits for `root` in a way that ends a backend's batching delay.
    fn ends_delay(&self, root: &Cid, has_long_delay: bool) -> bool {
        !self.roots.is_empty()
            && self.roots.get(root).is_some_and(|everywhere| *everywhere || !has_long_delay)
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::types::cid;

    use super::*;
    use crate::machine::planning::job::Job;

    const NOW: Timestamp = Timestamp { seconds: 1_000_000, nanoseconds: 0 };

    fn tasks(count: u64, bytes: u64) -> Vec<Task> {
        let task = |n: u64| Task { root: cid::of_raw(&n.to_le_bytes()), bytes, job: Job::Send };
        (0..count).map(task).collect()
    }

    #[test]
    fn small_tasks_batch_unless_a_writer_waits() {
        let second = Duration::from_secs(1);
        let mut batcher = Batcher { max_delay: second, started_at: None };
        let mut awaited = AwaitedContents::default();
        let few = tasks(3, 10);
        let end = plus(NOW, second);
        assert_eq!(batcher.hold_until(few.iter(), 1000, &awaited, NOW), Some(end));

        let later = plus(NOW, second / 2);
        assert_eq!(batcher.hold_until(few.iter(), 1000, &awaited, later), Some(end));
        assert_eq!(
            batcher.peek_hold_until(few.iter(), 1000, &awaited, end),
            None,
            "peek sees the delay has ended"
        );
        assert_eq!(batcher.hold_until(few.iter(), 1000, &awaited, end), None);
        // Later tasks start a new batch.
        assert_eq!(batcher.hold_until(few.iter(), 1000, &awaited, end), Some(plus(end, second)));
        assert_eq!(
            batcher.hold_until(few.iter(), 30, &awaited, end),
            None,
            "a full batch starts immediately"
        );
        assert_eq!(batcher.hold_until(tasks(1024, 0).iter(), 1000, &awaited, end), None);

        awaited.add(few[1].root, false);
        assert_eq!(batcher.hold_until(few.iter(), 1000, &awaited, end), None);
        awaited.remove(&few[1].root);
        assert!(batcher.hold_until(few.iter(), 1000, &awaited, end).is_some());
        // The clock is set back.
        assert_eq!(batcher.hold_until(few.iter(), 1000, &awaited, NOW), None);
        // An empty queue, then a backend without batching.
        assert_eq!(batcher.hold_until([].iter(), 1000, &awaited, end), None);
        batcher.max_delay = Duration::ZERO;
        assert_eq!(batcher.hold_until(few.iter(), 1000, &awaited, end), None);
    }
}
