//! User operations on the replication queue: pause, resume, retry, cancel and verify.
//!
//! Each file content that needs replication has a durable queue row in the metadata, and some of
//! them also have tasks in the in-memory queues. A retry or a cancellation changes the row first,
//! and the tasks afterwards. A caller that requests a verification can *watch* the content to get
//! its outcomes.

use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::{ContentRecord, MetadataError, QueueRecord, Risk};

use super::planning::job::{Job, Plan};
use super::planning::outcome::Outcome;
use super::queue::task::Task;
use super::scheduling::{CANCEL_DURATION, is_cancelled};
use super::state::Machine;
use super::time::plus;

/// Error text stored in the queue row of a cancelled content.
pub(crate) const CANCELLED: &str = "cancelled by the user";

impl Machine {
    /// Returns whether the row's cancellation is still in effect.
    #[must_use]
    pub fn is_cancelled(&self, row: &QueueRecord) -> bool {
        is_cancelled(row, self.clock.now())
    }

    /// Applies changed pause flags. Tasks for paused backends are replanned, and work for resumed
    /// backends becomes due.
    pub fn pauses_changed(&self) {
        let locations = self.locations();
        let mut queues = self.queues.lock();
        for location in &locations.all {
            queues.pause(&location.id, location.paused);
            if location.paused {
                queues.empty(&location.id);
            }
        }
        queues.request_hurried_scan();
    }

    /// Clears the retry delays and cancellations of `roots` and plans them immediately. Contents
    /// that need no work are skipped.
    ///
    /// # Errors
    /// Fails if the metadata cannot be updated.
    pub fn retry(&self, roots: &[Cid]) -> Result<(), MetadataError> {
        let locations = self.locations();
        let moment = self.moment(&locations);
        {
            let _recording = self.recording.lock();
            self.namespace.update_contents(roots, &mut |root, record, row| {
                if let Some(row) = row {
                    if std::mem::take(&mut row.cancelled) {
                        row.last_error.clear();
                    }
                    row.forget_failures();
                }
                self.reconcile(root, record, row, &moment);
            })?;
        }

        self.queues.lock().submit(roots);
        Ok(())
    }

    /// Like [`Machine::retry`], for one page of the whole queue. Returns the number of rows and the
    /// cursor for the next page.
    ///
    /// # Errors
    /// Fails if the metadata cannot be read or updated.
    pub fn retry_page(
        &self,
        after: Option<&Cid>,
        limit: usize,
    ) -> Result<(u64, Option<Cid>), MetadataError> {
        let page = self.namespace.queue_page(after, limit)?;
        let last = page.last().map(|(root, _)| *root);
        // The scan that follows a retry of the whole queue ignores retry delays, so only cancelled
        // rows need a write.
        let cancelled = page.iter().filter(|(_, row)| row.cancelled);
        let roots: Vec<Cid> = cancelled.map(|(root, _)| *root).collect();
        self.retry(&roots)?;
        Ok((page.len() as u64, last))
    }

    /// Suspends work on a content for one day, or until it is retried. Queued tasks are removed and
    /// running ones finish. Returns false if the content has no queue row.
    ///
    /// # Errors
    /// Fails if the metadata cannot be updated.
    pub fn cancel(&self, root: &Cid) -> Result<bool, MetadataError> {
        let until = plus(self.clock.now(), CANCEL_DURATION);
        let mut cancelled = false;
        {
            let _recording = self.recording.lock();
            self.namespace.update_contents(&[*root], &mut |_, _, row| {
                cancelled = row.is_some();
                if let Some(row) = row {
                    row.cancelled = true;
                    row.not_before = until;
                    row.last_error = CANCELLED.into();
                }
            })?;
        }

        if cancelled {
            self.queues.lock().withdraw(root);
        }
        Ok(cancelled)
    }

    /// Queues `job`, an upload or a check of the replica, on each of `ids`, behind riskier work.
    /// Returns false if the content is busy or a backend is paused; the caller should retry later.
    /// With `watch`, the outcomes are kept until [`Machine::unwatch`].
    #[must_use]
    pub fn request_jobs(
        &self,
        ids: &[BackendId],
        job: Job,
        content: (&Cid, &ContentRecord),
        watch: bool,
    ) -> bool {
        let (root, record) = content;
        let locations = self.locations();
        if ids.iter().any(|id| locations.get(id).is_none_or(|location| location.paused)) {
            return false;
        }

        let task = Task { root: *root, bytes: record.stored_bytes(), job };
        let tasks: Vec<(BackendId, Task)> = ids.iter().map(|id| (id.clone(), task)).collect();
        let mut queues = self.queues.lock();
        if queues.is_busy(root) || self.watched.lock().contains_key(root) {
            return false;
        }

        queues.assign(Risk::of(record, None), &tasks);
        let is_queued = queues.in_hand(root) > 0;
        if is_queued && watch {
            self.watched.lock().insert(*root, Vec::new());
        }
        is_queued
    }

    /// Queues a full verification of the replica on `id`, without watching its outcome. Returns
    /// false in the same cases as [`Machine::request_jobs`].
    pub(crate) fn assign_verification(
        &self,
        id: &BackendId,
        root: &Cid,
        record: &ContentRecord,
    ) -> bool {
        let watch = false;
        self.request_jobs(std::slice::from_ref(id), Job::Verify, (root, record), watch)
    }

    /// Returns the latest outcome at each location for a watched content.
    #[must_use]
    pub fn seen_of(&self, root: &Cid) -> Vec<(BackendId, Outcome)> {
        self.watched.lock().get(root).cloned().unwrap_or_default()
    }

    pub(crate) fn is_watched(&self, root: &Cid) -> bool {
        self.watched.lock().contains_key(root)
    }

    /// Stops watching a content and discards its outcomes.
    pub fn unwatch(&self, root: &Cid) {
        self.watched.lock().remove(root);
    }

    /// Stores the outcomes of watched contents. A location's first `Bad` outcome is never replaced.
    pub(super) fn notify_watchers(&self, id: &BackendId, outcomes: &[(Cid, Outcome)]) {
        let mut watched = self.watched.lock();
        if watched.is_empty() {
            return;
        }

        for (root, outcome) in outcomes {
            let Some(latest) = watched.get_mut(root) else { continue };
            match latest.iter_mut().find(|(backend, _)| backend == id) {
                Some((_, Outcome::Bad(_))) => {}
                Some((_, earlier_outcome)) => earlier_outcome.clone_from(outcome),
                None => latest.push((id.clone(), outcome.clone())),
            }
        }
    }

    /// Returns whether the planner has no job to run for the content now.
    #[must_use]
    pub fn is_stuck(&self, root: &Cid, record: &ContentRecord) -> bool {
        let locations = self.locations();
        !matches!(self.plan(root, record, &self.moment(&locations)).plan, Plan::Act(_))
    }

    /// Returns whether the content is awaiting planning, queued or running.
    #[must_use]
    pub fn is_busy(&self, root: &Cid) -> bool {
        self.queues.lock().is_busy(root)
    }
}
