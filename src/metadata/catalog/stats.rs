//! Volume-wide counters, and the change that one transaction makes to them.
//!
//! A transaction collects its changes in a [`StatsDelta`]. The commit adds that to [`Stats`] and
//! stores the result with the changed rows, so reading the counters needs no scan.
//!
//! A change to a row is counted by subtracting the old row and adding the new one.
//!
//! A replica is *good* if it is *verified*, or if its backend only *claims* to hold it. A good
//! replica is *trusted* if it was checked at or after its backend's `trusted_since`. That time
//! moves forward when the backend was offline for too long or its disk was replaced.

use std::collections::BTreeMap;

use cairnfs_base::types::{BackendId, FileKind, Timestamp};

use super::coverage::{Coverage, TrustedSince};
use crate::records::{ContentRecord, CopyState, Extension, InodeRecord, QueueRecord, Stored};

impl Stored for Stats {
    const VERSION: u8 = 3;
    /// The encoded defaults of the fields that older rows lack: first `corrupt` and `lost`, then
    /// `trusted` and `newest`. The upgrades to metadata formats 5 and 7 count their real values.
    const ADDED: &'static [&'static [u8]] = &[&[0, 0], &[0, 0]];

    fn extension(&self) -> Extension {
        [self.ignored_files, self.ignored_bytes]
    }

    fn set_extension(&mut self, [files, bytes]: Extension) {
        self.ignored_files = files;
        self.ignored_bytes = bytes;
    }
}

/// Counters of the whole volume; exact after every commit.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Stats {
    /// Number of regular files that are not ignored.
    pub files: u64,
    /// Number of directories.
    pub directories: u64,
    /// Sum of the sizes of those files.
    pub bytes: u64,
    /// Number of content records with `refs > 0`, without lost ones that only snapshots have.
    pub pins: u64,
    /// Pins by state: `below_min`, `below_target`, `at_target`, `over_max`.
    pub pins_by_state: [u64; 4],
    /// Pins with a replica that a backend claims but that is not verified.
    pub unverified: u64,
    /// Number of rows in the replication queue.
    pub queued: u64,
    /// Queue rows whose last attempt failed.
    pub failed: u64,
    /// Replica count and bytes (content size) of the pins on each backend.
    pub backends: BTreeMap<BackendId, (u64, u64)>,
    /// Pins with a corrupt replica.
    pub corrupt: u64,
    /// Pins with a lost replica.
    pub lost: u64,
    /// Verified and claimed replica counts per backend, for replicas checked since the backend's
    /// `trusted_since`. Its other replicas in `backends` are suspect.
    pub trusted: BTreeMap<BackendId, (u64, u64)>,
    /// Latest replica check time per backend, including replicas that no longer exist. A new
    /// `trusted_since` must be later than this, regardless of the clock.
    pub newest: BTreeMap<BackendId, Timestamp>,
    /// Number of ignored regular files.
    #[serde(skip)]
    pub ignored_files: u64,
    /// Sum of their sizes.
    #[serde(skip)]
    pub ignored_bytes: u64,
}

/// The change to the number of replicas on one backend, and to their total size.
#[derive(Debug, Clone, Copy, Default)]
struct UsageDelta {
    copies: i64,
    bytes: i64,
}

/// The change to the numbers of one backend's replicas that were checked since its `trusted_since`.
#[derive(Debug, Clone, Copy, Default)]
struct TrustedDelta {
    verified: i64,
    claimed: i64,
}

/// Whether a row's contribution is added to the counters or subtracted from them.
#[derive(Debug, Clone, Copy)]
enum Direction {
    Add,
    Subtract,
}

impl Direction {
    fn sign(self) -> i64 {
        match self {
            Self::Add => 1,
            Self::Subtract => -1,
        }
    }
}

