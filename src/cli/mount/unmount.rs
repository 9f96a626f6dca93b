//! `cairn umount`: ends a mount, and waits until its daemon has exited.
//!
//! The daemon is asked to unmount itself, so that it can finish replicating first. If it has died,
//! its mount is only detached. The command returns once the volume's lock is free, and so the
//! volume can be mounted again at once.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cairnfs_admin::adopt::report::Findings;
use cairnfs_base::runtime::{Shutdown, uses_below};
use cairnfs_base::types::error::{Error, ErrorCode, Result, failed, not_found};
use cairnfs_base::types::printable;
use cairnfs_volume::identity::{Identity, Lock};
use cairnfs_volume::mountpoint::adopted::AdoptedFolder;
use cairnfs_volume::protocol::operations::daemon::{Unmount, Unmounted};
use cairnfs_volume::protocol::request::{Message, decode};
use cairnfs_volume::protocol::socket::send_within;
use serde::Serialize;

use crate::cli::client::{
    MountEntry, Target, is_same_directory, mount_containing, mounts, volume_not_found,
};
use crate::cli::output::{Output, shown};
use crate::daemon::backup_mount::BackupMount;

/// Time that an unmount waits for the daemon to exit.
const DAEMON_EXIT_TIMEOUT: Duration = Duration::from_mins(2);
/// Time that an unmount waits for a daemon that is hung.
const HUNG_DAEMON_TIMEOUT: Duration = Duration::from_secs(30);

const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The output of `cairn umount`.
#[derive(Serialize)]
#[serde(untagged)]
enum UnmountOutcome {
    Unmounted(Unmounted),
    /// The daemon was dead, so its mount was only detached.
    Detached {
        mountpoint: String,
        pending: u64,
        checkpoint: Option<u64>,
    },
}

/// The result of unmounting the backups of a target.
#[derive(Serialize)]
struct UnmountedBackups<'m> {
    mountpoint: &'m str,
}

impl UnmountOutcome {
    fn describe(&self, volume: &Path) -> String {
        match self {
            Self::Unmounted(Unmounted { mountpoint: Some(mountpoint), .. }) => {
                format!("Unmounted {}.", printable(mountpoint))
            }
            Self::Unmounted(_) => format!("Stopped serving {}.", shown(volume)),
            Self::Detached { mountpoint, .. } => format!(
                "Unmounted {}. Its daemon had already exited; the next mount resumes its work.",
                printable(mountpoint)
            ),
        }
    }
}

/// Returns whether `path` is the root directory of a mounted volume.
fn is_mount_root(path: &Path) -> bool {
    matches!(mount_containing(path), Ok(Some(mounted)) if mounted.path.is_empty())
}

/// Returns the directory of the volume to unmount. As with umount(8), a path below the mountpoint
/// is refused.
fn volume_to_unmount(path: Option<PathBuf>, volume: Option<PathBuf>) -> Result<PathBuf> {
    if let Some(path) = &path
        && !is_mount_root(path)
        && !path.canonicalize().is_ok_and(|resolved| is_mount_root(&resolved))
    {
        if !Identity::exists(path) {
            return Err(volume_not_found(&format!("{} is not a cairn mount", path.display())));
        }
        // A volume directory inside another mount does not stand for that mount.
        if volume.is_none() {
            return Ok(Target::of_volume(Some(path.clone()))?.volume().to_owned());
        }
    }

    Ok(Target::of_volume_or_path(path, volume)?.volume().to_owned())
}

