//! Keeps the files of an unfinished `cairn leave` out of sight.
//!
//! `cairn leave` writes a volume's files into an ordinary folder. A program that syncs that folder
//! would take the files that are still missing for deleted ones. So the files are first written to
//! a *staged tree* inside the work directory, a temporary directory at the top of the folder. At
//! the end, each top-level entry of that tree is moved into the folder with one rename. The
//! exception is a top-level entry that the folder already has, as when an adoption is undone: its
//! missing files are written in place.

use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use cairnfs_base::runtime::Directory;

use super::folder::{Folder, if_present};

/// The name of the staged tree in the work directory.
const TREE_NAME: &str = "files";

/// Lets the owner create and reach entries, but not list them.
const UNLISTABLE_MODE: u32 = 0o300;

/// The tree of written files inside the work directory.
pub(super) struct Staging<'s> {
    folder: &'s Folder,
    /// The top directory of the folder.
    top: Directory,
    /// The top directory of the staged tree.
    tree: Directory,
}

impl<'s> Staging<'s> {
    /// Opens the staged tree. The folder cannot be listed from then on, until it gets its final
    /// mode.
    pub fn open(folder: &'s Folder, work: &Directory) -> io::Result<Self> {
        let top = folder.directory(Path::new(""))?;
        if let Err(error) =
            fs::set_permissions(top.itself(), Permissions::from_mode(UNLISTABLE_MODE))
        {
            tracing::debug!(%error, "cannot close the folder");
        }
        Ok(Self { folder, top, tree: work.private(TREE_NAME.as_ref())? })
    }

    /// Opens the directory in which the entry at the relative `path` is to be created. It is in the
    /// staged tree, unless only the folder has the first component of `path`.
    pub fn parent_of(&self, path: &Path) -> io::Result<Directory> {
        let parent = path.parent().unwrap_or(path);
        let top_name = path.iter().next().unwrap_or_default();
        let has_top_entry = |directory: &Directory| {
            if_present(directory.entry(top_name).symlink_metadata()).map(|found| found.is_some())
        };

        if has_top_entry(&self.tree)? || !has_top_entry(&self.top)? {
            self.tree.below(parent)
        } else {
            self.folder.directory(parent)
        }
    }

    /// Empties the staged tree, and removes it from the work directory `work`.
    ///
    /// `move_entry` must move one top-level entry into the folder. It receives the entry's name,
    /// its staged path, and the top directory of the folder. Hidden names come last, because a sync
    /// program starts to work once it finds its hidden marker file.
    pub fn move_all_into_folder(
        &self,
        work: &Directory,
        mut move_entry: impl FnMut(OsString, &Path, &Directory) -> io::Result<()>,
    ) -> io::Result<()> {
        for includes_hidden in [false, true] {
            // Some filesystems skip entries of a directory that changes while it is read, so read
            // it again until nothing more is moved.
            let mut has_moved = true;
            while has_moved {
                has_moved = false;
                for entry in fs::read_dir(self.tree.itself())? {
                    let name = entry?.file_name();
                    if includes_hidden || !name.as_bytes().starts_with(b".") {
                        let staged = self.tree.entry(&name);
                        move_entry(name, &staged, &self.top)?;
                        has_moved = true;
                    }
                }
            }
        }

        fs::remove_dir(work.entry(TREE_NAME))
    }
}
