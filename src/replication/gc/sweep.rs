//! The sweep phase: deletes blocks in batches, parents first, and rechecks safety before each
//! batch.

use std::collections::{HashMap, HashSet};

use super::collector::{Collected, Pass};
use super::condemned::{Condemned, MAX_CONDEMNED};
use super::mark::Mark;
use super::nodes::CONCURRENCY;
use crate::backends::Layout;
use crate::content::{Node, inline_block, parse_node};
use crate::metadata::ContentRecord;
use crate::replication::error::Result;
use crate::replication::machine::DeletionCheck;
use crate::runtime::{failpoint, in_parallel};
use crate::types::{Cid, cid};

/// Blocks per deletion batch. Backends that group blocks into objects or records use the larger
/// size, because a batch costs a few requests whatever its length.
const BATCH: usize = 128;
const BATCH_OF_PACKS: usize = 2048;
/// Number of blocks of released replicas to accumulate before deleting them.
const GROUP: usize = BATCH_OF_PACKS;

/// Maps each block to the pins whose released replica contains it. A block without an entry is
/// ordinary garbage.
pub(super) type Owners = HashMap<Cid, Vec<Cid>>;

pub(super) struct Sweep<'s> {
    pub pass: &'s Pass<'s>,
    pub mark: &'s mut Mark,
    /// Blocks to keep when deleting released replicas.
    pub spared: &'s Mark,
}

