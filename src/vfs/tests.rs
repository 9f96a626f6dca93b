//! Tests of the filesystem without a kernel: random operation sequences checked against a simple
//! model, and the cost of each kind of change.

mod appends;
mod asides;
mod atime;
mod checksums;
mod commit_timer;
mod errors;
mod graft;
mod hashing;
mod last_read;
mod orphans;
mod policies;
mod quotas;
mod random;
mod readahead;
mod recovery;
mod streaming_upload;
pub(super) mod support;
mod syncing;
