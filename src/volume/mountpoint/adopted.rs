//! Records the folder that a volume has adopted, and protects the directory below its mount.
//!
//! `cairn adopt` moves a folder's files into a volume, which is then mounted at the same path. The
//! empty directory below the mount is closed: its mode denies access. A program that mirrors the
//! folder while it is not mounted then fails, where it would otherwise delete the mirror.
//!
//! An early release, 95125673, adopted folders without recording that. [`was_adopted`] recognises
//! those by the traces that it left. Other directories can have the same traces by chance, so a new
//! volume records that it has no folder, and is never examined.

use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use cairnfs_base::runtime::{Directory, Mount, Reopened, descriptor_path, is_closed, replace_file};
use cairnfs_base::types::named_path;
use serde::{Deserialize, Serialize};

use super::beside::name_for;
use super::memory::remembered;
use crate::identity::{ADOPTION_RECORD, ADOPTION_RECORD_MODE, Identity};

/// The mode of a closed directory, which denies all access.
const CLOSED_MODE: u32 = 0o000;
/// The longest time between the end of an adoption and its mount.
const MAX_MOUNT_DELAY: Duration = Duration::from_mins(1);
/// The number of store entries that are searched for one that is older than the mountpoint.
const MAX_SAMPLED_ENTRIES: usize = 256;

/// The path and identity of an adopted folder, stored in `folder.json`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdoptedFolder {
    path: OsString,
    /// The inode number. Together with `created`, it identifies the directory after a rename.
    inode: u64,
    created: Option<SystemTime>,
}

