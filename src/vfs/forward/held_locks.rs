//! This node's record of the file locks that the cluster's leader has granted to its programs.
//!
//! After a failover, the node reclaims these locks from the new leader. One that it cannot reclaim
//! is *lost*, and makes its holder's changes fail until it is unlocked or closed.
//!
//! A range is removed here before its release is sent to the leader, and added after the leader has
//! granted it. So a reclaim never names a range that the old leader may have given to another node.
//!
//! The kernel identifies the owner of a `flock` or an OFD lock by the address of its open file.
//! After a close, it may reuse that address before this node has sent the release, which would then
//! end the new owner's lock. To prevent that, a new request waits for a release that has begun. If
//! none has begun, the request ties the owner's locks to its own handle, so that the release of the
//! old handle leaves them alone.

use std::collections::HashMap;

use cairnfs_base::types::Ino;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::lock_table::{Lock, LockMode, LockTable};
use crate::caller::{ancestry, open_inodes};
use crate::handle::HandleId;

/// An owner that has locks on a file. The owner's ranges are recorded apart from this.
#[derive(Clone)]
pub(super) struct LockHolder {
    /// A request of the owner, which identifies the file, the owner and its process.
    pub lock: Lock,
    /// The handle that the owner's locks are tied to.
    pub handle: HandleId,
    /// The leader's sequence number for the answer that this was recorded from. Answers to the
    /// threads of one owner can overtake each other, and the higher number is the later one.
    pub order: u64,
    /// A failover has ended the owner's locks without the program's knowledge.
    pub is_lost: bool,
}

impl LockHolder {
    pub fn has_owner_of(&self, lock: &Lock) -> bool {
        self.lock.has_same_owner(*lock)
    }
}

#[derive(Default)]
struct State {
    /// The owners that have locks on each file.
    by_inode: HashMap<Ino, Vec<LockHolder>>,
    /// The ranges that a new session has to reclaim.
    ranges: LockTable,
    /// False if no owner has lost locks, which saves each change a search.
    may_have_lost: bool,
    /// The owners whose locks a close is about to release.
    closing: Vec<LockHolder>,
}

impl State {
    fn remove_owner(&mut self, lock: &Lock) -> Option<LockHolder> {
        let owners = self.by_inode.get_mut(&lock.ino)?;
        let index = owners.iter().position(|other| other.has_owner_of(lock))?;
        let removed = owners.swap_remove(index);
        if owners.is_empty() {
            self.by_inode.remove(&lock.ino);
        }
        Some(removed)
    }

    /// Ties the locks of an owner to `handle`. Returns false while a close releases them.
    fn try_tie_to_handle(&mut self, lock: &Lock, handle: HandleId) -> bool {
        if self
            .closing
            .iter()
            .any(|holder| holder.lock.ino == lock.ino && holder.has_owner_of(lock))
        {
            return false;
        }

        let owners = self.by_inode.get_mut(&lock.ino).into_iter().flatten();
        for holder in owners.filter(|holder| holder.has_owner_of(lock) && !holder.is_lost) {
            holder.handle = handle;
        }
        true
    }

    fn owner_of(&self, lock: &Lock) -> Option<&LockHolder> {
        self.by_inode.get(&lock.ino)?.iter().find(|holder| holder.has_owner_of(lock))
    }
}

/// This node's own record of the locks that the leader has granted to its programs.
#[derive(Default)]
pub(super) struct HeldLocks {
    state: Mutex<State>,
    /// Signalled when a close has released the locks of an owner.
    closed: Notify,
}

impl HeldLocks {
    /// Marks the owners on a file for which `is_ended` holds as closing, and returns them. Call
    /// [`Self::end_close`] for each once its locks are released.
    pub fn begin_close(&self, ino: Ino, is_ended: impl Fn(&LockHolder) -> bool) -> Vec<LockHolder> {
        let mut state = self.state.lock();
        let mut ended = state.by_inode.get(&ino).cloned().unwrap_or_default();
        ended.retain(is_ended);
        state.closing.extend(ended.iter().cloned());
        ended
    }

    /// Notes that a close has released the locks of an owner, and wakes that owner's new requests.
    pub fn end_close(&self, lock: &Lock) {
        let closing = &mut self.state.lock().closing;
        let is_same =
            |holder: &LockHolder| holder.lock.ino == lock.ino && holder.has_owner_of(lock);
        let index = closing.iter().position(is_same);
        debug_assert!(index.is_some(), "a close has ended twice");

        if let Some(index) = index {
            closing.swap_remove(index);
        }
        self.closed.notify_waiters();
    }

    /// Waits until no close is releasing the locks of this owner, and then ties them to `handle`.
    pub async fn await_earlier_closes(&self, lock: &Lock, handle: HandleId) {
        loop {
            let closed = self.closed.notified();
            if self.state.lock().try_tie_to_handle(lock, handle) {
                return;
            }
            closed.await;
        }
    }

