//! Executes the plan of a copy.
//!
//! The steps run in this order: directories, file contents, other names, sidecars, deletions, and
//! last the attributes of the directories.
//!
//! The parts of a source can only be read from their start. Their contents are therefore written in
//! the order of the parts, each block to every range that it fills. The table `wants` lists the
//! ranges that are still pending. A file is assembled under a temporary name, and renamed when it
//! is complete.

mod grafts;
mod removals;

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

use cairnfs_base::runtime::open_entry;
use cairnfs_base::types::{Block, Cid, FileKind, cid, printable};
use rusqlite::{Connection, OptionalExtension, params};

use super::attributes;
use super::destination::{
    Destination, Narrowing, close_written, create_empty, is_about_one_name, is_marked_ignored,
    is_own_file, kind_of, publish, remove_if_present, replaced,
};
use super::job::{Job, Options, Restored, Step, StepKind, initial_mode, temporary_path};
use super::sparse::SparseWriter;
use crate::backup::Progress;
use crate::backup::error::{BackupError, Message, Result, catch_damage};
use crate::copy::source::{Parts, leaf_content};

/// The name of a marker file, which exists in a formerly empty destination until its restore has
/// finished.
const IN_PROGRESS: &str = ".cairn-restore-in-progress-5d0c7e1a9b";

/// The number of low mode bits that give access to the group and to others.
const GROUP_AND_OTHER_BITS: u32 = 6;

/// Recorded instead of the inode number of a temporary file that is not private to root. Such a
/// file is not identified by its inode when it is reopened.
const NOT_OWNED: i64 = 0;

