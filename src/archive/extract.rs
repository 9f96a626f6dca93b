//! Writes the tree of an archive to a plain directory, without a volume.
//!
//! A file is written under a temporary name and renamed when it is complete. Directories get their
//! attributes last, because a mode may forbid creating the entries below.
//!
//! A *node* is a file, directory or special file of the archive. A hard-linked node has several
//! names.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, BufWriter, ErrorKind, Write};
use std::ops::ControlFlow;
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use cairnfs_base::content::{ContentError, Link, Node, Run, parse_node, runs, zeros_for};
use cairnfs_base::runtime::{
    Refusal, SavedAccess, SavedAttributes, Writeback, descriptor_path, if_exists,
};
use cairnfs_base::types::{Block, Cid, FileKind, Timestamp, acl, printable_path};
use rusqlite::{Connection, OptionalExtension, params};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_OMIT};
use serde::{Deserialize, Serialize};

use super::backup::Progress;
use super::backup::error::{BackupError, Result};
use super::backup::manifest::Problems;
use super::destination::{
    Destination, Narrowing, close_written, create_empty, is_about_one_name, is_within, publish,
    remove_if_present,
};
use super::error::ArchiveError;
use super::node::ImportNode;
use super::origin::write_car_file;
use super::tree::{Step, Tree};

/// The table `names` has one path for each node that a hard link may refer to. The table
/// `directories` has the attributes that are set at the end, and `skipped` the directories whose
/// entries are left out, because other users could read them there.
const SCHEMA: &str = "
    PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA cache_size = -16384; BEGIN;
    CREATE TABLE names (node INTEGER PRIMARY KEY, path BLOB);
    CREATE TABLE directories (path BLOB, attributes BLOB);
    CREATE TABLE skipped (path BLOB PRIMARY KEY) WITHOUT ROWID;";

/// The bits of a mode that give access to the owner.
const OWNER_BITS: u32 = 0o700;

/// The settings of an extraction.
pub struct Options {
    pub destination: PathBuf,
    /// Extract only these paths and everything below them; everything if empty.
    pub paths: Vec<Vec<u8>>,
    /// Replace existing files, and set the attributes of existing directories.
    pub overwrite: bool,
}

/// The result of an extraction.
#[derive(Debug, Default, Serialize)]
pub struct Extracted {
    /// Number of names created, other than directories.
    pub files: u64,
    pub bytes: u64,
    /// Paths that the archive cannot supply.
    pub damaged: Problems,
    /// Paths that could not be created in the destination.
    pub failed: Problems,
    /// Attributes that could not be set, and other differences from the archive's tree.
    pub warnings: Problems,
    /// Number of the `warnings` that are about an attribute that was refused.
    pub unset_attributes: u64,
    /// The requested paths that are not in the archive.
    pub not_found: Vec<String>,
}

/// The attributes that an archive records for a node. `UnixFS` holds at most a mode and a
/// modification time. The rest come from the archive's metadata tables.
#[derive(Serialize, Deserialize)]
struct Attributes {
    /// The user ID and the group ID.
    owner: Option<(u32, u32)>,
    mode: Option<u32>,
    atime: Option<Timestamp>,
    mtime: Option<Timestamp>,
    /// The name and value of each extended attribute.
    xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Attributes {
    fn from_node(node: &ImportNode) -> Self {
        let ImportNode { mode, atime, mtime, .. } = *node;
        let owner = node.uid.zip(node.gid);
        Self { owner, mode, atime, mtime, xattrs: node.xattrs.clone() }
    }

    /// Sets the attributes on `file`, and returns those that the filesystem has refused.
    fn apply(self, file: impl AsFd) -> Vec<Refusal> {
        if let Self {
            owner: Some((uid, gid)),
            mode: Some(mode),
            atime: Some(atime),
            mtime: Some(mtime),
            xattrs,
        } = self
        {
            let mut refusals = SavedAttributes { uid, gid, mode, atime, mtime, xattrs }.apply(file);
            // Only root can give files away, so for other users that failure is expected.
            let is_root = rustix::process::geteuid().is_root();
            refusals.retain(|refusal| is_root || refusal.attribute != Refusal::OWNER);
            return refusals;
        }

        let result = self.set_mode_and_time(&descriptor_path(&file));
        match result {
            Ok(()) => Vec::new(),
            Err(error) => vec![Refusal { attribute: "the mode or time".into(), error }],
        }
    }

    /// Sets the attributes that `UnixFS` itself can hold.
    fn set_mode_and_time(&self, path: &Path) -> io::Result<()> {
        if let Some(mode) = self.mode
            && !fs::metadata(path)?.is_symlink()
        {
            // The owner is unknown, so a set-user-ID or set-group-ID program would run with the
            // rights of whoever extracted it.
            fs::set_permissions(path, Permissions::from_mode(mode & !acl::SETUID_AND_SETGID))?;
        }

        let Some(mtime) = self.mtime else { return Ok(()) };
        let times = Timestamps {
            last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
            last_modification: Timespec {
                tv_sec: mtime.seconds,
                tv_nsec: mtime.nanoseconds.into(),
            },
        };
        Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::empty())?)
    }
}

