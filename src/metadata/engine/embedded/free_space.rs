//! Refuses commits when the disk is nearly full.
//!
//! The last part of the disk is a reserve. Deletions and garbage collection may use most of it, so
//! that a user can still free space.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::error::MetadataError;

/// Free space below which commits that only add data are refused. A table write that hits a full
/// disk blocks all commits until the volume is reopened (committed data is safe), so it is better
/// to refuse early.
pub(super) const RESERVE_BYTES: u64 = 64 << 20;

/// Free space below which deletions are refused too, because they also write.
pub(super) const DELETE_RESERVE_BYTES: u64 = 16 << 20;

/// Commits that may add rows from the reserve, if the disk was that full when the engine opened.
/// Mounting takes a few such commits, and the user must mount the volume to delete files.
const STARTUP_COMMITS: u64 = 1024;

/// Commits between free-space probes.
pub(super) const COMMITS_PER_PROBE: u64 = 32;

/// Whether a commit may free space, which decides how much of the reserve it may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CommitKind {
    /// The write is not expected to free space. This includes bulk commits and the flush on close.
    Adding,
    /// The commit deletes at least one row.
    Deleting,
}

/// Periodically sampled free space of the disk.
pub(super) struct FreeSpace {
    /// Measures the free bytes of the disk.
    pub(super) probe: Box<dyn Fn() -> std::io::Result<u64> + Send + Sync>,
    /// The number of calls to [`Self::admit`] so far.
    pub(super) commits: AtomicU64,
    /// The free bytes at the last probe, or `u64::MAX` if unknown.
    pub(super) free: AtomicU64,
    /// How many of the first commits may use the reserve; see [`STARTUP_COMMITS`].
    startup_commits: u64,
    /// Each running garbage collection holds a clone of this. While one exists, commits may add
    /// rows from the reserve.
    reclaimers: Arc<()>,
}

impl FreeSpace {
    pub(super) fn new(probe: impl Fn() -> std::io::Result<u64> + Send + Sync + 'static) -> Self {
        let is_full = probe().is_ok_and(|free| free < RESERVE_BYTES);
        Self {
            probe: Box::new(probe),
            commits: AtomicU64::new(0),
            free: AtomicU64::new(u64::MAX),
            startup_commits: if is_full { STARTUP_COMMITS } else { 0 },
            reclaimers: Arc::default(),
        }
    }

    /// Returns a guard. Until it is dropped, any commit may use the reserve as a deletion may.
    pub(super) fn reclaim_guard(&self) -> Arc<()> {
        Arc::clone(&self.reclaimers)
    }

    /// Fails with `NoSpace` if the disk is too full for a commit. Commits that delete rows may use
    /// part of the reserve.
    pub(super) fn admit(&self, kind: CommitKind) -> Result<(), MetadataError> {
        let last_free = self.free.load(Ordering::Relaxed);
        let commit_number = self.commits.fetch_add(1, Ordering::Relaxed);
        let is_probe_due = commit_number.is_multiple_of(COMMITS_PER_PROBE);
        // Within the reserve, every commit probes, so that freed space is noticed at once.
        let free = if is_probe_due || last_free < RESERVE_BYTES {
            // If the probe fails, assume there is space. The log write will report a full disk.
            let free = (self.probe)().unwrap_or(u64::MAX);
            self.free.store(free, Ordering::Relaxed);
            free
        } else {
            last_free
        };

        let is_reclaiming = || Arc::strong_count(&self.reclaimers) > 1;
        let deletes_rows = kind == CommitKind::Deleting;
        let reserve = if deletes_rows || commit_number < self.startup_commits || is_reclaiming() {
            DELETE_RESERVE_BYTES
        } else {
            RESERVE_BYTES
        };
        if free < reserve { Err(MetadataError::NoSpace) } else { Ok(()) }
    }
}
