//! `cairn status`, `stats`, `events` and `history`.

pub(crate) mod backups;
pub(crate) mod events;
mod file_events;
mod healthy;
pub(crate) mod history;
pub(crate) mod memory;
pub(crate) mod open_cluster;
pub(crate) mod report;
mod shared_disks;
pub(crate) mod stats;
pub(crate) mod summary;
