//! The metadata rows of an archive that is being imported.
//!
//! An archive may carry Parquet tables with the attributes that `UnixFS` cannot express.
//! [`MetadataDb`] loads them into a temporary `SQLite` file, so memory does not grow with the
//! number of files. A [`Lookup`] then matches the rows with the tree while that is walked.

use std::path::Path;

use cairnfs_base::types::{ByteSize, Cid, FileKind, Ino, Name, Timestamp, grouped};
use cairnfs_metadata::checkpoint::{Table, read_table_in_batches};
use cairnfs_metadata::{Change, InodeRecord};
use rusqlite::{Connection, OptionalExtension, Statement, params};
use serde::{Deserialize, Serialize};

use super::error::ArchiveError;
use super::limits::{Allowance, DagStats};
use super::node::ImportNode;
use super::parquet_limits::{rows_per_batch, too_large};

/// The tables that an archive carries.
pub(super) const TABLES: [Table; 3] = [Table::Inodes, Table::Dentries, Table::Xattrs];
/// Prefix of virtual attributes, which are computed and never stored.
const VIRTUAL_XATTR_PREFIX: &[u8] = b"user.cairn.";
/// Maximum total size of one inode's extended attributes.
pub(super) const MAX_INODE_XATTRS: u64 = 16 << 20;
/// The memory of an extended attribute besides its bytes: one vector each for name and value.
pub(super) const XATTR_OVERHEAD_BYTES: usize = size_of::<[Vec<u8>; 2]>();
/// Limit on all extended attributes: this base, plus one maximum-size value per stored link.
const BASE_XATTRS: u64 = 1 << 30;
const XATTRS_PER_LINK: u64 = 64 << 10;

/// The column `names.taken` is set once the walk has found that name in the tree. The table
/// `created` has the node that the walk made for each inode, to which further hard links refer.
///
/// The file is discarded after the import, so nothing is journaled, synced or committed.
const SCHEMA: &str = "
    PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA cache_size = -16384; BEGIN;
    CREATE TABLE inodes (ino INTEGER PRIMARY KEY, attributes BLOB);
    CREATE TABLE names (parent, name, ino, taken, PRIMARY KEY (parent, name)) WITHOUT ROWID;
    CREATE TABLE xattrs (ino, name, value);
    CREATE INDEX xattrs_by_inode ON xattrs (ino);
    CREATE TABLE created (ino INTEGER PRIMARY KEY, node, cid);";

pub(super) fn file_name(table: Table) -> String {
    format!("{}.parquet", table.name())
}

fn unusable(text: &str) -> ArchiveError {
    ArchiveError::Unusable(format!("its metadata: {text}"))
}

/// Wraps a failure of the temporary database, or of encoding or decoding its values, as `Io`.
fn spool_error(error: impl std::fmt::Display) -> ArchiveError {
    std::io::Error::other(format!("cannot spool the archive's metadata: {error}")).into()
}

/// Reinterprets an inode number as signed, because `SQLite` has no unsigned integers.
fn sql_key(ino: Ino) -> i64 {
    ino.0.cast_signed()
}

fn ino_from_key(key: i64) -> Ino {
    Ino(key.cast_unsigned())
}

/// The fields of an inode's row that an import uses.
#[derive(Serialize, Deserialize)]
struct Attributes {
    kind: FileKind,
    mode: u32,
    uid: u32,
    gid: u32,
    rdev: u32,
    /// Access, modification, change and birth times, in that order.
    times: [Timestamp; 4],
    size: u64,
    is_hard_linked: bool,
    /// The CID of the inode's content, in binary form.
    content: Option<Vec<u8>>,
}

impl Attributes {
    /// Takes the attributes from an inode's row, and checks its timestamps.
    fn from_row(row: &InodeRecord) -> Result<Self, ArchiveError> {
        let times = [row.atime, row.mtime, row.ctime, row.btime];
        if times.iter().any(|time| time.nanoseconds >= 1_000_000_000) {
            return Err(unusable("a timestamp's nanoseconds are out of range"));
        }
        let InodeRecord { kind, mode, uid, gid, rdev, size, .. } = *row;
        let content = row.content.map(|id| id.to_bytes());
        let is_hard_linked = kind != FileKind::Directory && row.nlink > 1;
        Ok(Self { kind, mode: mode & 0o7777, uid, gid, rdev, times, size, is_hard_linked, content })
    }
}

/// The inodes, directory entries and extended attributes of an archive's metadata tables.
pub(super) struct MetadataDb {
    db: Connection,
    /// The root inode of the exported subtree.
    pub top: Ino,
}

impl MetadataDb {
    /// Loads the Parquet files in `dir` into a new database in the same directory.
    pub fn read(
        dir: &Path,
        dag_stats: &DagStats,
        allowance: &Allowance,
    ) -> Result<Self, ArchiveError> {
        let db = Connection::open(dir.join("rows.sqlite")).map_err(spool_error)?;
        db.execute_batch(SCHEMA).map_err(spool_error)?;
        let top = load_tables(&db, dir, dag_stats, allowance)?;
        Ok(Self { db, top })
    }

