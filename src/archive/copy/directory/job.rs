//! The options and the result of a copy, and the plan that its phases share.
//!
//! The plan is a set of tables in a temporary database, so that its size is not limited by memory.
//! The module `plan` fills them with one [`Step`] for each name to create or update, and `write`
//! executes the steps.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use cairnfs_base::types::{FileKind, cid, hex};
use rusqlite::{Connection, Row, params};
use serde::{Deserialize, Serialize};

use super::graft::Grafter;
use super::selection::Selection;
use crate::backup::error::{BackupError, Result};
use crate::backup::index::temporary_database;
use crate::backup::manifest::Problems;
use crate::copy::node::Node;
use crate::copy::rules::NewerNames;
use crate::copy::source::Source;

/// The tables of a plan.
///
/// - `steps` has one row per name to create, each directory before its entries. A step's `kind` is
///   set to NULL when it is cancelled.
/// - `wants` has the file ranges that are still to be written from the parts of a source.
/// - `links` has the first name of each hard-linked inode.
/// - `newer` has the names that the source proves absent, and `removals` those to delete, each
///   directory before its entries.
/// - `sidecars` has the sidecars that change, each with the path of its database. `databases` has
///   those of the databases that were written, with the step if it still has to replace a file.
/// - `started` has the steps whose temporary file has been opened, and `abandoned` the paths that
///   could not be restored.
const SCHEMA: &str = "
    CREATE TABLE steps (id INTEGER PRIMARY KEY, kind INTEGER, path BLOB, node BLOB, origin BLOB,
                        link_source BLOB, existing INTEGER, has_flags INTEGER, priority INTEGER,
                        resumed INTEGER DEFAULT 0);
    CREATE TABLE wants (cid BLOB, step INTEGER, offset INTEGER, len INTEGER,
                        PRIMARY KEY (cid, step, offset)) WITHOUT ROWID;
    CREATE INDEX wants_by_step ON wants (step, offset);
    CREATE TABLE links (link TEXT PRIMARY KEY, path BLOB) WITHOUT ROWID;
    CREATE TABLE newer (path BLOB, is_directory INTEGER, blocks_step INTEGER);
    CREATE TABLE removals (id INTEGER PRIMARY KEY, path BLOB UNIQUE, is_directory INTEGER,
                           is_top INTEGER, blocks_step INTEGER);
    CREATE TABLE sidecars (path BLOB PRIMARY KEY, database BLOB, step INTEGER) WITHOUT ROWID;
    CREATE INDEX sidecars_by_database ON sidecars (database);
    CREATE TABLE databases (path BLOB PRIMARY KEY, waiting_step INTEGER) WITHOUT ROWID;
    CREATE TABLE started (step INTEGER PRIMARY KEY, inode INTEGER);
    CREATE TABLE abandoned (path BLOB PRIMARY KEY);";

/// The start of the names that a copy gives to its own unfinished files.
pub(super) const TEMPORARY_PREFIX: &str = ".cairn-restore-";

/// Creates the empty tables of a plan.
pub(super) fn open_plan() -> Result<Connection> {
    temporary_database(SCHEMA)
}

/// The action for a name that exists in the destination with other content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnConflict {
    /// Stop before anything is written.
    Fail,
    /// Keep the existing file.
    Skip,
    /// Replace the existing file. A directory is replaced only if newer names are deleted.
    Overwrite,
    /// Keep the existing file, and restore beside it as `NAME.restored`.
    Rename,
}

/// The settings of a copy. Paths in the source are relative to its top directory.
#[derive(Debug, Clone)]
pub struct Options {
    pub destination: PathBuf,
    pub selection: Selection,
    /// Restore the files at or below these paths first.
    pub priority: Vec<Vec<u8>>,
    pub on_conflict: OnConflict,
    pub newer: NewerNames,
    /// Why the source does not prove that a name was absent, so that none may be deleted.
    pub deletion_obstacle: Option<String>,
    /// Directories that must not be deleted although they are newer, by their canonical paths.
    pub precious: Vec<PathBuf>,
    /// Restore owners, modes, extended attributes and special files.
    pub attributes: bool,
    /// Root gives an empty destination the source's owner and mode even if it is another user's.
    pub takes_over_top: bool,
}

