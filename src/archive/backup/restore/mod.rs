//! Restores a backup into a directory, without a volume.

mod drill;

use cairnfs_base::types::{printable, printable_path};

pub use self::drill::drill;
use super::Progress;
use super::browse::tree::{BackupTree, TargetReader};
use super::error::{BackupError, Message};
use super::manifest::Manifest;
use super::repository::Repository;
use super::store::Location;
use crate::copy::directory::selection::{Resolved, Selection, Wildcards};
use crate::copy::directory::{self, Helpers, Options, Restored};
use crate::copy::rules::{NewerNames, cannot_delete};

/// Returns the error for an `--include` path that names nothing.
fn not_in_backup(manifest: &Manifest, path: &[u8]) -> BackupError {
    let id = printable(&manifest.id);
    let top = printable(manifest.shown_path());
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
