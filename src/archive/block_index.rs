//! An in-memory index of the blocks in an archive, using about 64 bytes per block.

use std::hash::{BuildHasher, RandomState};

use hashbrown::HashTable;

use crate::types::{Cid, cid};

/// A sha2-256 CID, stored in half the space of [`Cid`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Key {
    codec: u64,
    version: u8,
    digest: [u8; 32],
}

impl Key {
    /// Converts a CID, or returns `None` if its hash is not sha2-256.
    pub fn of(id: &Cid) -> Option<Self> {
        let digest = <[u8; 32]>::try_from(id.hash().digest()).ok()?;
        let version = id.version() as u64 as u8;
        (id.hash().code() == cid::SHA2_256).then_some(Self { codec: id.codec(), version, digest })
    }

    /// Converts the key back to a CID.
    pub fn cid(&self) -> Cid {
        match self.version {
            0 => cid::v0(&self.digest),
            _ => cid::v1(self.codec, &self.digest),
        }
    }

    pub fn digest(&self) -> [u8; 32] {
        self.digest
    }
}

/// The location and scan state of a block.
#[derive(Debug, Clone, Copy)]
pub(super) struct BlockEntry {
    // The key's fields are inlined, because a nested struct would add eight bytes of padding.
    codec: u64,
    version: u8,
    digest: [u8; 32],
    /// Offset of the block's section in the archive.
    pub offset: u64,
    /// Length of the block's data.
    pub len: u32,
    /// The block is reachable from a root.
    pub reached: bool,
    /// The `CARv2` index has a row for the block.
    pub indexed: bool,
}

impl BlockEntry {
    pub fn key(&self) -> Key {
        Key { codec: self.codec, version: self.version, digest: self.digest }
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
}

impl BlockTable {
    /// Adds a block. Returns false if it is already present.
    pub fn insert(&mut self, key: Key, offset: u64, len: u32) -> bool {
        if self.row_of(&key).is_some() {
            return false;
        }
        let (Self { rows, table, hasher }, Key { codec, version, digest }) = (self, key);
        rows.push(BlockEntry {
            codec,
            version,
            digest,
            offset,
            len,
            reached: false,
            indexed: false,
        });
        let hash_of = |row: &u32| hasher.hash_one(rows[*row as usize].key());
        table.insert_unique(hasher.hash_one(key), rows.len() as u32 - 1, hash_of);
        true
    }

    pub fn len(&self) -> u64 {
        self.rows.len() as u64
    }

    fn row_of(&self, key: &Key) -> Option<usize> {
        let matches_key = |row: &u32| self.rows[*row as usize].key() == *key;
        self.table.find(self.hasher.hash_one(key), matches_key).map(|row| *row as usize)
    }

    pub fn get(&self, id: &Cid) -> Option<&BlockEntry> {
        self.rows.get(self.row_of(&Key::of(id)?)?)
    }

    /// Returns a block's row number and entry.
    pub fn find_mut(&mut self, id: &Cid) -> Option<(usize, &mut BlockEntry)> {
        let row = self.row_of(&Key::of(id)?)?;
        Some((row, &mut self.rows[row]))
    }

    /// Iterates over all blocks in archive order.
    pub fn iter(&self) -> impl Iterator<Item = &BlockEntry> {
        self.rows.iter()
    }

    /// Returns a block that the `CARv2` index omits, both under its own CID and under any other
    /// with the same hash.
    pub fn not_indexed(&self) -> Option<Cid> {
        let sibling = |key: &Key, codec, version| {
            self.row_of(&Key { codec, version, ..*key }).is_some_and(|row| self.rows[row].indexed)
        };
        let absent = |key: &Key| {
            ![(cid::RAW, 1), (cid::DAG_PB, 1), (cid::DAG_PB, 0)]
                .into_iter()
                .any(|(codec, version)| sibling(key, codec, version))
        };
        self.iter()
            .filter(|stored| !stored.indexed)
            .map(BlockEntry::key)
            .find(absent)
            .map(|key| key.cid())
    }
}
