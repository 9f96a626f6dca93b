//! The in-memory window of the durable replication queue. The caller supplies the time.
//!
//! The durable queue has one row in the metadata for each content that needs work, written in the
//! same transaction as the content's root. This bounded window holds newly submitted roots and one
//! task queue per backend, riskiest first ([`Risk`], which also orders the rows). Work that does
//! not fit is left to the next scan of the rows. A slow backend fills only its own queue.
//!
//! A content passes through these steps:
//!
//! 1. [`BackendQueues::submit`] adds its root to those that await planning.
//! 2. The scheduler gets it from [`BackendQueues::take_incoming`], plans its tasks, and queues them
//!    with [`BackendQueues::assign`].
//! 3. Each backend's workers call [`BackendQueues::take`], run the tasks, and report that with
//!    [`BackendQueues::done`].
//! 4. When its last task ends, the content is submitted again if it needs more work.
//!
//! An *express* batch holds small tasks that would otherwise wait behind large uploads. One extra
//! worker per backend takes only such batches.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::time::Duration;

use cairnfs_backends::PlaceSettings;
use cairnfs_base::types::{BackendId, Cid, Timestamp};
use cairnfs_metadata::Risk;

use super::batching::{AwaitedContents, Batcher, LONG_DELAY, MAX_BATCH_CONTENTS, take_batch};
use super::blocking::BlockingContents;
use super::pace::Pace;
use super::rate_limit::Bucket;
use super::scans::Scans;
use super::task::Task;
use crate::machine::planning::job::Job;
use crate::machine::time::since;

/// Maximum submitted roots awaiting planning. A scan finds the rest.
const MAX_INCOMING: usize = 16_384;
/// Maximum tasks per backend queue. A scan finds the rest.
const MAX_QUEUE_LEN: usize = 8_192;
/// Maximum contents per batch on a backend without a batching delay.
const MAX_UNDELAYED_BATCH_CONTENTS: usize = 64;
/// Maximum bytes per batch. A larger content is processed alone.
const BATCH_BYTES: u64 = 4 << 20;
/// Maximum bytes per express batch. It shares the bandwidth with the uploads in flight.
const EXPRESS_BYTES: u64 = 16 << 20;
/// The same under a bandwidth limit, which an express batch may exceed for a moment.
const LIMITED_EXPRESS_BYTES: u64 = 1 << 20;
/// If the bandwidth limit holds the regular workers back for longer than this, the express worker
/// takes the very small tasks that callers are blocked on. It does not wait for that limit.
const EXPRESS_WAIT: Duration = Duration::from_secs(2);
/// The number of the worker that takes only express batches, so that one is always free for them.
pub(crate) const EXPRESS_WORKER: usize = usize::MAX;

/// The number of the worker that takes only small tasks, so that large ones never block them.
const SMALL_TASK_WORKER: usize = 0;

/// A scan may enqueue this many rows even if every queue is full.
const MIN_SCAN_ROWS: usize = MAX_QUEUE_LEN / 8;
/// A queue that has overflowed is refilled once it is shorter than this.
const REFILL_BELOW_LEN: usize = MAX_QUEUE_LEN / 4;

/// The response to a worker's request for tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Taken {
    /// Tasks to run now.
    Tasks(Vec<Task>),
    /// No tasks before this time, because of the backend's rate limit or batching delay.
    Later(Timestamp),
    /// No tasks are available.
    Empty,
}

/// Orders tasks riskiest first, then by row key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TaskKey {
    risk: Risk,
    root: Cid,
}

type Tasks = BTreeMap<TaskKey, Task>;

/// A content that has queued or running tasks.
#[derive(Debug, Clone, Copy)]
struct BusyContent {
    /// The content's key in all queues.
    key: TaskKey,
    /// Number of its queued and running tasks.
    tasks: usize,
}

/// The queued and running tasks of one backend, with its rate limit and measured throughput.
#[derive(Debug, Default)]
struct BackendQueue {
    /// Tasks that run together in batches.
    small: Tasks,
    /// Tasks that run one at a time: large uploads, repairs, verifications and releases.
    large: Tasks,
    /// Whether a task was dropped for lack of space. Triggers a scan once the queue drains.
    overflowed: bool,
    paused: bool,
    batcher: Batcher,
    /// Configured bandwidth limit in bytes per second.
    bandwidth: Option<u64>,
    rate_limit: Option<Bucket>,
    /// Total bytes of the queued tasks.
    queued_bytes: u64,
    /// Moving average of one worker's throughput, in bytes per second.
    worker_rate: f64,
    /// Number of running batches. `running` holds their tasks.
    running_batches: usize,
    running: HashMap<Cid, Task>,
}

