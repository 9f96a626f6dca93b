//! Subcommands that manage backends and their replicas.

pub(super) mod command;
pub(super) mod heal;
pub(super) mod loss;
pub(super) mod migrate;
pub(super) mod table;
mod test;
mod text;
