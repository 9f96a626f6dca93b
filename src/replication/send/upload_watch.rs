//! Follows the uploads of one content on behalf of a caller that waits for its replicas.
//!
//! Only the locations that the wait *needs* count: those whose replica would bring it closer to its
//! end. A failed upload stays worth waiting for until it has failed several times in a row without
//! storing anything.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::TryRecord;

use super::deadline::UploadState;
use super::sender::BATCH_BYTES;
use crate::machine::{Candidate, Locations};
use crate::shared::Shared;

/// After this many fruitless attempts in a row, retries no longer count as progress.
const MAX_FAILURES: u32 = 3;
/// The longest time for which a wait leaves a failed upload to its backoff, while it expects the
/// retry to help.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(5);

/// What one poll has found out about a content's upload to one location.
#[derive(Clone, Copy)]
struct Sample {
    /// The failed attempts in the content's queue row.
    attempts: u32,
    /// The bytes that all uploads have stored at the location.
    uploaded_bytes: u64,
    is_running: bool,
}

/// The attempts to upload a content to one location during a wait.
struct Attempts {
    last_sample: Sample,
    /// The attempts that have failed since the wait began, or since one stored something.
    failures: u32,
    /// Whether the location has stored something during the present attempt.
    has_stored: bool,
    /// How many more failures are excused by `has_stored`. The stored bytes may have been those of
    /// another content, so this allows only one for each batch of this one.
    excuses: u64,
    /// When the last attempt was seen to fail, until its retry is due.
    failed_at: Option<Instant>,
}

impl Attempts {
    /// Begins with `sample`. An outage may have left many failed attempts, which do not count.
    fn new(sample: Sample, content_bytes: u64) -> Self {
        Self {
            last_sample: sample,
            failures: 0,
            has_stored: false,
            excuses: content_bytes / BATCH_BYTES as u64,
            failed_at: None,
        }
    }

    fn update(&mut self, sample: Sample, now: Instant) {
        let previous = std::mem::replace(&mut self.last_sample, sample);
        self.has_stored |= (previous.is_running || sample.is_running)
            && sample.uploaded_bytes > previous.uploaded_bytes;

        let new_failures = sample.attempts.saturating_sub(previous.attempts);
        if new_failures == 0 {
            return;
        }

        if std::mem::take(&mut self.has_stored) && self.excuses > 0 {
            self.excuses -= 1;
            self.failures = 0;
        } else {
            self.failures = self.failures.saturating_add(new_failures);
        }
        self.failed_at = self.may_succeed().then_some(now);
    }

    fn may_succeed(&self) -> bool {
        self.failures < MAX_FAILURES
    }
}

/// The result of [`UploadWatch::poll`].
pub(super) struct Uploads<'l> {
    pub state: UploadState,
    /// The needed locations at which the upload is running.
    pub running: Vec<&'l Candidate>,
    /// Whether a failed upload should be retried now, because its backoff might outlast the wait.
    pub is_retry_due: bool,
}

/// The uploads of one content during one wait.
pub(super) struct UploadWatch<'s> {
    shared: &'s Shared,
    root: Cid,
    by_location: HashMap<BackendId, Attempts>,
}

impl<'s> UploadWatch<'s> {
    pub fn new(shared: &'s Shared, root: Cid) -> Self {
        Self { shared, root, by_location: HashMap::new() }
    }

    /// Returns the state of the uploads to the locations for which `is_needed` returns true.
    /// `tries` are the failed attempts in the content's queue row.
    pub fn poll<'l>(
        &mut self,
        locations: &'l Locations,
        is_needed: impl Fn(&Candidate) -> bool,
        tries: &[TryRecord],
        content_bytes: u64,
    ) -> Uploads<'l> {
        let shared = self.shared;
        let now = shared.clock.instant();
        let retry_pause = MAX_RETRY_PAUSE.min(shared.options.level_deadline / 2);
        let working =
            || locations.all.iter().filter(|location| location.available && !location.paused);

        let mut uploads =
            Uploads { state: UploadState::Idle, running: Vec::new(), is_retry_due: false };
        for location in working().filter(|location| is_needed(location)) {
            let id = &location.id;
            let queues = shared.machine.queues().lock();
            let is_running = queues.is_running_at(id, &self.root);
            // A content gets no new task until its tasks at all locations have ended.
            let is_under_way = working().any(|other| queues.has_task_at(&other.id, &self.root))
                || queues.is_overflowing(id);
            drop(queues);

            let tried = tries.iter().find(|tried| tried.backend == *id);
            let sample = Sample {
                attempts: tried.map_or(0, |tried| tried.attempts),
                uploaded_bytes: shared.registry.bytes_uploaded_to(id),
                is_running,
            };
            let attempts = self
                .by_location
                .entry(id.clone())
                .or_insert_with(|| Attempts::new(sample, content_bytes));
            attempts.update(sample, now);

            if is_under_way && attempts.may_succeed() {
                uploads.state = UploadState::Advancing;
            } else if is_running {
                uploads.state = uploads.state.max(UploadState::Retrying);
            }

            let has_paused = attempts.failed_at.take_if(|time| now >= *time + retry_pause);
            uploads.is_retry_due |= has_paused.is_some() && !is_running;
            uploads.running.extend(is_running.then_some(location));
        }

        uploads
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::runtime::{Clock, PausedClock};

    use super::*;

    /// Returns how many attempts fail before the wait loses hope, if each one stores `bytes`.
    fn tolerated_failures(content_bytes: u64, bytes: u64) -> u32 {
        let now = PausedClock::default().instant();
        let earlier_attempts = 20;
        let mut sample = Sample { attempts: earlier_attempts, uploaded_bytes: 0, is_running: true };
        let mut attempts = Attempts::new(sample, content_bytes);
        while attempts.may_succeed() {
            sample.attempts += 1;
            sample.uploaded_bytes += bytes;
            attempts.update(sample, now);
        }
        sample.attempts - earlier_attempts
    }

    #[test]
    fn attempts_that_store_something_are_excused_once_per_batch() {
        let batch = BATCH_BYTES as u64;
        assert_eq!(tolerated_failures(100 * batch, 0), MAX_FAILURES);
        assert_eq!(tolerated_failures(100 * batch, batch), 100 + MAX_FAILURES);
        assert_eq!(tolerated_failures(100, batch), MAX_FAILURES);
    }
}
