//! Works in directories that another user may change at any time.
//!
//! A path is resolved anew by each system call, so its owner can redirect a later call with a
//! symbolic link. A [`Directory`] is resolved once, and its entries are then reached through its
//! descriptor.

use std::ffi::OsStr;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode, OFlags, fstat, fstatfs, mkdirat, openat, readlinkat};
use rustix::io::Errno;
use rustix::process::geteuid;

use crate::types::printable;

/// Flags that open an entry of any type, without following a symbolic link.
const OPEN_ENTRY: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);
/// Flags that open a directory, without following a symbolic link.
const OPEN_DIRECTORY: OFlags = OPEN_ENTRY.union(OFlags::DIRECTORY);
/// Flags that open a directory, or a symbolic link to one.
const OPEN_DIRECTORY_OR_LINK: OFlags = OPEN_DIRECTORY.difference(OFlags::NOFOLLOW);
/// The kernel's limit on the links in one path.
const MAX_LINKS: u32 = 40;
const WRITABLE_BY_OTHERS: u32 = 0o022;
const GROUP_AND_OTHERS: u32 = 0o077;
const STICKY: u32 = 0o1000;

/// Returns a path that leads to an open file, whatever its names are now.
pub fn descriptor_path(file: impl AsFd) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_fd().as_raw_fd()).into()
}

/// Opens an entry of any kind for its attributes. A symbolic link is opened itself.
pub fn open_entry(path: &Path) -> io::Result<OwnedFd> {
    Ok(openat(CWD, path, OPEN_ENTRY, Mode::empty())?)
}

/// Returns whether a user other than root can make `path` lead elsewhere. It need not exist.
pub fn is_replaceable(path: &Path) -> bool {
    let mut walk = PathWalk { is_replaceable: Some(false), links: 0 };
    let opened = std::path::absolute(path).and_then(|path| walk.resolve(&path));
    // A path that cannot be checked to its end counts as replaceable, unless it just does not
    // exist.
    let is_unknown = opened.is_err_and(|error| {
        !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
    });
    is_unknown || walk.is_replaceable == Some(true)
}

/// An open directory. The paths that its methods return lead through `/proc/self/fd`, and are valid
/// only until this value is dropped.
#[derive(Debug)]
pub struct Directory {
    fd: OwnedFd,
}

impl AsFd for Directory {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

impl From<Directory> for OwnedFd {
    fn from(directory: Directory) -> Self {
        directory.fd
    }
}

impl Directory {
    /// Opens a directory that the user has named. When running as root, it follows another user's
    /// symbolic link only if the target belongs to that user too, so that nobody can redirect root
    /// to a directory that is not theirs.
    pub fn open(path: &Path) -> io::Result<Self> {
        if !Path::new("/proc/self/fd").exists() {
            return Err(io::Error::other("/proc is not mounted; run `mount -t proc proc /proc`"));
        }
        if !geteuid().is_root() {
            return Ok(Self { fd: openat(CWD, path, OPEN_DIRECTORY_OR_LINK, Mode::empty())? });
        }
        let fd = PathWalk { is_replaceable: None, links: 0 }.resolve(path)?;
        Ok(Self { fd })
    }

    /// Opens the directory of another process's descriptor, given its link in `/proc`.
    pub fn of_descriptor(link: &Path) -> io::Result<Self> {
        Ok(Self { fd: openat(CWD, link, OPEN_DIRECTORY_OR_LINK, Mode::empty())? })
    }

    /// Like [`Self::open`], and first creates what is missing. The last directory gets `mode`.
    pub fn create_all(path: &Path, mode: u32) -> io::Result<Self> {
        let missing = match Self::open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => error,
            opened => return opened,
        };
        let path = std::path::absolute(path)?;
        let Some(parent) = path.parent() else { return Err(missing) };
        let Some(name) = path.file_name() else { return Err(missing) };
        let parent = Self::create_all(parent, 0o777)?;

        match mkdirat(&parent, name, Mode::from_raw_mode(mode)) {
            Ok(()) | Err(Errno::EXIST) => parent.below(Path::new(name)),
            Err(error) => Err(error.into()),
        }
    }

    /// Opens a directory at or below this one, and follows no link.
    pub fn below(&self, relative: &Path) -> io::Result<Self> {
        let mut directory = self.fd.try_clone()?;
        for component in relative.components() {
            let Component::Normal(name) = component else { return Err(Errno::INVAL.into()) };
            directory = openat(&directory, name, OPEN_DIRECTORY, Mode::empty())?;
        }
        Ok(Self { fd: directory })
    }

    /// Opens a subdirectory in which only this user can work, and creates it if it is missing.
    pub fn private(&self, name: &OsStr) -> io::Result<Self> {
        match mkdirat(self, name, Mode::RWXU) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(error) => return Err(error.into()),
        }
        let directory = self.below(Path::new(name))?;
        let stat = fstat(&directory)?;

