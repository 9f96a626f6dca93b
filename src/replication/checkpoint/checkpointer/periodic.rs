//! The thread that writes a checkpoint after each interval in which something has changed.
//!
//! One change of a file is followed by bookkeeping: its commit, its replicas, their verification
//! and a restore point. A checkpoint costs about 20 KB however few rows it has, so bookkeeping alone
//! causes one only in every second interval.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::{CheckpointKind, CheckpointStatus, Checkpointer};
use crate::error::Result;

/// Interval at which a caller that waits for the periodic delta checks for shutdown.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Checkpointer {
    /// Writes the periodic checkpoints, until shutdown.
    pub(super) fn run_periodic(self: Arc<Self>) {
        let mut has_just_written = false;
        while !self.shutdown.wait(self.options.delta_interval) {
            self.start_publishers();
            // Backends have had a whole interval to receive the last change.
            self.state.lock().require_last_change();

            has_just_written = match self.write_if_due(has_just_written) {
                Ok(has_written) => has_written,
                Err(error) => {
                    tracing::error!(%error, "cannot write a checkpoint; retrying");
                    false
                }
            };
        }
        self.notify();
    }

    /// Returns whether a checkpoint was due, and has been written.
    fn write_if_due(&self, has_just_written: bool) -> Result<bool> {
        let state = self.state.lock();
        let is_inherited = state.inherited;
        let has_new_syncs = self.local_syncs.load(Ordering::Acquire) > state.local_syncs_written;
        let is_awaited = state.awaited_write > state.last_good_write;
        drop(state);

        let may_wait = has_just_written && !is_awaited && !self.has_unwritten_file_changes()?;
        let is_due = is_inherited || has_new_syncs || (!may_wait && self.has_changes()?);
        if is_due {
            let kind = if is_inherited { CheckpointKind::Base } else { CheckpointKind::Delta };
            self.write_shared(kind)?;
        }
        Ok(is_due)
    }

    /// Waits for the next periodic delta, which contains all changes committed before the call. If
    /// there are no changes, the last checkpoint already suffices. Returns `None` on timeout or
    /// shutdown.
    ///
    /// # Errors
    /// Returns `Metadata` if the change marks cannot be read.
    pub fn wait_for_regular(&self, deadline: Duration) -> Result<Option<CheckpointStatus>> {
        let start = Instant::now();
        let mut state = self.state.lock();
        let next_write = state.writes_begun + 1;
        state.awaited_write = next_write;
        while state.last_good_write < next_write
            && (state.is_writing || self.namespace.has_marks()?)
        {
            if start.elapsed() >= deadline || self.shutdown.is_triggered() {
                return Ok(None);
            }
            self.changed.wait_for(&mut state, POLL_INTERVAL);
        }
        drop(state);
        Ok(Some(self.status()))
    }
}
