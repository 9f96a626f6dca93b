//! `cairn restore --to` with a destination outside the volume.
//!
//! This process copies the old version from the mount with `cp -a`. The copy is made in a private
//! directory beside the destination, and is moved there when `cp` has ended.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::{fs, io};

use cairnfs_base::runtime::{
    Directory, descriptor_path, if_exists, open_entry, remove_default_acl, rename_new,
};
use cairnfs_base::types::Suggestion;
use cairnfs_base::types::error::{Result, failed, usage};
use cairnfs_volume::protocol::operations::restore_points::{
    LocateVersion, LocatedVersion, RestoredPath,
};
use tempfile::TempDir;

use super::client::Target;
use super::output::{Output, print_stderr, shown};

/// The mode bit that lets a file's owner write to it.
const OWNER_WRITE: u32 = 0o200;

/// Copies the old version from where the mount shows it, without the files that cannot be read.
pub(super) fn copy_out(
    target: &Target,
    request: &LocateVersion,
    to: &Path,
    output: &Output,
) -> Result<RestoredPath> {
    let destination = shown(to);
    if to.symlink_metadata().is_ok() {
        return Err(usage(format!(
            "{destination} already exists and is not replaced; choose a new path"
        )));
    }

    let mountpoint = target.mountpoint().ok_or_else(|| {
        let mount = Suggestion::cairn("mount MOUNTPOINT").on(target.volume());
        usage("a restore to a path outside the volume needs its root mounted")
            .with_hint(format!("run {mount}"))
    })?;

    let LocatedVersion { path, report } = target.call(request, output)?;
    let copy_error = |error| failed(format!("cannot restore to {destination}: {error}"));
    let mount = Directory::open(&mountpoint).map_err(copy_error)?;
    let from = mount.entry(OsStr::from_bytes(&path));
    let staging = Staging::beside(to).map_err(copy_error)?;

    let result = run_cp(&from, &staging.copy_path())?;
    let status = result.status;

    // The messages of `cp` name the paths of descriptors, which mean nothing to the user.
    let messages = String::from_utf8_lossy(&result.stderr)
        .replace(&*path_for_child(&staging.copy_path()).to_string_lossy(), &destination)
        .replace(
            &*path_for_child(&mount.itself()).to_string_lossy(),
            &format!("{}/", mountpoint.display()),
        );
    messages.lines().for_each(print_stderr);

    if status.success() && report.lost_files == 0 {
        staging.publish().map_err(copy_error)?;
        return Ok(RestoredPath { path: destination, ..report });
    }

    // Some files are missing or incomplete. Delete the incomplete ones, and keep the others.
    let is_created = staging.copy_path().symlink_metadata().is_ok();
    let copied = if is_created {
        remove_truncated(&from, &staging.copy_path())
    } else {
        Ok(CopyTotals::default())
    };
    staging.publish().map_err(copy_error)?;
    let copied = copied.map_err(|error| {
        failed(format!("{destination} is incomplete, and may contain truncated files: {error}"))
    })?;
    let restored =
        RestoredPath { path: destination, files: copied.files, bytes: copied.bytes, ..report };

    check_partial_copy(restored, copied.truncated, status, to)
}

/// Runs `cp -a`, and captures its output.
fn run_cp(from: &Path, to: &Path) -> Result<std::process::Output> {
    let mut copy = Command::new("cp");
    copy.args(["-a", "-T", "--"]).arg(path_for_child(from)).arg(path_for_child(to));
    copy.output().map_err(|error| failed(format!("cannot run cp: {error}")))
}

/// Judges a copy for which the volume has reported lost files, or for which `cp` has failed.
///
/// A failure of `cp` is accepted if the volume has reported lost files, and at least as many as the
/// `truncated` files that `cp` left behind.
fn check_partial_copy(
    restored: RestoredPath,
    truncated: u64,
    status: ExitStatus,
    to: &Path,
) -> Result<RestoredPath> {
    if status.success() {
        // The page cache still had the files, or a backend has returned since the check.
        return Ok(RestoredPath {
            lost: Vec::new(),
            lost_files: 0,
            unreachable_files: 0,
            ..restored
        });
    }
    if restored.lost_files > 0 && truncated <= restored.lost_files {
        return Ok(restored);
    }
    // `cp` has named each file that it could not copy.
    let state = if to.symlink_metadata().is_ok() { "is incomplete" } else { "was not created" };
    Err(failed(format!("{} {state}, for the reasons above", restored.path)))
}

