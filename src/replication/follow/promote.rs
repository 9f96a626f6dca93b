//! Turns a follower's tree into a writer's, as a recovery would have loaded it.
//!
//! The tree may name file contents that the previous writer never uploaded. Those files are rolled
//! back to an earlier content. Only the contents without a recorded replica are checked against the
//! backends, so a takeover needs few requests.
//!
//! In a cluster, the leader acknowledges a write only once all members of the in-sync set have it.

use std::fs;
use std::io::Write;
use std::ops::ControlFlow;

use cairnfs_base::runtime::{Clock, SystemClock, failpoint, replace_file};
use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::checkpoint::Manifest;
use cairnfs_metadata::{Namespace, Note};

use super::follower::Follower;
use super::mirror;
use crate::checkpoint::checkpointer::INHERITED;
use crate::checkpoint::event_files::recover_events;
use crate::error::{ReplicationError, Result};
use crate::history::{LocalHistory, Version};
use crate::journal::patches::{PATCH_FILE, SavedPatches};
use crate::recovery::availability::find_unrecorded_copies;
use crate::recovery::hidden::remove_hidden;
use crate::recovery::loss_list::LossList;
use crate::recovery::rollback::{
    RolledBack, remove_unsent, rewind_to_chains, roll_back, roll_back_open_files,
};
use crate::recovery::survey::Survey;

/// A new writer skips some inode numbers: a multiple of this that depends on its fencing epoch. Two
/// successors of one writer therefore use different numbers.
const INO_GAP: u64 = 1 << 20;
/// The largest multiple of [`INO_GAP`] that is skipped.
const INO_GAP_STEPS: u64 = 64;
/// The number of content records that one transaction updates.
const RECORDS_PER_TRANSACTION: usize = 1000;

/// The history that a promoted tree continues.
struct Lineage {
    history: LocalHistory,
    /// The newest manifest or journal record that the tree contains.
    tip: Version,
}

impl Lineage {
    /// Describes a tree that has `manifest`, and its writer's journal records up to `last_record`.
    /// That is 0 if it has none.
    fn of(manifest: &Manifest, last_record: u64) -> Self {
        let mut history = LocalHistory::of(manifest);
        let mut tip = Version::of(manifest);
        if last_record > 0 {
            let stream = manifest.writer.stream().to_string();
            history.merge(&[(stream.clone(), last_record)].into());
            if last_record > manifest.sequence {
                tip = Version { writer: stream, sequence: last_record };
            }
        }
        Self { history, tip }
    }
}

impl Follower {
    /// Ends following, after a final update. Returns the files that were rolled back because their
    /// latest content reached no backend. `is_complete` says that every backend was surveyed.
    ///
    /// If the previous writer waited for an in-sync set, `absent_voters` names the minority that
    /// was not surveyed. Content that only they have was never acknowledged, and is rolled back
    /// too.
    ///
    /// A crash before the last step leaves a follower's tree that the next update replaces.
    pub fn promote(
        &self,
        survey: &Survey,
        is_complete: bool,
        absent_voters: Option<&[BackendId]>,
    ) -> Result<RolledBack> {
        let namespace = &self.namespace;
        let mut state = self.state.lock();
        let progress = self.progress();
        let head = progress.head.ok_or_else(|| ReplicationError::NoCheckpoint {
            location: "the backends".to_owned(),
            reason: format!("none found for volume {}", survey.volume),
        })?;
        let manifest = head.manifest.as_ref();

        // Complete the local copy of the checkpoint, to which the new writer will add its deltas.
        state.base_download.wait();
        let sources = survey.sources_of(&head);
        for file in manifest.files() {
            mirror::fetch(&self.checkpoints, file, &sources)?;
        }

        // Stop following. Without the note of the manifest, the next update after a crash replaces
        // the whole tree.
        state.is_promoting = true;
        namespace.notes.remove(&[Note::FollowedManifest])?;
        mirror::prune(&self.checkpoints, manifest)?;
        let epoch = survey.highest_epoch();
        namespace.updater.make_writable(INO_GAP * (1 + epoch % INO_GAP_STEPS))?;
        remove_hidden(namespace, SystemClock.now())?;
        namespace.ignored.remove_ignored()?;

        let Lineage { mut history, tip } = Lineage::of(manifest, progress.record);
        let rolled_back = self.roll_back_unsent(survey, &history, is_complete, absent_voters)?;
        self.adopt_events(manifest, survey)?;

        // Record that the tree continues the previous writer's history.
        namespace.journal.note_covered(&tip)?;
        history.last_change = Some(tip);
        history.store(namespace)?;
        namespace.updater.reset_checkpoint(manifest.sequence)?;
        namespace.engine().persist()?;

        // Install the manifest as this folder's own. The marker file says that its base came from
        // another machine.
        fs::write(self.checkpoints.join(INHERITED), "")?;
        let name = format!("manifest-{:012}.json", manifest.sequence);
        replace_file(&self.checkpoints.join(name), &head.bytes, 0o644)?;
        failpoint::reach("follow.promoting");

        // Removing this note is what makes the tree a writer's.
        namespace.notes.remove(&[Note::Following])?;
        namespace.engine().persist()?;
        Ok(rolled_back)
    }

