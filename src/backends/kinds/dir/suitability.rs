//! Refuses to create a backend on a filesystem that could lose acknowledged writes.
//!
//! A backend requires `fsync` on files and a `rename` that replaces its target. It does not require
//! hard links, locks, file modes or `fsync` on directories.

use std::fs::File;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::io::Errno;
use uuid::Uuid;

use super::errno::{errno_of, explain};
use super::root::flush;
use super::sync::has_type;
use crate::error::{BackendError, ErrorKind};

/// Tests the required system calls in `tmp`, the temporary directory of the backend at `path`.
pub(super) fn check(path: &Path, tmp: &OwnedFd) -> Result<(), BackendError> {
    let random_name = || Uuid::new_v4().simple().to_string();
    let names = [random_name(), random_name()];
    let result = try_calls(path, tmp, &names);
    for name in &names {
        if let Err(errno) = rustix::fs::unlinkat(tmp, name, AtFlags::empty()) {
            tracing::trace!(name, %errno, "cannot remove a test file");
        }
    }
    result
}

/// Creates and syncs two files called `names`, and then renames the first over the second. The
/// caller removes the files.
fn try_calls(path: &Path, tmp: &OwnedFd, names: &[String; 2]) -> Result<(), BackendError> {
    let fail = |errno| explain(path, "create a backend in", errno);
    let refuse = |reason: &str, hint: &str| {
        let message = format!("cannot create a backend in {}: {reason}; {hint}", path.display());
        Err(BackendError::new(ErrorKind::Unsupported, message))
    };

    let fallback_hint =
        "use another filesystem, or reach the server by sftp://, webdavs:// or s3://";
    let on_rclone = is_rclone(tmp);
    for name in names {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let fd = rustix::fs::openat(tmp, name, flags, Mode::RUSR | Mode::WUSR).map_err(fail)?;
        let mut file = File::from(fd);
        file.write_all(b"test").map_err(|error| fail(errno_of(&error)))?;

        // With its write cache on, an rclone mount acknowledges `fsync` before it uploads the file.
        // It can resize a file only in that mode, so a successful resize reveals the cache.
        if on_rclone && file.set_len(8).is_ok() {
            return refuse(
                "rclone caches writes there, and acknowledges fsync before it uploads",
                "mount it with --vfs-cache-mode off",
            );
        }

        match rustix::fs::fsync(&file) {
            Err(errno @ (Errno::INVAL | Errno::OPNOTSUPP | Errno::NOSYS)) => {
                return refuse(
                    &format!("its filesystem does not support fsync: {errno}"),
                    fallback_hint,
                );
            }
            result => result.and_then(|()| flush(&file)).map_err(fail)?,
        }
    }

    let [source, target] = names;
    match rustix::fs::renameat(tmp, source, tmp, target) {
        // `NOENT` means that another process opened the backend and cleaned `tmp`.
        Ok(()) | Err(Errno::NOENT) => Ok(()),
        Err(errno @ (Errno::EXIST | Errno::PERM | Errno::OPNOTSUPP | Errno::NOSYS)) => refuse(
            &format!("its filesystem cannot replace a file by rename: {errno}"),
            fallback_hint,
        ),
        Err(errno) => Err(fail(errno)),
    }
}

/// Returns whether the filesystem copes with very many files in one directory. FAT and exFAT do
/// not: they search a directory linearly, and a FAT32 directory is full at about 9,000 pack files.
pub(super) fn allows_large_directories(dir: &OwnedFd) -> bool {
    // Filesystem magic numbers, as reported by `statfs`.
    const FAT: u32 = 0x4d44;
    const EXFAT: u32 = 0x2011_bab0;
    const FUSE: u32 = 0x6573_5546;

    // A FUSE driver on a block device does not report which filesystem it serves, so it may be FAT.
    let has_device = rustix::fs::fstat(dir).is_ok_and(|stat| rustix::fs::major(stat.st_dev) != 0);
    let is_unknown_disk = has_device && has_type(dir, &[FUSE]);
    !is_unknown_disk && !has_type(dir, &[FAT, EXFAT])
}

/// Returns whether `dir` is on an rclone mount. The third field of a line in `mountinfo` is the
/// device, and the filesystem type follows the ` - ` separator.
fn is_rclone(dir: &OwnedFd) -> bool {
    let Ok(stat) = rustix::fs::fstat(dir) else { return false };
    let device = format!("{}:{}", rustix::fs::major(stat.st_dev), rustix::fs::minor(stat.st_dev));
    let table = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
    String::from_utf8_lossy(&table).lines().any(|line| {
        line.split(' ').nth(2) == Some(device.as_str()) && line.contains(" - fuse.rclone ")
    })
}
