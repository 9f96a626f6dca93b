//! Compares a backup with the destination, and records the steps that restore it.
//!
//! This first phase of a restore writes nothing, so a conflict with existing files can stop the
//! restore before it has changed anything.

use std::fs::{File, Metadata};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rusqlite::{OptionalExtension, params};

use super::attributes::is_privileged;
use super::compare::{has_content, has_leaf, has_only_zeros};
use super::graft::{Grafter, keeps_its_cid};
use super::job::{Job, OnConflict, Options, Restored, SCHEMA, StepKind, temporary};
use super::selection::Selection;
use crate::archive::backup::Progress;
use crate::archive::backup::error::{BackupError, Message, Result, catch_damage};
use crate::archive::backup::index::Index;
use crate::archive::backup::manifest::{Entry, Manifest, Problems, join};
use crate::archive::backup::reader::{Listing, Piece, Reader};
use crate::archive::destination::{
    Destination, is_about_one_name, is_within, kind_of, open_for_reading,
};
use crate::content::unescape_name;
use crate::runtime::if_exists;
use crate::types::{FileKind, Name, cid, counted, printable};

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
enum ExistingName {
    Nothing,
    /// A directory for a directory, or the same content for anything else.
    Same,
    /// The same content, but it is written again. The file is to get another owner or special
    /// rights, and its present owner could change it after the comparison.
    Untrusted,
    OtherFile,
    OtherDirectory,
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

    fn inspect(&mut self, path: &[u8], entry: &Entry) -> Result<ExistingName> {
        let final_path = self.destination.resolve(path)?;
        let Some(metadata) = if_exists(final_path.symlink_metadata())? else {
            return Ok(ExistingName::Nothing);
        };
        let is_same = kind_of(&metadata) == entry.kind
            && match entry.kind {
                FileKind::File => {
                    metadata.len() == entry.size
                        && (entry.size == 0 || self.has_content(&final_path, entry)?)
                }
                FileKind::Symlink => {
                    final_path.read_link()?.as_os_str().as_bytes() == unescape_name(&entry.target)
                }
                FileKind::CharDevice | FileKind::BlockDevice => {
                    metadata.rdev() == u64::from(entry.rdev)
                }
                _ => true,
            };

        // Its present owner can change it after the comparison, or have linked it from elsewhere.
        let changes_hands = rustix::process::geteuid().is_root() && metadata.uid() != entry.uid;
        let is_rewritten = !metadata.is_dir()
            && self.options.attributes
            && self.updates_existing()
            && (changes_hands || is_privileged(entry));

        Ok(match (is_same, metadata.is_dir()) {
            (true, _) if is_rewritten => ExistingName::Untrusted,
            (true, _) => ExistingName::Same,
            (false, true) => ExistingName::OtherDirectory,
            (false, false) => ExistingName::OtherFile,
        })
    }

    /// Returns the path to restore an entry to and its state, or `None` if it is left out.
    fn resolve(&mut self, path: Vec<u8>, entry: &Entry) -> Result<Option<(Vec<u8>, ExistingName)>> {
        let found = self.inspect(&path, entry)?;
        match (found, self.options.on_conflict) {
            (ExistingName::Nothing | ExistingName::Same | ExistingName::Untrusted, _)
            | (ExistingName::OtherFile, OnConflict::Overwrite) => {
                return Ok(Some((path, found)));
            }
            (_, OnConflict::Fail) => self.conflicts.add(&path, "exists"),
            (_, OnConflict::Skip) => self.report.skipped.add(&path, "differs from the backup"),
            (_, OnConflict::Overwrite) => {
                self.report.failed.add(&path, "a directory has this name and is not replaced");
            }
            (_, OnConflict::Rename) => {
                for number in 1..=MAX_RENAMES {
                    let suffix = if number == 1 { String::new() } else { format!("-{number}") };
                    let other = [&path, b".restored".as_slice(), suffix.as_bytes()].concat();
                    let found = self.inspect(&other, entry)?;
                    if matches!(
                        found,
                        ExistingName::Nothing | ExistingName::Same | ExistingName::Untrusted
                    ) {
                        self.report.renamed += u64::from(found == ExistingName::Nothing);
                        return Ok(Some((other, found)));
                    }
                }
                self.report.failed.add(&path, "all alternative names are taken");
            }
        }

        Ok(None)
    }

