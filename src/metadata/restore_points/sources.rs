//! Describes where the data of an earlier state can be read from at present.

use crate::metadata::error::Result;
use crate::types::{BackendId, Cid};

/// The reachability of the locations, which the layers above supply.
pub(crate) trait Sources: Send + Sync {
    fn is_reachable(&self, backend: &BackendId) -> bool;

    /// Returns whether a content can be read without a recorded replica. A cache keeps no such
    /// records. Nor has an unsent edit of a file whose other blocks are only on the backends.
    fn has_unrecorded(&self, root: &Cid) -> Result<bool>;
}

/// Whether a content can be read, from the best case to the worst.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Availability {
    Readable,
    /// It needs one of these backends.
    Unreachable(Vec<BackendId>),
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
