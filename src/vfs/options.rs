//! The settings and the lower layers that a filesystem is opened with.

use std::sync::Arc;

use crate::content::Profile;
use crate::metadata::Namespace;
use crate::replication::{Checkpointer, Policy, Replicator};
use crate::runtime::Clock;
use crate::store::LocalStore;
use crate::types::AccessTimes;

/// Limits and settings of one mount.
#[derive(Debug, Clone)]
pub struct VfsOptions {
    /// Profile of new contents.
    pub profile: Profile,
    /// The volume's policy (with this mount's overrides).
    pub policy: Policy,
    /// What of this mount's options says how many copies and where, as a rule before
    /// all others.
    pub mount_rule: String,
    /// No changes.
    pub read_only: bool,
    /// Of what a read moves the time of access, by the rule of relatime.
    pub access_times: AccessTimes,
    /// Bytes of dirty data held in memory; above it files go to the disk.
    pub dirty_bytes: u64,
    /// Files up to this size stay in memory until they are committed.
    pub memory_file_bytes: u64,
    /// Threads that hash a large file.
    pub hash_threads: usize,
    /// Bytes of blocks in commits that run.
    pub commit_bytes: u64,
    /// Bytes in memory of writes that wait; others are kept on the disk.
    pub held_bytes: usize,
    /// Rows of inodes that are kept beside the engine.
    pub cached_rows: usize,
    /// CIDs of directories that are kept.
    pub cached_directories: usize,
    /// Value of `user.cairn.volume` on the root: the volume's folder.
    pub volume_dir: Vec<u8>,
}

/// What the vfs stands on.
pub struct VfsParts {
    /// Metadata.
    pub namespace: Arc<Namespace>,
    /// Blocks.
    pub store: Arc<LocalStore>,
    /// Copies.
    pub replicator: Arc<Replicator>,
    /// Metadata copies.
    pub checkpointer: Arc<Checkpointer>,
    /// Time.
    pub clock: Arc<dyn Clock>,
    /// Settings.
    pub options: VfsOptions,
}
