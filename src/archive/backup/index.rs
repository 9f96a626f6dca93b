//! Finds the parts that hold a block.
//!
//! A part is a compressed CAR that can only be read from its start. Each part has a [`PartIndex`]
//! that lists its blocks, and that can be rebuilt from the part. [`Index`] loads all of them into a
//! temporary `SQLite` database, so memory does not grow with the number of blocks.
//!
//! A command that finds a damaged part records this in a marker. Later commands treat the part as
//! *suspect*, and prefer other copies of its blocks.

use std::collections::{BTreeMap, HashSet};
use std::fs::File;
use std::io::Read;
use std::path::Path;

use cairnfs_base::runtime::in_parallel;
use cairnfs_base::types::macros::named_enum;
use cairnfs_base::types::{Cid, cid};
use data_encoding::BASE64;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, params};
use serde::{Deserialize, Serialize};

use super::codec::{Compression, age_header};
use super::error::{BackupError, Result, catch_damage};
use super::repository::{Repository, is_object, stem};

/// The folder of the parts.
pub(super) const PARTS: &str = "parts";
/// The folder of the heads, each of which holds the manifest of one backup.
pub(super) const HEADS: &str = "backups";
/// The folder of the parts' indexes.
const INDEXES: &str = "index";
/// The folder with one marker for each object in which a command has found damage.
pub(super) const DAMAGED: &str = "damaged";

/// Maximum number of blocks in a part, which bounds the size of its index.
pub(super) const MAX_PART_BLOCKS: usize = 100_000;
/// The limit for reading the JSON of an index.
const MAX_INDEX_BYTES: u64 = 64 << 20;
/// The zstd level of the copies of indexes that are cached on this machine.
const CACHE_ZSTD_LEVEL: i32 = 1;
/// The number of indexes that are downloaded at once.
const CONCURRENT_INDEXES: usize = 16;
/// The number of prepared statements that the database keeps compiled.
const CACHED_STATEMENTS: usize = 48;

/// A temporary database needs no journal, and its one transaction is never committed.
const TEMPORARY_SETTINGS: &str =
    "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA cache_size = -16384; BEGIN;";
const SCHEMA: &str = "
    CREATE TABLE blocks (cid BLOB, part INTEGER, len INTEGER, position INTEGER,
                         PRIMARY KEY (cid, part)) WITHOUT ROWID;
    CREATE TABLE seen (cid BLOB PRIMARY KEY) WITHOUT ROWID;";

/// Creates a database with the tables of `schema`, in a file that is deleted when it is closed.
pub(crate) fn temporary_database(schema: &str) -> Result<Connection> {
    prepare_temporary(Connection::open("")?, schema)
}

/// Like [`temporary_database`], with the file in `directory`.
pub(super) fn temporary_database_in(directory: &Path, schema: &str) -> Result<Connection> {
    // The name is removed when this returns.
    let file = tempfile::NamedTempFile::new_in(directory).map_err(BackupError::at(directory))?;
    prepare_temporary(Connection::open(file.path())?, schema)
}

fn prepare_temporary(db: Connection, schema: &str) -> Result<Connection> {
    // Otherwise SQLite compiles a statement again for each value that is bound to it.
    let stable_query_plans = true;
    db.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, stable_query_plans)?;
    db.execute_batch(TEMPORARY_SETTINGS)?;
    db.execute_batch(schema)?;
    db.set_prepared_statement_cache_capacity(CACHED_STATEMENTS);
    Ok(db)
}

named_enum! {
    /// The kind of blocks that a part holds. The kinds are kept apart so that a tree can be read
    /// without downloading file data.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub(super) enum PartKind {
        /// Directories, listings and the interior nodes of files.
        Tree = "tree",
        /// The leaves of files.
        Data = "data",
    }
}

impl PartKind {
    fn from_part_name(name: &str) -> Option<Self> {
        let mut kinds = [Self::Tree, Self::Data].into_iter();
        kinds.find(|kind| stem(name).ends_with(kind.as_str()))
    }
}

