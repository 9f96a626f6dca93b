//! The ledger: an `SQLite` database of the entries that still have to move, and of how far each has
//! come.
//!
//! A *move* is one `cairn adopt`, which takes the files of an ordinary (plain) folder into a
//! volume, or one `cairn leave`, which takes them out again. The ledger has a row for each
//! directory, and one for each other name (a [`Link`]). The names of one inode form an [`Item`],
//! and move together.
//!
//! An interrupted move resumes from the ledger, and memory use does not grow with the number of
//! files. Changes become durable at [`Ledger::commit`], and are otherwise rolled back.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use cairnfs_base::types::Ino;
use cairnfs_base::types::error::{Error, Result, failed};
use cairnfs_volume::mountpoint::transition::LEDGER_FILE;
use rusqlite::{Connection, Params, Row, params};

use super::attributes::Attributes;
use super::folder::if_present;
use super::report::{Moved, cannot};

const SCHEMA: &str = "
    PRAGMA synchronous = EXTRA;
    BEGIN;
    CREATE TABLE IF NOT EXISTS directories (id INTEGER PRIMARY KEY, parent INTEGER,
        path BLOB UNIQUE, ino INTEGER, is_merged INTEGER DEFAULT 0, attributes BLOB);
    CREATE TABLE IF NOT EXISTS links (id INTEGER PRIMARY KEY AUTOINCREMENT, directory INTEGER,
        name BLOB, inode INTEGER, bytes INTEGER, state INTEGER DEFAULT 0, copy_name BLOB,
        UNIQUE (directory, name));
    CREATE TABLE IF NOT EXISTS report (id INTEGER PRIMARY KEY, json TEXT);
    CREATE INDEX IF NOT EXISTS links_by_inode ON links (inode, state) WHERE inode NOT NULL;
    CREATE INDEX IF NOT EXISTS links_by_state ON links (state);";
const SELECT_LINKS: &str = "SELECT links.id, directory, path, ino, name, copy_name, inode, bytes
    FROM links JOIN directories ON directories.id = directory";
const SELECT_DIRECTORIES: &str =
    "SELECT own.id, own.path, own.ino, above.ino, own.is_merged, own.attributes
    FROM directories own LEFT JOIN directories above ON above.id = own.parent";
/// The row of the folder itself, which is always added first.
const TOP_DIRECTORY_ID: i64 = 1;
/// A batch ends at the first of these limits.
const MAX_BATCH_LINKS: usize = 2048;
const MAX_BATCH_BYTES: u64 = 512 << 20;
/// Each file is charged this much more than its data, for its metadata and its last block.
const FILE_OVERHEAD: u64 = 4096;

/// The stage of an item's move. The numbers are stored in the ledger.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// The item is listed, and its copy has not been started.
    Found = 0,
    /// The name of the item's copy is chosen, and the copy may be incomplete.
    Copying = 1,
    /// The copy is complete. The source has not been touched, so if another program changes or
    /// deletes the source, the copy is out of date.
    Copied = 2,
    /// The source may have been removed, so a file that has its name may be a new one.
    Removing = 3,
}

/// A directory that is being moved, as the ledger records it.
pub(super) struct DirectoryRow {
    pub id: i64,
    /// The path relative to the top of the folder. It is empty for the top itself.
    pub path: PathBuf,
    /// The directory's inode in the volume, or `None` if an adoption has not created it yet.
    pub ino: Option<Ino>,
    /// The inode of its parent in the volume. The top has none.
    pub parent: Option<Ino>,
    /// Whether the volume had this directory before the move. It then keeps its own attributes.
    pub is_merged: bool,
    /// The encoded attributes of the plain directory, from before anything was removed from it.
    attributes: Option<Vec<u8>>,
}

impl DirectoryRow {
    pub fn attributes(&self) -> Result<Option<Attributes>> {
        self.attributes.as_deref().map(postcard::from_bytes).transpose().map_err(failed)
    }
}

/// One name of an inode that is not a directory.
pub(super) struct Link {
    pub id: i64,
    /// The `id` of the [`DirectoryRow`] that contains the name.
    pub directory_id: i64,
    /// The path of that directory, relative to the top of the folder.
    pub directory: PathBuf,
    /// The inode of that directory in the volume.
    pub parent: Ino,
    pub name: OsString,
    /// The name in the volume, which differs from `name` after a conflict.
    pub copy_name: OsString,
    /// For a file that leaves the volume, its inode. For one that enters, a number that its hard
    /// links share, if it has any.
    pub inode: Option<u64>,
    /// The size of the file's data, without its holes.
    bytes: u64,
}