    /// Returns the owners that have locks on a file.
    pub fn owners_on(&self, ino: Ino) -> Vec<LockHolder> {
        self.state.lock().by_inode.get(&ino).cloned().unwrap_or_default()
    }

    pub fn owner_of(&self, lock: &Lock) -> Option<LockHolder> {
        self.state.lock().owner_of(lock).cloned()
    }

    /// Forgets the ranges that a request may release, before it is sent. `waits` says that the
    /// request waits if it is blocked.
    pub fn forget_released_ranges(&self, requested: Lock, waits: bool) {
        let ranges = &mut self.state.lock().ranges;
        if requested.mode == LockMode::Unlocked {
            ranges.record(requested);
            return;
        }

        for held in ranges.locks_on(requested.ino) {
            if !held.has_same_owner(requested) || held.mode == requested.mode {
                continue;
            }

            if requested.mode == LockMode::Shared {
                // A downgrade to a shared lock releases the exclusive one where the two overlap.
                let first = held.first.max(requested.first);
                let last = held.last.min(requested.last);
                ranges.record(Lock { first, last, ..requested });
            } else if requested.is_flock && waits {
                // An upgrade of a `flock` that has to wait first releases the shared lock.
                ranges.record(requested.to_full_unlock());
            }
        }
    }

    /// Records a request that has succeeded, and whether its owner now has any lock on the file.
    pub fn update(&self, mut holder: LockHolder, has_locks: bool) {
        let mut state = self.state.lock();
        if state.owner_of(&holder.lock).is_some_and(|recorded| recorded.order > holder.order) {
            // A later response has already reported that the owner has locks.
            state.ranges.record(holder.lock);
            return;
        }
        let change = if has_locks { holder.lock } else { holder.lock.to_full_unlock() };
        state.ranges.record(change);

        if let Some(recorded) = state.remove_owner(&holder.lock) {
            // A request to unlock names no process, so keep the one that took the lock.
            holder.lock.pid = recorded.lock.pid;
        }
        if has_locks {
            state.by_inode.entry(holder.lock.ino).or_default().push(holder);
        }
    }

    /// Forgets all locks of an owner on a file. Returns whether they were lost.
    pub fn remove(&self, lock: &Lock) -> bool {
        let mut state = self.state.lock();
        state.ranges.record(lock.to_full_unlock());
        state.remove_owner(lock).is_some_and(|holder| holder.is_lost)
    }

    /// Returns the ranges that a new session must reclaim. It also resets each owner's `order`,
    /// because the new session numbers its answers afresh.
    pub fn begin_reclaim(&self) -> Vec<Lock> {
        let mut state = self.state.lock();
        for holder in state.by_inode.values_mut().flatten() {
            holder.order = 0;
        }
        state.by_inode.keys().flat_map(|ino| state.ranges.locks_on(*ino)).collect()
    }

    /// Marks all locks of the owners of these ranges as lost.
    pub fn mark_lost(&self, refused: &[Lock]) {
        let mut state = self.state.lock();
        for lock in refused {
            state.ranges.record(lock.to_full_unlock());
            let owners = state.by_inode.get_mut(&lock.ino).into_iter().flatten();
            for holder in owners.filter(|holder| holder.has_owner_of(lock)) {
                holder.is_lost = true;
            }
            state.may_have_lost = true;
        }
    }

    /// Marks the locks of every owner as lost.
    pub fn mark_all_lost(&self) {
        let locks: Vec<Lock> =
            self.state.lock().by_inode.values().flatten().map(|holder| holder.lock).collect();
        self.mark_lost(&locks);
    }

    /// Returns the owners whose locks were lost, and have not been unlocked or closed since.
    pub fn lost_holders(&self) -> Vec<LockHolder> {
        let mut state = self.state.lock();
        if !state.may_have_lost {
            return Vec::new();
        }

        let owners = state.by_inode.values().flatten();
        let lost: Vec<LockHolder> = owners.filter(|holder| holder.is_lost).cloned().collect();
        state.may_have_lost = !lost.is_empty();
        lost
    }

    /// Returns whether a thread may believe that a lost lock still protects it.
    ///
    /// A lock often guards other files than the locked one, so this is true for the whole process
    /// that took the lock. And flock(1) passes a lock on to a child, so it is also true for any
    /// thread that has the locked file open, unless its process or an ancestor has a valid lock on
    /// that file.
    pub fn may_rely_on_lost_lock(&self, thread: u32) -> bool {
        let lost = self.lost_holders();
        if lost.is_empty() {
            return false;
        }

        let ancestors = ancestry(thread);
        let own_pid = ancestors.first();
        let open = open_inodes(thread);
        let has_valid_lock = |ino| {
            self.owners_on(ino)
                .iter()
                .any(|holder| !holder.is_lost && ancestors.contains(&holder.lock.pid))
        };
        lost.iter().any(|LockHolder { lock, .. }| {
            own_pid == Some(&lock.pid) || (open.contains(&lock.ino) && !has_valid_lock(lock.ino))
        })
    }
}
