//! Tests of each backend type against its server, and of misbehaving backends.

mod azure_gcs;
mod bit_flips;
mod encryption;
mod identity;
mod ipfs_cluster;
mod kubo;
mod kubo_leaves;
mod packs;
mod photos;
mod pinata;
mod pinning_service;
mod providers;
mod recovery_traffic;
pub mod s3;
mod sftp;
mod slow_lines;
pub mod storage_nodes;
mod tls;
pub(crate) mod traffic;
mod unresponsive;
mod webdav;
