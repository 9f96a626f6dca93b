//! Where blocks lie in an archive: about 64 bytes of memory a block.

use std::hash::{BuildHasher, RandomState};

use hashbrown::HashTable;

use crate::types::{Cid, cid};

/// A CID of a sha2-256 hash, in half the space of [`Cid`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Key {
    codec: u64,
    version: u8,
    digest: [u8; 32],
}

impl Key {
    /// `None` when the hash is not sha2-256.
    pub fn of(id: &Cid) -> Option<Self> {
        let digest = <[u8; 32]>::try_from(id.hash().digest()).ok()?;
        let version = id.version() as u64 as u8;
        (id.hash().code() == cid::SHA2_256).then_some(Self { codec: id.codec(), version, digest })
    }

    /// The CID again.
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

/// Where a block lies, and what is known of it.
#[derive(Debug, Clone, Copy)]
pub(super) struct BlockEntry {
    // The fields of its key, apart: a nested struct would add eight bytes of padding.
    codec: u64,
    version: u8,
    digest: [u8; 32],
    /// Of its section, in the archive.
    pub offset: u64,
    /// Of its data.
    pub len: u32,
    /// A root leads to it.
    pub reached: bool,
    /// The index leads to it.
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
    /// In the archive's order.
    rows: Vec<BlockEntry>,
    /// Row numbers by key. The block limit keeps them within 32 bits.
    table: HashTable<u32>,
    hasher: RandomState,
}

impl BlockTable {
    /// Notes a block; false when it was noted before.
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
        let is_it = |row: &u32| self.rows[*row as usize].key() == *key;
        self.table.find(self.hasher.hash_one(key), is_it).map(|row| *row as usize)
    }

    pub fn get(&self, id: &Cid) -> Option<&BlockEntry> {
        self.rows.get(self.row_of(&Key::of(id)?)?)
    }

    /// A block with its row number.
    pub fn find_mut(&mut self, id: &Cid) -> Option<(usize, &mut BlockEntry)> {
        let row = self.row_of(&Key::of(id)?)?;
        Some((row, &mut self.rows[row]))
    }

    /// All blocks, in the archive's order.
    pub fn iter(&self) -> impl Iterator<Item = &BlockEntry> {
        self.rows.iter()
    }

    /// A block that the index does not lead to, under its own CID or another of
    /// the same hash.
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