    /// Starts a traversal, clearing the matched names and created nodes of any earlier one.
    pub fn lookup(&self) -> Result<Lookup<'_>, ArchiveError> {
        let reset = "DELETE FROM created; UPDATE names SET taken = 0 WHERE taken";
        self.db.execute_batch(reset).map_err(spool_error)?;
        let prepare = |sql| self.db.prepare(sql).map_err(spool_error);
        Ok(Lookup {
            match_entry: prepare(
                "UPDATE names SET taken = 1 WHERE parent = ?1 AND name = ?2 RETURNING ino",
            )?,
            next_unmatched: prepare(
                "SELECT name, ino FROM names WHERE parent = ?1 AND name > ?2 AND NOT taken
                 ORDER BY name LIMIT 1",
            )?,
            inode: prepare("SELECT attributes FROM inodes WHERE ino = ?1")?,
            xattrs: prepare("SELECT name, value FROM xattrs WHERE ino = ?1 ORDER BY rowid")?,
            select_created: prepare("SELECT node, cid FROM created WHERE ino = ?1")?,
            insert_created: prepare("INSERT OR REPLACE INTO created VALUES (?1, ?2, ?3)")?,
        })
    }
}

/// Loads the tables into `db` and returns the root inode.
fn load_tables(
    db: &Connection,
    dir: &Path,
    dag_stats: &DagStats,
    allowance: &Allowance,
) -> Result<Ino, ArchiveError> {
    let prepare = |sql| db.prepare(sql).map_err(spool_error);
    let mut inodes = prepare("INSERT OR IGNORE INTO inodes VALUES (?1, ?2)")?;
    let mut names = prepare("INSERT OR REPLACE INTO names VALUES (?1, ?2, ?3, 0)")?;
    let mut xattrs = prepare("INSERT INTO xattrs VALUES (?1, ?2, ?3)")?;
    let max_rows = dag_stats.max_entries();
    let max_xattrs = BASE_XATTRS + XATTRS_PER_LINK * dag_stats.links;

    let mut top = None;
    let mut xattr_bytes = 0;
    for table in TABLES {
        let path = dir.join(file_name(table));
        let batch_rows = rows_per_batch(&path, max_rows)?;
        for (row_count, change) in (0..).zip(read_table_in_batches(&path, table, batch_rows)?) {
            allowance.proceed()?;
            // The pages may hold more rows than the footer declares.
            if row_count >= max_rows {
                return Err(too_large(&format!("a table of more than {} rows", grouped(max_rows))));
            }

            match change? {
                Change::Inode(ino, Some(row)) => {
                    let attributes = Attributes::from_row(&row)?;
                    // The root of the exported subtree is its own parent.
                    if row.parent == ino && top.replace(ino).is_some() {
                        return Err(unusable("more than one root inode"));
                    }

                    let attributes = postcard::to_stdvec(&attributes).map_err(spool_error)?;
                    let inserted_rows =
                        inodes.execute(params![sql_key(ino), attributes]).map_err(spool_error)?;
                    if inserted_rows == 0 {
                        return Err(unusable("an inode occurs twice"));
                    }
                }
                Change::Dentry(parent, name, Some(dentry)) => {
                    let row = params![sql_key(parent), name.as_bytes(), sql_key(dentry.ino)];
                    names.execute(row).map_err(spool_error)?;
                }
                Change::Xattr(ino, name, Some(value))
                    if !name.starts_with(VIRTUAL_XATTR_PREFIX) =>
                {
                    xattr_bytes += (name.len() + value.len()) as u64;
                    if xattr_bytes > max_xattrs {
                        return Err(too_large(&format!("over {} of xattrs", ByteSize(max_xattrs))));
                    }
                    xattrs.execute(params![sql_key(ino), name, value]).map_err(spool_error)?;
                }
                // Deletions, virtual attributes and other kinds of rows mean nothing to an import.
                _ => {}
            }
        }
    }
    top.ok_or_else(|| unusable("no root inode"))
}

/// The node that the import created for an inode.
pub(super) struct CreatedNode {
    pub node: u64,
    /// The CID it was created from, or `None` for a directory or special file.
    pub cid: Option<Cid>,
}

/// The queries for one walk of the tree. It tracks which directory entries of the metadata the walk
/// has found in the tree, and which inodes it has created.
pub(super) struct Lookup<'t> {
    match_entry: Statement<'t>,
    next_unmatched: Statement<'t>,
    inode: Statement<'t>,
    xattrs: Statement<'t>,
    select_created: Statement<'t>,
    insert_created: Statement<'t>,
}

