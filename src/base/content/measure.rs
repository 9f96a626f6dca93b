//! Validates and measures a file DAG built by another tool.
//!
//! The sizes that an imported DAG declares cannot be trusted, so each is compared with the actual
//! size. The same pass finds out whether one of Cairn's profiles would have built this shape. If
//! so, a later change can reuse the unchanged subtrees.
//!
//! A profile fixes the leaf size, the node width and the CID version. It builds only balanced
//! trees: all leaves are at one depth, and all but the last child of each node are full.

use std::collections::HashMap;

use bytes::Bytes;

use super::error::ContentError;
use super::link::{Link, Load};
use super::node::{Node, inline_block, parse_node};
use super::profile::Profile;
use crate::types::{Cid, cid};

/// Depth limit, above that of any real builder's output.
const MAX_DEPTH: u32 = 64;
/// The profiles that a file's shape is compared with, in the order of [`Measurement::shapes`].
const PROFILES: [Profile; 2] = [Profile::UNIXFS_V1_2025, Profile::UNIXFS_V0_2015];

/// The result of [`measure_file`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Measured {
    /// The root link, with verified sizes.
    pub link: Link,
    /// Number of blocks in the DAG, including duplicates.
    pub blocks: u64,
    /// The profile that produces exactly this tree, which [`super::rebuild`] can then update
    /// incrementally. `None` for any other shape.
    pub profile: Option<Profile>,
}

/// A part of a file, with all blocks below it.
#[derive(Debug, Clone, Copy)]
pub struct Subtree {
    pub link: Link,
    /// Number of blocks, including duplicates.
    pub blocks: u64,
}

/// Supplies the blocks of a file that is being measured, in the order of the file.
pub trait FileVisitor {
    /// Returns a dag-pb block. Each is requested once.
    fn load(&mut self, id: &Cid) -> Result<Bytes, ContentError>;

    /// Returns the length of a raw leaf.
    fn raw_len(&mut self, id: &Cid) -> Result<u64, ContentError>;

    /// Receives a loaded block, once everything below it has been visited.
    fn leave_node(&mut self, _id: &Cid, _block: Bytes) -> Result<(), ContentError> {
        Ok(())
    }

    /// Reports progress before the next child is visited. `prefix` is the list of completed
    /// subtrees that together make up the beginning of the file. They cover every leaf that was
    /// visited, and every node that was passed to [`FileVisitor::leave_node`].
    fn reach(&mut self, _prefix: &[Subtree]) -> Result<(), ContentError> {
        Ok(())
    }
}

/// Adapts the callbacks of [`measure_file`] to a [`FileVisitor`].
struct Callbacks<'c, 'l> {
    load: &'c mut Load<'l>,
    raw_len: &'c mut dyn FnMut(&Cid) -> Result<u64, ContentError>,
}

impl FileVisitor for Callbacks<'_, '_> {
    fn load(&mut self, id: &Cid) -> Result<Bytes, ContentError> {
        (self.load)(id)
    }

    fn raw_len(&mut self, id: &Cid) -> Result<u64, ContentError> {
        (self.raw_len)(id)
    }
}

/// Checks each declared child size in a file's DAG against the actual size, and sums them. Each
/// distinct node is loaded once. Raw leaves are not loaded; `raw_len` supplies their lengths.
///
/// # Errors
/// Returns a callback's error, `Malformed` if a length is wrong or a child is not a file node, or
/// `TooDeep`.
pub fn measure_file(
    root: &Cid,
    load: &mut Load<'_>,
    raw_len: &mut dyn FnMut(&Cid) -> Result<u64, ContentError>,
) -> Result<Measured, ContentError> {
    visit_file(root, &mut Callbacks { load, raw_len })
}

