//! The tests of real mounts that need only FUSE: no root, no server and no installed tool.
//!
//! `scripts/test` runs them on one thread. On several, one test's fork would hold the open files of
//! another, and keep its mount busy.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a test ends at its first surprise")]

#[expect(dead_code, unused_imports, reason = "the program tests use the rest")]
#[path = "../program/support/mod.rs"]
mod support;

mod backup;
mod commit_interval;
mod data_loss;
mod encryption;
mod export_import;
mod query;
mod recovery;
mod restore_points;
mod round_trip;