    fn add_step(
        &self,
        kind: StepKind,
        path: &[u8],
        entry: &Entry,
        found: ExistingName,
    ) -> Result<i64> {
        let sql = "INSERT INTO steps VALUES (NULL, ?, ?, ?, NULL, ?, 0)";
        let replaces = matches!(found, ExistingName::OtherFile | ExistingName::Untrusted);
        let row = params![kind as u8, path, serde_json::to_vec(entry)?, replaces];
        Ok(self.reader.index.db.prepare_cached(sql)?.insert(row)?)
    }

    /// Returns whether names that exist and are right get the backup's attributes.
    fn updates_existing(&self) -> bool {
        self.is_fresh || self.options.on_conflict == OnConflict::Overwrite
    }

    fn plan_directory(
        &mut self,
        source: Vec<u8>,
        path: Vec<u8>,
        entry: &Entry,
        found: ExistingName,
    ) -> Result<OpenDirectory> {
        let listing = self.reader.listing(entry)?;
        let exists = found == ExistingName::Same;
        // An existing top directory may be a home directory or `/tmp`, whose mode must stay.
        let may_update = if path.is_empty() { self.is_fresh } else { self.updates_existing() };
        if !exists || may_update {
            self.add_step(StepKind::Directory, &path, entry, found)?;
        } else if self.is_more_open(&path, entry) {
            let reason = format!(
                "this directory exists and keeps its permissions, so it lets in users whom the \
                 backup's mode {:o} keeps out",
                entry.mode & 0o777
            );
            self.report.warnings.add(&path, reason);
        }

        Ok(OpenDirectory { source, path, exists, listing })
    }

    /// Returns whether more users can enter an existing directory than `entry` allows.
    fn is_more_open(&self, path: &[u8], entry: &Entry) -> bool {
        let metadata = self.destination.directory(path).and_then(|open| open.itself().metadata());
        metadata.is_ok_and(|metadata| metadata.mode() & !entry.mode & 0o011 != 0)
    }

    /// Plans a name that is not a directory.
    fn plan_name(
        &mut self,
        path: &[u8],
        entry: &Entry,
        found: ExistingName,
        priority: bool,
    ) -> Result<()> {
        let db = &self.reader.index.db;
        let link = entry.link.map(|link| link.to_string());
        let sql = "SELECT path FROM links WHERE link = ?";
        let origin: Option<Vec<u8>> = match &link {
            Some(link) => db.prepare_cached(sql)?.query_row([link], |row| row.get(0)).optional()?,
            None => None,
        };

        if found == ExistingName::Same {
            self.report.unchanged += 1;
            if self.updates_existing() {
                self.add_step(StepKind::Attributes, path, entry, found)?;
            }
        } else if let Some(origin) = origin {
            let step = self.add_step(StepKind::Name, path, entry, found)?;
            let mut update = db.prepare_cached("UPDATE steps SET origin = ? WHERE id = ?")?;
            update.execute(params![origin, step])?;
        } else if entry.kind == FileKind::File && entry.size > 0 {
            self.plan_content(path, entry, found, priority)?;
        } else if self.options.attributes
            || matches!(entry.kind, FileKind::File | FileKind::Symlink)
        {
            self.add_step(StepKind::Name, path, entry, found)?;
        } else {
            return Ok(());
        }

        if let Some(link) = link {
            let sql = "INSERT OR IGNORE INTO links VALUES (?, ?)";
            self.reader.index.db.prepare_cached(sql)?.execute(params![link, path])?;
        }
        Ok(())
    }

