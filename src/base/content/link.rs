//! Links between blocks, and the callbacks through which blocks are loaded and stored.

use bytes::Bytes;

use super::error::ContentError;
use crate::types::Cid;

/// A link from a parent node to a complete sub-DAG.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Link {
    /// The root block of the sub-DAG.
    pub cid: Cid,
    /// Size of the sub-DAG's file content, in bytes.
    pub size: u64,
    /// Total size of all blocks in the sub-DAG, including duplicates (dag-pb `Tsize`).
    pub tsize: u64,
}

/// A callback that receives each block a builder completes, children before parents.
pub type Sink<'a> = dyn FnMut(Cid, Bytes) -> Result<(), ContentError> + 'a;

/// A callback that returns the verified data of a block.
pub type Load<'a> = dyn FnMut(&Cid) -> Result<Bytes, ContentError> + 'a;

/// One entry of a `UnixFS` directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirectoryEntry {
    /// The `UnixFS` name, in UTF-8. Other names are escaped by [`super::escape_name`].
    pub name: String,
    /// The entry's target. Directories do not use its `size`.
    pub link: Link,
}
