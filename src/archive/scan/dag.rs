//! The first walk of an archive's DAG.
//!
//! The walk enters each distinct block once, reports what is missing or malformed, and adds up the
//! [`Totals`] that the limits are checked against. It keeps its own stack of [`Frame`]s, and
//! reuses the totals of a block that it has completed before.
//!
//! The block of a long inline CID is added to the block table when the walk first needs it.

use std::collections::HashSet;

use bytes::Bytes;
use cairnfs_base::content::{ContentError, Node, inline_block, ipld, parse_node};
use cairnfs_base::types::{Cid, WideCid, cid, printable};

use super::spool::Spool;
use crate::block_index::BlockTable;
use crate::error::ArchiveError;
use crate::limits::{Allowance, DagStats, Edge, MAX_PENDING, Totals, too_many_pending};
use crate::report::{Findings, Report};

/// Maximum characters of a path in a report. A longer one loses its start.
const MAX_PATH_CHARS: usize = 1024;
/// Maximum characters of one name in such a path.
const MAX_NAME_CHARS: usize = 255;
/// Maximum bad blocks tracked for deduplicating reports. Further ones may be counted twice.
const MAX_REPORTED: usize = 1 << 16;
/// Memory cost of a frame, in units of pending links.
const FRAME_COST: u64 = 4;

/// A link from a node to one of its children.
struct ChildLink {
    cid: Cid,
    edge: Edge,
}

/// A node whose children are being walked.
struct Frame {
    cid: Cid,
    /// The node's row in the block table. An identity block has none.
    row: Option<usize>,
    /// Offset of the section that contains the node.
    offset: u64,
    /// The kind of link from its parent.
    edge: Edge,
    /// The node's name in its parent. It is looked up only when a report needs it.
    name: Option<String>,
    /// The blocks in the node's long inline CIDs have been added to the block table.
    has_added_inline_blocks: bool,
    /// The node is an interior node of a file.
    is_file: bool,
    children: std::vec::IntoIter<ChildLink>,
    /// The frame's share of [`MAX_PENDING`].
    cost: u64,
    totals: Totals,
}

/// A depth-first walk of the DAGs under an archive's roots.
pub(crate) struct DagScan<'a> {
    block_table: &'a mut BlockTable,
    report: &'a mut Report,
    spool: &'a Spool,
    allowance: &'a Allowance,
    /// The missing and damaged blocks that are already in the report.
    reported: HashSet<Cid>,
    /// Totals of completed nodes, indexed by row.
    totals: Vec<Totals>,
    stack: Vec<Frame>,
    /// The sum of the costs on the stack.
    pending_cost: u64,
    dag_stats: DagStats,
}

impl<'a> DagScan<'a> {
    pub fn new(
        block_table: &'a mut BlockTable,
        report: &'a mut Report,
        spool: &'a Spool,
        allowance: &'a Allowance,
    ) -> Self {
        // Do not also report a damaged block as missing.
        let reported = report.damaged.listed.iter().map(|finding| finding.cid).collect();
        let totals = vec![Totals::default(); block_table.len() as usize];
        let stack = Vec::new();
        let dag_stats = DagStats::default();
        Self {
            block_table,
            report,
            spool,
            allowance,
            reported,
            totals,
            stack,
            pending_cost: 0,
            dag_stats,
        }
    }

    /// Walks the DAG under each root, and returns the statistics of all of them.
    pub fn run(mut self, roots: impl Iterator<Item = WideCid>) -> Result<DagStats, ArchiveError> {
        for root in roots {
            if let Some(block) = root.long_inline_block() {
                self.block_table.insert_inline(&root.narrow(), 0, Bytes::copy_from_slice(block));
            }

            self.enter(root.narrow(), Edge::Entry)?;
            while let Some(frame) = self.stack.last_mut() {
                match frame.children.next() {
                    Some(child) => self.enter(child.cid, child.edge)?,
                    None => self.leave(),
                }
            }
        }

        debug_assert_eq!(self.pending_cost, 0, "a frame's cost was never released");
        Ok(self.dag_stats)
    }

    fn load(&self, id: &Cid) -> Result<Bytes, ArchiveError> {
        self.allowance.proceed()?;
        self.block_table.load(self.spool, id)?.ok_or(ArchiveError::Missing(*id))
    }

