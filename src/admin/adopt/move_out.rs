//! `cairn leave`: writes the volume's files into a plain folder, and frees their local blocks.
//!
//! Nothing is unlinked in the volume. Its local store becomes a cache, so the backends and the
//! metadata stay as they are.
//!
//! [`prepare`] lists the files in the [`Ledger`], where an [`Item`] is one file with all its hard
//! links. [`leave`] writes them in batches. Each file is written to a temporary *work directory* in
//! the folder, synced and verified before it gets its name. Its blocks are dropped only after that,
//! which frees the space for later batches.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use cairnfs_base::runtime::{
    Directory, DiskSpace, Refusal, Reopened, SavedAttributes, failpoint, free_inodes, has_writer,
    open_entry, rename_new,
};
use cairnfs_base::types::error::{Result, damaged, failed};
use cairnfs_base::types::{ByteSize, Cid, FileKind, Ino, Suggestion};
use cairnfs_metadata::DentryRecord;
use cairnfs_vfs::fuse::OwnerMap;
use cairnfs_volume::Volume;
use cairnfs_volume::config::{Config, LocalChange, LocalRole, Settings};
use cairnfs_volume::mountpoint::transition::Transition;
use cairnfs_volume::protocol::handler::{Progress, ProgressReport};

use super::attributes::{Attributes, flags_of, make_writable, set_flags, set_flags_of_file};
use super::contents::map_in_parallel;
use super::folder::{
    Folder, RESERVE_BYTES, WORK_DIRECTORY, if_present, move_without_replacing, open_for_reading,
    spare_bytes,
};
use super::ledger::{DirectoryRow, Item, Ledger, Link, State};
use super::plain_files::PlainFiles;
use super::protection::{wait_for_checkpoint, wait_for_verified_contents};
use super::readoption::record_departure;
use super::report::{Findings, Moved, ProgressMeter, cannot};
use super::staging::Staging;
use crate::ticking::with_ticks;

const PAGE_ENTRIES: usize = 1024;
/// The least space that a directory takes, and the unit in which a file takes it.
const BLOCK_BYTES: u64 = 4096;
/// On a nearly full disk, a batch may still use the free space divided by this number. Smaller
/// batches would be slow, because each costs two syncs of the whole filesystem.
const MIN_BATCH_DIVISOR: u64 = 8;
/// The number of file contents whose local blocks are dropped together. It is large, because each
/// drop reads the whole block index.
const CONTENTS_PER_DROP: usize = 65_536;

/// Returns whether a volume that has left its folder still has files to write.
pub fn is_unfinished(volume: &Path) -> bool {
    Ledger::exists(volume)
}

/// Lists the files, checks that they fit, waits for the backends unless `force` is set, and makes
/// the volume read-only. After a failure the volume can be mounted as before.
pub fn prepare(volume: &Volume, folder: &Path, force: bool, progress: Progress<'_>) -> Result<()> {
    // The mode of an unmounted mountpoint may keep even its owner out. This guard lifts that.
    let _reopened = Reopened::at(folder).map_err(cannot("open", folder))?;
    let opened = Folder::open(folder).map_err(cannot("open", folder))?;
    // Fail early if another user's directory has the name of the work directory.
    opened.existing_work_directory().map_err(cannot("write to", folder))?;
    if Transition::Adopting.folder(&volume.dir)?.is_some() {
        // An adoption is unfinished, and has to be undone first. Check beforehand that this can
        // succeed, so that a refusal leaves the adoption and its notice to the user as they are.
        if !force {
            wait_for_checkpoint(volume)?;
            check_space_to_undo(volume, folder)?;
        }
        super::move_in::abandon(volume, &opened)?;
    }

    volume.vfs.commit_all()?;
    Ledger::delete(&volume.dir)?;
    let ledger = Ledger::open(&volume.dir)?;
    let needs = list_tree(volume, &ledger)?;
    if !force {
        check_space(volume, folder, ledger.bytes(State::Found)?, &needs)?;
        wait_for_replication(volume, progress)?;
        ledger.for_each_batch(State::Found, |items| {
            wait_for_verified_contents(volume, &content_roots(volume, items)?)
        })?;
    }

    // The record of the departure is metadata, so the checkpoint below includes it.
    record_departure(volume, folder)?;
    if !force {
        wait_for_checkpoint(volume)?;
    }

    ledger.commit()?;
    failpoint::reach("leave.listed");
    Transition::Left.begin(&volume.dir, folder)?;
    failpoint::reach("leave.begun");
    Ok(())
}

