//! `cairn adopt`: moves a folder's files into the volume, in passes until the folder is empty.
//!
//! The files in the folder are the originals, and their counterparts in the volume the *copies*. An
//! [`Item`] is one file with all its hard links.
//!
//! Each pass lists the folder, copies the new entries, waits until a backend has the copies, and
//! removes the originals. The [`Ledger`] records each step, so an interrupted run can resume.
//! Originals are removed as late as the free space allows, so with enough space the folder stays
//! complete while its files are uploaded.

use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use cairnfs_base::runtime::failpoint;
use cairnfs_base::types::error::{Result, busy, failed};
use cairnfs_base::types::{FileKind, Ino, counted};
use cairnfs_metadata::{RESTORE_POINTS_FOLDER, SNAPSHOTS_FOLDER};
use cairnfs_volume::Volume;
use cairnfs_volume::mountpoint::adopted::AdoptedFolder;
use cairnfs_volume::mountpoint::transition::Transition;
use cairnfs_volume::protocol::handler::Progress;

use super::attributes::{Attributes, set_inode_flags};
use super::folder::{Folder, WORK_DIRECTORY, conflict_name, if_present, spare_bytes};
use super::ledger::{DirectoryRow, Item, Ledger, Link, State};
use super::original::Original;
use super::originals::{Originals, lookup_in_volume, volume_name};
use super::protection::{wait_for_checkpoint, wait_for_verified_contents};
use super::readoption::{clear_superseded_files, end_replacement, take_snapshot};
use super::report::{Findings, Moved, ProgressMeter, cannot};
use super::survey::Survey;

/// The number of passes after which a folder that other programs keep changing is reported as busy.
const MAX_PASSES: u32 = 8;
/// The number of listings after which a file that stays open for writing stops the adoption.
const WRITER_CHECKS: u32 = 5;
/// The pause between those listings.
const WRITER_PAUSE: Duration = Duration::from_secs(1);
/// The states of items that have both an original and a copy.
const DUPLICATED_STATES: [State; 2] = [State::Removing, State::Copied];
/// Uploading counts for this many parts of the progress, and copying, verifying and removing for
/// one each.
const UPLOAD_PARTS: u64 = 7;
const ALL_PARTS: u64 = UPLOAD_PARTS + 3;

/// Moves everything in `folder`, a canonical path, into the root of the volume. An interrupted
/// adoption is resumed.
pub fn adopt(volume: &Volume, folder: &Path, progress: Progress<'_>) -> Result<Moved> {
    let opened = Folder::open(folder).map_err(cannot("open", folder))?;
    // A marker in the volume directory names the folder of an unfinished adoption. Without one,
    // this is a new adoption, and any ledger is left over from an earlier move.
    if Transition::Adopting.folder(&volume.dir)?.is_none() {
        Ledger::delete(&volume.dir)?;
        Transition::Adopting.begin(&volume.dir, folder)?;
    }
    volume.namespace.facts.note_adoption()?;

    // The directories above a new volume must be durable too.
    Folder::open(&volume.dir).and_then(|dir| dir.sync()).map_err(cannot("sync", &volume.dir))?;
    failpoint::reach("adopt.begun");

    let is_replacing = clear_superseded_files(volume, &opened)?;
    let ledger = Ledger::open(&volume.dir)?;
    let mut adoption =
        Adoption { is_replacing, ..Adoption::new(volume, &opened, &ledger, progress) };
    if let Err(failure) = adoption.run() {
        if let Err(error) = adoption.originals.put_all_back() {
            tracing::error!(%error, "some originals stay in {WORK_DIRECTORY} until the next run");
        }
        return Err(failure);
    }

    let moved = adoption.moved;
    end_adoption(volume, &opened, ledger)?;
    Ok(moved)
}

/// Ends an unfinished adoption, so that each file is either in the folder or in the volume.
pub(super) fn abandon(volume: &Volume, folder: &Folder) -> Result<()> {
    clear_superseded_files(volume, folder)?;
    end_replacement(volume)?;
    let ledger = Ledger::open(&volume.dir)?;
    let mut silent = |_| {};
    let adoption = Adoption::new(volume, folder, &ledger, &mut silent);
    adoption.undo_incomplete_steps()?;
    adoption.originals.discard_all(State::Copied)?;
    adoption.finish_directories()?;
    end_adoption(volume, folder, ledger)
}

