//! Verifies replicas in the background, by reading them back in full or by auditing a sample.
//!
//! The `verifier` thread does this work. `read_back` hashes every block of a replica, `audit`
//! checks its structure and a sample, and `budget` chooses between the two. `suspects` holds the
//! replicas in which a read has found damage.
//!
//! `edits` finds the blocks of an edited file that need no second verification. `return_check`
//! checks a backend after a long outage, and `summary` reports the results once an hour.

pub(super) mod audit;
mod budget;
pub(super) mod edits;
pub(super) mod read_back;
mod return_check;
mod summary;
pub(super) mod suspects;
pub(super) mod verifier;
