//! Crashes, corruption, recovery and volume ownership.

mod commit_interval;
pub mod corruption;
mod crash;
mod data_loss;
mod failpoints;
mod journal;
mod ownership;
mod protections;
mod recovery;
mod rollback;
mod soak;
mod stale_volumes;
mod summary;
