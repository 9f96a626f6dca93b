//! Rebuilds a file's DAG after a change, reusing every subtree that the change did not touch.
//!
//! The shape of a balanced tree follows from its number of leaves. Each node of the new tree thus
//! has a known position in the old one, and only the nodes above changed leaves are hashed again.
//!
//! A node is addressed by its *level*, which is 0 for leaves, and its *index* from the left within
//! that level. A *run* is a range of consecutive all-zero leaves.

use std::collections::BTreeMap;
use std::ops::Range;

use super::dag::{emit_empty_file, emit_inner};
use super::error::ContentError;
use super::link::{Link, Load, Sink};
use super::node::{Node, parse_node};
use super::profile::Profile;
use super::zeros::Zeros;
use crate::types::{Cid, cid};

/// The leaves that differ from a file's previous version.
#[derive(Debug, Clone, Default)]
pub struct Changed {
    /// New leaves, keyed by index (offset / `chunk_size`).
    pub leaves: BTreeMap<u64, Link>,
    /// Sorted, disjoint index ranges of full all-zero leaves. None of them is in `leaves`.
    pub zeros: Vec<Range<u64>>,
}

impl Changed {
    /// Returns whether any of `leaves` has changed.
    fn touches(&self, leaves: &Range<u64>) -> bool {
        self.leaves.range(leaves.clone()).next().is_some()
            || self.zero_run_after(leaves.start).is_some_and(|run| run.start < leaves.end)
    }

    /// Returns whether a single run of zeros covers `leaves`.
    fn is_zeros(&self, leaves: &Range<u64>) -> bool {
        self.zero_run_after(leaves.start)
            .is_some_and(|run| run.start <= leaves.start && leaves.end <= run.end)
    }

    /// Returns the first run that ends after `leaf`.
    fn zero_run_after(&self, leaf: u64) -> Option<&Range<u64>> {
        self.zeros.get(self.zeros.partition_point(|run| run.end <= leaf))
    }
}

/// The result of [`rebuild`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rebuilt {
    /// The new root.
    pub root: Link,
    /// Number of interior nodes encoded and hashed.
    pub nodes_hashed: u64,
    /// Number of interior nodes loaded from the old tree.
    pub nodes_loaded: u64,
    /// Number of blocks in the new DAG, including leaves and duplicates.
    pub blocks: u64,
}

/// Builds the DAG of a changed file from that of its previous version. Only the paths from changed
/// leaves to the root are loaded, encoded and hashed.
///
/// `old` is the previous root, or `None` if there was no content. It and `zeros` must have been
/// built under `profile`. `changed` must contain every leaf whose data differs, including all
/// leaves beyond the old size, and the old last leaf if its length changes (by growth past a
/// partial leaf or truncation within a leaf).
///
/// # Errors
/// Returns the error from `load`, such as [`ContentError::Missing`], or from `sink`. Returns
/// `Malformed` if the old tree is not balanced under this profile; such a file must be imported
/// again in full.
pub fn rebuild(
    profile: &Profile,
    old: Option<&Link>,
    new_size: u64,
    (changed, zeros): (&Changed, &Zeros),
    load: &mut Load<'_>,
    sink: &mut Sink<'_>,
) -> Result<Rebuilt, ContentError> {
    let shape = Shape::new(profile, new_size);
    if new_size == 0 {
        let root = emit_empty_file(profile, sink)?;
        return Ok(Rebuilt { root, nodes_hashed: 0, nodes_loaded: 0, blocks: 1 });
    }

    let old = old.filter(|link| link.size > 0).map(|link| OldTree {
        root: *link,
        shape: Shape::new(profile, link.size),
        path: BTreeMap::new(),
        nodes_loaded: 0,
    });

    let mut builder = Rebuild {
        profile,
        shape,
        old,
        changed,
        zeros,
        emitted_levels: 0,
        load,
        sink,
        nodes_hashed: 0,
    };
    let root = builder.build_node(shape.depth, 0)?;
    if root.size != new_size {
        return Err(not_balanced(&root.cid, "the leaves do not add up to the size"));
    }

    Ok(Rebuilt {
        root,
        nodes_hashed: builder.nodes_hashed,
        nodes_loaded: builder.old.map_or(0, |old| old.nodes_loaded),
        blocks: shape.blocks(),
    })
}

fn not_balanced(id: &Cid, reason: &str) -> ContentError {
    ContentError::Malformed { cid: *id, codec: "unixfs", reason: reason.to_owned() }
}

/// The shape of a balanced tree, which is determined by the number of leaves.
#[derive(Debug, Clone, Copy)]
struct Shape {
    size: u64,
    chunk_size: u64,
    raw_leaves: bool,
    leaves: u64,
    /// The number of children of a full node.
    width: u64,
    /// Levels above the leaves; 0 when one leaf is the root.
    depth: u32,
}

impl Shape {
    fn new(profile: &Profile, size: u64) -> Self {
        let chunk_size = u64::from(profile.chunk_size);
        let leaves = size.div_ceil(chunk_size).max(1);
        let width = profile.max_links as u64;
        let mut depth = 0;
        while width.saturating_pow(depth) < leaves {
            depth += 1;
        }
        Self { size, chunk_size, raw_leaves: profile.raw_leaves, leaves, width, depth }
    }

    /// Returns the byte offset of leaf `index`, capped at the file size.
    fn offset(&self, index: u64) -> u64 {
        index.saturating_mul(self.chunk_size).min(self.size)
    }

