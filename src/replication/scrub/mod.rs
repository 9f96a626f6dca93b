//! Verifies replicas in the background, by reading them back in full or by auditing a sample.

pub(super) mod audit;
mod budget;
pub(super) mod edits;
pub(super) mod read_back;
mod return_check;
mod summary;
pub(super) mod suspects;
pub(super) mod verifier;
