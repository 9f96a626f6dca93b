//! Completes the work that a recovery or a crash has left to the mount:
//!
//! - Repairing files from the journal of a backend that was unreachable. The journal has the recent
//!   changes to files as patches.
//! - The rollback, which returns each file whose data reached no backend to an earlier version. It
//!   waits until every backend has responded or has been removed.
//! - Checking that the backends have every block of the large files.
//! - Keeping track of the contents that exist nowhere, in `lost_contents`.
//!
//! The first two begin with a survey.

mod lost_contents;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_base::runtime::{Clock, Next, Schedule, Shutdown, Worker};
use cairnfs_base::types::error::{Result, failed};
use cairnfs_base::types::{Cid, Ino, VolumeId};
use cairnfs_metadata::{EventKind, Namespace};
use cairnfs_replication::{
    BlockCheck, Checkpointer, ContentName, Events, NamedFiles, PendingRollback, Registry,
    Replicator, SavedPatches, Survey, Unsent, may_be_acknowledged, names_of_contents,
};
use cairnfs_vfs::{Rollback, Vfs};

use super::attempts::Attempts;
use crate::handle::Volume;
use crate::recovery::whole::hold_after_rollback;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time that a mount or a command waits for the backends. The background thread has no such
/// limit.
const FOREGROUND_DEADLINE: Duration = Duration::from_secs(30);
/// How long the block check works in each poll.
const BLOCK_CHECK_SLICE: Duration = Duration::from_secs(2);

/// Removes a file that never reached a backend. Under a mount, that must go through the kernel.
pub type RemoveFile<'r> = &'r dyn Fn(&ContentName) -> Result<()>;

/// Completes the pending repairs, rollback and block check, as the backends become reachable.
pub struct RecoveryWorker {
    volume: VolumeId,
    namespace: Arc<Namespace>,
    registry: Arc<Registry>,
    replicator: Arc<Replicator>,
    checkpointer: Arc<Checkpointer>,
    vfs: Arc<Vfs>,
    events: Events,
    clock: Arc<dyn Clock>,
    shutdown: Shutdown,
    survey_deadline: Duration,
}

impl RecoveryWorker {
    pub fn new(volume: &Volume) -> Self {
        Self {
            volume: volume.identity.id,
            namespace: Arc::clone(&volume.namespace),
            registry: Arc::clone(&volume.registry),
            replicator: Arc::clone(&volume.replicator),
            checkpointer: Arc::clone(&volume.checkpointer),
            vfs: Arc::clone(&volume.vfs),
            events: volume.events.clone(),
            clock: Arc::clone(&volume.clock),
            shutdown: volume.shutdown.clone(),
            survey_deadline: FOREGROUND_DEADLINE,
        }
    }

    /// Starts a thread that ends once nothing is pending, and one that watches for lost contents.
    pub fn start(
        volume: &Volume,
        remove: impl Fn(&ContentName) -> Result<()> + Send + 'static,
    ) -> std::io::Result<()> {
        lost_contents::start(volume)?;

        let worker = Self { survey_deadline: Duration::MAX, ..Self::new(volume) };
        if !worker.awaits_backends() && !worker.awaits_block_check() {
            return Ok(());
        }

        let activity = volume.registry.activity().clone();
        let schedule = Schedule::new(POLL_INTERVAL, volume.shutdown.clone(), activity);
        let mut attempts = Attempts::default();
        let mut block_checks = Attempts::default();
        let mut last_reachable = Vec::new();
        Worker::new("cairn-recover").every(schedule, move || {
            let now_reachable: Vec<_> =
                worker.registry.reachable().into_iter().map(|(id, _)| id).collect();
            if now_reachable != last_reachable {
                // A backend has come or gone, so the next attempt need not wait.
                last_reachable = now_reachable;
                attempts = Attempts::default();
            }

            if worker.awaits_backends() {
                attempts.run(|| worker.attempt(&remove));
            }

            if worker.awaits_block_check() {
                block_checks.run(|| worker.check_blocks());
            } else if !worker.awaits_backends() {
                return Next::Stop;
            }
            Next::Continue
        })
    }

    /// Returns whether a repair from the journal or a rollback is still pending. A note that cannot
    /// be read counts as present, so that the attempt reports the error.
    fn awaits_backends(&self) -> bool {
        self.awaits_journal() || PendingRollback::exists(&self.namespace).unwrap_or(true)
    }

    /// Returns whether any file is unreadable until it is repaired from a backend's journal.
    fn awaits_journal(&self) -> bool {
        !self.vfs.held_files().is_empty() || !self.vfs.files_awaiting_patches().is_empty()
    }

