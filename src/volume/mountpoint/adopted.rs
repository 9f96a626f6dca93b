//! The folder that a volume has adopted, and the directory that lies below its mount.
//!
//! That directory is closed. A program that mirrors the folder while it is not mounted then fails,
//! where it would otherwise delete the mirror.

use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use crate::runtime::{Directory, Mount, Reopened, descriptor_path, is_closed, replace_file};

const FILE: &str = "folder.json";

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AdoptedFolder {
    path: OsString,
    /// With `created`, it identifies the directory after a rename of its parent.
    inode: u64,
    created: Option<SystemTime>,
}

impl AdoptedFolder {
    /// Returns `None` also for a recovered volume until it is mounted, and for one that release
    /// 95125673 adopted until that command is repeated.
    pub fn of_volume(volume: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(volume.join(FILE)).ok()?).ok()
    }

    fn describe(directory: &Directory) -> io::Result<Self> {
        let found = fs::metadata(descriptor_path(directory))?;
        let path = directory.canonical_path()?.into_os_string();
        Ok(Self { path, inode: found.ino(), created: found.created().ok() })
    }

    pub fn path(&self) -> &Path {
        Path::new(&self.path)
    }

    fn is_same(&self, other: &Self) -> bool {
        self.path == other.path
            || (self.inode == other.inode
                && self.created == other.created
                && self.path().file_name() == other.path().file_name())
    }

    /// Returns whether the unmounted `directory` is this folder.
    pub fn is_at(&self, directory: &Path) -> bool {
        let found = Directory::open(directory).and_then(|opened| Self::describe(&opened));
        found.is_ok_and(|found| self.is_same(&found))
    }

    /// Records `directory` as the volume's folder, and closes it.
    pub fn close(volume: &Path, directory: &Directory) -> io::Result<()> {
        let folder = Self::describe(directory)?;
        if Self::of_volume(volume).as_ref() != Some(&folder) {
            replace_file(&volume.join(FILE), &serde_json::to_vec(&folder)?, 0o644)?;
        }

        let path = descriptor_path(directory);
        if is_closed(&fs::metadata(&path)?) {
            return Ok(());
        }
        let opened = File::open(path)?;
        opened.set_permissions(Permissions::from_mode(0o000))?;
        opened.sync_all()
    }

    /// Closes the mountpoint of an adopted volume, if it is that volume's folder. A volume without a
    /// folder takes an empty one. Returns the directory that the mount will cover.
    pub fn close_for_mount(volume: &Path, mountpoint: &Path) -> io::Result<Option<Directory>> {
        let directory = Directory::open(mountpoint)?;
        let here = Self::describe(&directory)?;
        // A mode would be stored in that volume.
        let mounts = Mount::all()?;
        if Mount::containing(here.path(), &mounts).is_some_and(Mount::is_cairn) {
            return Ok(None);
        }

        let is_its_folder = match Self::of_volume(volume) {
            Some(known) if known.is_same(&here) => true,
            Some(known) if known.path().exists() => false,
            _ => {
                let _reopened = Reopened::new(&directory)?;
                let mut entries = fs::read_dir(descriptor_path(&directory))?;
                entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found"))
            }
        };
        if !is_its_folder {
            return Ok(None);
        }
        Self::close(volume, &directory).map(|()| Some(directory))
    }
}
