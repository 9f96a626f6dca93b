//! Makes a part of the current tree equal to an earlier state, changing only what differs.
//!
//! Each file is replaced atomically, but the tree is not. Running an interrupted restore again
//! completes it.

use super::select::path_of;
use crate::admin::error::{Error, failed};
use crate::admin::files::names::{EntryPath, NameEditor};
use crate::admin::files::staging::StagingName;
use crate::metadata::{Compared, Comparison, Pair, Restoration, TreeCounts, TreeNode, TreeView};
use crate::protocol::operations::restore_points::RestoredPath;
use crate::types::{Ino, Name};
use crate::vfs::HIDDEN;
use crate::volume::Volume;
use crate::volume::lookup::vfs_failure;

/// A directory that exists in both trees.
struct Directory {
    staging: StagingName,
    /// The restore has changed its entries, and with them its modification time.
    is_changed: bool,
}

impl Directory {
    fn new(ino: Ino) -> Self {
        Self { staging: StagingName::new(ino), is_changed: false }
    }
}

/// One restore in place.
pub(super) struct InPlace<'r, 'v> {
    pub volume: &'r Volume,
    pub editor: &'r NameEditor,
    /// The earlier tree.
    pub view: &'r TreeView<'v>,
    /// Remove the names that the earlier tree lacks.
    pub deletes: bool,
    pub restoration: &'r mut Restoration,
    pub report: &'r mut RestoredPath,
    /// Receives the number of files so far. An error stops the restore.
    pub progress: &'r mut dyn FnMut(u64) -> Result<(), Error>,
}

impl InPlace<'_, '_> {
    /// Restores the inode `top` of the earlier tree at `path`, whose directory is `parent`.
    pub fn run(&mut self, top: Ino, parent: Ino, path: &[Name]) -> Result<(), Error> {
        let restored = self.walk(top, parent, path);
        // Links that were added later are missing from the cached attributes.
        for ino in self.restoration.links.values() {
            self.volume.vfs.invalidate_attributes(*ino).map_err(failed)?;
        }
        restored
    }

    fn walk(&mut self, top: Ino, parent: Ino, path: &[Name]) -> Result<(), Error> {
        let volume = self.volume;
        let current = TreeView::of(&volume.namespace).map_err(failed)?;
        let existing = current.resolve(Ino::ROOT, path).map_err(failed)?;
        let mut walk =
            Comparison::new((self.view, Some(top)), (&current, existing)).map_err(failed)?;
        let (mut directory, mut ancestors) = (Directory::new(parent), Vec::new());
        while let Some(step) = walk.step().map_err(failed)? {
            let names = path.iter().chain(walk.names());
            match step {
                Compared::Entry(pair) => match (&pair.old, &pair.new) {
                    (Some(old), Some(new)) if old.is_directory() && new.is_directory() => {
                        (self.progress)(self.report.files)?;
                        // First, so that the files below it are not replicated by another rule.
                        if old.inode.policy != new.inode.policy {
                            let set = volume.vfs.set_policy_at(new.ino, &old.inode.policy);
                            set.map_err(|error| vfs_failure(error, &path_of(names)))?;
                        }
                        ancestors.push(std::mem::replace(&mut directory, Directory::new(new.ino)));
                        walk.enter(pair);
                    }
                    (Some(old), Some(new))
                        if old.has_content_of(new) && old.has_attributes_of(new) => {}
                    _ => self.change(&pair, &mut directory, names.cloned().collect())?,
                },
                Compared::Leave(Pair { old, new }) => {
                    let Some(((old, new), above)) = old.zip(new).zip(ancestors.pop()) else {
                        break;
                    };
                    let left = std::mem::replace(&mut directory, above);
                    let has_old_time = !left.is_changed && old.inode.mtime == new.inode.mtime;
                    if !has_old_time || !old.has_attributes_of(&new) {
                        let restored = volume.vfs.restore_attributes(new.ino, &old);
                        restored.map_err(|error| vfs_failure(error, &path_of(names)))?;
                    }
                    left.staging.close(volume)?;
                }
            }
        }
        directory.staging.close(volume)
    }

    /// Creates, replaces or removes one entry of `directory`.
    fn change(
        &mut self,
        pair: &Pair,
        directory: &mut Directory,
        mut parents: Vec<Name>,
    ) -> Result<(), Error> {
        let (volume, what) = (self.volume, path_of(&parents));
        // A hidden name belongs to an import or upload that was in progress.
        let is_visible = |name: &mut Name| !name.as_bytes().starts_with(HIDDEN.as_bytes());
        let Some(name) = parents.pop_if(is_visible) else { return Ok(()) };
        let entry = EntryPath { parents, parent: directory.staging.directory, name, what };
        if let Some(old) = &pair.old
            && self.restoration.skips(&volume.namespace, old.ino, &old.inode).map_err(failed)?
        {
            return Ok(());
        }
        match (&pair.old, &pair.new) {
            (Some(old), None) => {
                let editor = self.editor;
                directory
                    .staging
                    .create(volume, editor, &entry, |name| self.copy(old, &entry, name))?;
            }
            (Some(_), Some(new)) if new.is_directory() && !self.deletes => {
                self.report.blocked += 1;
                return Ok(());
            }
            (Some(old), Some(new)) => {
                directory.staging.with(volume, |staged| {
                    self.copy(old, &entry, staged)?;
                    if old.is_directory() || new.is_directory() {
                        self.editor.remove_all(volume, &entry, new.inode.kind)?;
                    }
                    Ok(self.editor.replace(volume, staged, &entry)?)
                })?;
                self.report.replaced += 1;
            }
            (None, Some(new)) if self.deletes => {
                self.editor.remove_all(volume, &entry, new.inode.kind)?;
                self.report.removed += 1;
            }
            (None, _) => {
                self.report.kept += 1;
                return Ok(());
            }
        }
        directory.is_changed = true;
        Ok(())
    }

    /// Copies `old` and everything below it to `name`, beside `entry`.
    fn copy(&mut self, old: &TreeNode, entry: &EntryPath, name: &Name) -> Result<(), Error> {
        let (before, progress) = (self.report.files, &mut self.progress);
        let mut on_page = |counts: &TreeCounts| {
            progress(before + counts.files).map_err(|error| std::io::Error::other(error).into())
        };
        let making = self.volume.vfs.begin_making(entry.parent, name);
        let (source, destination) = ((self.view, old.ino), (entry.parent, name));
        let copied = making.copy_from(source, destination, self.restoration, &mut on_page);
        let counts = copied.map_err(|error| vfs_failure(error, &entry.what))?;
        self.report.files += counts.files;
        self.report.directories += counts.directories;
        self.report.bytes += counts.bytes;
        Ok(())
    }
}
