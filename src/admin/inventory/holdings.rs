//! Finds the copies of each file of an inventory.
//!
//! The record of a file's content lists its copies.
//!
//! The files come in the order of their paths, and the content records are stored in the order of
//! their CIDs. In a large volume, each lookup would therefore decompress a table block. So a long
//! inventory reads the records once, in their own order, into a compact index. It maps each
//! content to its [`Holding`]: the copies that it has, and the number that it should have.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::rc::Rc;

use cairnfs_base::types::error::Result;
use cairnfs_base::types::{BackendId, Cid, cid};
use cairnfs_metadata::{ContentRecord, TreeView};
use cairnfs_replication::{CopyStates, CopyStatus};

/// A lookup costs about as much as reading this many records in order.
const RECORDS_PER_LOOKUP: u64 = 16;
/// The most distinct holdings in the index. A volume usually has a handful.
const MAX_HOLDINGS: usize = 4096;

/// A version 1 CID with a 256-bit hash. Other CIDs are not indexed.
type Key = [u8; 36];
/// A content in the index.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    key: Key,
    /// The position of its holding in [`Index::holdings`].
    holding_index: u16,
}

/// The copies of a content, and how many it should have. Most contents have equal holdings, so the
/// index stores each distinct one once.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Holding {
    pub target_copies: u8,
    pub copies: Vec<(BackendId, CopyStatus)>,
}

impl Holding {
    fn new(content: &ContentRecord, states: &CopyStates) -> Self {
        let mut copies = Vec::new();
        for copy in &content.copies {
            if let Some(status) = states.status(copy) {
                copies.push((copy.backend.clone(), status));
            }
        }
        Self { target_copies: content.target, copies }
    }

    pub fn good_copies(&self) -> usize {
        let is_good = |status: CopyStatus| {
            matches!(status, CopyStatus::Verified | CopyStatus::Claimed | CopyStatus::Draining)
        };
        self.copies.iter().filter(|(_, status)| is_good(*status)).count()
    }
}

/// The holdings of as many contents as fit. Any other content is looked up.
#[derive(Default)]
struct Index {
    /// Sorted by key.
    entries: Vec<Entry>,
    holdings: Vec<Rc<Holding>>,
}

impl Index {
    /// Scans the content records, and stops at `capacity` entries or [`MAX_HOLDINGS`] holdings.
    fn read(catalog: &TreeView<'_>, states: &CopyStates, capacity: usize) -> Result<Self> {
        let mut index = Self { entries: Vec::with_capacity(capacity), holdings: Vec::new() };
        let mut holding_indexes: HashMap<Holding, u16> = HashMap::new();

        let mut add = |root: &[u8], content: &ContentRecord| {
            if index.entries.len() == capacity || index.holdings.len() == MAX_HOLDINGS {
                return ControlFlow::Break(());
            }

            if let Ok(key) = Key::try_from(root) {
                let holding_index = holding_indexes.entry(Holding::new(content, states));
                let holding_index = *holding_index.or_insert_with_key(|holding| {
                    index.holdings.push(Rc::new(holding.clone()));
                    (index.holdings.len() - 1) as u16
                });
                index.entries.push(Entry { key, holding_index });
            }

            ControlFlow::Continue(())
        };
        catalog.each_content(&mut add)?;

        debug_assert!(index.entries.is_sorted(), "a scan returns its keys in order");
        Ok(index)
    }

    fn get(&self, root: &Cid) -> Option<Rc<Holding>> {
        let key = Key::try_from(cid::bytes(root)).ok()?;
        let entry_index = self.entries.binary_search_by(|entry| entry.key.cmp(&key)).ok()?;
        self.holdings.get(usize::from(self.entries[entry_index].holding_index)).cloned()
    }
}

/// Looks up holdings: one by one at first, and in an index once enough lookups have been made.
pub(super) struct Holdings<'h> {
    /// A view of the current metadata, which records the copies even for an earlier tree.
    catalog: &'h TreeView<'h>,
    states: CopyStates,
    /// The number of entries that the index may have.
    capacity: usize,
    /// The number of records that have been read one by one.
    lookups: u64,
    index: Option<Index>,
}

impl<'h> Holdings<'h> {
    /// Creates the lookup. `contents` estimates the number of records in `catalog`, and `memory`
    /// limits the size of the index, in bytes.
    pub fn new(catalog: &'h TreeView<'h>, states: CopyStates, contents: u64, memory: u64) -> Self {
        let capacity = contents.min(memory / size_of::<Entry>() as u64) as usize;
        Self { catalog, states, capacity, lookups: 0, index: None }
    }

    /// Returns the holding of the content `root`, or `None` if the volume no longer stores it.
    pub fn look_up(&mut self, root: &Cid) -> Result<Option<Rc<Holding>>> {
        // The index is built only when the single lookups have cost as much as building it would,
        // so a small directory never pays for it.
        if self.index.is_none() && self.lookups * RECORDS_PER_LOOKUP > self.capacity as u64 {
            self.index = Some(Index::read(self.catalog, &self.states, self.capacity)?);
        }
        if let Some(holding) = self.index.as_ref().and_then(|index| index.get(root)) {
            return Ok(Some(holding));
        }

        self.lookups += 1;
        let content = self.catalog.find_content(root)?;
        Ok(content.map(|content| Rc::new(Holding::new(&content, &self.states))))
    }
}
