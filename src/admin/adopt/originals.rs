//! Removes the *originals*: the files of a folder that `cairn adopt` has copied into the volume,
//! once a backend has the copies. No other code deletes a user's file.
//!
//! An original is first *set aside*, which renames it so that no program can open it by its path.
//! Each of its names is unlinked only if it then has no writer, and equals the volume's copy in
//! every byte and attribute. Otherwise it is put back, and the next pass copies it again.
//!
//! An [`Item`] is one file with all its names, and a [`Link`] is one of those names.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use cairnfs_base::runtime::{Directory, failpoint};
use cairnfs_base::types::error::Result;
use cairnfs_base::types::{Ino, Name, Suggestion};
use cairnfs_metadata::{DentryRecord, MetadataError};
use cairnfs_volume::Volume;

use super::aside::{AsideArea, SET_ASIDE};
use super::attributes::{Attributes, inode_flags, make_writable, set_flags, set_inode_flags};
use super::contents::map_in_parallel;
use super::folder::{Folder, if_present, move_without_replacing};
use super::ledger::{DirectoryRow, Item, Ledger, Link, State};
use super::report::cannot;
use super::survey::is_exempt_from_move;

/// Converts a name from the folder to the volume's type for names. Fails if it is not valid there.
pub(super) fn volume_name(name: &OsStr) -> io::Result<Name> {
    Name::new(name.as_bytes()).map_err(io::Error::other)
}

/// Looks `name` up in a directory of the volume.
pub(super) fn lookup_in_volume(
    volume: &Volume,
    parent: Ino,
    name: &OsStr,
) -> io::Result<Option<DentryRecord>> {
    match volume.namespace.lookup(parent, &volume_name(name)?) {
        Err(MetadataError::NotFound) => Ok(None),
        found => found.map(Some).map_err(io::Error::other),
    }
}

/// An item whose remaining names are set aside.
struct SetAsideItem<'i> {
    item: &'i Item,
    /// The names that have been set aside.
    moved: Vec<&'i Link>,
    /// The names that no longer exist in the folder.
    missing: Vec<&'i Link>,
    /// The item's copy in the volume, if it has all the names.
    copy: Option<Ino>,
}

/// The place to which an original was put back.
struct RestoredPath {
    directory: Directory,
    name: OsString,
}

/// The files of the folder that is being adopted, with the volume and the ledger that have their
/// copies.
pub(super) struct Originals<'o> {
    pub volume: &'o Volume,
    pub folder: &'o Folder,
    pub ledger: &'o Ledger,
}

