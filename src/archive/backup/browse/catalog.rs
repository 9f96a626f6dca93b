//! A volume's local record of the backups in one target: their manifests and listings, and where
//! each block is stored.
//!
//! With it, the history of a file is found without the target, and one file is restored without
//! loading every index. A backup also learns from it what the previous one has stored.
//!
//! It is a cache. It has a size limit, checks what it returns, and may be lost. A failure to use it
//! is therefore logged, and counts as a miss.

use std::collections::HashMap;
use std::io::{Cursor, Read};
use std::path::Path;
use std::time::Duration;

use cairnfs_base::runtime::{DiskSpace, if_exists};
use cairnfs_base::types::{Cid, cid};
use parking_lot::Mutex;
use rusqlite::{Connection, ErrorCode, OptionalExtension, params};
use serde::Serialize;
use serde::de::DeserializeOwned;
use xxhash_rust::xxh3::xxh3_64;

use crate::backup::error::{BackupError, Result};
use crate::backup::manifest::Manifest;

/// `checksum` is a hash of the row's data. A row of `facts` says that `heads` was once complete.
/// `block_keys` has a hash of the CID of every block in the `keyed_parts`.
const SCHEMA: &str = "
    PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; PRAGMA journal_size_limit = 0;
    CREATE TABLE IF NOT EXISTS heads (id TEXT PRIMARY KEY, manifest BLOB, checksum INTEGER);
    CREATE TABLE IF NOT EXISTS listings (cid BLOB UNIQUE, compressed BLOB, checksum INTEGER);
    CREATE TABLE IF NOT EXISTS parts (name TEXT, places BLOB);
    CREATE TABLE IF NOT EXISTS notes (key BLOB UNIQUE, json BLOB, checksum INTEGER);
    CREATE TABLE IF NOT EXISTS keyed_parts (id INTEGER PRIMARY KEY, name TEXT UNIQUE, blocks INTEGER);
    CREATE TABLE IF NOT EXISTS block_keys (key INTEGER, part INTEGER, PRIMARY KEY (key, part))
        WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS facts (name TEXT PRIMARY KEY);";

/// The size limit of a catalog. On a small disk, it is the capacity divided by [`DISK_DIVISOR`].
const MAX_BYTES: u64 = 1 << 30;
const DISK_DIVISOR: u64 = 50;
/// A full catalog drops the oldest of its listings and parts, one in this many.
const TRIM_DIVISOR: u32 = 4;
const ZSTD_LEVEL: i32 = 1;
/// How long a write waits for that of another command.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);
/// The length of an encoded [`BlockPlace`]: the hash of a CID, an offset and a length.
const PLACE_BYTES: usize = 24;

/// The space of a row of `block_keys`, all of which may take half of a catalog.
const BLOCK_KEY_BYTES: u64 = 24;

/// The position of a block's data in the CAR of a part.
#[derive(Clone, Copy)]
pub(in crate::backup) struct BlockPlace {
    pub offset: u64,
    pub len: u64,
}

/// A hash of a CID. Two blocks may share one.
pub(in crate::backup) type BlockKey = [u8; 8];

pub(in crate::backup) fn key_of(id: &Cid) -> BlockKey {
    xxh3_64(&cid::bytes(id)).to_le_bytes()
}

/// The places of all blocks of one part.
#[derive(Default)]
pub(in crate::backup) struct BlockPlaces(Vec<u8>);

impl BlockPlaces {
    pub fn push(&mut self, id: &Cid, place: BlockPlace) {
        self.0.extend([key_of(id), place.offset.to_le_bytes(), place.len.to_le_bytes()].concat());
    }

    pub fn keys(&self) -> impl Iterator<Item = BlockKey> {
        self.0.chunks_exact(PLACE_BYTES).filter_map(|record| record.first_chunk().copied())
    }