/// The stored index of one part.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PartIndex {
    /// The name of the part.
    pub part: String,
    /// The CID and length of each block, in stored order.
    pub blocks: Vec<(String, u32)>,
    /// The number of blocks and the compressed size of each frame, in stored order. Empty in an
    /// index that was rebuilt, or written by release 0.3.0 or earlier.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub frames: Vec<(u32, u32)>,
    /// A copy of the encrypted part's bytes before its first chunk, in base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_header: Option<String>,
}

/// The result of reading a part in order to rebuild its index.
struct ScannedPart {
    /// The index of the blocks that are intact.
    index: PartIndex,
    is_damaged: bool,
}

impl PartIndex {
    /// Stores the index, with a plain copy in `cache`. Returns its stored size.
    pub fn save(&self, target: &Repository, cache: Option<&Path>) -> Result<u64> {
        let json = serde_json::to_vec(self)?;
        if let Some(cache) = cache {
            let path = cache.join(stem(&self.part));
            let compressed = zstd::encode_all(json.as_slice(), CACHE_ZSTD_LEVEL)?;
            std::fs::write(&path, compressed).map_err(BackupError::at(&path))?;
        }
        target.put(&index_name(target, &self.part), Compression::Zstd, &json)
    }

    /// Parses the JSON of an index, and checks that it belongs to `part`.
    pub fn parse(input: impl Read, part: &str) -> Result<Self> {
        let mut json = Vec::new();
        input
            .take(MAX_INDEX_BYTES)
            .read_to_end(&mut json)
            .map_err(|error| BackupError::Damaged(error.to_string()))?;
        let index: Self = serde_json::from_slice(&json)?;
        if stem(&index.part) != stem(part) {
            return Err(BackupError::Damaged("it is the index of another part".into()));
        }
        Ok(index)
    }

    /// Reads the index of `part` from the target.
    pub fn stored(target: &Repository, part: &str) -> Result<Self> {
        Self::parse(target.reader(&index_name(target, part))?, part)
    }

    /// Reads the index of `part` from the local `cache`. A missing or unusable copy gives `None`,
    /// which only causes the part's blocks to be stored again.
    fn read_cached(cache: &Path, part: &str) -> Option<Self> {
        let file = File::open(cache.join(stem(part))).ok()?;
        Self::parse(zstd::Decoder::new(file).ok()?, part).ok()
    }

    /// Rebuilds the index from the part.
    fn scan(target: &Repository, part: &str) -> Result<ScannedPart> {
        let mut blocks = Vec::new();
        let read_result = target.read_part(part, &mut |block| {
            if blocks.len() == MAX_PART_BLOCKS {
                return Err(BackupError::Damaged("the part has too many blocks".into()));
            }
            blocks.push((cid::text(&block.cid), block.data.len() as u32));
            Ok(())
        });

        let is_damaged = catch_damage(read_result)?.is_err();
        let age_header = if target.is_encrypted() && !is_damaged {
            age_header(&target.store.get(&format!("{PARTS}/{part}"))?)?
        } else {
            None
        };
        let age_header = age_header.map(|header| BASE64.encode(&header));
        let index = Self { part: part.to_owned(), blocks, frames: Vec::new(), age_header };
        Ok(ScannedPart { index, is_damaged })
    }
}

fn index_name(target: &Repository, part: &str) -> String {
    target.object_name(&format!("{INDEXES}/{}.json", stem(part)), Compression::Zstd)
}

/// A part of a target.
#[derive(Debug)]
pub(super) struct Part {
    pub name: String,
    pub kind: PartKind,
    /// Number of blocks in its index.
    pub blocks: u64,
    /// The part itself is gone, and only its index exists.
    pub missing: bool,
    /// The part cannot be relied on: it is missing, is marked as damaged, or was found damaged
    /// while its index was rebuilt.
    pub suspect: bool,
}

impl Part {
    /// Returns the name of the part's object in the target.
    pub fn object(&self) -> String {
        format!("{PARTS}/{}", self.name)
    }

    /// Returns the name of the object that marks the part as damaged.
    pub fn marker(&self) -> String {
        format!("{DAMAGED}/{}", stem(&self.name))
    }

