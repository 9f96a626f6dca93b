//! Traversals of a DAG: the leaves of a byte range, and all blocks in post-order.
//!
//! [`runs`] serves reads: it uses the sizes that each node declares for its children to load only
//! the nodes above the requested ranges. [`walk_post_order`] serves copies, which must store the
//! children of a block before the block itself.

use std::collections::HashSet;
use std::ops::{ControlFlow, Range};

use bytes::Bytes;

use super::error::ContentError;
use super::link::{Link, Load};
use super::node::{Node, inline_block, parse_node};
use super::zeros::Zeros;
use crate::types::{Cid, cid};

/// Depth limit for file DAGs, above that of any real builder's output.
pub(super) const MAX_FILE_DEPTH: usize = 64;

/// A leaf and the position of its content in the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeafSpan {
    /// CID of the leaf's block.
    pub cid: Cid,
    /// Offset of its first content byte in the file.
    pub offset: u64,
    /// Length of its content in bytes.
    pub len: u64,
}

/// A contiguous part of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Run {
    /// A single leaf.
    Leaf(LeafSpan),
    /// The byte range of an all-zero leaf or subtree.
    Hole(Range<u64>),
}

/// A subtree of a file that is still to be visited.
struct PendingSubtree {
    link: Link,
    /// Offset of its first content byte in the file.
    offset: u64,
    depth: usize,
}

/// The content of a dag-pb file node.
pub(super) struct FileNode {
    /// Length of the data in the node itself, which precedes that of the children.
    pub inline_len: u64,
    pub children: Vec<Link>,
}

/// Visits, in order, the leaves of a file that overlap `range`.
///
/// Raw leaves are never loaded, even as the root. A dag-pb leaf has to be loaded to be recognized
/// as a leaf. The length of a raw leaf comes from its parent, so check it against the block when
/// reading it.
///
/// # Errors
/// Returns the error from `load` or `visit`, or `Malformed` if `root` is not a file.
pub fn leaves(
    root: &Link,
    range: Range<u64>,
    load: &mut Load<'_>,
    visit: &mut dyn FnMut(LeafSpan) -> Result<(), ContentError>,
) -> Result<(), ContentError> {
    runs(root, &[range], None, load, &mut |run| match run {
        Run::Leaf(span) => visit(span).map(ControlFlow::Continue),
        Run::Hole(_) => Ok(ControlFlow::Continue(())),
    })
}

/// Like [`leaves`], for several sorted, disjoint `ranges`. Subtrees that `zeros` recognizes are
/// reported as holes without being entered. Stops when `visit` breaks.
///
/// # Errors
/// Same as [`leaves`].
pub fn runs(
    root: &Link,
    ranges: &[Range<u64>],
    zeros: Option<&Zeros>,
    load: &mut Load<'_>,
    visit: &mut dyn FnMut(Run) -> Result<ControlFlow<()>, ContentError>,
) -> Result<(), ContentError> {
    let overlaps_ranges = |start: u64, end: u64| {
        let next_range = ranges.get(ranges.partition_point(|range| range.end <= start));
        next_range.is_some_and(|range| range.start < end && !range.is_empty())
    };

    let mut stack = vec![PendingSubtree { link: *root, offset: 0, depth: 0 }];
    while let Some(PendingSubtree { link, offset, depth }) = stack.pop() {
        let end = offset.saturating_add(link.size);
        // Skip empty children. Otherwise a small DAG with shared children could cause unbounded
        // work.
        let is_empty_child = link.size == 0 && depth > 0;
        if is_empty_child || !overlaps_ranges(offset, end) {
            continue;
        }
        if depth > MAX_FILE_DEPTH {
            return Err(ContentError::TooDeep(root.cid));
        }

        // A hole or a raw leaf is recognized from its link, without loading it.
        let run_from_link = if zeros.is_some_and(|zeros| zeros.covers(&link)) {
            Some(Run::Hole(offset..end))
        } else if link.cid.codec() == cid::RAW {
            Some(Run::Leaf(LeafSpan { cid: link.cid, offset, len: link.size }))
        } else {
            None
        };
        if let Some(run) = run_from_link {
            if visit(run)?.is_break() {
                return Ok(());
            }
            continue;
        }

        let FileNode { inline_len, children } = file_node(&link, load)?;
        if inline_len > 0 && overlaps_ranges(offset, offset + inline_len) {
            let leaf = Run::Leaf(LeafSpan { cid: link.cid, offset, len: inline_len });
            if visit(leaf)?.is_break() {
                return Ok(());
            }
        }

        // Push the children from last to first, so that the first is visited next.
        let mut child_offset = end;
        for child in children.iter().rev() {
            child_offset -= child.size;
            stack.push(PendingSubtree { link: *child, offset: child_offset, depth: depth + 1 });
        }
    }

    Ok(())
}

