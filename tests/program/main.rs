//! End-to-end tests of the `cairn` binary: commands, real mounts, crashes and recovery.
//!
//! They need what `scripts/setup` installs, and a process each: run them with `scripts/test
//! program`. Every mount is removed when its test ends.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a test ends at its first surprise")]

mod support;

mod archive;
mod backends;
mod cli;
mod cluster;
mod durability;
mod http;
mod mount;
mod posix;
mod release;
mod replication;
mod resources;
mod rights;
mod workloads;
