//! Scheduled snapshots, backups, verifications and drills.
//!
//! A *schedule* repeats one task while the volume is mounted. A *drill* is a trial restore of the
//! newest backups into a scratch directory.

pub(crate) mod manage;
mod run;
pub(crate) mod scheduler;
mod tasks;
