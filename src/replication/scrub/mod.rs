//! Verifies replicas in the background.
//!
//! The `verifier` thread does this work. `by_pack` reads the packs of a replica whole, within the
//! backend's `budget`, and `read_log` remembers those reads. `presence` finds missing blocks in a
//! listing. For a single replica, `read_back` hashes just its blocks, and `audit` a sample of them.
//! `outcome` turns a finding into a record. `suspects` holds the replicas in which a read has found
//! damage.
//!
//! `edits` finds the blocks of an edited file that need no second verification. `return_check`
//! checks a backend after a long outage, and `summary` reports the results once an hour.

pub(super) mod audit;
mod budget;
pub(super) mod bulk;
pub(super) mod by_pack;
pub(super) mod edits;
pub(super) mod outcome;
pub(super) mod presence;
pub(super) mod read_back;
pub(super) mod read_log;
mod return_check;
mod summary;
pub(super) mod suspects;
pub(super) mod verifier;
