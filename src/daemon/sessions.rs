//! Starts the background workers of a volume's session, and replaces the session of a mount.
//!
//! A session is one [`Volume`] value with a fixed role: it either writes or follows. When a
//! cluster's node changes its role, the session is replaced while the mount stays in place.

use std::path::PathBuf;
use std::sync::Arc;

use cairnfs_admin::backup::locks::LockedTargets;
use cairnfs_admin::files::names::NameEditor;
use cairnfs_admin::schedule::scheduler::Scheduler;
use cairnfs_admin::status::hooks::Heartbeats;
use cairnfs_base::types::error::{Result, failed};
use cairnfs_replication::voting::Keeper;
use cairnfs_replication::{ContentName, Peers};
use cairnfs_vfs::ActiveVfs;
use cairnfs_volume::startup::{Intent, NodeOptions, StartOptions};
use cairnfs_volume::workers::hooks::Hooks;
use cairnfs_volume::workers::local_gc::Collector;
use cairnfs_volume::workers::migration::MigrationWorker;
use cairnfs_volume::workers::monitor::Monitor;
use cairnfs_volume::workers::recovery::RecoveryWorker;
use cairnfs_volume::workers::recovery_check::RecoveryCheck;
use cairnfs_volume::workers::restore_points::RestorePointKeeper;
use cairnfs_volume::workers::{backend_gc, encryption, eviction, pack_maintenance, staging_repair};
use cairnfs_volume::{Volume, VolumeMode};
use parking_lot::Mutex;

use super::state::DaemonState;

/// Starts the workers, which end on the volume's shutdown signal.
pub(super) fn start_workers(volume: &Arc<Volume>, mountpoint: Option<PathBuf>) -> Result<()> {
    let spawn_error = |error| failed(format!("cannot start a background thread: {error}"));
    // In a cluster, watch the other nodes' stores, and track which have every acknowledged write.
    if volume.registry.peers().is_some() {
        Keeper::start(&volume.replicator, &volume.checkpointer, volume.shutdown.clone())
            .map_err(spawn_error)?;
    }

    Monitor::start(volume).map_err(spawn_error)?;
    super::log_file::start_rotation(volume).map_err(spawn_error)?;
    Hooks::start(volume).map_err(spawn_error)?;
    Heartbeats::start(volume, mountpoint.clone()).map_err(spawn_error)?;

    // Read-only mounts need eviction too, because reads fill the cache.
    eviction::EvictionWorker::new(volume).start().map_err(spawn_error)?;
    let is_writer = !volume.vfs.is_read_only() && !volume.vfs.is_frozen();
    if is_writer {
        Collector::new(volume, volume.shutdown.clone()).start().map_err(spawn_error)?;
        MigrationWorker::new(volume).start().map_err(spawn_error)?;
        backend_gc::start(volume).map_err(spawn_error)?;
        pack_maintenance::start(volume).map_err(spawn_error)?;
        encryption::start(volume).map_err(spawn_error)?;

        let editor = NameEditor::new(mountpoint.clone());
        let weak = Arc::downgrade(volume);
        let remove = move |file: &ContentName| {
            let volume = weak.upgrade().ok_or_else(|| failed("the volume is closed"))?;
            editor.remove_found(&volume, file)
        };
        RecoveryWorker::start(volume, remove).map_err(spawn_error)?;
        staging_repair::start(volume).map_err(spawn_error)?;
        RecoveryCheck::start(volume).map_err(spawn_error)?;
        RestorePointKeeper::new(volume)
            .start(&volume.vfs, mountpoint.clone())
            .map_err(spawn_error)?;
    }

    // A machine looks after its own backup targets, whichever machine writes.
    if is_writer || volume.follower.is_some() || volume.registry.peers().is_some() {
        LockedTargets::start_renewing(volume).map_err(spawn_error)?;
        Scheduler::start(volume, mountpoint, is_writer).map_err(spawn_error)?;
    }
    Ok(())
}

/// The sessions of a cluster's node, which share one open tree and one mount.
pub(crate) struct Sessions {
    state: Arc<DaemonState>,
    /// The options with which each session opens the volume.
    mode: VolumeMode,
    /// The mount's replaceable filesystem. `None` once the mount has ended.
    active: Mutex<Option<Arc<ActiveVfs>>>,
}

impl Sessions {
    pub fn new(state: &Arc<DaemonState>, mode: &VolumeMode, active: &Arc<ActiveVfs>) -> Self {
        let active = Mutex::new(Some(Arc::clone(active)));
        Self { state: Arc::clone(state), mode: mode.clone(), active }
    }

    /// Releases the filesystem, so that the volume can close.
    pub fn detach(&self) {
        self.active.lock().take();
    }

    /// Replaces `old` with a new session, which is the writer if `options` has a leader's epoch.
    /// If the new session cannot start, `old` makes no more changes, but still serves reads.
    pub fn switch(
        &self,
        old: &Volume,
        options: NodeOptions,
        peers: Arc<dyn Peers>,
    ) -> Result<Arc<Volume>> {
        let active = self.active.lock().clone().ok_or_else(|| failed("the mount has ended"))?;
        // These are the backends that a change of leader does not wait for.
        let deferred = old.dispensable_backends(options.force);
        old.quiesce();

        let intent = if options.epoch.is_some() { Intent::TakeOver } else { Intent::Inspect };
        let node = NodeOptions {
            handover: Some(old.handover()),
            in_sync: old.registry.voting.newest_set(),
            deferred,
            ..options
        };
        let start = StartOptions { node: Some(node), ..StartOptions::new(intent) };
        let new = Arc::new(Volume::start(&old.dir, &self.mode, &start)?);
        new.registry.set_peers(peers);
        // This must precede the first request or worker that can see the new leader's tree.
        let forwards = self.state.node.get().is_some_and(|node| node.has_forwarding_mount());
        new.vfs.set_awaits_replay(forwards && options.epoch.is_some());

        let mut current = self.state.volume.lock();
        active.replace(Arc::clone(&new.vfs));
        *current = Some(Arc::clone(&new));
        drop(current);
        if let Err(error) = start_workers(&new, self.state.mountpoint.clone()) {
            tracing::error!(%error, "cannot start the workers of the new session");
        }

        old.retire();
        if new.follower.is_none()
            && let Some(follower) = &old.follower
            && let Err(error) = follower.remove_files()
        {
            tracing::warn!(%error, "cannot delete the follower's journal records");
        }
        Ok(new)
    }
}
