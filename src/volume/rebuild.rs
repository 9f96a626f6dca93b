//! Replaces a volume folder's metadata with a checkpoint, and keeps its block store.
//!
//! This serves a fast-forward, a switch to the other side of a conflict, and the repair of damaged
//! metadata. The new files are built in `rebuild/`. The file `rebuild/ready` is the commit point:
//! without it the next open discards them, and with it the next open moves them into place.
//!
//! The new metadata is called the *stage* until it has been moved into place.

mod ignored;
pub mod repair;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairnfs_backends::BackendSpec;
use cairnfs_base::content::is_self_contained;
use cairnfs_base::runtime::{Clock, SystemClock, failpoint, if_exists, replace_file};
use cairnfs_base::types::error::{Result, failed};
use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::checkpoint::Manifest;
use cairnfs_metadata::{
    ContentRecord, EmbeddedEngine, Engine, EventKind, EventRecord, MetadataError, Namespace, Note,
};
use cairnfs_replication::{
    BackendNote, BlockCheck, Conflict, Head, KeptPaths, LocalHistory, Recovered, ReplicationError,
    Survey, Unsent, Version, is_damage, load_head, newest_local_head, recover_events,
    remove_unsent,
};
use cairnfs_store::{BlockIndex, copy_index};
use cairnfs_vfs::EngineIndex;
use uuid::Uuid;

use super::recovery::whole;
use crate::config::{Config, Settings};

/// The subdirectory in which the new metadata is built.
const STAGE_DIR: &str = "rebuild";
/// The commit marker. It contains the name of the folder for the old metadata, or is empty to
/// discard it.
const READY_MARKER: &str = "ready";
/// A marker file that exists if the new metadata has the same tree as the old.
const SAME_TREE_MARKER: &str = "same-tree";

/// The content of [`READY_MARKER`] that discards the old metadata.
const DISCARD_OLD: &str = "";
const READY_MARKER_MODE: u32 = 0o600;
/// The cache size of the metadata engine while new metadata is built, in bytes.
const ENGINE_CACHE_BYTES: u64 = 64 << 20;

/// The result of an attempt to fast-forward.
pub(crate) enum Outcome {
    /// The new metadata is staged; [`finish`] moves it into place. The value lists the files that
    /// were rolled back or removed, because their data is on no backend.
    Staged(Unsent),
    /// The head must be treated as a conflict, for this reason.
    Refused(String),
}

/// The tree that is replaced, and its history.
#[derive(Clone, Copy)]
pub(crate) struct OldTree<'a> {
    pub namespace: &'a Namespace,
    pub history: &'a LocalHistory,
}

pub(super) fn remove_all(path: &Path) -> std::io::Result<()> {
    if_exists(fs::remove_dir_all(path)).map(drop)
}

fn block_index_of(namespace: &Namespace) -> EngineIndex {
    EngineIndex { engine: Arc::clone(namespace.engine()) }
}

/// Moves the stage in the volume folder `dir` into place if it has its commit marker, and discards
/// it otherwise. Does nothing if there is no stage. The metadata must be closed.
pub(crate) fn finish(dir: &Path) -> Result<()> {
    let stage = dir.join(STAGE_DIR);
    install_stage(dir, &stage).map_err(|error| failed(format!("{}: {error}", stage.display())))
}

/// Moves the files of a committed `stage` into the volume folder `dir`, and removes the stage. Each
/// step can be repeated after a crash.
fn install_stage(dir: &Path, stage: &Path) -> std::io::Result<()> {
    let Some(keep_old_as) = if_exists(fs::read_to_string(stage.join(READY_MARKER)))? else {
        return remove_all(stage);
    };

    let old = if keep_old_as.is_empty() { stage.join("old") } else { dir.join(&keep_old_as) };
    fs::create_dir_all(&old)?;
    for name in ["meta", "checkpoints", "events"] {
        if stage.join(name).try_exists()? {
            rename_if_present(&dir.join(name), &old.join(name))?;
            failpoint::reach("rebuild.moved");
            fs::rename(stage.join(name), dir.join(name))?;
        }
    }

    rename_if_present(&Config::path(stage), &Config::path(dir))?;
    if !stage.join(SAME_TREE_MARKER).try_exists()? {
        // `store/staging` has the uncommitted data of files. The new tree knows none of it, and
        // would delete it.
        rename_if_present(&dir.join("store/staging"), &old.join("staging"))?;
    }

    // Blocks that the old tree marked for deletion get a new grace period.
    remove_all(&dir.join("collect"))?;
    File::open(dir)?.sync_all()?;

    fs::remove_file(stage.join(READY_MARKER))?;
    File::open(stage)?.sync_all()?;
    remove_all(stage)
}