    fn plan_content(
        &mut self,
        path: &[u8],
        entry: &Entry,
        found: ExistingName,
        priority: bool,
    ) -> Result<()> {
        if self.needs_graft(path, entry)? {
            let step = self.add_step(StepKind::File, path, entry, found)?;
            let mut insert =
                self.reader.index.db.prepare_cached("INSERT INTO grafts VALUES (?, ?)")?;
            insert.execute(params![step, priority])?;
            return Ok(());
        }

        // Only a file of this user is continued. Another user could still have theirs open.
        let final_path = self.destination.resolve(path).ok();
        let leftover = final_path.as_ref().map(|final_path| temporary(final_path, entry));
        let leftover =
            leftover.filter(|path| path.symlink_metadata().is_ok_and(|found| is_own_file(&found)));
        let leftover = leftover.and_then(|path| open_for_reading(&path).ok());
        let step = self.add_step(StepKind::File, path, entry, found)?;
        let mut planned = self.plan_ranges(step, entry, leftover.as_ref(), priority);
        if leftover.is_some() && matches!(planned, Ok(false)) {
            planned = self.plan_ranges(step, entry, None, priority);
        }

        let db = &self.reader.index.db;
        match planned {
            Ok(false) => {}
            Ok(true) => {
                db.execute("UPDATE steps SET resumed = 1 WHERE id = ?", [step])?;
            }
            Err(_) => {
                db.execute("DELETE FROM wants WHERE step = ?", [step])?;
                db.execute("DELETE FROM steps WHERE id = ?", [step])?;
            }
        }
        planned.map(drop)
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

    /// Records the ranges of a file that `leftover` lacks. Returns whether that can be continued: a
    /// hole is never written, so it must have zeros there.
    fn plan_ranges(
        &mut self,
        step: i64,
        entry: &Entry,
        mut leftover: Option<&File>,
        priority: bool,
    ) -> Result<bool> {
        let progress = &mut *self.progress;
        let mut end = 0;
        self.reader.pieces(entry.node_cid()?, entry.size, &mut |index: &Index, piece| {
            let range = piece.range();
            let (Piece::Loaded { cid, .. } | Piece::Leaf { cid, .. }) = piece;
            if let Some(file) = leftover
                && !has_only_zeros(file, end..range.start, progress)?
            {
                leftover = None;
            }
            end = range.end;

            // The first range is always written, which is what completes the file.
            let len = range.end - range.start;
            let is_written = range.start > 0
                && leftover.is_some_and(|file| has_leaf(file, range.start, len, &cid));
            if len > 0 && !is_written {
                let offset = range.start.cast_signed();
                let mut insert = index
                    .db
                    .prepare_cached("INSERT OR IGNORE INTO wants VALUES (?, ?, ?, ?, ?)")?;
                insert.execute(params![
                    cid::bytes(&cid),
                    step,
                    offset,
                    len.cast_signed(),
                    priority
                ])?;
            }

            Ok(())
        })?;

        let Some(file) = leftover else { return Ok(false) };
        has_only_zeros(file, end..entry.size, progress)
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
        let resolved = if parent.exists {
            self.resolve(path, entry)?
        } else {
            Some((path, ExistingName::Nothing))
        };
        let Some((path, found)) = resolved else { return Ok(None) };
        if is_directory {
            return self.plan_directory(source, path, entry, found).map(Some);
        }

        let priority = options.priority.iter().any(|top| is_within(&source, top));
        self.plan_name(&path, entry, found, priority).map(|()| None)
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

/// Fills the tables of the plan. Fails if a name conflicts under `OnConflict::Fail`, or an
/// `include` path is not in the backup.
pub(super) fn plan(
    reader: &mut Reader<'_>,
    manifest: &Manifest,
    Job { options, grafter, is_fresh }: Job<'_>,
    destination: &Destination,
    report: &mut Restored,
    progress: Progress<'_>,
) -> Result<()> {
    reader.index.db.execute_batch(SCHEMA)?;
    let (selection, unknown) = Selection::resolve(reader, &manifest.root, &options.include)?;
    if let Some(path) = unknown {
        return Err(BackupError::NotFound(Message::with_hint(
            format!(
                "backup {} has no `{}`; nothing was restored",
                printable(&manifest.id),
                printable(&String::from_utf8_lossy(path))
            ),
            format!(
                "--include is relative to the directory that was backed up, {}",
                printable(&manifest.path)
            ),
        )));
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

    let found = if destination.exists() { ExistingName::Same } else { ExistingName::Nothing };
    let mut stack = Vec::new();
    match planner.plan_directory(Vec::new(), Vec::new(), &manifest.root, found) {
        Ok(top) => stack.push(top),
        Err(error) => planner.record_failure(b"", error)?,
    }

    let mut done = 0;
    while let Some(frame) = stack.last_mut() {
        (planner.progress)("files compared", done, None)?;
        done += 1;
        match catch_damage(frame.listing.next_entry())? {
            Ok(Some((name, entry))) => match planner.plan_entry(frame, &name, &entry) {
                Ok(below) => stack.extend(below),
                Err(error) => {
                    planner.record_failure(&join(&frame.source, name.as_bytes()), error)?;
                }
            },
            Ok(None) => {
                stack.pop();
            }
            Err(reason) => {
                planner.record_failure(&frame.source, BackupError::Damaged(reason))?;
                stack.pop();
            }
        }
    }

    match planner.conflicts.first.first() {
        Some(first) => Err(BackupError::Blocked(Message::with_hint(
            format!(
                "{} from the backup, such as `{}`; nothing was restored",
                counted(planner.conflicts.count, "existing file differs", "existing files differ"),
                first.path
            ),
            "restore into an empty directory, or pass --on-conflict skip, overwrite or rename",
        ))),
        None => Ok(()),
    }
}