/// Status of a content's task at one location.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Work {
    /// Location at which the task runs.
    pub place: BackendId,
    /// Kind of job.
    pub job: Job,
    /// Whether the task is running, as opposed to queued.
    pub in_hand: bool,
    /// Estimated time to completion: the bytes ahead of the task plus its own, divided by the
    /// queue's throughput. `None` until throughput has been measured.
    pub eta: Option<Duration>,
}

/// The in-memory window of the queue: submitted roots and the per-backend task queues.
#[derive(Debug, Default)]
pub struct BackendQueues {
    /// Submitted roots that await planning, oldest first.
    incoming: VecDeque<Cid>,
    /// The same roots as `incoming`, for look-ups.
    submitted: HashSet<Cid>,
    by_backend: HashMap<BackendId, BackendQueue>,
    /// Contents with queued or running tasks.
    busy: HashMap<Cid, BusyContent>,
    /// Contents resubmitted while busy, to be replanned afterwards.
    resubmitted: HashSet<Cid>,
    /// Contents whose last result calls for more work, to be planned when their last task ends.
    needs_follow_up: HashSet<Cid>,
    /// Contents that are exempt from the batching delay.
    awaited: AwaitedContents,
    /// Contents for which a caller is blocked. Their tasks may overtake a backlog.
    blocking: BlockingContents,
    /// Whether the scheduler is currently planning roots or rows.
    planning: bool,
    scans: Scans,
}

impl BackendQueues {
    /// Submits roots for planning, because their rows are new or should not wait for a scan.
    pub fn submit(&mut self, roots: &[Cid]) {
        for root in roots {
            if self.busy.contains_key(root) {
                self.resubmitted.insert(*root);
            } else if self.incoming.len() >= MAX_INCOMING {
                self.request_regular_scan();
                break;
            } else if self.submitted.insert(*root) {
                self.incoming.push_back(*root);
            }
        }
    }

    /// Requests a scan of the queue rows. With `hurry`, the scan ignores retry delays.
    pub fn request_scan(&mut self, hurry: bool) {
        self.scans.request(hurry);
    }

    /// Requests a scan of the queue rows that are due.
    pub(crate) fn request_regular_scan(&mut self) {
        let hurry = false;
        self.scans.request(hurry);
    }

    /// Requests a scan of the queue rows that ignores their retry delays.
    pub(crate) fn request_hurried_scan(&mut self) {
        let hurry = true;
        self.scans.request(hurry);
    }

    /// Exempts a content from the batching delay, because a caller is waiting for it.
    pub fn hurry(&mut self, root: &Cid) {
        let is_needed_everywhere = true;
        self.hurry_where_needed(root, is_needed_everywhere);
    }

    /// Like [`Self::hurry`]. Unless `is_needed_everywhere`, the long delays still apply.
    pub(crate) fn hurry_where_needed(&mut self, root: &Cid, is_needed_everywhere: bool) {
        self.awaited.add(*root, is_needed_everywhere);
    }

    /// Ends the long batching delays for a few seconds. Returns whether one holds anything back.
    pub fn flush(&mut self, now: Timestamp) -> bool {
        self.awaited.flushed_at = Some(now);
        self.by_backend
            .values()
            .any(|queue| queue.batcher.max_delay >= LONG_DELAY && !queue.small.is_empty())
    }

    pub fn blocking(&mut self) -> &mut BlockingContents {
        &mut self.blocking
    }

    /// Schedules a scan for `time`, when a row's retry delay ends.
    pub fn due_at(&mut self, time: Timestamp) {
        self.scans.due_at(time);
    }

    /// Takes up to `limit` submitted roots and marks planning as in progress.
    pub fn take_incoming(&mut self, limit: usize) -> Vec<Cid> {
        self.planning = true;
        let count = self.incoming.len().min(limit);
        let roots: Vec<Cid> = self.incoming.drain(..count).collect();
        for root in &roots {
            self.submitted.remove(root);
        }
        debug_assert_eq!(self.submitted.len(), self.incoming.len(), "the submitted roots disagree");
        roots
    }

