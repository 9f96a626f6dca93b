//! The filesystem without a kernel: random histories beside a plain model, and
//! what a change costs.

mod appends;
mod asides;
mod atime;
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
mod support;
mod syncing;