/// Runs `cairn umount`.
pub(crate) fn umount(
    target: Option<PathBuf>,
    volume: Option<PathBuf>,
    timeout: Option<Duration>,
    force: bool,
    output: &Output,
) -> Result<()> {
    if let Some(mountpoint) = target.as_deref().and_then(BackupMount::at) {
        std::env::set_current_dir("/")?;
        cairnfs_vfs::fuse::unmount(&mountpoint, force).map_err(failed)?;
        let mountpoint = shown(&mountpoint);
        output.sentence(
            &UnmountedBackups { mountpoint: &mountpoint },
            &format!("Unmounted {mountpoint}."),
        );
        return Ok(());
    }

    let dir = volume_to_unmount(target, volume)?;
    output.set_volume(&dir);
    // Otherwise this process itself could keep the mount busy.
    std::env::set_current_dir("/")?;

    // Rounded up, because a timeout of 0 does not wait at all.
    let timeout_s =
        timeout.map(|time| time.as_secs().saturating_add((time.subsec_nanos() > 0).into()));
    let mountpoint = Target::of_volume(Some(dir.clone()))?.mountpoint();
    let mut bar = output.progress();
    let message = Message::new(&Unmount { force, timeout_s })?;
    let response = send_within(
        &dir,
        &message,
        HUNG_DAEMON_TIMEOUT,
        &mut |report| bar.show(&report),
        &mut |_| true,
    );
    bar.clear();

    let outcome = match response {
        Some(response) => UnmountOutcome::Unmounted(decode(response?)?),
        None => detach_dead_mount(&dir)?,
    };

    // A folder that release 95125673 adopted has no record of that, and must be closed too.
    if let Some(mountpoint) = &mountpoint {
        AdoptedFolder::recognize(&dir, mountpoint);
    }

    await_exit(&dir)?;
    output.sentence(&outcome, &outcome.describe(&dir));
    if let UnmountOutcome::Unmounted(Unmounted { note: Some(note), .. }) = &outcome {
        output.note(note);
    }
    Ok(())
}

/// Detaches the mount of a volume whose daemon has exited. Fails if there is none.
fn detach_dead_mount(dir: &Path) -> Result<UnmountOutcome> {
    let dead_mount = mounts().into_iter().find(|mount| is_same_directory(&mount.volume, dir));
    let Some(dead_mount) = dead_mount else {
        return Err(not_found(format!("the volume {} is not mounted", dir.display())));
    };

    let lazy = true;
    cairnfs_vfs::fuse::unmount(&dead_mount.mountpoint, lazy).map_err(failed)?;
    let mountpoint = dead_mount.mountpoint.display().to_string();
    Ok(UnmountOutcome::Detached { mountpoint, pending: 0, checkpoint: None })
}

/// Waits until the daemon has released the volume's lock.
fn await_exit(dir: &Path) -> Result<()> {
    let start = Instant::now();
    let pause = Shutdown::default();
    while Lock::is_held(dir) {
        if start.elapsed() > DAEMON_EXIT_TIMEOUT || pause.wait(LOCK_POLL_INTERVAL) {
            return Err(Error::new(
                ErrorCode::Busy,
                "the volume is unmounted, but the daemon is still writing; see daemon.log in the \
                 volume",
            ));
        }
    }

    Ok(())
}

/// Unmounts a volume without waiting for its replication. Fails if a program uses the mount.
pub(crate) fn unmount_volume(dir: &Path, mountpoint: &Path) -> Result<()> {
    let busy = |text| Error::new(ErrorCode::Busy, text);
    let is_other_mount = |mount: &MountEntry| {
        mount.mountpoint != mountpoint && is_same_directory(&mount.volume, dir)
    };
    if let Some(other) = mounts().into_iter().find(is_other_mount) {
        let text = format!(
            "the volume is also mounted at {}; unmount that first",
            shown(&other.mountpoint)
        );
        return Err(busy(text));
    }

    let lazy = false;
    cairnfs_vfs::fuse::unmount(mountpoint, lazy).map_err(|error| {
        let mut users = Findings::default();
        for user in uses_below(mountpoint) {
            users.add(user);
        }
        busy(format!("{error}{users}"))
            .with_hint("close these programs, and change shells to another directory")
    })?;
    await_exit(dir)
}