impl Link {
    /// Returns the path relative to the top of the folder.
    pub fn path(&self) -> PathBuf {
        self.directory.join(&self.name)
    }

    /// Returns the name that the file has while it is in the work directory, where a move keeps the
    /// files that it is checking.
    pub fn work_name(&self) -> String {
        self.id.to_string()
    }

    /// Returns the hidden name that the file has before its removal, if it cannot be renamed into
    /// the work directory and so stays in its own.
    pub fn hidden_name(&self) -> String {
        format!(".cairn-moving-{}", self.id)
    }
}

/// An inode with all its names, of which there is at least one. They move together, because only
/// the removal of the last one frees space.
pub(super) struct Item {
    pub links: Vec<Link>,
}

impl Item {
    pub fn first(&self) -> &Link {
        &self.links[0]
    }

    /// Returns the inode of an item that leaves the volume.
    pub fn inode(&self) -> io::Result<Ino> {
        self.first()
            .inode
            .map(Ino)
            .ok_or_else(|| io::Error::other("the ledger lacks an inode number"))
    }

    pub fn bytes(&self) -> u64 {
        self.first().bytes
    }

    /// Returns the disk space that a copy takes.
    pub fn disk_bytes(&self) -> u64 {
        self.bytes() + FILE_OVERHEAD
    }
}

fn optional_u64(row: &Row<'_>, column: usize) -> rusqlite::Result<Option<u64>> {
    Ok(row.get::<_, Option<i64>>(column)?.map(i64::cast_unsigned))
}

fn os_string(row: &Row<'_>, column: usize) -> rusqlite::Result<OsString> {
    Ok(OsString::from_vec(row.get::<_, Option<Vec<u8>>>(column)?.unwrap_or_default()))
}

/// Reads a name, and rejects it unless it is a single path component. `SQLite` opens the ledger by
/// path, so another user may be able to substitute one whose names lead out of their directory.
fn entry_name(row: &Row<'_>, column: usize) -> rusqlite::Result<OsString> {
    let name = os_string(row, column)?;
    if Path::new(&name).file_name() == Some(&name) {
        return Ok(name);
    }
    Err(rusqlite::Error::InvalidPath(name.into()))
}

fn ledger_error(error: rusqlite::Error) -> Error {
    failed(format!("cannot use the list of the files to move: {error}"))
}

/// An open ledger.
pub(super) struct Ledger {
    connection: Connection,
}

impl Ledger {
    pub fn exists(volume: &Path) -> bool {
        volume.join(LEDGER_FILE).exists()
    }

    pub fn open(volume: &Path) -> Result<Self> {
        Self::open_file(&volume.join(LEDGER_FILE))
    }

    /// Opens a ledger that is deleted when it is dropped.
    pub fn temporary() -> Result<Self> {
        Self::open_file(Path::new(""))
    }

    fn open_file(path: &Path) -> Result<Self> {
        let connection = Connection::open(path).map_err(ledger_error)?;
        connection.execute_batch(SCHEMA).map_err(ledger_error)?;
        Ok(Self { connection })
    }

    pub fn delete(volume: &Path) -> Result<()> {
        let path = volume.join(LEDGER_FILE);
        if_present(std::fs::remove_file(&path)).map(drop).map_err(cannot("remove", &path))
    }

    /// Makes the changes durable, and begins the next transaction.
    pub fn commit(&self) -> Result<()> {
        self.connection.execute_batch("COMMIT; BEGIN").map_err(ledger_error)
    }

    fn execute(&self, sql: &str, values: impl Params) -> Result<()> {
        let mut statement = self.connection.prepare_cached(sql).map_err(ledger_error)?;
        statement.execute(values).map(drop).map_err(ledger_error)
    }

