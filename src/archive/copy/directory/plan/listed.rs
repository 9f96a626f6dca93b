//! Remembers the names of the directories that are being planned, until each has ended.
//!
//! A *stem* is a name for which the source or the destination has something that looks like a
//! sidecar. Whether it is a database is decided at the end of its directory.

use cairnfs_base::types::Name;
use rusqlite::{Connection, OptionalExtension, params};

use crate::backup::error::{BackupError, Result};
use crate::copy::directory::job::{decode_node, encode_node, encode_origin};
use crate::copy::node::Node;

const SCHEMA: &str = "
    CREATE TABLE listed (directory INTEGER, name BLOB, node BLOB, path BLOB, step INTEGER,
                         PRIMARY KEY (directory, name)) WITHOUT ROWID;
    CREATE TABLE postponed (directory INTEGER, name BLOB, node BLOB, origin BLOB,
                            PRIMARY KEY (directory, name)) WITHOUT ROWID;
    CREATE TABLE stems (directory INTEGER, name BLOB, PRIMARY KEY (directory, name)) WITHOUT ROWID;";

/// A selected file of the source, and what becomes of it.
pub(super) struct ListedName {
    pub node: Node,
    /// Its path in the destination, or `None` if it is left out.
    pub path: Option<Vec<u8>>,
    /// The step that creates it, or `None` if it is already right.
    pub step: Option<i64>,
}

/// The names of the open directories, each of which is given by its ID.
pub(super) struct Listed<'l> {
    db: &'l Connection,
}

impl<'l> Listed<'l> {
    pub fn new(db: &'l Connection) -> Result<Self> {
        db.execute_batch(SCHEMA)?;
        Ok(Self { db })
    }

    /// Records that the source has `name`.
    pub fn note_name(&self, directory: u64, name: &Name) -> Result<()> {
        let sql = "INSERT OR IGNORE INTO listed (directory, name) VALUES (?, ?)";
        self.db.prepare_cached(sql)?.execute(params![directory.cast_signed(), name.as_bytes()])?;
        Ok(())
    }

    pub fn has(&self, directory: u64, name: &Name) -> Result<bool> {
        let sql = "SELECT 1 FROM listed WHERE directory = ? AND name = ?";
        Ok(self
            .db
            .prepare_cached(sql)?
            .exists(params![directory.cast_signed(), name.as_bytes()])?)
    }

    /// Records that `name` is a selected file.
    pub fn note_file(&self, directory: u64, name: &Name, node: &Node) -> Result<()> {
        let sql = "UPDATE listed SET node = ? WHERE directory = ? AND name = ?";
        let row = params![encode_node(node)?, directory.cast_signed(), name.as_bytes()];
        self.db.prepare_cached(sql)?.execute(row)?;
        Ok(())
    }

    /// Records that the file `name` will be at `path`.
    pub fn note_placement(
        &self,
        directory: u64,
        name: &Name,
        path: &[u8],
        step: Option<i64>,
    ) -> Result<()> {
        let sql = "UPDATE listed SET path = ?, step = ? WHERE directory = ? AND name = ?";
        let row = params![path, step, directory.cast_signed(), name.as_bytes()];
        self.db.prepare_cached(sql)?.execute(row)?;
        Ok(())
    }

    pub fn file(&self, directory: u64, name: &Name) -> Result<Option<ListedName>> {
        let sql = "SELECT node, path, step FROM listed
                   WHERE directory = ? AND name = ? AND node IS NOT NULL";
        let mut select = self.db.prepare_cached(sql)?;
        let mut rows = select.query(params![directory.cast_signed(), name.as_bytes()])?;
        let Some(row) = rows.next()? else { return Ok(None) };
        let node = decode_node(&row.get::<_, Vec<u8>>(0)?, None)?;
        Ok(Some(ListedName { node, path: row.get(1)?, step: row.get(2)? }))
    }

    /// Keeps `name`, which looks like a sidecar of `stem`, for the end of the directory.
    pub fn postpone(&self, directory: u64, name: &Name, stem: &Name, node: &Node) -> Result<()> {
        let sql = "INSERT OR REPLACE INTO postponed VALUES (?, ?, ?, ?)";
        self.db.prepare_cached(sql)?.execute(params![
            directory.cast_signed(),
            name.as_bytes(),
            encode_node(node)?,
            encode_origin(node)?
        ])?;
        self.note_stem(directory, stem)
    }

    pub fn take_postponed(&self, directory: u64, name: &Name) -> Result<Option<Node>> {
        let sql = "DELETE FROM postponed WHERE directory = ? AND name = ? RETURNING node, origin";
        let key = params![directory.cast_signed(), name.as_bytes()];
        let row: Option<(Vec<u8>, _)> = (self.db.prepare_cached(sql)?)
            .query_row(key, |row| Ok((row.get(0)?, row.get(1)?)))
            .optional()?;
        row.map(|(node, origin)| decode_node(&node, origin)).transpose()
    }

    pub fn note_stem(&self, directory: u64, stem: &Name) -> Result<()> {
        let mut insert = self.db.prepare_cached("INSERT OR IGNORE INTO stems VALUES (?, ?)")?;
        insert.execute(params![directory.cast_signed(), stem.as_bytes()])?;
        Ok(())
    }

    /// Removes and returns the lowest stem, which precedes any stem that looks like its sidecar.
    pub fn take_stem(&self, directory: u64) -> Result<Option<Name>> {
        let sql = "DELETE FROM stems WHERE directory = ?1
                   AND name = (SELECT min(name) FROM stems WHERE directory = ?1) RETURNING name";
        let name: Option<Vec<u8>> = (self.db.prepare_cached(sql)?)
            .query_row([directory.cast_signed()], |row| row.get(0))
            .optional()?;
        name.map(Name::new).transpose().map_err(|error| BackupError::Failed(error.to_string()))
    }

    pub fn forget(&self, directory: u64) -> Result<()> {
        let mut delete = self.db.prepare_cached("DELETE FROM listed WHERE directory = ?")?;
        delete.execute([directory.cast_signed()])?;
        Ok(())
    }
}