    /// Marks planning as finished.
    pub fn planned(&mut self) {
        self.planning = false;
    }

    /// Returns whether submitted roots are waiting to be planned.
    #[must_use]
    pub fn has_incoming(&self) -> bool {
        !self.incoming.is_empty()
    }

    /// Returns the scan schedule.
    pub(crate) fn scans(&mut self) -> &mut Scans {
        &mut self.scans
    }

    /// Records that a scan skipped rows, so that another starts when a queue drains.
    pub fn left_out(&mut self) {
        for queue in self.by_backend.values_mut() {
            queue.overflowed = true;
        }
    }

    /// Returns whether the content is submitted, queued or running.
    #[must_use]
    pub fn is_busy(&self, root: &Cid) -> bool {
        self.busy.contains_key(root) || self.submitted.contains(root)
    }

    /// Returns all contents that are submitted, queued or running.
    #[must_use]
    pub fn all_in_hand(&self) -> Vec<Cid> {
        self.busy.keys().chain(&self.submitted).copied().collect()
    }

    /// Returns the number of queued and running tasks for the content.
    #[must_use]
    pub fn in_hand(&self, root: &Cid) -> usize {
        self.busy.get(root).map_or(0, |busy| busy.tasks)
    }

    /// Returns how many rows a scan should enqueue: the free slots of the emptiest queue, with a
    /// floor so that riskier rows can displace queued ones.
    #[must_use]
    pub fn scan_limit(&self) -> usize {
        let shortest = self.by_backend.values().map(BackendQueue::len).min().unwrap_or(0);
        MAX_QUEUE_LEN - shortest.min(MAX_QUEUE_LEN - MIN_SCAN_ROWS)
    }

    /// Returns the number of tasks in all queues.
    #[must_use]
    pub fn len(&self) -> usize {
        self.by_backend.values().map(BackendQueue::len).sum()
    }

    /// Returns whether all queues are empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds the tasks of one content to their backends' queues. If the content still has earlier
    /// tasks, nothing is added, and it is planned again once those have ended.
    pub fn assign(&mut self, risk: Risk, tasks: &[(BackendId, Task)]) {
        if let Some((_, task)) = tasks.first()
            && self.busy.contains_key(&task.root)
        {
            self.resubmitted.insert(task.root);
            return;
        }

        let mut displaced = Vec::new();
        for (id, task) in tasks {
            let key = TaskKey { risk, root: task.root };
            let queue = self.by_backend.entry(id.clone()).or_default();
            if queue.paused {
                // Paused since planning. Resuming the backend replans the content.
                continue;
            }
            if queue.is_queued(&key) {
                continue;
            }

            if queue.len() >= MAX_QUEUE_LEN {
                // Drop the least urgent task and leave it to a scan.
                queue.overflowed = true;
                let Some(last) = queue.least_urgent_key().filter(|last| key < *last) else {
                    continue;
                };
                let Some(least_urgent) = queue.remove(&last) else { continue };
                displaced.push(least_urgent.root);
            }

            queue.insert(key, *task);
            self.busy.entry(task.root).or_insert(BusyContent { key, tasks: 0 }).tasks += 1;
        }
        self.end_tasks(&displaced);
    }

    /// Reprioritizes a content's queued tasks to match its current risk.
    pub fn reorder(&mut self, root: &Cid, risk: Risk) {
        let Some(busy) = self.busy.get_mut(root) else { return };
        let old = busy.key;
        let new = TaskKey { risk, root: *root };
        if old == new {
            return;
        }

        busy.key = new;
        for queue in self.by_backend.values_mut() {
            for tasks in [&mut queue.small, &mut queue.large] {
                if let Some(task) = tasks.remove(&old) {
                    tasks.insert(new, task);
                }
            }
        }
    }

    /// Applies a backend's current bandwidth limit and batching delay.
    pub fn limit(&mut self, id: &BackendId, settings: &PlaceSettings, now: Timestamp) {
        let queue = self.by_backend.entry(id.clone()).or_default();
        queue.batcher.max_delay = settings.gather.unwrap_or_default();
        // Keep the token bucket's level if the limit is unchanged.
        if queue.bandwidth != settings.bandwidth {
            queue.bandwidth = settings.bandwidth;
            queue.rate_limit = settings.bandwidth.map(|rate| Bucket::new(rate, now));
        }
    }

