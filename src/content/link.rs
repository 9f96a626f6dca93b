//! Links between blocks, and the callbacks through which blocks are loaded and stored.

use bytes::Bytes;

use super::error::ContentError;
use crate::types::Cid;

/// A finished sub-DAG, as its parent links to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Link {
    /// The root block of the sub-DAG.
    pub cid: Cid,
    /// Bytes of content below: what a reader gets.
    pub size: u64,
    /// Cumulative bytes of all blocks below, duplicates counted each time
    /// (dag-pb `Tsize`).
    pub tsize: u64,
}

/// Takes each block that a builder finishes. Children come before parents.
pub type Sink<'a> = dyn FnMut(Cid, Bytes) -> Result<(), ContentError> + 'a;

/// Gives the bytes of a block, already verified, or an error.
pub type Load<'a> = dyn FnMut(&Cid) -> Result<Bytes, ContentError> + 'a;

/// One entry of a `UnixFS` directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirectoryEntry {
    /// The `UnixFS` name: UTF-8, escaped by [`super::escape_name`] where the
    /// file's name is not.
    pub name: String,
    /// What it names. `size` is not used in a directory.
    pub link: Link,
}
