//! The first block of an export whose metadata is not under a root.
//!
//! IPFS tools expect an archive to have one root, so by default the header names only the tree. The
//! *preamble* then tells Cairn where the metadata is. It and the metadata precede the tree's
//! blocks: an archive that is cut short lacks a part of the tree, and cannot pass for a plain one.
//!
//! The block is dag-cbor, which no block of an ordinary file is. It names the tree as text, and not
//! by a link, so that its own DAG holds only the metadata.

use cairnfs_base::types::{Block, Cid, cid};
use serde::{Deserialize, Serialize};

use super::error::ArchiveError;

const FORMAT: u32 = 1;
/// A longer block is not decoded.
const MAX_BYTES: usize = 1024;

/// The block's fields, in dag-cbor's order: the shortest name first.
#[derive(Serialize, Deserialize)]
struct Fields {
    tree: String,
    metadata: Cid,
    #[serde(rename = "cairn-export")]
    format: u32,
}

/// The field that every format has.
#[derive(Deserialize)]
struct FormatField {
    #[serde(rename = "cairn-export")]
    format: u32,
}

/// Ties a directory of metadata tables to the tree that they describe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Preamble {
    pub tree: Cid,
    pub metadata: Cid,
}

impl Preamble {
    pub fn encode(&self) -> Result<Block, ArchiveError> {
        let fields =
            Fields { tree: self.tree.to_string(), metadata: self.metadata, format: FORMAT };
        let data = serde_ipld_dagcbor::to_vec(&fields).map_err(std::io::Error::other)?;
        debug_assert!(data.len() <= MAX_BYTES, "a reader would ignore this preamble");
        Ok(Block { cid: cid::v1(cid::DAG_CBOR, &cid::sha256(&data)), data: data.into() })
    }

    /// Returns `None` if the block is not a preamble. A preamble that this version cannot read is
    /// an error, because ignoring it would open private files.
    pub(super) fn decode(data: &[u8]) -> Result<Option<Self>, ArchiveError> {
        if data.len() > MAX_BYTES {
            return Ok(None);
        }
        let Ok(FormatField { format }) = serde_ipld_dagcbor::from_slice(data) else {
            return Ok(None);
        };
        if format != FORMAT {
            let reason = format!("its metadata has format {format}; read it with a newer Cairn");
            return Err(ArchiveError::Unusable(reason));
        }

        let invalid = || ArchiveError::Unusable("the link to its metadata is invalid".into());
        let fields: Fields = serde_ipld_dagcbor::from_slice(data).map_err(|_| invalid())?;
        let tree = fields.tree.parse().map_err(|_| invalid())?;
        Ok(Some(Self { tree, metadata: fields.metadata }))
    }

    /// Returns whether `root` is this preamble's tree, in either CID version.
    pub(super) fn describes(&self, root: &Cid) -> bool {
        self.tree.codec() == root.codec() && self.tree.hash() == root.hash()
    }
}
