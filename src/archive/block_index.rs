//! An in-memory index of the blocks in an archive, using about 64 bytes per block.
//!
//! The [`BlockTable`] has one [`BlockEntry`] for each distinct block, in archive order, and a hash
//! table of row numbers to find them by CID. An entry records where the block is in the spool, and
//! what the scan has learned about it.
//!
//! A *long inline* CID is an identity CID whose block is too large for the [`Cid`] type. Its block
//! is kept in memory here, under the sha2-256 CID that replaces it.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use bytes::Bytes;
use cairnfs_base::content::inline_block;
use cairnfs_base::types::{Cid, cid};
use hashbrown::HashTable;
use multihash::Multihash;

use super::scan::spool::Spool;

/// A CID, stored in less than half the space of [`Cid`] if its digest has 256 bits.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Key {
    Compact { is_v0: bool, codec: u16, code: u16, digest: [u8; 32] },
    Other(Box<Cid>),
}

impl Key {
    pub fn of(id: &Cid) -> Self {
        let codec = id.codec();
        let hash = id.hash();
        match (codec.try_into(), hash.code().try_into(), hash.digest().try_into()) {
            (Ok(codec), Ok(code), Ok(digest)) => {
                Self::Compact { is_v0: id.version() == ::cid::Version::V0, codec, code, digest }
            }
            _ => Self::Other(Box::new(*id)),
        }
    }

    pub fn cid(&self) -> Cid {
        match self {
            Self::Compact { is_v0: true, digest, .. } => cid::v0(digest),
            Self::Compact { codec, code, digest, .. } => {
                let hash = Multihash::wrap((*code).into(), digest).unwrap_or_default();
                Cid::new_v1((*codec).into(), hash)
            }
            Self::Other(id) => **id,
        }
    }
}

/// The location and scan state of a block.
#[derive(Debug, Clone)]
pub(super) struct BlockEntry {
    pub key: Key,
    /// Offset of the block's section in the spool.
    pub offset: u64,
    /// Length of the block's data.
    pub len: u32,
    /// Number of bytes in the section before the data: the length prefix and the CID.
    pub head: u8,
    /// The block is reachable from a root.
    pub reached: bool,
    /// The block is reachable under another CID with the same hash.
    aliased: bool,
    /// The `CARv2` index has a row for the block.
    pub indexed: bool,
}

impl BlockEntry {
    /// Returns whether no root of the archive needs the block.
    pub fn is_extra(&self) -> bool {
        !self.reached && !self.aliased
    }
}

/// The blocks of an archive.
#[derive(Debug, Default)]
pub(super) struct BlockTable {
    /// Entries in archive order.
    rows: Vec<BlockEntry>,
    /// Row numbers by key. The block limit keeps them within 32 bits.
    table: HashTable<u32>,
    hasher: RandomState,
    /// The blocks of long inline CIDs, which have no section.
    long_inline: HashMap<Key, Bytes>,
}

impl BlockTable {
    /// Adds a block. Returns false if it is already present.
    pub fn insert(&mut self, id: &Cid, offset: u64, head: u8, len: u32) -> bool {
        if self.row_of(id).is_some() {
            return false;
        }

        let Self { rows, table, hasher, .. } = self;
        let key = Key::of(id);
        let hash = hasher.hash_one(&key);
        rows.push(BlockEntry {
            key,
            offset,
            len,
            head,
            reached: false,
            aliased: false,
            indexed: false,
        });
        let hash_of = |row: &u32| hasher.hash_one(&rows[*row as usize].key);
        table.insert_unique(hash, rows.len() as u32 - 1, hash_of);
        true
    }

    /// Adds the block of a long inline CID that the section at `offset` links to.
    pub fn insert_inline(&mut self, id: &Cid, offset: u64, data: Bytes) {
        if self.insert(id, offset, 0, data.len() as u32) {
            self.long_inline.insert(Key::of(id), data);
        }
    }

    /// Adds `id` if the archive has its bytes under another version or codec. IPFS tools look
    /// blocks up by hash alone. Returns whether `id` was added.
    pub fn insert_alias(&mut self, id: &Cid) -> bool {
        let forms = cid::stored_forms(id).into_iter().filter(|form| self.inline(form).is_none());
        let Some(row) = forms.filter_map(|form| self.row_of(&form)).min() else { return false };
        self.rows[row].aliased = true;
        let BlockEntry { offset, head, len, .. } = self.rows[row];
        self.insert(id, offset, head, len)
    }

    pub fn len(&self) -> u64 {
        self.rows.len() as u64
    }

    /// Returns the table's memory use, expressed as a number of ordinary blocks.
    pub fn weight(&self) -> u64 {
        /// A long inline block costs this many more entries, because its data is in memory.
        const INLINE_WEIGHT: u64 = 2;

        self.len() + INLINE_WEIGHT * self.long_inline.len() as u64
    }

    fn row_of(&self, id: &Cid) -> Option<usize> {
        let key = Key::of(id);
        let matches_key = |row: &u32| self.rows[*row as usize].key == key;
        self.table.find(self.hasher.hash_one(&key), matches_key).map(|row| *row as usize)
    }

    pub fn get(&self, id: &Cid) -> Option<&BlockEntry> {
        self.rows.get(self.row_of(id)?)
    }

    /// Returns the block that `id` stands for, if the archive has it in a long inline CID.
    pub fn inline(&self, id: &Cid) -> Option<&Bytes> {
        self.long_inline.get(&Key::of(id))
    }

    /// Reads a block, or returns `None` if the archive lacks it.
    pub fn load(&self, spool: &Spool, id: &Cid) -> std::io::Result<Option<Bytes>> {
        if let Some(data) = inline_block(id).or_else(|| self.inline(id).cloned()) {
            return Ok(Some(data));
        }
        let Some(entry) = self.get(id) else { return Ok(None) };
        spool.block(id, entry).map(Some)
    }

    /// Returns a block's row number and entry.
    pub fn find_mut(&mut self, id: &Cid) -> Option<(usize, &mut BlockEntry)> {
        let row = self.row_of(id)?;
        Some((row, &mut self.rows[row]))
    }

    /// Marks every block as not reached, in preparation for another walk of the DAGs.
    pub fn forget_reached(&mut self) {
        for entry in &mut self.rows {
            entry.reached = false;
        }
    }

    /// Iterates over all blocks in archive order.
    pub fn iter(&self) -> impl Iterator<Item = &BlockEntry> {
        self.rows.iter()
    }

    /// Returns a block from `first_row` on that the `CARv2` index omits, both under its own CID and
    /// under any other with the same hash.
    pub fn not_indexed(&self, first_row: usize) -> Option<Cid> {
        let is_indexed = |id: &Cid| self.get(id).is_some_and(|entry| entry.indexed);
        let unindexed = self.rows[first_row..].iter().filter(|entry| !entry.indexed);
        unindexed
            .map(|entry| entry.key.cid())
            .find(|id| !cid::stored_forms(&cid::raw_alias(id)).iter().any(is_indexed))
    }
}
