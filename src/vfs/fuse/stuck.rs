//! Detects a mount that hangs, and ends the connection of a daemon that was killed while it waited
//! for its own mount.
//!
//! Such a process cannot exit (see `runtime::own_mount`), and every access to its mount hangs.
//! A daemon waits for its own mount if the user gives it the path of a file inside that mount.
//! Earlier releases also do so during a restore.

use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use cairnfs_base::runtime::Mount;
use cairnfs_base::runtime::own_mount::MountProbe;
use rustix::mount::UnmountFlags;

/// The time that a mount may take for a request that no backend delays.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(12);

/// The kernel functions in which a thread waits for a reply, or for a page that a read has locked.
const FUSE_WAITS: [&str; 4] = ["request_wait", "folio_wait", "wait_on_page", "lock_page"];

/// Returns whether the daemon of `volume` has been killed, and one of its threads waits for FUSE.
/// Returns `None` if its process cannot be found.
fn is_stuck(volume: &Path) -> Option<bool> {
    // The lock file begins with the process ID of the daemon.
    let lock = fs::read_to_string(volume.join("lock")).ok()?;
    let pid: u32 = lock.split_whitespace().next()?.parse().ok()?;
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    // The main thread of a killed process is a zombie until the other threads have exited.
    let is_killed = status.lines().any(|line| line.starts_with("State:\tZ"));

    let mut threads = fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten();
    let waits = |thread: fs::DirEntry| {
        let function = fs::read_to_string(thread.path().join("wchan")).unwrap_or_default();
        FUSE_WAITS.iter().any(|name| function.contains(name))
    };
    Some(is_killed && threads.any(waits))
}

/// Returns the topmost Cairn mount at `mountpoint`.
fn mount_at(mountpoint: &Path) -> Option<Mount> {
    Mount::all().ok()?.into_iter().rfind(|mount| mount.is_cairn() && mount.point == mountpoint)
}

/// Returns whether a volume is mounted at `mountpoint`, and does not respond.
pub(super) fn is_hung(mountpoint: &Path) -> bool {
    let responds = || MountProbe::default().responds(mountpoint, RESPONSE_TIMEOUT);
    mount_at(mountpoint).is_some() && matches!(responds(), Ok(false))
}

/// Aborts the connection at `mountpoint` if its daemon is stuck. The mount is dead afterwards.
pub(super) fn abort_if_stuck(mountpoint: &Path) -> io::Result<()> {
    let Some(mount) = mount_at(mountpoint) else { return Ok(()) };
    if is_stuck(&mount.source) != Some(true) {
        return Ok(());
    }

    if rustix::process::geteuid().is_root() {
        return super::root_mount::unmount(mountpoint, UnmountFlags::FORCE | UnmountFlags::DETACH);
    }
    // The FUSE control directory of a mount is named after its minor device number.
    let connection = mount.device.rsplit(':').next().unwrap_or_default();
    fs::write(format!("/sys/fs/fuse/connections/{connection}/abort"), "1")
}