    /// Returns the half-open range of leaves under node `index` of `level`.
    fn leaves_below(&self, level: u32, index: u64) -> Range<u64> {
        let leaves_per_subtree = self.width.saturating_pow(level);
        let start = index.saturating_mul(leaves_per_subtree).min(self.leaves);
        start..start.saturating_add(leaves_per_subtree).min(self.leaves)
    }

    /// Returns whether `links` are exactly the children that node `index` of `level` must have.
    /// Leaves of different lengths can sum to the same size, so each child's length is checked.
    fn has_children(&self, level: u32, index: u64, links: &[Link]) -> bool {
        let leaves = self.leaves_below(level, index);
        let leaves_per_subtree = self.width.saturating_pow(level - 1);
        let is_expected = |(position, link): (u64, &Link)| {
            let first = leaves.start + position * leaves_per_subtree;
            let bytes = self.offset(first + leaves_per_subtree) - self.offset(first);
            let has_right_codec = level > 1 || (link.cid.codec() == cid::RAW) == self.raw_leaves;
            link.size == bytes && has_right_codec
        };
        links.len() as u64 == (leaves.end - leaves.start).div_ceil(leaves_per_subtree)
            && (0..).zip(links).all(is_expected)
    }

    /// Returns the number of blocks in the tree, including duplicates.
    fn blocks(&self) -> u64 {
        (0..=self.depth).map(|level| self.leaves.div_ceil(self.width.saturating_pow(level))).sum()
    }
}

/// An interior node of the previous tree.
struct CachedNode {
    /// The node's position in its level.
    index: u64,
    children: Vec<Link>,
}

/// The previous tree, with one cached node per level.
struct OldTree {
    root: Link,
    shape: Shape,
    /// The node that was loaded last on each level.
    path: BTreeMap<u32, CachedNode>,
    nodes_loaded: u64,
}

/// The state of one call to [`rebuild`].
struct Rebuild<'r, 'l, 's> {
    profile: &'r Profile,
    shape: Shape,
    old: Option<OldTree>,
    changed: &'r Changed,
    zeros: &'r Zeros,
    /// Number of all-zero levels whose nodes were already passed to the sink.
    emitted_levels: u32,
    load: &'r mut Load<'l>,
    sink: &'r mut Sink<'s>,
    nodes_hashed: u64,
}

impl Rebuild<'_, '_, '_> {
    /// Returns the link to node `index` of `level` in the new tree. It is reused where possible,
    /// and otherwise encoded from its children.
    fn build_node(&mut self, level: u32, index: u64) -> Result<Link, ContentError> {
        let leaves = self.shape.leaves_below(level, index);
        // A full subtree of zeros has a precomputed link.
        let is_full = leaves.end - leaves.start == self.shape.width.saturating_pow(level);
        if self.changed.is_zeros(&leaves)
            && is_full
            && let Some(link) = self.zeros.full(level)
        {
            self.emit_zeros(level)?;
            return Ok(link);
        }

        // An unchanged subtree is reused if the old tree has a node over exactly the same leaves.
        if !self.changed.touches(&leaves)
            && let Some(old) = &mut self.old
            && level <= old.shape.depth
            && old.shape.leaves_below(level, index) == leaves
        {
            return old_link(old, level, index, self.load);
        }

        if level == 0 {
            return self.changed.leaves.get(&index).copied().ok_or_else(|| {
                not_balanced(&Cid::default(), "a leaf beyond the previous content is missing")
            });
        }

        let leaves_per_child = self.shape.width.saturating_pow(level - 1);
        let count = leaves.step_by(leaves_per_child as usize).count() as u64;
        let first = index * self.shape.width;
        let mut links = Vec::with_capacity(count as usize);
        for child in first..first + count {
            links.push(self.build_node(level - 1, child)?);
        }
        self.nodes_hashed += 1;
        emit_inner(self.profile, &links, self.sink)
    }

    /// Emits the nodes of a full all-zero subtree, each at most once.
    fn emit_zeros(&mut self, level: u32) -> Result<(), ContentError> {
        while self.emitted_levels < level {
            self.emitted_levels += 1;
            if let Some(link) = self.zeros.full(self.emitted_levels)
                && let Some(node) = self.zeros.node(self.emitted_levels)
            {
                (self.sink)(link.cid, node.clone())?;
            }
        }
        Ok(())
    }
}

/// Returns the link to node `index` of `level` in the previous tree, loading its ancestors as
/// needed.
fn old_link(
    old: &mut OldTree,
    level: u32,
    index: u64,
    load: &mut Load<'_>,
) -> Result<Link, ContentError> {
    debug_assert!(level <= old.shape.depth, "the level is above the previous root");
    if level == old.shape.depth {
        return Ok(old.root);
    }

    let parent = index / old.shape.width;
    if old.path.get(&(level + 1)).is_none_or(|cached| cached.index != parent) {
        let link = old_link(old, level + 1, parent, load)?;
        let Node::File { data, links, .. } = parse_node(&link.cid, &load(&link.cid)?)? else {
            return Err(not_balanced(&link.cid, "an inner node is not a file node"));
        };
        if !data.is_empty() || !old.shape.has_children(level + 1, parent, &links) {
            return Err(not_balanced(&link.cid, "not a balanced tree of this profile"));
        }

        old.nodes_loaded += 1;
        old.path.insert(level + 1, CachedNode { index: parent, children: links });
    }

    let position = (index % old.shape.width) as usize;
    let child = old.path.get(&(level + 1)).and_then(|cached| cached.children.get(position));
    child.copied().ok_or_else(|| not_balanced(&old.root.cid, "a child is missing"))
}
