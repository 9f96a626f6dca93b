//! The drill, which shows that a backup can be restored, without the space that a restore needs.
//!
//! It reads the backup through the interface that a restore uses, and in the same order: first the
//! tree, and then each part that has a needed leaf, once. Every block is checked against its CID
//! and its place in a file, and is then discarded instead of written.

use std::path::Path;

use cairnfs_base::types::{Block, Cid, cid};
use rusqlite::{Connection, OptionalExtension, params};

use crate::backup::Progress;
use crate::backup::browse::tree::{BackupTree, TargetReader};
use crate::backup::error::{BackupError, Result, catch_damage};
use crate::backup::index::temporary_database_in;
use crate::backup::manifest::Manifest;
use crate::backup::reader::missing;
use crate::backup::repository::Repository;
use crate::copy::directory::Restored;
use crate::copy::node::Content;
use crate::copy::source::{Parts, Piece, Source, Step, leaf_content};

/// `leaves` has each leaf that is needed and has not been read, with the length that it must have.
const SCHEMA: &str = "
    CREATE TABLE leaves (cid BLOB, len INTEGER, PRIMARY KEY (cid, len)) WITHOUT ROWID;";

/// The leaves that are still to be read.
struct NeededLeaves {
    db: Connection,
    /// The total length of all that were added.
    bytes: u64,
}

impl NeededLeaves {
    fn add(&mut self, id: &Cid, len: u64) -> Result<()> {
        let mut insert = self.db.prepare_cached("INSERT OR IGNORE INTO leaves VALUES (?, ?)")?;
        self.bytes += insert.execute(params![cid::bytes(id), len.cast_signed()])? as u64 * len;
        Ok(())
    }

    fn contains(&self, id: &Cid, len: u64) -> Result<bool> {
        let mut select =
            self.db.prepare_cached("SELECT 1 FROM leaves WHERE cid = ? AND len = ?")?;
        Ok(select.exists(params![cid::bytes(id), len.cast_signed()])?)
    }

    /// Takes a block that was read off the list. Returns its length, or 0 if it was not needed.
    fn deliver(&self, block: &Block) -> Result<u64> {
        let Ok(data) = catch_damage(leaf_content(block))? else { return Ok(0) };
        let mut delete = self.db.prepare_cached("DELETE FROM leaves WHERE cid = ? AND len = ?")?;
        let deleted = delete.execute(params![cid::bytes(&block.cid), data.len() as u32])?;
        Ok((deleted * data.len()) as u64)
    }

    /// Reads every part that has a needed leaf. Returns whether all leaves were delivered.
    fn read_all(&self, parts: &dyn Parts, progress: Progress<'_>) -> Result<bool> {
        let mut read_bytes = 0;
        let mut after = Vec::new();
        let sql = "SELECT cid FROM leaves WHERE cid > ? ORDER BY cid LIMIT 1";
        while let Some(key) =
            self.db.query_row(sql, [&after], |row| row.get::<_, Vec<u8>>(0)).optional()?
        {
            let id = Cid::try_from(key.as_slice()).map_err(std::io::Error::other)?;
            let read = parts.read_around(&id, &mut |block| {
                read_bytes += self.deliver(block)?;
                progress("bytes checked", read_bytes, Some(self.bytes))
            });
            // A leaf that is lost stays on the list.
            drop(catch_damage(read)?);
            after = key;
        }
        Ok(!self.db.prepare("SELECT 1 FROM leaves")?.exists([])?)
    }
}

/// Walks `source`, and passes each leaf of each file to `check` with its length. The result counts
/// a file as damaged if that fails with `Damaged`.
fn check_files(
    source: &dyn Source,
    parts: &dyn Parts,
    check: &mut dyn FnMut(&Cid, u64) -> Result<()>,
    progress: Progress<'_>,
) -> Result<Restored> {
    let mut check_content = |content: &Content| {
        parts.pieces(content, &mut |piece| match piece {
            Piece::Leaf { cid, len, .. } => check(&cid, len),
            Piece::Loaded { .. } => Ok(()),
        })
    };

    let mut report = Restored::default();
    source.walk(&mut |step| {
        progress("files listed", report.files, None)?;
        match step {
            Step::Entry { path, node, .. } if !node.is_directory() => {
                match catch_damage(node.data().map_or(Ok(()), &mut check_content))? {
                    Ok(()) => {
                        report.files += 1;
                        report.bytes += node.size();
                    }
                    Err(reason) => report.damaged.add(&path.to_bytes(), reason),
                }
            }
            Step::Lost { path, reason } => report.damaged.add(&path.to_bytes(), reason),
            Step::Entry { .. } | Step::Filled { .. } | Step::Block(_) => {}
        }
        Ok(Some(0))
    })?;
    Ok(report)
}

/// Reads every file of a backup, and compares it with its CID. The list of the needed blocks is
/// kept in the directory `scratch`.
pub fn drill(
    target: &Repository,
    manifest: &Manifest,
    scratch: &Path,
    progress: Progress<'_>,
) -> Result<Restored, BackupError> {
    let mut needed = NeededLeaves { db: temporary_database_in(scratch, SCHEMA)?, bytes: 0 };
    let reader = TargetReader::open(target)?;
    let tree = BackupTree::new(&reader, manifest)?;
    let source = tree.subtree(b"")?;

    let mut report = check_files(&source, &reader, &mut |id, len| needed.add(id, len), progress)?;
    if !needed.read_all(&reader, progress)? {
        // A second walk finds the files of the leaves that are left.
        let mut require_delivered =
            |id: &Cid, len| if needed.contains(id, len)? { Err(missing(id)) } else { Ok(()) };
        report = check_files(&source, &reader, &mut require_delivered, progress)?;
    }
    Ok(Restored { id: manifest.id.clone(), damaged_parts: reader.damaged_parts(), ..report })
}
