//! Prefetches the blocks that a walk of a DAG will need next.

use std::collections::HashSet;
use std::sync::Arc;
use std::vec::IntoIter;

use cairnfs_base::content::Node;
use cairnfs_base::types::Cid;

use super::fetcher::{Fetcher, PrefetchKind, Wanted};
use super::replica_locations::ReplicaLocations;
use crate::dag_walk::{Child, children};
use crate::error::ReplicationError;

/// Maximum concurrent prefetches per walk.
const MAX_IN_FLIGHT: usize = 16;

/// Prefetches the blocks that a DAG walk will load next. The fetcher bounds their memory.
pub(crate) struct DagPrefetcher<'f> {
    fetcher: &'f Arc<Fetcher>,
    replicas: ReplicaLocations,
    /// A stack with the remaining children of each loaded node.
    pending_children: Vec<IntoIter<Child>>,
    /// Blocks that were prefetched but not loaded yet.
    prefetched: HashSet<Cid>,
}

impl<'f> DagPrefetcher<'f> {
    pub fn new(fetcher: &'f Arc<Fetcher>, replicas: ReplicaLocations) -> Self {
        Self { fetcher, replicas, pending_children: Vec::new(), prefetched: HashSet::new() }
    }

    /// Returns a request for `id` with this file's replica locations.
    pub fn wanted(&self, id: &Cid) -> Wanted {
        Wanted { whereabouts: self.replicas.clone(), ..Wanted::new(*id) }
    }

    /// Records that the walk has loaded `id`, and starts further prefetches.
    pub fn loaded(&mut self, id: &Cid, node: &Node) -> Result<(), ReplicationError> {
        self.prefetched.remove(id);
        let links = children(node);
        if !links.is_empty() {
            self.pending_children.push(links.into_iter());
        }
        self.start_prefetches()
    }

    /// Starts prefetches in the order of the walk, until the limit is reached or the fetcher
    /// declines.
    fn start_prefetches(&mut self) -> Result<(), ReplicationError> {
        while self.prefetched.len() < MAX_IN_FLIGHT {
            let Some(children) = self.pending_children.last_mut() else { return Ok(()) };
            // The child is only peeked at, so that it is tried again if the fetcher declines it.
            let Some(Child { cid: id, len }) = children.as_slice().first().copied() else {
                self.pending_children.pop();
                continue;
            };

            if !self.prefetched.contains(&id) && !self.fetcher.is_here(&id)? {
                let mut wanted = self.wanted(&id);
                wanted.bytes = len.unwrap_or(wanted.bytes);
                if !self.fetcher.prefetch(&wanted, PrefetchKind::WholeFile) {
                    // Out of budget or space; retry after the next load.
                    return Ok(());
                }
                self.prefetched.insert(id);
            }

            if let Some(children) = self.pending_children.last_mut() {
                children.next();
            }
        }

        Ok(())
    }
}
