//! Scheduled snapshots, backups, verifications and drills.

pub(crate) mod manage;
mod run;
pub(crate) mod scheduler;
mod tasks;