/// One transaction's change to the counters. A field that [`Stats`] also has is the change to that
/// field.
#[derive(Debug, Clone, Default)]
pub struct StatsDelta {
    files: i64,
    directories: i64,
    bytes: i64,
    ignored_files: i64,
    ignored_bytes: i64,
    pins: i64,
    pins_by_state: [i64; 4],
    unverified: i64,
    queued: i64,
    failed: i64,
    backends: BTreeMap<BackendId, UsageDelta>,
    pub corrupt: i64,
    pub lost: i64,
    trusted: BTreeMap<BackendId, TrustedDelta>,
    /// Backends whose `trusted_since` moved past all their replica checks, which resets their
    /// trusted counts.
    pub distrusted: Vec<BackendId>,
    /// Backends removed from the volume. Their replicas were removed first.
    pub forgotten: Vec<BackendId>,
    newest: BTreeMap<BackendId, Timestamp>,
    /// The change to the counts of files by the set of locations that hold their content.
    pub coverage: Coverage,
    /// Whether the counters must be stored even if `files`, `directories` and `bytes` are
    /// unchanged.
    pub touched: bool,
    /// Bytes of content that lost its last reference.
    pub released: u64,
    /// Whether an unreferenced content was queued for replication because something refers to it
    /// again, such as a snapshot or a restore point.
    pub has_requeued: bool,
}

impl StatsDelta {
    /// Returns whether the commit can skip storing the counters.
    pub fn is_empty(&self) -> bool {
        let counts =
            [self.files, self.directories, self.bytes, self.ignored_files, self.ignored_bytes];
        !self.touched && counts.iter().all(|count| *count == 0)
    }

    /// Counts a change to an inode record.
    pub fn inode(&mut self, before: Option<&InodeRecord>, after: Option<&InodeRecord>) {
        for (record, direction) in [(before, Direction::Subtract), (after, Direction::Add)] {
            let Some(record) = record else { continue };
            let sign = direction.sign();
            match record.kind {
                FileKind::File if record.is_ignored => {
                    self.ignored_files += sign;
                    self.ignored_bytes += sign * record.size.cast_signed();
                }
                FileKind::File => {
                    self.files += sign;
                    self.bytes += sign * record.size.cast_signed();
                }
                FileKind::Directory => self.directories += sign,
                _ => {}
            }
        }
    }

    /// Counts a change to a content record.
    pub fn content(
        &mut self,
        before: Option<&ContentRecord>,
        after: Option<&ContentRecord>,
        since: &TrustedSince,
    ) {
        if let Some(before) = before
            && let Some(after) = after
            && before.refs + before.ignored_refs > 0
            && after.refs + after.ignored_refs == 0
        {
            self.released += before.tsize;
        }

        let is_pin = |record: &&ContentRecord| record.is_pin();
        if let Some(before) = before.filter(is_pin) {
            self.coverage.remove_record(before, since);
            self.count_pin(before, since, Direction::Subtract);
        }
        if let Some(after) = after.filter(is_pin) {
            self.coverage.add_record(after, since);
            self.count_pin(after, since, Direction::Add);
        }
    }

    fn count_pin(&mut self, record: &ContentRecord, since: &TrustedSince, direction: Direction) {
        let sign = direction.sign();
        self.touched = true;
        self.pins += sign;
        self.pins_by_state[record.pin as usize] += sign;
        self.unverified += sign * i64::from(record.is_unverified());
        self.corrupt += sign * i64::from(record.has_copy(CopyState::Corrupt));
        self.lost += sign * i64::from(record.has_copy(CopyState::Lost));

        self.count_replicas(record, since, direction);
    }

    /// Counts the good replicas of `record` in the counters of their backends.
    fn count_replicas(
        &mut self,
        record: &ContentRecord,
        since: &TrustedSince,
        direction: Direction,
    ) {
        let sign = direction.sign();
        for copy in record.good_copies() {
            let usage = self.backends.entry(copy.backend.clone()).or_default();
            usage.copies += sign;
            usage.bytes += sign * record.size.cast_signed();

            if copy.at >= since.get(&copy.backend).copied().unwrap_or_default() {
                let trusted = self.trusted.entry(copy.backend.clone()).or_default();
                if copy.state == CopyState::Verified {
                    trusted.verified += sign;
                } else {
                    trusted.claimed += sign;
                }
            }

            let newest = self.newest.entry(copy.backend.clone()).or_default();
            *newest = copy.at.max(*newest);
        }
    }