/// Removes the work directory, the volume's record of the unfinished adoption, and the ledger.
fn end_adoption(volume: &Volume, folder: &Folder, ledger: Ledger) -> Result<()> {
    let removed = folder.remove_work_directory().and_then(|()| folder.sync());
    removed.map_err(cannot("remove", &folder.path.join(WORK_DIRECTORY)))?;
    failpoint::reach("adopt.emptied");
    drop(ledger);
    Transition::Adopting.end(&volume.dir)?;
    failpoint::reach("adopt.ended");
    Ledger::delete(&volume.dir)
}

/// The number of bytes that have passed each stage, for the progress report.
#[derive(Default, Clone, Copy)]
struct StageBytes {
    copied: u64,
    /// The bytes that were uploaded when the last wait for the backends ended.
    uploaded: u64,
    /// The volume's total of bytes uploaded to all backends, at that time.
    upload_total_at_wait: u64,
    verified: u64,
    removed: u64,
}

/// One run of `cairn adopt`.
struct Adoption<'a> {
    volume: &'a Volume,
    ledger: &'a Ledger,
    originals: Originals<'a>,
    meter: ProgressMeter<'a>,
    stage_bytes: StageBytes,
    /// Whether the folder replaces the volume's files. The volume's existing directories then get
    /// the attributes of the folder's.
    is_replacing: bool,
    moved: Moved,
}

impl<'a> Adoption<'a> {
    fn new(
        volume: &'a Volume,
        folder: &'a Folder,
        ledger: &'a Ledger,
        progress: Progress<'a>,
    ) -> Self {
        Self {
            volume,
            ledger,
            originals: Originals { volume, folder, ledger },
            meter: ProgressMeter { progress, total: 0, done: 0 },
            stage_bytes: StageBytes::default(),
            is_replacing: false,
            moved: Moved::default(),
        }
    }

    /// Repeats the passes until the folder is empty, and fails after [`MAX_PASSES`].
    fn run(&mut self) -> Result<()> {
        self.undo_incomplete_steps()?;
        for state in DUPLICATED_STATES {
            self.stage_bytes.copied += self.ledger.bytes(state)?;
        }
        self.scan_folder()?;
        end_replacement(self.volume)?;

        for _ in 0..MAX_PASSES {
            self.meter.total = self.stage_bytes.copied + self.ledger.bytes(State::Found)?;
            self.copy_listed_items()?;
            self.wait_until_backend_has_copies()?;

            // Look for changed, new and open files before removing anything. If a program keeps
            // writing, the run then stops while the folder is still complete.
            self.originals.discard_outdated()?;
            self.commit()?;
            self.scan_folder()?;
            if !self.ledger.has_items(State::Found)? {
                self.remove_originals()?;
                if self.scan_folder()?.files == 0 && self.move_directories()? {
                    return Ok(());
                }
            }
        }

        let mut changing = Findings::default();
        let mut cursor = 0;
        for item in self.ledger.next_batch(State::Found, &mut cursor, u64::MAX)? {
            changing.add_at(&self.originals.folder.path.join(item.first().path()), "changed again");
        }
        Err(busy(format!("a program keeps changing the folder:{changing}")).with_hint("close it"))
    }

    /// Undoes the incomplete steps of an earlier run.
    fn undo_incomplete_steps(&self) -> Result<()> {
        self.originals.put_all_back()?;
        self.originals.discard_all(State::Copying)?;

        // The copy of a file that was deleted meanwhile must be discarded: a database's stale
        // journal, for example, would roll the database back. But the user may have deleted the
        // file in the belief that the volume has it, so a snapshot keeps the copies first.
        let missing = self.originals.count_missing()?;
        if missing > 0 {
            let name = take_snapshot(self.volume)?;
            tracing::warn!(
                "{} left the folder since the interruption; the snapshot {name} keeps the copies",
                counted(missing, "file has", "files have")
            );
        }
        self.originals.discard_outdated()?;
        self.commit()
    }

