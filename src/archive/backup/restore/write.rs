//! Executes the plan of a restore.
//!
//! The steps run in this order: directories, file contents, other names, and last the attributes of
//! the directories.
//!
//! Parts can only be read from their start. Contents are therefore written in the order of the
//! parts, each block to every range that it fills. The table `wants` lists the ranges that are
//! still pending. A file is assembled under a temporary name, and renamed when it is complete.

mod grafts;

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

use bytes::Bytes;
use cairnfs_base::content::{inline_block, unescape_name};
use cairnfs_base::runtime::{Writeback, open_entry};
use cairnfs_base::types::{Block, Cid, cid, printable};
use cairnfs_metadata::InodeFlags;
use rusqlite::{Connection, OptionalExtension, params};

use self::grafts::Grafting;
use super::attributes;
use super::job::{Job, Options, Restored, Step, StepKind, temporary_path};
use super::plan::is_own_file;
use crate::backup::Progress;
use crate::backup::error::{BackupError, Message, Result, catch_damage};
use crate::backup::reader::{Reader, leaf_content, missing};
use crate::destination::{
    Destination, Narrowing, close_written, create_empty, is_about_one_name, kind_of, publish,
    remove_if_present, replaced,
};

/// The name of a marker file, which exists in a formerly empty destination until its restore has
/// finished.
const IN_PROGRESS: &str = ".cairn-restore-in-progress-5d0c7e1a9b";

/// The modes of new directories and files until they get their saved attributes.
const PRIVATE_DIRECTORY_MODE: u32 = 0o700;
const PRIVATE_FILE_MODE: u32 = 0o600;
/// The number of low mode bits that give access to the group and to others.
const GROUP_AND_OTHER_BITS: u32 = 6;

/// Recorded instead of the inode number of a temporary file that is not private to root. Such a
/// file is not identified by its inode when it is reopened.
const NOT_OWNED: i64 = 0;

/// Returns whether the destination is new or empty, or was so when an interrupted restore began.
pub(super) fn is_fresh(destination: &Destination) -> io::Result<bool> {
    if !destination.exists() {
        return Ok(true);
    }
    let top = destination.directory(b"")?;
    Ok(fs::read_dir(top.itself())?.next().is_none() || top.entry(IN_PROGRESS).exists())
}

/// A step whose temporary file is open.
struct OpenStep {
    step: Step,
    file: File,
}

/// A row of the table `wants`: a range of a file that a block has yet to fill.
struct PendingRange {
    step: i64,
    offset: i64,
    len: i64,
}

impl PendingRange {
    /// Returns any range that needs the block whose binary CID is `key`.
    fn find(db: &Connection, key: &[u8]) -> Result<Option<Self>> {
        let sql = "SELECT step, offset, len FROM wants WHERE cid = ? LIMIT 1";
        let range = db.prepare_cached(sql)?.query_row([key], |row| {
            Ok(Self { step: row.get(0)?, offset: row.get(1)?, len: row.get(2)? })
        });
        Ok(range.optional()?)
    }
}

/// The file content of a leaf.
struct LeafData {
    data: Bytes,
    is_zero: bool,
}

impl LeafData {
    fn decode(block: &Block) -> Result<Self> {
        let data = leaf_content(block)?;
        let is_zero = data.iter().all(|byte| *byte == 0);
        Ok(Self { data, is_zero })
    }
}

/// Executes the steps of a plan, and collects their outcome in the report.
struct Writer<'w, 'p> {
    options: &'w Options,
    destination: &'w Destination,
    report: &'w mut Restored,
    progress: Progress<'p>,
    /// The file that was written last, which is usually the next one too.
    last_open: Option<OpenStep>,
    /// Starts writing large files to disk early, which shortens the final sync.
    writeback: Writeback,
    done_bytes: u64,
    total_bytes: u64,
}

impl Writer<'_, '_> {
    /// Adds a failure to the report if it affects only the name at `path`. Any other error is
    /// returned, and ends the restore.
    fn record_failure(&mut self, path: &[u8], result: io::Result<()>) -> Result<()> {
        match result {
            Err(error) if is_about_one_name(&error) => {
                self.report.failed.add(path, error);
                Ok(())
            }
            Err(error) => Err(BackupError::Blocked(Message::with_hint(
                format!(
                    "cannot write {}: {error}",
                    printable(&self.options.path_of(path).to_string_lossy())
                ),
                "fix the cause and run the same command to continue",
            ))),
            Ok(()) => Ok(()),
        }
    }

