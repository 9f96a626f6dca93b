//! Builds a *block file*: a `UnixFS` file whose leaves are the blocks of another DAG.
//!
//! Each block becomes a leaf under its *raw alias*: a CID with the same hash and the raw codec.
//! Replication, scrubbing and garbage collection then handle it like any file's data, and do not
//! follow its own links. See `src/docs/design/ipfs.md`.

use bytes::Bytes;

use super::car::{encode_wide_header, put_section_head};
use super::dag::FileBuilder;
use super::error::ContentError;
use super::link::{Link, Sink};
use super::measure::Subtree;
use super::profile::Profile;
use crate::types::{Cid, WideCid, cid};

/// The most bytes that an identity CID inside a [`Link`] can hold.
const INLINE_LEAF_BYTES: usize = 64;

/// Builds a block file from blocks that are pushed in order.
pub struct BlockFile {
    builder: FileBuilder,
    /// Whether each block is preceded by a CAR section head.
    is_car: bool,
}

impl BlockFile {
    /// Starts a file that is the concatenation of its blocks.
    pub fn concatenation() -> Self {
        Self { builder: FileBuilder::new(Profile::UNIXFS_V1_2025), is_car: false }
    }

    /// Starts a file that is a `CARv1`. Its header and section heads are inline leaves.
    pub fn car(root: WideCid, sink: &mut Sink<'_>) -> Result<Self, ContentError> {
        let mut file = Self { is_car: true, ..Self::concatenation() };
        file.push_inline(&encode_wide_header(&[root])?, sink)?;
        Ok(file)
    }

    fn push_leaf(&mut self, cid: Cid, len: u64, sink: &mut Sink<'_>) -> Result<(), ContentError> {
        self.builder.push(Link { cid, size: len, tsize: len }, sink)
    }

    /// Appends `bytes` as inline leaves, which are embedded in their CIDs and need no storage.
    fn push_inline(&mut self, bytes: &[u8], sink: &mut Sink<'_>) -> Result<(), ContentError> {
        for part in bytes.chunks(INLINE_LEAF_BYTES) {
            let id =
                WideCid::inline(cid::RAW, part).ok_or(ContentError::Missing(Cid::default()))?;
            self.push_leaf(id.narrow(), part.len() as u64, sink)?;
        }
        Ok(())
    }

    /// Appends a block. `sink` receives it under its raw alias, and any completed nodes.
    pub fn push(&mut self, id: &Cid, data: Bytes, sink: &mut Sink<'_>) -> Result<(), ContentError> {
        let alias = cid::raw_alias(id);
        let len = data.len() as u64;
        if self.is_car {
            let mut head = Vec::new();
            put_section_head(&mut head, id, len)?;
            self.push_inline(&head, sink)?;
        }

        // An empty block adds no bytes to the file, so it needs no leaf.
        if len == 0 {
            return Ok(());
        }
        sink(alias, data)?;
        self.push_leaf(alias, len, sink)
    }

    /// Returns the file's root and its number of blocks, or `None` if it is empty.
    pub fn finish(self, sink: &mut Sink<'_>) -> Result<Option<Subtree>, ContentError> {
        if self.builder.blocks() == 0 {
            return Ok(None);
        }
        let (link, blocks) = self.builder.finish_counted(sink)?;
        Ok(Some(Subtree { link, blocks }))
    }
}
