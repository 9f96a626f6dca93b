//! Scheduled snapshots, backups, verifications and drills.
//!
//! A *schedule* repeats one task while the volume is mounted.

pub(crate) mod daily;
pub(crate) mod faults;
pub(crate) mod manage;
pub(crate) mod removable;
mod run;
pub(crate) mod scheduler;
mod tasks;
