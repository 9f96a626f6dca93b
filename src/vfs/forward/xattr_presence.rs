//! Caches which inodes have no extended attributes, for a mount that forwards its calls to the
//! leader of a cluster.
//!
//! The kernel requests `security.capability` before a change, and the ACL after each lookup. Few
//! files have either, so the cache saves most of those round trips to the leader.

use std::time::Instant;

use cairnfs_base::types::Ino;
use parking_lot::Mutex;
use quick_cache::unsync::Cache;

use crate::active::SHARED_TTL;

const CACHED_INODES: usize = 4096;

/// What one answer of the leader has said about an inode.
struct Observation {
    has_xattrs: bool,
    /// When the call was sent. Observations are ordered by this, because answers can overtake each
    /// other.
    sent_at: Instant,
}

struct State {
    inodes: Cache<Ino, Observation>,
    /// The answers to calls that were sent up to this time are ignored.
    invalidated_at: Instant,
}

/// Remembers for a short time whether each inode had extended attributes.
pub(super) struct XattrPresence(Mutex<State>);

impl XattrPresence {
    pub fn new() -> Self {
        Self(Mutex::new(State {
            inodes: Cache::new(CACHED_INODES),
            invalidated_at: Instant::now(),
        }))
    }

    /// Records what an answer said about an inode, unless a call that was sent later has been
    /// answered already.
    pub fn record(&self, ino: Ino, has_xattrs: bool, sent_at: Instant) {
        let inodes = &mut self.0.lock().inodes;
        if inodes.get(&ino).is_none_or(|observation| observation.sent_at <= sent_at) {
            inodes.insert(ino, Observation { has_xattrs, sent_at });
        }
    }

    /// Invalidates every observation, including those in answers that are still in flight.
    pub fn invalidate_all(&self) {
        self.0.lock().invalidated_at = Instant::now();
    }

    /// Returns whether a fresh answer has shown that the inode has no extended attributes.
    pub fn has_none(&self, ino: Ino) -> bool {
        let state = self.0.lock();
        state.inodes.get(&ino).is_some_and(|observation| {
            !observation.has_xattrs
                && observation.sent_at > state.invalidated_at
                && observation.sent_at.elapsed() < SHARED_TTL
        })
    }
}
