//! Lists an ordinary folder, and finds what would stop `cairn adopt` from moving it into a volume.
//!
//! The survey walks the folder from the top and enters its entries in a [`Ledger`]. An entry that
//! cannot be moved does not end the walk. It is recorded as an obstacle, so that the user learns of
//! all obstacles at once.

use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use cairnfs_base::runtime::{
    Directory, FileUse, Mount, UseKind, has_fscrypt, has_writer, uses_below,
};
use cairnfs_base::types::Name;
use cairnfs_base::types::error::{Result, busy, failed};
use cairnfs_volume::protocol::handler::{Progress, ProgressReport};
use rustix::fs::Access;

use super::attributes::{flags_of, is_storable_xattr, xattr_names};
use super::contents::stored_bytes;
use super::folder::{Folder, WORK_DIRECTORY, if_present, open_for_reading};
use super::ledger::{DirectoryRow, Ledger};
use super::report::{Findings, cannot};

const STICKY_BIT: u32 = 0o1000;
/// The unit of `st_blocks`.
const STAT_BLOCK_BYTES: u64 = 512;

/// The size of a plain folder, and the problems that its adoption would meet.
#[derive(Debug, Default)]
pub struct Survey {
    /// Number of entries other than directories.
    pub files: u64,
    /// The space that the files take in a volume.
    pub bytes: u64,
    /// The space that the largest file takes in a volume.
    pub largest_bytes: u64,
    /// The part of `bytes` that removing the originals does not free, because they are compressed,
    /// have small holes, or have links elsewhere.
    pub unfreed_bytes: u64,
    /// Files that also have a name outside the folder.
    pub linked_outside: u64,
    /// Extended attributes that a volume cannot store.
    pub dropped: Findings,
    /// The first directory below the top that fscrypt encrypts.
    pub encrypted: Option<PathBuf>,
    /// Entries that cannot be moved, each with the reason.
    obstacles: Findings,
    /// Files that another process has open for writing.
    writers: Findings,
}

impl Survey {
    /// Examines the canonical path `folder` without changing anything.
    pub fn of(folder: &Path, progress: Progress<'_>) -> Result<Self> {
        let folder = Folder::open(folder).map_err(cannot("open", folder))?;
        Self::record_in_ledger(&folder, &Ledger::temporary()?, progress)
    }

    /// Examines the folder, and adds the entries that the ledger lacks to it.
    pub(super) fn record_in_ledger(
        folder: &Folder,
        ledger: &Ledger,
        progress: Progress<'_>,
    ) -> Result<Self> {
        let mounts = Mount::all()?.into_iter().map(|mount| mount.point);
        let mut walk = Walk {
            folder,
            ledger,
            mounts: mounts.filter(|point| point.starts_with(&folder.path)).collect(),
            open_for_writing: uses_below(&folder.path),
            survey: Self::default(),
        };

        walk.open_for_writing.retain(|file_use| file_use.kind == UseKind::Writing);
        ledger.add_directory(None, Path::new(""), None)?;
        ledger.visit_top_down(|row| {
            let done = walk.survey.files;
            progress(ProgressReport { what: "files found".into(), done, total: None });
            walk.list_directory(&row)
        })?;
        Ok(walk.survey)
    }

    /// Fails if the folder has entries that cannot be moved.
    pub fn refuse_obstacles(&self) -> Result<()> {
        if self.obstacles.is_empty() {
            return Ok(());
        }
        Err(failed(format!("these entries cannot be moved:{}", self.obstacles))
            .with_hint("correct that, or take them out of the folder"))
    }

    /// Fails if other programs are writing to files in the folder.
    pub fn refuse_writers(&self) -> Result<()> {
        if self.writers.is_empty() {
            return Ok(());
        }
        Err(busy(format!("files of the folder are open for writing:{}", self.writers))
            .with_hint("close these programs"))
    }
}

/// Returns whether a name at the top of the folder is left where it is. That applies to Cairn's own
/// work directory, and to the `lost+found` of a filesystem.
pub(super) fn is_exempt_from_move(folder: &Path, name: &OsStr) -> bool {
    let device = |path: &Path| fs::metadata(path).map(|found| found.dev()).ok();
    let is_top_of_filesystem = || device(folder) != device(&folder.join(".."));
    name == WORK_DIRECTORY || (name == "lost+found" && is_top_of_filesystem())
}

/// Returns a number that the hard links of a file share. A union of several disks can give
/// different files one inode number, so that alone does not identify a file.
fn link_group(file: &Metadata) -> u64 {
    let seconds = file.mtime().cast_unsigned();
    let nanoseconds = file.mtime_nsec().cast_unsigned();
    let facts = [file.dev(), file.ino(), file.size(), seconds, nanoseconds];
    xxhash_rust::xxh3::xxh3_64(facts.map(u64::to_le_bytes).as_flattened())
}

/// Returns the error for an entry that cannot be moved.
fn refuse<T>(reason: &str) -> io::Result<T> {
    Err(io::Error::other(reason))
}

/// Fails unless this user may remove the `entry` at `path` from `directory`, whose metadata is
/// `parent`.
fn check_may_remove(
    directory: &Directory,
    parent: &Metadata,
    path: &Path,
    entry: &Metadata,
) -> io::Result<()> {
    let user = rustix::process::geteuid();
    if user.is_root() {
        return Ok(());
    }
    if flags_of(path)? != 0 {
        return refuse("only root can move an immutable or append-only file");
    }

    // The owner of a directory can always make it writable.
    if parent.uid() != user.as_raw() {
        let is_protected = parent.mode() & STICKY_BIT != 0 && entry.uid() != user.as_raw();
        if is_protected || rustix::fs::access(directory.itself(), Access::WRITE_OK).is_err() {
            return refuse("its directory belongs to another user");
        }
    }
    Ok(())
}

