//! The options and the result of a restore, and the plan that its two phases share.
//!
//! The plan is a set of tables in the temporary database, so that its size is not limited by
//! memory. The module `plan` fills them with one [`Step`] for each name to create or update, and
//! `write` executes the steps.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use cairnfs_base::types::{cid, hex};
use rusqlite::{Connection, Row};
use serde::{Deserialize, Serialize};

use super::graft::Grafter;
use crate::backup::error::Result;
use crate::backup::manifest::{Entry, Problems};

/// `steps` has one row per name to create, each directory before its entries. `wants` has the file
/// ranges that are still to be written. `links` has the first name of each hard-linked inode, and
/// `grafts` the files that a mounted volume creates directly from blocks, to keep their CIDs. A
/// step's `kind` is set to NULL when the step is cancelled.
pub(super) const SCHEMA: &str = "
    CREATE TABLE steps (id INTEGER PRIMARY KEY, kind INTEGER, path BLOB, entry BLOB, origin BLOB,
                        replace INTEGER, resumed INTEGER);
    CREATE TABLE wants (cid BLOB, step INTEGER, offset INTEGER, len INTEGER, priority INTEGER,
                        PRIMARY KEY (cid, step, offset)) WITHOUT ROWID;
    CREATE INDEX wants_by_step ON wants (step);
    CREATE TABLE grafts (step INTEGER PRIMARY KEY, priority INTEGER);
    CREATE TABLE links (link TEXT PRIMARY KEY, path BLOB) WITHOUT ROWID;";

/// The action for a name that exists in the destination with other content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnConflict {
    /// Stop before anything is written.
    Fail,
    /// Keep the existing file.
    Skip,
    /// Replace the existing file. A directory is never replaced.
    Overwrite,
    /// Keep the existing file, and restore beside it as `NAME.restored`.
    Rename,
}

/// The settings of a restore. Paths in the backup are relative to its top directory.
#[derive(Debug, Clone)]
pub struct Options {
    pub destination: PathBuf,
    /// Restore only these paths and everything below them; everything if empty.
    pub include: Vec<Vec<u8>>,
    /// Restore the files at or below these paths first.
    pub priority: Vec<Vec<u8>>,
    pub on_conflict: OnConflict,
    /// Restore owners, modes, extended attributes and special files.
    pub attributes: bool,
    /// The destination is in a Cairn mount, so policies apply.
    pub into_mount: bool,
}

impl Options {
    pub fn new(destination: PathBuf) -> Self {
        Self {
            destination,
            include: Vec::new(),
            priority: Vec::new(),
            on_conflict: OnConflict::Fail,
            attributes: true,
            into_mount: false,
        }
    }

    /// Joins a relative path to the destination, to show it to the user. The restore itself opens
    /// files through a `Destination`, which follows no symbolic link below its top.
    pub(super) fn path_of(&self, path: &[u8]) -> PathBuf {
        if path.is_empty() {
            return self.destination.clone();
        }
        self.destination.join(OsStr::from_bytes(path))
    }
}

/// The inputs that planning and writing have in common.
#[derive(Clone, Copy)]
pub(super) struct Job<'j> {
    pub options: &'j Options,
    pub grafter: Option<&'j dyn Grafter>,
    /// The destination is new or empty, or was so when an interrupted restore began.
    pub is_fresh: bool,
}

/// The result of a restore.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Restored {
    pub id: String,
    /// Number of names created, other than directories.
    pub files: u64,
    /// Total size of the files created.
    pub bytes: u64,
    /// Number of names that were already right.
    pub unchanged: u64,
    /// Number of conflicting names that were restored under another name.
    pub renamed: u64,
    /// Conflicting names that were left as they are.
    pub skipped: Problems,
    /// Paths that the target cannot supply.
    pub damaged: Problems,
    pub damaged_parts: Problems,
    /// Paths that could not be created in the destination.
    pub failed: Problems,
    /// Attributes that could not be set, and other differences from the saved tree.
    pub warnings: Problems,
    /// Number of the `warnings` that are about an attribute, a policy or a quota that was refused.
    #[serde(default)]
    pub unset_attributes: u64,
    /// Number of policies and quotas that a destination outside a mount cannot take.
    pub unapplied_rules: u64,
    /// The directories in a mount that have a quota, with its limits. The caller sets them.
    #[serde(skip)]
    pub quotas: Vec<(PathBuf, String)>,
}

impl Restored {
    /// Records that the destination has refused an attribute of `path`.
    pub fn add_unset_attribute(&mut self, path: &[u8], reason: impl std::fmt::Display) {
        self.warnings.add(path, reason);
        self.unset_attributes += 1;
    }
}

/// The work of one step.
#[derive(Debug, Clone, Copy)]
pub(super) enum StepKind {
    /// Create a directory unless it exists, and set its attributes at the end.
    Directory,
    /// Write a file's content.
    File,
    /// Create a name that has no content to write: a link, an empty file or a special file.
    Name,
    /// Set the attributes of a name that is already right.
    Attributes,
    /// Remove from an existing directory the permissions that the saved one did not grant.
    Narrow,
}

/// The plan for one name in the destination, stored as a row of the table `steps`.
pub(super) struct Step {
    pub id: i64,
    /// The path in the destination.
    pub path: Vec<u8>,
    pub entry: Entry,
    /// For a hard link, the path of the inode's first name. It is stored in the column `origin`.
    pub link_source: Option<Vec<u8>>,
    /// An existing name may be replaced.
    pub replace: bool,
    /// An earlier run left a temporary file, which is continued.
    pub resumed: bool,
}

impl Step {
    fn from_row(row: &Row<'_>) -> Result<Self> {
        Ok(Self {
            id: row.get("id")?,
            path: row.get("path")?,
            entry: serde_json::from_slice(&row.get::<_, Vec<u8>>("entry")?)?,
            link_source: row.get("origin")?,
            replace: row.get("replace")?,
            resumed: row.get("resumed")?,
        })
    }

    pub fn load(db: &Connection, id: i64) -> Result<Self> {
        let mut select = db.prepare_cached("SELECT * FROM steps WHERE id = ?")?;
        select.query_row([id], |row| Ok(Self::from_row(row)))?
    }

    /// Visits the steps that an SQL condition selects, in the order that it gives.
    pub fn each(
        db: &Connection,
        condition: &str,
        visit: &mut dyn FnMut(Self) -> Result<()>,
    ) -> Result<()> {
        let mut select = db.prepare(&format!("SELECT * FROM steps WHERE {condition}"))?;
        let mut rows = select.query([])?;
        while let Some(row) = rows.next()? {
            visit(Self::from_row(row)?)?;
        }
        Ok(())
    }
}

/// Returns the path under which a file is written until it is complete. The name depends on the
/// file's CID, so only a restore of the same bytes resumes the file of an interrupted run.
pub(super) fn temporary_path(final_path: &Path, entry: &Entry) -> PathBuf {
    let name = final_path.file_name().unwrap_or_default().as_bytes();
    let content_cid = entry.cid.as_deref().unwrap_or_default().as_bytes();
    let hash = cid::sha256(&[name, b"/", content_cid].concat());
    final_path.with_file_name(format!(".cairn-restore-{}", hex(&hash[..12])))
}