/// Waits for the pending uploads, without a deadline.
fn wait_for_replication(volume: &Volume, progress: Progress<'_>) -> Result<()> {
    let total = volume.replicator.progress().pending;
    let deadline = None;
    volume.drain(deadline, &mut |replication| {
        let done = total.saturating_sub(replication.pending);
        progress(ProgressReport { what: "files replicated".into(), done, total: Some(total) });
    })?;
    Ok(())
}

/// Turns the local store into a cache, so that the next session can drop local blocks without
/// downloading them again. Does nothing for a volume without backends.
pub fn become_cache(volume: &Path) -> Result<()> {
    let config = Settings::load(volume).map_err(failed)?;
    if config.backends.is_empty() || config.store.role == LocalRole::Cache {
        return Ok(());
    }
    let change = LocalChange { role: Some(LocalRole::Cache), cache_bytes: None };
    Config::set_local(volume, &change).map_err(failed)
}

/// The disk resources that the plain files need, besides their bytes.
#[derive(Default)]
struct DiskNeeds {
    largest_bytes: u64,
    /// The blocks of the directories, and the unused ends of the files' last blocks.
    overhead_bytes: u64,
    inodes: u64,
}

/// Adds the live tree to the ledger, and returns what it needs on disk.
fn list_tree(volume: &Volume, ledger: &Ledger) -> Result<DiskNeeds> {
    let mut needs = DiskNeeds::default();
    ledger.add_directory(None, Path::new(""), Some(Ino::ROOT))?;
    ledger.visit_top_down(|row| {
        let Some(ino) = row.ino else { return Ok(()) };
        let mut after = 0;
        loop {
            let page = volume.namespace.read_directory(ino, after, PAGE_ENTRIES)?;
            for (name, entry) in &page.entries {
                let name = OsStr::from_bytes(name.as_bytes());
                after = entry.cookie;
                if ino == Ino::ROOT && name == WORK_DIRECTORY {
                    return Err(failed(format!(
                        "the move needs the name /{WORK_DIRECTORY}; rename it"
                    )));
                }
                list_entry(volume, ledger, &row, name, entry, &mut needs)?;
            }

            if page.last {
                return Ok(());
            }
        }
    })?;
    Ok(needs)
}

/// Adds one entry of `parent` to the ledger. An inode with several names counts once in `needs`.
fn list_entry(
    volume: &Volume,
    ledger: &Ledger,
    parent: &DirectoryRow,
    name: &OsStr,
    entry: &DentryRecord,
    needs: &mut DiskNeeds,
) -> Result<()> {
    if entry.kind == FileKind::Directory {
        ledger.add_directory(Some(parent.id), &parent.path.join(name), Some(entry.ino))?;
        needs.inodes += 1;
        needs.overhead_bytes += BLOCK_BYTES;
        return Ok(());
    }

    let record = volume.namespace.inode(entry.ino)?;
    let bytes = record.size.saturating_sub(record.holes);
    let Ino(inode) = entry.ino;
    ledger.add_link(parent.id, name, Some(inode), bytes)?;
    if record.nlink == 1 || ledger.link_count(inode)? == 1 {
        needs.inodes += 1;
        needs.largest_bytes = needs.largest_bytes.max(bytes);
        // The unused remainder of the file's last block.
        needs.overhead_bytes += bytes.wrapping_neg() % BLOCK_BYTES;
    }
    Ok(())
}