    /// Pauses or resumes a backend's queue.
    pub fn pause(&mut self, id: &BackendId, paused: bool) {
        self.by_backend.entry(id.clone()).or_default().paused = paused;
    }

    /// Records whether more work is `due` for a content after the result of a task. If so, it is
    /// replanned when its last task ends, whichever worker runs that task.
    pub fn follows(&mut self, root: &Cid, due: bool) {
        if !due {
            self.needs_follow_up.remove(root);
        } else if self.busy.contains_key(root) {
            self.needs_follow_up.insert(*root);
        } else {
            self.submit(&[*root]);
        }
    }

    /// Empties a backend's queue and replans its contents, possibly for other backends.
    pub fn empty(&mut self, id: &BackendId) {
        let Some(queue) = self.by_backend.get_mut(id) else { return };
        let small = std::mem::take(&mut queue.small);
        let large = std::mem::take(&mut queue.large);
        queue.queued_bytes = 0;
        let tasks = small.into_values().chain(large.into_values());
        let roots: Vec<Cid> = tasks.map(|task| task.root).collect();
        self.end_tasks(&roots);
        self.submit(&roots);
    }

    /// Removes a content's queued tasks. Running tasks continue to completion.
    pub fn withdraw(&mut self, root: &Cid) {
        let mut withdrawn = Vec::new();
        if let Some(BusyContent { key, .. }) = self.busy.get(root) {
            for queue in self.by_backend.values_mut() {
                withdrawn.extend(queue.remove(key).map(|task| task.root));
            }
        }
        self.resubmitted.remove(root);
        self.needs_follow_up.remove(root);
        self.end_tasks(&withdrawn);
    }

    /// Returns the queued and running tasks of each of `roots`.
    #[must_use]
    pub fn work(&self, roots: &[Cid]) -> HashMap<Cid, Vec<Work>> {
        let mut work_by_root: HashMap<Cid, Vec<Work>> = HashMap::new();
        for root in roots.iter().filter(|root| self.busy.contains_key(*root)) {
            work_by_root.insert(*root, Vec::new());
        }

        if work_by_root.is_empty() {
            return work_by_root;
        }

        for (id, queue) in &self.by_backend {
            for task in queue.running.values() {
                if let Some(work) = work_by_root.get_mut(&task.root) {
                    let eta = queue.eta(task.bytes);
                    work.push(Work { place: id.clone(), job: task.job, in_hand: true, eta });
                }
            }

            let mut bytes_through_task = queue.running_bytes();
            for task in queue.queued_by_urgency() {
                bytes_through_task = bytes_through_task.saturating_add(task.bytes);
                if let Some(work) = work_by_root.get_mut(&task.root) {
                    let eta = queue.eta(bytes_through_task);
                    work.push(Work { place: id.clone(), job: task.job, in_hand: false, eta });
                }
            }
        }

        work_by_root
    }

    /// Returns whether a content's task is running at a location.
    pub(crate) fn is_running_at(&self, id: &BackendId, root: &Cid) -> bool {
        self.by_backend.get(id).is_some_and(|queue| queue.running.contains_key(root))
    }

    /// Returns whether a content's task is queued or running at a location.
    pub(crate) fn has_task_at(&self, id: &BackendId, root: &Cid) -> bool {
        let Some(busy) = self.busy.get(root) else { return false };
        self.is_running_at(id, root)
            || self.by_backend.get(id).is_some_and(|queue| queue.is_queued(&busy.key))
    }

    /// Returns whether tasks may be waiting for space in a location's queue.
    pub(crate) fn is_overflowing(&self, id: &BackendId) -> bool {
        self.by_backend.get(id).is_some_and(|queue| queue.overflowed && queue.len() > 0)
    }

    /// Returns the backends with tasks ready to run. Starts the batching timer of any queue that is
    /// holding back small contents.
    pub fn ready(&mut self, now: Timestamp) -> Vec<BackendId> {
        let mut ready = Vec::new();
        for (id, queue) in &mut self.by_backend {
            let held_until = queue.batcher.peek_hold_until(
                queue.small.values(),
                BATCH_BYTES,
                &self.awaited,
                now,
            );
            let has_due_batch = !queue.small.is_empty() && held_until.is_none();
            if !queue.paused && (has_due_batch || !queue.large.is_empty()) {
                ready.push(id.clone());
            }
        }
        ready
    }