    /// Adds a block that has no section of its own: it is inline, or stored under another CID.
    fn add_sectionless_block(&mut self, id: &Cid) -> Result<(), ArchiveError> {
        if let Some(parent) = self.stack.last_mut()
            && !parent.has_added_inline_blocks
        {
            parent.has_added_inline_blocks = true;
            let offset = parent.offset;
            let parent_cid = parent.cid;
            for child in ipld::children(&parent_cid, &self.load(&parent_cid)?)? {
                // A child is long inline if the link has its block, but its `Cid` does not.
                if let Some(block) = child.inline
                    && inline_block(&child.cid).is_none()
                {
                    self.block_table.insert_inline(&child.cid, offset, block);
                }
            }
        }

        self.block_table.insert_alias(id);
        if self.block_table.weight() > self.allowance.blocks {
            return Err(self.allowance.too_many_blocks());
        }
        Ok(())
    }

    /// Returns the name under which a directory or shard links to `child`, or an empty string.
    fn entry_name(&self, parent: &Cid, child: &Cid) -> Result<String, ArchiveError> {
        let entries = match parse_node(parent, &self.load(parent)?) {
            Ok(Node::Directory { entries, .. } | Node::Shard { entries, .. }) => entries,
            _ => Vec::new(),
        };
        match entries.into_iter().find(|entry| entry.link.cid == *child) {
            Some(entry) => Ok(entry.name.chars().take(MAX_NAME_CHARS).collect()),
            None => Ok(String::new()),
        }
    }

    /// Returns the path of the file or directory that `id`, the next child, belongs to.
    fn path_to(&mut self, id: &Cid, edge: Edge) -> Result<String, ArchiveError> {
        let mut names = Vec::new();
        if edge == Edge::Entry
            && let Some(parent) = self.stack.last()
        {
            names.push(self.entry_name(&parent.cid, id)?);
        }

        let mut path_len = 0;
        for level in (1..self.stack.len()).rev() {
            let parent = &self.stack[level - 1];
            let frame = &self.stack[level];
            if frame.edge != Edge::Entry {
                continue;
            }

            let name = match &frame.name {
                Some(name) => name.clone(),
                None => self.entry_name(&parent.cid, &frame.cid)?,
            };
            path_len += name.len() + 1;
            self.stack[level].name = Some(name.clone());
            names.push(name);
            if path_len > MAX_PATH_CHARS {
                names.push("...".to_owned());
                break;
            }
        }

        names.reverse();
        Ok(format!("/{}", printable(&names.join("/"))))
    }

    /// Reports a missing block, with its parent and the path that it belongs to.
    fn report_missing(&mut self, id: Cid, edge: Edge) -> Result<(), ArchiveError> {
        self.dag_stats.may_lack_directory |= edge != Edge::Part && id.codec() == cid::DAG_PB;
        if !self.is_first_report(id) {
            return Ok(());
        }

        let parent = self.stack.last().map(|frame| frame.cid);
        let parent_offset = self.stack.last().map(|frame| frame.offset);
        let description = match parent {
            None => "is a root".to_owned(),
            // The finding will only be counted, so its path is not looked up.
            Some(_) if self.report.missing.listed.len() >= Findings::MAX_LISTED => String::new(),
            Some(parent) => format!("is linked from {parent} in {}", self.path_to(&id, edge)?),
        };
        self.report.missing.push(id, parent_offset, description);
        Ok(())
    }

    /// Follows a link. A block that has to be decoded gets a frame, and any other is accounted for
    /// at once.
    fn enter(&mut self, id: Cid, edge: Edge) -> Result<(), ArchiveError> {
        let inline = inline_block(&id);
        if inline.is_none() && self.block_table.get(&id).is_none() {
            self.add_sectionless_block(&id)?;
        }

        // The block table may have just gained rows.
        self.totals.resize(self.block_table.len() as usize, Totals::default());
        if let Some(block) = inline {
            let row = None;
            let offset = self.stack.last().map_or(0, |parent| parent.offset);
            return self.push_frame(id, edge, &block, row, offset);
        }

        let Some((row, entry)) = self.block_table.find_mut(&id) else {
            return self.report_missing(id, edge);
        };
        let was_reached = entry.reached;
        entry.reached = true;

        if id.codec() == cid::RAW {
            let totals = Totals::leaf(entry.len.into());
            self.add_to_parent(edge, totals);
        } else if was_reached {
            // A DAG has no cycles, so a block that was reached before is complete.
            self.add_to_parent(edge, self.totals[row]);
        } else {
            let offset = entry.offset;
            let block = self.load(&id)?;
            self.push_frame(id, edge, &block, Some(row), offset)?;
        }
        Ok(())
    }