/// Like [`measure_file`], for a caller that copies the blocks in the same pass.
pub fn visit_file(root: &Cid, visitor: &mut dyn FileVisitor) -> Result<Measured, ContentError> {
    let mut traversal = Traversal {
        visitor,
        measured: HashMap::new(),
        prefix: Vec::new(),
        open_nodes_with_data: 0,
    };
    let measurement = traversal.measure_subtree(root, 0)?;
    let profile = measurement.profile();
    let link = Link { cid: *root, size: measurement.size, tsize: measurement.tsize };
    Ok(Measured { link, blocks: measurement.blocks, profile })
}

/// The shape of a sub-DAG that a profile could have built.
#[derive(Debug, Clone, Copy)]
struct Shape {
    /// Levels above the leaves.
    depth: u32,
    leaves: u64,
    /// Whether all leaves are full, and adding another would need a new level.
    full: bool,
}

/// The measurements of one sub-DAG.
#[derive(Debug, Clone, Copy)]
struct Measurement {
    size: u64,
    tsize: u64,
    blocks: u64,
    /// The sub-DAG's shape under each of [`PROFILES`], or `None` where the profile would not build
    /// it.
    shapes: [Option<Shape>; 2],
}

impl Measurement {
    /// Returns the profile that builds exactly this tree for a file of this size.
    fn profile(&self) -> Option<Profile> {
        for (profile, shape) in PROFILES.into_iter().zip(self.shapes) {
            let Some(Shape { depth, leaves, .. }) = shape else { continue };
            // A profile never produces a tree taller than necessary, or an empty last leaf.
            let is_minimal_depth =
                depth == 0 || leaves > (profile.max_links as u64).saturating_pow(depth - 1);
            let has_expected_leaves =
                leaves == self.size.div_ceil(u64::from(profile.chunk_size)).max(1);
            if is_minimal_depth && has_expected_leaves {
                return Some(profile);
            }
        }
        None
    }
}

/// The measurements of a node's block together with all of its children.
struct Children {
    tsize: u64,
    blocks: u64,
    /// The shapes of the children, in order, under each of [`PROFILES`].
    shapes: [Vec<Option<Shape>>; 2],
}

/// The state of one traversal.
struct Traversal<'m> {
    visitor: &'m mut dyn FileVisitor,
    /// The results for the dag-pb nodes visited so far, so that each is loaded once.
    measured: HashMap<Cid, Measurement>,
    /// The completed children of the nodes that are being visited.
    prefix: Vec<Subtree>,
    /// The number of nodes being visited that have inline data besides their links. No subtree
    /// holds that data, so `prefix` has a gap unless this is 0.
    open_nodes_with_data: usize,
}

fn malformed(id: &Cid, reason: impl Into<String>) -> ContentError {
    ContentError::Malformed { cid: *id, codec: "unixfs", reason: reason.into() }
}

/// Returns the shape of a leaf of `len` bytes, or `None` if `profile` would not build it.
fn leaf_shape(profile: &Profile, id: &Cid, len: u64) -> Option<Shape> {
    let chunk_size = u64::from(profile.chunk_size);
    let is_of_profile =
        matches_profile(profile, id) && (id.codec() == cid::RAW) == profile.raw_leaves;
    if !is_of_profile || len > chunk_size {
        return None;
    }
    Some(Shape { depth: 0, leaves: 1, full: len == chunk_size })
}

/// Returns whether `id` has the CID version and hash function that `profile` uses.
fn matches_profile(profile: &Profile, id: &Cid) -> bool {
    id.version() as u64 == u64::from(profile.cid_version) && id.hash().code() == cid::SHA2_256
}

/// Returns the shape of a node with these children, or `None` if `profile` would not build it.
fn inner_shape(profile: &Profile, id: &Cid, children: &[Option<Shape>]) -> Option<Shape> {
    let (last, earlier_children) = children.split_last()?;
    let last = (*last)?;
    let is_full_sibling =
        |child: &Option<Shape>| child.is_some_and(|shape| shape.full && shape.depth == last.depth);
    if children.len() > profile.max_links
        || !matches_profile(profile, id)
        || !earlier_children.iter().all(is_full_sibling)
    {
        return None;
    }

    let leaves =
        earlier_children.iter().flatten().map(|child| child.leaves).sum::<u64>() + last.leaves;
    let full = last.full && children.len() == profile.max_links;
    Some(Shape { depth: last.depth + 1, leaves, full })
}