    /// Takes a backend's next tasks: a batch of small ones or a single large one. Worker 0 takes
    /// only small tasks, so that large ones never block them.
    pub fn take(&mut self, id: &BackendId, worker: usize, now: Timestamp) -> Taken {
        let Some(queue) = self.by_backend.get_mut(id) else { return Taken::Empty };
        if queue.paused {
            return Taken::Empty;
        }

        let tokens_at = queue.rate_limit.as_mut().and_then(|bucket| bucket.wait(now));
        let limited_until = if queue.len() > 0 { tokens_at } else { None };
        if worker != EXPRESS_WORKER
            && let Some(until) = limited_until
        {
            return Taken::Later(until);
        }

        // The keys of the tasks on which a `close` or `fsync` is blocked.
        let blocking =
            self.blocking.roots().filter_map(|root| self.busy.get(root)).map(|busy| busy.key);
        let mut held_until = None;
        let taken = if worker == EXPRESS_WORKER {
            let is_throttled = limited_until.is_some_and(|until| since(now, until) > EXPRESS_WAIT);
            queue.take_express(blocking, is_throttled)
        } else {
            held_until =
                queue.batcher.hold_until(queue.small.values(), BATCH_BYTES, &self.awaited, now);
            let taken = queue.take_ahead_of_backlog(blocking, worker);
            if taken.is_empty() {
                queue.take_most_urgent(worker, held_until.is_some())
            } else {
                taken
            }
        };
        queue.start_batch(&taken);

        if queue.overflowed && queue.len() < REFILL_BELOW_LEN {
            queue.overflowed = false;
            self.scans.request_partial();
        }

        if !taken.is_empty() {
            return Taken::Tasks(taken);
        }
        held_until.map_or(Taken::Empty, Taken::Later)
    }

    /// Returns whether the `tasks` that a regular worker has taken are an express batch. A lone one
    /// is, because its caller may only be about to wait.
    pub fn is_express(&self, id: &BackendId, tasks: &[Task]) -> bool {
        let Some(queue) = self.by_backend.get(id) else { return false };
        let is_lone = tasks.len() == 1 && queue.len() == 0;
        queue.rate_limit.is_none()
            && tasks.iter().map(|task| task.bytes).sum::<u64>() <= EXPRESS_BYTES
            && (is_lone || tasks.iter().all(|task| self.blocking.contains(&task.root)))
    }

    /// Returns whether a scan has been requested.
    #[must_use]
    pub fn wants_scan(&self) -> bool {
        self.scans.is_wanted()
    }

    /// Records that a worker finished a batch, successfully or not. Returns true if any of its
    /// contents must be replanned.
    pub fn done(&mut self, id: &BackendId, roots: &[Cid]) -> bool {
        if let Some(queue) = self.by_backend.get_mut(id) {
            queue.running_batches = queue.running_batches.saturating_sub(1);
            for root in roots {
                queue.running.remove(root);
            }
        }
        self.end_tasks(roots)
    }

    /// Ends one task of each of `roots`. Returns true if that has resubmitted any of them.
    fn end_tasks(&mut self, roots: &[Cid]) -> bool {
        let mut has_resubmitted = false;
        for root in roots {
            let Some(busy) = self.busy.get_mut(root) else { continue };
            debug_assert!(busy.tasks > 0, "a content without tasks is still busy");
            busy.tasks -= 1;
            if busy.tasks > 0 {
                continue;
            }

            self.busy.remove(root);
            self.awaited.remove(root);
            let needs_more_work = self.needs_follow_up.remove(root);
            let was_submitted = self.resubmitted.remove(root);
            if (was_submitted || needs_more_work) && self.submitted.insert(*root) {
                self.incoming.push_back(*root);
                has_resubmitted = true;
            }
        }

        has_resubmitted
    }

    /// Updates a backend's throughput estimate with a transfer of `bytes` bytes.
    pub fn moved(&mut self, id: &BackendId, bytes: u64, took: Duration) {
        let queue = self.by_backend.entry(id.clone()).or_default();
        #[expect(clippy::cast_precision_loss, reason = "a rate is rounded for people")]
        let rate = bytes as f64 / took.as_secs_f64().max(0.001);
        // The first measurement starts the moving average.
        queue.worker_rate =
            if queue.worker_rate == 0.0 { rate } else { queue.worker_rate * 0.9 + rate * 0.1 };
    }