    /// Narrows an existing directory. If it would still expose its files, they are not restored.
    fn narrow_directory(&mut self, db: &Connection, step: &Step) -> Result<()> {
        let saved = attributes::saved_attributes(&step.entry);
        match self.destination.narrow(&step.path, saved.access()) {
            Ok(Narrowing::Done) => {}
            Ok(Narrowing::StillWritable(reason)) => {
                self.report.add_unset_attribute(&step.path, reason);
            }
            Ok(Narrowing::StillExposed(reason)) => {
                cancel_subtree(db, step)?;
                self.report.failed.add(&step.path, reason);
            }
            Err(error) => {
                cancel_subtree(db, step)?;
                self.record_failure(&step.path, Err(error))?;
            }
        }
        Ok(())
    }

    /// Creates a directory with a private mode. If that fails, the steps below it are cancelled.
    fn make_directory(&mut self, db: &Connection, step: &Step) -> Result<()> {
        let created = self.destination.resolve(&step.path).and_then(|final_path| {
            if final_path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
                attributes::restrict(&*self.destination.directory(&step.path)?, step, self.options);
            } else {
                if step.replace {
                    fs::remove_file(&*final_path)?;
                }
                DirBuilder::new().mode(PRIVATE_DIRECTORY_MODE).create(&*final_path)?;
            }

            attributes::apply_policy(&final_path, step, self.options, self.report);
            Ok(())
        });

