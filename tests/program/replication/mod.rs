//! Policies, pins, repair, caching and garbage collection across backends.

mod backend_admin;
pub mod cache;
mod cache_verbs;
mod cold_reads;
mod degraded;
mod evidence;
mod gc;
mod healing;
mod ignored;
mod outages;
mod pins;
mod policies;
mod recoverability;
mod recovery_check;
mod removable;
mod rule_changes;
mod rule_transfers;
mod settings;
mod unfinished;
