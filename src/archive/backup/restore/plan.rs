//! Compares a backup with the destination, and records the steps that restore it.

use std::fs::{File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::Path;

use rusqlite::{OptionalExtension, params};

use super::attributes::is_privileged;
use super::destination::{Destination, open_for_reading};
use super::job::{OnConflict, Options, Restored, SCHEMA, StepKind, temporary};
use super::selection::Selection;
use crate::archive::backup::Progress;
use crate::archive::backup::error::{BackupError, Result, catch_damage};
use crate::archive::backup::index::Index;
use crate::archive::backup::manifest::{Entry, Manifest, Problems, join};
use crate::archive::backup::reader::{Listing, Piece, Reader, leaf_content};
use crate::content::{Profile, leaf, unescape_name};
use crate::runtime::if_exists;
use crate::types::{Block, Cid, FileKind, Name, cid, counted, printable};

/// Number of alternative names that are tried for one conflict.
const MAX_RENAMES: u32 = 100;

/// A directory whose entries are being planned.
struct Frame {
    /// The path in the backup.
    source: Vec<u8>,
    /// The path in the destination, which differs below a renamed directory.
    path: Vec<u8>,
    /// The directory exists, so its entries may too.
    exists: bool,
    listing: Listing,
}

/// The state of a name in the destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Found {
    Nothing,
    /// A directory for a directory, or the same content for anything else.
    Same,
    /// The same content, which is written again because it is to get another user's rights.
    Untrusted,
    OtherFile,
    OtherDirectory,
}

fn is_within(path: &[u8], top: &[u8]) -> bool {
    top.is_empty() || path.strip_prefix(top).is_some_and(|rest| matches!(rest, [] | [b'/', ..]))
}

/// Returns whether a file is this user's, and has no other name.
pub(super) fn is_own_file(found: &Metadata) -> bool {
    found.is_file() && found.nlink() == 1 && found.uid() == rustix::process::geteuid().as_raw()
}

pub(super) fn kind_of(metadata: &Metadata) -> FileKind {
    match metadata.file_type() {
        kind if kind.is_dir() => FileKind::Directory,
        kind if kind.is_symlink() => FileKind::Symlink,
        kind if kind.is_fifo() => FileKind::Fifo,
        kind if kind.is_socket() => FileKind::Socket,
        kind if kind.is_char_device() => FileKind::CharDevice,
        kind if kind.is_block_device() => FileKind::BlockDevice,
        _ => FileKind::File,
    }
}

/// Returns a range of a file, or `None` if it cannot be read.
fn read_range(file: &File, offset: u64, len: u64) -> Option<Vec<u8>> {
    let mut data = vec![0; usize::try_from(len).ok().filter(|len| *len <= Block::MAX_LEN)?];
    file.read_exact_at(&mut data, offset).ok().map(|()| data)
}

/// Returns whether `data` hashes to a leaf. A dag-pb leaf that another program encoded may not.
fn hashes_to(data: &[u8], id: &Cid) -> bool {
    if id.codec() == cid::RAW {
        return cid::verify(id, data) == cid::Verdict::Match;
    }
    leaf(&Profile::UNIXFS_V0_2015, data).0.cid.hash() == id.hash()
}

struct Planner<'p, 't> {
    reader: &'p mut Reader<'t>,
    options: &'p Options,
    destination: &'p Destination,
    is_fresh: bool,
    report: &'p mut Restored,
    conflicts: Problems,
    selection: Selection,
}

impl Planner<'_, '_> {
    /// Returns whether an existing file has the entry's content.
    fn has_content(&mut self, place: &Path, entry: &Entry) -> Result<bool> {
        let Ok(file) = open_for_reading(place) else { return Ok(false) };
        let (mut same, mut undecided) = (true, Vec::new());
        self.reader.pieces(entry.node_cid()?, entry.size, &mut |_, piece| {
            match piece {
                _ if !same => {}
                Piece::Loaded { offset, data, .. } => {
                    same =
                        read_range(&file, offset, data.len() as u64).is_some_and(|got| got == data);
                }
                Piece::Leaf { cid, offset, len } => match read_range(&file, offset, len) {
                    Some(data) if hashes_to(&data, &cid) => {}
                    Some(_) if cid.codec() != cid::RAW => undecided.push((cid, offset, len)),
                    _ => same = false,
                },
            }
            Ok(())
        })?;
        for (cid, offset, len) in undecided {
            same = same && {
                let block = Block { cid, data: self.reader.block(&cid)? };
                let expected = leaf_content(&block)?;
                read_range(&file, offset, len).is_some_and(|got| got == expected)
            };
        }
        Ok(same)
    }

