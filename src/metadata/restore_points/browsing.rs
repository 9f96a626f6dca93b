//! The inode slots and listing cursors of the restore points that are being browsed.
//!
//! A restore point has no stored inode numbers of its own. When it is first visited, it is assigned
//! a *slot*: a range of inode numbers in which its inodes appear. A *cursor* remembers the name at
//! a position in a directory, so that a listing can continue from there.

use std::collections::{HashMap, VecDeque};

use cairnfs_base::types::{Ino, Name};

use super::records::Points;

/// The name of [`Ino::RESTORE_POINTS`] in the root directory.
pub const RESTORE_POINTS_FOLDER: &[u8] = b".restore-points";
/// The name of [`Ino::POINTS_BY_TIME`] in that directory, which does not list it.
pub(super) const BY_TIME_FOLDER: &[u8] = b"by-time";
/// Number of listings that can resume without starting over.
const MAX_CURSORS: usize = 256;
/// With more slots than this for each existing point, those of removed points are freed.
const MAX_SLOTS_PER_POINT: usize = 4;

/// A point in one of the directories that list it. Each has its own slot, because the kernel
/// allows a directory only one name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct ShownPoint {
    pub folder: Ino,
    pub number: u64,
}

/// An entry of a browsed directory, after which a listing can resume.
#[derive(Clone)]
pub(super) struct Cursor {
    pub directory: Ino,
    /// The entry's position in the listing.
    pub cookie: u64,
    pub name: Name,
}

/// The slots and cursors that are in use. They exist only in memory.
#[derive(Default)]
pub(crate) struct Browsing {
    /// The point in each slot that is in use.
    slots: HashMap<u64, ShownPoint>,
    /// The most recent cursors, newest first.
    cursors: VecDeque<Cursor>,
}

impl Browsing {
    /// Returns the slot of a point, and assigns one if it has none.
    pub(super) fn slot_of(&mut self, shown: ShownPoint, points: &Points) -> u64 {
        if self.slots.len() > MAX_SLOTS_PER_POINT * points.all.len() {
            self.slots.retain(|_, shown| points.get(shown.number).is_some());
        }

        // The two directories start half the slots apart, so that their points rarely collide.
        let first_slot = if shown.folder == Ino::POINTS_BY_TIME { Ino::POINT_SLOTS / 2 } else { 0 };
        let mut slot = (first_slot + shown.number) % Ino::POINT_SLOTS;
        // Probe linearly for a slot that has this point or is free.
        while *self.slots.entry(slot).or_insert(shown) != shown {
            slot = (slot + 1) % Ino::POINT_SLOTS;
        }
        slot
    }

    /// Returns the point that was assigned `slot`. It may have been removed since.
    pub(super) fn point_in(&self, slot: u64) -> Option<ShownPoint> {
        self.slots.get(&slot).copied()
    }

    /// Returns the last known entry of `directory` up to `cookie`.
    pub(super) fn cursor_before(&self, directory: Ino, cookie: u64) -> Option<Cursor> {
        let is_before = |cursor: &&Cursor| cursor.directory == directory && cursor.cookie <= cookie;
        self.cursors.iter().filter(is_before).max_by_key(|cursor| cursor.cookie).cloned()
    }

    /// Remembers the name at a position, and evicts the oldest cursor if there are too many.
    pub(super) fn add_cursor(&mut self, directory: Ino, cookie: u64, name: Name) {
        self.cursors.truncate(MAX_CURSORS - 1);
        self.cursors.push_front(Cursor { directory, cookie, name });
    }
}
