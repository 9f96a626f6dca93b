//! Rebuilds damaged metadata from what the volume's folder holds, without a backend.
//!
//! Damage to the block index alone loses nothing, because the index can be rebuilt from the block
//! store. For any other damage, the newest intact local checkpoint is loaded into a *stage*, which
//! is new metadata beside the old, and the intact part of the write-ahead log is applied to it. The
//! damaged files are kept.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{
    ENGINE_CACHE, READY, READY_MODE, SAME_TREE, STAGE, Stage, finish, index_of, sync_filesystem,
};
use crate::content::{Profile, inline_block};
use crate::metadata::checkpoint::Manifest;
use crate::metadata::{CopyState, EmbeddedEngine, Namespace, Redone, redo_log};
use crate::replication::{
    Head, ReplicationError, load_checkpoint_events, load_head, newest_loadable,
};
use crate::runtime::{Clock, SystemClock, replace_file};
use crate::store::{BlockIndex, reindex};
use crate::types::error::{Error, Result, damaged, failed};
use crate::vfs::EngineIndex;
use crate::volume::identity::{Identity, Lock};

/// The result of [`check_tables`].
pub(crate) enum Tables {
    Intact,
    /// Only the block index was damaged. The text describes how it was rebuilt.
    Repaired(String),
    /// Other tables are damaged, so the metadata must be rebuilt with [`repair_metadata`].
    Damaged,
}

/// Reads all metadata, and rebuilds a damaged block index from the block store, which loses
/// nothing.
///
/// # Errors
/// `Busy` if the volume is in use.
pub(crate) fn check_tables(dir: &Path) -> Result<Tables> {
    let profile: Profile = Identity::load(dir)?.profile.parse().map_err(failed)?;
    let _lock = Lock::take(dir)?;
    finish(dir)?;

    let meta = dir.join("meta");
    // Opening the volume reports metadata that is missing or does not open.
    if !meta.is_dir() {
        return Ok(Tables::Intact);
    }
    let Ok(old) = EmbeddedEngine::open(&meta, ENGINE_CACHE) else { return Ok(Tables::Intact) };

    if !old.are_rows_intact().map_err(failed)? {
        return Ok(Tables::Damaged);
    }
    if old.is_block_index_intact().map_err(failed)? {
        old.forget_damage().map_err(failed)?;
        return Ok(Tables::Intact);
    }

    // Only the block index is damaged. Copy the other tables, and index the store again.
    let stage = dir.join(STAGE);
    fs::create_dir(&stage).and_then(|()| fs::write(stage.join(SAME_TREE), "")).map_err(failed)?;
    let new = EmbeddedEngine::open(&stage.join("meta"), ENGINE_CACHE).map_err(failed)?;
    old.copy_rows(&new).map_err(failed)?;
    let index = EngineIndex { engine: Arc::new(new) };
    reindex(&dir.join("store"), u64::from(profile.chunk_size), &index).map_err(failed)?;
    index.engine.persist().map_err(failed)?;
    drop((old, index));

    File::open(&stage).and_then(sync_filesystem).map_err(failed)?;
    replace_file(&stage.join(READY), b"", READY_MODE).map_err(failed)?;
    finish(dir)?;
    Ok(Tables::Repaired("rebuilt the damaged index of local blocks; no change is lost".into()))
}

/// The result of [`repair_metadata`].
pub(crate) struct Rebuilt {
    pub description: String,
    /// The local store may hold the data of files that the new tree lacks.
    pub may_lack_files: bool,
}

fn unrepairable(reason: impl std::fmt::Display) -> Error {
    damaged(format!("cannot rebuild the metadata: {reason}"))
        .with_hint("run `cairn recover --from BACKEND` into a new folder")
}

/// A stage that holds a checkpoint and the log after it.
struct Replayed {
    stage: Stage,
    /// The part of the log that could be applied.
    redone: Redone,
}

