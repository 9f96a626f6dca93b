//! The inode slots and listing cursors of the restore points that are being browsed.

use std::collections::{HashMap, VecDeque};

use super::records::Points;
use crate::types::{Ino, Name};

/// The name of [`Ino::RESTORE_POINTS`] in the root directory.
pub(crate) const RESTORE_POINTS_FOLDER: &[u8] = b".restore-points";
/// Number of listings that can resume without starting over.
const MAX_CURSORS: usize = 256;

#[derive(Default)]
pub(crate) struct Browsing {
    /// The number of the point in each slot that is in use.
    slots: HashMap<u64, u64>,
    /// A directory, and the cookie and name of one of its entries.
    cursors: VecDeque<(Ino, u64, Name)>,
}

impl Browsing {
    pub(super) fn slot_of(&mut self, number: u64, points: &Points) -> u64 {
        if self.slots.len() > 2 * points.all.len() {
            self.slots.retain(|_, number| points.get(*number).is_some());
        }
        let mut slot = number % Ino::POINT_SLOTS;
        while *self.slots.entry(slot).or_insert(number) != number {
            slot = (slot + 1) % Ino::POINT_SLOTS;
        }
        slot
    }

    pub(super) fn point_in(&self, slot: u64) -> Option<u64> {
        self.slots.get(&slot).copied()
    }

    /// Returns the last known entry of `directory` up to `cookie`.
    pub(super) fn cursor_before(&self, directory: Ino, cookie: u64) -> Option<(u64, Name)> {
        let before = self.cursors.iter().filter(|(ino, at, _)| *ino == directory && *at <= cookie);
        before.max_by_key(|(_, at, _)| *at).map(|(_, at, name)| (*at, name.clone()))
    }

    pub(super) fn add_cursor(&mut self, directory: Ino, cookie: u64, name: Name) {
        self.cursors.truncate(MAX_CURSORS - 1);
        self.cursors.push_front((directory, cookie, name));
    }
}
