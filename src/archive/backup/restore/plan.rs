//! Compares a backup with the destination, and records the steps that restore it.
//!
//! This first phase of a restore writes nothing, so a conflict with existing files can stop the
//! restore before it has changed anything.
//!
//! The plan is kept in the `SQLite` tables of [`SCHEMA`]. A *step*, a row of `steps`, creates or
//! updates one path. A file is planned either as the byte ranges that must be written, which are
//! the rows of `wants`, or as a graft. A *leftover* is the temporary file of an interrupted
//! restore, whose correct ranges need not be written again.

use std::fs::{File, Metadata};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use cairnfs_base::content::unescape_name;
use cairnfs_base::runtime::if_exists;
use cairnfs_base::types::{FileKind, Name, cid, counted, printable};
use rusqlite::{OptionalExtension, params};

use super::attributes::{is_privileged, saved_attributes};
use super::compare::{has_content, has_leaf, has_only_zeros};
use super::graft::{Grafter, keeps_its_cid};
use super::job::{Job, OnConflict, Options, Restored, SCHEMA, StepKind, temporary_path};
use super::selection::{Resolved, Selection};
use crate::backup::Progress;
use crate::backup::error::{BackupError, Message, Result, catch_damage};
use crate::backup::index::Index;
use crate::backup::manifest::{Entry, Manifest, Problems, join};
use crate::backup::reader::{Listing, Piece, Reader};
use crate::destination::{Destination, is_about_one_name, is_within, kind_of, open_for_reading};

/// Number of alternative names that are tried for one conflict.
const MAX_RENAMES: u32 = 100;

/// A directory whose entries are being planned.
struct OpenDirectory {
    /// The path in the backup.
    source: Vec<u8>,
    /// The path in the destination, which differs below a renamed directory.
    path: Vec<u8>,
    /// The directory exists, so its entries may too.
    exists: bool,
    listing: Listing,
}

/// The state of an entry's path in the destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PathState {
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
    fn is_conflict(self) -> bool {
        matches!(self, Self::OtherFile | Self::OtherDirectory)
    }
}

/// The path to which an entry is restored.
struct Placement {
    path: Vec<u8>,
    existing: PathState,
}

/// Returns whether a file is this user's, and has no other name.
pub(super) fn is_own_file(metadata: &Metadata) -> bool {
    metadata.is_file()
        && metadata.nlink() == 1
        && metadata.uid() == rustix::process::geteuid().as_raw()
}

/// Walks a backup, and records the steps for each selected entry.
struct Planner<'p, 't> {
    reader: &'p mut Reader<'t>,
    options: &'p Options,
    destination: &'p Destination,
    grafter: Option<&'p dyn Grafter>,
    /// The destination is new or empty, or was so when an interrupted restore began. Whatever it
    /// holds is then taken to be the restore's own work, whose attributes may be set.
    is_fresh: bool,
    report: &'p mut Restored,
    progress: Progress<'p>,
    conflicts: Problems,
    selection: Selection,
}

impl Planner<'_, '_> {
    /// Returns whether an existing file has the entry's content.
    fn has_content(&mut self, final_path: &Path, entry: &Entry) -> Result<bool> {
        let Ok(file) = open_for_reading(final_path) else { return Ok(false) };
        has_content(self.reader, &file, entry, self.progress)
    }

    /// Returns whether what exists at `final_path` has the entry's kind and content.
    fn matches_entry(
        &mut self,
        final_path: &Path,
        metadata: &Metadata,
        entry: &Entry,
    ) -> Result<bool> {
        if kind_of(metadata) != entry.kind {
            return Ok(false);
        }
        Ok(match entry.kind {
            FileKind::File => {
                metadata.len() == entry.size
                    && (entry.size == 0 || self.has_content(final_path, entry)?)
            }
            FileKind::Symlink => {
                final_path.read_link()?.as_os_str().as_bytes() == unescape_name(&entry.target)
            }
            FileKind::CharDevice | FileKind::BlockDevice => {
                metadata.rdev() == u64::from(entry.rdev)
            }
            // Directories, pipes and sockets have no content to compare.
            _ => true,
        })
    }