    /// Returns a backend's queued tasks, queued bytes and bytes per second (0 if unknown).
    #[must_use]
    pub fn backlog_of(&self, id: &BackendId) -> (usize, u64, f64) {
        self.by_backend
            .get(id)
            .map_or((0, 0, 0.0), |queue| (queue.len(), queue.queued_bytes, queue.worker_rate))
    }

    /// Returns the backlog and throughput of each backend queue.
    #[must_use]
    pub fn paces(&self) -> HashMap<BackendId, Pace> {
        let pace = |queue: &BackendQueue| {
            let backlog_bytes = queue.queued_bytes.saturating_add(queue.running_bytes());
            Pace { backlog_bytes, bytes_per_second: queue.bytes_per_second() }
        };
        self.by_backend.iter().map(|(id, queue)| (id.clone(), pace(queue))).collect()
    }

    /// Returns whether no planning, task or scan is pending or running.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.incoming.is_empty()
            && self.busy.is_empty()
            && !self.scans.is_wanted()
            && !self.planning
    }

    /// Drops the queues of removed backends and replans their contents.
    pub fn forget_all_but(&mut self, exists: impl Fn(&BackendId) -> bool) {
        let removed: Vec<BackendId> =
            self.by_backend.keys().filter(|id| !exists(id)).cloned().collect();
        for id in removed {
            let Some(queue) = self.by_backend.remove(&id) else { continue };
            let tasks = queue.small.into_values().chain(queue.large.into_values());
            let roots: Vec<Cid> = tasks.map(|task| task.root).collect();
            self.end_tasks(&roots);
            self.submit(&roots);
            if queue.overflowed {
                self.request_regular_scan();
            }
        }
    }
}

impl BackendQueue {
    /// Estimates the time to transfer `bytes` bytes.
    fn eta(&self, bytes: u64) -> Option<Duration> {
        Pace { backlog_bytes: 0, bytes_per_second: self.bytes_per_second() }.until(bytes)
    }

    /// Returns the throughput of all workers, capped at the bandwidth limit.
    #[expect(clippy::cast_precision_loss, reason = "an estimate")]
    fn bytes_per_second(&self) -> f64 {
        let rate = self.worker_rate * self.running_batches.max(1) as f64;
        self.bandwidth.map_or(rate, |limit| rate.min(limit as f64))
    }

    fn len(&self) -> usize {
        self.small.len() + self.large.len()
    }

    fn is_queued(&self, key: &TaskKey) -> bool {
        self.small.contains_key(key) || self.large.contains_key(key)
    }

    /// Merges the small and the large tasks, most urgent first.
    fn queued_by_urgency(&self) -> impl Iterator<Item = &Task> {
        let mut small = self.small.iter().peekable();
        let mut large = self.large.iter().peekable();
        std::iter::from_fn(move || {
            let (_, task) = match (small.peek(), large.peek()) {
                (Some((small_key, _)), Some((large_key, _))) if small_key < large_key => {
                    small.next()
                }
                (_, Some(_)) => large.next(),
                (_, None) => small.next(),
            }?;
            Some(task)
        })
    }

    /// Returns the key of the least urgent task.
    fn least_urgent_key(&self) -> Option<TaskKey> {
        let last = |tasks: &Tasks| tasks.last_key_value().map(|(key, _)| *key);
        last(&self.small).max(last(&self.large))
    }

    fn insert(&mut self, key: TaskKey, task: Task) {
        debug_assert!(self.len() < MAX_QUEUE_LEN, "the queue is full");
        let is_large = task.bytes > BATCH_BYTES || task.job != Job::Send;
        let tasks = if is_large { &mut self.large } else { &mut self.small };
        tasks.insert(key, task);
        self.queued_bytes = self.queued_bytes.saturating_add(task.bytes);
    }

    fn remove(&mut self, key: &TaskKey) -> Option<Task> {
        let task = self.small.remove(key).or_else(|| self.large.remove(key))?;
        self.queued_bytes = self.queued_bytes.saturating_sub(task.bytes);
        Some(task)
    }