/// Returns whether the destination is new or empty, or was so when an interrupted restore began.
/// Someone else's empty directory, such as a new disk's root, counts only if it may be taken over.
pub(super) fn is_fresh(destination: &Destination, options: &Options) -> io::Result<bool> {
    if !destination.exists() {
        return Ok(true);
    }

    let top = destination.directory(b"")?;
    let is_own = top.itself().metadata()?.uid() == rustix::process::geteuid().as_raw();
    if !is_own && !options.takes_over_top {
        return Ok(false);
    }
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

/// Executes the steps of a plan, and collects their outcome in the report.
struct Writer<'w, 'p> {
    job: Job<'w>,
    db: &'w Connection,
    destination: &'w Destination,
    report: &'w mut Restored,
    progress: Progress<'p>,
    /// The file that was written last, which is usually the next one too.
    last_open: Option<OpenStep>,
    sparse: SparseWriter,
    /// Whether the plan has any sidecar.
    has_sidecars: bool,
    done_bytes: u64,
    /// The bytes to write, if they are known.
    total_bytes: Option<u64>,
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
                    printable(&self.job.options.path_of(path).to_string_lossy())
                ),
                "fix the cause and run the same command to continue",
            ))),
            Ok(()) => Ok(()),
        }
    }

    /// Narrows an existing directory. If it would still expose its files, they are not restored.
    fn narrow_directory(&mut self, step: &Step) -> Result<()> {
        let Some(saved) = step.node.saved_access() else { return Ok(()) };
        match self.destination.narrow(&step.path, saved) {
            Ok(Narrowing::Done) => {}
            Ok(Narrowing::StillWritable(reason)) => {
                self.report.add_unset_attribute(&step.path, reason);
            }
            Ok(Narrowing::StillExposed(reason)) => {
                cancel_subtree(self.db, step)?;
                self.report.failed.add(&step.path, reason);
            }
            Err(error) => {
                cancel_subtree(self.db, step)?;
                self.record_failure(&step.path, Err(error))?;
            }
        }
        Ok(())
    }

    /// Creates a directory. If that fails, the steps below it are cancelled.
    fn make_directory(&mut self, step: &Step) -> Result<()> {
        let created = self.destination.resolve(&step.path).and_then(|final_path| {
            if final_path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
                attributes::restrict(&*self.destination.directory(&step.path)?, step, self.job);
            } else {
                if step.replace {
                    fs::remove_file(&*final_path)?;
                }
                DirBuilder::new().mode(initial_mode(&step.node)).create(&*final_path)?;
            }

            attributes::apply_policy(&final_path, step, self.job, self.report);
            Ok(())
        });

        if created.is_err() {
            // The name may be taken by a symbolic link, which later steps must not follow.
            cancel_subtree(self.db, step)?;
        }
        self.record_failure(&step.path, created)
    }

    /// Opens the temporary file of a step, and creates it on first use. The outer error is from the
    /// database, and the inner one from the filesystem.
    fn open_file(&mut self, step: &Step) -> Result<io::Result<File>> {
        let final_path = match self.destination.resolve(&step.path) {
            Ok(final_path) => final_path,
            Err(error) => return Ok(Err(error)),
        };
        let db = self.db;
        let path = temporary_path(&final_path, &step.node);
        let mut select = db.prepare_cached("SELECT inode FROM started WHERE step = ?")?;
        let known_inode: Option<i64> = select.query_row([step.id], |row| row.get(0)).optional()?;

        let create = known_inode.is_none() && !step.resumed;
        let file = match open_temporary(&path, step, create) {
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
            attributes::apply_policy(&path, step, self.job, self.report);
        }

        Ok(Ok(file))
    }

    /// Syncs a complete file if it replaces another, sets its attributes and gives it its name.
    fn complete(&mut self, step: &Step, file: File) -> Result<()> {
        let size = step.node.size();
        if file.metadata()?.len() != size {
            file.set_len(size)?;
        }

        if step.replace || step.is_blocked {
            file.sync_all()?;
        }

        let handle = close_written(file)?;
        attributes::apply(&handle, step, self.job, self.report);
        drop(handle);
        self.publish_unless_sidecar(step)
    }

    /// Gives the temporary file of a step its name. A sidecar waits for [`Self::finish_sidecars`],
    /// and so does a database that replaces another.
    fn publish_unless_sidecar(&mut self, step: &Step) -> Result<()> {
        let db = self.db;
        let is_listed = |sql| -> Result<bool> {
            Ok(self.has_sidecars && db.prepare_cached(sql)?.exists([&step.path])?)
        };
        if is_listed("SELECT 1 FROM sidecars WHERE path = ?")? {
            return Ok(());
        }
        if is_listed("SELECT 1 FROM sidecars WHERE database = ?")? {
            // Another name of a hard-linked file is made from this one, which therefore cannot wait.
            let waiting_step = (step.replace && step.node.link.is_none()).then_some(step.id);
            db.execute(
                "INSERT OR REPLACE INTO databases VALUES (?, ?)",
                params![step.path, waiting_step],
            )?;
            if waiting_step.is_some() {
                return Ok(());
            }
        }
        self.publish(step)
    }

    fn publish(&mut self, step: &Step) -> Result<()> {
        if step.is_blocked {
            self.remove_newer_names(Some(step.id))?;
        }

        let final_path = self.destination.resolve(&step.path)?;
        publish(&temporary_path(&final_path, &step.node), &final_path, step.replace)?;
        self.report.files += 1;
        self.report.bytes += step.node.size();
        let is_in_mount = self.job.grafter.is_some();
        self.report.unprotected += u64::from(is_in_mount && is_marked_ignored(&final_path));
        Ok(())
    }

    /// Drops the rest of a file's work, and its temporary file.
    fn abandon(&mut self, step: &Step) -> Result<()> {
        self.db.execute("DELETE FROM wants WHERE step = ?", [step.id])?;
        self.db.execute("INSERT OR IGNORE INTO abandoned VALUES (?)", [&step.path])?;
        let final_path = self.destination.resolve(&step.path);
        if let Err(error) = final_path
            .and_then(|resolved| remove_if_present(&temporary_path(&resolved, &step.node)))
        {
            tracing::debug!(%error, "cannot remove a temporary file");
        }
        Ok(())
    }

    fn is_abandoned(&self, path: &[u8]) -> Result<bool> {
        Ok(self.db.prepare_cached("SELECT 1 FROM abandoned WHERE path = ?")?.exists([path])?)
    }

    /// Reports a step that has failed, and abandons it. An error that affects other names too is
    /// returned. The temporary file then stays if a later run can continue it.
    fn settle(&mut self, step: &Step, outcome: Result<()>) -> Result<()> {
        let reported = match outcome {
            Ok(()) => return Ok(()),
            Err(BackupError::Damaged(reason)) => {
                self.report.damaged.add(&step.path, reason);
                Ok(())
            }
            Err(BackupError::Io(error)) => self.record_failure(&step.path, Err(error)),
            Err(error) => Err(error),
        };

        if reported.is_ok() || self.job.source.data().parts().is_none() {
            self.abandon(step)?;
        }
        reported
    }

    fn count_written(&mut self, len: usize) -> Result<()> {
        self.done_bytes += len as u64;
        (self.progress)("bytes restored", self.done_bytes, self.total_bytes)
    }

    /// Writes a whole file from a source without parts.
    fn write_file(&mut self, step: &Step) -> Result<()> {
        let Some(content) = step.node.data() else { return Ok(()) };
        let final_path = self.destination.resolve(&step.path)?;
        let path = temporary_path(&final_path, &step.node);
        let file = open_temporary(&path, step, true)?;
        attributes::apply_policy(&path, step, self.job, self.report);

        let source = self.job.source;
        source.data().read(content, &mut |offset, data| {
            self.sparse.write(&file, offset, data)?;
            self.count_written(data.len())
        })?;
        self.complete(step, file)
    }

    /// Writes a block to every range that needs it, and completes the files that then lack nothing.
    fn write_block(&mut self, block: &Block) -> Result<()> {
        let key = cid::bytes(&block.cid);
        let mut next = PendingRange::find(self.db, &key)?;
        if next.is_none() {
            return Ok(());
        }

        let data = leaf_content(block)?;
        while let Some(range) = next {
            self.write_range(&block.cid, &data, &range)?;
            next = PendingRange::find(self.db, &key)?;
        }
        Ok(())
    }

    /// Writes the leaf `id` to one range and removes the range from `wants`. If that fails, the
    /// whole file is abandoned.
    fn write_range(&mut self, id: &Cid, data: &[u8], range: &PendingRange) -> Result<()> {
        let step;
        let file;
        if let Some(open) = self.last_open.take().filter(|open| open.step.id == range.step) {
            step = open.step;
            file = Ok(open.file);
        } else {
            step = Step::load(self.db, range.step)?;
            file = self.open_file(&step)?;
        }

        if data.len() as u64 != range.len.cast_unsigned() {
            let damage = BackupError::Damaged(format!("{id} has the wrong size"));
            return self.settle(&step, Err(damage));
        }

        let remove_range = "DELETE FROM wants WHERE cid = ? AND step = ? AND offset = ?";
        let key = params![cid::bytes(id), range.step, range.offset];
        self.db.prepare_cached(remove_range)?.execute(key)?;
        let has_more = "SELECT 1 FROM wants WHERE step = ?";
        let is_last = !self.db.prepare_cached(has_more)?.exists([range.step])?;

        let offset = range.offset.cast_unsigned();
        let written = file.and_then(|file| {
            // A leftover may hold other bytes where the leaf has zeros.
            if step.resumed {
                file.write_all_at(data, offset)?;
            } else {
                self.sparse.write(&file, offset, data)?;
            }
            Ok(file)
        });
        match written {
            Ok(file) if is_last => {
                let completed = self.complete(&step, file);
                self.settle(&step, completed)?;
            }
            Ok(file) => self.last_open = Some(OpenStep { step, file }),
            Err(error) => self.settle(&step, Err(error.into()))?,
        }
        self.count_written(data.len())
    }

    /// Writes the pending ranges of the steps with this `priority`, and whatever else the parts that
    /// hold them supply. A file that needs a lost block is abandoned.
    fn read_parts(&mut self, parts: &dyn Parts, priority: bool) -> Result<()> {
        let db = self.db;
        let select_pending = "SELECT cid, step FROM wants CROSS JOIN steps ON id = step
                              WHERE step >= ? AND priority = ? ORDER BY step, offset LIMIT 1";
        let mut first_step = 0;
        loop {
            let pending: Option<(Vec<u8>, i64)> = (db.prepare_cached(select_pending)?)
                .query_row(params![first_step, priority], |row| Ok((row.get(0)?, row.get(1)?)))
                .optional()?;
            let Some((key, step)) = pending else { return Ok(()) };
            first_step = step;

            let id = Cid::try_from(key).map_err(io::Error::other)?;
            let read = parts.read_around(&id, &mut |block| self.write_block(block));
            if let Err(reason) = catch_damage(read)? {
                self.settle(&Step::load(db, step)?, Err(BackupError::Damaged(reason)))?;
            }
        }
    }

    /// Writes the contents of the files with this `priority`.
    fn write_contents(&mut self, priority: bool) -> Result<()> {
        if let Some(parts) = self.job.source.data().parts() {
            return self.read_parts(parts, priority);
        }

        let files = format!("priority = {priority} AND {}", StepKind::File.in_order("ASC"));
        Step::each(self.db, &files, &mut |step| {
            let written = self.write_file(&step);
            self.settle(&step, written)
        })
    }

    /// Creates a link, an empty file or a special file under its temporary name, and renames it.
    fn make_name(&mut self, step: &Step) -> Result<()> {
        let node = &step.node;
        let final_path = self.destination.resolve(&step.path)?;
        let path = temporary_path(&final_path, node);
        remove_if_present(&path)?;

        if let Some(link_source) = &step.link_source {
            if self.is_abandoned(link_source)? {
                let reason = "a hard link to a file that was not restored";
                return Err(BackupError::Damaged(reason.into()));
            }
            fs::hard_link(&*self.destination.resolve(link_source)?, &path)?;
        } else {
            let created = if node.kind == FileKind::File {
                open_temporary(&path, step, true)?
            } else {
                create_empty(&path, node.kind, &node.target, node.rdev)?
            };
            attributes::apply_policy(&path, step, self.job, self.report);
            attributes::apply(created, step, self.job, self.report);
        }
        self.publish_unless_sidecar(step)
    }

    /// Narrows the existing directories, and creates the others, each before those below it.
    fn make_directories(&mut self) -> Result<()> {
        let db = self.db;
        Step::each(db, &StepKind::Narrow.in_order("ASC"), &mut |step| {
            self.narrow_directory(&step)
        })?;
        // These directories get nothing else from the source, so later phases must not see them.
        db.execute("DELETE FROM steps WHERE kind = ?", [StepKind::Narrow as u8])?;

        Step::each(db, &StepKind::Directory.in_order("ASC"), &mut |step| self.make_directory(&step))
    }

    /// Creates the names that need no content, and updates the attributes of the existing ones.
    fn make_names(&mut self) -> Result<()> {
        Step::each(self.db, &StepKind::Name.in_order("ASC"), &mut |step| {
            let made = self.make_name(&step);
            self.settle(&step, made)
        })?;

        Step::each(self.db, &StepKind::Attributes.in_order("ASC"), &mut |step| {
            let updated = self.update_attributes(&step);
            self.record_failure(&step.path, updated)
        })
    }

    /// Sets the attributes of the directories, each after those below it.
    fn finish_directories(&mut self) -> Result<()> {
        Step::each(self.db, &StepKind::Directory.in_order("DESC"), &mut |step| {
            let directory = match self.destination.directory(&step.path) {
                Ok(directory) => directory,
                Err(error) => return self.record_failure(&step.path, Err(error)),
            };
            attributes::apply(&*directory, &step, self.job, self.report);
            Ok(())
        })
    }

    /// Sets the immutable and append-only flags. This comes last, because they forbid other
    /// changes.
    fn apply_flags(&mut self) -> Result<()> {
        if !self.job.options.attributes {
            return Ok(());
        }

        let has_flags =
            "kind IS NOT NULL AND has_flags AND path NOT IN (SELECT path FROM abandoned)";
        Step::each(self.db, has_flags, &mut |step| {
            attributes::apply_flags(self.destination, &step, self.report);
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
        let changes_owner = rustix::process::geteuid().is_root()
            && step.node.uid.is_some_and(|uid| uid != metadata.uid());
        if kind_of(&metadata) != step.node.kind || (changes_owner && self.job.options.attributes) {
            return Err(replaced());
        }

        attributes::apply_policy(&final_path, step, self.job, self.report);
        attributes::apply(existing, step, self.job, self.report);
        Ok(())
    }
}

/// Cancels the steps for a directory and for everything below it.
fn cancel_subtree(db: &Connection, directory: &Step) -> Result<()> {
    let below = "path = ?1 OR substr(path, 1, length(?2)) = ?2";
    let subtree_steps = format!("SELECT id FROM steps WHERE {below}");
    let arguments = params![directory.path, [directory.path.as_slice(), b"/"].concat()];
    db.execute(&format!("DELETE FROM wants WHERE step IN ({subtree_steps})"), arguments)?;
    db.execute(&format!("DELETE FROM removals WHERE {below}"), arguments)?;
    db.execute(&format!("DELETE FROM sidecars WHERE {below}"), arguments)?;
    db.execute(&format!("UPDATE steps SET kind = NULL WHERE id IN ({subtree_steps})"), arguments)?;
    Ok(())
}

/// Opens a temporary file for writing, without following a symbolic link. With `create`, the file
/// is made anew, and replaces any that has its name.
fn open_temporary(path: &Path, step: &Step, create: bool) -> io::Result<File> {
    let mut options = File::options();
    options.write(true).create_new(create).mode(initial_mode(&step.node));
    options.custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK);

    match options.open(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            fs::remove_file(path)?;
            options.open(path)
        }
        result => result,
    }
}

