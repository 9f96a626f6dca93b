//! Files that lie in the mountpoint itself, where the mount hides them and nothing protects them.
//!
//! They can only be seen before mounting, or through a descriptor from that time, so the result is
//! kept in the volume directory.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use cairnfs_base::runtime::{
    Directory, Mount, Reopened, Shutdown, Worker, descriptor_path, replace_file,
};
use cairnfs_base::types::{ByteSize, Suggestion, counted, printable};
use serde::{Deserialize, Serialize};

const FILE: &str = "hidden.json";
const FILE_MODE: u32 = 0o644;
/// The most entries that are examined, so that a large tree does not delay the mount.
const MAX_ENTRIES: u64 = 10_000;
/// The interval at which the directory below an adopted folder is examined.
const WATCH_INTERVAL: Duration = Duration::from_secs(5);

/// A count of the files that a mount hides, stored in `hidden.json`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HiddenFiles {
    mountpoint: OsString,
    /// The number of files. Empty ones are not counted, because they are a common mark of a
    /// directory that is not mounted.
    files: u64,
    bytes: u64,
    /// Whether counting stopped at [`MAX_ENTRIES`].
    is_partial: bool,
    /// The volume was mounted with `-o nonempty`.
    pub accepted: bool,
}

impl HiddenFiles {
    /// Counts the files that a mount at `mountpoint` is about to hide, and stores the count.
    pub fn record(volume: &Path, mountpoint: &Path, accepted: bool) -> io::Result<()> {
        Self::count_in(&Directory::open(mountpoint)?, accepted)?.save(volume)
    }

    /// Starts a thread that counts again whenever `covered`, the directory below the mount, has new
    /// entries. The thread runs until `stop`. Root can write to that directory despite its mode,
    /// such as from a container that does not see the mount.
    pub fn watch(volume: PathBuf, covered: Directory, stop: Shutdown) -> io::Result<()> {
        let modified = |directory: &Directory| descriptor_path(directory).metadata()?.modified();
        let mut last_counted_mtime = modified(&covered)?;
        let mut check = move || -> io::Result<()> {
            let mtime = modified(&covered)?;
            if mtime == last_counted_mtime {
                return Ok(());
            }

            let stored = Self::load(&volume);
            let accepted = false;
            let hidden = Self::count_in(&covered, accepted)?;
            // Files that arrive in a new subdirectory do not change this directory's time again. So
            // the counting is repeated until it has found some.
            if hidden.files > 0 {
                last_counted_mtime = mtime;
            }
            if stored.as_ref() == Some(&hidden) { Ok(()) } else { hidden.save(&volume) }
        };

        Worker::new("cairn-covered").run(move || {
            while !stop.wait(WATCH_INTERVAL) {
                if let Err(error) = check() {
                    tracing::debug!(%error, "cannot look for files below the mount");
                }
            }
        })
    }

    fn count_in(directory: &Directory, accepted: bool) -> io::Result<Self> {
        // The mode of an adopted folder denies all access. This guard allows listing it.
        let _reopened = Reopened::new(directory)?;
        let mountpoint = directory.canonical_path()?.into_os_string();
        let mut hidden = Self { mountpoint, files: 0, bytes: 0, is_partial: false, accepted };
        hidden.add_files_below(descriptor_path(directory));
        Ok(hidden)
    }

    fn load(volume: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(volume.join(FILE)).ok()?).ok()
    }

    /// Writes `hidden.json`, or removes it if no files are hidden.
    fn save(&self, volume: &Path) -> io::Result<()> {
        let path = volume.join(FILE);
        if self.files > 0 {
            replace_file(&path, &serde_json::to_vec(self)?, FILE_MODE)
        } else if path.exists() {
            fs::remove_file(path)
        } else {
            Ok(())
        }
    }

    /// Adds the files below `top` to the totals. Skips directories that this user cannot list, such
    /// as `lost+found`.
    fn add_files_below(&mut self, top: PathBuf) {
        let mut directories = vec![top];
        let mut examined = 0;
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
                examined += 1;
                if examined > MAX_ENTRIES {
                    self.is_partial = true;
                    return;
                }

                match entry.metadata() {
                    Ok(metadata) if metadata.is_dir() => directories.push(entry.path()),
                    Ok(metadata) if metadata.is_file() && metadata.len() > 0 => {
                        self.files += 1;
                        self.bytes = self.bytes.saturating_add(metadata.len());
                    }
                    _ => {}
                }
            }
        }
    }

    /// Returns the files that the volume's mount hides now.
    pub fn of(volume: &Path) -> Option<Self> {
        let hidden = Self::load(volume)?;
        let hides = |mount: &Mount| {
            mount.point.as_os_str() == hidden.mountpoint
                && mount.source.canonicalize().ok() == volume.canonicalize().ok()
        };
        Mount::all().ok()?.iter().any(hides).then_some(hidden)
    }

    /// Describes the hidden files to the user, in one sentence.
    pub fn problem(&self) -> String {
        format!(
            "The mount hides {}{} ({}) in {} itself, and Cairn does not protect hidden files.",
            if self.is_partial { "at least " } else { "" },
            counted(self.files, "file", "files"),
            ByteSize(self.bytes),
            printable(&self.mountpoint.to_string_lossy()),
        )
    }

    /// Returns a sentence with the commands that move the hidden files into the volume.
    pub fn remedy(&self, volume: &Path) -> String {
        format!(
            "To move them into the volume, run {}, then {}.",
            Suggestion::cairn("umount").on(volume),
            Suggestion::cairn("adopt").path(&self.mountpoint).on(volume),
        )
    }
}