/// Loads a dag-pb file node, and checks that it has the size that `link` declares.
pub(super) fn file_node(link: &Link, load: &mut Load<'_>) -> Result<FileNode, ContentError> {
    let block = match inline_block(&link.cid) {
        Some(block) => block,
        None => load(&link.cid)?,
    };
    let Node::File { data, links, size, .. } = parse_node(&link.cid, &block)? else {
        let reason = "not a file".to_owned();
        return Err(ContentError::Malformed { cid: link.cid, codec: "unixfs", reason });
    };
    if size != link.size {
        let reason = format!("has {size} bytes, but its parent declares {}", link.size);
        return Err(ContentError::Malformed { cid: link.cid, codec: "unixfs", reason });
    }
    Ok(FileNode { inline_len: data.len() as u64, children: links })
}

/// Visits every block under `root` once, children before parents. Identity CIDs are not visited.
///
/// If `enter` returns false, the node and its subtree are skipped, typically because the
/// destination already has them. Memory use is the nodes on the current path plus the set of CIDs
/// seen.
///
/// # Errors
/// Returns a callback's error, `Malformed`, or `TooDeep` if a path exceeds 4096 levels or its nodes
/// exceed 256 MiB.
pub fn walk_post_order(
    root: &Cid,
    enter: &mut dyn FnMut(&Cid) -> Result<bool, ContentError>,
    load: &mut Load<'_>,
    visit: &mut dyn FnMut(&Cid, &Bytes) -> Result<(), ContentError>,
) -> Result<(), ContentError> {
    // Directories can nest as deeply as paths allow (4095 bytes, at 2 bytes per level).
    const MAX_DEPTH: usize = 4096;
    const MAX_PATH_BYTES: usize = 256 << 20;
    /// A block on the current path, with the children that are still to be visited.
    struct Frame {
        cid: Cid,
        block: Bytes,
        children: std::vec::IntoIter<Cid>,
    }

    let mut visited = HashSet::new();
    let mut stack: Vec<Frame> = Vec::new();
    let mut path_bytes = 0;
    let mut next_block = Some(*root);
    loop {
        if let Some(id) = next_block.take()
            && visited.insert(id)
        {
            let inline = inline_block(&id);
            if inline.is_some() || enter(&id)? {
                let block = match inline {
                    Some(block) => block,
                    None => load(&id)?,
                };
                path_bytes += block.len();
                if stack.len() >= MAX_DEPTH || path_bytes > MAX_PATH_BYTES {
                    return Err(ContentError::TooDeep(*root));
                }
                let children = parse_node(&id, &block)?.children().into_iter();
                stack.push(Frame { cid: id, block, children });
            }
        }

        let Some(frame) = stack.last_mut() else { return Ok(()) };
        next_block = frame.children.next();
        if next_block.is_none()
            && let Some(finished) = stack.pop()
        {
            path_bytes -= finished.block.len();
            if finished.cid.hash().code() != cid::IDENTITY {
                visit(&finished.cid, &finished.block)?;
            }
        }
    }
}
