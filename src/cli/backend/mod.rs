//! Subcommands that manage backends and their replicas.

pub(super) mod command;
mod drain_preview;
mod eject;
pub(super) mod heal;
#[cfg(feature = "rclone")]
mod login;
pub(super) mod loss;
pub(super) mod migrate;
pub(super) mod table;
mod test;
