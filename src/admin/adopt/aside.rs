//! Moves an original file out of its place before `cairn adopt` deletes it.
//!
//! Once an original is set aside, no program can open it by its usual path. It can then be compared
//! with its copy without a race, and be either removed or put back.
//!
//! A [`Link`] is one name of a file. Each name is set aside separately.

use std::collections::HashSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use cairnfs_base::runtime::{Directory, UseKind, has_writer, rename_new, uses_below};
use cairnfs_base::types::{FileKind, Ino};
use cairnfs_vfs::Vfs;
use parking_lot::Mutex;

use super::attributes::{Attributes, set_flags};
use super::contents::VolumeFile;
use super::folder::{Folder, if_present, open_for_reading};
use super::ledger::Link;

/// Held while originals are set aside. The signal handler waits for it before it ends the process,
/// so that no files are left under their private names. A second signal ends the process at once.
pub static SET_ASIDE: Mutex<()> = Mutex::new(());

/// The path of an original that is set aside. It is valid while this value exists.
pub(super) struct AsidePath {
    /// Keeps open the directory whose descriptor `path` goes through.
    _directory: Option<Directory>,
    pub path: PathBuf,
}

/// Sets originals aside, finds them again and removes them. They go to the work directory, which
/// Cairn creates at the top of the folder. If that is on another filesystem, they get a hidden name
/// in their own directory instead.
pub(super) struct AsideArea<'a> {
    folder: &'a Folder,
    work_directory: Directory,
    /// The names that `/proc` shows as open for writing. This is the fallback for files on which
    /// [`has_writer`] cannot take a lease (`F_SETLEASE`) to detect writers.
    open_for_writing: OnceLock<HashSet<OsString>>,
}

impl<'a> AsideArea<'a> {
    pub fn new(folder: &'a Folder, work_directory: Directory) -> Self {
        Self { folder, work_directory, open_for_writing: OnceLock::new() }
    }

    /// Sets an original aside. Returns false if it is gone.
    pub fn set_aside(&self, link: &Link) -> io::Result<bool> {
        let moved = self.folder.directory(&link.directory).and_then(|directory| {
            let original = directory.entry(&link.name);
            // The immutable and append-only flags would forbid the rename.
            set_flags(&original, 0)?;
            match rename_new(&original, &self.work_directory.entry(link.work_name())) {
                // The directories are on different disks of a union, or have different quotas.
                Err(error) if error.kind() == ErrorKind::CrossesDevices => {
                    rename_new(&original, &directory.entry(link.hidden_name()))
                }
                result => result,
            }
        });
        Ok(if_present(moved)?.is_some())
    }

    /// Returns where an original is, if it is set aside.
    pub fn find(&self, link: &Link) -> io::Result<Option<AsidePath>> {
        let path = self.work_directory.entry(link.work_name());
        if if_present(path.symlink_metadata())?.is_some() {
            return Ok(Some(AsidePath { _directory: None, path }));
        }

        let Some(directory) = if_present(self.folder.directory(&link.directory))? else {
            return Ok(None);
        };
        let path = directory.entry(link.hidden_name());
        if if_present(path.symlink_metadata())?.is_none() {
            return Ok(None);
        }
        Ok(Some(AsidePath { _directory: Some(directory), path }))
    }

    /// Deletes an original that is set aside. Fails with `NotFound` if it is not.
    pub fn remove(&self, link: &Link) -> io::Result<()> {
        fs::remove_file(&self.find(link)?.ok_or(ErrorKind::NotFound)?.path)
    }

    /// Returns for each of `links` whether it equals `copy`, an inode of the volume. A link that is
    /// not set aside, or that is open for writing, counts as different. Each is read through its
    /// own name, because equal inode numbers do not prove that two names are one file.
    pub fn compare(&self, vfs: &Arc<Vfs>, links: &[&Link], copy: Ino) -> io::Result<Vec<bool>> {
        let expected = Attributes::of_inode(vfs, copy).map_err(io::Error::other)?;
        let mut first_inode = None;
        let mut is_equal_by_link = Vec::with_capacity(links.len());

        for link in links {
            let Some(aside) = self.find(link)? else {
                is_equal_by_link.push(false);
                continue;
            };
            let original = fs::symlink_metadata(&aside.path)?;

            // If a name now refers to another inode than the first name does, it counts as
            // different. Otherwise the volume would keep the two as hard links of one file.
            let mut is_equal = *first_inode.get_or_insert(original.ino()) == original.ino();
            if is_equal && original.is_file() && expected.kind == FileKind::File {
                let file = open_for_reading(&aside.path)?;
                // An `open` that looked up the path before the rename can return during the
                // comparison, so check for writers both before and after it.
                is_equal = !self.is_open_for_writing(&file, links)?
                    && VolumeFile::open(vfs, copy)?.equals(&file)?
                    && !self.is_open_for_writing(&file, links)?;
            }
            is_equal_by_link.push(is_equal && expected.matches(Attributes::of_plain(&aside.path)?));
        }

        Ok(is_equal_by_link)
    }

    /// Returns whether a program can write to `file`, through any of its `links`.
    fn is_open_for_writing(&self, file: &File, links: &[&Link]) -> io::Result<bool> {
        if let Some(is_open_for_writing) = has_writer(file)? {
            return Ok(is_open_for_writing);
        }

        // The file cannot have a lease, so look for its private names in `/proc`.
        let mut names = links.iter().flat_map(|link| [link.work_name(), link.hidden_name()]);
        Ok(names.any(|name| self.names_open_for_writing().contains(&OsString::from(name))))
    }

    /// Returns the names of the files below the folder that a process has open for writing. Only
    /// the first call scans `/proc`.
    fn names_open_for_writing(&self) -> &HashSet<OsString> {
        self.open_for_writing.get_or_init(|| {
            let uses = uses_below(&self.folder.path).into_iter();
            let writers = uses.filter(|file_use| file_use.kind == UseKind::Writing);
            writers.filter_map(|file_use| Some(file_use.path.file_name()?.to_owned())).collect()
        })
    }
}
