//! Leases on names that are not there: the kernel's negative dentries (decision 0031).
//!
//! None is taken back. Who makes a name behind the kernel's back waits until its lease is over.

use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

use crate::types::Ino;

/// For so long the kernel says by itself that a name is not there.
const LEASE: Duration = Duration::from_secs(1);
/// The kernel counts from when its caller runs again (`fuse_lookup`, fs/fuse/dir.c).
const GRACE: Duration = Duration::from_millis(500);
/// Of 32 bytes each. Names that share one cost time only: a lookup, or a wait for the other's lease.
const SLOTS: usize = 1 << 15;

#[derive(Default)]
struct Slot {
    /// Hash of the name that was missed last.
    missed: u64,
    /// The end of all leases on names of this slot.
    until: Option<Instant>,
}

/// Names that were looked for in vain.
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
    fn slot(&self, directory: Ino, name: &[u8]) -> (MutexGuard<'_, Slot>, u64) {
        let hash = self.hasher.hash_one((directory, name));
        (self.slots[hash as usize % SLOTS].lock(), hash)
    }

    /// A lease from the second miss on: each name is missed once before it is made.
    pub fn miss(&self, directory: Ino, name: &[u8], now: Instant) -> Option<Duration> {
        let (mut slot, hash) = self.slot(directory, name);
        (std::mem::replace(&mut slot.missed, hash) == hash).then(|| {
            slot.until = slot.until.max(Some(now + LEASE + GRACE));
            LEASE
        })
    }

    /// For how long the kernel may still deny the name.
    pub fn left(&self, directory: Ino, name: &[u8], now: Instant) -> Duration {
        let until = self.slot(directory, name).0.until;
        until.unwrap_or(now).saturating_duration_since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_comes_with_the_second_miss_and_ends_by_time_alone() {
        let (negative_dentries, now) = (NegativeDentries::default(), Instant::now());
        assert_eq!(negative_dentries.miss(Ino::ROOT, b"a", now), None);
        assert_eq!(negative_dentries.left(Ino::ROOT, b"a", now), Duration::ZERO);
        assert_eq!(negative_dentries.miss(Ino::ROOT, b"a", now), Some(LEASE));
        // Others come to its slot.
        for other in 0..20 * SLOTS {
            assert_eq!(negative_dentries.miss(Ino::ROOT, &other.to_le_bytes(), now), None);
        }
        assert_eq!(negative_dentries.left(Ino::ROOT, b"a", now + LEASE), GRACE);
        assert_eq!(negative_dentries.left(Ino::ROOT, b"a", now + LEASE * 2), Duration::ZERO);
    }
}