impl Options {
    pub fn new(destination: PathBuf) -> Self {
        Self {
            destination,
            selection: Selection::default(),
            priority: Vec::new(),
            on_conflict: OnConflict::Fail,
            newer: NewerNames::Undecided,
            deletion_obstacle: None,
            precious: Vec::new(),
            attributes: true,
            takes_over_top: false,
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
    pub source: &'j dyn Source,
    /// The tables of the plan.
    pub db: &'j Connection,
    pub options: &'j Options,
    pub grafter: Option<&'j dyn Grafter>,
    /// The destination is new or empty, or was so when an interrupted restore began.
    pub is_fresh: bool,
}

/// The result of a restore.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Restored {
    /// The ID of the backup.
    pub id: String,
    /// Number of names created, other than directories.
    pub files: u64,
    /// Total size of the files created.
    pub bytes: u64,
    /// Number of names that were already right.
    pub unchanged: u64,
    /// Number of conflicting names that were restored under another name.
    pub renamed: u64,
    /// Number of newer names that were deleted. A directory counts once.
    #[serde(default)]
    pub removed: u64,
    /// Number of newer names that were kept beside replaced files. A directory counts once.
    #[serde(default)]
    pub kept: u64,
    /// Number of ignored names in a mount that were left as they are. A directory counts once.
    #[serde(default)]
    pub ignored: u64,
    /// Number of the `files` that a mount ignores, and so does not protect.
    #[serde(default)]
    pub unprotected: u64,
    /// The restore point that has the state before files in a mount were replaced or deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo: Option<String>,
    /// The path at or below which all those changes are.
    #[serde(skip)]
    pub undo_path: PathBuf,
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

/// Returns the note that a restore has created `count` files that are ignored, if it has.
pub fn unprotected_note(count: u64) -> Option<String> {
    let files = cairnfs_base::types::counted(count, "restored file is", "restored files are");
    (count > 0).then(|| format!("{files} ignored, and so not protected; see `cairn ignore ls`"))
}

/// The work of one step.
#[derive(Debug, Clone, Copy)]
pub(super) enum StepKind {
    /// Create a directory unless it exists, and set its attributes at the end.
    Directory,
    /// Write a file's content.
    File,
    /// Have a mounted volume create a file directly from its blocks, to keep its CID.
    Graft,
    /// Create a name that has no content to write: a link, an empty file or a special file.
    Name,
    /// Set the attributes of a name that is already right.
    Attributes,
    /// Remove from an existing directory the permissions that the saved one did not grant.
    Narrow,
}

impl StepKind {
    /// Returns the SQL condition that selects the steps of this kind. `order` is `ASC` or `DESC`.
    pub fn in_order(self, order: &str) -> String {
        format!("kind = {} ORDER BY id {order}", self as u8)
    }
}

/// The state of an entry's path in the destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PathState {
    Nothing,
    /// A directory for a directory, or the same content for anything else.
    Same,
    /// The same content, but it is written again. The file is to get another owner or special
    /// rights, and its present owner could change it after the comparison.
    Untrusted,
    OtherFile,
    OtherDirectory,
}

impl PathState {
    /// Returns whether the path holds something other than the entry.
    pub fn is_conflict(self) -> bool {
        matches!(self, Self::OtherFile | Self::OtherDirectory)
    }