impl Lookup<'_> {
    /// Returns the inode of a directory entry, and marks the entry as present in the tree.
    pub fn match_entry(
        &mut self,
        directory: Ino,
        name: &Name,
    ) -> Result<Option<Ino>, ArchiveError> {
        let query_result = self
            .match_entry
            .query_row(params![sql_key(directory), name.as_bytes()], |row| row.get(0));
        Ok(query_result.optional().map_err(spool_error)?.map(ino_from_key))
    }

    /// Returns the first entry after `after` that was not found in the tree.
    pub fn next_unmatched(
        &mut self,
        directory: Ino,
        after: Option<&Name>,
    ) -> Result<Option<(Name, Ino)>, ArchiveError> {
        let cursor = params![sql_key(directory), after.map_or(&[][..], Name::as_bytes)];
        let query_result =
            self.next_unmatched.query_row(cursor, |row| Ok((row.get(0)?, row.get(1)?)));
        let Some((name, ino)): Option<(Vec<u8>, i64)> =
            query_result.optional().map_err(spool_error)?
        else {
            return Ok(None);
        };
        Ok(Some((Name::new(name).map_err(spool_error)?, ino_from_key(ino))))
    }

    /// Returns the node that this walk has created for `ino`, if any.
    pub fn created_node(&mut self, ino: Ino) -> Result<Option<CreatedNode>, ArchiveError> {
        let query_result =
            self.select_created.query_row([sql_key(ino)], |row| Ok((row.get(0)?, row.get(1)?)));
        let Some((node, cid)): Option<(i64, Option<Vec<u8>>)> =
            query_result.optional().map_err(spool_error)?
        else {
            return Ok(None);
        };
        let cid = cid.map(Cid::try_from).transpose().map_err(spool_error)?;
        Ok(Some(CreatedNode { node: node.cast_unsigned(), cid }))
    }

    /// Records the node that was created for `ino`, so that later hard links can refer to it.
    pub fn set_created_node(
        &mut self,
        ino: Ino,
        created: &CreatedNode,
    ) -> Result<(), ArchiveError> {
        let row =
            params![sql_key(ino), created.node.cast_signed(), created.cid.map(|id| id.to_bytes())];
        self.insert_created.execute(row).map(drop).map_err(spool_error)
    }

    fn attributes(&mut self, ino: Ino) -> Result<Option<Attributes>, ArchiveError> {
        let query_result = self.inode.query_row([sql_key(ino)], |row| row.get::<_, Vec<u8>>(0));
        let Some(bytes) = query_result.optional().map_err(spool_error)? else { return Ok(None) };
        postcard::from_bytes(&bytes).map(Some).map_err(spool_error)
    }

    /// Returns the size of `ino` if it is a regular file whose content is not the DAG under `id`.
    pub fn size_of_other_content(
        &mut self,
        ino: Ino,
        id: &Cid,
    ) -> Result<Option<u64>, ArchiveError> {
        let Some(row) = self.attributes(ino)? else { return Ok(None) };
        let has_other_content = row.content.is_some_and(|content| content != id.to_bytes());
        Ok((row.kind == FileKind::File && has_other_content).then_some(row.size))
    }

    /// Copies the attributes of `ino` to `node`. Returns false if the row is missing or has a
    /// different file type.
    pub fn copy_attributes(
        &mut self,
        ino: Ino,
        node: &mut ImportNode,
    ) -> Result<bool, ArchiveError> {
        let Some(row) = self.attributes(ino)?.filter(|row| row.kind == node.kind) else {
            return Ok(false);
        };
        let [atime, mtime, ctime, btime] = row.times;
        node.mode = Some(row.mode);
        node.uid = Some(row.uid);
        node.gid = Some(row.gid);
        node.atime = Some(atime);
        node.mtime = Some(mtime);
        node.ctime = Some(ctime);
        node.btime = Some(btime);
        node.is_hard_linked = row.is_hard_linked;

        let xattrs = self.xattrs.query_map([sql_key(ino)], |row| Ok((row.get(0)?, row.get(1)?)));
        let mut bytes = 0;
        for xattr in xattrs.map_err(spool_error)? {
            let (name, value): (Vec<u8>, Vec<u8>) = xattr.map_err(spool_error)?;
            bytes += (XATTR_OVERHEAD_BYTES + name.len() + value.len()) as u64;
            if bytes > MAX_INODE_XATTRS {
                let xattr_limit = ByteSize(MAX_INODE_XATTRS);
                return Err(too_large(&format!("over {xattr_limit} of xattrs on one file")));
            }
            node.xattrs.push((name, value));
        }

        Ok(true)
    }

    /// Returns the node for `ino` if it is a FIFO, socket or device, which `UnixFS` cannot express.
    pub fn special_node(&mut self, ino: Ino) -> Result<Option<ImportNode>, ArchiveError> {
        let Some(row) = self.attributes(ino)? else { return Ok(None) };
        let is_special = matches!(
            row.kind,
            FileKind::Fifo | FileKind::Socket | FileKind::CharDevice | FileKind::BlockDevice
        );
        if !is_special {
            return Ok(None);
        }

        let mut node = ImportNode { rdev: row.rdev, ..ImportNode::of(row.kind) };
        let has_attributes = self.copy_attributes(ino, &mut node)?;
        Ok(has_attributes.then_some(node))
    }
}