fn rename_if_present(from: &Path, to: &Path) -> std::io::Result<()> {
    if_exists(fs::rename(from, to)).map(drop)
}

/// New metadata under construction.
struct Stage {
    dir: PathBuf,
    namespace: Namespace,
}

impl Stage {
    fn create(volume: &Path) -> Result<Self> {
        let dir = volume.join(STAGE_DIR);
        remove_all(&dir).and_then(|()| fs::create_dir(&dir))?;
        Ok(Self { namespace: new_namespace(&dir)?, dir })
    }

    /// Makes the new metadata durable and writes the commit marker. `event` is the detail of the
    /// event that records the rebuild. The old metadata will move to the folder `keep_old_as`, or
    /// be discarded if that is empty.
    fn commit(self, event: &str, keep_old_as: &str) -> Result<()> {
        let event = EventRecord::new(SystemClock.now(), EventKind::Recover, "volume").detail(event);
        self.namespace.append_event(&event)?;
        self.namespace.engine().persist()?;

        let Self { dir, namespace } = self;
        drop(namespace);
        File::open(&dir).and_then(sync_filesystem)?;
        failpoint::reach("rebuild.staged");
        replace_file(&dir.join(READY_MARKER), keep_old_as.as_bytes(), READY_MARKER_MODE)
            .map_err(failed)
    }

    fn discard(self) -> Result<()> {
        drop(self.namespace);
        remove_all(&self.dir).map_err(failed)
    }

    /// Loads a head that another volume folder has written, and whose files are already in the
    /// stage. Then copies from the old tree what describes this folder: its records of the
    /// backends, its block index, its local replicas and its history.
    fn load_foreign_head(
        &self,
        old_tree: OldTree<'_>,
        head: &Head,
        survey: &Survey,
    ) -> Result<Recovered, ReplicationError> {
        let OldTree { namespace: old, history } = old_tree;
        let new = &self.namespace;
        let checkpoints = self.dir.join("checkpoints");
        // Copy backend records before pins, whose counters depend on which replicas are trusted.
        for (id, record) in old.backend_records()? {
            new.set_backend_record(&id, Some(&record))?;
        }

        let is_own_checkpoint = false;
        let loaded = load_head(head, new, &checkpoints, is_own_checkpoint)?;
        copy_index(&block_index_of(old), &block_index_of(new))?;
        copy_local_replicas(old, new)?;

        // Roll back the files whose data reached no backend. Those without an earlier version are
        // removed, unless the local store has their data.
        let (mut recovered, has_undone_acknowledged) = loaded.check(new, survey)?;
        if recovered.unsent.missing.count > 0 {
            let index = block_index_of(new);
            let is_cached = |root: &Cid| Ok(index.get(root)?.is_some());
            recovered.unsent.missing = remove_unsent(new, is_cached, SystemClock.now())?;
        }

        ignored::carry_over(old, new)?;

        // If the check for missing blocks that follows a recovery has not ended, the new tree's
        // replica records need it too.
        if BlockCheck::is_pending(old)? {
            BlockCheck::begin(new)?;
        }

        let events = self.dir.join("events");
        match survey.backends.first() {
            Some(surveyed) => {
                recover_events(
                    &surveyed.backend,
                    &head.manifest,
                    (&checkpoints, &events),
                    new,
                    &survey.bridge,
                )?;
            }
            None => fs::create_dir(events)?,
        }

        for (subject, detail) in recovered.unsent.events() {
            let event = EventRecord::new(SystemClock.now(), EventKind::WriteLost, subject);
            new.append_event(&event.detail(detail))?;
        }

        // If the rollbacks have left files from different moments, keep a consistent restore point.
        whole::hold_if_mixed(new, survey, &recovered.unsent, has_undone_acknowledged)?;

        // The new history contains both the head's and this folder's.
        let mut merged = LocalHistory::of(&head.manifest);
        merged.merge(&history.vector);
        merged.store(new)?;
        new.journal.note_covered(&Version::of(&head.manifest))?;
        new.note_checkpoint(merged.highest())?;

        copy_folder_state(old, new)?;
        Ok(recovered)
    }

