//! Files that lie in the mountpoint itself, where the mount hides them and nothing protects them.
//!
//! They can only be seen before mounting, so the result is kept in the volume directory.

use std::ffi::OsString;
use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::runtime::{Mount, replace_file};
use crate::types::{ByteSize, Suggestion, counted, printable};

const FILE: &str = "hidden.json";
/// The most entries that are examined, so that a large tree does not delay the mount.
const MAX_ENTRIES: u64 = 10_000;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HiddenFiles {
    mountpoint: OsString,
    /// Empty files are not counted: they are a common mark of a directory that is not mounted.
    files: u64,
    bytes: u64,
    is_partial: bool,
    /// The volume was mounted with `-o nonempty`.
    pub accepted: bool,
}

impl HiddenFiles {
    /// Counts the files that a mount at `mountpoint` is about to hide.
    pub fn record(volume: &Path, mountpoint: &Path, accepted: bool) -> io::Result<()> {
        let mountpoint = mountpoint.canonicalize()?.into_os_string();
        let mut hidden = Self { mountpoint, files: 0, bytes: 0, is_partial: false, accepted };
        hidden.count();
        let path = volume.join(FILE);
        if hidden.files > 0 {
            replace_file(&path, &serde_json::to_vec(&hidden)?, 0o644)
        } else if path.exists() {
            fs::remove_file(path)
        } else {
            Ok(())
        }
    }

    /// Skips directories that this user cannot list, such as `lost+found`.
    fn count(&mut self) {
        let mut directories = vec![Path::new(&self.mountpoint).to_owned()];
        let mut seen = 0;
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
                seen += 1;
                if seen > MAX_ENTRIES {
                    self.is_partial = true;
                    return;
                }
                match entry.metadata() {
                    Ok(found) if found.is_dir() => directories.push(entry.path()),
                    Ok(found) if found.is_file() && found.len() > 0 => {
                        self.files += 1;
                        self.bytes = self.bytes.saturating_add(found.len());
                    }
                    _ => {}
                }
            }
        }
    }

    /// Returns the files that the volume's mount hides now.
    pub fn of(volume: &Path) -> Option<Self> {
        let hidden: Self = serde_json::from_slice(&fs::read(volume.join(FILE)).ok()?).ok()?;
        let hides = |mount: &Mount| {
            mount.point.as_os_str() == hidden.mountpoint
                && mount.source.canonicalize().ok() == volume.canonicalize().ok()
        };
        Mount::all().ok()?.iter().any(hides).then_some(hidden)
    }

    pub fn problem(&self) -> String {
        format!(
            "The mount hides {}{} ({}) that {} held before, and Cairn does not protect hidden files.",
            if self.is_partial { "at least " } else { "" },
            counted(self.files, "file", "files"),
            ByteSize(self.bytes),
            printable(&self.mountpoint.to_string_lossy()),
        )
    }

    pub fn remedy(&self, volume: &Path) -> String {
        format!(
            "To move them into the volume, run {}, then {}.",
            Suggestion::cairn("umount").on(volume),
            Suggestion::cairn("adopt").path(&self.mountpoint).on(volume),
        )
    }
}
