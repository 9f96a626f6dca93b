//! The settings and the lower layers that a filesystem is opened with.

use std::sync::Arc;

use cairnfs_base::content::Profile;
use cairnfs_base::runtime::Clock;
use cairnfs_base::types::AccessTimes;
use cairnfs_metadata::Namespace;
use cairnfs_replication::{Checkpointer, Policy, Replicator};
use cairnfs_store::LocalStore;

/// Limits and settings of one mount.
#[derive(Debug, Clone)]
pub struct VfsOptions {
    /// The parameters, such as the block size, that determine the CIDs of newly written files.
    pub profile: Profile,
    /// The volume's replication policy, with this mount's overrides.
    pub policy: Policy,
    /// The mount options that set the number and placement of replicas, as a rule that precedes all
    /// others.
    pub mount_rule: String,
    /// Reject all changes.
    pub read_only: bool,
    /// The kinds of inodes whose access time a read updates, following the `relatime` rule.
    pub access_times: AccessTimes,
    /// Memory limit for dirty data, in bytes. Above it, files spill to disk.
    pub dirty_bytes: u64,
    /// Files up to this size stay in memory until they are committed.
    pub memory_file_bytes: u64,
    /// Number of threads that hash a large file.
    pub hash_threads: usize,
    /// Memory budget for the blocks of commits in progress, in bytes.
    pub commit_bytes: u64,
    /// Memory limit for the data of blocked writes, in bytes. The excess is spooled to disk.
    pub held_bytes: usize,
    /// Capacity of the inode record cache, in entries.
    pub cached_rows: usize,
    /// Capacity of the directory CID cache, in entries.
    pub cached_directories: usize,
    /// The volume directory, exposed as `user.cairn.volume` on the root.
    pub volume_dir: Vec<u8>,
}

/// The lower layers and settings that a filesystem is built from.
pub struct VfsParts {
    /// Inodes and directory entries.
    pub namespace: Arc<Namespace>,
    /// The local block store.
    pub store: Arc<LocalStore>,
    /// Replicates file content.
    pub replicator: Arc<Replicator>,
    /// Replicates metadata.
    pub checkpointer: Arc<Checkpointer>,
    /// The source of timestamps.
    pub clock: Arc<dyn Clock>,
    /// The mount's limits and settings.
    pub options: VfsOptions,
}