    /// Returns where the block is likely to be. The caller must verify what it finds there.
    pub fn find(&self, id: &Cid) -> Option<BlockPlace> {
        let key = key_of(id);
        let record = self.0.chunks_exact(PLACE_BYTES).find(|record| record.starts_with(&key))?;
        let ([_, offset, len], []) = record.as_chunks() else { return None };
        Some(BlockPlace { offset: u64::from_le_bytes(*offset), len: u64::from_le_bytes(*len) })
    }
}

fn checksum(data: &[u8]) -> i64 {
    xxh3_64(data).cast_signed()
}

fn connect(path: &Path) -> rusqlite::Result<Connection> {
    let db = Connection::open(path)?;
    db.busy_timeout(BUSY_TIMEOUT)?;
    db.execute_batch(SCHEMA)?;
    Ok(db)
}

fn is_corrupt(error: &rusqlite::Error) -> bool {
    matches!(error.sqlite_error_code(), Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase))
}

/// Deletes a damaged catalog, so that the next command starts a new one.
fn discard(path: &Path) {
    if let Err(error) = if_exists(std::fs::remove_file(path)) {
        tracing::warn!(%error, "cannot delete a damaged catalog of backups");
    }
}

/// An open catalog.
pub struct Catalog {
    db: Mutex<Connection>,
    max_bytes: u64,
}

impl Catalog {
    /// Opens or creates the catalog at `path`. If that is impossible, a temporary one stands in.
    pub fn open(path: &Path) -> Result<Self> {
        let db = connect(path).or_else(|error| {
            tracing::warn!(%error, "cannot open the catalog of a backup target");
            if is_corrupt(&error) {
                discard(path);
            }
            connect(Path::new(""))
        })?;

        let space = path.parent().and_then(|folder| DiskSpace::at(folder).ok());
        let max_bytes =
            space.map_or(MAX_BYTES, |space| MAX_BYTES.min(space.capacity / DISK_DIVISOR));
        Ok(Self { db: Mutex::new(db), max_bytes })
    }

