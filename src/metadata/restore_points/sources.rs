//! Describes where the data of a restore point or snapshot can be read from at present.
//!
//! The metadata knows which locations hold a content but not which of them are reachable. A higher
//! layer supplies that through [`Sources`], so that a restore can tell readable files from
//! unreachable and lost ones.

use cairnfs_base::types::{BackendId, Cid};

use crate::error::Result;

/// Tells the metadata layer which locations can be read from.
pub trait Sources: Send + Sync {
    /// Returns whether `backend` can be read from now.
    fn is_reachable(&self, backend: &BackendId) -> bool;

    /// Returns whether a content can be read although no replica of it is recorded. That happens
    /// when the local store is a cache, and for an edit that is not uploaded yet of a file whose
    /// other blocks are only on the backends.
    fn has_unrecorded(&self, root: &Cid) -> Result<bool>;
}

/// Whether a content can be read, from the best case to the worst.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Availability {
    /// The content can be read now.
    Readable,
    /// The content can be read once one of these backends is reachable again.
    Unreachable(Vec<BackendId>),
    /// No location is known to have the content.
    Lost,
}

/// A machine without local data, which reaches exactly these backends.
impl Sources for std::collections::BTreeSet<BackendId> {
    fn is_reachable(&self, backend: &BackendId) -> bool {
        self.contains(backend)
    }

    fn has_unrecorded(&self, _: &Cid) -> Result<bool> {
        Ok(false)
    }
}