/// Returns the mode to create a node with. A node with a saved mode stays private until that mode
/// is set, and any other node follows the umask.
fn initial_mode(node: &ImportNode) -> u32 {
    let default_mode = if node.kind == FileKind::Directory { 0o777 } else { 0o666 };
    if node.mode.is_some() { default_mode & OWNER_BITS } else { default_mode }
}

/// Returns the permissions of a directory, if the archive records them.
fn saved_access(node: &ImportNode) -> Option<SavedAccess<'_>> {
    Some(SavedAccess { mode: node.mode?, gid: node.gid, xattrs: &node.xattrs })
}

/// Converts an archive error. Damage stays distinct, because it affects only some of the files.
fn archive_failure(error: ArchiveError) -> BackupError {
    let text = error.to_string();
    if error.is_damage() { BackupError::Damaged(text) } else { BackupError::Failed(text) }
}

/// The node that a name is created for.
struct Entry {
    node: ImportNode,
    /// The root of a DAG that is not `UnixFS`, if the node is to become a CAR file of that DAG.
    dag: Option<Cid>,
    /// The node's number, which its hard links share.
    id: u64,
}

/// Executes the steps of a [`Tree`] in the destination directory.
struct Extractor<'e, 'p> {
    tree: &'e Tree<'e>,
    options: &'e Options,
    destination: Destination,
    db: Connection,
    /// The name of the file that is being written.
    temporary_name: String,
    /// Whether the archive has each of the requested paths.
    is_found: Vec<bool>,
    /// The number of nodes so far, which is also the ID of the last one.
    node_count: u64,
    written_bytes: u64,
    report: Extracted,
    progress: Progress<'p>,
}

impl Extractor<'_, '_> {
    /// Returns whether `path` was requested, or is a directory above a requested path. Also marks
    /// the requested paths that it satisfies as found.
    fn selects(&mut self, path: &[u8], kind: FileKind) -> bool {
        let may_have_entries = kind == FileKind::Directory;
        let mut is_selected = self.options.paths.is_empty();
        // A path may also be requested as a listing prints it.
        let printed_path = if is_selected { String::new() } else { printable_path(path) };
        for (requested_path, is_found) in self.options.paths.iter().zip(&mut self.is_found) {
            for spelling in [path, printed_path.as_bytes()] {
                let is_requested = is_within(spelling, requested_path);
                let is_ancestor = may_have_entries && is_within(requested_path, spelling);
                *is_found |= is_requested;
                is_selected |= is_requested || is_ancestor;
            }
        }
        is_selected
    }

    /// Adds a failure to the report if it affects only the name at `path`. Any other error is
    /// returned, and ends the extraction.
    fn record_failure(&mut self, path: &[u8], result: Result<()>) -> Result<()> {
        match result {
            Err(BackupError::Damaged(reason)) => self.report.damaged.add(path, reason),
            Err(BackupError::Io(error)) if error.kind() == ErrorKind::AlreadyExists => {
                self.report.failed.add(path, "it exists, and only --overwrite replaces it");
            }
            Err(BackupError::Io(error)) if is_about_one_name(&error) => {
                self.report.failed.add(path, error);
            }
            Err(BackupError::Io(error)) => {
                let path = printable_path(path);
                return Err(BackupError::Failed(format!("cannot write {path}: {error}")));
            }
            other => return other,
        }

        Ok(())
    }