    fn query<T>(
        &self,
        sql: &str,
        values: impl Params,
        read: impl FnMut(&Row<'_>) -> rusqlite::Result<T>,
    ) -> Result<Vec<T>> {
        let mut statement = self.connection.prepare_cached(sql).map_err(ledger_error)?;
        statement.query_map(values, read).and_then(Iterator::collect).map_err(ledger_error)
    }

    /// Runs a query that yields one number. `NULL` counts as 0.
    fn count(&self, sql: &str, values: impl Params) -> Result<u64> {
        Ok(self.query(sql, values, |row| optional_u64(row, 0))?.pop().flatten().unwrap_or(0))
    }

    /// Stores what the user must be told about the items that have moved so far.
    pub fn set_report(&self, moved: &Moved) -> Result<()> {
        let json = serde_json::to_string(moved).map_err(failed)?;
        self.execute("INSERT OR REPLACE INTO report (id, json) VALUES (1, ?)", [json])
    }

    /// Returns the report that an interrupted run has stored, or an empty one.
    pub fn report(&self) -> Result<Moved> {
        let stored = self.query("SELECT json FROM report", [], |row| row.get::<_, String>(0))?;
        let Some(json) = stored.first() else { return Ok(Moved::default()) };
        serde_json::from_str(json).map_err(failed)
    }

    /// Adds a directory, unless it is listed. The top has the empty path and no parent.
    pub fn add_directory(&self, parent: Option<i64>, path: &Path, ino: Option<Ino>) -> Result<()> {
        let sql = "INSERT OR IGNORE INTO directories (parent, path, ino) VALUES (?, ?, ?)";
        let ino = ino.map(|ino| ino.0.cast_signed());
        self.execute(sql, params![parent, path.as_os_str().as_bytes(), ino])
    }

    /// Returns the first directory that meets the SQL `condition`, in which `?` stands for `id`.
    fn find_directory(&self, condition: &str, id: i64) -> Result<Option<DirectoryRow>> {
        let read = |row: &Row<'_>| {
            Ok(DirectoryRow {
                id: row.get(0)?,
                path: os_string(row, 1)?.into(),
                ino: optional_u64(row, 2)?.map(Ino),
                parent: optional_u64(row, 3)?.map(Ino),
                is_merged: row.get(4)?,
                attributes: row.get(5)?,
            })
        };
        Ok(self
            .query(&format!("{SELECT_DIRECTORIES} WHERE {condition} LIMIT 1"), [id], read)?
            .pop())
    }

    pub fn directory(&self, id: i64) -> Result<Option<DirectoryRow>> {
        self.find_directory("own.id = ?", id)
    }

    /// Returns the row of the folder itself.
    pub fn top(&self) -> Result<Option<DirectoryRow>> {
        self.directory(TOP_DIRECTORY_ID)
    }

    /// Visits parents before their children, including the directories that `visit` adds.
    pub fn visit_top_down(&self, mut visit: impl FnMut(DirectoryRow) -> Result<()>) -> Result<()> {
        let mut last = 0;
        while let Some(row) = self.find_directory("own.id > ? ORDER BY own.id", last)? {
            last = row.id;
            visit(row)?;
        }
        Ok(())
    }

    /// Visits children before their parents.
    pub fn visit_bottom_up(&self, mut visit: impl FnMut(DirectoryRow) -> Result<()>) -> Result<()> {
        let mut last = i64::MAX;
        while let Some(row) = self.find_directory("own.id < ? ORDER BY own.id DESC", last)? {
            last = row.id;
            visit(row)?;
        }
        Ok(())
    }

    /// Records the inode that a directory has in the volume.
    pub fn set_directory_copy(&self, id: i64, ino: Ino, is_merged: bool) -> Result<()> {
        let sql = "UPDATE directories SET ino = ?, is_merged = ? WHERE id = ?";
        self.execute(sql, params![ino.0.cast_signed(), is_merged, id])
    }

    pub fn save_attributes(&self, id: i64, attributes: &Attributes) -> Result<()> {
        let bytes = postcard::to_stdvec(attributes).map_err(failed)?;
        self.execute("UPDATE directories SET attributes = ? WHERE id = ?", params![bytes, id])
    }

    pub fn forget_directory(&self, id: i64) -> Result<()> {
        self.execute("DELETE FROM directories WHERE id = ?", [id])
    }

    /// Adds a name, unless it is listed. Names with the same `inode` form one item.
    pub fn add_link(
        &self,
        directory: i64,
        name: &OsStr,
        inode: Option<u64>,
        bytes: u64,
    ) -> Result<()> {
        let sql = "INSERT OR IGNORE INTO links (directory, name, inode, bytes) VALUES (?, ?, ?, ?)";
        let inode = inode.map(u64::cast_signed);
        self.execute(sql, params![directory, name.as_bytes(), inode, bytes.cast_signed()])
    }

