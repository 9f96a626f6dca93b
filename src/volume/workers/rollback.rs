//! Completes the rollback that a recovery left pending, once every backend has answered or has been
//! removed.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::metadata::{EventKind, Namespace};
use crate::protocol::failure::{Failure, failed};
use crate::replication::{
    Events, NamedFiles, PendingRollback, Registry, Replicator, Survey, Unsent, names_of_contents,
};
use crate::runtime::{Clock, Next, Schedule, Worker};
use crate::types::{Cid, VolumeId};
use crate::vfs::{Rollback, Vfs};
use crate::volume::handle::Volume;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay after an attempt in which a backend that counts as reachable failed.
const RETRY_DELAY: Duration = Duration::from_mins(1);
const SURVEY_DEADLINE: Duration = Duration::from_secs(30);

/// What happens to a file that never reached a backend and has no earlier version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UnsentNames {
    Remove,
    /// The kernel may have cached the name, so its removal waits for the next mount.
    Keep,
}

pub(crate) struct RollbackWorker {
    volume: VolumeId,
    namespace: Arc<Namespace>,
    registry: Arc<Registry>,
    replicator: Arc<Replicator>,
    vfs: Arc<Vfs>,
    events: Events,
    clock: Arc<dyn Clock>,
}

impl RollbackWorker {
    pub fn new(volume: &Volume) -> Self {
        Self {
            volume: volume.identity.id,
            namespace: Arc::clone(&volume.namespace),
            registry: Arc::clone(&volume.registry),
            replicator: Arc::clone(&volume.replicator),
            vfs: Arc::clone(&volume.vfs),
            events: volume.events.clone(),
            clock: Arc::clone(&volume.clock),
        }
    }

    /// Starts a thread that ends once no rollback is pending.
    pub fn start(volume: &Volume) -> std::io::Result<()> {
        if matches!(PendingRollback::load(&volume.namespace), Ok(None)) {
            return Ok(());
        }
        let worker = Self::new(volume);
        let activity = volume.registry.activity().clone();
        let schedule = Schedule::new(POLL_INTERVAL, volume.shutdown.clone(), activity);
        let mut due = Instant::now();
        Worker::new("cairn-rollback").every(schedule, move || {
            if Instant::now() < due || !worker.reaches_every_backend() {
                return Next::Continue;
            }
            due = Instant::now() + RETRY_DELAY;
            if worker.attempt(UnsentNames::Keep) { Next::Stop } else { Next::Continue }
        })
    }

    fn reaches_every_backend(&self) -> bool {
        self.registry.reachable().len() == self.registry.specs().len()
    }

    /// Performs a pending rollback if it can. Returns false if it has to be tried again.
    pub fn attempt(&self, names: UnsentNames) -> bool {
        self.try_complete(names).unwrap_or_else(|error| {
            tracing::error!(%error, "cannot roll back the files that the recovery found lost");
            false
        })
    }

    fn try_complete(&self, names: UnsentNames) -> Result<bool, Failure> {
        let Some(pending) = PendingRollback::load(&self.namespace).map_err(failed)? else {
            return Ok(true);
        };
        let Some(lost) = self.find_lost()? else { return Ok(false) };
        let mut unsent = Unsent::default();
        let mut unreadable = NamedFiles::default();
        let mut restored = HashSet::new();
        let mut is_finished = true;
        for file in names_of_contents(&self.namespace, &lost).map_err(failed)? {
            if restored.contains(&file.ino) {
                continue;
            }
            match self.vfs.roll_back(file.ino, &file.root).map_err(failed)? {
                Rollback::Restored => {
                    restored.insert(file.ino);
                    unsent.earlier.add(&self.namespace, file.parent, &file.name).map_err(failed)?;
                }
                Rollback::NoFallback => {
                    let is_unsent = pending.was_unrecorded(&file.root);
                    let list = if is_unsent && names == UnsentNames::Remove {
                        self.vfs.unlink(file.parent, &file.name).map_err(failed)?;
                        &mut unsent.missing
                    } else {
                        is_finished &= !is_unsent;
                        &mut unreadable
                    };
                    list.add(&self.namespace, file.parent, &file.name).map_err(failed)?;
                }
                Rollback::NotNeeded => {}
            }
        }
        self.report(&unsent.earlier, "rolled back, because no backend has its latest version");
        self.report(&unsent.missing, "removed, because its data is on no backend");
        self.report(
            &unreadable,
            "its data is on no backend; delete it, or restore it from a backup",
        );
        if is_finished {
            PendingRollback::end(&self.namespace).map_err(failed)?;
        }
        self.namespace.engine().persist().map_err(failed)?;
        Ok(true)
    }

    /// Returns the contents that are stored nowhere, or `None` if a backend has not answered.
    fn find_lost(&self) -> Result<Option<HashSet<Cid>>, Failure> {
        if !self.reaches_every_backend() || self.registry.write_refusal().is_some() {
            return Ok(None);
        }
        let backends = self.registry.reachable();
        let survey = Survey::run(self.volume, &backends, self.replicator.bridge(), SURVEY_DEADLINE);
        if survey.backends.len() < self.registry.specs().len() {
            return Ok(None);
        }
        let found = PendingRollback::find_lost(&self.namespace, &survey, self.clock.now());
        let Some(absent) = found.map_err(failed)? else { return Ok(None) };
        let mut lost = HashSet::new();
        for root in absent {
            // A cache has no replica records of its own, and evicts a file only after its upload.
            let is_here = self.replicator.is_here(&root).map_err(failed)?;
            let record = self.namespace.content(&root).map_err(failed)?;
            if !is_here && record.is_some_and(|record| !record.is_elsewhere()) {
                lost.insert(root);
            }
        }
        Ok(Some(lost))
    }

    fn report(&self, files: &NamedFiles, detail: &str) {
        for path in &files.paths {
            self.events.emit(EventKind::WriteLost, path, detail);
        }
        if let more @ 1.. = files.count - files.paths.len() as u64 {
            self.events.emit(EventKind::WriteLost, "volume", &format!("{more} more: {detail}"));
        }
        self.events.flush();
    }
}