/// Replaces `/proc/self` in `path` by this process's own directory in `/proc`, so that a child
/// process reaches this process's descriptor instead of its own.
fn path_for_child(path: &Path) -> PathBuf {
    let process_dir = Path::new("/proc/self").read_link().map(|pid| Path::new("/proc").join(pid));
    let suffix = path.as_os_str().as_bytes().strip_prefix(b"/proc/self/");
    match (process_dir, suffix) {
        (Ok(process_dir), Some(suffix)) => process_dir.join(OsStr::from_bytes(suffix)),
        _ => path.to_owned(),
    }
}

/// A private directory beside the destination. In it, the copy inherits no ACL, and nobody can read
/// or redirect it before it has its permissions.
struct Staging {
    /// Dropped first, because its path leads through `parent`.
    _temporary: TempDir,
    directory: Directory,
    /// The directory of the destination.
    parent: Directory,
    /// The file name of the destination, which the copy has too.
    name: OsString,
}

impl Staging {
    fn beside(to: &Path) -> io::Result<Self> {
        let to = std::path::absolute(to)?;
        let parent = to.parent().ok_or(io::ErrorKind::InvalidInput)?;
        let name = to.file_name().ok_or(io::ErrorKind::InvalidInput)?;
        let parent = Directory::open(parent)?;

        let mut builder = tempfile::Builder::new();
        builder.prefix(".cairn-restore-").permissions(fs::Permissions::from_mode(0o700));
        // The library's message names the descriptor's path, which means nothing to the user.
        let temporary = builder.tempdir_in(parent.itself()).map_err(|error| error.kind())?;
        let directory = parent.private(temporary.path().file_name().unwrap_or_default())?;
        remove_default_acl(&directory)?;
        Ok(Self { _temporary: temporary, directory, parent, name: name.to_owned() })
    }

    fn copy_path(&self) -> PathBuf {
        self.directory.entry(&self.name)
    }

    /// Moves the copy to the destination. Does nothing if `cp` has created no copy.
    fn publish(self) -> io::Result<()> {
        let Some(copy) = if_exists(open_entry(&self.copy_path()))? else { return Ok(()) };
        let handle_path = descriptor_path(&copy);
        let metadata = handle_path.metadata()?;
        // A directory must be writable to get another parent.
        let is_read_only_directory = metadata.is_dir() && metadata.mode() & OWNER_WRITE == 0;
        if is_read_only_directory {
            fs::set_permissions(
                &handle_path,
                fs::Permissions::from_mode(metadata.mode() | OWNER_WRITE),
            )?;
        }
        rename_new(&self.copy_path(), &self.parent.entry(&self.name))?;
        if is_read_only_directory {
            fs::set_permissions(&handle_path, metadata.permissions())
        } else {
            Ok(())
        }
    }
}

/// The number and size of the files in a copy.
#[derive(Default)]
struct CopyTotals {
    files: u64,
    bytes: u64,
    /// The number of incomplete files, which were deleted and are not counted in `files`.
    truncated: u64,
}

/// Deletes the files of a copy that are shorter than their originals.
fn remove_truncated(original: &Path, copy: &Path) -> io::Result<CopyTotals> {
    let mut copied = CopyTotals::default();
    let mut pending = vec![(original.to_owned(), copy.to_owned())];

    while let Some((original, copy)) = pending.pop() {
        let metadata = copy.symlink_metadata()?;
        if metadata.is_dir() {
            for entry in fs::read_dir(&copy)? {
                let name = entry?.file_name();
                pending.push((original.join(&name), copy.join(&name)));
            }
        } else if metadata.is_file() && metadata.len() < original.symlink_metadata()?.len() {
            fs::remove_file(&copy)?;
            copied.truncated += 1;
        } else {
            copied.files += 1;
            copied.bytes += if metadata.is_file() { metadata.len() } else { 0 };
        }
    }

    Ok(copied)
}
