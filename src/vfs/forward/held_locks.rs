//! The locks that this node's programs believe they hold. One from an earlier session is *lost*, and
//! stops its holder's changes until it is unlocked or closed.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::link::Link;
use super::lock_table::Lock;
use crate::types::Ino;
use crate::vfs::caller::{ancestry, open_inodes};
use crate::vfs::handle::HandleId;

#[derive(Clone)]
pub(super) struct Held {
    pub lock: Lock,
    pub handle: HandleId,
    pub link: Arc<Link>,
    /// Orders the answers to one owner's threads, which can overtake each other.
    pub order: u64,
}

impl Held {
    pub fn has_owner_of(&self, lock: &Lock) -> bool {
        (self.lock.owner, self.lock.is_flock) == (lock.owner, lock.is_flock)
    }
}

#[derive(Default)]
struct State {
    by_inode: HashMap<Ino, Vec<Held>>,
    /// A link that all of them are known to belong to.
    common: Weak<Link>,
}

#[derive(Default)]
pub(super) struct HeldLocks(Mutex<State>);

impl HeldLocks {
    pub fn on(&self, ino: Ino) -> Vec<Held> {
        self.0.lock().by_inode.get(&ino).cloned().unwrap_or_default()
    }

    /// Records whether the owner has any lock on the file after the request in `held`.
    pub fn update(&self, mut held: Held, holds: bool) {
        let mut state = self.0.lock();
        if state.common.as_ptr() != Arc::as_ptr(&held.link) {
            state.common = Weak::new();
        }
        let ino = held.lock.ino;
        let all = state.by_inode.entry(ino).or_default();
        if let Some(index) = all.iter().position(|other| other.has_owner_of(&held.lock)) {
            if all[index].order > held.order {
                return;
            }
            // A request to unlock names no process.
            held.lock.pid = all.swap_remove(index).lock.pid;
        }
        all.extend(holds.then_some(held));
        if all.is_empty() {
            state.by_inode.remove(&ino);
        }
    }

    /// Returns the locks that `link` does not have.
    pub fn lost(&self, link: &Arc<Link>) -> Vec<Held> {
        let mut state = self.0.lock();
        if state.common.as_ptr() == Arc::as_ptr(link) {
            return Vec::new();
        }
        let lost: Vec<_> = state
            .by_inode
            .values()
            .flatten()
            .filter(|held| !Arc::ptr_eq(&held.link, link))
            .cloned()
            .collect();
        if lost.is_empty() {
            state.common = Arc::downgrade(link);
        }
        lost
    }

    /// Returns whether a thread may rely on a lost lock. A lock often guards other files, and
    /// flock(1) passes it on to a child. So that is any thread with the locked file open, unless it
    /// or an ancestor has locked that file in `link`.
    pub fn is_misled(&self, thread: u32, link: &Arc<Link>) -> bool {
        let lost = self.lost(link);
        if lost.is_empty() {
            return false;
        }
        let family = ancestry(thread);
        let open = open_inodes(thread);
        let has_locked = |ino| {
            self.on(ino)
                .iter()
                .any(|held| Arc::ptr_eq(&held.link, link) && family.contains(&held.lock.pid))
        };
        lost.iter().any(|Held { lock, .. }| {
            family.first() == Some(&lock.pid) || (open.contains(&lock.ino) && !has_locked(lock.ino))
        })
    }
}