    fn awaits_block_check(&self) -> bool {
        BlockCheck::is_pending(&self.namespace).unwrap_or(true)
    }

    fn survey(&self) -> Survey {
        let backends = self.registry.reachable();
        Survey::run(self.volume, &backends, self.replicator.bridge(), self.survey_deadline)
    }

    /// Returns whether the tree has every change that the surveyed backends have.
    ///
    /// Otherwise no file may be repaired from it. The result would be outdated, and the tree could
    /// no longer simply load the newer changes, because both sides would have changed.
    fn is_tree_current(&self, survey: &Survey) -> bool {
        let mut history = self.checkpointer.history();
        // Everything that this session has written to the journal is in the tree by definition.
        let own_stream = self.checkpointer.segment_id(0).stream.to_string();
        history.merge(&[(own_stream, u64::MAX)].into());

        // A reconciled backend has been compared with the tree, and is not ahead of it. One that is
        // ahead stops this session's writes instead.
        let is_reconciled =
            survey.backends.iter().all(|surveyed| self.checkpointer.is_reconciled(&surveyed.id));
        (is_reconciled || survey.is_within(&history)) && self.registry.write_refusal().is_none()
    }

    /// Repairs and rolls back what it can. Returns false if it has to be tried again.
    pub fn attempt(&self, remove: RemoveFile<'_>) -> bool {
        let repaired = self.repair_from_journal();
        let rolled_back = self.complete_rollback(remove);
        match (repaired, rolled_back) {
            (Ok(repaired), Ok(rolled_back)) => repaired && rolled_back,
            (Err(error), _) | (_, Err(error)) => {
                tracing::error!(%error, "cannot complete the recovery; retrying later");
                false
            }
        }
    }

    /// Repairs files from the backends' journals. Returns whether none is left waiting.
    fn repair_from_journal(&self) -> Result<bool> {
        if !self.awaits_journal() {
            return Ok(true);
        }

        let mut survey = self.survey();
        let journal = survey.read_journal();
        let history = self.checkpointer.history();
        journal.copy.save_patches(&history.vector, self.checkpointer.dir())?;
        // Once every backend's journal has been read, a patch that is still missing is lost.
        let is_final =
            journal.failures.is_empty() && survey.backends.len() == self.registry.specs().len();
        let patches = SavedPatches::open(self.checkpointer.dir())?;

        self.vfs.repair_held_files(&patches, is_final)?;
        // The other side of a conflict may have later changes to the same files.
        if self.is_tree_current(&survey) && self.checkpointer.conflicts().is_empty() {
            let rolled_back = self.vfs.replay_awaited_patches(&patches, is_final)?;
            self.report_rolled_back(&rolled_back)?;
        } else if !self.vfs.files_awaiting_patches().is_empty() {
            tracing::info!("some files stay unreadable, because a backend may have newer changes");
        }
        patches.remove()?;
        Ok(!self.awaits_journal())
    }

    fn report_rolled_back(&self, files: &[Ino]) -> Result<()> {
        let mut unsent = Unsent::default();
        for ino in files {
            if let Some(path) = self.namespace.path_of(*ino)? {
                unsent.earlier.add_path(&path);
            }
        }
        // The patches that are missing were written for an `fsync` or a `close`.
        let has_undone_acknowledged = true;
        self.report_lost_changes(&unsent, has_undone_acknowledged)
    }

    /// Emits an event for each lost change, and holds the last whole state if the files now mix
    /// moments.
    fn report_lost_changes(&self, unsent: &Unsent, has_undone_acknowledged: bool) -> Result<()> {
        for (subject, detail) in unsent.events() {
            self.events.emit(EventKind::WriteLost, subject, &detail);
        }
        self.events.flush();
        if *unsent == Unsent::default() {
            return Ok(());
        }

        let reachable = self.registry.reachable().into_iter().map(|(id, _)| id).collect();
        hold_after_rollback(&self.namespace, &reachable, unsent, has_undone_acknowledged)
            .map_err(failed)
    }

    /// Looks for the blocks of some more files. Returns false after an error.
    fn check_blocks(&self) -> bool {
        let backends = self.registry.reachable();
        if backends.is_empty() {
            return false;
        }

        self.registry.activity().note();
        let bridge = self.replicator.bridge();
        let now = self.clock.now();
        let check = BlockCheck { namespace: &self.namespace, backends: &backends, bridge, now };
        let checked = check.run_for(BLOCK_CHECK_SLICE).and_then(|changed| {
            for root in &changed {
                let detail = "a copy of this recovered file lacks some of its blocks";
                self.events.emit(EventKind::CopyLost, &root.to_string(), detail);
            }
            self.replicator.retry(&changed).map(drop)
        });
        if let Err(error) = &checked {
            tracing::warn!(
                %error,
                "cannot look for the blocks of the recovered files; retrying later"
            );
        }
        checked.is_ok()
    }

