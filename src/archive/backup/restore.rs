//! Restores a backup into a directory, without a volume, and practises that in a drill.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use cairnfs_base::types::{printable, printable_path};

use super::Progress;
use super::browse::tree::{BackupTree, TargetReader};
use super::error::{BackupError, Message};
use super::manifest::Manifest;
use super::repository::Repository;
use super::store::Location;
use crate::copy::directory::selection::{Resolved, Selection, Wildcards};
use crate::copy::directory::{self, Helpers, OnConflict, Options, Restored};
use crate::copy::rules::{NewerNames, cannot_delete};

/// The prefix of the temporary directory of a drill.
const DRILL_PREFIX: &str = "cairn-drill-";
/// A file in a drill's directory that is locked while the drill runs.
const DRILL_LOCK: &str = "lock";

/// Returns the error for an `--include` path that names nothing.
fn not_in_backup(manifest: &Manifest, path: &[u8]) -> BackupError {
    let id = printable(&manifest.id);
    let top = printable(&manifest.path);
    BackupError::NotFound(Message::with_hint(
        format!("backup {id} has no `{}`; nothing was restored", printable_path(path)),
        format!("--include is relative to the directory that was backed up, {top}"),
    ))
}

/// Restores the paths `include` of a backup, or all of it. Files that are damaged or cannot be
/// created are reported in the result, and do not stop the rest.
pub fn restore(
    target: &Repository,
    manifest: &Manifest,
    include: &[Vec<u8>],
    options: &Options,
    helpers: Helpers<'_>,
    progress: Progress<'_>,
) -> Result<Restored, BackupError> {
    let deletion_obstacle = manifest.deletion_obstacle();
    if let Some(obstacle) =
        deletion_obstacle.as_ref().filter(|_| options.newer == NewerNames::Delete)
    {
        return Err(cannot_delete(obstacle).into());
    }

    let reader = TargetReader::open(target)?;
    let tree = BackupTree::new(&reader, manifest)?;
    let source = tree.subtree(b"")?;
    let Resolved { selection, unmatched } =
        Selection::resolve(&source, include, Wildcards::Expanded)?;
    if let Some(path) = unmatched.first() {
        return Err(not_in_backup(manifest, path));
    }

    let precious = match target.location() {
        Location::Directory(path) => vec![path.canonicalize().map_err(BackupError::at(path))?],
        Location::Backend(_) => Vec::new(),
    };
    let options =
        Options { selection, deletion_obstacle, precious, takes_over_top: true, ..options.clone() };
    let report = directory::copy(&source, &options, helpers, progress)?;
    Ok(Restored { id: manifest.id.clone(), damaged_parts: reader.damaged_parts(), ..report })
}

/// Deletes what this user's drills left in `scratch` when they were killed.
fn remove_abandoned_drills(scratch: &Path) {
    let is_own = |metadata: std::fs::Metadata| {
        metadata.is_dir() && metadata.uid() == rustix::process::geteuid().as_raw()
    };
    for entry in std::fs::read_dir(scratch).into_iter().flatten().flatten() {
        let is_own_drill = entry.file_name().to_string_lossy().starts_with(DRILL_PREFIX)
            && entry.metadata().is_ok_and(is_own);
        if !is_own_drill {
            continue;
        }

        // A running drill holds its lock, so one that can be locked has ended.
        let is_abandoned =
            File::open(entry.path().join(DRILL_LOCK)).is_ok_and(|lock| lock.try_lock().is_ok());
        if is_abandoned && let Err(error) = std::fs::remove_dir_all(entry.path()) {
            tracing::warn!(%error, "cannot remove the files of an earlier drill");
        }
    }
}

/// Restores the files of a backup into a temporary directory in `scratch`, reads them back and
/// compares them with their CIDs. The directory is then deleted.
pub fn drill(
    target: &Repository,
    manifest: &Manifest,
    scratch: &Path,
    progress: Progress<'_>,
) -> Result<Restored, BackupError> {
    remove_abandoned_drills(scratch);
    let directory = tempfile::Builder::new().prefix(DRILL_PREFIX).tempdir_in(scratch);
    let directory = directory.map_err(BackupError::at(scratch))?;
    // The file is locked before it gets its name. Otherwise, another drill could find it unlocked
    // and delete this directory as abandoned.
    let new_lock_path = directory.path().join("new");
    let lock_path = directory.path().join(DRILL_LOCK);
    let lock = File::create(&new_lock_path).map_err(BackupError::at(&new_lock_path))?;
    if lock.try_lock().is_ok() {
        std::fs::rename(&new_lock_path, &lock_path).map_err(BackupError::at(&lock_path))?;
    }

    let options = Options {
        on_conflict: OnConflict::Skip,
        attributes: false,
        ..Options::new(directory.path().join("files"))
    };

    let mut report = restore(target, manifest, &[], &options, Helpers::default(), progress)?;
    // A second restore compares each file with the backup, and skips those that differ.
    let mismatches =
        restore(target, manifest, &[], &options, Helpers::default(), progress)?.skipped;
    report.failed.count += mismatches.count;
    report.failed.first.extend(mismatches.first);
    directory.close().map_err(BackupError::at(scratch))?;
    Ok(report)
}