    /// Commits the volume first, so that the ledger never refers to a change that a crash undid.
    fn commit(&self) -> Result<()> {
        self.volume.vfs.commit_all().map_err(cannot("write to", &self.volume.dir))?;
        failpoint::reach("adopt.committed");
        self.ledger.commit()
    }

    /// Reports the progress, as a weighted sum of the stages.
    fn report_progress(&mut self) {
        // The registry counts every upload, and each byte goes to several backends. Dividing by the
        // number of remote copies estimates how much of the folder has been uploaded since.
        let StageBytes { copied, uploaded, upload_total_at_wait, verified, removed } =
            self.stage_bytes;
        let local_copies = u64::from(!self.volume.registry.is_local_cache());
        let copies = u64::from(self.volume.policy.read().target).saturating_sub(local_copies);
        let sent = self.volume.registry.uploaded_bytes().saturating_sub(upload_total_at_wait)
            / copies.max(1);
        let uploaded = copied.min(uploaded + sent);

        let weighted = copied + uploaded * UPLOAD_PARTS + verified.min(copied) + removed;
        self.meter.show(weighted / ALL_PARTS);
    }

    /// Lists the entries that are new, and creates their directories.
    fn scan_folder(&mut self) -> Result<Survey> {
        let survey = self.list_once_writers_are_gone()?;
        let is_merging = self.is_merging()?;
        let ledger = self.ledger;
        ledger.visit_top_down(|row| self.make_directory(&row, is_merging))?;
        self.commit()?;
        Ok(survey)
    }

    /// Enters the folder's entries in the ledger. While a program has one of the files open for
    /// writing, this is repeated, up to [`WRITER_CHECKS`] times in all.
    fn list_once_writers_are_gone(&self) -> Result<Survey> {
        let mut checks = 0;
        loop {
            self.ledger.forget_all(State::Found)?;
            let survey = Survey::record_in_ledger(self.originals.folder, self.ledger, &mut |_| {})?;
            survey.refuse_obstacles()?;
            checks += 1;
            let Err(failure) = survey.refuse_writers() else { return Ok(survey) };
            if checks >= WRITER_CHECKS || self.volume.shutdown.wait(WRITER_PAUSE) {
                return Err(failure);
            }
        }
    }

    /// Returns whether the folder is merged into an existing tree, whose directories then keep
    /// their own attributes. The first survey decides, and the ledger keeps its decision.
    fn is_merging(&self) -> Result<bool> {
        Ok(match self.ledger.top()?.filter(|top| top.ino.is_some()) {
            Some(top) => top.is_merged,
            None if self.is_replacing => false,
            // A folder that was adopted before is now a mountpoint, whose restrictive mode must not
            // be copied to the volume's root.
            None => {
                let stats = self.volume.namespace.stats();
                stats.files + stats.ignored_files > 0
                    || AdoptedFolder::of_volume(&self.volume.dir).is_some()
            }
        })
    }

    /// Creates the volume's counterpart of a directory, or merges it with an existing one.
    fn make_directory(&mut self, row: &DirectoryRow, is_merging: bool) -> Result<()> {
        let vfs = &self.volume.vfs;
        let display_path = self.originals.folder.path.join(&row.path);
        if let Some(ino) = row.ino {
            if !row.is_merged {
                // An earlier pass may have finished it, and set its flags.
                set_inode_flags(vfs, ino, 0).map_err(cannot("copy", &display_path))?;
            }
            return Ok(());
        }

        // The flags are left out for now, because they would forbid adding entries.
        let attributes =
            match self.originals.with_directory("read", &row.path, Attributes::of_plain)? {
                Some(original) => Attributes { flags: 0, ..original },
                // The directory has just vanished. Its copy borrows the root's attributes, and is
                // removed at the end.
                None => Attributes::of_inode(vfs, Ino::ROOT)?,
            };

        let mut ino = Ino::ROOT;
        if let Some(parent) = row.parent
            && let Some(name) = row.path.file_name()
        {
            let volume = self.volume;
            let look_up = |name: &OsStr| {
                lookup_in_volume(volume, parent, name).map_err(cannot("copy", &display_path))
            };
            let name = self.choose_name(parent, name, &display_path, |name| {
                Ok(look_up(name)?.is_none_or(|entry| entry.kind == FileKind::Directory))
            })?;
            let Some(existing) = look_up(&name)? else {
                let name = volume_name(&name).map_err(cannot("copy", &display_path))?;
                let copied =
                    Original::without_data(&attributes).copy(volume, parent, &name, &mut |_| {});
                let ino = copied.map_err(cannot("copy", &display_path))?;
                let is_merged = false;
                return self.ledger.set_directory_copy(row.id, ino, is_merged);
            };
            ino = existing.ino;
        }

        if !is_merging {
            attributes.apply_to_inode(vfs, ino).map_err(cannot("copy", &display_path))?;
        }
        self.ledger.set_directory_copy(row.id, ino, is_merging)
    }