    /// Records that a worker runs `tasks`, which have left the queue, and charges them to the
    /// bandwidth limit.
    fn start_batch(&mut self, tasks: &[Task]) {
        self.running_batches += usize::from(!tasks.is_empty());
        self.running.extend(tasks.iter().map(|task| (task.root, *task)));
        let bytes: u64 = tasks.iter().map(|task| task.bytes).sum();
        self.queued_bytes = self.queued_bytes.saturating_sub(bytes);

        let transfers = tasks.iter().filter(|task| task.job != Job::Release);
        let transferred_bytes: u64 = transfers.map(|task| task.bytes).sum();
        if let Some(bucket) = &mut self.rate_limit {
            bucket.take(transferred_bytes);
        }
    }

    fn running_bytes(&self) -> u64 {
        self.running.values().map(|task| task.bytes).sum()
    }

    /// Takes the smallest uploads among `keys`, if they would otherwise be held up: by large uploads
    /// in flight, or by a long wait for the bandwidth limit (`is_throttled`).
    fn take_express(
        &mut self,
        keys: impl Iterator<Item = TaskKey>,
        is_throttled: bool,
    ) -> Vec<Task> {
        if !is_throttled && self.running_bytes() <= BATCH_BYTES {
            return Vec::new();
        }

        let size_of = |key: TaskKey| {
            let task = self.small.get(&key).or_else(|| self.large.get(&key))?;
            (task.job == Job::Send).then_some((task.bytes, key))
        };
        let sized: Vec<(u64, TaskKey)> = keys.filter_map(size_of).collect();
        let tiny = sized.iter().filter(|(bytes, _)| *bytes <= LIMITED_EXPRESS_BYTES);
        let tiny: Vec<TaskKey> = tiny.map(|(_, key)| *key).collect();
        if !tiny.is_empty() || self.rate_limit.is_some() {
            return self.take_small(&tiny, LIMITED_EXPRESS_BYTES);
        }

        let smallest = sized.into_iter().min().filter(|(bytes, _)| *bytes <= EXPRESS_BYTES);
        let take = |(_, key)| self.small.remove(&key).or_else(|| self.large.remove(&key));
        smallest.and_then(take).into_iter().collect()
    }

    /// Takes one batch of the small tasks among `keys`. Those that do not fit stay queued.
    fn take_small(&mut self, keys: &[TaskKey], max_bytes: u64) -> Vec<Task> {
        let mut small: Tasks = keys.iter().filter_map(|key| self.small.remove_entry(key)).collect();
        let taken = take_batch(&mut small, MAX_BATCH_CONTENTS, max_bytes);
        self.small.extend(small);
        taken
    }

    /// Takes tasks among `keys` out of their turn, if the queue holds more than one batch. Worker 0
    /// takes only small ones.
    fn take_ahead_of_backlog(
        &mut self,
        keys: impl Iterator<Item = TaskKey>,
        worker: usize,
    ) -> Vec<Task> {
        if self.queued_bytes <= BATCH_BYTES {
            return Vec::new();
        }

        let keys: Vec<TaskKey> = keys.collect();
        let mut taken = self.take_small(&keys, BATCH_BYTES);
        if taken.is_empty() && worker != SMALL_TASK_WORKER {
            let first = keys.iter().filter(|key| self.large.contains_key(key)).min();
            taken.extend(first.and_then(|key| self.large.remove(key)));
        }
        taken
    }

    /// Takes the most urgent large task or batch of small ones. With `holds_small`, the small ones
    /// are still being batched.
    fn take_most_urgent(&mut self, worker: usize, holds_small: bool) -> Vec<Task> {
        let small =
            if holds_small { None } else { self.small.first_key_value().map(|(key, _)| *key) };
        let large = self.large.first_key_value().map(|(key, _)| *key);
        match (small, large) {
            (small, Some(large))
                if worker != SMALL_TASK_WORKER && small.is_none_or(|small| large < small) =>
            {
                self.large.pop_first().map(|(_, task)| task).into_iter().collect()
            }
            (Some(_), _) => {
                let max_tasks = if self.batcher.max_delay.is_zero() {
                    MAX_UNDELAYED_BATCH_CONTENTS
                } else {
                    MAX_BATCH_CONTENTS
                };
                take_batch(&mut self.small, max_tasks, BATCH_BYTES)
            }
            _ => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests;
