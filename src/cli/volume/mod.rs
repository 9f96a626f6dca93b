//! Subcommands that create, configure, check and recover a volume.

mod certs;
pub(super) mod checkpoint;
pub(super) mod cluster;
mod confirm;
pub(super) mod conflict;
pub(super) mod existing;
pub(super) mod fsck;
pub(super) mod gc;
mod new_machine;
pub(super) mod recover;
pub(super) mod setup;
mod whole_state;