    /// Executes a step, and returns the number of the node that was created last.
    fn step(&mut self, step: Step) -> Result<u64> {
        match step {
            Step::Make { path, node, dag, .. } => {
                self.node_count += 1;
                let path = self.tree.file_path(&path, node.kind);
                self.create(&path, &Entry { node, dag, id: self.node_count })?;
            }
            Step::Link { path, node, original, dag, .. } => {
                self.create(&path.to_bytes(), &Entry { node: original, dag, id: node })?;
            }
            Step::Lost { path, reason } => {
                let path = path.to_bytes();
                // The lost entry may have been a directory.
                if self.selects(&path, FileKind::Directory) {
                    self.report.damaged.add(&path, reason);
                }
            }
            Step::Filled { .. } | Step::Origin { .. } => {}
        }

        Ok(self.node_count)
    }

    /// Creates a name, if it is selected.
    fn create(&mut self, path: &[u8], entry: &Entry) -> Result<()> {
        let node = &entry.node;
        let is_directory = node.kind == FileKind::Directory;
        if path.is_empty() {
            return self.create_top(node);
        }
        if !self.selects(path, node.kind) {
            return Ok(());
        }
        if self.is_in_skipped_directory(path)? {
            return if is_directory { self.skip_entries(path) } else { Ok(()) };
        }

        self.destination.create(0o777)?;
        (self.progress)("bytes extracted", self.written_bytes, None)?;
        let created = if is_directory {
            self.create_directory(path, node)
        } else {
            self.create_name(path, entry)
        };
        self.record_failure(path, created)
    }

    /// Prepares the destination itself. If it already has entries, it keeps its attributes, because
    /// it may be a home directory or `/tmp`.
    fn create_top(&mut self, node: &ImportNode) -> Result<()> {
        self.destination.create(initial_mode(node))?;
        let top = self.destination.directory(b"")?;
        let is_empty = fs::read_dir(top.itself())?.next().is_none();
        // Someone else's empty directory, such as a new disk's root, is not given away either.
        let is_own = top.itself().metadata()?.uid() == rustix::process::geteuid().as_raw();
        let may_change = is_empty && is_own;

        if let Some(saved) = saved_access(node) {
            if !may_change {
                return self.destination.refuse_if_more_open(saved);
            }
            // A filesystem that refuses this also refuses the saved mode, which reports it.
            if let Err(error) = saved.narrow(&*top) {
                tracing::debug!(%error, "cannot narrow the destination");
            }
        }
        if may_change { self.set_attributes_later(b"", node) } else { Ok(()) }
    }

    fn create_directory(&mut self, path: &[u8], node: &ImportNode) -> Result<()> {
        let final_path = self.destination.resolve(path)?;
        let existing = if_exists(final_path.symlink_metadata())?;
        if existing.as_ref().is_some_and(fs::Metadata::is_dir) {
            return self.reuse_directory(path, node);
        }

        if existing.is_some() && self.options.overwrite {
            fs::remove_file(&*final_path)?;
        }
        DirBuilder::new().mode(initial_mode(node)).create(&*final_path)?;
        self.set_attributes_later(path, node)
    }

    /// Narrows an existing directory. If it would still expose its files, they are left out.
    fn reuse_directory(&mut self, path: &[u8], node: &ImportNode) -> Result<()> {
        if let Some(saved) = saved_access(node) {
            match self.destination.narrow(path, saved)? {
                Narrowing::Done => {}
                Narrowing::StillWritable(reason) => {
                    self.report.warnings.add(path, reason);
                    self.report.unset_attributes += 1;
                }
                Narrowing::StillExposed(reason) => {
                    self.report.failed.add(path, reason);
                    return self.skip_entries(path);
                }
            }
        }
        if self.options.overwrite { self.set_attributes_later(path, node) } else { Ok(()) }
    }

    fn skip_entries(&self, directory: &[u8]) -> Result<()> {
        self.db.prepare_cached("INSERT OR IGNORE INTO skipped VALUES (?)")?.execute([directory])?;
        Ok(())
    }

    fn is_in_skipped_directory(&self, path: &[u8]) -> Result<bool> {
        let Some(slash) = path.iter().rposition(|byte| *byte == b'/') else { return Ok(false) };
        let mut select = self.db.prepare_cached("SELECT 1 FROM skipped WHERE path = ?")?;
        Ok(select.exists([&path[..slash]])?)
    }

