//! Keeps the files of an unfinished `cairn leave` out of sight.
//!
//! A program that syncs the folder would take missing files for deleted ones. So the tree grows inside
//! the work directory, and each entry of its top gets its place by one rename at the end. Only an entry
//! that the folder has already is completed where it is, as when an adoption is undone.

use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use super::folder::{Folder, if_present};
use crate::runtime::Directory;

/// The directory of the growing tree, in the work directory.
const NAME: &str = "files";

/// The tree of written files inside the work directory.
pub(super) struct Staging<'s> {
    folder: &'s Folder,
    top: Directory,
    tree: Directory,
}

impl<'s> Staging<'s> {
    /// Opens the staged tree. The folder cannot be listed from then on, until it gets its final
    /// mode.
    pub fn open(folder: &'s Folder, work: &Directory) -> io::Result<Self> {
        let top = folder.directory(Path::new(""))?;
        if let Err(error) = fs::set_permissions(top.itself(), Permissions::from_mode(0o300)) {
            tracing::debug!(%error, "cannot close the folder");
        }
        Ok(Self { folder, top, tree: work.private(NAME.as_ref())? })
    }

    /// Opens the directory in which the entry with this path is created.
    pub fn parent_of(&self, path: &Path) -> io::Result<Directory> {
        let parent = path.parent().unwrap_or(path);
        let first = path.iter().next().unwrap_or_default();
        let has_first = |directory: &Directory| {
            if_present(directory.entry(first).symlink_metadata()).map(|found| found.is_some())
        };

        if has_first(&self.tree)? || !has_first(&self.top)? {
            self.tree.below(parent)
        } else {
            self.folder.directory(parent)
        }
    }

    /// Calls `reveal` with each entry of the tree's top, its path, and the folder, to move it there.
    /// Hidden names come last, because sync programs take theirs as proof that the folder is present.
    pub fn reveal_all(
        &self,
        work: &Directory,
        mut reveal: impl FnMut(OsString, &Path, &Directory) -> io::Result<()>,
    ) -> io::Result<()> {
        for reveals_hidden in [false, true] {
            // Some filesystems skip entries of a directory that changes while it is read.
            let mut has_moved = true;
            while has_moved {
                has_moved = false;
                for entry in fs::read_dir(self.tree.itself())? {
                    let name = entry?.file_name();
                    if reveals_hidden || !name.as_bytes().starts_with(b".") {
                        let staged = self.tree.entry(&name);
                        reveal(name, &staged, &self.top)?;
                        has_moved = true;
                    }
                }
            }
        }

        fs::remove_dir(work.entry(NAME))
    }
}
