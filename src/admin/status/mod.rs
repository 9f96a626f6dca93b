//! `cairn status`, `stats`, `events` and `history`.

pub mod backups;
pub mod events;
mod file_events;
mod healthy;
pub(crate) mod history;
pub mod hooks;
pub(crate) mod memory;
pub mod open_cluster;
pub mod report;
mod scrub;
mod shared_disks;
pub(crate) mod stats;
pub mod summary;
