//! Names that are being created without a kernel request, as imports and restores do.
//!
//! While one is in progress, the kernel may cache neither the attributes of its directory nor those
//! of the new inodes. The kernel may also have cached that the name does not exist, for a limited
//! time called a *lease*. The creator must wait for that to expire.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use cairnfs_base::types::Ino;
use parking_lot::RwLock;

use super::negative_dentries::NegativeDentries;

/// The inodes that one creation may change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct CreateScope {
    /// The directory that gets the new name.
    pub parent: Ino,
    /// A lower bound of the inode numbers that it allocates.
    pub first_ino: Ino,
}

/// The creations in progress, and the leases on failed lookups that they must wait for.
#[derive(Default)]
pub(crate) struct ExternalCreates {
    /// Rises when a creation begins and when it ends.
    version: AtomicU64,
    /// The length of `active`, so that lookups take no lock while it is empty.
    count: AtomicU64,
    active: RwLock<Vec<CreateScope>>,
    negative_dentries: NegativeDentries,
}

impl ExternalCreates {
    /// Registers a creation. Returns how long the kernel may still deny that `name` exists.
    pub fn begin(&self, scope: CreateScope, name: &[u8]) -> Duration {
        let mut active = self.active.write();
        active.push(scope);
        self.count.fetch_add(1, Ordering::SeqCst);
        drop(active);
        self.version.fetch_add(1, Ordering::SeqCst);
        self.negative_dentries.remaining_lease(scope.parent, name, Instant::now())
    }

    /// Ends a creation that [`Self::begin`] has registered.
    pub fn end(&self, scope: CreateScope) {
        // The version rises first, so that a lookup that misses the entry sees the new version.
        self.version.fetch_add(1, Ordering::SeqCst);
        let mut active = self.active.write();
        if let Some(position) = active.iter().position(|other| *other == scope) {
            active.swap_remove(position);
            let previous_count = self.count.fetch_sub(1, Ordering::SeqCst);
            debug_assert_eq!(
                previous_count,
                active.len() as u64 + 1,
                "the creations are miscounted"
            );
        }
    }

    /// Returns the version to take before reading attributes that the kernel may cache.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::SeqCst)
    }

    /// Whether the kernel may cache attributes that were read at version `read_version`.
    pub fn may_cache(&self, ino: Ino, read_version: u64) -> bool {
        let is_affected = self.count.load(Ordering::SeqCst) > 0
            && self.active.read().iter().any(|scope| ino == scope.parent || ino >= scope.first_ino);
        !is_affected && self.version() == read_version
    }

    /// Returns how long the kernel may cache a lookup that failed at `read_version`, if at all.
    pub fn negative_lease(
        &self,
        directory: Ino,
        name: &[u8],
        read_version: u64,
    ) -> Option<Duration> {
        // The lease is recorded before the check. So a concurrent creation either finds the lease
        // and waits for it, or is found by the check, and then no lease is granted.
        let lease = self.negative_dentries.record_miss(directory, name, Instant::now())?;
        self.may_cache(directory, read_version).then_some(lease)
    }
}