/// Executes the plan, and syncs the destination's filesystem.
pub(super) fn write(
    job: Job<'_>,
    destination: &Destination,
    report: &mut Restored,
    progress: Progress<'_>,
) -> Result<()> {
    let db = job.db;
    let top_error = || BackupError::at(&destination.path);
    let top = destination.directory(b"").map_err(top_error())?;
    // The directory is opened now for the final sync, because its saved mode may forbid opening it.
    let directory = File::open(top.itself()).map_err(top_error())?;

    // Only a restore from parts leaves files that a later run continues.
    let has_parts = job.source.data().parts().is_some();
    let marker = top.entry(IN_PROGRESS);
    if job.is_fresh && has_parts && marker.symlink_metadata().is_err() {
        File::create_new(&marker).map_err(top_error())?;
    }

    let wanted: i64 =
        db.query_row("SELECT coalesce(sum(len), 0) FROM wants", [], |row| row.get(0))?;
    let mut writer = Writer {
        job,
        db,
        destination,
        report,
        progress,
        last_open: None,
        sparse: SparseWriter::default(),
        has_sidecars: db.prepare("SELECT 1 FROM sidecars")?.exists([])?,
        done_bytes: 0,
        total_bytes: has_parts.then_some(wanted.cast_unsigned()),
    };

    writer.make_directories()?;
    // The files that the user has given priority are restored in a first round.
    for priority in [true, false] {
        writer.write_contents(priority)?;
        writer.graft_files(priority)?;
    }

    writer.last_open = None;
    writer.make_names()?;
    writer.finish_sidecars()?;
    writer.set_origins()?;
    writer.remove_newer_names(None)?;
    if job.is_fresh {
        remove_if_present(&marker).map_err(top_error())?;
    }

    writer.finish_directories()?;
    writer.apply_flags()?;
    rustix::fs::syncfs(&directory).map_err(|errno| top_error()(errno.into()))
}
