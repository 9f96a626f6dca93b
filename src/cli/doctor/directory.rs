//! Checks of the volume directory: permissions, filesystem, free space and its mount.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use cairnfs_base::types::{ByteSize, Suggestion};
use cairnfs_volume::folder_check::check_folder;
use cairnfs_volume::identity::Lock;
use cairnfs_volume::mountpoint::hidden::HiddenFiles;
use rustix::fs::Access;

use super::finding::{Check, Finding};
use crate::cli::client::{is_same_directory, mounts};
use crate::cli::mount::warnings::{foreign_owner, foreign_owner_advice};

/// Free space below which writes fail, or are about to: the local store keeps 80 MiB in reserve.
const EXHAUSTED_BYTES: u64 = 96 << 20;
/// Free space below which a disk gets a warning. [`is_low`] adapts it to small and large disks.
const LOW_SPACE_BYTES: u64 = 2 << 30;

/// The read, write and execute bits of a file mode.
const PERMISSION_BITS: u32 = 0o777;
/// The permission bits that apply to users other than the owner.
const GROUP_AND_OTHER_BITS: u32 = 0o077;

/// Checks that this user can write to the volume directory, and that other users cannot read it.
pub(super) fn permissions(dir: &Path) -> Finding {
    let check = Check("permissions");
    let dir_name = crate::cli::output::shown(dir);
    let metadata = match std::fs::metadata(dir) {
        Ok(metadata) => metadata,
        Err(error) => {
            let fix = "run cairn as the user who owns the volume";
            return check.problem(format!("cannot access {dir_name}: {error}"), fix);
        }
    };

    // A mount by root leaves files that the owner cannot open afterwards.
    let access = Access::READ_OK | Access::WRITE_OK;
    let entries = ["lock", "cairn.toml", "meta", "checkpoints"].map(|name| dir.join(name));
    for path in std::iter::once(dir).chain(entries.iter().map(AsRef::as_ref)) {
        let fix = match rustix::fs::access(path, access) {
            Ok(()) | Err(rustix::io::Errno::NOENT) => continue,
            Err(rustix::io::Errno::ROFS) => {
                "its filesystem is read-only: check `dmesg` for disk errors, then remount it".into()
            }
            Err(_) => format!(
                "run cairn as its owner, or {}",
                Suggestion::program("sudo chown -R \"$USER\"").path(dir)
            ),
        };
        return check.problem(format!("this user cannot write to {}", path.display()), fix);
    }

    let mode = metadata.mode() & PERMISSION_BITS;
    if mode & GROUP_AND_OTHER_BITS != 0 {
        let detail =
            format!("{dir_name} has mode {mode:o}, so other users may read the stored data");
        return check
            .warning(detail, format!("run {}", Suggestion::program("chmod 700").path(dir)));
    }
    check.ok(format!("{dir_name} is writable and private"))
}

/// Checks that the directory's filesystem supports locks, sockets and fsync.
pub(super) fn filesystem(dir: &Path) -> Finding {
    match check_folder(dir) {
        Ok(()) => Check("filesystem").ok("supports locks, sockets and fsync"),
        Err(failure) => {
            Check("filesystem").error(&failure, "move the volume to ext4, XFS or btrfs")
        }
    }
}

/// Returns whether a disk of `total` bytes is low on space: `free` is below both
/// [`LOW_SPACE_BYTES`] and 10% of the disk, or below 1% of it.
pub(super) fn is_low(free: u64, total: u64) -> bool {
    free < LOW_SPACE_BYTES.min(total / 10) || free < total / 100
}

pub(super) fn free_space(dir: &Path) -> Finding {
    let check = Check("free space");
    let (free, total) = match rustix::fs::statvfs(dir) {
        Ok(disk) => {
            // Like `df`, leave out the blocks that are reserved for root.
            let usable = disk.f_blocks.saturating_sub(disk.f_bfree).saturating_add(disk.f_bavail);
            (disk.f_bavail.saturating_mul(disk.f_frsize), usable.saturating_mul(disk.f_frsize))
        }
        Err(error) => return check.problem(error.to_string(), "check the volume's disk"),
    };

    let detail = format!("{} of {} free on the volume's disk", ByteSize(free), ByteSize(total));
    let fix = "free space on that disk, or mount with `--local-role cache --cache-size SIZE`";
    if free < EXHAUSTED_BYTES {
        check.problem(detail, fix)
    } else if is_low(free, total) {
        check.warning(detail, fix)
    } else {
        check.ok(detail)
    }
}

/// Checks that a mounted volume still has its daemon.
pub(super) fn mount(dir: &Path) -> Finding {
    let check = Check("mount");
    let Some(mount) = mounts().into_iter().find(|mount| is_same_directory(&mount.volume, dir))
    else {
        return check.ok("not mounted");
    };
    let mountpoint = mount.mountpoint.display();
    if Lock::is_held(dir) {
        return check.ok(format!("mounted at {mountpoint}"));
    }

    let log = cairnfs_base::types::named_path(dir).join("daemon.log");
    check.problem(
        format!("{mountpoint} is mounted, but its daemon has exited; see {}", log.display()),
        format!("run {}", Suggestion::cairn("mount").path(&mount.mountpoint).on(dir)),
    )
}

/// Warns of files in the mountpoint that the mount hides.
pub(super) fn hidden_files(dir: &Path) -> Option<Finding> {
    let hidden = HiddenFiles::of(dir)?;
    Some(Check("mountpoint").warning(hidden.problem(), hidden.remedy(dir)))
}

/// Warns if the mounted files belong to another user, so that this one cannot change them.
pub(super) fn file_owner(dir: &Path, mountpoint: &Path) -> Option<Finding> {
    let owner = foreign_owner(mountpoint)?;
    Some(Check("owner").warning("you cannot change the files", foreign_owner_advice(owner, dir)))
}
