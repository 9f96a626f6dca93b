//! The backends recorded as holding a file's content, which readers try first.
//!
//! The locations are in one of three states: unknown, *uploading* (the writer has recorded no
//! replica yet), or *replicated* on the listed backends.

use std::sync::Arc;

use cairnfs_base::types::{BackendId, Cid};

use crate::machine::Holds;
use crate::policy::Strategy;

/// The known replica locations of a file's content. The default is unknown, in which case any
/// backend may hold its blocks.
#[derive(Debug, Clone, Default)]
pub struct ReplicaLocations {
    known: Option<Arc<Replicas>>,
}

/// A good replica on a backend, according to the content's record.
#[derive(Debug)]
pub struct RecordedReplica {
    pub backend: BackendId,
    pub holds: Holds,
}

#[derive(Debug)]
struct Replicas {
    root: Cid,
    copies: Vec<RecordedReplica>,
    strategy: Strategy,
}

impl ReplicaLocations {
    /// Creates the locations from the good replicas on backends. An empty list means unknown.
    pub fn new(root: Cid, copies: Vec<RecordedReplica>, strategy: Strategy) -> Self {
        if copies.is_empty() {
            return Self::default();
        }
        Self { known: Some(Arc::new(Replicas { root, copies, strategy })) }
    }

    /// Creates the locations of a content that the writer has not recorded on any backend yet.
    pub(crate) fn uploading(root: Cid, strategy: Strategy) -> Self {
        Self { known: Some(Arc::new(Replicas { root, copies: Vec::new(), strategy })) }
    }

    pub(crate) fn is_uploading(&self) -> bool {
        self.known.as_ref().is_some_and(|replicas| replicas.copies.is_empty())
    }

    /// Returns whether some backend is recorded as holding a replica.
    pub fn is_replicated(&self) -> bool {
        self.known.is_some() && !self.is_uploading()
    }

    /// Returns a backend's replica state, or `None` if no replica is known anywhere.
    pub(crate) fn state_at(&self, id: &BackendId) -> Option<Holds> {
        if self.is_uploading() {
            return None;
        }

        let replicas = self.known.as_ref()?;
        let copy = replicas.copies.iter().find(|copy| copy.backend == *id);
        Some(copy.map_or(Holds::No, |copy| copy.holds))
    }

    /// Returns the root CID if backend `id` is recorded as holding a replica.
    pub(crate) fn root_at(&self, id: &BackendId) -> Option<Cid> {
        let replicas = self.known.as_ref()?;
        replicas.copies.iter().any(|copy| copy.backend == *id).then_some(replicas.root)
    }

    /// Returns the strategy of the content's policy, which decides whether reads prefer cheap
    /// backends.
    pub(crate) fn strategy(&self) -> Option<Strategy> {
        self.known.as_ref().map(|replicas| replicas.strategy)
    }
}