impl Originals<'_> {
    /// Adds the failed action and the link's path to the error in `result`.
    pub fn add_error_context<T>(
        &self,
        action: &str,
        link: &Link,
        result: io::Result<T>,
    ) -> Result<T> {
        result.map_err(|error| cannot(action, &self.folder.path.join(link.path()))(error))
    }

    /// Returns the inode of an item's copy in the volume. Returns `None` if one of its names is
    /// missing there, or if they are not all the same inode.
    pub fn copy_of(&self, item: &Item) -> Result<Option<Ino>> {
        let mut inodes = BTreeSet::new();
        for link in &item.links {
            let found = lookup_in_volume(self.volume, link.parent, &link.copy_name);
            let entry = self.add_error_context("find the copy of", link, found)?;
            inodes.insert(entry.map(|entry| entry.ino));
        }
        if inodes.len() > 1 {
            return Ok(None);
        }
        Ok(inodes.pop_first().flatten())
    }

    /// Unlinks a copy that is incomplete or out of date.
    pub fn discard_copy(&self, link: &Link) -> Result<()> {
        let vfs = &self.volume.vfs;
        let discard = || {
            let Some(copy) = lookup_in_volume(self.volume, link.parent, &link.copy_name)? else {
                return Ok(());
            };
            set_inode_flags(vfs, copy.ino, 0).map_err(io::Error::other)?;
            vfs.unlink(link.parent, &volume_name(&link.copy_name)?).map_err(io::Error::other)
        };
        self.add_error_context("discard the copy of", link, discard())
    }

    /// Discards the copies of all items in `state`.
    pub fn discard_all(&self, state: State) -> Result<()> {
        self.ledger.for_each_batch(state, |items| {
            items.iter().flat_map(|item| &item.links).try_for_each(|link| self.discard_copy(link))
        })?;
        self.ledger.forget_all(state)
    }

    /// Counts the names that another program has deleted or renamed since they were copied.
    pub fn count_missing(&self) -> Result<u64> {
        let mut missing = 0;
        self.ledger.for_each_batch(State::Copied, |items| {
            for link in items.iter().flat_map(|item| &item.links) {
                let look_up = |directory: &Path| directory.join(&link.name).symlink_metadata();
                if self.with_directory("read", &link.directory, look_up)?.is_none() {
                    missing += 1;
                }
            }
            Ok(())
        })?;
        Ok(missing)
    }

    /// Discards the copies whose originals have other attributes now, or are gone.
    pub fn discard_outdated(&self) -> Result<()> {
        self.ledger.for_each_batch(State::Copied, |items| {
            for item in items {
                if !self.is_copy_current(item)? {
                    item.links.iter().try_for_each(|link| self.discard_copy(link))?;
                    self.ledger.forget(item)?;
                }
            }
            Ok(())
        })
    }

    /// Returns whether an item's original and copy both exist, with the same attributes.
    fn is_copy_current(&self, item: &Item) -> Result<bool> {
        let Some(copy) = self.copy_of(item)? else { return Ok(false) };
        let expected = Attributes::of_inode(&self.volume.vfs, copy)?;
        let Link { directory, name, .. } = item.first();
        let found = self
            .with_directory("read", directory, |parent| Attributes::of_plain(&parent.join(name)))?;
        Ok(found.is_some_and(|found| expected.matches(found)))
    }

    /// Returns the attributes that a directory had before any removal changed them, and records
    /// them on the first call. `None` means that another program has removed the directory.
    pub fn directory_attributes(&self, row: &DirectoryRow) -> Result<Option<Attributes>> {
        if let Some(saved) = row.attributes()? {
            return Ok(Some(saved));
        }
        let found = self.with_directory("read", &row.path, Attributes::of_plain)?;
        if let Some(attributes) = &found {
            self.ledger.save_attributes(row.id, attributes)?;
        }
        Ok(found)
    }

    /// Calls `work` with a path to a directory of the folder. Returns `None` if the directory, or
    /// an entry that `work` needs, is gone. `action` is the verb for the error message.
    pub fn with_directory<T>(
        &self,
        action: &str,
        path: &Path,
        work: impl FnOnce(&Path) -> io::Result<T>,
    ) -> Result<Option<T>> {
        if_present(self.folder.directory(path).and_then(|directory| work(&directory.itself())))
            .map_err(cannot(action, &self.folder.path.join(path)))
    }

    /// Records that the items are being removed, and makes their directories writable. Returns the
    /// work directory, into which they will be set aside.
    fn begin_removal(&self, items: &[Item]) -> Result<Directory> {
        let links = items.iter().flat_map(|item| &item.links);
        let mut directories = Vec::from_iter(self.ledger.top()?);
        for id in links.map(|link| link.directory_id).collect::<BTreeSet<_>>() {
            directories.extend(self.ledger.directory(id)?);
        }

        // This records the attributes of each directory, before a removal changes them.
        for row in &directories {
            self.directory_attributes(row)?;
        }
        for item in items {
            self.ledger.update(item, State::Removing)?;
        }
        self.ledger.commit()?;
        failpoint::reach("adopt.removing");

        for row in &directories {
            self.with_directory("change", &row.path, make_writable)?;
        }

        let resume = Suggestion::cairn("adopt").path(&self.folder.path).on(&self.volume.dir);
        self.folder
            .open_or_create_work_directory(&resume)
            .map_err(cannot("write to", &self.folder.path))
    }

    /// Sets each name of `item` aside, and notes those that no longer exist.
    fn set_aside<'i>(&self, item: &'i Item, aside: &AsideArea<'_>) -> Result<SetAsideItem<'i>> {
        let copy = self.copy_of(item)?;
        let mut names = SetAsideItem { item, moved: Vec::new(), missing: Vec::new(), copy };
        for link in &item.links {
            if self.add_error_context("move", link, aside.set_aside(link))? {
                names.moved.push(link);
                failpoint::reach("adopt.set_aside");
            } else {
                names.missing.push(link);
            }
        }

        Ok(names)
    }

    /// Moves the names of an item that are set aside back to their original paths.
    fn put_back(&self, item: &Item, aside: &AsideArea<'_>) -> Result<()> {
        let mut returned = None;
        for link in &item.links {
            let Some(from) = self.add_error_context("put back", link, aside.find(link))? else {
                continue;
            };
            let moved = self.return_to_folder(link, &from.path);
            returned = Some(self.add_error_context("put back", link, moved)?);
        }

        // Setting the original aside cleared its immutable and append-only flags. The copy
        // still has them.
        let Some(copy) = self.copy_of(item)? else { return Ok(()) };
        let Some(RestoredPath { directory, name }) = returned else { return Ok(()) };
        let flags = inode_flags(&self.volume.vfs, copy)?;
        let restored = if_present(set_flags(&directory.entry(name), flags));
        self.add_error_context("restore the flags of", item.first(), restored).map(drop)
    }

    /// Moves `from` into the link's directory, or into its nearest ancestor that still exists.
    fn return_to_folder(&self, link: &Link, from: &Path) -> io::Result<RestoredPath> {
        for ancestor in link.directory.ancestors() {
            if let Some(directory) = if_present(self.folder.directory(ancestor))? {
                let first_conflict = 0;
                let name = move_without_replacing(&directory, from, &link.name, first_conflict)?;
                return Ok(RestoredPath { directory, name });
            }
        }
        Err(ErrorKind::NotFound.into())
    }

    /// Moves every original that is set aside back to its path, after an interruption or an error.
    pub fn put_all_back(&self) -> Result<()> {
        let work = self.folder.existing_work_directory();
        let Some(work) = work.map_err(cannot("read", &self.folder.path))? else { return Ok(()) };
        let aside = AsideArea::new(self.folder, work);
        self.ledger.for_each_batch(State::Removing, |items| {
            items.iter().try_for_each(|item| self.put_back(item, &aside))
        })
    }

    /// Removes the unchanged originals of `items`, and puts the changed ones back. All of `items`
    /// leave the ledger, so the next pass lists the changed ones anew. `state` is the state that
    /// the items had before this call.
    pub fn remove(&self, items: &[Item], state: State) -> Result<()> {
        debug_assert!(
            matches!(state, State::Copied | State::Removing),
            "an original without a complete copy must not be removed"
        );

        // The signal handler waits for this lock, so it does not exit while files are set aside.
        let _signal_guard = SET_ASIDE.lock();
        let aside = AsideArea::new(self.folder, self.begin_removal(items)?);
        let batch = items.iter().map(|item| self.set_aside(item, &aside));
        let batch: Vec<SetAsideItem<'_>> = batch.collect::<Result<_, _>>()?;

        let vfs = &self.volume.vfs;
        let is_unchanged_by_name = map_in_parallel(&batch, |names| match names.copy {
            Some(copy) => aside.compare(vfs, &names.moved, copy),
            None => Ok(vec![false; names.moved.len()]),
        });

        for (names, is_unchanged_by_name) in batch.iter().zip(is_unchanged_by_name) {
            let is_unchanged_by_name =
                self.add_error_context("compare", names.item.first(), is_unchanged_by_name)?;
            self.remove_unchanged(names, &is_unchanged_by_name, &aside, state)?;
        }

        self.volume.vfs.commit_all()?;
        self.folder.sync().map_err(cannot("sync", &self.folder.path))?;
        failpoint::reach("adopt.removed");
        self.ledger.commit()
    }

    /// Unlinks the names of one item that equal its copy, and puts the others back.
    /// `is_unchanged_by_name` says for each moved name whether it is unchanged.
    fn remove_unchanged(
        &self,
        names: &SetAsideItem<'_>,
        is_unchanged_by_name: &[bool],
        aside: &AsideArea<'_>,
        state: State,
    ) -> Result<()> {
        debug_assert_eq!(
            is_unchanged_by_name.len(),
            names.moved.len(),
            "each name has its own verdict"
        );
        let mut changed = Vec::new();
        for (link, is_unchanged) in names.moved.iter().zip(is_unchanged_by_name) {
            if *is_unchanged {
                self.add_error_context("remove", link, aside.remove(link))?;
                failpoint::reach("adopt.unlinked");
            } else {
                changed.push(*link);
            }
        }

        if !changed.is_empty() {
            self.put_back(names.item, aside)?;
        }
        // After an interrupted removal, a differing file may be a new one that took the name. The
        // copy could then be all that remains of the original, so it is kept.
        if state != State::Removing {
            changed.iter().try_for_each(|link| self.discard_copy(link))?;
        }
        // No removal had begun, so another program has deleted or renamed the missing names.
        if state == State::Copied {
            names.missing.iter().try_for_each(|link| self.discard_copy(link))?;
        }
        self.ledger.forget(names.item)
    }

    /// Removes the empty directories. Returns whether the folder is empty then.
    pub fn remove_directories(&self) -> Result<bool> {
        self.ledger.visit_top_down(|row| {
            self.with_directory("change", &row.path, make_writable).map(drop)
        })?;
        self.ledger.visit_bottom_up(|row| {
            let Some(parent) = row.path.parent() else { return Ok(()) };
            let Some(name) = row.path.file_name() else { return Ok(()) };
            let remove = |parent: &Path| match fs::remove_dir(parent.join(name)) {
                Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => Ok(()),
                result => result,
            };
            self.with_directory("remove a directory of", parent, remove)?;
            failpoint::reach("adopt.directory_removed");
            Ok(())
        })?;

        let top = &self.folder.path;
        let opened = self.folder.directory(Path::new("")).map_err(cannot("list", top))?;
        for entry in fs::read_dir(opened.itself()).map_err(cannot("list", top))? {
            if !is_exempt_from_move(top, &entry.map_err(cannot("list", top))?.file_name()) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
