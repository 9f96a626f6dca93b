//! Scheduled snapshots, backups, verifications and drills.
//!
//! A *schedule* repeats one task while the volume is mounted.

pub mod daily;
pub(crate) mod faults;
pub mod manage;
pub(crate) mod removable;
mod run;
pub mod scheduler;
mod tasks;
mod trial;
