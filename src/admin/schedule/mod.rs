//! Scheduled snapshots, backups, verifications and drills.
//!
//! A *schedule* repeats one task while the volume is mounted. A *drill* is a trial restore of the
//! newest backups into a scratch directory.

pub(crate) mod daily;
pub(crate) mod faults;
pub(crate) mod manage;
pub(crate) mod removable;
mod run;
pub(crate) mod scheduler;
mod tasks;