    /// Runs `work`, and turns its failure into the default result.
    fn attempt<T: Default>(&self, work: impl FnOnce(&Connection) -> Result<T>) -> T {
        let db = self.db.lock();
        work(&db).unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot use the catalog of a backup target");
            if matches!(&error, BackupError::Index(cause) if is_corrupt(cause))
                && let Some(path) = db.path().filter(|path| !path.is_empty())
            {
                discard(Path::new(path));
            }
            T::default()
        })
    }

    /// Returns the manifests, and whether they were all that the target had when it was last listed.
    pub fn manifests(&self) -> (Vec<Manifest>, bool) {
        self.attempt(|db| {
            let mut is_complete = db.prepare("SELECT 1 FROM facts")?.exists([])?;
            let mut manifests = Vec::new();
            let mut select = db.prepare("SELECT manifest, checksum FROM heads")?;
            let mut rows = select.query([])?;
            while let Some(row) = rows.next()? {
                let json: Vec<u8> = row.get(0)?;
                if checksum(&json) == row.get::<_, i64>(1)? {
                    manifests.push(serde_json::from_slice(&json)?);
                } else {
                    is_complete = false;
                }
            }
            Ok((manifests, is_complete))
        })
    }

    pub fn add_manifest(&self, manifest: &Manifest) {
        self.attempt(|db| {
            let json = serde_json::to_vec(manifest)?;
            let row = params![manifest.id, json, checksum(&json)];
            db.execute("INSERT OR REPLACE INTO heads VALUES (?, ?, ?)", row)?;
            Ok(())
        });
    }

    /// Drops the manifests of the backups `removed`, and records that the others are all there are.
    pub fn complete_manifests(&self, removed: &[String]) {
        self.attempt(|db| {
            for id in removed {
                db.execute("DELETE FROM heads WHERE id = ?", [id])?;
            }
            db.execute("INSERT OR IGNORE INTO facts VALUES ('listed')", [])?;
            Ok(())
        });
    }

    /// Returns the text of the listing with the CID `root`.
    pub(in crate::backup) fn listing(&self, root: &Cid) -> Option<impl Read + use<>> {
        self.attempt(|db| {
            let sql = "SELECT compressed, checksum FROM listings WHERE cid = ?";
            let row: Option<(Vec<u8>, i64)> = (db.prepare_cached(sql)?)
                .query_row([cid::bytes(root)], |row| Ok((row.get(0)?, row.get(1)?)))
                .optional()?;
            let Some((compressed, expected)) = row else { return Ok(None) };
            if checksum(&compressed) != expected {
                db.execute("DELETE FROM listings WHERE cid = ?", [cid::bytes(root)])?;
                return Ok(None);
            }
            Ok(Some(zstd::Decoder::with_buffer(Cursor::new(compressed))?))
        })
    }

    pub(in crate::backup) fn add_listing(&self, root: &Cid, text: impl Read) {
        self.attempt(|db| {
            let key = cid::bytes(root);
            if db.prepare_cached("SELECT 1 FROM listings WHERE cid = ?")?.exists([&key])? {
                return Ok(());
            }

            let compressed = zstd::encode_all(text, ZSTD_LEVEL)?;
            self.make_room(db)?;
            let row = params![key, compressed, checksum(&compressed)];
            db.prepare_cached("INSERT OR IGNORE INTO listings VALUES (?, ?, ?)")?.execute(row)?;
            Ok(())
        });
    }

    pub(in crate::backup) fn add_part(&self, name: &str, places: &BlockPlaces) {
        self.attempt(|db| {
            self.make_room(db)?;
            db.execute("INSERT INTO parts VALUES (?, ?)", params![name, places.0])?;
            Ok(())
        });
    }

    /// Returns the newest part that had the block `id`, with the places of its blocks.
    pub(super) fn part_with(&self, id: &Cid) -> Option<(String, BlockPlaces)> {
        self.attempt(|db| {
            let mut select = db.prepare("SELECT name, places FROM parts ORDER BY rowid DESC")?;
            let mut rows = select.query([])?;
            while let Some(row) = rows.next()? {
                let places = BlockPlaces(row.get(1)?);
                if places.find(id).is_some() {
                    return Ok(Some((row.get(0)?, places)));
                }
            }
            Ok(None)
        })
    }

    pub(in crate::backup) fn note<T: DeserializeOwned>(&self, key: &[u8]) -> Option<T> {
        self.attempt(|db| {
            let row: Option<(Vec<u8>, i64)> = db
                .prepare_cached("SELECT json, checksum FROM notes WHERE key = ?")?
                .query_row([key], |row| Ok((row.get(0)?, row.get(1)?)))
                .optional()?;
            let intact = row.filter(|(json, expected)| checksum(json) == *expected);
            Ok(intact.map(|(json, _)| serde_json::from_slice(&json)).transpose()?)
        })
    }

    pub(in crate::backup) fn set_note(&self, key: &[u8], value: &impl Serialize) {
        self.attempt(|db| {
            let json = serde_json::to_vec(value)?;
            let row = params![key, json, checksum(&json)];
            db.prepare_cached("INSERT OR REPLACE INTO notes VALUES (?, ?, ?)")?.execute(row)?;
            Ok(())
        });
    }

    /// Records which blocks the part `name` has, unless the space for that is used up.
    pub(in crate::backup) fn add_block_keys(&self, name: &str, keys: Vec<BlockKey>) {
        let mut keys: Vec<i64> = keys.into_iter().map(i64::from_le_bytes).collect();
        keys.sort_unstable();

        self.attempt(|db| {
            let sql = "SELECT coalesce(sum(blocks), 0) FROM keyed_parts";
            let total = db.query_row(sql, [], |row| row.get::<_, i64>(0))?.cast_unsigned();
            if total * BLOCK_KEY_BYTES > self.max_bytes / 2 {
                return Ok(());
            }

            let transaction = db.unchecked_transaction()?;
            let sql = "INSERT INTO keyed_parts (name, blocks) VALUES (?, ?)";
            db.execute(sql, params![name, keys.len() as u32])?;
            let part = db.last_insert_rowid();
            let mut insert = db.prepare_cached("INSERT OR IGNORE INTO block_keys VALUES (?, ?)")?;
            for key in keys {
                insert.execute([key, part])?;
            }
            Ok(transaction.commit()?)
        });
    }

    /// Returns the number of each part whose block keys are recorded, by its name. If most of them
    /// are no longer `present`, all are forgotten instead.
    pub(in crate::backup) fn keyed_parts(
        &self,
        is_present: &dyn Fn(&str) -> bool,
    ) -> HashMap<String, i64> {
        self.attempt(|db| {
            let mut parts: HashMap<String, i64> = db
                .prepare("SELECT name, id FROM keyed_parts")?
                .query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?
                .collect::<Result<_, _>>()?;
            let total = parts.len();
            parts.retain(|name, _| is_present(name));
            if parts.len() * (TRIM_DIVISOR as usize) < total {
                db.execute_batch("DELETE FROM keyed_parts; DELETE FROM block_keys;")?;
                parts.clear();
            }
            Ok(parts)
        })
    }

    /// Returns the numbers of the keyed parts that may have the block `id`.
    pub(in crate::backup) fn keyed_parts_with(&self, id: &Cid) -> Vec<i64> {
        self.attempt(|db| {
            let mut select = db.prepare_cached("SELECT part FROM block_keys WHERE key = ?")?;
            let parts = select.query_map([i64::from_le_bytes(key_of(id))], |row| row.get(0))?;
            Ok(parts.collect::<Result<_, _>>()?)
        })
    }

    /// Drops the oldest listings and parts if the catalog has reached its limit.
    fn make_room(&self, db: &Connection) -> Result<()> {
        let pragma = |name: &str| -> Result<u64> {
            let mut select = db.prepare_cached(name)?;
            Ok(select.query_row([], |row| row.get::<_, i64>(0))?.cast_unsigned())
        };
        let used_pages = pragma("PRAGMA page_count")? - pragma("PRAGMA freelist_count")?;
        if used_pages * pragma("PRAGMA page_size")? < self.max_bytes {
            return Ok(());
        }

        for table in ["listings", "parts", "notes"] {
            let oldest = format!(
                "SELECT rowid FROM {table} ORDER BY rowid
                 LIMIT (SELECT count(*) / {TRIM_DIVISOR} + 1 FROM {table})"
            );
            db.execute(&format!("DELETE FROM {table} WHERE rowid IN ({oldest})"), [])?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::types::Block;

    use super::*;

    fn listing(number: u64) -> Block {
        let mut random = fastrand::Rng::with_seed(number);
        Block::raw(std::iter::repeat_with(|| random.u8(..)).take(20_000).collect::<Vec<_>>().into())
    }

    #[test]
    fn oldest_listings_make_room() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("catalog");
        let catalog = Catalog { max_bytes: 200_000, ..Catalog::open(&path).unwrap() };
        for block in (0..100).map(listing) {
            catalog.add_listing(&block.cid, &block.data[..]);
        }

        assert!(catalog.listing(&listing(0).cid).is_none());
        assert!(catalog.listing(&listing(99).cid).is_some());
        drop(catalog);
        assert!(path.metadata().unwrap().len() < 250_000);
    }

    #[test]
    fn damage_is_a_miss() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("catalog");
        let block = listing(0);
        Catalog::open(&path).unwrap().add_listing(&block.cid, &block.data[..]);

        let mut stored = std::fs::read(&path).unwrap();
        let inside = stored.windows(16).position(|bytes| bytes == &block.data[9000..9016]).unwrap();
        stored[inside] ^= 1;
        std::fs::write(&path, stored).unwrap();
        assert!(Catalog::open(&path).unwrap().listing(&block.cid).is_none());

        std::fs::write(&path, [7; 8192]).unwrap();
        assert!(Catalog::open(&path).unwrap().manifests().0.is_empty());
        assert!(!path.exists());
    }
}