    /// Takes the policies from the head, and the backends that it added or removed. URLs and all
    /// other settings stay those of this machine.
    fn adopt_settings(
        &self,
        volume: &Path,
        old: &Namespace,
        recovered: &Recovered,
        survey: &Survey,
    ) -> Result<()> {
        let config = Settings::load(volume).map_err(failed)?.config;
        fs::copy(Config::path(volume), Config::path(&self.dir))?;
        Config::set_policy(&self.dir, &recovered.policy).map_err(failed)?;
        for name in config.policies.keys().chain(recovered.definitions.keys()) {
            let text = recovered.definitions.get(name).map(String::as_str);
            Config::set_definition(&self.dir, name, text).map_err(failed)?;
        }

        // A backend that the new head lacks is dropped only if the old head listed it. Otherwise it
        // was added on this machine since.
        let old_head = newest_local_head(&volume.join("checkpoints"))?;
        let was_listed =
            |id: &str| old_head.as_ref().is_some_and(|old| old.manifest.backends.contains_key(id));
        let mut specs = config.backends;
        specs.retain(|spec| {
            recovered.manifest.backends.contains_key(spec.id.as_str())
                || !was_listed(spec.id.as_str())
        });

        for spec in &recovered.backends {
            if specs.iter().all(|existing| existing.id != spec.id) {
                specs.push(spec.clone());
            }
        }
        Config::set_backends(&self.dir, &specs).map_err(failed)?;

        let mut markers = BTreeMap::new();
        for spec in &specs {
            let marker = BackendNote::load(old, &spec.id)?.marker;
            markers.extend(marker.map(|marker| (spec.id.clone(), marker)));
        }
        note_backends(&self.namespace, &specs, survey, &recovered.manifest, &markers)
    }

