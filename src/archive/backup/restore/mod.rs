//! Restores a backup into a directory, without a volume.
//!
//! `plan` compares the backup with the destination and changes nothing. `write` then reads each
//! needed part once, in whatever order the files' blocks lie there. A file is written under a
//! temporary name and renamed when it is complete, so a second run continues where one stopped.

mod attributes;
mod compare;
pub mod graft;
mod job;
mod plan;
mod selection;
mod write;

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use self::graft::Grafter;
use self::job::Job;
pub use self::job::{OnConflict, Options, Restored};
use super::Progress;
use super::error::BackupError;
use super::index::{Index, RebuiltIndexes};
use super::lock::Lock;
use super::manifest::Manifest;
use super::reader::Reader;
use super::repository::Repository;
use crate::destination::Destination;

/// The mode of a new destination until it gets its saved mode at the end.
const PRIVATE_MODE: u32 = 0o700;
/// The prefix of the temporary directory of a drill.
const DRILL_PREFIX: &str = "cairn-drill-";
/// A file in a drill's directory that is locked while the drill runs.
const DRILL_LOCK: &str = "lock";

/// Restores a backup. Files that are damaged or cannot be created are reported in the result, and
/// do not stop the rest. `grafter` is given if the destination is in a mount.
pub fn restore(
    target: &Repository,
    manifest: &Manifest,
    options: &Options,
    grafter: Option<&dyn Grafter>,
    progress: Progress<'_>,
) -> Result<Restored, BackupError> {
    let _lock = Lock::for_reading(target.store.as_ref())?;
    let mut reader = Reader::new(target, Index::load(target, RebuiltIndexes::Discard)?)?;
    let mut report = Restored { id: manifest.id.clone(), ..Restored::default() };
    let mut destination = Destination::open(&options.destination)?;
    let is_fresh = write::is_fresh(&destination).map_err(BackupError::at(&options.destination))?;
    let job = Job { options, grafter, is_fresh };
    plan::plan(&mut reader, manifest, job, &destination, &mut report, progress)?;

    destination.create(PRIVATE_MODE)?;
    write::write(&mut reader, job, &destination, &mut report, progress)?;
    for (name, reason) in reader.damaged_parts() {
        report.damaged_parts.add(name.as_bytes(), reason);
    }
    Ok(report)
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

    let mut report = restore(target, manifest, &options, None, progress)?;
    // A second restore compares each file with the backup, and skips those that differ.
    let mismatches = restore(target, manifest, &options, None, progress)?.skipped;
    report.failed.count += mismatches.count;
    report.failed.first.extend(mismatches.first);
    directory.close().map_err(BackupError::at(scratch))?;
    Ok(report)
}