/// Fails unless the folder's disk has the inodes and the space for `bytes` of plain files. If the
/// volume is on the same disk, the blocks that the move frees count as space.
fn check_space(volume: &Volume, folder: &Path, bytes: u64, needs: &DiskNeeds) -> Result<()> {
    if let Some(free) = free_inodes(folder).filter(|free| *free < needs.inodes) {
        return Err(failed(format!(
            "the plain files need {} inodes, and the folder's disk has {free}",
            needs.inodes
        )));
    }

    let device = |path: &Path| fs::metadata(path).map(|metadata| metadata.dev());
    let folder_device = device(folder).map_err(cannot("examine", folder));
    let volume_device = device(&volume.dir).map_err(cannot("examine", &volume.dir));
    let stored = volume.store.usage()?.used_bytes;
    let freed = if folder_device? == volume_device? { stored } else { 0 };

    // A file's blocks are freed only after it is written, so the largest file exists twice.
    let data = bytes.min(bytes.saturating_sub(freed) + needs.largest_bytes);
    // The adoption left `RESERVE_BYTES` free, but the volume's metadata and its own reserves have
    // used a part of that since. So only a quarter is required here.
    let needed = data + needs.overhead_bytes + RESERVE_BYTES / 4;
    let available = DiskSpace::at(folder).map_err(cannot("examine", folder))?.available;
    if needed <= available {
        return Ok(());
    }

    Err(failed(format!(
        "the plain files need {} of free space, and the folder's disk has {}",
        ByteSize(needed),
        ByteSize(available)
    )))
}

/// Checks the space for the files of an unfinished adoption whose originals are gone.
fn check_space_to_undo(volume: &Volume, folder: &Path) -> Result<()> {
    let ledger = Ledger::temporary()?;
    let needs = list_tree(volume, &ledger)?;
    let duplicated = Ledger::open(&volume.dir)?.bytes(State::Copied)?;
    let bytes = ledger.bytes(State::Found)?.saturating_sub(duplicated);
    check_space(volume, folder, bytes, &needs)
}

/// Returns the root CIDs of the items that have content, and are not ignored.
fn content_roots(volume: &Volume, items: &[Item]) -> Result<Vec<Cid>> {
    let mut roots = Vec::new();
    for item in items {
        let record = volume.namespace.inode(item.inode()?)?;
        roots.extend(record.protected_content());
    }
    Ok(roots)
}

/// Writes the files that [`prepare`] has listed. An interrupted run is resumed.
pub fn leave(volume: &Volume, folder: &Path, progress: Progress<'_>) -> Result<Moved> {
    let ledger = Ledger::open(&volume.dir)?;
    let reopened = Reopened::at(folder).map_err(cannot("open", folder))?;
    let opened = Folder::open(folder).map_err(cannot("open", folder))?;
    drop(reopened);
    let top = opened.directory(Path::new("")).map_err(cannot("open", folder))?;
    make_writable(&top.itself()).map_err(cannot("change", folder))?;
    let resume = Suggestion::cairn("leave").path(folder).on(&volume.dir);
    let work = opened.open_or_create_work_directory(&resume).map_err(cannot("write to", folder))?;
    let staging = Staging::open(&opened, &work).map_err(cannot("write to", folder))?;

    let mut departure = Departure {
        volume,
        ledger: &ledger,
        work_directory: &work,
        staging: &staging,
        folder: &opened,
        owners: Settings::load(&volume.dir).map_err(failed)?.access.owner_map(),
        meter: ProgressMeter { progress, total: ledger.bytes(State::Found)?, done: 0 },
        failures: Findings::default(),
        moved: ledger.report()?,
    };

    departure.run()?;
    let moved = departure.moved;
    drop(ledger);
    Ledger::delete(&volume.dir)?;
    failpoint::reach("leave.ended");
    Ok(moved)
}

/// One run of `cairn leave`, which writes the files in the ledger to the plain folder.
struct Departure<'d> {
    volume: &'d Volume,
    ledger: &'d Ledger,
    folder: &'d Folder,
    work_directory: &'d Directory,
    /// The tree in which finished files wait, out of sight, until the end of the run.
    staging: &'d Staging<'d>,
    /// Maps the stored owners to those that the mount showed.
    owners: OwnerMap,
    meter: ProgressMeter<'d>,
    /// The files that could not be written. They stay in the ledger, for the next run.
    failures: Findings,
    moved: Moved,
}

