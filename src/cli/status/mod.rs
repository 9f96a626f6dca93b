//! Subcommands that report the state and history of a volume.

pub(super) mod command;
pub(super) mod events;
pub(super) mod history;
pub(super) mod info;
pub(super) mod stats;
