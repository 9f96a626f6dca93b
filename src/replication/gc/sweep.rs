//! The sweep phase of a GC pass, which deletes released replicas and condemned blocks.
//!
//! Blocks are deleted in batches, parents before children, so that an interrupted sweep never
//! leaves a node whose children are gone. Before each batch, the sweep checks again that the
//! session owns the backend and that no pin needs the blocks.

use std::collections::{HashMap, HashSet};

use cairnfs_backends::Layout;
use cairnfs_base::content::{Node, inline_block, parse_node};
use cairnfs_base::runtime::{failpoint, in_parallel};
use cairnfs_base::types::{Cid, cid};

use super::collector::{Collected, Pass, ReleasedPin};
use super::condemned::{Condemned, MAX_CONDEMNED};
use super::mark::Mark;
use super::nodes::CONCURRENCY;
use crate::error::Result;
use crate::machine::DeletionCheck;

/// Blocks per deletion batch. Backends that group blocks into objects or records use the larger
/// size, because a batch costs a few requests whatever its length.
const BATCH: usize = 128;
const BATCH_OF_PACKS: usize = 2048;
/// Number of blocks of released replicas to accumulate before deleting them.
const RELEASE_GROUP_BLOCKS: usize = BATCH_OF_PACKS;

/// Maps each block to the pins whose released replica contains it. A block without an entry is
/// ordinary garbage.
pub(super) type PinsByBlock = HashMap<Cid, Vec<Cid>>;

/// Returns the pins whose released replica contains `block`.
fn pins_of<'o>(pins_by_block: &'o PinsByBlock, block: &Cid) -> &'o [Cid] {
    pins_by_block.get(block).map_or(&[], Vec::as_slice)
}

/// The deleting phase of one pass.
pub(super) struct Sweep<'s> {
    pub pass: &'s Pass<'s>,
    /// The live blocks. Blocks that turn out to be needed are added during the sweep.
    pub mark: &'s mut Mark,
    /// Blocks to keep when deleting released replicas.
    pub spared: &'s Mark,
}

