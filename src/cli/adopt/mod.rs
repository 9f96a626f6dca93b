//! `cairn adopt` and `cairn leave`, which turn a folder into a mount and back.

mod affected;
mod autostart;
mod backends;
pub(super) mod command;
mod dialogue;
pub(super) mod leave;
mod plan;
mod refusals;