impl Traversal<'_> {
    /// Measures a raw leaf. `inline` is its block if the CID contains that.
    fn measure_raw_leaf(
        &mut self,
        id: &Cid,
        inline: Option<&Bytes>,
    ) -> Result<Measurement, ContentError> {
        let len = match inline {
            Some(bytes) => bytes.len() as u64,
            None => self.visitor.raw_len(id)?,
        };
        let shapes = PROFILES.map(|profile| leaf_shape(&profile, id, len));
        Ok(Measurement { size: len, tsize: len, blocks: 1, shapes })
    }

    /// Validates and measures the sub-DAG at `id`, which is `depth` levels below the root.
    fn measure_subtree(&mut self, id: &Cid, depth: u32) -> Result<Measurement, ContentError> {
        let inline = inline_block(id);
        if id.codec() == cid::RAW {
            return self.measure_raw_leaf(id, inline.as_ref());
        }

        if let Some(measurement) = self.measured.get(id) {
            return Ok(*measurement);
        }
        if depth > MAX_DEPTH {
            return Err(ContentError::TooDeep(*id));
        }

        let is_inline = inline.is_some();
        let block = match inline {
            Some(block) => block,
            None => self.visitor.load(id)?,
        };
        let Node::File { data, links, size, metadata } = parse_node(id, &block)? else {
            return Err(malformed(id, "not a file or file chunk"));
        };

        self.open_nodes_with_data += usize::from(!data.is_empty());
        let children = self.measure_children(id, &links, block.len() as u64, depth)?;
        self.open_nodes_with_data -= usize::from(!data.is_empty());
        if !is_inline {
            self.visitor.leave_node(id, block)?;
        }

        // No profile stores a mode or a time, or mixes inline data with links.
        let is_plain = metadata.mode.is_none() && metadata.mtime.is_none();
        let shapes = if is_plain && links.is_empty() {
            PROFILES.map(|profile| leaf_shape(&profile, id, size))
        } else if is_plain && data.is_empty() {
            std::array::from_fn(|index| inner_shape(&PROFILES[index], id, &children.shapes[index]))
        } else {
            [None, None]
        };

        let measurement =
            Measurement { size, tsize: children.tsize, blocks: children.blocks, shapes };
        self.measured.insert(*id, measurement);
        Ok(measurement)
    }

    /// Measures the children of the node `id`, and checks the size that each link declares.
    fn measure_children(
        &mut self,
        id: &Cid,
        links: &[Link],
        block_len: u64,
        depth: u32,
    ) -> Result<Children, ContentError> {
        let mut tsize = block_len;
        let mut blocks = 1u64;
        let mut child_shapes = [Vec::new(), Vec::new()];
        let prefix_len = self.prefix.len();

        for link in links {
            if self.open_nodes_with_data == 0 && !self.prefix.is_empty() {
                self.visitor.reach(&self.prefix)?;
            }

            let child = self.measure_subtree(&link.cid, depth + 1)?;
            if child.size != link.size {
                let reason = format!(
                    "the link to {} declares {} bytes of content, but the actual size is {}",
                    link.cid, link.size, child.size
                );
                return Err(malformed(id, reason));
            }

            let overflow = || malformed(id, "sizes over 64 bits");
            tsize = tsize.checked_add(child.tsize).ok_or_else(overflow)?;
            blocks = blocks.checked_add(child.blocks).ok_or_else(overflow)?;
            for (list, shape) in child_shapes.iter_mut().zip(child.shapes) {
                list.push(shape);
            }

            let link = Link { tsize: child.tsize, ..*link };
            self.prefix.push(Subtree { link, blocks: child.blocks });
        }

        debug_assert_eq!(
            self.prefix.len(),
            prefix_len + links.len(),
            "a child left subtrees behind"
        );
        self.prefix.truncate(prefix_len);
        Ok(Children { tsize, blocks, shapes: child_shapes })
    }
}
