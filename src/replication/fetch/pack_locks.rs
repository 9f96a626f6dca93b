//! Lets one thread at a time download from a pack, which is an object that holds many blocks.
//!
//! Such a download also stores the neighbouring blocks, so a thread that has waited for the lock
//! often finds that its block has arrived.

use std::hash::{BuildHasher, Hash, RandomState};

use parking_lot::{Mutex, MutexGuard};

/// The number of locks, which also bounds the downloads in flight, of about 4 MiB each.
const LOCKS: usize = 8;

/// A fixed set of locks, to which packs are assigned by their hash.
#[derive(Default)]
pub(crate) struct PackLocks {
    hasher: RandomState,
    locks: [Mutex<()>; LOCKS],
}

impl PackLocks {
    pub fn lock(&self, pack: impl Hash) -> MutexGuard<'_, ()> {
        self.locks[self.hasher.hash_one(pack) as usize % LOCKS].lock()
    }
}
