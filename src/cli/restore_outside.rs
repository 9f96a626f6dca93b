//! `cairn restore --to` with a destination outside the volume.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::Command;
use std::{fs, io};

use super::client::Target;
use super::output::{Output, shown};
use crate::protocol::operations::restore_points::{LocateVersion, LocatedVersion, RestoredPath};
use crate::types::Suggestion;
use crate::types::error::{Result, failed, usage};

/// Copies the old version from where the mount shows it, without the files that cannot be read.
pub(super) fn copy_out(
    target: &Target,
    request: &LocateVersion,
    to: &Path,
    output: &Output,
) -> Result<RestoredPath> {
    let shown = shown(to);
    if to.symlink_metadata().is_ok() {
        return Err(usage(format!(
            "{shown} already exists and is not replaced; choose a new path"
        )));
    }
    let mountpoint = target.mountpoint().ok_or_else(|| {
        let mount = Suggestion::cairn("mount MOUNTPOINT").on(target.volume());
        usage(format!(
            "a restore to a path outside the volume needs its root mounted\nhint: run {mount}"
        ))
    })?;
    let LocatedVersion { path, report } = target.call(request, output)?;
    let from = mountpoint.join(OsStr::from_bytes(&path));

    let mut copy = Command::new("cp");
    copy.args(["-a", "-T", "--"]).arg(&from).arg(to);
    let status = copy.status().map_err(|error| failed(format!("cannot run cp: {error}")))?;
    if status.success() && report.lost_files == 0 {
        return Ok(RestoredPath { path: shown, ..report });
    }

    let is_created = to.symlink_metadata().is_ok();
    let copied = if is_created { remove_truncated(&from, to) } else { Ok(Copied::default()) };
    let copied = copied.map_err(|error| {
        failed(format!("{shown} is incomplete, and may contain truncated files: {error}"))
    })?;
    let done = RestoredPath { path: shown, files: copied.files, bytes: copied.bytes, ..report };

    if status.success() {
        // The page cache still had the files, or a backend has returned since the check.
        return Ok(RestoredPath { lost: Vec::new(), lost_files: 0, unreachable_files: 0, ..done });
    }
    if done.lost_files > 0 && copied.truncated <= done.lost_files {
        return Ok(done);
    }
    // `cp` has named each file that it could not copy.
    let state = if to.symlink_metadata().is_ok() { "is incomplete" } else { "was not created" };
    Err(failed(format!("{} {state}, for the reasons above", done.path)))
}

/// The files of a copy.
#[derive(Default)]
struct Copied {
    files: u64,
    bytes: u64,
    /// These were deleted, and are not among the others.
    truncated: u64,
}

/// Deletes the files of a copy that are shorter than their originals.
fn remove_truncated(original: &Path, copy: &Path) -> io::Result<Copied> {
    let mut copied = Copied::default();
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
