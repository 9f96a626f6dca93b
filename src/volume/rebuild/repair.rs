//! Rebuilds damaged metadata from what the volume's folder holds, without a backend.
//!
//! Damage to the block index alone loses nothing, because the index can be rebuilt from the block
//! store. For any other damage, the newest intact local checkpoint is loaded into a stage beside
//! the old metadata, and the intact part of the write-ahead log is applied to it. The damaged files
//! are kept.
//!
//! Both repairs are safe against crashes. The stage is built in `rebuild/`, and committed by
//! writing a marker file there. [`finish`] then moves a stage with that marker into place, and
//! discards one without it. So each repair calls it first, to settle a stage that an interrupted
//! run has left, and last, to install its own.

use std::collections::HashSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairnfs_base::content::{Profile, inline_block};
use cairnfs_base::runtime::{Clock, SystemClock, if_exists, replace_file};
use cairnfs_base::types::error::{Error, Result, damaged, failed};
use cairnfs_base::types::{Ino, printable_path};
use cairnfs_metadata::checkpoint::Manifest;
use cairnfs_metadata::{CopyState, EmbeddedEngine, Namespace, Redone, redo_log};
use cairnfs_replication::{
    Head, ReplicationError, load_checkpoint_events, load_head, newest_loadable,
};
use cairnfs_store::{BlockIndex, parse_staging_name, reindex};
use cairnfs_vfs::EngineIndex;

use super::{
    DISCARD_OLD, ENGINE_CACHE_BYTES, READY_MARKER, READY_MARKER_MODE, SAME_TREE_MARKER, STAGE_DIR,
    Stage, block_index_of, finish, sync_filesystem,
};
use crate::identity::{Identity, Lock};

/// Maximum number of files with lost writes that the description of a rebuild names.
const MAX_NAMED_FILES: usize = 20;