    /// Compares `entry` with whatever the destination has at `path`.
    fn inspect(&mut self, path: &[u8], entry: &Entry) -> Result<PathState> {
        let final_path = self.destination.resolve(path)?;
        let Some(metadata) = if_exists(final_path.symlink_metadata())? else {
            return Ok(PathState::Nothing);
        };
        let is_same = self.matches_entry(&final_path, &metadata, entry)?;

        // A file that is to get another owner or special rights is written again even if it is
        // equal. Its present owner could change it after the comparison, or have linked it from
        // elsewhere.
        let changes_owner = rustix::process::geteuid().is_root() && metadata.uid() != entry.uid;
        let is_rewritten = !metadata.is_dir()
            && self.options.attributes
            && self.updates_existing()
            && (changes_owner || is_privileged(entry));

        Ok(match (is_same, metadata.is_dir()) {
            (true, _) if is_rewritten => PathState::Untrusted,
            (true, _) => PathState::Same,
            (false, true) => PathState::OtherDirectory,
            (false, false) => PathState::OtherFile,
        })
    }

    /// Applies the conflict policy to an entry. Returns `None` if the entry is left out.
    fn place(&mut self, path: Vec<u8>, entry: &Entry) -> Result<Option<Placement>> {
        let existing = self.inspect(&path, entry)?;
        if !existing.is_conflict() {
            return Ok(Some(Placement { path, existing }));
        }

        match self.options.on_conflict {
            OnConflict::Fail => self.conflicts.add(&path, "exists"),
            OnConflict::Skip => self.report.skipped.add(&path, "differs from the backup"),
            OnConflict::Overwrite if existing == PathState::OtherFile => {
                return Ok(Some(Placement { path, existing }));
            }
            OnConflict::Overwrite => {
                self.report.failed.add(&path, "a directory has this name and is not replaced");
            }
            OnConflict::Rename => return self.place_renamed(&path, entry),
        }
        Ok(None)
    }

    /// Finds the first of `PATH.restored`, `PATH.restored-2` and so on that has no conflict.
    fn place_renamed(&mut self, path: &[u8], entry: &Entry) -> Result<Option<Placement>> {
        for number in 1..=MAX_RENAMES {
            let suffix = if number == 1 { String::new() } else { format!("-{number}") };
            let renamed = [path, b".restored".as_slice(), suffix.as_bytes()].concat();
            let existing = self.inspect(&renamed, entry)?;
            if !existing.is_conflict() {
                self.report.renamed += u64::from(existing == PathState::Nothing);
                return Ok(Some(Placement { path: renamed, existing }));
            }
        }

        self.report.failed.add(path, "all alternative names are taken");
        Ok(None)
    }

    /// Appends a step to the plan, and returns its ID.
    fn add_step(
        &self,
        kind: StepKind,
        path: &[u8],
        entry: &Entry,
        existing: PathState,
    ) -> Result<i64> {
        let sql = "INSERT INTO steps (kind, path, entry, replace, resumed) VALUES (?, ?, ?, ?, 0)";
        let replaces = matches!(existing, PathState::OtherFile | PathState::Untrusted);
        let row = params![kind as u8, path, serde_json::to_vec(entry)?, replaces];
        Ok(self.reader.index.db.prepare_cached(sql)?.insert(row)?)
    }

    /// Returns whether existing paths that match the backup also get its attributes.
    fn updates_existing(&self) -> bool {
        self.is_fresh || self.options.on_conflict == OnConflict::Overwrite
    }