    fn inspect(&mut self, path: &[u8], entry: &Entry) -> Result<Found> {
        let place = self.destination.place(path)?;
        let Some(metadata) = if_exists(place.symlink_metadata())? else {
            return Ok(Found::Nothing);
        };
        let same = kind_of(&metadata) == entry.kind
            && match entry.kind {
                FileKind::File => {
                    metadata.len() == entry.size
                        && (entry.size == 0 || self.has_content(&place, entry)?)
                }
                FileKind::Symlink => {
                    place.read_link()?.as_os_str().as_bytes() == unescape_name(&entry.target)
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
        Ok(match (same, metadata.is_dir()) {
            (true, _) if is_rewritten => Found::Untrusted,
            (true, _) => Found::Same,
            (false, true) => Found::OtherDirectory,
            (false, false) => Found::OtherFile,
        })
    }

    /// Returns the path to restore an entry to and its state, or `None` if it is left out.
    fn resolve(&mut self, path: Vec<u8>, entry: &Entry) -> Result<Option<(Vec<u8>, Found)>> {
        let found = self.inspect(&path, entry)?;
        match (found, self.options.on_conflict) {
            (Found::Nothing | Found::Same | Found::Untrusted, _)
            | (Found::OtherFile, OnConflict::Overwrite) => {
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
                    if matches!(found, Found::Nothing | Found::Same | Found::Untrusted) {
                        self.report.renamed += u64::from(found == Found::Nothing);
                        return Ok(Some((other, found)));
                    }
                }
                self.report.failed.add(&path, "all alternative names are taken");
            }
        }
        Ok(None)
    }

    fn add_step(&self, kind: StepKind, path: &[u8], entry: &Entry, found: Found) -> Result<i64> {
        let sql = "INSERT INTO steps VALUES (NULL, ?, ?, ?, NULL, ?, 0)";
        let replaces = matches!(found, Found::OtherFile | Found::Untrusted);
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
        found: Found,
    ) -> Result<Frame> {
        let listing = self.reader.listing(entry)?;
        let exists = found == Found::Same;
        // An existing top directory may be a home directory or `/tmp`, whose mode must stay.
        if !exists || if path.is_empty() { self.is_fresh } else { self.updates_existing() } {
            self.add_step(StepKind::Directory, &path, entry, found)?;
        } else if self.is_more_open(&path, entry) {
            let reason = format!(
                "this directory exists and keeps its permissions, so it lets in users whom the \
                 backup's mode {:o} keeps out",
                entry.mode & 0o777
            );
            self.report.warnings.add(&path, reason);
        }
        Ok(Frame { source, path, exists, listing })
    }

    /// Returns whether more users can enter an existing directory than `entry` allows.
    fn is_more_open(&self, path: &[u8], entry: &Entry) -> bool {
        let found = self.destination.directory(path).and_then(|open| open.itself().metadata());
        found.is_ok_and(|found| found.mode() & !entry.mode & 0o011 != 0)
    }

    /// Plans a name that is not a directory.
    fn plan_name(
        &mut self,
        path: &[u8],
        entry: &Entry,
        found: Found,
        priority: bool,
    ) -> Result<()> {
        let db = &self.reader.index.db;
        let link = entry.link.map(|link| link.to_string());
        let sql = "SELECT path FROM links WHERE link = ?";
        let origin: Option<Vec<u8>> = match &link {
            Some(link) => db.prepare_cached(sql)?.query_row([link], |row| row.get(0)).optional()?,
            None => None,
        };
        if found == Found::Same {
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
        found: Found,
        priority: bool,
    ) -> Result<()> {
        let root = entry.node_cid()?;
        // Only a file of this user is continued. Another user could still have theirs open.
        let place = self.destination.place(path).ok();
        let leftover = place.as_ref().map(|place| temporary(place, entry));
        let leftover =
            leftover.filter(|path| path.symlink_metadata().is_ok_and(|found| is_own_file(&found)));
        let leftover = leftover.and_then(|path| open_for_reading(&path).ok());
        let step = self.add_step(StepKind::File, path, entry, found)?;
        let walked = self.reader.pieces(root, entry.size, &mut |index: &Index, piece| {
            let (cid, offset, len) = match piece {
                Piece::Loaded { cid, offset, data } => (cid, offset, data.len() as u64),
                Piece::Leaf { cid, offset, len } => (cid, offset, len),
            };
            // The first range is always written, which is what completes the file.
            let is_written = offset > 0
                && (leftover.as_ref().and_then(|file| read_range(file, offset, len)))
                    .is_some_and(|data| hashes_to(&data, &cid));
            if len > 0 && !is_written {
                let (offset, len) = (offset.cast_signed(), len.cast_signed());
                let mut insert =
                    index.db.prepare_cached("INSERT INTO wants VALUES (?, ?, ?, ?, ?)")?;
                insert.execute(params![cid::bytes(&cid), step, offset, len, priority])?;
            }
            Ok(())
        });
        let db = &self.reader.index.db;
        if walked.is_err() {
            db.execute("DELETE FROM wants WHERE step = ?", [step])?;
            db.execute("DELETE FROM steps WHERE id = ?", [step])?;
        } else if leftover.is_some() {
            db.execute("UPDATE steps SET resumed = 1 WHERE id = ?", [step])?;
        }
        walked
    }

    /// Plans one entry of `parent`. Returns its frame if it is a directory to enter.
    fn plan_entry(&mut self, parent: &Frame, name: &Name, entry: &Entry) -> Result<Option<Frame>> {
        let options = self.options;
        let source = join(&parent.source, name.as_bytes());
        let is_directory = entry.kind == FileKind::Directory;
        if !self.selection.covers(&source, is_directory) {
            return Ok(None);
        }
        let path = join(&parent.path, name.as_bytes());
        let resolved =
            if parent.exists { self.resolve(path, entry)? } else { Some((path, Found::Nothing)) };
        let Some((path, found)) = resolved else { return Ok(None) };
        if is_directory {
            return self.plan_directory(source, path, entry, found).map(Some);
        }
        let priority = options.priority.iter().any(|top| is_within(&source, top));
        self.plan_name(&path, entry, found, priority).map(|()| None)
    }

    /// Records an error that affects only `source`, and returns any other.
    fn confine(&mut self, source: &[u8], error: BackupError) -> Result<()> {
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

/// Returns whether an error of the destination leaves other names usable.
pub(super) fn is_about_one_name(error: &io::Error) -> bool {
    let is_general = matches!(
        error.kind(),
        ErrorKind::StorageFull
            | ErrorKind::QuotaExceeded
            | ErrorKind::ReadOnlyFilesystem
            | ErrorKind::NotConnected
    );
    // An error of the target has its path added, and so no error number.
    !is_general && error.raw_os_error().is_some()
}

/// Fills the tables of the plan. Fails if a name conflicts under `OnConflict::Fail`, or an
/// `include` path is not in the backup.
pub(super) fn plan(
    reader: &mut Reader<'_>,
    manifest: &Manifest,
    options: &Options,
    destination: &Destination,
    is_fresh: bool,
    report: &mut Restored,
    progress: Progress<'_>,
) -> Result<()> {
    reader.index.db.execute_batch(SCHEMA)?;
    let (selection, unknown) = Selection::resolve(reader, &manifest.root, &options.include)?;
    if let Some(path) = unknown {
        return Err(BackupError::NotFound(format!(
            "backup {} has no `{}`; nothing was restored\nhint: --include is relative to the \
             directory that was backed up, {}",
            printable(&manifest.id),
            printable(&String::from_utf8_lossy(path)),
            printable(&manifest.path)
        )));
    }
    let conflicts = Problems::default();
    let mut planner =
        Planner { reader, options, destination, is_fresh, report, conflicts, selection };
    let found = if destination.exists() { Found::Same } else { Found::Nothing };
    let mut stack = Vec::new();
    match planner.plan_directory(Vec::new(), Vec::new(), &manifest.root, found) {
        Ok(top) => stack.push(top),
        Err(error) => planner.confine(b"", error)?,
    }
    let mut done = 0;
    while let Some(frame) = stack.last_mut() {
        progress("files compared", done, None)?;
        done += 1;
        match catch_damage(frame.listing.next_entry())? {
            Ok(Some((name, entry))) => match planner.plan_entry(frame, &name, &entry) {
                Ok(below) => stack.extend(below),
                Err(error) => planner.confine(&join(&frame.source, name.as_bytes()), error)?,
            },
            Ok(None) => drop(stack.pop()),
            Err(reason) => {
                planner.confine(&frame.source, BackupError::Damaged(reason))?;
                stack.pop();
            }
        }
    }
    match planner.conflicts.first.first() {
        Some(first) => Err(BackupError::Failed(format!(
            "{} from the backup, such as `{}`; nothing was restored\nhint: restore into an empty \
             directory, or pass --on-conflict skip, overwrite or rename",
            counted(planner.conflicts.count, "existing file differs", "existing files differ"),
            first.path
        ))),
        None => Ok(()),
    }
}
