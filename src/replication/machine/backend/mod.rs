//! Tracks each backend's health, speed, capacity and cost. Performs no I/O.

pub(super) mod health;
mod locations_cache;
pub(super) mod member;
pub(crate) mod monthly_usage;
pub(super) mod read_order;
pub(super) mod read_stats;
pub(super) mod shared_disks;
pub(super) mod table;
