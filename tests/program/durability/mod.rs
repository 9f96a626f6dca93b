//! Crashes, corruption, recovery and volume ownership.

pub mod corruption;
mod crash;
mod damaged_backend;
mod damaged_metadata;
mod damaged_staging;
mod failpoints;
mod journal;
mod late_journal;
mod no_space;
mod ownership;
mod point_data;
mod protections;
mod rollback;
mod shares;
mod soak;
mod stale_volumes;
mod summary;
mod whole;
