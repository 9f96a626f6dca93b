//! Compares the desired replicas of a content with the actual ones, and decides which jobs to run.
//! Performs no I/O.

pub(super) mod acknowledgement;
mod completeness;
pub(crate) mod forecast;
pub(super) mod job;
pub(super) mod level;
pub(super) mod locations;
pub(super) mod migration_set;
pub(super) mod migration_stage;
mod off_machine;
pub(super) mod outcome;
pub(super) mod placement;
pub(super) mod planner;
