//! Paths that lead to a directory through its open descriptor, and their names in messages.
//!
//! When root uses a volume whose directory another user could replace, it opens the directory once
//! and from then on reaches it as `/proc/self/fd/N`. Such a directory is *pinned*: its descriptor
//! stays open until the process exits. Messages show the original path instead.

use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use parking_lot::RwLock;

const PREFIX: &str = "/proc/self/fd/";

/// The numbers that identify a directory, whichever path leads to it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct DirectoryId {
    pub device: u64,
    pub inode: u64,
}

/// A directory that this process keeps open.
struct Pin {
    descriptor: OwnedFd,
    identity: DirectoryId,
    /// The path by which the user knows the directory.
    name: PathBuf,
}

impl Pin {
    fn path(&self) -> String {
        format!("{PREFIX}{}", self.descriptor.as_raw_fd())
    }
}

static PINS: RwLock<Vec<Pin>> = RwLock::new(Vec::new());

/// Returns a path that leads to the open directory for as long as this process runs. `name` is the
/// path to show in messages. A directory that is already pinned keeps its first descriptor.
pub fn pin_directory(descriptor: OwnedFd, identity: DirectoryId, name: &Path) -> PathBuf {
    let mut pins = PINS.write();
    if let Some(pinned) = pins.iter().find(|pin| pin.identity == identity) {
        return pinned.path().into();
    }
    let pin = Pin { descriptor, identity, name: name.to_owned() };
    let path = pin.path().into();
    pins.push(pin);
    path
}

/// Returns the form of `path` that the user and other processes know: a leading `/proc/self/fd/N`
/// of a pinned directory is replaced by its original path.
pub fn named_path(path: &Path) -> PathBuf {
    for pin in PINS.read().iter() {
        if let Ok(relative) = path.strip_prefix(pin.path()) {
            return pin.name.iter().chain(relative).collect();
        }
    }
    path.to_owned()
}

/// Like [`named_path`], for the paths in a message of the operating system or of a library.
pub(super) fn with_named_paths(text: String) -> String {
    if !text.contains(PREFIX) {
        return text;
    }

    let mut parts = text.split(PREFIX);
    let mut named = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(|c: char| c.is_ascii_digit());
        let descriptor = &part[..part.len() - rest.len()];
        let path = format!("{PREFIX}{descriptor}");
        named.push_str(&named_path(Path::new(&path)).to_string_lossy());
        named.push_str(rest);
    }
    named
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pinned_paths_are_shown_by_name() {
        let directory = std::fs::File::open("/").unwrap();
        let identity = DirectoryId { device: 0, inode: 0 };
        let pinned = pin_directory(directory.into(), identity, Path::new("/home/ann/volume"));
        assert_eq!(named_path(&pinned).as_os_str(), "/home/ann/volume");
        assert_eq!(named_path(&pinned.join("lock")).as_os_str(), "/home/ann/volume/lock");

        let pinned = pinned.display();
        let text = with_named_paths(format!("{pinned}/lock and {pinned}0000/lock"));
        assert_eq!(text, format!("/home/ann/volume/lock and {pinned}0000/lock"));
    }
}