impl Sweep<'_> {
    /// Deletes released replicas whose policy is met by verified replicas elsewhere. Their unshared
    /// blocks are deleted without a grace period. The other released replicas are marked before any
    /// deletion.
    pub fn delete_released(
        &mut self,
        released: &[ReleasedPin],
        report: &mut Collected,
    ) -> Result<()> {
        let pass = self.pass;
        let roots: Vec<Cid> = released.iter().map(|pin| pin.root).collect();
        let deletable = pass.deletable_replicas(&roots)?;
        for ReleasedPin { root, record } in
            released.iter().filter(|pin| !deletable.contains(&pin.root))
        {
            pass.mark_content(self.mark, root)?;
            // Queue the verification of the other replicas, so that a later pass can delete this
            // one.
            pass.shared.machine.verify_others(root, record);
            report.waiting_copies += 1;
        }

        // Group small replicas, since a request costs the same for one block or many.
        let mut blocks = Vec::new();
        let mut pins_by_block = PinsByBlock::new();
        let mut group = Vec::new();
        for ReleasedPin { root, record } in
            released.iter().filter(|pin| deletable.contains(&pin.root))
        {
            for block in self.blocks_of(root, record.tsize)? {
                let pins = pins_by_block.entry(block.cid).or_default();
                if pins.is_empty() {
                    blocks.push(block);
                }
                pins.push(*root);
            }

            group.push(*root);
            if blocks.len() >= RELEASE_GROUP_BLOCKS {
                let blocks = std::mem::take(&mut blocks);
                self.delete_replicas(blocks, &std::mem::take(&mut pins_by_block), &group, report)?;
                group.clear();
            }
        }

        self.delete_replicas(blocks, &pins_by_block, &group, report)
    }

    /// Deletes the replicas of a group of pins, and removes the records of those deleted
    /// completely.
    fn delete_replicas(
        &mut self,
        blocks: Vec<Condemned>,
        pins_by_block: &PinsByBlock,
        group: &[Cid],
        report: &mut Collected,
    ) -> Result<()> {
        let pass = self.pass;
        debug_assert_eq!(
            blocks.len(),
            pins_by_block.len(),
            "a released block is listed twice or has no pin"
        );

        let kept = self.delete(blocks, pins_by_block, report)?;
        let partly_kept: HashSet<&Cid> =
            kept.iter().filter_map(|block| pins_by_block.get(&block.cid)).flatten().collect();
        let is_retained = |root: &&Cid| partly_kept.contains(root) || pass.tracker.is_touched(root);
        let gone: Vec<Cid> = group.iter().filter(|root| !is_retained(root)).copied().collect();
        pass.shared.machine.deleted(&gone, pass.id)?;
        report.released_copies += gone.len() as u64;
        report.waiting_copies += (group.len() - gone.len()) as u64;
        Ok(())
    }

    /// Returns a pin's blocks, inner nodes first. `tsize` is their total size. `since_s` is 0 in
    /// each, because a released replica has no grace period.
    ///
    /// For a very large file, the leaves are capped at the limit of one pass. The rest become
    /// ordinary garbage, which a listing finds.
    fn blocks_of(&self, root: &Cid, tsize: u64) -> Result<Vec<Condemned>> {
        let mut nodes = Vec::new();
        let mut leaves = Vec::new();
        let mut visited = HashSet::new();
        let mut stack = vec![(*root, tsize)];
        while let Some((id, tsize)) = stack.pop() {
            let is_leaf = id.codec() != cid::DAG_PB;
            if inline_block(&id).is_some()
                || (is_leaf && leaves.len() >= MAX_CONDEMNED)
                || !visited.insert(id)
            {
                continue;
            }

            if is_leaf {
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
        pins_by_block: &PinsByBlock,
        report: &mut Collected,
    ) -> Result<Vec<Condemned>> {
        let (nodes, leaves): (Vec<_>, Vec<_>) =
            blocks.into_iter().partition(|block| block.cid.codec() == cid::DAG_PB);
        let mut kept = Vec::new();
        let order = self.parents_first(nodes)?;
        let batch_len = match self.pass.backend.capabilities().layout {
            Layout::Blocks => BATCH,
            Layout::Packs | Layout::Batches => BATCH_OF_PACKS,
        };

        for generation in order.iter().map(Vec::as_slice).chain(std::iter::once(&leaves[..])) {
            for batch in generation.chunks(batch_len) {
                kept.extend(self.delete_batch(batch, pins_by_block, report)?);
                (self.pass.progress)(report);
            }
        }
        report.kept_blocks += kept.len() as u64;
        Ok(kept)
    }

    /// Sorts nodes into generations, so that a node links only to later generations. An unreadable
    /// node is treated as having no children.
    fn parents_first(&self, nodes: Vec<Condemned>) -> Result<Vec<Vec<Condemned>>> {
        let condemned: HashSet<Cid> = nodes.iter().map(|node| node.cid).collect();
        let mut children: HashMap<Cid, Vec<Cid>> = HashMap::new();
        let mut parent_counts: HashMap<Cid, usize> = HashMap::new();
        let reader = self.pass.node_reader();
        for batch in nodes.chunks(CONCURRENCY) {
            self.pass.check_running()?;
            let links = in_parallel(batch, |node| reader.links(&node.cid));
            for (node, links) in batch.iter().zip(links) {
                let distinct: HashSet<Cid> = links?.into_iter().collect();
                let condemned_children: Vec<Cid> =
                    distinct.into_iter().filter(|id| condemned.contains(id)).collect();
                for child in &condemned_children {
                    *parent_counts.entry(*child).or_default() += 1;
                }
                children.insert(node.cid, condemned_children);
            }
        }

        // A node joins the generation after that of its last parent. A hash-linked graph has no
        // cycles, so every node gets there.
        let mut unsorted: HashMap<Cid, Condemned> =
            nodes.into_iter().map(|node| (node.cid, node)).collect();
        let mut generation: Vec<Cid> =
            unsorted.keys().filter(|id| !parent_counts.contains_key(id)).copied().collect();
        let mut order = Vec::new();
        while !generation.is_empty() {
            let mut next_generation = Vec::new();
            for id in &generation {
                for child in children.remove(id).unwrap_or_default() {
                    if let Some(count) = parent_counts.get_mut(&child) {
                        *count -= 1;
                        if *count == 0 {
                            next_generation.push(child);
                        }
                    }
                }
            }

            order.push(generation.iter().filter_map(|id| unsorted.remove(id)).collect());
            generation = next_generation;
        }

        Ok(order)
    }

    /// Checks each block of a batch once more, and deletes those that pass. Returns the blocks that
    /// stay, except those that a released replica shares with a live pin.
    fn delete_batch(
        &mut self,
        batch: &[Condemned],
        pins_by_block: &PinsByBlock,
        report: &mut Collected,
    ) -> Result<Vec<Condemned>> {
        let pass = self.pass;
        pass.check_ownership()?;

        let due = self.prepare_deletion(batch, pins_by_block)?;
        failpoint::reach("collect.rows");

        let gone: HashSet<Cid> = if due.is_empty() {
            HashSet::new()
        } else {
            let deleted = self.pass.tracker.delete(pass.backend.as_ref(), &due);
            pass.shared.calls.wait(deleted)?.into_iter().collect()
        };
        failpoint::reach("collect.deleted");

        let mut kept = Vec::new();
        // The number of blocks of released replicas that stay because other pins share them.
        let mut of_others = 0;
        for block in batch {
            if gone.contains(&block.cid) {
                report.deleted_blocks += 1;
                report.deleted_bytes += block.bytes;
            } else if !pins_of(pins_by_block, &block.cid).is_empty() && self.is_shared(&block.cid) {
                of_others += 1;
            } else {
                self.mark_subtree(&block.cid)?;
                kept.push(*block);
            }
        }

        tracing::debug!(
            backend = %pass.id,
            gone = gone.len(),
            left = kept.len(),
            of_others,
            "collected"
        );
        Ok(kept)
    }

    /// Returns the blocks of a batch that may be deleted, after it has durably removed the replica
    /// records of the unreferenced pins among them.
    fn prepare_deletion(
        &self,
        batch: &[Condemned],
        pins_by_block: &PinsByBlock,
    ) -> Result<Vec<Cid>> {
        let pass = self.pass;
        let candidates: HashSet<Cid> =
            batch.iter().flat_map(|block| pins_of(pins_by_block, &block.cid)).copied().collect();
        let confirmed = pass.deletable_replicas(&candidates.into_iter().collect::<Vec<_>>())?;

        let mut due = Vec::new();
        let mut has_changed_records = false;
        for block in batch {
            // Keep blocks that other pins need, and all blocks of a replica whose release is no
            // longer confirmed.
            let pins = pins_of(pins_by_block, &block.cid);
            let is_needed = if pins.is_empty() {
                self.mark.contains(&block.cid)
            } else {
                self.is_shared(&block.cid)
            };
            if is_needed || !pins.iter().all(|root| confirmed.contains(root)) {
                continue;
            }

            // If the block is the root of an unreferenced pin, this removes the record of its
            // replica. A referenced pin keeps its root, unless its replica is released.
            let check = pass.shared.machine.let_go(&block.cid, pass.id)?;
            has_changed_records |= check == DeletionCheck::Changed;
            let is_released_root = pins.contains(&block.cid);
            if check != DeletionCheck::Wanted || is_released_root {
                due.push(block.cid);
            }
        }

        if has_changed_records {
            // Persist first, so that a crash cannot restore the record of a deleted replica.
            pass.shared.namespace.engine().persist()?;
        }
        Ok(due)
    }

    /// Returns whether a block of a released replica is live, or belongs to an unreferenced pin
    /// that may be written again.
    fn is_shared(&self, id: &Cid) -> bool {
        self.mark.contains(id) || self.spared.contains(id)
    }

    /// Marks a block that stays on the backend, and all its descendants.
    pub fn mark_subtree(&mut self, id: &Cid) -> Result<()> {
        self.pass.mark_subtree(self.mark, id)
    }
}