impl<'d> Departure<'d> {
    fn run(&mut self) -> Result<()> {
        let ledger = self.ledger;
        let top = self.folder.path.clone();
        self.clear_work_directory().map_err(cannot("clean up", &top))?;
        ledger.visit_top_down(|row| {
            self.make_directory(&row).map_err(cannot("create", &top.join(&row.path)))
        })?;

        self.write_all_batches()?;

        self.move_staged_into_folder().map_err(cannot("move the files into", &top))?;
        if self.failures.is_empty() {
            self.folder.remove_work_directory().map_err(cannot("clean up", &top))?;
        }

        ledger.visit_bottom_up(|row| {
            let finished = if_present(self.finish_directory(&row));
            finished.map(drop).map_err(cannot("finish", &top.join(&row.path)))
        })?;
        self.sync()?;

        if self.failures.is_empty() {
            return Ok(());
        }
        Err(damaged(format!("these files are still only in the volume:{}", self.failures)))
    }

    /// Writes the listed files. Whenever the next batch exceeds the remaining `space`, and at the
    /// end, the local blocks of the written files are dropped and the space is measured again.
    fn write_all_batches(&mut self) -> Result<()> {
        let mut space = 0;
        let mut cursor = 0;
        loop {
            let items = self.ledger.next_batch(State::Found, &mut cursor, space)?;
            let needed: u64 = items.iter().map(Item::disk_bytes).sum();
            if needed > space || items.is_empty() {
                self.drop_blocks()?;
                let top = &self.folder.path;
                space = batch_bytes(top).map_err(cannot("examine", top))?;
            }

            if items.is_empty() {
                return Ok(());
            }
            space = space.saturating_sub(needed);
            self.write_batch(&items)?;
        }
    }

    /// Returns the attributes to give a plain file, with the owner that the mount showed for it.
    fn with_shown_owner(&self, attributes: &Attributes) -> SavedAttributes {
        let uid = self.owners.shown_uid(attributes.uid);
        let gid = self.owners.shown_gid(attributes.gid);
        SavedAttributes { uid, gid, ..attributes.to_saved() }
    }

    fn sync(&self) -> Result<()> {
        self.folder.sync().map_err(cannot("sync", &self.folder.path))
    }

    /// Moves the staged files into the folder.
    fn move_staged_into_folder(&mut self) -> io::Result<()> {
        let staging = self.staging;
        staging.move_all_into_folder(self.work_directory, |name, staged, top| {
            if if_present(top.entry(&name).symlink_metadata())?.is_some() {
                self.rename_conflicting(top, Path::new(&name))?;
            }

            rename_keeping_flags(staged, &top.entry(&name))?;
            failpoint::reach("leave.revealed");
            Ok(())
        })
    }

    /// Removes the temporary files, whose names are numbers.
    fn clear_work_directory(&self) -> io::Result<()> {
        for entry in fs::read_dir(self.work_directory.itself())? {
            let name = entry?.file_name();
            if name.as_bytes().iter().all(u8::is_ascii_digit) {
                fs::remove_file(self.work_directory.entry(name))?;
            }
        }
        Ok(())
    }

    /// Gives the existing entry at `path` a conflict name (`NAME.cairn-conflict-N`), because an
    /// entry of the volume needs its name.
    fn rename_conflicting(&mut self, directory: &Directory, path: &Path) -> io::Result<()> {
        let name = path.file_name().unwrap_or_default();
        let first_conflict = 1;
        let renamed =
            move_without_replacing(directory, &directory.entry(name), name, first_conflict)?;
        let display_path = self.folder.path.join(path);
        self.moved.renamed.add_at(&display_path, format_args!("now {}", renamed.display()));
        Ok(())
    }