        if created.is_err() {
            // The name may be taken by a symbolic link, which later steps must not follow.
            cancel_subtree(db, step)?;
        }
        self.record_failure(&step.path, created)
    }

    /// Opens the temporary file of a step, and creates it on first use. The outer error is from the
    /// database, and the inner one from the filesystem.
    fn open_file(&mut self, db: &Connection, step: &Step) -> Result<io::Result<File>> {
        let final_path = match self.destination.resolve(&step.path) {
            Ok(final_path) => final_path,
            Err(error) => return Ok(Err(error)),
        };
        let path = temporary_path(&final_path, &step.entry);
        let mut select = db.prepare_cached("SELECT inode FROM started WHERE step = ?")?;
        let known_inode: Option<i64> = select.query_row([step.id], |row| row.get(0)).optional()?;

        let create = known_inode.is_none() && !step.resumed;
        let file = match open_temporary(&path, create) {
            Ok(file) => file,
            Err(error) => return Ok(Err(error)),
        };
        let metadata = match file.metadata() {
            Ok(metadata) => metadata,
            Err(error) => return Ok(Err(error)),
        };

        // The directory's owner may have replaced the file since it was last open, so check that it
        // is still ours. Inode numbers are compared only for files that are private to root,
        // because filesystems without owners may also lack stable inode numbers.
        let inode = metadata.ino().cast_signed();
        let is_ours = match known_inode {
            None => create || is_own_file(&metadata),
            Some(NOT_OWNED) => metadata.is_file() && metadata.nlink() == 1,
            Some(known_inode) => known_inode == inode && is_own_file(&metadata),
        };
        if !is_ours {
            return Ok(Err(replaced()));
        }

        if known_inode.is_none() {
            let is_private_to_root = rustix::process::geteuid().is_root()
                && is_own_file(&metadata)
                && metadata.mode().trailing_zeros() >= GROUP_AND_OTHER_BITS;
            let row = [step.id, if is_private_to_root { inode } else { NOT_OWNED }];
            db.prepare_cached("INSERT INTO started VALUES (?, ?)")?.execute(row)?;
            attributes::apply_policy(&path, step, self.options, self.report);
        }

        Ok(Ok(file))
    }

    /// Syncs a complete file if it replaces another, sets its attributes and gives it its name.
    fn complete(&mut self, step: &Step, file: File) -> io::Result<()> {
        let final_path = self.destination.resolve(&step.path)?;
        let path = temporary_path(&final_path, &step.entry);
        if file.metadata()?.len() != step.entry.size {
            file.set_len(step.entry.size)?;
        }

        if step.replace {
            file.sync_all()?;
        }

        let handle = close_written(file)?;
        attributes::apply(&handle, step, self.options, self.report);
        drop(handle);
        publish(&path, &final_path, step.replace)?;
        self.report.files += 1;
        self.report.bytes += step.entry.size;
        Ok(())
    }

    /// Drops the rest of a file's work, and its temporary file.
    fn abandon(&mut self, db: &Connection, step: &Step) -> Result<()> {
        db.execute("DELETE FROM wants WHERE step = ?", [step.id])?;
        db.execute("INSERT OR IGNORE INTO abandoned VALUES (?)", [&step.path])?;
        let final_path = self.destination.resolve(&step.path);
        if let Err(error) = final_path
            .and_then(|resolved| remove_if_present(&temporary_path(&resolved, &step.entry)))
        {
            tracing::debug!(%error, "cannot remove a temporary file");
        }
        Ok(())
    }

    /// Writes a block to every range that needs it, and completes the files that then lack nothing.
    fn write_block(&mut self, db: &Connection, block: &Block) -> Result<()> {
        let key = cid::bytes(&block.cid);
        let mut next = PendingRange::find(db, &key)?;
        if next.is_none() {
            return Ok(());
        }

        let leaf = LeafData::decode(block)?;
        while let Some(range) = next {
            self.write_range(db, &block.cid, &leaf, &range)?;
            next = PendingRange::find(db, &key)?;
        }
        Ok(())
    }

    /// Writes the leaf `id` to one range and removes the range from `wants`. If that fails, the
    /// whole file is abandoned.
    fn write_range(
        &mut self,
        db: &Connection,
        id: &Cid,
        leaf: &LeafData,
        range: &PendingRange,
    ) -> Result<()> {
        let step;
        let file;
        if let Some(open) = self.last_open.take().filter(|open| open.step.id == range.step) {
            step = open.step;
            file = Ok(open.file);
        } else {
            step = Step::load(db, range.step)?;
            file = self.open_file(db, &step)?;
        }

        if leaf.data.len() as u64 != range.len.cast_unsigned() {
            self.report.damaged.add(&step.path, format_args!("{id} has the wrong size"));
            return self.abandon(db, &step);
        }

        let remove_range = "DELETE FROM wants WHERE cid = ? AND step = ? AND offset = ?";
        db.prepare_cached(remove_range)?.execute(params![
            cid::bytes(id),
            range.step,
            range.offset
        ])?;
        let has_more = "SELECT 1 FROM wants WHERE step = ?";
        let is_last = !db.prepare_cached(has_more)?.exists([range.step])?;

        let offset = range.offset.cast_unsigned();
        let write_result = file.and_then(|file| {
            // Zeros are left as a hole, unless the file may hold other bytes there.
            if !leaf.is_zero || step.resumed {
                file.write_all_at(&leaf.data, offset)?;
                self.writeback.wrote(&file, offset, leaf.data.len());
            }
            if is_last { self.complete(&step, file).map(|()| None) } else { Ok(Some(file)) }
        });
        match write_result {
            Ok(file) => self.last_open = file.map(|file| OpenStep { step, file }),
            Err(error) => {
                self.record_failure(&step.path, Err(error))?;
                self.abandon(db, &step)?;
            }
        }

        self.done_bytes += leaf.data.len() as u64;
        (self.progress)("bytes restored", self.done_bytes, Some(self.total_bytes))?;
        Ok(())
    }

    /// Reads the parts that hold a pending block of at least this priority. A block that is damaged
    /// in one part stays pending, and is then taken from the next.
    fn read_parts(&mut self, reader: &mut Reader<'_>, priority: bool) -> Result<()> {
        let select_parts =
            "SELECT DISTINCT part FROM wants JOIN blocks USING (cid) WHERE priority >= ?
                       ORDER BY part";
        let parts: Vec<u32> = (reader.index.db.prepare(select_parts)?)
            .query_map([priority], |row| row.get(0))?
            .collect::<Result<_, _>>()?;
        for part in parts {
            // The parts read so far may have supplied all that this one holds.
            let has_pending_block =
                "SELECT 1 FROM blocks JOIN wants USING (cid) WHERE part = ? AND priority >= ?";
            if reader.index.db.prepare_cached(has_pending_block)?.exists(params![part, priority])? {
                reader.read_part(part as usize, &mut |index, block| {
                    self.write_block(&index.db, &block)
                })?;
            }
        }

        Ok(())
    }

    /// Writes the blocks that are inlined in their CIDs. This runs after the parts have been read,
    /// so any other pending block is lost, and its files are abandoned.
    fn write_inline_blocks(&mut self, reader: &Reader<'_>) -> Result<()> {
        let db = &reader.index.db;
        let select_pending = "SELECT cid, step FROM wants LIMIT 1";
        loop {
            let pending: Option<(Vec<u8>, i64)> = db
                .prepare_cached(select_pending)?
                .query_row([], |row| Ok((row.get(0)?, row.get(1)?)))
                .optional()?;
            let Some((key, step_id)) = pending else { return Ok(()) };

            let cid = Cid::try_from(key).map_err(io::Error::other)?;
            let write_result = match inline_block(&cid) {
                Some(data) => self.write_block(db, &Block { cid, data }),
                None => Err(missing(&cid)),
            };
            if let Err(reason) = catch_damage(write_result)? {
                let step = Step::load(db, step_id)?;
                self.report.damaged.add(&step.path, reason);
                self.abandon(db, &step)?;
            }
        }
    }

    /// Creates a link, an empty file or a special file.
    fn make_name(&mut self, db: &Connection, step: &Step) -> Result<()> {
        let is_abandoned = "SELECT 1 FROM abandoned WHERE path = ?";
        if let Some(link_source) = &step.link_source
            && db.prepare_cached(is_abandoned)?.exists([link_source])?
        {
            self.report.damaged.add(&step.path, "a hard link to a file that was not restored");
            return Ok(());
        }

        let published = self.create_name(step);
        if published.is_ok() {
            self.report.files += 1;
            self.report.bytes += step.entry.size;
        } else {
            db.execute("INSERT OR IGNORE INTO abandoned VALUES (?)", [&step.path])?;
        }
        self.record_failure(&step.path, published)
    }

    /// Creates the entry of a step under its temporary name, and then renames it.
    fn create_name(&mut self, step: &Step) -> io::Result<()> {
        let entry = &step.entry;
        let final_path = self.destination.resolve(&step.path)?;
        let path = temporary_path(&final_path, entry);
        remove_if_present(&path)?;

        if let Some(link_source) = &step.link_source {
            fs::hard_link(&*self.destination.resolve(link_source)?, &path)?;
        } else {
            let created =
                create_empty(&path, entry.kind, &unescape_name(&entry.target), entry.rdev)?;
            attributes::apply_policy(&path, step, self.options, self.report);
            attributes::apply(created, step, self.options, self.report);
        }
        publish(&path, &final_path, step.replace)
            .or_else(|error| remove_if_present(&path).and(Err(error)))
    }

    /// Narrows the existing directories, and creates the others, each before those below it.
    fn make_directories(&mut self, db: &Connection) -> Result<()> {
        let too_open = steps_of_kind(StepKind::Narrow, "ASC");
        Step::each(db, &too_open, &mut |step| self.narrow_directory(db, &step))?;
        // These directories get nothing else from the backup, so later phases must not see them.
        db.execute("DELETE FROM steps WHERE kind = ?", [StepKind::Narrow as u8])?;

        let directories = steps_of_kind(StepKind::Directory, "ASC");
        Step::each(db, &directories, &mut |step| self.make_directory(db, &step))
    }

    /// Creates the names that need no content, and updates the attributes of the existing ones.
    fn make_names(&mut self, db: &Connection) -> Result<()> {
        let new_names = steps_of_kind(StepKind::Name, "ASC");
        Step::each(db, &new_names, &mut |step| self.make_name(db, &step))?;

        let existing_names = steps_of_kind(StepKind::Attributes, "ASC");
        Step::each(db, &existing_names, &mut |step| {
            let updated = self.update_attributes(&step);
            self.record_failure(&step.path, updated)
        })
    }

    /// Sets the attributes of the directories, each after those below it.
    fn finish_directories(&mut self, db: &Connection) -> Result<()> {
        Step::each(db, &steps_of_kind(StepKind::Directory, "DESC"), &mut |step| {
            let directory = match self.destination.directory(&step.path) {
                Ok(directory) => directory,
                Err(error) => return self.record_failure(&step.path, Err(error)),
            };
            attributes::apply(&*directory, &step, self.options, self.report);
            Ok(())
        })
    }

    /// Sets the immutable and append-only flags. This comes last, because they forbid other
    /// changes.
    fn apply_flags(&mut self, db: &Connection) -> Result<()> {
        let has_flags = format!(
            "kind IS NOT NULL AND instr(entry, '{}') AND path NOT IN (SELECT path FROM abandoned)",
            InodeFlags::ATTRIBUTE
        );
        Step::each(db, &has_flags, &mut |step| {
            attributes::apply_flags(self.destination, &step, self.options, self.report);
            Ok(())
        })
    }

    /// Sets the attributes of a name that the plan has found to be right.
    fn update_attributes(&mut self, step: &Step) -> io::Result<()> {
        let final_path = self.destination.resolve(&step.path)?;
        let existing = File::from(open_entry(&final_path)?);
        let metadata = existing.metadata()?;

        // The plan rewrites a file whose owner is to change. A different kind or owner therefore
        // means that the name was replaced after it was compared.
        let changes_owner =
            rustix::process::geteuid().is_root() && metadata.uid() != step.entry.uid;
        if kind_of(&metadata) != step.entry.kind || (changes_owner && self.options.attributes) {
            return Err(replaced());
        }

        attributes::apply_policy(&final_path, step, self.options, self.report);
        attributes::apply(existing, step, self.options, self.report);
        Ok(())
    }
}