/// The state of a survey in progress.
struct Walk<'w> {
    folder: &'w Folder,
    ledger: &'w Ledger,
    /// The mountpoints in the folder.
    mounts: Vec<PathBuf>,
    /// The files in the folder that other processes have open for writing.
    open_for_writing: Vec<FileUse>,
    survey: Survey,
}

/// An entry that can be moved.
struct Entry {
    metadata: Metadata,
    /// The space that its data takes in a volume.
    bytes: u64,
}

/// A directory of the folder that is open for listing.
struct Listing {
    entries: fs::ReadDir,
    metadata: Metadata,
    directory: Directory,
}

impl Listing {
    fn open(folder: &Folder, path: &Path) -> io::Result<Self> {
        let directory = folder.directory(path)?;
        let entries = fs::read_dir(directory.itself())?;
        let metadata = fs::metadata(directory.itself())?;
        Ok(Self { entries, metadata, directory })
    }
}

impl Walk<'_> {
    /// Examines the entries of one directory, and adds those that can be moved to the ledger.
    fn list_directory(&mut self, row: &DirectoryRow) -> Result<()> {
        let display_path = self.folder.path.join(&row.path);
        let opened = Listing::open(self.folder, &row.path);
        let Some(Listing { entries, metadata: parent, directory }) =
            self.record_obstacle(&display_path, opened)
        else {
            return Ok(());
        };
        for entry in entries {
            let name = entry.map_err(cannot("list", &display_path))?.file_name();
            if row.path.as_os_str().is_empty() && is_exempt_from_move(&self.folder.path, &name) {
                continue;
            }

            let display_path = display_path.join(&name);
            let examined = self.examine(&directory, &parent, &name, &display_path);
            match self.record_obstacle(&display_path, examined) {
                Some(entry) if entry.metadata.is_dir() => {
                    self.ledger.add_directory(Some(row.id), &row.path.join(name), None)?;
                }
                Some(entry) => self.add_file(row.id, &name, &entry)?,
                None => {}
            }
        }

        Ok(())
    }

    /// Returns the value of `result`, or records its error. An entry that has vanished is ignored.
    fn record_obstacle<T>(&mut self, display_path: &Path, result: io::Result<T>) -> Option<T> {
        if_present(result).unwrap_or_else(|error| {
            self.survey.obstacles.add_at(display_path, error);
            None
        })
    }

    /// Reads one entry. The error of an entry that cannot be moved gives the reason.
    fn examine(
        &mut self,
        directory: &Directory,
        parent: &Metadata,
        name: &OsStr,
        display_path: &Path,
    ) -> io::Result<Entry> {
        if self.mounts.iter().any(|point| point == display_path) {
            return refuse("another filesystem is mounted here");
        }

        let path = directory.entry(name);
        let metadata = fs::symlink_metadata(&path)?;
        if metadata.is_dir() && metadata.dev() != parent.dev() {
            return refuse("it is a subvolume");
        }
        if name.len() > Name::MAX_LEN {
            return refuse("its name is longer than 255 bytes");
        }

        check_may_remove(directory, parent, &path, &metadata)?;

        for name in xattr_names(&path)?.iter().filter(|name| !is_storable_xattr(name)) {
            self.survey.dropped.add_at(display_path, String::from_utf8_lossy(name));
        }

        if metadata.is_dir() && self.survey.encrypted.is_none() && has_fscrypt(&path)? {
            self.survey.encrypted = Some(display_path.to_owned());
        }

        if !metadata.is_file() {
            return Ok(Entry { metadata, bytes: 0 });
        }

        let file = open_for_reading(&path)?;
        if let Some(writer) =
            self.open_for_writing.iter().find(|file_use| file_use.path == display_path)
        {
            self.survey.writers.add(writer);
        } else if has_writer(&file)? == Some(true) {
            self.survey.writers.add_at(display_path, "by another user, or through another path");
        }

        let is_dense = metadata.blocks() * STAT_BLOCK_BYTES >= metadata.len();
        let bytes = if is_dense { metadata.len() } else { stored_bytes(&file, metadata.len())? };
        Ok(Entry { metadata, bytes })
    }

    /// Adds an entry other than a directory to the ledger, and to the totals of the survey.
    fn add_file(&mut self, directory: i64, name: &OsStr, entry: &Entry) -> Result<()> {
        let Entry { metadata, bytes } = entry;
        let inode = (metadata.nlink() > 1).then(|| link_group(metadata));
        self.ledger.add_link(directory, name, inode, *bytes)?;

        let links_found = match inode {
            Some(inode) => self.ledger.link_count(inode)?,
            None => 1,
        };
        let survey = &mut self.survey;
        survey.files += 1;

        // When the first link of a file is found, assume that the others are outside the folder, so
        // that removing it frees nothing. When its last link is found, take that back.
        if links_found == 1 {
            survey.bytes += bytes;
            survey.largest_bytes = survey.largest_bytes.max(*bytes);
            survey.unfreed_bytes += bytes;
            survey.linked_outside += 1;
        }
        if links_found == metadata.nlink() {
            let freed = (metadata.blocks() * STAT_BLOCK_BYTES).min(*bytes);
            survey.unfreed_bytes = survey.unfreed_bytes.saturating_sub(freed);
            survey.linked_outside = survey.linked_outside.saturating_sub(1);
        }
        Ok(())
    }
}
