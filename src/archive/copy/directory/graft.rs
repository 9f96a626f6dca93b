//! Keeps the CIDs of imported data when a backup is restored into a mount.
//!
//! Bytes that are written to a mount are split and hashed by the volume's profile, so a file that
//! was built in any other way would get a new CID. Such a file is therefore grafted, under the
//! temporary name that the restore would have written to. A graft also restores an inode's origin.

use std::collections::HashMap;
use std::path::Path;

use bytes::Bytes;
use cairnfs_base::content::{ContentError, FileVisitor, Node, Profile, parse_node, visit_file};
use cairnfs_base::types::{Cid, cid};
use cairnfs_metadata::Origin;
use serde::{Deserialize, Serialize};

use crate::backup::error::{BackupError, Result};
use crate::copy::node::Content;
use crate::copy::source::FileData;

/// A change that only the volume can make.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Graft {
    /// The path from the top of the destination.
    pub path: Vec<u8>,
    pub change: GraftChange,
}

/// The change that a [`Graft`] makes at its path.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GraftChange {
    /// Creates a private file with this content, under its own policy unless that is empty.
    File { root: String, policy: String },
    /// Records the origin of an existing inode, and for a directory the root of its block file.
    Origin { origin: Origin, blocks: Option<String> },
}

/// Why one graft was not made.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GraftFailure {
    /// The backup lacks a block.
    Damaged(String),
    /// The destination has rejected the graft.
    Refused(String),
}

impl std::fmt::Display for GraftFailure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (Self::Damaged(reason) | Self::Refused(reason)) = self;
        f.write_str(reason)
    }
}

/// Makes grafts in the volume whose mount is the destination of a restore.
pub trait Grafter {
    /// Returns the profile of the files that are written to the mount.
    fn profile(&self) -> Profile;

    /// Returns the reason why the volume refuses grafts from this process, or `None` if it accepts
    /// them.
    fn obstacle(&self) -> Option<&str>;

    /// Saves the volume's present state, so that the restore can be undone. Returns the name of the
    /// restore point.
    fn save_undo_point(&self) -> Result<String>;

    /// Makes the grafts below the directory `top`, with blocks from `load`. Returns the failure of
    /// each one, if any.
    fn graft(
        &self,
        top: &Path,
        grafts: Vec<Graft>,
        load: &mut dyn FnMut(&Cid) -> Result<Bytes>,
    ) -> Result<Vec<Option<GraftFailure>>>;
}

/// Supplies the nodes of a file without reading a leaf.
struct NodeVisitor<'n> {
    data: &'n dyn FileData,
    content: &'n Content,
    /// The lengths of the raw leaves that the open nodes declare.
    declared_leaf_lens: HashMap<Cid, u64>,
    /// Set when the walk asks to load a data block. Raw leaves are only measured, never loaded.
    has_non_raw_leaves: bool,
}

impl FileVisitor for NodeVisitor<'_> {
    fn load(&mut self, id: &Cid) -> Result<Bytes, ContentError> {
        if let Some(parts) = self.data.parts()
            && parts.is_leaf(id)?
        {
            self.has_non_raw_leaves = true;
            return Err(ContentError::Missing(*id));
        }

        let block = self.data.block(&self.content.root, id)?;
        if let Node::File { links, .. } = parse_node(id, &block)? {
            let leaves = links.iter().filter(|link| link.cid.codec() == cid::RAW);
            self.declared_leaf_lens.extend(leaves.map(|link| (link.cid, link.size)));
        }
        Ok(block)
    }

    fn raw_len(&mut self, id: &Cid) -> Result<u64, ContentError> {
        // A leaf that no parent has declared is taken to be the root, and so the whole file.
        // Clearing the lengths in `leave_node` is safe because, in a tree that a profile builds, no
        // node has both leaves and other nodes as children.
        Ok(self.declared_leaf_lens.get(id).copied().unwrap_or(self.content.size))
    }

    fn leave_node(&mut self, _id: &Cid, _block: Bytes) -> Result<(), ContentError> {
        self.declared_leaf_lens.clear();
        Ok(())
    }
}

/// Returns whether the bytes of a content are known to get its CID again under `profile`.
pub(super) fn keeps_its_cid(
    data: &dyn FileData,
    content: &Content,
    profile: &Profile,
) -> Result<bool> {
    let declared_leaf_lens = HashMap::new();
    let mut visitor = NodeVisitor { data, content, declared_leaf_lens, has_non_raw_leaves: false };
    match visit_file(&content.root, &mut visitor) {
        Ok(measurement) => Ok(measurement.profile == Some(*profile)),
        Err(ContentError::Malformed { .. }) => Ok(false),
        Err(_) if visitor.has_non_raw_leaves => Ok(false),
        Err(error) => Err(BackupError::from(error)),
    }
}
