//! Decides which blocks the target lacks, and stores the tree blocks among them.
//!
//! Tree blocks are directory nodes, listings and the interior nodes of files.
//!
//! A backup that visits only the changed directories asks about few blocks. It loads the index of a
//! part only once the catalog says that the part may have one of them.

use std::collections::{HashMap, HashSet};
use std::path::Path;

use cairnfs_base::types::{Block, Cid, cid};

use crate::backup::browse::catalog::{Catalog, key_of};
use crate::backup::error::Result;
use crate::backup::index::{Index, Part, PartIndex, PartKind, RebuiltIndexes};
use crate::backup::part_writer::PartWriter;
use crate::backup::repository::Repository;

pub(super) struct BlockSink<'t> {
    pub target: &'t Repository,
    pub catalog: &'t Catalog,
    /// The plain copies of the indexes, if the target's own cannot be decrypted.
    pub index_cache: Option<&'t Path>,
    pub index: Index,
    /// The positions of the parts whose index is not loaded, by their numbers in the catalog.
    pub deferred_parts: HashMap<i64, usize>,
    /// Whether the target's blocks are ignored, as in a full backup.
    pub ignores_target_blocks: bool,
    /// The writers of the first and the second copy of each tree block. Many files depend on such
    /// a block, so two parts hold it.
    pub tree_writers: [PartWriter<'t>; 2],
}

impl BlockSink<'_> {
    /// Loads the indexes of the target. If `may_defer`, only those that the catalog does not know.
    pub fn load_indexes(&mut self, may_defer: bool) -> Result<()> {
        let parts = &self.index.parts;
        let names: HashSet<&str> = parts.iter().map(|part| part.name.as_str()).collect();
        let keyed_parts = self.catalog.keyed_parts(&|name| names.contains(name));

        let mut numbers = Vec::new();
        for (number, part) in parts.iter().enumerate() {
            match keyed_parts.get(&part.name) {
                Some(id) if may_defer => drop(self.deferred_parts.insert(*id, number)),
                _ => numbers.push(number),
            }
        }

        let catalog = self.catalog;
        self.load(&numbers, &mut |index| {
            if !keyed_parts.contains_key(&index.part) {
                let ids = index.blocks.iter().filter_map(|(text, _)| cid::parse(text));
                catalog.add_block_keys(&index.part, ids.map(|id| key_of(&id)).collect());
            }
        })
    }

    fn load(&mut self, numbers: &[usize], visit: &mut dyn FnMut(&PartIndex)) -> Result<()> {
        let rebuilt = RebuiltIndexes::Store;
        self.index.load_parts(self.target, numbers, self.index_cache, rebuilt, &mut |_, index| {
            visit(index);
            Ok(())
        })
    }

    /// Returns the parts that hold a block and can be relied on. A full backup relies on none.
    fn intact_holders(&mut self, id: &Cid) -> Result<Vec<&Part>> {
        if self.ignores_target_blocks {
            return Ok(Vec::new());
        }
        if !self.deferred_parts.is_empty() {
            let candidates = self.catalog.keyed_parts_with(id).into_iter();
            let numbers = candidates.filter_map(|part| self.deferred_parts.remove(&part));
            let numbers: Vec<usize> = numbers.collect();
            self.load(&numbers, &mut |_| {})?;
        }

        let holders = self.index.holders(id)?.into_iter().map(|number| &self.index.parts[number]);
        Ok(holders.filter(|part| !part.suspect).collect())
    }

    /// Returns whether the target or this backup already has an intact copy of a block.
    pub fn has(&mut self, id: &Cid) -> Result<bool> {
        Ok(!self.intact_holders(id)?.is_empty() || self.index.has_seen(id)?)
    }

    /// Returns whether a block can be skipped without loading it. An interior node is always
    /// entered, because the part that held its leaves may have been lost.
    pub fn has_leaf(&mut self, id: &Cid) -> Result<bool> {
        if id.codec() == cid::RAW {
            return self.has(id);
        }
        // Any other CID may name a leaf or an interior node. Only leaves are stored in data parts.
        Ok(self.intact_holders(id)?.iter().any(|part| part.kind == PartKind::Data))
    }

    /// Stores as many copies of a tree block as the target needs to have two intact ones.
    pub fn store_tree_block(&mut self, block: Block) -> Result<()> {
        let intact_copies = self.intact_holders(&block.cid)?.len();
        if intact_copies < self.tree_writers.len() && self.index.mark_seen(&block.cid)? {
            for writer in &mut self.tree_writers[intact_copies..] {
                writer.push(&block)?;
            }
        }
        Ok(())
    }
}
