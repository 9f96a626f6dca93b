//! Subcommands that report the state and history of a volume.

pub(super) mod command;
pub(super) mod events;
pub(super) mod folders;
pub(super) mod history;
pub(super) mod hooks;
pub(super) mod info;
mod query;
mod scrub;
pub(super) mod stats;