    /// Marks the part as suspect, also in the target, unless it is so already.
    fn mark_suspect(&mut self, target: &Repository) {
        if !self.suspect {
            self.suspect = true;
            target.store.remember_damage(&self.marker());
        }
    }

    /// Returns the part's objects in the order in which they can be deleted.
    pub fn objects(&self, target: &Repository) -> [String; 3] {
        [index_name(target, &self.name), self.object(), self.marker()]
    }
}

/// Lists the parts of a target in order of preference, including those of which only the index is
/// left. Their block counts are still zero.
fn list_parts(target: &Repository) -> Result<Vec<Part>> {
    let damage_markers: HashSet<String> = target.store.list(DAMAGED)?.into_iter().collect();

    // Indexes are listed first, because a concurrent backup stores a part before its index. A stem
    // whose value stays `None` has an index but no part.
    let mut objects_by_stem: BTreeMap<String, Option<String>> = BTreeMap::new();
    for name in target.store.list(INDEXES)? {
        if is_object(&name, "json") {
            objects_by_stem.insert(stem(&name).to_owned(), None);
        }
    }
    for name in target.store.list(PARTS)? {
        if is_object(&name, "car") {
            objects_by_stem.insert(stem(&name).to_owned(), Some(name));
        }
    }

    // Names start with a time-ordered UUID, so the reverse order puts the newest part first.
    let mut parts = Vec::new();
    for (stem, object) in objects_by_stem.into_iter().rev() {
        let Some(kind) = PartKind::from_part_name(&stem) else { continue };
        let missing = object.is_none();
        let suspect = missing || damage_markers.contains(&stem);
        parts.push(Part { name: object.unwrap_or(stem), kind, blocks: 0, missing, suspect });
    }
    parts.sort_by_key(|part| part.suspect);
    Ok(parts)
}

/// The handling of an index that [`Index::load`] had to rebuild from its part.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RebuiltIndexes {
    /// Store the index in the target, if the part is intact and the keys allow writing.
    Store,
    /// Use the index for this operation only.
    Discard,
}

/// A lookup table from each block of a target to the parts that hold it.
pub(super) struct Index {
    /// The temporary database. Its table `blocks` has one row for each copy of a
    /// block, where `part` is a position in `parts`. Its table `seen(cid)` has the blocks that the
    /// current operation has stored or marked as needed.
    pub db: Connection,
    /// All parts in order of preference: sound before suspect, then the newest first.
    pub parts: Vec<Part>,
    /// Number of indexes that were rebuilt from their parts and stored.
    pub rebuilt: u64,
    /// Number of parts whose index could not be read without the private key.
    pub unknown: u64,
}

impl Index {
    /// Loads the index of every part. A missing or damaged index is rebuilt from its part.
    pub fn load(target: &Repository, rebuilt: RebuiltIndexes) -> Result<Self> {
        let mut index = Self::unloaded(target)?;
        let all: Vec<usize> = (0..index.parts.len()).collect();
        index.load_parts(target, &all, None, rebuilt, &mut |_, _| Ok(()))?;
        Ok(index)
    }

    /// Lists the parts, and knows none of their blocks yet.
    pub fn unloaded(target: &Repository) -> Result<Self> {
        let db = temporary_database(SCHEMA)?;
        Ok(Self { db, parts: list_parts(target)?, rebuilt: 0, unknown: 0 })
    }

    /// Loads the indexes of the parts at the positions `numbers`, and passes each to `visit`. If the
    /// keys cannot decrypt the stored indexes, their plain copies in `cache` are used instead.
    pub fn load_parts(
        &mut self,
        target: &Repository,
        numbers: &[usize],
        cache: Option<&Path>,
        rebuilt: RebuiltIndexes,
        visit: &mut dyn FnMut(&Connection, &PartIndex) -> Result<()>,
    ) -> Result<()> {
        for batch in numbers.chunks(CONCURRENT_INDEXES) {
            let parts = &self.parts;
            let download = |number: &usize| {
                let name = index_name(target, &parts[*number].name);
                target.can_read().then(|| target.store.get(&name))
            };

            for (&number, stored) in batch.iter().zip(in_parallel(batch, download)) {
                let name = &self.parts[number].name;
                let part_index = match stored {
                    Some(stored) => self.decode_part_index(target, number, stored, rebuilt)?,
                    None => cache.and_then(|cache| PartIndex::read_cached(cache, name)),
                };
                match part_index {
                    Some(part_index) => {
                        self.insert(number, &part_index)?;
                        visit(&self.db, &part_index)?;
                    }
                    None if self.parts[number].missing => {}
                    None => self.unknown += 1,
                }
            }
        }
        Ok(())
    }