    /// Counts a change to a queue row.
    pub fn queue(&mut self, before: Option<&QueueRecord>, after: Option<&QueueRecord>) {
        for (record, direction) in [(before, Direction::Subtract), (after, Direction::Add)] {
            let Some(record) = record else { continue };
            let sign = direction.sign();
            self.touched = true;
            self.queued += sign;
            self.failed += sign * i64::from(!record.last_error.is_empty());
        }
    }
}

impl Stats {
    /// Estimates the number of blocks in all pins, to size a garbage collection mark set. Snapshots
    /// retain content that `bytes` does not include, so the fullest location is considered too.
    #[must_use]
    pub fn blocks_estimate(&self) -> u64 {
        /// The block size that the estimate assumes.
        const BLOCK_BYTES: u64 = 256 << 10;

        let fullest_bytes = self.backends.values().map(|(_, bytes)| *bytes).max().unwrap_or(0);
        let bytes = self.bytes.max(fullest_bytes).saturating_add(self.ignored_bytes);
        (self.pins + self.ignored_files).saturating_mul(2).saturating_add(bytes / BLOCK_BYTES)
    }

    /// Returns whether the counters are equal. Ignores `newest`, which may reflect deleted
    /// replicas.
    pub(crate) fn has_same_counters(mut self, mut other: Self) -> bool {
        self.newest.clear();
        other.newest.clear();
        self == other
    }

    /// Carries `newest` over from `before` into a recount, which cannot see deleted replicas.
    pub(crate) fn with_newest_from(mut self, before: &Self) -> Self {
        self.merge_newest(&before.newest);
        self
    }

    fn merge_newest(&mut self, check_times: &BTreeMap<BackendId, Timestamp>) {
        for (id, checked_at) in check_times {
            let newest = self.newest.entry(id.clone()).or_default();
            *newest = (*checked_at).max(*newest);
        }
    }

    /// Returns the counters after a transaction that made the change `delta`.
    #[must_use]
    pub fn plus(&self, delta: &StatsDelta) -> Self {
        let mut sum = self.clone();
        let add = |value: &mut u64, change: i64| *value = value.saturating_add_signed(change);
        add(&mut sum.files, delta.files);
        add(&mut sum.directories, delta.directories);
        add(&mut sum.bytes, delta.bytes);
        add(&mut sum.ignored_files, delta.ignored_files);
        add(&mut sum.ignored_bytes, delta.ignored_bytes);
        add(&mut sum.pins, delta.pins);
        for (value, change) in sum.pins_by_state.iter_mut().zip(delta.pins_by_state) {
            add(value, change);
        }
        add(&mut sum.unverified, delta.unverified);
        add(&mut sum.queued, delta.queued);
        add(&mut sum.failed, delta.failed);
        add(&mut sum.corrupt, delta.corrupt);
        add(&mut sum.lost, delta.lost);

        for (id, change) in &delta.backends {
            let (copies, bytes) = sum.backends.entry(id.clone()).or_default();
            add(copies, change.copies);
            add(bytes, change.bytes);
        }
        sum.backends.retain(|_, (copies, bytes)| *copies > 0 || *bytes > 0);

        for id in &delta.distrusted {
            sum.trusted.remove(id);
        }
        for (id, change) in &delta.trusted {
            let (verified, claimed) = sum.trusted.entry(id.clone()).or_default();
            add(verified, change.verified);
            add(claimed, change.claimed);
        }
        sum.trusted.retain(|_, (verified, claimed)| *verified > 0 || *claimed > 0);

        for id in &delta.forgotten {
            sum.newest.remove(id);
        }
        sum.merge_newest(&delta.newest);
        sum
    }
}