    /// Records a directory's attributes for [`Self::finish`].
    fn set_attributes_later(&self, path: &[u8], node: &ImportNode) -> Result<()> {
        if node.mode.is_some() || node.mtime.is_some() {
            let attributes = serde_json::to_vec(&Attributes::from_node(node))?;
            let mut insert = self.db.prepare_cached("INSERT INTO directories VALUES (?, ?)")?;
            insert.execute(params![path, attributes])?;
        }
        Ok(())
    }

    /// Creates a name other than a directory.
    fn create_name(&mut self, path: &[u8], entry: &Entry) -> Result<()> {
        let Entry { node, id, .. } = entry;
        let final_path = self.destination.resolve(path)?;
        let existing = if_exists(final_path.symlink_metadata())?;
        if existing.as_ref().is_some_and(fs::Metadata::is_dir) {
            self.report.failed.add(path, "a directory has this name and is not replaced");
            return Ok(());
        }
        let exists = existing.is_some();
        if exists && !self.options.overwrite {
            return Err(io::Error::from(ErrorKind::AlreadyExists).into());
        }

        let temporary = final_path.with_file_name(&self.temporary_name);
        let created = self.create_temporary(&temporary, path, entry, exists);
        if let Err(error) = created.and_then(|()| Ok(publish(&temporary, &final_path, exists)?)) {
            remove_if_present(&temporary)?;
            return Err(error);
        }

        // Hard links come only from the metadata tables, as owners do. So only a node with an owner
        // can be the target of a later link.
        if node.uid.is_some() {
            let mut insert = self.db.prepare_cached("INSERT OR IGNORE INTO names VALUES (?, ?)")?;
            insert.execute(params![id.cast_signed(), path])?;
        }
        self.report.files += 1;
        self.report.bytes += node.content.as_ref().map_or(0, |content| content.link.size);
        Ok(())
    }

    /// Creates the entry for `path` at `temporary`. One that `replaces` another is synced first.
    fn create_temporary(
        &mut self,
        temporary: &Path,
        path: &[u8],
        entry: &Entry,
        replaces: bool,
    ) -> Result<()> {
        let Entry { node, dag, id } = entry;
        let first_name: Option<Vec<u8>> =
            (self.db.prepare_cached("SELECT path FROM names WHERE node = ?")?)
                .query_row([id.cast_signed()], |row| row.get(0))
                .optional()?;
        if let Some(first_name) = first_name {
            return Ok(fs::hard_link(&*self.destination.resolve(&first_name)?, temporary)?);
        }

        let created = if let Some(content) = &node.content {
            let file = create_file(temporary, node)?;
            match dag {
                Some(root) => self.write_dag(&file, root)?,
                None => self.write_content(&file, &content.link)?,
            }
            if replaces {
                file.sync_all()?;
            }
            close_written(file)?
        } else if node.kind == FileKind::File {
            create_file(temporary, node)?
        } else {
            create_empty(temporary, node.kind, &node.target, node.rdev)?
        };

        for refusal in Attributes::from_node(node).apply(created) {
            self.report.warnings.add(path, refusal);
            self.report.unset_attributes += 1;
        }
        Ok(())
    }

    /// Writes a DAG that is not `UnixFS` as a CAR file, as an import into a volume does.
    fn write_dag(&self, file: &File, root: &Cid) -> Result<()> {
        let mut out = BufWriter::new(file);
        match write_car_file(self.tree.archive(), root, &mut out) {
            Ok(()) => Ok(out.flush()?),
            Err(error) => Err(archive_failure(error)),
        }
    }

