//! Reads and prunes the manifests in the volume's `checkpoints` directory.
//!
//! A checkpoint's files are named `base-`, `delta-` or `manifest-`, followed by the checkpoint's
//! sequence number.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use cairnfs_base::content::{Profile, import_file};
use cairnfs_base::runtime::failpoint;
use cairnfs_base::types::{Cid, cid};
use cairnfs_metadata::MetadataError;
use cairnfs_metadata::checkpoint::{BaseEntry, FileEntry, Manifest, WrittenFile};

use super::transfer::has_content;
use crate::error::{ReplicationError, Result};
use crate::policy::Policy;

/// Number of old manifests and deltas that stay after deltas have been merged. The trash reads them
/// to find the paths of deleted files.
const KEPT_FILES: usize = 256;
/// The number of digits of the sequence in a file name.
const SEQUENCE_DIGITS: usize = 12;

/// Returns the newest local manifest and its CID.
///
/// If that manifest is damaged or lacks a file, the result keeps its sequence but lists no files.
/// This forces the next write to be a base, so no row recorded only in the damaged checkpoint is
/// lost.
pub(crate) fn newest_local(dir: &Path) -> Result<Option<(Manifest, Cid)>> {
    let mut newest_damaged: Option<u64> = None;
    for path in list_manifests(dir)? {
        let bytes = fs::read(&path)?;
        match Manifest::decode(&bytes) {
            Ok(manifest) => {
                if newest_damaged.is_none() && has_all_files(dir, &manifest) {
                    return Ok(Some((manifest, cid::of_raw(&bytes))));
                }

                tracing::warn!(
                    path = %path.display(),
                    "a local checkpoint is incomplete; the next one will be a full base"
                );
                let without_files = Manifest {
                    sequence: manifest.sequence.max(newest_damaged.unwrap_or(0)),
                    deltas: Vec::new(),
                    base: BaseEntry { sequence: 0, files: Vec::new() },
                    ..manifest
                };
                return Ok(Some((without_files, cid::of_raw(&bytes))));
            }
            Err(error @ MetadataError::TooNew { .. }) => return Err(error.into()),
            Err(error) => {
                tracing::warn!(
                    %error, path = %path.display(),
                    "a manifest is damaged; the next checkpoint will be a full base"
                );
                newest_damaged = newest_damaged.max(sequence_of(&path));
            }
        }
    }

    Ok(None)
}

/// Returns the paths of the manifests in `dir`, newest first.
fn list_manifests(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut names: Vec<PathBuf> = fs::read_dir(dir)?
        .map(|entry| entry.map(|entry| entry.path()))
        .collect::<Result<_, _>>()?;
    names.retain(|path| path.extension().is_some_and(|ext| ext == "json"));
    names.sort_by(|a, b| b.cmp(a));
    Ok(names)
}

/// Returns the bytes of the newest local manifest that can be loaded, and the paths of the newer
/// manifests, which cannot.
pub fn newest_loadable(dir: &Path) -> Result<Option<(Vec<u8>, Vec<PathBuf>)>> {
    let is_intact = |file: &FileEntry| {
        file.cid.parse().is_ok_and(|root| has_content(&dir.join(Manifest::local_name(file)), &root))
    };
    let is_loadable = |manifest: &Manifest| {
        !manifest.base.files.is_empty()
            && manifest.policy.parse::<Policy>().is_ok()
            && has_all_files(dir, manifest)
            && manifest.deltas.iter().all(is_intact)
    };

    let mut skipped = Vec::new();
    for path in list_manifests(dir)? {
        let bytes = match fs::read(&path) {
            // An unreadable manifest is treated like an empty one, which fails to decode.
            Err(error) if error.raw_os_error() == Some(libc::EIO) => Vec::new(),
            read => read?,
        };
        match Manifest::decode(&bytes) {
            Ok(manifest) if is_loadable(&manifest) => return Ok(Some((bytes, skipped))),
            Err(error @ MetadataError::TooNew { .. }) => return Err(error.into()),
            _ => skipped.push(path),
        }
    }
    Ok(None)
}

fn has_all_files(dir: &Path, manifest: &Manifest) -> bool {
    manifest.files().all(|file| {
        let local = fs::metadata(dir.join(Manifest::local_name(file)));
        local.is_ok_and(|meta| meta.len() == file.bytes)
    })
}

/// Parses the sequence from a `base-`, `delta-` or `manifest-` file name.
fn sequence_of(path: &Path) -> Option<u64> {
    let (_, rest) = path.file_name()?.to_str()?.split_once('-')?;
    rest.get(..SEQUENCE_DIGITS)?.parse().ok()
}

/// Returns the sequence of the newest manifest, intact or not, or 0 if there is none.
pub(crate) fn newest_number(dir: &Path) -> Result<u64> {
    let mut newest = 0;
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|ext| ext == "json") {
            newest = newest.max(sequence_of(&path).unwrap_or(0));
        }
    }
    Ok(newest)
}

/// Returns the highest sequence in any file name in `dir`. Sequences are never reused.
pub(crate) fn highest_local(dir: &Path) -> Result<u64> {
    let mut highest = 0;
    for entry in fs::read_dir(dir)? {
        highest = highest.max(sequence_of(&entry?.path()).unwrap_or(0));
    }
    Ok(highest)
}

/// Removes the checkpoint files older than `sequence`. The caller passes the previous base's
/// sequence, so that base is kept.
pub(crate) fn remove_before(dir: &Path, sequence: u64) {
    let Ok(entries) = fs::read_dir(dir) else { return };
    for entry in entries.filter_map(Result::ok) {
        let path = entry.path();
        if sequence_of(&path).is_none_or(|number| number >= sequence) {
            continue;
        }

        let removed =
            if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        if let Err(error) = removed {
            tracing::warn!(%error, path = %path.display(), "cannot remove an old checkpoint");
        }
        failpoint::reach("checkpoint.old.removing");
    }
}

/// Removes the manifests and deltas that `newest` does not list, except the latest [`KEPT_FILES`].
pub(super) fn remove_merged(dir: &Path, newest: &Manifest) {
    let Ok(entries) = fs::read_dir(dir) else { return };
    let is_listed =
        |path: &Path| newest.deltas.iter().any(|delta| path.ends_with(Manifest::local_name(delta)));
    let paths = entries.filter_map(Result::ok).map(|entry| entry.path());
    // A base is a folder, whose name has no extension.
    let mut files: Vec<(u64, PathBuf)> = paths
        .filter(|path| path.extension().is_some() && !is_listed(path))
        .filter_map(|path| Some((sequence_of(&path)?, path)))
        .collect();
    files.sort_unstable();

    for (_, path) in files.iter().rev().skip(KEPT_FILES) {
        if let Err(error) = fs::remove_file(path) {
            tracing::warn!(%error, path = %path.display(), "cannot remove an old checkpoint");
        }
    }
}

/// Builds the manifest entry for a written file, computing its CID.
pub(crate) fn entry(file: &WrittenFile, sequence: u64) -> Result<FileEntry> {
    let link =
        import_file(&Profile::UNIXFS_V1_2025, &mut File::open(&file.path)?, &mut |_, _| Ok(()))
            .map_err(|error| ReplicationError::Io(std::io::Error::other(error)))?;
    Ok(FileEntry {
        table: file.table.clone(),
        cid: link.cid.to_string(),
        bytes: file.bytes,
        rows: file.rows,
        sequence,
    })
}
