//! The locks that this node's programs believe they hold. One that the next session cannot reclaim is
//! *lost*, and stops its holder's changes until it is unlocked or closed.
//!
//! A range is removed here before the leader is asked to release it, and added after the leader has
//! granted it. So a reclaim never names a range that the old leader may have given to another node.

use std::collections::HashMap;

use parking_lot::Mutex;

use super::lock_table::{Lock, LockMode, LockTable};
use crate::types::Ino;
use crate::vfs::caller::{ancestry, open_inodes};
use crate::vfs::handle::HandleId;

/// An owner that has locks on a file.
#[derive(Clone)]
pub(super) struct Held {
    pub lock: Lock,
    pub handle: HandleId,
    /// Orders the answers to one owner's threads in one session, which can overtake each other.
    pub order: u64,
    pub is_lost: bool,
}

impl Held {
    pub fn has_owner_of(&self, lock: &Lock) -> bool {
        (self.lock.owner, self.lock.is_flock) == (lock.owner, lock.is_flock)
    }
}

#[derive(Default)]
struct State {
    by_inode: HashMap<Ino, Vec<Held>>,
    ranges: LockTable,
    may_have_lost: bool,
}

impl State {
    fn remove_owner(&mut self, lock: &Lock) -> Option<Held> {
        let all = self.by_inode.get_mut(&lock.ino)?;
        let index = all.iter().position(|other| other.has_owner_of(lock))?;
        let removed = all.swap_remove(index);
        if all.is_empty() {
            self.by_inode.remove(&lock.ino);
        }
        Some(removed)
    }

    fn owner_of(&self, lock: &Lock) -> Option<&Held> {
        self.by_inode.get(&lock.ino)?.iter().find(|held| held.has_owner_of(lock))
    }
}

#[derive(Default)]
pub(super) struct HeldLocks(Mutex<State>);

impl HeldLocks {
    pub fn on(&self, ino: Ino) -> Vec<Held> {
        self.0.lock().by_inode.get(&ino).cloned().unwrap_or_default()
    }

    pub fn owner_of(&self, lock: &Lock) -> Option<Held> {
        self.0.lock().owner_of(lock).cloned()
    }

    /// Gives up what a request that is about to be sent may release. It `waits` if it is blocked.
    pub fn before_request(&self, wanted: Lock, waits: bool) {
        let ranges = &mut self.0.lock().ranges;
        if wanted.mode == LockMode::Unlocked {
            return ranges.record(wanted);
        }

        for held in ranges.locks_on(wanted.ino) {
            let is_own = (held.owner, held.is_flock) == (wanted.owner, wanted.is_flock);
            if !is_own || held.mode == wanted.mode {
                continue;
            }
            if wanted.mode == LockMode::Shared {
                let first = held.first.max(wanted.first);
                let last = held.last.min(wanted.last);
                ranges.record(Lock { first, last, ..wanted });
            } else if wanted.is_flock && waits {
                ranges.record(wanted.release());
            }
        }
    }

    /// Records a request that has succeeded, and whether its owner now has any lock on the file.
    pub fn update(&self, mut held: Held, holds: bool) {
        let mut state = self.0.lock();
        if state.owner_of(&held.lock).is_some_and(|known| known.order > held.order) {
            // The later answer has said that the owner has locks.
            return state.ranges.record(held.lock);
        }
        state.ranges.record(if holds { held.lock } else { held.lock.release() });

        if let Some(known) = state.remove_owner(&held.lock) {
            // A request to unlock names no process.
            held.lock.pid = known.lock.pid;
        }
        if holds {
            state.by_inode.entry(held.lock.ino).or_default().push(held);
        }
    }

    /// Forgets all locks of an owner on a file. Returns whether they were lost.
    pub fn remove(&self, lock: &Lock) -> bool {
        let mut state = self.0.lock();
        state.ranges.record(lock.release());
        state.remove_owner(lock).is_some_and(|held| held.is_lost)
    }

    /// Returns the ranges for a new session, whose answers have an order of their own.
    pub fn to_reclaim(&self) -> Vec<Lock> {
        let mut state = self.0.lock();
        for held in state.by_inode.values_mut().flatten() {
            held.order = 0;
        }
        state.by_inode.keys().flat_map(|ino| state.ranges.locks_on(*ino)).collect()
    }

    /// Marks all locks of the owners of these ranges as lost.
    pub fn lose(&self, refused: &[Lock]) {
        let mut state = self.0.lock();
        for lock in refused {
            state.ranges.record(lock.release());
            let owners = state.by_inode.get_mut(&lock.ino).into_iter().flatten();
            owners.filter(|held| held.has_owner_of(lock)).for_each(|held| held.is_lost = true);
            state.may_have_lost = true;
        }
    }

    pub fn lose_all(&self) {
        let all: Vec<Lock> =
            self.0.lock().by_inode.values().flatten().map(|held| held.lock).collect();
        self.lose(&all);
    }

    pub fn lost(&self) -> Vec<Held> {
        let mut state = self.0.lock();
        if !state.may_have_lost {
            return Vec::new();
        }
        let all = state.by_inode.values().flatten();
        let lost: Vec<Held> = all.filter(|held| held.is_lost).cloned().collect();
        state.may_have_lost = !lost.is_empty();
        lost
    }

    /// Returns whether a thread may rely on a lost lock. A lock often guards other files, and
    /// flock(1) passes it on to a child. So that is any thread with the locked file open, unless it
    /// or an ancestor has locked that file since.
    pub fn is_misled(&self, thread: u32) -> bool {
        let lost = self.lost();
        if lost.is_empty() {
            return false;
        }
        let family = ancestry(thread);
        let open = open_inodes(thread);
        let has_locked =
            |ino| self.on(ino).iter().any(|held| !held.is_lost && family.contains(&held.lock.pid));
        lost.iter().any(|Held { lock, .. }| {
            family.first() == Some(&lock.pid) || (open.contains(&lock.ino) && !has_locked(lock.ino))
        })
    }
}
