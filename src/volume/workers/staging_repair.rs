//! Downloads the backends' journal when the local disk has damaged a file's uncommitted data, so
//! that the filesystem can repair it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_base::runtime::{Clock, Next, Schedule, Worker};
use cairnfs_base::types::error::{Result, failed};
use cairnfs_base::types::{Ino, VolumeId};
use cairnfs_metadata::Namespace;
use cairnfs_replication::{Checkpointer, Registry, Replicator, SavedPatches, Survey};
use cairnfs_vfs::Vfs;

use super::attempts::Attempts;
use crate::handle::Volume;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

struct RepairWorker {
    volume: VolumeId,
    registry: Arc<Registry>,
    replicator: Arc<Replicator>,
    checkpointer: Arc<Checkpointer>,
    vfs: Arc<Vfs>,
    namespace: Arc<Namespace>,
    clock: Arc<dyn Clock>,
    /// The damaged files that the journals of all backends have failed to repair.
    beyond_repair: BTreeSet<Ino>,
}

/// Starts the thread, which ends on the volume's shutdown.
pub fn start(volume: &Volume) -> std::io::Result<()> {
    let mut worker = RepairWorker {
        volume: volume.identity.id,
        registry: Arc::clone(&volume.registry),
        replicator: Arc::clone(&volume.replicator),
        checkpointer: Arc::clone(&volume.checkpointer),
        vfs: Arc::clone(&volume.vfs),
        namespace: Arc::clone(&volume.namespace),
        clock: Arc::clone(&volume.clock),
        beyond_repair: BTreeSet::new(),
    };

    let activity = volume.registry.activity().clone();
    let schedule = Schedule::new(POLL_INTERVAL, volume.shutdown.clone(), activity);
    let mut attempts = Attempts::default();
    let mut last_files = Vec::new();
    let mut last_reachable = 0;
    Worker::new("cairn-repair").every(schedule, move || {
        let files = worker.files_to_repair();
        let reachable = worker.registry.reachable().len();
        if files != last_files || reachable != last_reachable {
            attempts = Attempts::default();
        }

        if !files.is_empty() {
            attempts.run(|| {
                worker.repair(&files).unwrap_or_else(|error| {
                    tracing::error!(%error, "cannot repair uncommitted data; retrying later");
                    false
                })
            });
        }
        last_files = files;
        last_reachable = reachable;
        Next::Continue
    })
}

impl RepairWorker {
    fn files_to_repair(&mut self) -> Vec<Ino> {
        let damaged = self.vfs.staging_repair().damaged_files();
        self.beyond_repair.retain(|ino| damaged.contains(ino));
        damaged.difference(&self.beyond_repair).copied().collect()
    }

    /// Records that synced writes may have no intact copy, so that a recovery does not take their
    /// absence for an `fsync` that never returned.
    fn note_damage(&self) -> Result<()> {
        if self.vfs.is_read_only() || self.registry.write_refusal().is_some() {
            return Ok(());
        }
        self.namespace.facts.note_unreplicated_acknowledgement(self.clock.now()).map_err(failed)
    }

    /// Repairs what it can. Returns false if a backend that has not answered may repair more.
    fn repair(&mut self, files: &[Ino]) -> Result<bool> {
        let backends = self.registry.reachable();
        let mut survey =
            Survey::run(self.volume, &backends, self.replicator.bridge(), Duration::MAX);
        let journal = survey.read_journal();
        let is_final =
            journal.failures.is_empty() && survey.backends.len() == self.registry.specs().len();

        // Any record of this session may serve, because each page is verified before it is used.
        let mut history = self.checkpointer.history();
        let own_stream = self.checkpointer.segment_id(0).stream.to_string();
        history.merge(&[(own_stream, u64::MAX)].into());
        let dir = tempfile::tempdir_in(self.checkpointer.dir())?;
        journal.copy.save_patches(&history.vector, dir.path())?;
        let patches = SavedPatches::open(dir.path())?;

        self.note_damage()?;

        let mut is_done = true;
        for &ino in files {
            match self.vfs.staging_repair().repair(ino, &patches, is_final) {
                Ok(true) => {}
                Ok(false) if is_final => {
                    self.beyond_repair.insert(ino);
                }
                Ok(false) => is_done = false,
                Err(error) => {
                    tracing::error!(%error, %ino, "cannot repair a file's uncommitted data");
                    is_done = false;
                }
            }
        }
        Ok(is_done)
    }
}