    /// Plans a directory, and opens its listing. `source` is its path in the backup, and `path` the
    /// one in the destination.
    fn plan_directory(
        &mut self,
        source: Vec<u8>,
        path: Vec<u8>,
        entry: &Entry,
        existing: PathState,
    ) -> Result<OpenDirectory> {
        let listing = self.reader.listing(entry)?;
        let exists = existing == PathState::Same;
        let is_top = path.is_empty();
        if exists && !is_top && self.needs_narrowing(&path, entry)? {
            self.add_step(StepKind::Narrow, &path, entry, existing)?;
        }

        // An existing top directory may be a home directory or `/tmp`, whose mode must stay.
        let may_update = if is_top { self.is_fresh } else { self.updates_existing() };
        if !exists || may_update {
            self.add_step(StepKind::Directory, &path, entry, existing)?;
        }

        Ok(OpenDirectory { source, path, exists, listing })
    }

    /// Returns whether an existing directory grants more than `entry` did.
    fn needs_narrowing(&self, path: &[u8], entry: &Entry) -> Result<bool> {
        if !self.options.attributes {
            return Ok(false);
        }
        let directory = self.destination.directory(path)?;
        Ok(saved_attributes(entry).access().excess(&*directory)? != 0)
    }

    /// Returns whether the restore may and can set the mode of the existing destination.
    fn may_change_top(&self) -> Result<bool> {
        let owner = self.destination.directory(b"")?.itself().metadata()?.uid();
        let user = rustix::process::geteuid();
        Ok(self.is_fresh && (user.is_root() || user.as_raw() == owner))
    }

    /// Plans a file, a link or a special file. `has_priority` says that the user has asked for this
    /// path to be restored first: its content is then written in the first of two rounds.
    fn plan_non_directory(
        &mut self,
        path: &[u8],
        entry: &Entry,
        existing: PathState,
        has_priority: bool,
    ) -> Result<()> {
        let db = &self.reader.index.db;
        let link = entry.link.map(|link| link.to_string());
        let sql = "SELECT path FROM links WHERE link = ?";
        let link_source: Option<Vec<u8>> = match &link {
            Some(link) => db.prepare_cached(sql)?.query_row([link], |row| row.get(0)).optional()?,
            None => None,
        };

        if existing == PathState::Same {
            self.report.unchanged += 1;
            if self.updates_existing() {
                self.add_step(StepKind::Attributes, path, entry, existing)?;
            }
        } else if let Some(link_source) = link_source {
            let step = self.add_step(StepKind::Name, path, entry, existing)?;
            let mut update = db.prepare_cached("UPDATE steps SET origin = ? WHERE id = ?")?;
            update.execute(params![link_source, step])?;
        } else if entry.kind == FileKind::File && entry.size > 0 {
            self.plan_content(path, entry, existing, has_priority)?;
        } else if self.options.attributes
            || matches!(entry.kind, FileKind::File | FileKind::Symlink)
        {
            self.add_step(StepKind::Name, path, entry, existing)?;
        } else {
            // Special files are restored only together with attributes.
            return Ok(());
        }

        // The first name of an inode is the source of its later hard links.
        if let Some(link) = link {
            let sql = "INSERT OR IGNORE INTO links (link, path) VALUES (?, ?)";
            self.reader.index.db.prepare_cached(sql)?.execute(params![link, path])?;
        }
        Ok(())
    }

    /// Opens the temporary file that an interrupted restore has left for an entry. Only a file of
    /// this user is continued, because another user could still have theirs open.
    fn open_leftover(&self, path: &[u8], entry: &Entry) -> Option<File> {
        let final_path = self.destination.resolve(path).ok()?;
        let leftover = temporary_path(&final_path, entry);
        if !is_own_file(&leftover.symlink_metadata().ok()?) {
            return None;
        }
        open_for_reading(&leftover).ok()
    }