/// The result of [`check_tables`].
pub enum Tables {
    /// No damage was found. This includes metadata that is missing or does not open, which is left
    /// for `Volume::open` to report.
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
pub fn check_tables(dir: &Path) -> Result<Tables> {
    let profile: Profile = Identity::load(dir)?.profile.parse().map_err(failed)?;
    let _lock = Lock::take(dir)?;
    finish(dir)?;

    let meta = dir.join("meta");
    // Metadata that is missing or does not open is left for `Volume::open` to report.
    if !meta.is_dir() {
        return Ok(Tables::Intact);
    }
    let Ok(old) = EmbeddedEngine::open(&meta, ENGINE_CACHE_BYTES) else {
        return Ok(Tables::Intact);
    };

    if !old.are_rows_intact()? {
        return Ok(Tables::Damaged);
    }
    if old.is_block_index_intact()? {
        // Everything is intact, so the engine's note about earlier damage no longer applies.
        old.forget_damage()?;
        return Ok(Tables::Intact);
    }

    stage_new_block_index(dir, &profile, old)?;
    finish(dir)?;
    Ok(Tables::Repaired("rebuilt the damaged index of local blocks; no change is lost".into()))
}

/// Builds and commits a stage that has the tables of `old`, with a new index of the block store.
fn stage_new_block_index(dir: &Path, profile: &Profile, old: EmbeddedEngine) -> Result<()> {
    let stage = dir.join(STAGE_DIR);
    fs::create_dir(&stage).and_then(|()| fs::write(stage.join(SAME_TREE_MARKER), ""))?;
    let new = EmbeddedEngine::open(&stage.join("meta"), ENGINE_CACHE_BYTES)?;
    old.copy_rows(&new)?;
    let index = EngineIndex { engine: Arc::new(new) };
    reindex(&dir.join("store"), u64::from(profile.chunk_size), &index)?;
    index.engine.persist()?;

    // Close both engines, because their files are about to be moved.
    drop((old, index));

    File::open(&stage).and_then(sync_filesystem)?;
    replace_file(&stage.join(READY_MARKER), DISCARD_OLD.as_bytes(), READY_MARKER_MODE)
        .map_err(failed)
}

/// The result of [`repair_metadata`].
pub struct Rebuilt {
    /// Tells the user what the metadata was rebuilt from, and what may be lost.
    pub description: String,
    /// The new tree may lack changes, whose data the local store may still hold.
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
    /// The paths of the files whose uncommitted writes are lost.
    truncated_files: Vec<String>,
}

/// Returns the paths of the files that have uncommitted writes in the volume's directory, which the
/// rebuilt tree cannot use, and of which no backend's journal is known to have all. The staging
/// files of the inodes in `unstaged` are leftovers.
fn files_with_lost_writes(
    dir: &Path,
    namespace: &Namespace,
    unstaged: &HashSet<Ino>,
) -> Result<Vec<String>, ReplicationError> {
    let mut paths = Vec::new();
    for entry in if_exists(fs::read_dir(dir.join("store/staging")))?.into_iter().flatten() {
        let name = entry?.file_name();
        let Some((ino, _)) = name.to_str().and_then(parse_staging_name) else { continue };
        let Some(inode) = namespace.tree.linked_inode(ino)? else { continue };

        let is_in_journal = match namespace.chains.get(ino) {
            Some(chain) if !chain.is_sealed(&inode) => {
                !namespace.facts.has_unreplicated_acknowledgement(chain.mtime.seconds)?
            }
            _ => false,
        };
        if !is_in_journal && !unstaged.contains(&ino) {
            paths.extend(namespace.path_of(ino)?.map(|path| printable_path(&path)));
        }
    }

    paths.sort();
    paths.dedup();
    Ok(paths)
}

/// Loads a checkpoint of the volume in `dir`, and applies the log of the damaged metadata to it.
fn load_and_replay(dir: &Path, stage: Stage, head: &Head) -> Result<Replayed, ReplicationError> {
    let checkpoints = dir.join("checkpoints");
    // Keep the records of local replicas. `index_blocks` corrects those that the store lacks.
    let is_own_checkpoint = true;
    load_head(head, &stage.namespace, &checkpoints, is_own_checkpoint)?;

    // Load all events that the checkpoint has.
    let first_event = 0;
    load_checkpoint_events(&head.manifest, &checkpoints, first_event, &stage.namespace)?;

    // A namespace caches rows, so none may be open while the log changes them.
    let engine = Arc::clone(stage.namespace.engine());
    drop(stage.namespace);
    let mut unstaged = HashSet::new();
    let redone = redo_log(&dir.join("meta"), head.manifest.sequence, &*engine, &mut unstaged)?;
    let namespace = Namespace::open(engine, SystemClock.now())?;
    let truncated_files = files_with_lost_writes(dir, &namespace, &unstaged)?;
    Ok(Replayed { stage: Stage { dir: stage.dir, namespace }, redone, truncated_files })
}

/// Indexes the local blocks, and marks the local copies that are not among them as lost.
fn index_blocks(dir: &Path, profile: &Profile, new: &Namespace) -> Result<(), ReplicationError> {
    let index = block_index_of(new);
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
fn invalidate_manifests(manifests: &[PathBuf]) -> Result<()> {
    manifests.iter().try_for_each(|path| replace_file(path, b"", 0o644)).map_err(failed)
}

fn describe_rebuild(
    manifest: &Manifest,
    redone: Redone,
    truncated_files: &[String],
    damaged_folder: &Path,
) -> String {
    let outcome = match redone {
        Redone::All => " and the log after it",
        Redone::UpToDamage => {
            " and the intact start of the log; later changes are lost unless a backend has them"
        }
        Redone::Nothing => "; any changes after that time are lost unless a backend has them",
    };

    let lost_writes = match truncated_files {
        [] => String::new(),
        files if files.len() <= MAX_NAMED_FILES => {
            format!("; the last writes to {} are lost", files.join(", "))
        }
        files => format!(
            "; the last writes to {} and {} more files are lost",
            files[..MAX_NAMED_FILES].join(", "),
            files.len() - MAX_NAMED_FILES
        ),
    };

    format!(
        "rebuilt the metadata from checkpoint {} of {}{outcome}{lost_writes}, and the damaged files are in {}",
        manifest.sequence,
        humantime::format_rfc3339_seconds(manifest.created.to_system()),
        damaged_folder.display()
    )
}

/// Rebuilds the metadata from the folder's newest intact checkpoint, its log and its block store.
///
/// # Errors
/// `Busy` if the volume is in use; `Damaged` if it has no intact checkpoint.
pub fn repair_metadata(dir: &Path) -> Result<Rebuilt> {
    let profile: Profile = Identity::load(dir)?.profile.parse().map_err(failed)?;
    let _lock = Lock::take(dir)?;
    finish(dir)?;

    let newest = newest_loadable(&dir.join("checkpoints")).map_err(unrepairable)?;
    let (manifest, unloadable_manifests) =
        newest.ok_or_else(|| unrepairable("the folder has no intact checkpoint"))?;
    let head = Head::decode(manifest.into()).map_err(unrepairable)?;

    let loaded = load_and_replay(dir, Stage::create(dir)?, &head).and_then(|replayed| {
        index_blocks(dir, &profile, &replayed.stage.namespace)?;
        Ok(replayed)
    });
    let Replayed { stage, redone, truncated_files } = match loaded {
        Ok(loaded) => loaded,
        Err(error) => {
            // The stage has no commit marker, so this discards it.
            finish(dir)?;
            return Err(unrepairable(error));
        }
    };

    let now_ms = SystemClock.now().as_nanos() / 1_000_000;
    let damaged_folder = format!("damaged-{now_ms}");
    let description =
        describe_rebuild(&head.manifest, redone, &truncated_files, &dir.join(&damaged_folder));
    invalidate_manifests(&unloadable_manifests)?;
    stage.commit(&description, &damaged_folder)?;
    finish(dir)?;
    Ok(Rebuilt {
        description,
        may_lack_files: redone != Redone::All || !truncated_files.is_empty(),
    })
}