    /// Decodes a block and starts to walk its children. A block that does not decode is reported.
    fn push_frame(
        &mut self,
        id: Cid,
        edge: Edge,
        block: &Bytes,
        row: Option<usize>,
        offset: u64,
    ) -> Result<(), ArchiveError> {
        if !ipld::is_known_codec(id.codec()) {
            self.dag_stats.unknown_codec = Some(id.codec());
        }

        let Decoded { children, is_file, totals } = match decode(&id, block) {
            Ok(decoded) => decoded,
            Err(error) => {
                // A block with a row is decoded only once, but an inline one at every link to it.
                if row.is_some() || self.is_first_report(id) {
                    let note = format!("is not valid UnixFS or IPLD: {error}");
                    self.report.damaged.push(id, Some(offset), note);
                }
                return Ok(());
            }
        };

        let cost = children.len() as u64 + FRAME_COST;
        self.dag_stats.links += children.len() as u64;
        self.pending_cost += cost;
        if self.pending_cost > MAX_PENDING {
            return Err(too_many_pending());
        }

        let children = children.into_iter();
        self.stack.push(Frame {
            cid: id,
            row,
            offset,
            edge,
            name: None,
            has_added_inline_blocks: false,
            is_file,
            children,
            cost,
            totals,
        });
        Ok(())
    }

    /// Completes the innermost frame, and records its totals.
    fn leave(&mut self) {
        let Some(frame) = self.stack.pop() else { return };
        debug_assert!(self.pending_cost >= frame.cost, "a frame's cost was never counted");
        self.pending_cost -= frame.cost;
        if frame.is_file {
            self.dag_stats.add_file(&frame.totals);
        }
        if let Some(row) = frame.row {
            self.totals[row] = frame.totals;
        }
        self.add_to_parent(frame.edge, frame.totals);
    }

    /// Adds a block's totals to those of the innermost frame, or of the roots.
    fn add_to_parent(&mut self, edge: Edge, totals: Totals) {
        match self.stack.last_mut() {
            Some(parent) => parent.totals.add(edge, &totals),
            None => self.dag_stats.roots.add(edge, &totals),
        }
    }

    /// Returns whether the block has not been reported yet, and remembers that it now is.
    fn is_first_report(&mut self, id: Cid) -> bool {
        if self.reported.len() < MAX_REPORTED {
            self.reported.insert(id)
        } else {
            !self.reported.contains(&id)
        }
    }
}

/// The parts of a decoded block that the walk uses.
struct Decoded {
    children: Vec<ChildLink>,
    is_file: bool,
    totals: Totals,
}

/// Decodes a block as `UnixFS`, or as generic IPLD with opaque links if it is not `UnixFS`.
fn decode(id: &Cid, block: &Bytes) -> Result<Decoded, ContentError> {
    let leaf = Totals::leaf(block.len() as u64);
    let node = match parse_node(id, block) {
        Err(_) if !ipld::is_unixfs(id, block) => {
            let children = ipld::children(id, block)?.into_iter();
            let children =
                children.map(|child| ChildLink { cid: child.cid, edge: Edge::Opaque }).collect();
            return Ok(Decoded { children, is_file: false, totals: leaf });
        }
        node => node?,
    };

    let children = child_links(&node);
    Ok(match node {
        Node::Directory { .. } | Node::Shard { .. } => {
            Decoded { children, is_file: false, totals: Totals::directory(block.len()) }
        }
        Node::File { size, .. } if !children.is_empty() => {
            let totals = Totals::file(size, children.len());
            Decoded { children, is_file: true, totals }
        }
        _ => Decoded { children, is_file: false, totals: leaf },
    })
}

/// Returns a node's children and their edge kinds, in stored order.
fn child_links(node: &Node) -> Vec<ChildLink> {
    let children = node.children().into_iter();
    match node {
        Node::Shard { shards, .. } => {
            // Child shards appear among the children in the same order. All other children are
            // entries.
            let mut shards = shards.iter().peekable();
            let mut links = Vec::with_capacity(children.len());
            for cid in children {
                let is_shard = shards.next_if(|shard| shard.cid == cid).is_some();
                let edge = if is_shard { Edge::Shard } else { Edge::Entry };
                links.push(ChildLink { cid, edge });
            }
            links
        }
        Node::File { .. } => children.map(|cid| ChildLink { cid, edge: Edge::Part }).collect(),
        _ => children.map(|cid| ChildLink { cid, edge: Edge::Entry }).collect(),
    }
}