/// Loads a checkpoint of the volume in `dir`, and applies the log of the damaged metadata to it.
fn load(dir: &Path, stage: Stage, head: &Head) -> Result<Replayed, ReplicationError> {
    let checkpoints = dir.join("checkpoints");
    let is_own_head = true;
    load_head(head, &stage.namespace, &checkpoints, is_own_head)?;
    let first_event = 0;
    load_checkpoint_events(&head.manifest, &checkpoints, first_event, &stage.namespace)?;

    // A namespace caches rows, so none may be open while the log changes them.
    let engine = Arc::clone(stage.namespace.engine());
    drop(stage.namespace);
    let redone = redo_log(&dir.join("meta"), head.manifest.sequence, &*engine)?;
    let namespace = Namespace::open(engine, SystemClock.now())?;
    Ok(Replayed { stage: Stage { dir: stage.dir, namespace }, redone })
}

/// Indexes the local blocks, and marks the local copies that are not among them as lost.
fn index_blocks(dir: &Path, profile: &Profile, new: &Namespace) -> Result<(), ReplicationError> {
    let index = index_of(new);
    reindex(&dir.join("store"), u64::from(profile.chunk_size), &index)?;

    let mut failure = None;
    new.update_all_contents(&mut |root, record, _| match index.get(root) {
        Ok(None) if inline_block(root).is_none() => {
            for copy in record.copies.iter_mut().filter(|copy| copy.backend.is_local()) {
                copy.state = CopyState::Lost;
            }
        }
        Ok(_) => {}
        Err(error) => failure = Some(error),
    })?;

    match failure {
        Some(error) => Err(error.into()),
        None => Ok(()),
    }
}

/// Empties the manifests that could not be loaded, so that the next checkpoint is a full one,
/// and not a delta on them.
fn invalidate(manifests: &[PathBuf]) -> Result<()> {
    manifests.iter().try_for_each(|path| replace_file(path, b"", 0o644)).map_err(failed)
}

fn describe(manifest: &Manifest, redone: Redone, damaged_folder: &Path) -> String {
    let outcome = match redone {
        Redone::All => " and the log after it; files that were open may lack their last writes",
        Redone::UpToDamage => {
            " and the intact start of the log; later changes are lost unless a backend has them"
        }
        Redone::Nothing => "; any changes after that time are lost unless a backend has them",
    };

    format!(
        "rebuilt the metadata from checkpoint {} of {}{outcome}, and the damaged files are in {}",
        manifest.sequence,
        humantime::format_rfc3339_seconds(manifest.created.to_system()),
        damaged_folder.display()
    )
}

/// Rebuilds the metadata from the folder's newest intact checkpoint, its log and its block store.
///
/// # Errors
/// `Busy` if the volume is in use; `Damaged` if it has no intact checkpoint.
pub(crate) fn repair_metadata(dir: &Path) -> Result<Rebuilt> {
    let profile: Profile = Identity::load(dir)?.profile.parse().map_err(failed)?;
    let _lock = Lock::take(dir)?;
    finish(dir)?;

    let newest = newest_loadable(&dir.join("checkpoints")).map_err(unrepairable)?;
    let (manifest, skipped) =
        newest.ok_or_else(|| unrepairable("the folder has no intact checkpoint"))?;
    let head = Head::decode(manifest.into()).map_err(unrepairable)?;

    let loaded = load(dir, Stage::create(dir)?, &head).and_then(|replayed| {
        index_blocks(dir, &profile, &replayed.stage.namespace)?;
        Ok(replayed)
    });
    let Replayed { stage, redone } = match loaded {
        Ok(loaded) => loaded,
        // Without its commit marker, the stage is discarded.
        Err(error) => return finish(dir).and(Err(unrepairable(error))),
    };

    let now_ms = SystemClock.now().as_nanos() / 1_000_000;
    let damaged_folder = format!("damaged-{now_ms}");
    let description = describe(&head.manifest, redone, &dir.join(&damaged_folder));
    invalidate(&skipped)?;
    stage.commit(&description, &damaged_folder)?;
    finish(dir)?;
    Ok(Rebuilt { description, may_lack_files: redone != Redone::All })
}
