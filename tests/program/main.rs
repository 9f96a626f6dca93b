//! The `cairn` program as a user meets it: verbs, real mounts, crashes, recovery.
//!
//! Tests that need FUSE are passed over, loudly, where there is none, and fail
//! instead when `CI=true`. Every mount is taken away when its test ends.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a test ends at its first surprise")]

mod support;

mod access;
mod access_times;
mod acl;
mod api;
mod archive_limits;
mod attributes;
mod backend_identity;
mod backends;
mod bits;
mod browser;
mod cache;
mod cars;
mod clouds;
mod cluster_backend;
mod cold_reads;
mod collect;
mod commit_interval;
mod crash;
mod damage;
mod dashboard;
mod degraded;
mod descriptors;
mod directory;
mod edges;
mod ending;
mod events;
mod failpoints;
mod files;
mod full;
mod gateway;
mod healing;
mod history;
mod idle;
mod inode_lifetime;
mod ipfs_car;
mod kernel;
mod kubo;
mod kubo_backend;
mod kubo_leaves;
mod lifecycle;
mod limited_filesystems;
mod memory;
mod mount_helper;
mod names;
mod nodes;
mod ownership;
mod packages;
mod packs;
mod passthrough;
mod pinata;
mod pinning_backend;
mod pins;
mod policies;
mod postgres;
mod privacy;
mod programs;
mod quota;
mod recovery;
mod refusals;
mod release;
mod requests;
mod s3;
mod safety;
mod semantics;
mod sent;
mod served;
mod settings;
mod sftp_backend;
mod snapshots;
mod soak;
mod sparse;
mod stuck;
mod tls;
mod unixfs_attributes;
mod user_mounts;
mod verbs;
mod webdav;