    /// Rolls back the files whose latest content reached no backend, or only the absent voters. The
    /// arguments are those of [`Follower::promote`].
    fn roll_back_unsent(
        &self,
        survey: &Survey,
        history: &LocalHistory,
        is_complete: bool,
        absent_voters: Option<&[BackendId]>,
    ) -> Result<RolledBack> {
        let namespace = &self.namespace;
        if let Some(absent) = absent_voters {
            forget_minority_copies(namespace, absent)?;
        }
        let checked = find_unrecorded_copies(namespace, survey, SystemClock.now())?;
        // With voters, files may be removed below, so every backend must have responded.
        if absent_voters.is_some() && !checked.is_conclusive {
            return Err(ReplicationError::WentDown);
        }

        let patches = self.save_patches(history)?;
        let has_whole_journal = is_complete || absent_voters.is_some();
        let is_deferred = false;
        let incomplete =
            rewind_to_chains(namespace, &patches, survey, has_whole_journal, is_deferred)?;
        roll_back_open_files(namespace, &checked.unsent)?;
        let rolled_back =
            roll_back(namespace, &checked.unsent, &incomplete, &mut LossList::default())?;
        if absent_voters.is_some() && rolled_back.unsent.missing.count > 0 {
            // Data that is only in this machine's cache does not save a file.
            let is_cached = |_: &Cid| Ok(false);
            remove_unsent(namespace, is_cached, SystemClock.now())?;
        }
        Ok(rolled_back)
    }

    /// Writes the spooled records of `history` that contain patches (edits of file data) to the
    /// file from which the filesystem replays them.
    fn save_patches(&self, history: &LocalHistory) -> Result<SavedPatches> {
        let mut file = fs::File::create(self.checkpoints.join(PATCH_FILE))?;
        for record in self.spool.lock().all().filter(|record| !record.header.patches.is_empty()) {
            let writer = record.header.stream.to_string();
            let sequence = record.header.sequence;
            if (Version { writer, sequence }).is_in(&history.vector) {
                file.write_all(&record.read()?.encoded)?;
            }
        }
        file.sync_all()?;
        SavedPatches::open(&self.checkpoints)
    }

    /// Replaces this machine's event log with the volume's, which the new writer continues.
    fn adopt_events(&self, manifest: &Manifest, survey: &Survey) -> Result<()> {
        let Some(first) = survey.backends.first() else { return Ok(()) };
        let namespace = &self.namespace;
        let dir = self.checkpoints.with_file_name("events");
        // Delete the local events: first their rows in the metadata, and then their files.
        namespace.events_sealed(namespace.event_numbers().end)?;
        if dir.exists() {
            fs::remove_dir_all(&dir)?;
        }
        let dirs = (self.checkpoints.as_path(), dir.as_path());
        recover_events(&first.backend, manifest, dirs, namespace, &survey.bridge)
    }
}

/// Deletes the replica records of the contents that no backend but the `absent` ones is known to
/// have.
fn forget_minority_copies(namespace: &Namespace, absent: &[BackendId]) -> Result<()> {
    if absent.is_empty() {
        return Ok(());
    }

    let mut roots = Vec::new();
    namespace.each_content(&mut |root, record| {
        if record.refs > 0
            && record.is_elsewhere()
            && record.copies.iter().all(|copy| absent.contains(&copy.backend))
        {
            roots.push(*root);
        }
        ControlFlow::Continue(())
    })?;

    for page in roots.chunks(RECORDS_PER_TRANSACTION) {
        namespace.update_contents(page, &mut |_, record, _| record.copies.clear())?;
    }
    Ok(())
}
