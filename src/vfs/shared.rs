//! The state that the filesystem's components have in common: the lower layers, and the tables and
//! queues through which the components communicate.

use std::sync::Arc;

use cairnfs_base::content::Zeros;
use cairnfs_base::runtime::Clock;
use cairnfs_metadata::Namespace;
use cairnfs_replication::{Checkpointer, Journal, Replicator};
use cairnfs_store::LocalStore;

use super::cache::directory_cids::DirectoryCidCache;
use super::cache::inodes::InodeCache;
use super::cut::bursts::Bursts;
use super::cut::capture::Captures;
use super::handle::HandleTable;
use super::node::NodeTable;
use super::options::{VfsOptions, VfsParts};
use super::write::awaited::AwaitedChains;
use super::write::commit_queue::CommitQueue;
use super::write::hash_queue::HashQueue;
use super::write::stranded::StrandedFiles;

/// The parts from which components are built. Each component takes the fields that it needs when it
/// is built, and cannot reach the others.
pub struct Shared {
    /// The metadata: inodes, directories and the records of contents.
    pub namespace: Arc<Namespace>,
    /// The blocks on the local disk.
    pub store: Arc<LocalStore>,
    /// Copies blocks to and from the backends.
    pub replicator: Arc<Replicator>,
    /// Saves the metadata on the backends.
    pub checkpointer: Arc<Checkpointer>,
    /// Keeps recent small changes on the backends until a checkpoint has them.
    pub journal: Arc<Journal>,
    pub clock: Arc<dyn Clock>,
    pub options: Arc<VfsOptions>,
    /// The precomputed all-zero blocks that represent holes.
    pub zeros: Arc<Zeros>,
    /// The in-memory state of the files that are in use.
    pub nodes: Arc<NodeTable>,
    pub handles: Arc<HandleTable>,
    pub inode_cache: Arc<InodeCache>,
    pub directory_cids: Arc<DirectoryCidCache>,
    /// Preserves the state of files that change while a point-in-time view of the tree is taken.
    pub captures: Arc<Captures>,
    /// Detects the start of a burst of changes, so that a restore point can be created before it.
    pub bursts: Arc<Bursts>,
    /// Tracks the synced data that a crash left and that this mount could not take over.
    pub stranded: Arc<StrandedFiles>,
    /// The files that cannot be opened until their latest changes are found in a journal.
    pub awaited: Arc<AwaitedChains>,
    /// The written data that waits to be hashed in the background.
    pub hash_queue: Arc<HashQueue>,
    /// The files that wait to be hashed and stored durably.
    pub commit_queue: Arc<CommitQueue>,
}

impl Shared {
    pub fn new(parts: VfsParts) -> Self {
        Self {
            journal: Journal::new(&parts.replicator, &parts.checkpointer),
            zeros: Arc::new(Zeros::new(&parts.options.profile)),
            inode_cache: Arc::new(InodeCache::new(parts.options.cached_rows)),
            directory_cids: Arc::new(DirectoryCidCache::new(parts.options.cached_directories)),
            commit_queue: Arc::new(CommitQueue::new(parts.options.commit_bytes)),
            awaited: Arc::new(AwaitedChains::new(&parts.namespace.chains)),
            options: Arc::new(parts.options),
            namespace: parts.namespace,
            store: parts.store,
            replicator: parts.replicator,
            checkpointer: parts.checkpointer,
            clock: parts.clock,
            nodes: Arc::default(),
            handles: Arc::default(),
            captures: Arc::default(),
            bursts: Arc::default(),
            stranded: Arc::default(),
            hash_queue: Arc::default(),
        }
    }
}