    /// Returns `name` if `is_usable` accepts it, and otherwise the first conflict name
    /// (`NAME.cairn-conflict-N`) that it accepts. A renamed entry is reported to the user.
    fn choose_name(
        &mut self,
        parent: Ino,
        name: &OsStr,
        display_path: &Path,
        mut is_usable: impl FnMut(&OsStr) -> Result<bool>,
    ) -> Result<OsString> {
        let is_reserved = [SNAPSHOTS_FOLDER, RESTORE_POINTS_FOLDER].contains(&name.as_bytes());
        // Number 0 is `name` itself. It is skipped if the volume's root reserves that name.
        let mut number = u32::from(parent == Ino::ROOT && is_reserved);
        while !is_usable(&conflict_name(name, number))? {
            number += 1;
        }

        let chosen = conflict_name(name, number);
        if number > 0 {
            self.moved.renamed.add_at(display_path, format_args!("now {}", chosen.display()));
        }
        Ok(chosen)
    }

    /// Copies the listed items in batches. When the disk has no space for the next batch, the
    /// originals of the earlier ones are removed first.
    fn copy_listed_items(&mut self) -> Result<()> {
        let volume = self.volume;
        let measure_space = || spare_bytes(&volume.dir).map_err(cannot("examine", &volume.dir));
        let mut space = measure_space()?;
        let mut cursor = 0;
        loop {
            let mut items = self.ledger.next_batch(State::Found, &mut cursor, space)?;
            if items.is_empty() {
                return Ok(());
            }

            let needed: u64 = items.iter().map(Item::disk_bytes).sum();
            if needed > space {
                self.wait_until_backend_has_copies()?;
                self.remove_originals()?;
                space = measure_space()?;
            }

            space = space.saturating_sub(needed);
            self.reserve_names(&mut items)?;
            for item in &items {
                let copied = self.copy(item);
                if self.originals.add_error_context("copy", item.first(), copied)? {
                    self.ledger.update(item, State::Copied)?;
                } else {
                    self.ledger.forget(item)?;
                }
                failpoint::reach("adopt.copied");
            }
            self.commit()?;
        }
    }

    /// Chooses the names of the copies, and commits them to the ledger before any copy exists. A
    /// resumed run then discards only these names, and never a file that the volume already had.
    fn reserve_names(&mut self, items: &mut [Item]) -> Result<()> {
        let volume = self.volume;
        let ledger = self.ledger;
        let mut reserved = HashSet::new();
        for item in items {
            for link in &mut item.links {
                let display_path = self.originals.folder.path.join(link.path());
                link.copy_name =
                    self.choose_name(link.parent, &link.name, &display_path, |name| {
                        let existing = lookup_in_volume(volume, link.parent, name)
                            .map_err(cannot("copy", &display_path))?;
                        if existing.is_some() {
                            return Ok(false);
                        }
                        // A conflict name must not take the name of another original.
                        if name != link.name && ledger.has_link(link.directory_id, name)? {
                            return Ok(false);
                        }
                        Ok(reserved.insert((link.parent, name.to_owned())))
                    })?;
            }
            ledger.update(item, State::Copying)?;
        }

        ledger.commit()
    }