    /// Plans a file that has content: either as a graft, or as the ranges that have to be written.
    fn plan_content(
        &mut self,
        path: &[u8],
        entry: &Entry,
        existing: PathState,
        has_priority: bool,
    ) -> Result<()> {
        if self.needs_graft(path, entry)? {
            let step = self.add_step(StepKind::File, path, entry, existing)?;
            let mut insert = self
                .reader
                .index
                .db
                .prepare_cached("INSERT INTO grafts (step, priority) VALUES (?, ?)")?;
            insert.execute(params![step, has_priority])?;
            return Ok(());
        }

        let leftover = self.open_leftover(path, entry);
        let step = self.add_step(StepKind::File, path, entry, existing)?;
        let outcome = match self.plan_ranges(step, entry, leftover.as_ref(), has_priority) {
            // The leftover turned out to be unusable, so the ranges that it had are needed too.
            Ok(false) if leftover.is_some() => self.plan_ranges(step, entry, None, has_priority),
            outcome => outcome,
        };

        let db = &self.reader.index.db;
        match outcome {
            Ok(is_resumable) => {
                if is_resumable {
                    db.execute("UPDATE steps SET resumed = 1 WHERE id = ?", [step])?;
                }
                Ok(())
            }
            Err(error) => {
                // The restore may go on without this file, so no part of its plan may remain.
                db.execute("DELETE FROM wants WHERE step = ?", [step])?;
                db.execute("DELETE FROM steps WHERE id = ?", [step])?;
                Err(error)
            }
        }
    }

    /// Returns whether a file would get another CID in the mount, and the volume can prevent that.
    fn needs_graft(&mut self, path: &[u8], entry: &Entry) -> Result<bool> {
        let Some(grafter) = self.grafter else { return Ok(false) };
        if keeps_its_cid(self.reader, &entry.node_cid()?, entry.size, &grafter.profile())? {
            return Ok(false);
        }
        let obstacle = grafter.obstacle();
        if let Some(obstacle) = obstacle {
            self.report.warnings.add(path, format_args!("it may get a new CID: {obstacle}"));
        }
        Ok(obstacle.is_none())
    }

    /// Records the ranges of a file that `leftover` lacks, or all of them without one. Returns
    /// whether the leftover can be continued. Holes are never written, so that requires it to have
    /// zeros wherever the file has a hole.
    fn plan_ranges(
        &mut self,
        step: i64,
        entry: &Entry,
        mut leftover: Option<&File>,
        has_priority: bool,
    ) -> Result<bool> {
        let progress = &mut *self.progress;
        let mut previous_end = 0;
        self.reader.pieces(entry.node_cid()?, entry.size, &mut |index: &Index, piece| {
            let range = piece.range();
            let (Piece::Loaded { cid, .. } | Piece::Leaf { cid, .. }) = piece;
            if let Some(file) = leftover
                && !has_only_zeros(file, previous_end..range.start, progress)?
            {
                leftover = None;
            }
            previous_end = range.end;

            // The writer completes a file when it writes its last pending range. The first range is
            // therefore always recorded, even if the leftover has it.
            let len = range.end - range.start;
            let is_written = range.start > 0
                && leftover.is_some_and(|file| has_leaf(file, range.start, len, &cid));
            if len > 0 && !is_written {
                let offset = range.start.cast_signed();
                let sql = "INSERT OR IGNORE INTO wants (cid, step, offset, len, priority)
                           VALUES (?, ?, ?, ?, ?)";
                let mut insert = index.db.prepare_cached(sql)?;
                insert.execute(params![
                    cid::bytes(&cid),
                    step,
                    offset,
                    len.cast_signed(),
                    has_priority
                ])?;
            }

            Ok(())
        })?;

        let Some(file) = leftover else { return Ok(false) };
        has_only_zeros(file, previous_end..entry.size, progress)
    }

    /// Plans one entry of `parent`. If it is a directory to enter, returns that directory.
    fn plan_entry(
        &mut self,
        parent: &OpenDirectory,
        name: &Name,
        entry: &Entry,
    ) -> Result<Option<OpenDirectory>> {
        let options = self.options;
        let source = join(&parent.source, name.as_bytes());
        let is_directory = entry.kind == FileKind::Directory;
        if !self.selection.covers(&source, is_directory) {
            return Ok(None);
        }

        let path = join(&parent.path, name.as_bytes());
        let placement = if parent.exists {
            self.place(path, entry)?
        } else {
            Some(Placement { path, existing: PathState::Nothing })
        };
        let Some(Placement { path, existing }) = placement else { return Ok(None) };
        if is_directory {
            return self.plan_directory(source, path, entry, existing).map(Some);
        }

        let has_priority = options.priority.iter().any(|top| is_within(&source, top));
        self.plan_non_directory(&path, entry, existing, has_priority).map(|()| None)
    }