    pub fn has_link(&self, directory: i64, name: &OsStr) -> Result<bool> {
        let sql = "SELECT count(*) FROM links WHERE directory = ? AND name = ?";
        Ok(self.count(sql, params![directory, name.as_bytes()])? > 0)
    }

    /// Returns how many names of `inode` are listed.
    pub fn link_count(&self, inode: u64) -> Result<u64> {
        self.count("SELECT count(*) FROM links WHERE inode = ?", [inode.cast_signed()])
    }

    /// Returns the size of the items in a state. Only the first name of each item is counted.
    pub fn bytes(&self, state: State) -> Result<u64> {
        let sql = "SELECT sum(bytes) FROM links one WHERE state = ?1 AND (inode IS NULL
            OR id = (SELECT min(id) FROM links WHERE inode = one.inode AND state = ?1))";
        self.count(sql, [state as u8])
    }

    fn links(&self, condition: &str, values: impl Params) -> Result<Vec<Link>> {
        self.query(&format!("{SELECT_LINKS} WHERE {condition}"), values, |row| {
            Ok(Link {
                id: row.get(0)?,
                directory_id: row.get(1)?,
                directory: os_string(row, 2)?.into(),
                parent: Ino(row.get::<_, i64>(3)?.cast_unsigned()),
                name: entry_name(row, 4)?,
                copy_name: os_string(row, 5)?,
                inode: optional_u64(row, 6)?,
                bytes: row.get::<_, i64>(7)?.cast_unsigned(),
            })
        })
    }

    /// Returns the next batch of items in `state`, which is empty at the end. `cursor` must start
    /// at 0, and is advanced past the batch. The copies of the items take at most `space` bytes
    /// together, unless the batch has only one item.
    pub fn next_batch(&self, state: State, cursor: &mut i64, space: u64) -> Result<Vec<Item>> {
        // Each item is found through its name with the lowest id, so it is returned only once.
        let next_first_name =
            "state = ?1 AND links.id > ?2 AND (inode IS NULL OR links.id = (SELECT min(id)
            FROM links twin WHERE twin.inode = links.inode AND twin.state = ?1))
            ORDER BY links.id LIMIT 1";
        let all_names = "inode = ? AND state = ? ORDER BY links.id";

        let mut items = Vec::new();
        let mut total_bytes = 0;
        let mut link_count = 0;
        while link_count < MAX_BATCH_LINKS
            && let Some(first) = self.links(next_first_name, params![state as u8, *cursor])?.pop()
        {
            let links = match first.inode {
                Some(inode) => self.links(all_names, params![inode.cast_signed(), state as u8])?,
                None => vec![first],
            };
            let item = Item { links };
            total_bytes += item.disk_bytes();
            if total_bytes > space.min(MAX_BATCH_BYTES) && !items.is_empty() {
                break;
            }

            link_count += item.links.len();
            *cursor = item.first().id;
            items.push(item);
        }

        Ok(items)
    }

    /// Returns whether any item is in `state`.
    pub fn has_items(&self, state: State) -> Result<bool> {
        let mut cursor = 0;
        let space = 0;
        Ok(!self.next_batch(state, &mut cursor, space)?.is_empty())
    }

    /// Calls `visit` with all items in `state`, one batch at a time.
    pub fn for_each_batch(
        &self,
        state: State,
        mut visit: impl FnMut(&[Item]) -> Result<()>,
    ) -> Result<()> {
        let mut cursor = 0;
        loop {
            let items = self.next_batch(state, &mut cursor, u64::MAX)?;
            if items.is_empty() {
                return Ok(());
            }
            visit(&items)?;
        }
    }

    /// Stores the state of an item, and the names of its copy.
    pub fn update(&self, item: &Item, state: State) -> Result<()> {
        let sql = "UPDATE links SET state = ?, copy_name = ? WHERE id = ?";
        for link in &item.links {
            self.execute(sql, params![state as u8, link.copy_name.as_bytes(), link.id])?;
        }
        Ok(())
    }

    /// Removes an item from the ledger.
    pub fn forget(&self, item: &Item) -> Result<()> {
        for link in &item.links {
            self.execute("DELETE FROM links WHERE id = ?", [link.id])?;
        }
        Ok(())
    }

    /// Removes all items in `state` from the ledger.
    pub fn forget_all(&self, state: State) -> Result<()> {
        self.execute("DELETE FROM links WHERE state = ?", [state as u8])
    }
}
