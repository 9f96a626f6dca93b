//! The age and size of a file's uncommitted changes.
//!
//! A change becomes safer in stages. A flush makes it durable on the local disk. The journal can
//! carry it to the backends. A commit hashes it into blocks, after which the file is *clean*. The
//! *commit timer* takes these steps for files that no program syncs.
//!
//! The summary has a lock of its own, so that the timer and `cairn status` can read it while a
//! commit holds the file's state. All instants come from the injected clock.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A commit is worth its upload if that is at most this many times the bytes written.
pub(crate) const MAX_AMPLIFICATION: u64 = 2;
/// A commit may always upload this much, however little was written.
const CHEAP_COMMIT_BYTES: u64 = 128 << 10;
/// That allowance grows with the age of the changes, by about 1 MiB in ten minutes. It bounds the
/// traffic of a file that changes all the time, and lets one that has changed once leave the journal.
const ALLOWED_BYTES_PER_SECOND: u64 = 1750;

/// The summary of one file's uncommitted changes, or `None` while the file is clean. It changes
/// only under the write lock of the file's state, except for the flags that the commit timer sets.
#[derive(Default)]
pub struct Pending(Mutex<Option<Changes>>);

/// The age and size of a file's uncommitted changes, and the extent to which they have been saved.
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
#[derive(Debug, Clone, Copy)]
pub struct Changes {
    /// The time of the first change since the last commit.
    pub dirty_since: Instant,
    /// The time from which the age of the changes is counted. It starts as `dirty_since`, and is
    /// reset whenever the timer puts the changes into the journal instead of committing them.
    pub uncommitted_since: Instant,
    /// The time of the first change that is not durable on the local disk.
    pub unflushed_since: Option<Instant>,
    /// Bytes written since the last commit; an overwritten byte counts again.
    pub written: u64,
    /// An `fsync` has acknowledged some of the changes.
    pub acknowledged: bool,
    /// A `close` or an `fsync` waits for their commit.
    pub is_awaited: bool,
    /// The timer has queued a commit. If it fails, the committer's own backoff takes over.
    pub commit_queued: bool,
    /// A timed flush has failed, and the failure was reported.
    pub flush_failed: bool,
    /// All of the changes are in the journal.
    pub journaled: bool,
    /// The bytes that a commit would upload, as of the last patch.
    pub commit_bytes: u64,
    /// When the file was closed, if it has not changed since.
    pub closed: Option<Instant>,
}

impl Changes {
    pub(crate) fn age(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.uncommitted_since)
    }

    /// Returns whether these changes do not justify an upload of `bytes` yet.
    pub(crate) fn is_too_costly(&self, bytes: u64, now: Instant) -> bool {
        let age = now.saturating_duration_since(self.dirty_since);
        let allowance = CHEAP_COMMIT_BYTES + age.as_secs() * ALLOWED_BYTES_PER_SECOND;
        bytes > self.written.saturating_mul(MAX_AMPLIFICATION).max(allowance)
    }

    /// Returns whether the journal has the changes, and a commit is not worth its bytes yet.
    pub(crate) fn stays_in_journal(&self, now: Instant) -> bool {
        self.journaled && self.is_too_costly(self.commit_bytes, now)
    }
}

impl Pending {
    pub fn get(&self) -> Option<Changes> {
        *self.0.lock()
    }

    /// Notes a change of the file's bytes, size or mtime.
    pub fn note_change(&self, now: Instant) {
        let mut pending = self.0.lock();
        let changes = pending.get_or_insert_with(|| Changes {
            dirty_since: now,
            uncommitted_since: now,
            unflushed_since: None,
            written: 0,
            acknowledged: false,
            is_awaited: false,
            commit_queued: false,
            flush_failed: false,
            journaled: false,
            commit_bytes: 0,
            closed: None,
        });

        changes.unflushed_since.get_or_insert(now);
        changes.journaled = false;
        changes.closed = None;
    }

    pub(crate) fn is_journaled(&self) -> bool {
        self.get().is_some_and(|changes| changes.journaled)
    }

    /// Applies `change` to the summary. Does nothing if the file is clean.
    pub fn update(&self, change: impl FnOnce(&mut Changes)) {
        if let Some(changes) = self.0.lock().as_mut() {
            change(changes);
        }
    }

    /// Marks the file as clean, after its changes were committed or discarded.
    pub fn clear(&self) {
        *self.0.lock() = None;
    }
}