    /// Writes the leaves of a file, and leaves its zeros as holes.
    fn write_content(&mut self, file: &File, root: &Link) -> Result<()> {
        let archive = self.tree.archive();
        let mut writeback = Writeback::default();
        let mut written_end = 0;
        // A dag-pb leaf is loaded to recognise it, and its data is needed right after that.
        let last_loaded = std::cell::Cell::new(None::<Block>);
        let read = |id: &Cid| archive.load(id).map_err(archive_failure);

        let mut load = |id: &Cid| -> Result<Bytes, ContentError> {
            let data = read(id)?;
            last_loaded.set(Some(Block { cid: *id, data: data.clone() }));
            Ok(data)
        };

        let mut write = |run| {
            let Run::Leaf(span) = run else { return Ok(ControlFlow::Continue(())) };
            let block = match last_loaded.take() {
                Some(block) if block.cid == span.cid => block.data,
                _ => read(&span.cid)?,
            };
            let (Node::Raw(data) | Node::File { data, .. }) = parse_node(&span.cid, &block)? else {
                return Err(ContentError::Missing(span.cid));
            };

            if data.iter().any(|byte| *byte != 0) {
                file.write_all_at(&data, span.offset).map_err(ContentError::Io)?;
                writeback.wrote(file, span.offset, data.len());
                written_end = span.offset + span.len;
            }
            self.written_bytes += span.len;
            (self.progress)("bytes extracted", self.written_bytes, None)?;
            Ok(ControlFlow::Continue(()))
        };

        // Only a file that is larger than one block is searched for subtrees of zeros.
        let zeros = (root.size > Block::MAX_LEN as u64).then(|| zeros_for(&root.cid));
        let whole_file = 0..root.size;
        runs(root, &[whole_file], zeros, &mut load, &mut write)?;

        // Trailing zeros were not written, so the file has to be extended over them.
        if written_end < root.size {
            file.set_len(root.size)?;
        }
        Ok(())
    }

    /// Sets the attributes of the directories, each after those below it, and syncs the filesystem.
    fn finish(mut self) -> Result<Extracted> {
        // The top is opened now for the final sync, because its saved mode may forbid opening it.
        let top = if self.destination.exists() {
            Some(File::open(self.destination.directory(b"")?.itself())?)
        } else {
            None
        };

        let mut select = self.db.prepare("SELECT * FROM directories ORDER BY rowid DESC")?;
        let mut rows = select.query([])?;
        while let Some(row) = rows.next()? {
            let path: Vec<u8> = row.get(0)?;
            let attributes: Attributes = serde_json::from_slice(&row.get::<_, Vec<u8>>(1)?)?;
            match self.destination.directory(&path) {
                Ok(directory) => {
                    for refusal in attributes.apply(&*directory) {
                        self.report.warnings.add(&path, refusal);
                        self.report.unset_attributes += 1;
                    }
                }
                Err(error) => self.report.failed.add(&path, error),
            }
        }
        if let Some(top) = top {
            rustix::fs::syncfs(top).map_err(io::Error::from)?;
        }

        let paths = self.options.paths.iter().zip(&self.is_found);
        let unmatched = paths.filter(|(_, is_found)| !**is_found);
        self.report.not_found = unmatched.map(|(path, _)| printable_path(path)).collect();
        Ok(std::mem::take(&mut self.report))
    }
}

fn create_file(path: &Path, node: &ImportNode) -> io::Result<File> {
    File::options().write(true).create_new(true).mode(initial_mode(node)).open(path)
}

/// Extracts the tree. Files that are damaged or cannot be created are reported in the result, and
/// do not stop the rest.
pub fn extract(tree: &Tree<'_>, options: &Options, progress: Progress<'_>) -> Result<Extracted> {
    // An empty path opens a temporary file that is deleted when the connection ends.
    let db = Connection::open("")?;
    db.execute_batch(SCHEMA)?;
    let mut extractor = Extractor {
        tree,
        options,
        destination: Destination::open(&options.destination)?,
        db,
        temporary_name: format!(".cairn-extract-{}", uuid::Uuid::new_v4().simple()),
        is_found: options.paths.iter().map(Vec::is_empty).collect(),
        node_count: 0,
        written_bytes: 0,
        report: Extracted::default(),
        progress,
    };

    let mut failure = None;
    let walk_result = tree.walk_files(&mut |step| {
        extractor.step(step).map_err(|error| {
            // This error only stops the walk; `failure` is the one reported.
            failure = Some(error);
            ArchiveError::Io(ErrorKind::Other.into())
        })
    });
    if let Some(error) = failure {
        return Err(error);
    }
    let notes = walk_result.map_err(archive_failure)?;

    for note in &notes {
        extractor.report.warnings.add(b"", note);
    }
    extractor.finish()
}