    /// Counts the pins that exist only on this disk and that the new tree does not reference.
    fn count_dropped_contents(&self, old: &Namespace) -> Result<u64, ReplicationError> {
        let mut dropped = 0;
        let mut failure = None;

        let journaled = journaled_references(old)?;

        old.each_content(&mut |root, record| {
            // Files that the journal has replicated do not count: the new tree descends from them.
            let journaled_files = journaled.get(root).copied().unwrap_or(0);
            let is_only_on_this_disk =
                record.refs > journaled_files && !record.is_elsewhere() && !is_self_contained(root);
            if is_only_on_this_disk {
                match self.namespace.content(root) {
                    Ok(new) => dropped += u64::from(new.is_none_or(|new| new.refs == 0)),
                    Err(error) => failure = Some(error),
                }
            }

            if failure.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;

        match failure {
            Some(error) => Err(error.into()),
            None => Ok(dropped),
        }
    }
}

/// Counts, for each content, the files that have it and whose present state is in the journal.
fn journaled_references(namespace: &Namespace) -> Result<BTreeMap<Cid, u64>, ReplicationError> {
    let mut references = BTreeMap::new();
    // A file's *chain* is the sequence of its changes in the journal.
    for (ino, chain) in namespace.chains.all() {
        let inode = namespace
            .tree
            .linked_inode(ino)?
            .filter(|inode| chain.ends_at(inode.size, inode.mtime));
        if let Some(root) = inode.and_then(|inode| inode.content) {
            *references.entry(root).or_insert(0) += 1;
        }
    }
    Ok(references)
}

/// Copies the records of the good local replicas, since the block store is kept.
fn copy_local_replicas(old: &Namespace, new: &Namespace) -> Result<(), ReplicationError> {
    let mut failure = None;
    new.update_all_contents(&mut |root, record, _| match old.content(root) {
        Ok(before) => {
            let before = before.iter().flat_map(ContentRecord::good_copies);
            let local: Vec<_> = before.filter(|copy| copy.backend.is_local()).cloned().collect();
            Namespace::merge_copies(&mut record.copies, &local);
        }
        Err(error) => failure = Some(error),
    })?;

    match failure {
        Some(error) => Err(error.into()),
        None => Ok(()),
    }
}

/// Copies the state that belongs to the volume folder, and not to its tree.
fn copy_folder_state(old: &Namespace, new: &Namespace) -> Result<(), ReplicationError> {
    new.set_queue_paused(old.is_queue_paused()?)?;
    KeptPaths::load(old)?.store(new)?;
    new.note_cache(old.is_cache_noted()?)?;
    if let Some(spending) = old.stored_spending()? {
        new.store_spending(&spending)?;
    }
    if let Some(session) = old.notes.read::<String>(&Note::LastSession)? {
        new.notes.write(&Note::LastSession, &session)?;
    }
    Ok(())
}

/// Makes the downloaded files and their directories durable.
fn sync_filesystem(dir: File) -> std::io::Result<()> {
    Ok(rustix::fs::syncfs(dir)?)
}

/// Stages `head`, which contains all of this folder's changes, as the new metadata.
pub(crate) fn fast_forward(
    dir: &Path,
    old: OldTree<'_>,
    head: &Head,
    survey: &Survey,
) -> Result<Outcome> {
    let stage = Stage::create(dir)?;
    let downloaded = head.download(&survey.sources_of(head), &stage.dir.join("checkpoints"));
    let recovered = match downloaded.and_then(|()| stage.load_foreign_head(old, head, survey)) {
        Ok(recovered) => recovered,
        Err(error) if is_damage(&error) => {
            return stage.discard().map(|()| Outcome::Refused(error.to_string()));
        }
        Err(error) => {
            stage.discard()?;
            return Err(failed(format!(
                "cannot load the newer checkpoint from the backends: {error}"
            )));
        }
    };

    let dropped = stage.count_dropped_contents(old.namespace)?
        + ignored::count_dropped(old.namespace, &stage.namespace)?;
    if dropped > 0 {
        let files = cairnfs_base::types::counted(dropped, "file", "files");
        let reason = format!("it would drop {files} that only this disk has");
        return stage.discard().map(|()| Outcome::Refused(reason));
    }

    stage.adopt_settings(dir, old.namespace, &recovered, survey)?;
    stage.commit(&format!("fast-forwarded to {recovered}"), DISCARD_OLD)?;
    Ok(Outcome::Staged(recovered.unsent))
}

/// Stages the other side of a conflict as the new metadata. This side becomes its ancestor.
/// Returns the files that were rolled back or removed, because their data is on no backend.
pub(crate) fn switch(
    dir: &Path,
    old: OldTree<'_>,
    conflict: &Conflict,
    survey: &Survey,
) -> Result<Unsent> {
    let stage = Stage::create(dir)?;
    super::conflicts::copy_checkpoint(conflict, &stage.dir.join("checkpoints"))?;
    let recovered = stage.load_foreign_head(old, &conflict.head, survey)?;
    stage.adopt_settings(dir, old.namespace, &recovered, survey)?;
    stage.commit(
        &format!("conflict {} resolved; switched to {recovered}", conflict.id),
        DISCARD_OLD,
    )?;
    Ok(recovered.unsent)
}

/// Opens an empty namespace in `dir/meta`.
pub fn new_namespace(dir: &Path) -> Result<Namespace> {
    let engine = EmbeddedEngine::open(&dir.join("meta"), ENGINE_CACHE_BYTES)?;
    Namespace::open(Arc::new(engine) as Arc<dyn Engine>, SystemClock.now()).map_err(failed)
}

/// Records the state of each backend at the time `manifest` was loaded. A backend that was not
/// surveyed is expected to have that head, so its replicas become suspect if it returns with an
/// older one. `markers` has the known unique IDs of such backends.
pub(crate) fn note_backends(
    namespace: &Namespace,
    specs: &[BackendSpec],
    survey: &Survey,
    manifest: &Manifest,
    markers: &BTreeMap<BackendId, Uuid>,
) -> Result<()> {
    let history = LocalHistory::of(manifest);
    for spec in specs {
        let note = match survey.backends.iter().find(|surveyed| surveyed.id == spec.id) {
            Some(surveyed) => {
                let head = surveyed.heads.newest.as_ref().map(|head| head.manifest.as_ref());
                BackendNote {
                    marker: surveyed.backend.id(),
                    head: head.map(Version::of),
                    covers: head.map_or(0, |head| history.covered_by(head)),
                    ..BackendNote::default()
                }
            }
            None => BackendNote {
                marker: markers.get(&spec.id).copied(),
                head: Some(Version::of(manifest)),
                unchecked: true,
                ..BackendNote::default()
            },
        };
        note.store(namespace, &spec.id)?;
        resume_draining(namespace, &spec.id)?;
    }

    Ok(())
}

/// Marks a backend's record as draining if the tree says that it is being emptied for removal.
fn resume_draining(namespace: &Namespace, id: &BackendId) -> Result<(), MetadataError> {
    if !namespace.facts.is_draining(id)? {
        return Ok(());
    }
    let found = namespace.backend_records()?.into_iter().find(|(recorded, _)| recorded == id);
    let mut record = found.map(|(_, record)| record).unwrap_or_default();
    record.draining = true;
    namespace.set_backend_record(id, Some(&record))
}
