//! The state that the filesystem's components have in common: the lower layers, and the tables and
//! queues through which the components communicate.

use std::sync::Arc;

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
use crate::content::Zeros;
use crate::metadata::Namespace;
use crate::replication::{Checkpointer, Journal, Replicator};
use crate::runtime::Clock;
use crate::store::LocalStore;

/// The parts from which components are built. Each component takes the fields that it needs when it
/// is built, and cannot reach the others.
pub(crate) struct Shared {
    pub namespace: Arc<Namespace>,
    pub store: Arc<LocalStore>,
    pub replicator: Arc<Replicator>,
    pub checkpointer: Arc<Checkpointer>,
    pub journal: Arc<Journal>,
    pub clock: Arc<dyn Clock>,
    pub options: Arc<VfsOptions>,
    pub zeros: Arc<Zeros>,
    pub nodes: Arc<NodeTable>,
    pub handles: Arc<HandleTable>,
    pub inode_cache: Arc<InodeCache>,
    pub directory_cids: Arc<DirectoryCidCache>,
    pub captures: Arc<Captures>,
    pub bursts: Arc<Bursts>,
    pub stranded: Arc<StrandedFiles>,
    pub awaited: Arc<AwaitedChains>,
    pub hash_queue: Arc<HashQueue>,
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
