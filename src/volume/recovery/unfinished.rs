//! The folder of a recovery that has not finished.
//!
//! A marker file shows that the folder's contents are a recovery's own. The next recovery keeps the
//! downloads, which are the checkpoint's files and the pack indexes, and discards the rest.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use cairnfs_backends::encryption::key_store::{self, KeyStore};
use cairnfs_base::runtime::if_exists;
use cairnfs_base::types::error::{ErrorCode, Result, failed, usage};
use cairnfs_metadata::checkpoint::Manifest;
use cairnfs_replication::LossList;

use crate::backend::connect::PACK_INDEX_DIR;
use crate::create::prepare_folder;
use crate::identity::{Identity, Lock, RECOVERY_MARKER};
use crate::rebuild::remove_all;

/// A failed recovery is worth resuming if it has downloaded a file of at least this size.
const MIN_RESUMABLE_BYTES: u64 = 1 << 20;

/// Locks an empty folder, or one that an earlier recovery has left, and marks it.
pub(super) fn begin(dir: &Path) -> Result<Lock> {
    let is_no_volume = || Identity::load(dir).is_err_and(|error| error.code == ErrorCode::NotFound);
    if dir.join(RECOVERY_MARKER).exists() && is_no_volume() {
        let lock = Lock::take(dir)?;
        keep_only_downloads(dir)?;
        return Ok(lock);
    }

    if Identity::exists(dir) {
        return Err(usage(format!("{} is already a cairn volume", dir.display())).with_hint(
            "if an earlier recovery has created it, mount it, which downloads any remaining data; \
             otherwise choose an empty folder",
        ));
    }

    prepare_folder(dir)?;
    let lock = Lock::take(dir)?;
    fs::write(dir.join(RECOVERY_MARKER), "")?;
    Ok(lock)
}

/// Removes the marker of an unfinished recovery.
pub(super) fn end(dir: &Path) -> Result<()> {
    if_exists(fs::remove_file(dir.join(RECOVERY_MARKER))).map(drop).map_err(failed)
}

/// Runs `load` on a new folder. If it fails after downloading a large file of a checkpoint, the
/// folder is kept for the next attempt, except after a usage error. Otherwise this is like
/// [`empty_on_failure`].
pub(super) fn run_resumably<T>(dir: &Path, load: impl FnOnce() -> Result<T>) -> Result<T> {
    let had_keys = KeyStore::of_volume(dir).load().map_err(failed)?.is_some();
    let error = match load() {
        Err(failure) => failure,
        loaded => return loaded,
    };

    let downloads = downloaded_tables(&dir.join("checkpoints"))?;
    let has_data =
        |path: &PathBuf| fs::metadata(path).is_ok_and(|file| file.len() >= MIN_RESUMABLE_BYTES);
    if error.code == ErrorCode::Usage || !downloads.iter().any(has_data) {
        discard(dir, had_keys)?;
        return Err(error);
    }
    Err(error
        .with_hint("run the same command again to continue, or empty the folder to start over"))
}

/// Runs `load` on a new folder, and removes what it has written if it fails.
pub(crate) fn empty_on_failure<T>(dir: &Path, load: impl FnOnce() -> Result<T>) -> Result<T> {
    let had_keys = KeyStore::of_volume(dir).load().map_err(failed)?.is_some();
    let loaded = load();
    if loaded.is_err() {
        discard(dir, had_keys)?;
    }
    loaded
}

/// Removes what a failed recovery has written into `dir`, including its marker.
fn discard(dir: &Path, keep_keys: bool) -> Result<()> {
    let keys = (!keep_keys).then_some(key_store::FOLDER);
    for folder in ["meta", "checkpoints", "events", PACK_INDEX_DIR].into_iter().chain(keys) {
        remove_all(&dir.join(folder))?;
    }
    if_exists(fs::remove_file(LossList::path_in(dir)))?;
    end(dir)
}

/// Returns the files in `dir` and below it.
fn files_below(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let Some(entries) = if_exists(fs::read_dir(dir))? else { return Ok(Vec::new()) };
    let mut files = Vec::new();
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            files.extend(files_below(&entry.path())?);
        } else {
            files.push(entry.path());
        }
    }

    Ok(files)
}

/// Returns whether `path` is one of a checkpoint's tables, which are Parquet files.
fn is_checkpoint_table(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "parquet")
}

fn downloaded_tables(checkpoints: &Path) -> io::Result<Vec<PathBuf>> {
    Ok(files_below(checkpoints)?.into_iter().filter(|path| is_checkpoint_table(path)).collect())
}

/// Removes what an earlier recovery has built from its downloads.
fn keep_only_downloads(dir: &Path) -> io::Result<()> {
    remove_all(&dir.join("meta"))?;
    remove_all(&dir.join("events"))?;
    if_exists(fs::remove_file(LossList::path_in(dir)))?;
    let files = files_below(&dir.join("checkpoints"))?;
    files.iter().filter(|path| !is_checkpoint_table(path)).try_for_each(fs::remove_file)
}

/// Removes the downloads that belong to another checkpoint than `manifest`.
pub(super) fn remove_other_downloads(checkpoints: &Path, manifest: &Manifest) -> Result<()> {
    let own: Vec<PathBuf> =
        manifest.files().map(|file| checkpoints.join(Manifest::local_name(file))).collect();
    let downloaded = downloaded_tables(checkpoints)?;
    downloaded
        .iter()
        .filter(|path| !own.contains(path))
        .try_for_each(fs::remove_file)
        .map_err(failed)
}