    /// Marks the parts whose data is archived or gone as suspect, and returns their number.
    pub fn suspect_unavailable(&mut self, target: &Repository) -> Result<u64> {
        let unavailable = target.store.unavailable(PARTS)?;
        for part in self.parts.iter_mut().filter(|part| unavailable.contains(&part.name)) {
            part.mark_suspect(target);
        }
        Ok(unavailable.len() as u64)
    }

    /// Decodes the `stored` index of one part, or rebuilds it. Returns `None` if neither is possible.
    fn decode_part_index(
        &mut self,
        target: &Repository,
        number: usize,
        stored: Result<File>,
        rebuilt: RebuiltIndexes,
    ) -> Result<Option<PartIndex>> {
        let part = &self.parts[number];
        let input = stored.and_then(|file| target.decoder(file, &index_name(target, &part.name)));
        match catch_damage(input.and_then(|input| PartIndex::parse(input, &part.name)))? {
            Ok(part_index) => Ok(Some(part_index)),
            Err(_) if part.missing => Ok(None),
            Err(_) => self.rebuild_part_index(target, number, rebuilt).map(Some),
        }
    }

    /// Rebuilds the index of the part at position `number` by reading the whole part.
    fn rebuild_part_index(
        &mut self,
        target: &Repository,
        number: usize,
        rebuilt: RebuiltIndexes,
    ) -> Result<PartIndex> {
        let part = &mut self.parts[number];
        let ScannedPart { index: part_index, is_damaged } = PartIndex::scan(target, &part.name)?;
        if is_damaged {
            part.mark_suspect(target);
        }

        if rebuilt == RebuiltIndexes::Store && !is_damaged && target.can_write() {
            match part_index.save(target, None) {
                Ok(_) => self.rebuilt += 1,
                Err(error) => tracing::warn!(%error, "cannot store a rebuilt index"),
            }
        }
        Ok(part_index)
    }

    /// Adds the blocks of the part at position `number` to the database.
    fn insert(&mut self, number: usize, index: &PartIndex) -> Result<()> {
        self.parts[number].blocks = index.blocks.len() as u64;
        let mut insert =
            self.db.prepare_cached("INSERT OR IGNORE INTO blocks VALUES (?, ?, ?, ?)")?;
        for (position, (text, len)) in (0u32..).zip(&index.blocks) {
            // A block with an invalid CID is reported as missing by the trees that need it.
            if let Some(id) = cid::parse(text) {
                insert.execute(params![cid::bytes(&id), number as u32, len, position])?;
            }
        }
        Ok(())
    }

    /// Returns the positions of the parts that hold a block, in order of preference.
    pub fn holders(&self, id: &Cid) -> Result<Vec<usize>> {
        let sql = "SELECT part FROM blocks WHERE cid = ? ORDER BY part";
        let mut select = self.db.prepare_cached(sql)?;
        let rows = select.query_map([cid::bytes(id)], |row| row.get::<_, u32>(0))?;
        rows.map(|number| Ok(number? as usize)).collect()
    }

    /// Adds a block to the set `seen`. Returns whether it is new there.
    pub fn mark_seen(&self, id: &Cid) -> Result<bool> {
        let mut insert = self.db.prepare_cached("INSERT OR IGNORE INTO seen VALUES (?)")?;
        Ok(insert.execute([cid::bytes(id)])? == 1)
    }

    pub fn has_seen(&self, id: &Cid) -> Result<bool> {
        Ok(self.db.prepare_cached("SELECT 1 FROM seen WHERE cid = ?")?.exists([cid::bytes(id)])?)
    }
}