    /// Creates a plain directory, or prepares an existing one for receiving files.
    fn make_directory(&mut self, row: &DirectoryRow) -> io::Result<()> {
        let path = &row.path;
        let Some(name) = path.file_name() else { return Ok(()) };
        let parent = self.staging.parent_of(path)?;
        if let Some(existing) = if_present(parent.below(Path::new(name)))? {
            make_writable(&existing.itself())?;
            // Restrict access before files arrive, so that they are never exposed. A failure is
            // ignored here, because `finish_directory` reports attributes that cannot be set.
            if let Some(ino) = row.ino {
                let attributes =
                    Attributes::of_inode(&self.volume.vfs, ino).map_err(io::Error::other)?;
                self.with_shown_owner(&attributes).restrict(&existing).unwrap_or_default();
            }
            return Ok(());
        }

        if if_present(parent.entry(name).symlink_metadata())?.is_some() {
            self.rename_conflicting(&parent, path)?;
        }
        DirBuilder::new().mode(0o700).create(parent.entry(name))
    }

    /// Gives a plain directory its final attributes. Those that cannot be set become warnings.
    fn finish_directory(&mut self, row: &DirectoryRow) -> io::Result<()> {
        let Some(ino) = row.ino else { return Ok(()) };
        let attributes = Attributes::of_inode(&self.volume.vfs, ino).map_err(io::Error::other)?;
        let directory = self.folder.directory(&row.path)?;
        self.record_warnings(&row.path, self.with_shown_owner(&attributes).apply(&directory));
        self.record_flags_failure(&row.path, set_flags(&directory.itself(), attributes.flags));
        failpoint::reach("leave.directory_finished");
        Ok(())
    }

    fn record_warnings(&mut self, path: &Path, warnings: impl IntoIterator<Item = Refusal>) {
        for warning in warnings {
            self.moved.warnings.add_at(&self.folder.path.join(path), warning);
        }
    }

    fn record_flags_failure(&mut self, path: &Path, result: io::Result<()>) {
        if let Err(error) = result {
            self.record_warnings(path, [Refusal { attribute: "the chattr flags".into(), error }]);
        }
    }

