//! Supplies the blocks of a backup in the order of its files.
//!
//! A backup's parts can only be read as a whole, and their blocks may belong to many files. The
//! caller therefore first announces every file that it will load. Blocks that a later file needs
//! then wait in the reader's temporary `SQLite` database, so each part is usually read once.

use bytes::Bytes;
use cairnfs_base::content::inline_block;
use cairnfs_base::types::{Cid, cid};
use rusqlite::{Connection, OptionalExtension, params};

use super::{Reader, missing};
use crate::backup::error::{Result, catch_damage};
use crate::backup::index::Index;
use crate::copy::node::Content;
use crate::copy::source::Piece;

/// The table `expected` counts the files that still need each leaf. Its column `last` has the
/// number of the last file counted, so that a file counts once. The table `waiting` holds the
/// leaves that were read before they were needed.
const SCHEMA: &str = "
    CREATE TABLE expected (cid BLOB PRIMARY KEY, files INTEGER, last INTEGER) WITHOUT ROWID;
    CREATE TABLE waiting (cid BLOB UNIQUE, data BLOB);";

/// Before a part is read, the oldest waiting blocks beyond this total size are dropped. Their parts
/// are read again when they are needed.
const MAX_WAITING_BYTES: u64 = 512 << 20;

/// Loads blocks in file order, and keeps those that are read early until they are needed.
pub(in crate::backup) struct OrderedBlocks {
    /// Number of files that have been announced with [`Self::expect`].
    announced_files: i64,
    /// The total size of the blocks in the table `waiting`.
    waiting_bytes: u64,
}

impl OrderedBlocks {
    pub fn new(reader: &Reader<'_>) -> Result<Self> {
        reader.index.db.execute_batch(SCHEMA)?;
        Ok(Self { announced_files: 0, waiting_bytes: 0 })
    }

    /// Announces that `content` is going to be loaded.
    pub fn expect(&mut self, reader: &mut Reader<'_>, content: &Content) -> Result<()> {
        self.announced_files += 1;

        let mut count_leaf = |index: &Index, piece| {
            if let Piece::Leaf { cid, .. } = piece {
                let sql = "INSERT INTO expected VALUES (?1, 1, ?2)
                           ON CONFLICT DO UPDATE SET files = files + 1, last = ?2 WHERE last <> ?2";
                index
                    .db
                    .prepare_cached(sql)?
                    .execute(params![cid::bytes(&cid), self.announced_files])?;
            }
            Ok(())
        };
        let walk_result = reader.pieces(content.root, content.size, &mut count_leaf);
        if let Err(reason) = catch_damage(walk_result)? {
            // The damage is reported later, when the file is loaded.
            tracing::debug!(reason, "a file of a backup lacks blocks");
        }
        Ok(())
    }

    /// Returns a verified block. Fails with `Damaged` if no part has it intact.
    pub fn load(&mut self, reader: &mut Reader<'_>, id: &Cid) -> Result<Bytes> {
        if inline_block(id).is_some() || !reader.is_in_data_part(id)? {
            return reader.block(id);
        }
        if let Some(data) = self.take_waiting(&reader.index.db, id)? {
            return Ok(data);
        }

        for part in reader.index.holders(id)? {
            if let Some(data) = self.read_part(reader, part, id)? {
                return Ok(data);
            }
        }
        Err(missing(id))
    }

    /// Counts one use of the block `id`, and returns its data if it is waiting. The block stops
    /// waiting once no other file needs it.
    fn take_waiting(&mut self, db: &Connection, id: &Cid) -> Result<Option<Bytes>> {
        let key = cid::bytes(id);
        let count_use = "UPDATE expected SET files = files - 1 WHERE cid = ? RETURNING files";
        let remaining_files: Option<i64> =
            db.prepare_cached(count_use)?.query_row([&key], |row| row.get(0)).optional()?;

        let select = "SELECT data FROM waiting WHERE cid = ?";
        let waiting: Option<Vec<u8>> =
            db.prepare_cached(select)?.query_row([&key], |row| row.get(0)).optional()?;
        let Some(data) = waiting else { return Ok(None) };

        if remaining_files.is_none_or(|files| files <= 0) {
            db.prepare_cached("DELETE FROM waiting WHERE cid = ?")?.execute([&key])?;
            self.waiting_bytes -= data.len() as u64;
        }
        Ok(Some(data.into()))
    }

    /// Keeps the expected blocks of a part, and returns the block `id` if the part has it intact.
    fn read_part(
        &mut self,
        reader: &mut Reader<'_>,
        part: usize,
        id: &Cid,
    ) -> Result<Option<Bytes>> {
        self.drop_oldest(&reader.index.db)?;

        let mut requested_data = None;
        reader.read_part(part, &mut |index, block| {
            let sql = "INSERT OR IGNORE INTO waiting
                       SELECT cid, ?2 FROM expected WHERE cid = ?1 AND files > 0";
            let row = params![cid::bytes(&block.cid), block.data.as_ref()];
            if index.db.prepare_cached(sql)?.execute(row)? > 0 {
                self.waiting_bytes += block.data.len() as u64;
            }

            if block.cid == *id {
                requested_data = Some(block.data);
            }
            Ok(())
        })?;
        Ok(requested_data)
    }

    /// Drops waiting blocks, oldest first, until they fit in [`MAX_WAITING_BYTES`].
    fn drop_oldest(&mut self, db: &Connection) -> Result<()> {
        let sql = "DELETE FROM waiting WHERE rowid = (SELECT min(rowid) FROM waiting)
                   RETURNING length(data)";
        while self.waiting_bytes > MAX_WAITING_BYTES {
            let len: u32 = db.prepare_cached(sql)?.query_row([], |row| row.get(0))?;
            self.waiting_bytes -= u64::from(len);
        }
        Ok(())
    }
}
