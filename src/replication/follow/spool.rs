//! A follower's local copy of journal records, one per file, with an index of their patches.
//!
//! A record stays here while its rows may still be needed, or a file is still read from its
//! patches.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairnfs_base::types::WriterId;

use crate::error::ReplicationError;
use crate::journal::reader::RecordKey;
use crate::journal::record::{Edit, Header, Record};

/// Whether a spooled record must survive a power failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Durability {
    Synced,
    Unsynced,
}

/// A record on the local disk. Its file is deleted only when nothing else refers to it.
#[derive(Debug)]
pub(super) struct SpooledRecord {
    path: PathBuf,
    pub header: Header,
    len: u64,
}

impl SpooledRecord {
    pub fn read(&self) -> Result<Record, ReplicationError> {
        let damaged = || std::io::Error::other(format!("{} is damaged", self.path.display()));
        Ok(Record::decode(&fs::read(&self.path)?.into())?.ok_or_else(damaged)?)
    }

    /// Fills `buf` from `offset` in the record's file.
    pub fn read_at(&self, offset: u64, buf: &mut [u8]) -> std::io::Result<()> {
        File::open(&self.path)?.read_exact_at(buf, offset)
    }
}

/// One patch of a record, and the offset of its data in the record's file.
pub(super) struct SpooledPatch {
    pub record: Arc<SpooledRecord>,
    /// The patch's position in the record's header.
    position: usize,
    pub offset: u64,
}

impl SpooledPatch {
    pub fn edit(&self) -> &Edit {
        &self.record.header.patches[self.position].edit
    }
}

/// A folder of records, indexed by stream and sequence, and by the chains that they patch.
pub(super) struct RecordSpool {
    dir: PathBuf,
    records: BTreeMap<RecordKey, Arc<SpooledRecord>>,
    /// The patches by the id of their chain, and then by their index in it.
    chains: HashMap<u64, BTreeMap<u64, SpooledPatch>>,
    bytes: u64,
}

impl RecordSpool {
    /// Indexes the records in `dir`, and deletes any that a crash left incomplete.
    pub fn open(dir: &Path) -> Result<Self, ReplicationError> {
        fs::create_dir_all(dir)?;
        let mut spool = Self {
            dir: dir.to_owned(),
            records: BTreeMap::new(),
            chains: HashMap::new(),
            bytes: 0,
        };
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            match Record::decode(&fs::read(&path)?.into())? {
                Some(record) => spool.index(path, &record),
                None => fs::remove_file(path)?,
            }
        }
        Ok(spool)
    }

    pub fn record_count(&self) -> usize {
        self.records.len()
    }

    /// Returns the total size of the records.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds a record unless it is present.
    pub fn insert(&mut self, record: &Record, durability: Durability) -> std::io::Result<()> {
        let stream = record.header.stream;
        let sequence = record.header.sequence;
        if self.records.contains_key(&RecordKey { stream, sequence }) {
            return Ok(());
        }

        let path = self.dir.join(format!("{stream}.{sequence:012}"));
        let mut file = File::create(&path)?;
        file.write_all(&record.encoded)?;
        if durability == Durability::Synced {
            file.sync_all()?;
            File::open(&self.dir)?.sync_all()?;
        }
        self.index(path, record);
        Ok(())
    }

    /// Adds a record that is stored at `path`, and its patches, to the indexes.
    fn index(&mut self, path: PathBuf, record: &Record) {
        let header = &record.header;
        let len = record.encoded.len() as u64;
        let spooled = Arc::new(SpooledRecord { path, header: header.clone(), len });
        // The record ends with the data of its patches, in order.
        let mut offset = len - record.data.len() as u64;
        for (position, patch) in header.patches.iter().enumerate() {
            let indexed = SpooledPatch { record: Arc::clone(&spooled), position, offset };
            self.chains.entry(patch.chain).or_default().insert(patch.index, indexed);
            offset += patch.edit.bytes();
        }

        self.bytes += len;
        self.records.insert(RecordKey::from(record), spooled);
    }

    pub fn all(&self) -> impl Iterator<Item = &Arc<SpooledRecord>> {
        self.records.values()
    }

    /// Returns the records of `stream` after `position`, in order.
    pub fn after(
        &self,
        stream: WriterId,
        position: u64,
    ) -> impl Iterator<Item = &Arc<SpooledRecord>> {
        self.records.range(RecordKey::after(stream, position)).map(|(_, record)| record)
    }

    /// Returns the first `count` patches of a chain, or `None` if any is missing.
    pub fn patches(&self, chain: u64, count: u64) -> Option<Vec<&SpooledPatch>> {
        let found: Vec<_> =
            self.chains.get(&chain)?.range(..count).map(|(_, patch)| patch).collect();
        (found.len() as u64 == count).then_some(found)
    }

    /// Deletes the records that are `obsolete`, have no patch of a `live` chain, and are not being
    /// read.
    pub fn prune(
        &mut self,
        obsolete: impl Fn(&Header) -> bool,
        live: &HashSet<u64>,
    ) -> std::io::Result<()> {
        // `records` has one reference to a record, and `chains` one for each patch. Any further
        // reference belongs to a reader.
        let is_unused = |_: &_, record: &mut Arc<SpooledRecord>| {
            let patches = &record.header.patches;
            obsolete(&record.header)
                && patches.iter().all(|patch| !live.contains(&patch.chain))
                && Arc::strong_count(record) <= 1 + patches.len()
        };

        let unused: Vec<_> = self.records.extract_if(.., is_unused).collect();
        for (_, record) in &unused {
            debug_assert!(self.bytes >= record.len, "a spooled record was not counted");
            self.bytes -= record.len;
            for patch in &record.header.patches {
                if let Some(chain) = self.chains.get_mut(&patch.chain) {
                    chain.remove(&patch.index);
                }
            }
        }
        self.chains.retain(|_, chain| !chain.is_empty());

        for (_, record) in &unused {
            fs::remove_file(&record.path)?;
        }
        Ok(())
    }
}