/// Cancels the steps for a directory and for everything below it.
fn cancel_subtree(db: &Connection, directory: &Step) -> Result<()> {
    let subtree_steps = "SELECT id FROM steps WHERE path = ?1 OR substr(path, 1, length(?2)) = ?2";
    let arguments = params![directory.path, [directory.path.as_slice(), b"/"].concat()];
    db.execute(&format!("DELETE FROM wants WHERE step IN ({subtree_steps})"), arguments)?;
    db.execute(&format!("UPDATE steps SET kind = NULL WHERE id IN ({subtree_steps})"), arguments)?;
    Ok(())
}

/// Opens a temporary file for writing, without following a symbolic link. With `create`, the file
/// is made anew, and replaces any that has its name.
fn open_temporary(path: &Path, create: bool) -> io::Result<File> {
    let mut options = File::options();
    options.write(true).create_new(create).mode(PRIVATE_FILE_MODE);
    options.custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK);

    match options.open(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            fs::remove_file(path)?;
            options.open(path)
        }
        result => result,
    }
}

/// Returns the SQL condition that selects the steps of one kind. `order` is `ASC` or `DESC`.
fn steps_of_kind(kind: StepKind, order: &str) -> String {
    format!("kind = {} ORDER BY id {order}", kind as u8)
}

