//! Drains and closes a volume: the final commit and checkpoint, then the shutdown of its threads.

use std::sync::Arc;
use std::time::Duration;

use cairnfs_base::runtime::{Shutdown, failpoint};
use cairnfs_base::types::error::{Failure, Result, failed};
use cairnfs_replication::Progress;

use super::backend::spending::{self, Spending};
use super::handle::Volume;
use super::workers::metrics_history;

/// The time that `close` waits for the final checkpoint to reach the backends. The next open
/// resumes an unfinished upload.
const FINAL_CHECKPOINT_DEADLINE: Duration = Duration::from_secs(5);

/// The number of times that `stop` checks whether the background threads have exited.
const EXIT_POLLS: u32 = 200;
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(25);

impl Volume {
    /// Commits all changes and waits for the replication queue to drain. Returns `false` if work
    /// remains.
    ///
    /// # Errors
    /// Fails if the commit fails.
    pub fn drain(
        &self,
        deadline: Option<Duration>,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<bool, Failure> {
        // A follower only shows the changes of another machine.
        if self.follower.is_some() {
            return Ok(true);
        }
        self.vfs.commit_all().map_err(failed)?;
        // A passive session does not write to the backends, so waiting would not help.
        if self.registry.is_passive() {
            return Ok(self.replicator.progress().pending == 0);
        }
        Ok(self.replicator.drain(deadline, progress))
    }

    /// A backend's *whole point* is the newest restore point for which it has all the data. This
    /// moves it to the present state for each backend that has caught up. The next checkpoint
    /// records the change.
    ///
    /// After a failure, those backends keep their earlier whole points.
    #[doc(hidden)]
    pub fn advance_whole_points(&self) {
        if let Err(error) = self.try_advance_whole_points() {
            tracing::warn!(%error, "cannot advance the last whole state of the backends");
        }
    }

    fn try_advance_whole_points(&self) -> Result<()> {
        if self.restore_points.interval().is_none()
            || self.vfs.is_read_only()
            || !self.whole_points.has_caught_up_backend()
        {
            return Ok(());
        }
        self.vfs.ensure_current_restore_point()?;
        self.whole_points.advance_now().map_err(failed)
    }

    /// Commits all changes, writes a final checkpoint and shuts down. Pending replication stays in
    /// the durable queue and resumes on the next open.
    ///
    /// # Errors
    /// Fails if the final commit or checkpoint fails. The volume is closed regardless.
    pub fn close(self) -> Result<(), Failure> {
        let committed = self.vfs.close();
        failpoint::reach("daemon.end.committed");

        self.events.flush();
        // A delta on top of the previous checkpoint is enough.
        let as_base = false;
        let written = self.checkpointer.checkpoint_within(as_base, FINAL_CHECKPOINT_DEADLINE);
        failpoint::reach("daemon.end.checkpointed");

        spending::save_if_changed(&self.namespace, &self.registry, &mut Spending::new());
        metrics_history::save(&self.history);
        if let Err(error) = self.namespace.holdings.save_coverage() {
            tracing::warn!(%error, "cannot save the file counters; the next mount recounts them");
        }

        let persisted = self.namespace.engine().persist();
        failpoint::reach("daemon.end.persisted");

        self.shutdown.trigger();
        self.replicator.stop();
        // Give up the ownership of the backends, so that the next writer need not wait.
        let released = self.checkpointer.release();
        self.stop();

        // Every step has run, even if an earlier one failed. Report the first failure.
        committed.map_err(failed)?;
        written.map_err(failed)?;
        released.map_err(failed)?;
        Ok(persisted.map_err(failed)?)
    }

    /// Stops the background threads and closes the files without committing.
    #[doc(hidden)]
    pub fn stop(self) {
        if !self.release_components() {
            tracing::debug!("a background thread still uses the metadata of the closed volume");
        }
    }

    /// Stops and drops every component. Returns whether the metadata was closed in time.
    fn release_components(self) -> bool {
        self.vfs.stop_commit_timer();
        self.vfs.journal().stop();
        self.shutdown.trigger();
        self.reads_shutdown.trigger();
        self.events.hurry();
        self.replicator.stop();
        self.checkpointer.retire();

        // Exiting threads need the runtime, and the lock must outlast the metadata's files.
        let _lock = Arc::clone(&self.lock);
        let _bridge = self.bridge.clone();
        let namespace = Arc::clone(&self.namespace);
        drop(self);

        // The metadata engine closes its files when the last reference to `namespace` is dropped,
        // so wait for the background threads to drop theirs. Nothing triggers `pause`; it only
        // sleeps.
        let pause = Shutdown::default();
        for _ in 0..EXIT_POLLS {
            if Arc::strong_count(&namespace) == 1 || pause.wait(EXIT_POLL_INTERVAL) {
                break;
            }
        }
        Arc::into_inner(namespace).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CreateOptions, VolumeMode};

    /// Otherwise every command and every unmount would wait out all the polls.
    #[test]
    fn no_component_keeps_the_metadata_of_a_stopped_volume_open() {
        let scratch = tempfile::tempdir().unwrap();
        let dir = scratch.path().join("volume");
        Volume::create(&dir, &CreateOptions::new(Vec::new())).unwrap();
        let volume = Volume::open(&dir, &VolumeMode::default()).unwrap();
        volume.vfs.close().unwrap();
        assert!(volume.release_components());
    }
}
