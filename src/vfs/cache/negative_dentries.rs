//! Leases for the kernel's negative dentries, which cache that a name does not exist. See
//! `src/docs/design/interfaces.md`.
//!
//! A lease is never revoked. Code that creates a name without a kernel request waits until the
//! lease expires.

use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use cairnfs_base::types::Ino;
use parking_lot::{Mutex, MutexGuard};

/// The time for which the kernel may cache a failed lookup.
const LEASE: Duration = Duration::from_secs(1);
/// Extra margin, because the kernel starts the lease only when the calling process runs again
/// (`fuse_lookup`, fs/fuse/dir.c).
const GRACE: Duration = Duration::from_millis(500);
/// Number of hash slots, 32 bytes each. A collision only costs time: an extra lookup, or a wait for
/// the other name's lease.
const SLOTS: usize = 1 << 15;

#[derive(Default)]
struct Slot {
    /// Hash of the name whose lookup failed last.
    last_missed_hash: u64,
    /// Expiry of the last lease on any name in this slot.
    expiry: Option<Instant>,
}

/// A hash table of failed lookups and their leases.
pub(crate) struct NegativeDentries {
    hasher: RandomState,
    slots: Vec<Mutex<Slot>>,
}

impl Default for NegativeDentries {
    fn default() -> Self {
        Self { hasher: RandomState::new(), slots: (0..SLOTS).map(|_| Mutex::default()).collect() }
    }
}

impl NegativeDentries {
    fn hash(&self, directory: Ino, name: &[u8]) -> u64 {
        self.hasher.hash_one((directory, name))
    }

    fn lock_slot(&self, hash: u64) -> MutexGuard<'_, Slot> {
        self.slots[hash as usize % SLOTS].lock()
    }

    /// Records a failed lookup. Grants a lease only from the second miss on, because every name is
    /// looked up once before it is created.
    pub fn record_miss(&self, directory: Ino, name: &[u8], now: Instant) -> Option<Duration> {
        let hash = self.hash(directory, name);
        let mut slot = self.lock_slot(hash);
        if slot.last_missed_hash != hash {
            slot.last_missed_hash = hash;
            return None;
        }

        slot.expiry = slot.expiry.max(Some(now + LEASE + GRACE));
        Some(LEASE)
    }

    /// Returns how long the kernel may still report that the name does not exist.
    pub fn remaining_lease(&self, directory: Ino, name: &[u8], now: Instant) -> Duration {
        let expiry = self.lock_slot(self.hash(directory, name)).expiry;
        expiry.unwrap_or(now).saturating_duration_since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_starts_at_second_miss_and_expires() {
        let negative_dentries = NegativeDentries::default();
        let now = Instant::now();
        assert_eq!(negative_dentries.record_miss(Ino::ROOT, b"a", now), None);
        assert_eq!(negative_dentries.remaining_lease(Ino::ROOT, b"a", now), Duration::ZERO);
        assert_eq!(negative_dentries.record_miss(Ino::ROOT, b"a", now), Some(LEASE));

        // Other names collide with its slot.
        for other in 0..20 * SLOTS {
            assert_eq!(negative_dentries.record_miss(Ino::ROOT, &other.to_le_bytes(), now), None);
        }
        assert_eq!(negative_dentries.remaining_lease(Ino::ROOT, b"a", now + LEASE), GRACE);
        assert_eq!(
            negative_dentries.remaining_lease(Ino::ROOT, b"a", now + LEASE * 2),
            Duration::ZERO
        );
    }
}
