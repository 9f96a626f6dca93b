//! `cairn adopt` and `cairn leave`, which turn a folder into a mount and back.

mod affected;
mod backends;
pub(super) mod command;
mod dialogue;
pub(super) mod leave;
pub(super) mod offers;
mod plan;
mod rebuildable;
mod refusals;
