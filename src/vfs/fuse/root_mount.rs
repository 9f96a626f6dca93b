//! Mounts as root without a helper, with the filesystem type `fuse.cairn`, which `df -T`, findmnt
//! and mount(8)'s remount rely on. `fuser` mounts as plain `fuse`, and mount(8) then treats the
//! source as a program to run.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use cairnfs_base::runtime::Directory;
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags};
use rustix::mount::{MountFlags, UnmountFlags};

use super::session::MountOptions;

/// The filesystem type in /proc/mounts.
const TYPE: &str = "fuse.cairn";

fn mount_flags(options: &MountOptions) -> MountFlags {
    let mut flags = MountFlags::empty();
    if options.read_only {
        flags |= MountFlags::RDONLY;
    }

    for word in &options.kernel_options {
        flags |= match word.as_str() {
            "noatime" => MountFlags::NOATIME,
            "nodiratime" => MountFlags::NODIRATIME,
            "nosuid" => MountFlags::NOSUID,
            "nodev" => MountFlags::NODEV,
            "noexec" => MountFlags::NOEXEC,
            "nosymfollow" => MountFlags::NOSYMFOLLOW,
            "sync" => MountFlags::SYNCHRONOUS,
            "dirsync" => MountFlags::DIRSYNC,
            _ => MountFlags::empty(),
        };
    }

    flags
}

/// Mounts and returns the open FUSE device, on which requests queue up. The mount data follows the
/// kernel's Documentation/filesystems/fuse.rst.
///
/// # Errors
/// Fails if `/dev/fuse` cannot be opened or mount(2) fails.
pub(super) fn mount(mountpoint: &Path, options: &MountOptions) -> io::Result<OwnedFd> {
    let device = rustix::fs::open("/dev/fuse", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?;
    let mut data = format!(
        "fd={},rootmode=40000,user_id=0,group_id=0,default_permissions",
        device.as_raw_fd()
    );
    if options.allow_other {
        data.push_str(",allow_other");
    }

    let data = CString::new(data)?;
    let source = if options.source.is_empty() { "cairn" } else { options.source.as_str() };
    let directory = Directory::open(mountpoint)?;
    rustix::mount::mount(source, directory.itself(), TYPE, mount_flags(options), data.as_c_str())?;
    Ok(device)
}

/// Raises the kernel's readahead above its default of 128 KiB, so that a sequential reader has
/// several requests in flight. FUSE negotiation can only lower the limit (`process_init_reply` in
/// fs/fuse/inode.c), so this uses sysfs (Documentation/ABI/testing/sysfs-class-bdi). It needs root;
/// other users get slower reads.
pub(super) fn set_readahead(mountpoint: &Path, kib: u32) -> io::Result<()> {
    // Avoid sending a request to the mount itself; see `session::mount`.
    let flags = AtFlags::STATX_DONT_SYNC;
    let nothing = StatxFlags::empty();
    let status = rustix::fs::statx(rustix::fs::CWD, mountpoint, flags, nothing)?;
    let major = status.stx_dev_major;
    let minor = status.stx_dev_minor;
    std::fs::write(format!("/sys/class/bdi/{major}:{minor}/read_ahead_kb"), kib.to_string())
}

/// Changes the flags of a mount (`mount -o remount,ro`).
///
/// # Errors
/// `EPERM` unless called by root, `EINVAL` if nothing is mounted there, or `EBUSY` for a read-only
/// remount while files are open for writing.
pub fn remount(mountpoint: &Path, options: &MountOptions) -> io::Result<()> {
    // Without any atime flag, a remount would keep the previous ones.
    let flags = mount_flags(options) | MountFlags::RELATIME;
    Ok(rustix::mount::mount_remount(Directory::open(mountpoint)?.itself(), flags, "")?)
}

/// Unmounts through the open parent directory. An open mountpoint would keep the mount busy.
pub(super) fn unmount(mountpoint: &Path, flags: UnmountFlags) -> io::Result<()> {
    // Collecting the components removes a final slash, which would make the kernel follow a link.
    let mut path: PathBuf = std::path::absolute(mountpoint)?.components().collect();
    // A symbolic link, or a path that ends in `..`, does not name the mount point in its parent.
    if path.file_name().is_none() || path.read_link().is_ok() {
        path = Directory::open(&path)?.canonical_path()?;
    }

    let parent = path.parent().ok_or(rustix::io::Errno::INVAL)?;
    let name = path.file_name().ok_or(rustix::io::Errno::INVAL)?;
    let parent = Directory::open(parent)?;
    Ok(rustix::mount::unmount(parent.entry(name), flags | UnmountFlags::NOFOLLOW)?)
}
