//! Refuses commits when the disk is nearly full.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::metadata::error::MetadataError;

/// Below this much free space nothing is added. After a table that a full disk cut
/// no more commits are taken until the volume is opened again (what was committed
/// is safe): better to refuse while there is room.
pub(super) const RESERVE_BYTES: u64 = 64 << 20;

/// Below this nothing is removed either: removing writes, too.
pub(super) const DELETE_RESERVE_BYTES: u64 = 16 << 20;

/// Commits between two looks at the free space.
pub(super) const COMMITS_PER_PROBE: u64 = 32;

/// Free bytes of the disk, looked at now and then.
pub(super) struct FreeSpace {
    pub(super) probe: Box<dyn Fn() -> std::io::Result<u64> + Send + Sync>,
    pub(super) commits: AtomicU64,
    pub(super) free: AtomicU64,
}

impl FreeSpace {
    pub(super) fn new(probe: impl Fn() -> std::io::Result<u64> + Send + Sync + 'static) -> Self {
        Self { probe: Box::new(probe), commits: AtomicU64::new(0), free: AtomicU64::new(u64::MAX) }
    }

    /// Whether a commit has room: one that removes something may go further.
    pub(super) fn admit(&self, removes: bool) -> Result<(), MetadataError> {
        let known = self.free.load(Ordering::Relaxed);
        let due = self.commits.fetch_add(1, Ordering::Relaxed).is_multiple_of(COMMITS_PER_PROBE);
        let free = if due || known < RESERVE_BYTES {
            // A disk that does not tell is not full: the log will say.
            let free = (self.probe)().unwrap_or(u64::MAX);
            self.free.store(free, Ordering::Relaxed);
            free
        } else {
            known
        };
        let wanted = if removes { DELETE_RESERVE_BYTES } else { RESERVE_BYTES };
        if free < wanted { Err(MetadataError::NoSpace) } else { Ok(()) }
    }
}