impl Sweep<'_> {
    /// Deletes released replicas whose policy is met by verified replicas elsewhere. Their unshared
    /// blocks are deleted without a grace period. The other released replicas are marked before any
    /// deletion.
    pub fn released(
        &mut self,
        contents: &[(Cid, ContentRecord)],
        report: &mut Collected,
    ) -> Result<()> {
        let pass = self.pass;
        let roots: Vec<Cid> = contents.iter().map(|(root, _)| *root).collect();
        let due = pass.collectable(&roots)?;
        for (root, record) in contents.iter().filter(|(root, _)| !due.contains(root)) {
            pass.mark_content(self.mark, root)?;
            pass.shared.machine.verify_others(root, record);
            report.waiting_copies += 1;
        }

        // Group small replicas, since a request costs the same for one block or many.
        let mut blocks = Vec::new();
        let mut owners = Owners::new();
        let mut group = Vec::new();
        for (root, record) in contents.iter().filter(|(root, _)| due.contains(root)) {
            for block in self.blocks_of(root, record.tsize)? {
                let of = owners.entry(block.cid).or_default();
                if of.is_empty() {
                    blocks.push(block);
                }
                of.push(*root);
            }

            group.push(*root);
            if blocks.len() >= GROUP {
                let blocks = std::mem::take(&mut blocks);
                self.release(blocks, &std::mem::take(&mut owners), &group, report)?;
                group.clear();
            }
        }

        self.release(blocks, &owners, &group, report)
    }

    /// Deletes the replicas of a group of pins, and removes the records of those deleted
    /// completely.
    fn release(
        &mut self,
        blocks: Vec<Condemned>,
        owners: &Owners,
        group: &[Cid],
        report: &mut Collected,
    ) -> Result<()> {
        let pass = self.pass;
        let left = self.delete(blocks, owners, report)?;
        let left: HashSet<&Cid> =
            left.iter().filter_map(|block| owners.get(&block.cid)).flatten().collect();
        let stays = |root: &&Cid| left.contains(root) || pass.tracker.is_touched(root);
        let gone: Vec<Cid> = group.iter().filter(|root| !stays(root)).copied().collect();
        pass.shared.machine.deleted(&gone, pass.id)?;
        report.released_copies += gone.len() as u64;
        report.waiting_copies += (group.len() - gone.len()) as u64;
        Ok(())
    }

    /// Returns a pin's blocks, nodes first. For a very large file, the leaves are capped at the
    /// limit of one pass; the rest become orphans that a listing finds.
    fn blocks_of(&self, root: &Cid, tsize: u64) -> Result<Vec<Condemned>> {
        let mut nodes = Vec::new();
        let mut leaves = Vec::new();
        let mut met = HashSet::new();
        let mut stack = vec![(*root, tsize)];
        while let Some((id, tsize)) = stack.pop() {
            let leaf = id.codec() != cid::DAG_PB;
            if inline_block(&id).is_some()
                || (leaf && leaves.len() >= MAX_CONDEMNED)
                || !met.insert(id)
            {
                continue;
            }

            if leaf {
                // A leaf has no children, so its cumulative size is its own.
                leaves.push(Condemned { cid: id, bytes: tsize, since_s: 0 });
                continue;
            }

            let data = self.pass.shared.fetcher.block(&id)?;
            nodes.push(Condemned { cid: id, bytes: data.len() as u64, since_s: 0 });
            match parse_node(&id, &data)? {
                Node::File { links, .. } => {
                    stack.extend(links.iter().map(|link| (link.cid, link.tsize)));
                }
                node => stack.extend(node.children().into_iter().map(|child| (child, 0))),
            }
        }

        nodes.extend(leaves);
        Ok(nodes)
    }

    /// Deletes blocks, parents before children. Returns the blocks that were kept because they were
    /// used during the pass or became referenced.
    pub fn delete(
        &mut self,
        blocks: Vec<Condemned>,
        owners: &Owners,
        report: &mut Collected,
    ) -> Result<Vec<Condemned>> {
        let (nodes, leaves): (Vec<_>, Vec<_>) =
            blocks.into_iter().partition(|block| block.cid.codec() == cid::DAG_PB);
        let mut left = Vec::new();
        let order = self.parents_first(nodes)?;
        let most = match self.pass.backend.capabilities().layout {
            Layout::Blocks => BATCH,
            Layout::Packs | Layout::Batches => BATCH_OF_PACKS,
        };

        for generation in order.iter().map(Vec::as_slice).chain(std::iter::once(&leaves[..])) {
            for batch in generation.chunks(most) {
                left.extend(self.batch(batch, owners, report)?);
                (self.pass.progress)(report);
            }
        }
        report.kept_blocks += left.len() as u64;
        Ok(left)
    }

    /// Sorts nodes into generations, so that a node links only to later generations. An unreadable
    /// node is treated as having no children.
    fn parents_first(&self, nodes: Vec<Condemned>) -> Result<Vec<Vec<Condemned>>> {
        let among: HashSet<Cid> = nodes.iter().map(|node| node.cid).collect();
        let mut children: HashMap<Cid, Vec<Cid>> = HashMap::new();
        let mut parents: HashMap<Cid, usize> = HashMap::new();
        let reader = self.pass.node_reader();
        for batch in nodes.chunks(CONCURRENCY) {
            self.pass.check_running()?;
            for (node, links) in
                batch.iter().zip(in_parallel(batch, |node| reader.links(&node.cid)))
            {
                let below: HashSet<Cid> = links?.into_iter().collect();
                let below: Vec<Cid> = below.into_iter().filter(|id| among.contains(id)).collect();
                for child in &below {
                    *parents.entry(*child).or_default() += 1;
                }
                children.insert(node.cid, below);
            }
        }

        let mut rest: HashMap<Cid, Condemned> =
            nodes.into_iter().map(|node| (node.cid, node)).collect();
        let mut next: Vec<Cid> =
            rest.keys().filter(|id| !parents.contains_key(id)).copied().collect();
        let mut order = Vec::new();
        while !next.is_empty() {
            let mut after = Vec::new();
            for id in &next {
                for child in children.remove(id).unwrap_or_default() {
                    if let Some(count) = parents.get_mut(&child) {
                        *count -= 1;
                        if *count == 0 {
                            after.push(child);
                        }
                    }
                }
            }

            order.push(next.iter().filter_map(|id| rest.remove(id)).collect());
            next = after;
        }

        // A hash-linked graph has no cycles, so `rest` is empty.
        Ok(order)
    }

    fn batch(
        &mut self,
        batch: &[Condemned],
        owners: &Owners,
        report: &mut Collected,
    ) -> Result<Vec<Condemned>> {
        let pass = self.pass;
        pass.check_ownership()?;

        // Keep blocks that other pins need, and all blocks of a replica whose release is no longer
        // confirmed.
        let of = |id: &Cid| owners.get(id).map_or(&[][..], Vec::as_slice);
        let candidates: HashSet<Cid> =
            batch.iter().flat_map(|block| of(&block.cid)).copied().collect();
        let proven = pass.collectable(&candidates.into_iter().collect::<Vec<_>>())?;

        let mut due = Vec::new();
        let mut changed = false;
        for block in batch {
            let of = of(&block.cid);
            if !self.is_needed(&block.cid, !of.is_empty())
                && of.iter().all(|root| proven.contains(root))
                && self.may_delete(&block.cid, of, &mut changed)?
            {
                due.push(block.cid);
            }
        }

        if changed {
            // Persist first, so that a crash cannot restore the record of a deleted replica.
            pass.shared.namespace.engine().persist()?;
        }
        failpoint::reach("collect.rows");

        let gone: HashSet<Cid> = if due.is_empty() {
            HashSet::new()
        } else {
            let deleted = self.pass.tracker.delete(pass.backend.as_ref(), &due);
            pass.shared.calls.wait(deleted)?.into_iter().collect()
        };
        failpoint::reach("collect.deleted");

        let mut left = Vec::new();
        let mut of_others = 0;
        for block in batch {
            if gone.contains(&block.cid) {
                report.deleted_blocks += 1;
                report.deleted_bytes += block.bytes;
            } else if !of(&block.cid).is_empty() && self.is_needed(&block.cid, true) {
                of_others += 1;
            } else {
                self.keep(&block.cid)?;
                left.push(*block);
            }
        }

        tracing::debug!(backend = %pass.id, gone = gone.len(), left = left.len(), of_others, "collected");
        Ok(left)
    }

    /// Returns whether a block is live. When deleting a `released` replica, blocks of unreferenced
    /// pins that may be written again count too.
    fn is_needed(&self, id: &Cid, released: bool) -> bool {
        self.mark.contains(id) || (released && self.spared.contains(id))
    }

    /// Marks a block that stays on the backend, and all its descendants.
    pub fn keep(&mut self, id: &Cid) -> Result<()> {
        self.pass.keep(self.mark, id)
    }

    /// Returns true if no pin requires the block. If it is the root of an unreferenced pin, first
    /// removes that pin's replica record in a transaction.
    fn may_delete(&self, id: &Cid, released: &[Cid], changed: &mut bool) -> Result<bool> {
        let found = self.pass.shared.machine.let_go(id, self.pass.id)?;
        *changed |= found == DeletionCheck::Changed;
        Ok(found != DeletionCheck::Wanted || released.contains(id))
    }
}
