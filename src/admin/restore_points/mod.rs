//! `cairn versions`, `cairn diff` and `cairn restore`: the earlier states of the tree.
//!
//! A *state* is the tree at one moment: a restore point, a snapshot or the current tree.
//! [`select`] resolves a name or a time to a state, and the other modules read, compare or restore
//! states.

pub(crate) mod browse;
pub(crate) mod deleted;
pub(crate) mod diff;
mod in_place;
mod last_state;
mod other_snapshots;
pub(crate) mod other_tree;
pub(crate) mod preview;
pub(crate) mod restore;
pub(super) mod select;
pub(super) mod sources;
pub(crate) mod versions;