    /// Returns each file whose content is on no backend to an earlier version, or else removes it
    /// or records it as lost. Returns false if the backends cannot tell yet which files those are.
    fn complete_rollback(&self, remove: RemoveFile<'_>) -> Result<bool> {
        let Some(pending) = PendingRollback::load(&self.namespace)? else {
            return Ok(true);
        };
        let Some(lost) = self.find_lost()? else { return Ok(false) };
        let files = names_of_contents(&self.namespace, &lost)?;
        let Some(patches) = self.fetch_patches(&files)? else { return Ok(false) };

        let mut unsent = Unsent::default();
        let mut unreadable = NamedFiles::default();
        let mut restored = HashSet::new();
        let mut has_undone_acknowledged = false;
        for file in files {
            if restored.contains(&file.ino) {
                continue;
            }

            // The record of an upload has gone with its backend, if that was removed.
            let inode = self.namespace.inode(file.ino)?;
            let was_acknowledged = !pending.was_unrecorded(&file.root)
                || may_be_acknowledged(&self.namespace, &inode)?;

            let outcome = self.vfs.roll_back(file.ino, &file.root, &patches);
            match outcome? {
                Rollback::Restored => {
                    has_undone_acknowledged |= was_acknowledged;
                    restored.insert(file.ino);
                    unsent.earlier.add(&self.namespace, file.parent, &file.name)?;
                }
                Rollback::NoFallback => {
                    // The file has no earlier version. It is removed if its upload was never
                    // recorded. Otherwise it stays, but cannot be read.
                    has_undone_acknowledged |= was_acknowledged;
                    let list = if pending.was_unrecorded(&file.root) {
                        remove(&file)?;
                        &mut unsent.missing
                    } else {
                        &mut unreadable
                    };
                    list.add(&self.namespace, file.parent, &file.name)?;
                }
                Rollback::Rebuilt | Rollback::NotNeeded => {}
            }
        }

        let advice = "its data is on no backend; delete it, or restore it from a backup";
        for (subject, detail) in unreadable.events(advice) {
            self.events.emit(EventKind::WriteLost, subject, &detail);
        }

        self.report_lost_changes(&unsent, has_undone_acknowledged)?;
        pending.end(&self.namespace)?;
        self.namespace.engine().persist()?;
        patches.remove()?;

        // The remaining contents without a copy are those of snapshots and of unreadable files.
        let is_cancelled = || self.shutdown.is_triggered();
        self.replicator.lost_contents().search_nodes(&is_cancelled)?;
        Ok(true)
    }

    /// Downloads the patches from which `files` can be rebuilt: the backends of the recovery may
    /// have lacked them. Returns `None` if a journal could not be read.
    fn fetch_patches(&self, files: &[ContentName]) -> Result<Option<SavedPatches>> {
        let dir = self.checkpointer.dir();
        if files.iter().any(|file| self.namespace.chains.get(file.ino).is_some()) {
            let mut survey = self.survey();
            let journal = survey.read_journal();
            if !journal.failures.is_empty() || survey.backends.len() < self.registry.specs().len() {
                return Ok(None);
            }
            journal.copy.save_patches(&self.checkpointer.history().vector, dir)?;
        }

        SavedPatches::open(dir).map(Some).map_err(failed)
    }

    /// Returns the contents that are stored nowhere, or `None` if a backend has not answered.
    fn find_lost(&self) -> Result<Option<HashSet<Cid>>> {
        let reaches_all = self.registry.reachable().len() == self.registry.specs().len();
        if !reaches_all || self.registry.write_refusal().is_some() {
            return Ok(None);
        }

        let survey = self.survey();
        if survey.backends.len() < self.registry.specs().len() || !self.is_tree_current(&survey) {
            return Ok(None);
        }

        let found = PendingRollback::find_lost(&self.namespace, &survey, self.clock.now());
        let Some(absent) = found? else { return Ok(None) };
        let mut lost = HashSet::new();
        for root in absent {
            // A cache has no replica records of its own, and evicts a file only after its upload.
            let is_here = self.replicator.is_here(&root)?;
            let record = self.namespace.content(&root)?;
            if !is_here && record.is_some_and(|record| !record.is_elsewhere()) {
                lost.insert(root);
            }
        }

        Ok(Some(lost))
    }
}
