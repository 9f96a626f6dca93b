//! Finds the holes of a sparse file in its DAG, for `st_blocks`, `SEEK_HOLE` and `SEEK_DATA`.
//!
//! A DAG does not mark holes. A leaf that consists only of zeros counts as one, and is recognized
//! by its CID.

use std::collections::HashMap;
use std::ops::{ControlFlow, Range};
use std::slice::from_ref;

use super::error::ContentError;
use super::link::{Link, Load};
use super::walk::{FileNode, MAX_FILE_DEPTH, Run, file_node, runs};
use super::zeros::Zeros;
use crate::types::{Cid, cid};

/// Maximum nodes loaded per query, which is enough for a 64 TiB file.
const MAX_NODES: u64 = 65_536;

/// Counts the bytes within `ranges` (sorted and disjoint) that belong to all-zero leaves.
///
/// Only nodes that overlap a range are loaded, and a repeated subtree is traversed once. The result
/// is an undercount if the tree has more distinct nodes than any real file, because the traversal
/// then stops early.
///
/// # Errors
/// Returns the error from `load`, or `Malformed` if `root` is not a file.
pub fn holes(
    root: &Link,
    ranges: &[Range<u64>],
    zeros: &Zeros,
    load: &mut Load<'_>,
) -> Result<u64, ContentError> {
    HoleCounter { ranges, zeros, load, loaded_nodes: 0, memoized: HashMap::new() }
        .count_below(root, 0, 0)
}

/// Identifies a subtree whose holes have been counted.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct SubtreeKey {
    cid: Cid,
    size: u64,
}

/// The state of one call to [`holes`].
struct HoleCounter<'a, 'l> {
    ranges: &'a [Range<u64>],
    zeros: &'a Zeros,
    load: &'a mut Load<'l>,
    loaded_nodes: u64,
    /// Memoized hole sizes of whole subtrees.
    memoized: HashMap<SubtreeKey, u64>,
}

impl HoleCounter<'_, '_> {
    /// Returns the bytes of holes below `link` that lie within the ranges. `offset` is the link's
    /// position in the file.
    fn count_below(&mut self, link: &Link, offset: u64, depth: usize) -> Result<u64, ContentError> {
        let end = offset.saturating_add(link.size);
        let first = self.ranges.partition_point(|range| range.end <= offset);
        let overlapping = self.ranges[first..].iter().take_while(|range| range.start < end);
        let overlap: u64 = overlapping
            .map(|range| range.end.min(end).saturating_sub(range.start.max(offset)))
            .sum();
        if overlap == 0 {
            return Ok(0);
        }

        // Memoize a subtree only if it lies wholly within the ranges and is costly to examine. Most
        // raw leaves are not: a full one needs only a comparison of CIDs, and a root occurs once. A
        // short raw leaf is, because recognizing it as zeros requires a hash.
        let is_raw = link.cid.codec() == cid::RAW;
        let is_cheap = is_raw && (depth == 0 || link.size >= self.zeros.profile.chunk_size.into());
        let should_memoize = overlap == link.size && !is_cheap;
        let key = SubtreeKey { cid: link.cid, size: link.size };
        if should_memoize && let Some(memoized) = self.memoized.get(&key) {
            return Ok(*memoized);
        }

        let mut total = 0;
        if self.zeros.covers(link) {
            total = overlap;
        } else if !is_raw && self.loaded_nodes < MAX_NODES {
            if depth > MAX_FILE_DEPTH {
                return Err(ContentError::TooDeep(link.cid));
            }

            self.loaded_nodes += 1;
            let FileNode { inline_len, children } = file_node(link, self.load)?;
            let mut child_offset = offset.saturating_add(inline_len);
            for child in &children {
                total += self.count_below(child, child_offset, depth + 1)?;
                child_offset = child_offset.saturating_add(child.size);
            }
        }

        if should_memoize && (self.memoized.len() as u64) < MAX_NODES {
            self.memoized.insert(key, total);
        }
        Ok(total)
    }
}

/// Returns the offset of the next hole at or after `offset` if `hole` is set, and otherwise that of
/// the next data. Returns `None` if `offset` is past the end, or if no data follows. The end of the
/// file counts as a hole.
///
/// # Errors
/// Returns the error from `load`, or `Malformed` if `root` is not a file.
pub fn seek(
    root: &Link,
    offset: u64,
    hole: bool,
    zeros: &Zeros,
    load: &mut Load<'_>,
) -> Result<Option<u64>, ContentError> {
    if offset >= root.size {
        return Ok(None);
    }

    let mut match_offset = None;
    // The end of the last run that was not of the requested kind.
    let mut checked_end = offset;
    let mut loaded_nodes = 0;
    let mut load = |id: &Cid| {
        loaded_nodes += 1;
        if loaded_nodes > MAX_NODES { Err(ContentError::TooDeep(*id)) } else { load(id) }
    };

    let rest = offset..root.size;
    let result = runs(root, from_ref(&rest), Some(zeros), &mut load, &mut |run| {
        let is_hole = matches!(run, Run::Hole(_));
        let Range { start, end } = match run {
            Run::Hole(range) => range,
            Run::Leaf(span) => span.offset..span.offset + span.len,
        };
        if is_hole == hole {
            match_offset = Some(start.max(offset));
            return Ok(ControlFlow::Break(()));
        }
        checked_end = end;
        Ok(ControlFlow::Continue(()))
    });

    match result {
        // The node limit was reached, so treat the rest as data.
        Err(_) if loaded_nodes > MAX_NODES => Ok(Some(if hole { root.size } else { checked_end })),
        Err(error) => Err(error),
        Ok(()) if hole => Ok(Some(match_offset.unwrap_or(root.size))),
        Ok(()) => Ok(match_offset),
    }
}