    /// Plans `root` and every selected entry below it, depth first.
    fn plan_tree(&mut self, root: &Entry) -> Result<()> {
        let existing = if self.destination.exists() { PathState::Same } else { PathState::Nothing };
        if self.destination.exists() && self.options.attributes && !self.may_change_top()? {
            self.destination.refuse_if_more_open(saved_attributes(root).access())?;
        }

        let mut stack = Vec::new();
        match self.plan_directory(Vec::new(), Vec::new(), root, existing) {
            Ok(top) => stack.push(top),
            Err(error) => self.record_failure(b"", error)?,
        }

        let mut compared_count = 0;
        while let Some(directory) = stack.last_mut() {
            (self.progress)("files compared", compared_count, None)?;
            compared_count += 1;
            match catch_damage(directory.listing.next_entry())? {
                Ok(Some((name, entry))) => match self.plan_entry(directory, &name, &entry) {
                    Ok(subdirectory) => stack.extend(subdirectory),
                    Err(error) => {
                        self.record_failure(&join(&directory.source, name.as_bytes()), error)?;
                    }
                },
                Ok(None) => {
                    stack.pop();
                }
                Err(reason) => {
                    self.record_failure(&directory.source, BackupError::Damaged(reason))?;
                    stack.pop();
                }
            }
        }
        Ok(())
    }

    /// Adds an error to the report if it affects only the path `source`. Any other error is
    /// returned, and ends the restore.
    fn record_failure(&mut self, source: &[u8], error: BackupError) -> Result<()> {
        match error {
            BackupError::Damaged(reason) => self.report.damaged.add(source, reason),
            BackupError::Io(error) if is_about_one_name(&error) => {
                self.report.failed.add(source, error);
            }
            other => return Err(other),
        }
        Ok(())
    }
}

/// Fills the tables of the plan. Fails if a name conflicts under `OnConflict::Fail`, an `include`
/// path is not in the backup, or the destination is too open and must stay so.
pub(super) fn plan(
    reader: &mut Reader<'_>,
    manifest: &Manifest,
    Job { options, grafter, is_fresh }: Job<'_>,
    destination: &Destination,
    report: &mut Restored,
    progress: Progress<'_>,
) -> Result<()> {
    reader.index.db.execute_batch(SCHEMA)?;
    let Resolved { selection, unmatched } =
        Selection::resolve(reader, &manifest.root, &options.include)?;
    if let Some(path) = unmatched {
        return Err(not_in_backup(manifest, path));
    }

    let conflicts = Problems::default();
    let mut planner = Planner {
        reader,
        options,
        destination,
        grafter,
        is_fresh,
        report,
        progress,
        conflicts,
        selection,
    };

    planner.plan_tree(&manifest.root)?;

    let Some(example) = planner.conflicts.first.first() else { return Ok(()) };
    let summary =
        counted(planner.conflicts.count, "existing file differs", "existing files differ");
    Err(BackupError::Blocked(Message::with_hint(
        format!("{summary} from the backup, such as `{}`; nothing was restored", example.path),
        "restore into an empty directory, or pass --on-conflict skip, overwrite or rename",
    )))
}

/// Returns the error for an `--include` path that names nothing.
fn not_in_backup(manifest: &Manifest, path: &[u8]) -> BackupError {
    let id = printable(&manifest.id);
    let path = printable(&String::from_utf8_lossy(path));
    let top = printable(&manifest.path);
    BackupError::NotFound(Message::with_hint(
        format!("backup {id} has no `{path}`; nothing was restored"),
        format!("--include is relative to the directory that was backed up, {top}"),
    ))
}
