//! The first walk of an archive's DAG. It enters each distinct block once, reports what is
//! missing or malformed, and adds up the figures that the limits are checked against.

use std::collections::HashSet;

use bytes::Bytes;

use super::block_index::{BlockEntry, BlockTable};
use super::error::ArchiveError;
use super::limits::{DagStats, Edge, MAX_PENDING, Totals, too_many_pending};
use super::report::Report;
use crate::content::{Node, inline_block, parse_node};
use crate::types::{Cid, cid};

/// Maximum bad blocks tracked for deduplicating reports. Further ones may be counted twice.
const MAX_REPORTED: usize = 1 << 16;
/// Memory cost of a frame, in units of pending links.
const FRAME_COST: u64 = 4;

/// A node whose children are being walked.
struct Frame {
    cid: Cid,
    /// The node's row in the block table. An identity block has none.
    row: Option<usize>,
    /// Offset of the section that contains the node.
    offset: u64,
    /// How its parent links to it.
    edge: Edge,
    is_file: bool,
    children: std::vec::IntoIter<(Cid, Edge)>,
    cost: u64,
    totals: Totals,
}

pub(super) struct DagScan<'a> {
    block_table: &'a mut BlockTable,
    report: &'a mut Report,
    load: &'a dyn Fn(&Cid, &BlockEntry) -> std::io::Result<Bytes>,
    reported: HashSet<Cid>,
    /// Totals of completed nodes, indexed by row.
    totals: Vec<Totals>,
    stack: Vec<Frame>,
    /// The sum of the costs on the stack.
    pending: u64,
    dag_stats: DagStats,
}

impl<'a> DagScan<'a> {
    pub fn new(
        block_table: &'a mut BlockTable,
        report: &'a mut Report,
        load: &'a dyn Fn(&Cid, &BlockEntry) -> std::io::Result<Bytes>,
    ) -> Self {
        // Do not also report a damaged block as missing.
        let reported = report.damaged.listed.iter().map(|found| found.cid).collect();
        let totals = vec![Totals::default(); block_table.len() as usize];
        let (stack, dag_stats) = (Vec::new(), DagStats::default());
        Self { block_table, report, load, reported, totals, stack, pending: 0, dag_stats }
    }

    pub fn run(mut self, roots: &[Cid]) -> Result<DagStats, ArchiveError> {
        for root in roots {
            self.enter(*root, Edge::Entry)?;
            while let Some(frame) = self.stack.last_mut() {
                match frame.children.next() {
                    Some((child, edge)) => self.enter(child, edge)?,
                    None => self.leave(),
                }
            }
        }
        Ok(self.dag_stats)
    }

    fn enter(&mut self, id: Cid, edge: Edge) -> Result<(), ArchiveError> {
        let parent = self.stack.last().map(|frame| (frame.cid, frame.offset));
        let (block, row, offset) = if let Some(inline) = inline_block(&id) {
            (inline, None, parent.map_or(0, |(_, offset)| offset))
        } else if let Some((row, stored)) = self.block_table.find_mut(&id) {
            // A DAG has no cycles, so a block that was reached before is complete.
            if !std::mem::replace(&mut stored.reached, true) && id.codec() != cid::RAW {
                ((self.load)(&id, stored)?, Some(row), stored.offset)
            } else {
                let leaf = Totals::leaf(stored.len.into());
                let known = if id.codec() == cid::RAW { leaf } else { self.totals[row] };
                self.finish(None, edge, known);
                return Ok(());
            }
        } else {
            if self.is_unreported(id) {
                let note = parent.map_or_else(
                    || "is a root".to_owned(),
                    |(parent, _)| format!("is linked from {parent}"),
                );
                self.report.missing.push(id, parent.map(|(_, offset)| offset), note);
            }
            return Ok(());
        };
        let node = match parse_node(&id, &block) {
            Ok(node) => node,
            Err(error) => {
                if row.is_some() || self.is_unreported(id) {
                    self.report.damaged.push(
                        id,
                        Some(offset),
                        format!("is not valid UnixFS: {error}"),
                    );
                }
                return Ok(());
            }
        };
        let children = edges(&node);
        let (is_file, totals) = match node {
            Node::Directory { .. } | Node::Shard { .. } => (false, Totals::directory(block.len())),
            Node::File { size, .. } if !children.is_empty() => {
                (true, Totals::file(size, children.len()))
            }
            _ => (false, Totals::leaf(block.len() as u64)),
        };
        let cost = children.len() as u64 + FRAME_COST;
        self.dag_stats.links += children.len() as u64;
        self.pending += cost;
        if self.pending > MAX_PENDING {
            return Err(too_many_pending());
        }
        let children = children.into_iter();
        self.stack.push(Frame { cid: id, row, offset, edge, is_file, children, cost, totals });
        Ok(())
    }

    fn leave(&mut self) {
        let Some(frame) = self.stack.pop() else { return };
        self.pending -= frame.cost;
        if frame.is_file {
            self.dag_stats.add_file(&frame.totals);
        }
        self.finish(frame.row, frame.edge, frame.totals);
    }

    /// Records a block's totals and adds them to its parent's.
    fn finish(&mut self, row: Option<usize>, edge: Edge, totals: Totals) {
        if let Some(row) = row {
            self.totals[row] = totals;
        }
        let parent =
            self.stack.last_mut().map_or(&mut self.dag_stats.all, |frame| &mut frame.totals);
        parent.add(edge, &totals);
    }

    fn is_unreported(&mut self, id: Cid) -> bool {
        if self.reported.len() < MAX_REPORTED {
            self.reported.insert(id)
        } else {
            !self.reported.contains(&id)
        }
    }
}

/// Returns a node's children and their edge kinds, in stored order.
fn edges(node: &Node) -> Vec<(Cid, Edge)> {
    let children = node.children().into_iter();
    match node {
        Node::Shard { shards, .. } => {
            let mut shards = shards.iter().peekable();
            let mut edge = |id| shards.next_if(|shard| shard.cid == id).map(|_| Edge::Shard);
            children.map(|id| (id, edge(id).unwrap_or(Edge::Entry))).collect()
        }
        Node::File { .. } => children.map(|id| (id, Edge::Part)).collect(),
        _ => children.map(|id| (id, Edge::Entry)).collect(),
    }
}