impl AdoptedFolder {
    /// Returns the folder that `volume` has adopted, if it has a record of one. A recovered volume
    /// has no record until it is mounted. One that release 95125673 adopted has none until
    /// [`Self::recognize`] has seen it.
    pub fn of_volume(volume: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(volume.join(ADOPTION_RECORD)).ok()?).ok()
    }

    /// Reads the path and identity of `directory`.
    fn describe(directory: &Directory) -> io::Result<Self> {
        let metadata = fs::metadata(descriptor_path(directory))?;
        let path = directory.canonical_path()?.into_os_string();
        Ok(Self { path, inode: metadata.ino(), created: metadata.created().ok() })
    }

    pub fn path(&self) -> &Path {
        Path::new(&self.path)
    }

    /// Returns the path for another machine, where the home directory may have another name.
    pub(crate) fn portable_path(&self) -> Option<String> {
        let home = std::env::home_dir().filter(|home| home.parent().is_some());
        let path = match home.and_then(|home| self.path().strip_prefix(home).ok()) {
            Some(below_home) => Path::new("~").join(below_home),
            None => self.path().to_owned(),
        };
        path.into_os_string().into_string().ok()
    }

    /// Returns whether both describe one directory, which may have been renamed in between.
    fn is_same_directory(&self, other: &Self) -> bool {
        // An inode number may have been reused, so it needs confirmation: by the creation time or,
        // on a filesystem without one, by the directory's name.
        let is_confirmed =
            self.created.is_some() || self.path().file_name() == other.path().file_name();
        self.path == other.path
            || (self.inode == other.inode && self.created == other.created && is_confirmed)
    }

    /// Returns whether the unmounted `directory` is this folder.
    pub fn is_at(&self, directory: &Path) -> bool {
        let described = Directory::open(directory).and_then(|opened| Self::describe(&opened));
        described.is_ok_and(|described| self.is_same_directory(&described))
    }

    /// Closes the unmounted `mountpoint` if release 95125673, which kept no record, has adopted it.
    pub fn recognize(volume: &Path, mountpoint: &Path) {
        if volume.join(ADOPTION_RECORD).exists() || !was_adopted(volume, mountpoint) {
            return;
        }
        if let Err(error) = Self::close_for_mount(volume, mountpoint) {
            tracing::warn!(%error, "cannot close the mountpoint, so it looks empty while unmounted");
        }
    }

    /// Records `directory` as the volume's folder, and closes it.
    pub fn close(volume: &Path, directory: &Directory) -> io::Result<()> {
        let folder = Self::describe(directory)?;
        if Self::of_volume(volume).as_ref() != Some(&folder) {
            replace_file(
                &volume.join(ADOPTION_RECORD),
                &serde_json::to_vec(&folder)?,
                ADOPTION_RECORD_MODE,
            )?;
        }

        let path = descriptor_path(directory);
        if is_closed(&fs::metadata(&path)?) {
            return Ok(());
        }
        let opened = File::open(path)?;
        opened.set_permissions(Permissions::from_mode(CLOSED_MODE))?;
        opened.sync_all()
    }

    /// Closes the mountpoint of an adopted volume, if it is that volume's folder. If no folder is
    /// recorded, or the recorded one is gone, an empty mountpoint becomes the volume's folder.
    ///
    /// Returns the closed directory, which the mount will cover, or `None` if it was left alone.
    pub fn close_for_mount(volume: &Path, mountpoint: &Path) -> io::Result<Option<Directory>> {
        let directory = Directory::open(mountpoint)?;
        let described = Self::describe(&directory)?;
        // If the directory lies in a Cairn mount, changing its mode would change that volume.
        let mounts = Mount::all()?;
        if Mount::containing(described.path(), &mounts).is_some_and(Mount::is_cairn) {
            return Ok(None);
        }

        let is_its_folder = match Self::of_volume(volume) {
            Some(known) if known.is_same_directory(&described) => true,
            Some(known) if known.path().exists() => false,
            _ => {
                // The directory may be closed already. This guard allows listing it.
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

/// Returns whether `mountpoint` has the traces of an adoption into `volume` by release 95125673.
pub(crate) fn was_adopted(volume: &Path, mountpoint: &Path) -> bool {
    let is_other_volume = |other: PathBuf| other.canonicalize().ok() != volume.canonicalize().ok();
    let Ok(identity) = Identity::load(volume) else { return false };
    let Ok(path) = mountpoint.canonicalize() else { return false };
    // The times of a mount's top directory are those of its volume.
    let is_in_cairn_mount =
        |mounts: Vec<Mount>| Mount::containing(&path, &mounts).is_some_and(Mount::is_cairn);
    if Mount::all().is_ok_and(is_in_cairn_mount) || remembered(&path).is_some_and(is_other_volume) {
        return false;
    }

    // Only an adoption names the volume directory `.NAME.cairn` after the mountpoint.
    let is_beside = path.file_name().map(name_for).as_deref() == named_path(volume).file_name();
    is_beside || has_times_of_adoption(volume, identity.created.to_system(), &path).unwrap_or(false)
}

/// Returns whether the times of `directory` fit an adoption by release 95125673. That release
/// filled the volume, replaced the emptied folder with a new directory, gave it the times of the
/// old one, and mounted the volume at once.
fn has_times_of_adoption(
    volume: &Path,
    volume_created: SystemTime,
    directory: &Path,
) -> io::Result<bool> {
    let metadata = directory.metadata()?;
    let created = metadata.created()?;
    // A modification time before the directory's own creation must have been copied.
    if (volume_created..created).contains(&metadata.modified()?) {
        return Ok(true);
    }

    // The two times may also be equal, as they are after any `mkdir`. Then other evidence is
    // needed: the first mount followed at once, and the store has data from before the directory
    // existed.
    let creation_time_of = |name: &str| volume.join(name).metadata()?.created();
    // If the volume directory is newer than the volume, it is not the original one.
    let is_recovered = creation_time_of(".")? > volume_created;
    // The first mount creates both of these files. Either suffices, since the log may have been
    // rotated.
    let is_mounted_at_once = ["daemon.log", "store.reserve"].into_iter().any(|name| {
        creation_time_of(name)
            .is_ok_and(|birth| (created..created + MAX_MOUNT_DELAY).contains(&birth))
    });
    if is_recovered || !is_mounted_at_once {
        return Ok(false);
    }

    let mut stored = fs::read_dir(volume.join("store/packs"))?
        .take(MAX_SAMPLED_ENTRIES)
        .chain(fs::read_dir(volume.join("store/segments"))?.take(MAX_SAMPLED_ENTRIES));
    Ok(stored.any(|entry| {
        entry.and_then(|entry| entry.metadata()?.created()).is_ok_and(|birth| birth <= created)
    }))
}