    /// Returns whether `result` is a success. A failure is only recorded, so that one file does not
    /// keep the others in the volume. A full disk is the exception, and ends the run.
    fn record_outcome(&mut self, item: &Item, result: io::Result<()>) -> Result<bool> {
        let Err(error) = result else { return Ok(true) };
        let display_path = self.folder.path.join(item.first().path());
        if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) {
            self.clear_work_directory().map_err(cannot("clean up", &self.folder.path))?;
            return Err(cannot("write", &display_path)(error));
        }
        self.failures.add_at(&display_path, error);
        Ok(false)
    }

    fn plain_files(&self) -> PlainFiles<'d> {
        PlainFiles {
            vfs: &self.volume.vfs,
            folder: self.folder,
            work_directory: self.work_directory,
        }
    }

    /// Writes, syncs, verifies and names the items, and then records them as copied.
    fn write_batch(&mut self, items: &[Item]) -> Result<()> {
        let plain = self.plain_files();
        let done = AtomicU64::new(self.meter.done);
        let write = |item: &Item| {
            let result = plain.write(item, &mut |bytes| {
                done.fetch_add(bytes, Ordering::Relaxed);
            });
            failpoint::reach("leave.written");
            result
        };

        let mut report = || self.meter.show(done.load(Ordering::Relaxed));
        let results = with_ticks(|| map_in_parallel(items, write), &mut report)?;
        report();

        debug_assert_eq!(results.len(), items.len(), "each item has its own result");
        let mut written = Vec::new();
        for (item, result) in items.iter().zip(results) {
            if self.record_outcome(item, result)? {
                written.push(item);
            }
        }

        self.sync()?;
        let verifications = map_in_parallel(&written, |item| plain.verify(item));
        for (item, verified) in written.iter().zip(verifications) {
            let result = verified.and_then(|()| self.install(item));
            if self.record_outcome(item, result)? {
                self.ledger.update(item, State::Copied)?;
            }
        }

        self.clear_work_directory().map_err(cannot("clean up", &self.folder.path))?;
        self.sync()?;
        failpoint::reach("leave.synced");
        self.ledger.set_report(&self.moved)?;
        self.ledger.commit()
    }

    /// Makes a link's name available in the folder, and returns the directory that will contain it.
    /// An existing entry with the same content is left from an earlier run, and is removed. Any
    /// other entry gets a conflict name.
    fn free_name(&mut self, link: &Link, ino: Ino, expected: &Attributes) -> io::Result<Directory> {
        let directory = self.staging.parent_of(&link.path())?;
        let path = directory.entry(&link.name);
        match if_present(self.plain_files().has_content(&path, ino, expected)) {
            Ok(None) => {}
            Ok(Some(true)) if !is_open_for_writing(&path, expected)? => {
                set_flags(&path, 0)?;
                fs::remove_file(&path)?;
            }
            // An entry that cannot be compared is kept too.
            _ => self.rename_conflicting(&directory, &link.path())?,
        }

        Ok(directory)
    }

    /// Gives a verified item its attributes and names.
    fn install(&mut self, item: &Item) -> io::Result<()> {
        let ino = item.inode()?;
        let attributes = Attributes::of_inode(&self.volume.vfs, ino).map_err(io::Error::other)?;
        let first = item.first();
        let temporary = self.work_directory.entry(first.work_name());
        // The flags are set last, through a descriptor that is opened now: once the file has its
        // name, another program could put a different file there.
        let file_for_flags = (attributes.flags != 0).then(|| open_for_reading(&temporary));
        self.record_warnings(
            &first.path(),
            self.with_shown_owner(&attributes).apply(open_entry(&temporary)?),
        );
        for link in &item.links[1..] {
            let directory = self.free_name(link, ino, &attributes)?;
            fs::hard_link(&temporary, directory.entry(&link.name))?;
            failpoint::reach("leave.linked");
        }

        let directory = self.free_name(first, ino, &attributes)?;
        rename_new(&temporary, &directory.entry(&first.name))?;
        failpoint::reach("leave.named");

        if let Some(file) = file_for_flags {
            let set = file.and_then(|file| set_flags_of_file(&file, attributes.flags));
            self.record_flags_failure(&first.path(), set);
        }
        Ok(())
    }

    /// Frees the local blocks of the items whose plain copies are durable.
    fn drop_blocks(&self) -> Result<()> {
        let mut pending = HashSet::new();
        let discard = |roots: HashSet<Cid>| self.volume.evictor.discard(&roots).map_err(failed);
        self.ledger.for_each_batch(State::Copied, |items| {
            pending.extend(content_roots(self.volume, items)?);
            if pending.len() >= CONTENTS_PER_DROP {
                discard(std::mem::take(&mut pending))?;
            }
            Ok(())
        })?;

        discard(pending)?;
        failpoint::reach("leave.dropped");
        self.ledger.forget_all(State::Copied)?;
        self.ledger.commit()
    }
}

/// Renames an entry without replacing another. The immutable and append-only flags forbid a rename,
/// so they are cleared for it, and set again even if it fails.
fn rename_keeping_flags(from: &Path, to: &Path) -> io::Result<()> {
    let flags = flags_of(from)?;
    if flags == 0 {
        return rename_new(from, to);
    }

    let file = open_for_reading(from)?;
    set_flags_of_file(&file, 0)?;
    let renamed = rename_new(from, to);
    set_flags_of_file(&file, flags)?;
    renamed
}

fn is_open_for_writing(path: &Path, attributes: &Attributes) -> io::Result<bool> {
    Ok(attributes.kind == FileKind::File && has_writer(&open_for_reading(path)?)? == Some(true))
}

/// Returns how many bytes the next batch may write.
fn batch_bytes(folder: &Path) -> io::Result<u64> {
    Ok(spare_bytes(folder)?.max(DiskSpace::at(folder)?.available / MIN_BATCH_DIVISOR))
}