    /// Returns the SQL condition that selects the steps that replace a file.
    pub fn replaced_files() -> String {
        let states = [Self::Untrusted, Self::OtherFile].map(|state| state as u8);
        format!("kind IS NOT NULL AND existing IN ({}, {})", states[0], states[1])
    }
}

/// The plan for one name in the destination, stored as a row of the table `steps`.
pub(super) struct Step {
    pub id: i64,
    /// The path in the destination.
    pub path: Vec<u8>,
    pub node: Node,
    /// For a hard link, the path of the inode's first name.
    pub link_source: Option<Vec<u8>>,
    /// An existing file may be replaced.
    pub replace: bool,
    /// A newer directory has the name, and is deleted first.
    pub is_blocked: bool,
    /// An earlier run left a temporary file, which is continued.
    pub resumed: bool,
}

/// Encodes a node for a table. Its origin is not included.
pub(super) fn encode_node(node: &Node) -> Result<Vec<u8>> {
    postcard::to_stdvec(node).map_err(|error| BackupError::Failed(error.to_string()))
}

pub(super) fn decode_node(bytes: &[u8], origin: Option<Vec<u8>>) -> Result<Node> {
    let node =
        postcard::from_bytes(bytes).map_err(|error| BackupError::Failed(error.to_string()))?;
    Ok(Node { origin: origin.map(|json| serde_json::from_slice(&json)).transpose()?, ..node })
}

pub(super) fn encode_origin(node: &Node) -> Result<Option<Vec<u8>>> {
    Ok(node.origin.as_ref().map(serde_json::to_vec).transpose()?)
}

impl Step {
    /// Appends a step to the plan, and returns its ID.
    pub fn add(
        db: &Connection,
        kind: StepKind,
        path: &[u8],
        node: &Node,
        existing: PathState,
        has_priority: bool,
    ) -> Result<i64> {
        let sql = "INSERT INTO steps (kind, path, node, origin, existing, has_flags, priority)
                   VALUES (?, ?, ?, ?, ?, ?, ?)";
        Ok(db.prepare_cached(sql)?.insert(params![
            kind as u8,
            path,
            encode_node(node)?,
            encode_origin(node)?,
            existing as u8,
            !node.flags().is_empty(),
            has_priority
        ])?)
    }

    /// Cancels the step `id`, which is not that of a directory.
    pub fn cancel(db: &Connection, id: i64) -> Result<()> {
        db.execute("INSERT OR IGNORE INTO abandoned SELECT path FROM steps WHERE id = ?", [id])?;
        db.execute("DELETE FROM wants WHERE step = ?", [id])?;
        db.execute("UPDATE steps SET kind = NULL WHERE id = ?", [id])?;
        Ok(())
    }

    fn from_row(row: &Row<'_>) -> Result<Self> {
        let existing: u8 = row.get("existing")?;
        Ok(Self {
            id: row.get("id")?,
            path: row.get("path")?,
            node: decode_node(&row.get::<_, Vec<u8>>("node")?, row.get("origin")?)?,
            link_source: row.get("link_source")?,
            replace: [PathState::OtherFile as u8, PathState::Untrusted as u8].contains(&existing),
            is_blocked: existing == PathState::OtherDirectory as u8,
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
pub(super) fn temporary_path(final_path: &Path, node: &Node) -> PathBuf {
    let name = final_path.file_name().unwrap_or_default().as_bytes();
    let root = node.data().map(|content| cid::text(&content.root)).unwrap_or_default();
    let hash = cid::sha256(&[name, b"/", root.as_bytes()].concat());
    final_path.with_file_name(format!("{TEMPORARY_PREFIX}{}", hex(&hash[..12])))
}

/// Returns the mode to create a node with. A node with a saved mode stays private until that mode
/// is set, and any other node follows the umask.
pub(super) fn initial_mode(node: &Node) -> u32 {
    const OWNER_BITS: u32 = 0o700;
    let default_mode = if node.kind == FileKind::Directory { 0o777 } else { 0o666 };
    if node.mode.is_some() { default_mode & OWNER_BITS } else { default_mode }
}
