//! Lets one thread at a time download from a pack.

use std::hash::{BuildHasher, Hash, RandomState};

use parking_lot::{Mutex, MutexGuard};

/// Bounds the downloads in flight, of about 4 MiB each.
const LOCKS: usize = 8;

#[derive(Default)]
pub(crate) struct PackLocks {
    hasher: RandomState,
    locks: [Mutex<()>; LOCKS],
}

impl PackLocks {
    pub(super) fn lock(&self, pack: impl Hash) -> MutexGuard<'_, ()> {
        self.locks[self.hasher.hash_one(pack) as usize % LOCKS].lock()
    }
}