/// Creates the tables in which a [`Writer`] tracks its files: `started` has the steps whose
/// temporary file has been opened, and `abandoned` the paths that could not be restored. Returns
/// the number of bytes to write.
fn prepare_tables(db: &Connection) -> Result<u64> {
    db.execute_batch(
        "CREATE INDEX blocks_by_part ON blocks (part);
         CREATE TABLE started (step INTEGER PRIMARY KEY, inode INTEGER);
         CREATE TABLE abandoned (path BLOB PRIMARY KEY);",
    )?;

    let total: i64 =
        db.query_row("SELECT coalesce(sum(len), 0) FROM wants", [], |row| row.get(0))?;
    Ok(total.cast_unsigned())
}

/// Executes the plan in the reader's database, and syncs the destination's filesystem.
pub(super) fn write(
    reader: &mut Reader<'_>,
    Job { options, grafter, is_fresh }: Job<'_>,
    destination: &Destination,
    report: &mut Restored,
    progress: Progress<'_>,
) -> Result<()> {
    let top_error = || BackupError::at(&destination.path);
    let top = destination.directory(b"").map_err(top_error())?;
    // The directory is opened now for the final sync, because its saved mode may forbid opening it.
    let directory = File::open(top.itself()).map_err(top_error())?;
    let marker = top.entry(IN_PROGRESS);
    if is_fresh && marker.symlink_metadata().is_err() {
        File::create_new(&marker).map_err(top_error())?;
    }

    let total_bytes = prepare_tables(&reader.index.db)?;
    let mut writer = Writer {
        options,
        destination,
        report,
        progress,
        last_open: None,
        writeback: Writeback::default(),
        done_bytes: 0,
        total_bytes,
    };

    writer.make_directories(&reader.index.db)?;

    let mut grafting = grafter.map(|grafter| Grafting::new(grafter, reader)).transpose()?;
    // The files that the user has given priority are restored in a first round.
    for priority in [true, false] {
        writer.read_parts(reader, priority)?;
        if let Some(grafting) = &mut grafting {
            grafting.create_files(&mut writer, reader, priority)?;
        }
    }

    writer.last_open = None;
    writer.write_inline_blocks(reader)?;
    writer.make_names(&reader.index.db)?;

    if let Some(grafting) = &mut grafting {
        grafting.set_origins(&mut writer, reader)?;
    }

    let db = &reader.index.db;
    if is_fresh {
        remove_if_present(&marker).map_err(top_error())?;
    }

    writer.finish_directories(db)?;
    writer.apply_flags(db)?;
    rustix::fs::syncfs(&directory).map_err(|errno| top_error()(errno.into()))
}