    /// Copies an item into the volume. Returns false if the original is gone.
    fn copy(&mut self, item: &Item) -> io::Result<bool> {
        let vfs = &self.volume.vfs;
        let Link { directory, name, parent, copy_name, .. } = item.first();
        let opened = if_present(Original::open(self.originals.folder, directory, name))?;
        let Some(original) = opened.filter(|original| !original.is_directory()) else {
            return Ok(false);
        };

        let ino = original.copy(self.volume, *parent, &volume_name(copy_name)?, &mut |bytes| {
            self.stage_bytes.copied += bytes;
            self.report_progress();
        })?;
        for link in &item.links[1..] {
            vfs.link(ino, link.parent, &volume_name(&link.copy_name)?).map_err(io::Error::other)?;
        }
        if original.flags != 0 {
            set_inode_flags(vfs, ino, original.flags).map_err(io::Error::other)?;
        }
        Ok(true)
    }

    /// Waits until a backend has every copy whose original still exists.
    fn wait_until_backend_has_copies(&mut self) -> Result<()> {
        let volume = self.volume;
        let ledger = self.ledger;
        // Wait for the queued uploads. Those that remain are no error, because one backend
        // suffices.
        let deadline = None;
        volume.drain(deadline, &mut |_| self.report_progress())?;
        self.stage_bytes.upload_total_at_wait = volume.registry.uploaded_bytes();
        self.stage_bytes.uploaded = self.stage_bytes.copied;

        for state in DUPLICATED_STATES {
            ledger.for_each_batch(state, |items| {
                let mut roots = Vec::new();
                for item in items {
                    if let Some(copy) = self.originals.copy_of(item)? {
                        roots.extend(volume.namespace.inode(copy)?.protected_content());
                    }
                }

                wait_for_verified_contents(volume, &roots)?;
                self.stage_bytes.verified += items.iter().map(Item::bytes).sum::<u64>();
                self.report_progress();
                Ok(())
            })?;
        }

        wait_for_checkpoint(volume)?;
        failpoint::reach("adopt.protected");
        Ok(())
    }

    /// Removes the originals that have been copied. Must follow
    /// [`Self::wait_until_backend_has_copies`], with no copying in between.
    fn remove_originals(&mut self) -> Result<()> {
        let ledger = self.ledger;
        for state in DUPLICATED_STATES {
            ledger.for_each_batch(state, |items| {
                self.originals.remove(items, state)?;
                self.stage_bytes.removed += items.iter().map(Item::bytes).sum::<u64>();
                self.report_progress();
                Ok(())
            })?;
        }

        // An unmounted cache has no eviction thread, so evict here until nothing more can go.
        while self.volume.evictor.pass()?.is_some_and(|evicted| evicted.more) {}
        Ok(())
    }

    /// Gives the directories of the volume their final attributes.
    fn finish_directories(&self) -> Result<()> {
        let vfs = &self.volume.vfs;
        self.ledger.visit_bottom_up(|row| {
            let Some(ino) = row.ino else { return Ok(()) };
            if row.is_merged {
                return Ok(());
            }

            let display_path = self.originals.folder.path.join(&row.path);
            match self.originals.directory_attributes(&row)? {
                Some(original) => {
                    original.apply_to_inode(vfs, ino).map_err(cannot("copy", &display_path))
                }
                None => self.discard_if_empty(&row, ino),
            }
        })?;
        self.commit()
    }

    /// Removes the copy of a directory that another program has removed or renamed.
    fn discard_if_empty(&self, row: &DirectoryRow, ino: Ino) -> Result<()> {
        let Some(parent) = row.parent else { return Ok(()) };
        let Some(name) = row.path.file_name() else { return Ok(()) };
        let entry = lookup_in_volume(self.volume, parent, name)?;
        if entry.is_none_or(|entry| entry.ino != ino)
            || self.volume.namespace.inode(ino)?.entries > 0
        {
            return Ok(());
        }

        self.ledger.forget_directory(row.id)?;
        self.ledger.commit()?;
        let name = volume_name(name)?;
        self.volume.vfs.remove_directory(parent, &name).map_err(failed)
    }

    /// Gives the volume's directories their final attributes, and removes the folder's directories
    /// once a backend has a verified checkpoint of them. Call this only when the folder has no
    /// files left. Returns whether the folder is now empty.
    fn move_directories(&mut self) -> Result<bool> {
        self.finish_directories()?;
        let holder = wait_for_checkpoint(self.volume)?;
        // Verify every block of that backend's checkpoint.
        self.volume.checkpointer.verify_and_repair(&holder)?;
        self.originals.remove_directories()
    }
}
