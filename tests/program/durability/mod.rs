//! Crashes, corruption, recovery and volume ownership.

pub mod corruption;
mod crash;
mod failpoints;
mod journal;
mod ownership;
mod protections;
mod rollback;
mod soak;
mod stale_volumes;
mod summary;
mod whole;
