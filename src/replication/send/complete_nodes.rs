//! Caches the nodes whose entire subtree a backend is known to hold.
//!
//! A node is uploaded after its children, so a present node was complete at that time. Blocks below
//! it may since have been lost or corrupted, and that damage would spread to every new file that
//! shares the node. An upload therefore checks below a present node again once its cache entry has
//! expired (the `dedup_proof_s` setting), or the backend has been reopened.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use cairnfs_backends::Backend;
use cairnfs_base::types::{BackendId, Cid};
use parking_lot::Mutex;

use super::evidence::Evidence;

/// Maximum cached nodes per backend. A dropped node is checked again.
const MAX_NODES: usize = 16_384;

/// The cache of one backend. It is invalid once the backend has been reopened.
#[derive(Default)]
struct NodeCache {
    /// The opened backend to which the entries apply. Reopening it creates another handle.
    handle: Option<Weak<dyn Backend>>,
    /// When each node's subtree was found complete.
    nodes: HashMap<Cid, Instant>,
}

/// The caches of all backends.
#[derive(Default)]
pub(crate) struct CompleteNodes {
    caches: Mutex<HashMap<BackendId, NodeCache>>,
}

impl CompleteNodes {
    /// Clears a backend's cache, so that uploads check below every node again.
    pub fn forget(&self, id: &BackendId) {
        self.caches.lock().remove(id);
    }
}

/// A sender's view of one backend's cache.
pub(crate) struct BackendNodes<'b> {
    pub id: &'b BackendId,
    pub backend: &'b Arc<dyn Backend>,
    pub complete: &'b CompleteNodes,
    /// The recent uploads and edits, from which the sender decides whether a replica must be read
    /// back.
    pub evidence: &'b Evidence,
    /// The time for which a cache entry stays valid.
    pub age: Duration,
}

impl BackendNodes<'_> {
    /// Returns whether the node's subtree was recently found complete.
    pub fn is_complete(&self, node: &Cid) -> bool {
        let caches = self.complete.caches.lock();
        let Some(cache) = caches.get(self.id).filter(|cache| cache.belongs_to(self.backend)) else {
            return false;
        };
        cache.nodes.get(node).is_some_and(|checked_at| checked_at.elapsed() <= self.age)
    }

    /// Records that the subtrees of `nodes` are complete.
    pub fn note(&self, nodes: &[Cid]) {
        if nodes.is_empty() {
            return;
        }

        let mut caches = self.complete.caches.lock();
        let cache = caches.entry(self.id.clone()).or_default();
        if !cache.belongs_to(self.backend) {
            *cache =
                NodeCache { handle: Some(Arc::downgrade(self.backend)), ..NodeCache::default() };
        }

        if cache.nodes.len() + nodes.len() > MAX_NODES {
            cache.nodes.clear();
        }

        let now = Instant::now();
        cache.nodes.extend(nodes.iter().take(MAX_NODES).map(|node| (*node, now)));
    }
}

impl NodeCache {
    fn belongs_to(&self, backend: &Arc<dyn Backend>) -> bool {
        let handle = self.handle.as_ref();
        handle.is_some_and(|handle| Weak::ptr_eq(handle, &Arc::downgrade(backend)))
    }
}