        if stat.st_uid != geteuid().as_raw() && stat.st_uid != directory.owner_of_new_files()? {
            let text = format!("{} belongs to user {}; remove it", name.display(), stat.st_uid);
            return Err(io::Error::new(ErrorKind::PermissionDenied, printable(&text)));
        }
        if stat.st_mode & GROUP_AND_OTHERS != 0
            && let Err(error) =
                fs::set_permissions(directory.itself(), PermissionsExt::from_mode(0o700))
        {
            tracing::debug!(%error, "the filesystem has no private directories");
        }
        Ok(directory)
    }

    /// Returns the owner that a file gets when this process creates it here. Some filesystems give
    /// every file the same owner.
    fn owner_of_new_files(&self) -> io::Result<u32> {
        Ok(tempfile::tempfile_in(self.itself())?.metadata()?.uid())
    }

    /// Returns a path to the entry `name` that leads through this directory's descriptor.
    pub fn entry(&self, name: impl AsRef<Path>) -> PathBuf {
        descriptor_path(self).join(name)
    }

    /// Returns a path to this directory that leads through its descriptor.
    pub fn itself(&self) -> PathBuf {
        self.entry("")
    }

    /// Returns the directory's current path, without symbolic links.
    pub fn canonical_path(&self) -> io::Result<PathBuf> {
        fs::read_link(descriptor_path(self))
    }
}

/// Resolves a path one component at a time, so that each symbolic link can be checked before the
/// root user follows it.
struct PathWalk {
    /// Whether a user other than root can replace one of the components so far. It is `None` if the
    /// caller does not need to know, which saves a request to the daemon for each directory in a
    /// FUSE mount.
    is_replaceable: Option<bool>,
    /// The number of symbolic links followed so far.
    links: u32,
}

impl PathWalk {
    /// Opens the directory at `path`, which is absolute or relative to the working directory.
    fn resolve(&mut self, path: &Path) -> io::Result<OwnedFd> {
        let first = if path.is_absolute() { "/" } else { "." };
        self.descend(openat(CWD, first, OPEN_DIRECTORY, Mode::empty())?, path)
    }

    /// Opens `path`, starting at `directory`.
    fn descend(&mut self, mut directory: OwnedFd, path: &Path) -> io::Result<OwnedFd> {
        for component in path.components() {
            let name = component.as_os_str();
            if matches!(component, Component::Normal(_)) && self.is_replaceable == Some(false) {
                self.is_replaceable = Some(others_can_replace(&directory, name)?);
            }
            directory = match openat(&directory, name, OPEN_DIRECTORY, Mode::empty()) {
                Err(Errno::NOTDIR | Errno::LOOP) => self.follow_link(directory, name)?,
                opened => opened?,
            };
        }

        Ok(directory)
    }

    /// Follows the symbolic link `name`. Fails if a user other than root owns the link but not its
    /// target.
    fn follow_link(&mut self, directory: OwnedFd, name: &OsStr) -> io::Result<OwnedFd> {
        let link = openat(&directory, name, OPEN_ENTRY, Mode::empty())?;
        let stat = fstat(&link)?;
        if FileType::from_raw_mode(stat.st_mode) != FileType::Symlink {
            return Err(Errno::NOTDIR.into());
        }
        // A link in `/proc` stands for an open file, and its text may name a different one. So the
        // kernel has to follow it.
        if fstatfs(&directory)?.f_type == rustix::fs::PROC_SUPER_MAGIC {
            return Ok(openat(&directory, name, OPEN_DIRECTORY_OR_LINK, Mode::empty())?);
        }
        self.links += 1;
        if self.links > MAX_LINKS {
            return Err(Errno::LOOP.into());
        }

        let text = readlinkat(&link, "", Vec::new())?;
        let target = Path::new(OsStr::from_bytes(text.as_bytes()));
        let target_directory = self.descend(directory, target)?;
        if stat.st_uid != 0 && fstat(&target_directory)?.st_uid != stat.st_uid {
            let text = format!(
                "`{}` is a link of user {} to {}, which is not that user's; if you mean that \
                 directory, name it directly",
                name.display(),
                stat.st_uid,
                target.display()
            );
            return Err(io::Error::new(ErrorKind::PermissionDenied, printable(&text)));
        }
        Ok(target_directory)
    }
}

/// Returns whether a user other than root can create, remove or rename `name`.
fn others_can_replace(directory: &OwnedFd, name: &OsStr) -> io::Result<bool> {
    let parent = fstat(directory)?;
    if parent.st_uid != 0 {
        return Ok(true);
    }
    if parent.st_mode & WRITABLE_BY_OTHERS == 0 {
        return Ok(false);
    }
    // Others may write here. Only the sticky bit keeps them from replacing an entry that root owns.
    let entry = openat(directory, name, OPEN_ENTRY, Mode::empty()).and_then(fstat);
    Ok(parent.st_mode & STICKY == 0 || !entry.is_ok_and(|entry| entry.st_uid == 0))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn open_directory_outlives_its_name() {
        let temp = tempfile::tempdir().unwrap();
        let opened = Directory::create_all(&temp.path().join("a/b"), 0o700).unwrap();
        fs::create_dir(temp.path().join("other")).unwrap();
        fs::rename(temp.path().join("a/b"), temp.path().join("moved")).unwrap();
        symlink("../other", temp.path().join("a/b")).unwrap();

        fs::write(opened.entry("file"), "").unwrap();
        assert!(temp.path().join("moved/file").exists());
    }

    #[test]
    fn below_stays_inside() {
        let temp = tempfile::tempdir().unwrap();
        fs::create_dir(temp.path().join("inner")).unwrap();
        symlink("inner", temp.path().join("link")).unwrap();
        let top = Directory::open(temp.path()).unwrap();

        top.below(Path::new("inner")).unwrap();
        Directory::open(&temp.path().join("link")).unwrap();
        for path in ["link", "..", "inner/..", "/"] {
            assert!(top.below(Path::new(path)).is_err(), "{path}");
        }
    }
}
