//! Sends the grafts of a restore to the volume in batches, and completes the files that it creates.
//!
//! Grafts let CIDs survive the restore. The steps of the restore plan are kept in `SQLite`, and
//! selected here by SQL conditions.

use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};

use cairnfs_base::types::{Cid, cid};
use rusqlite::Connection;

use super::Writer;
use crate::backup::error::Result;
use crate::copy::directory::destination::remove_if_present;
use crate::copy::directory::graft::{Graft, GraftChange, GraftFailure, Grafter};
use crate::copy::directory::job::{Step, StepKind, temporary_path};

/// The maximum number of steps in one request to the volume.
const BATCH_STEPS: usize = 256;
/// An interrupted restore repeats its last batch, so a batch ends at this size of files.
const BATCH_DATA_BYTES: u64 = 256 << 20;
/// Keeps a request within the limit of the control socket.
const BATCH_TEXT_BYTES: usize = 64 << 10;

/// The SQL condition for the restored entries that record the CID they were imported with.
const HAS_ORIGIN: &str =
    "kind IS NOT NULL AND origin IS NOT NULL AND path NOT IN (SELECT path FROM abandoned)";

/// Returns the next batch of the steps that `condition` selects, and advances the cursor
/// `last_step_id` past it. An empty batch means that no steps remain.
fn next_batch(db: &Connection, condition: &str, last_step_id: &mut i64) -> Result<Vec<Step>> {
    let mut batch = Vec::new();
    let mut data_bytes = 0;
    let mut text_bytes = 0;
    let query = format!("id > {last_step_id} AND {condition} ORDER BY id LIMIT {BATCH_STEPS}");
    Step::each(db, &query, &mut |step| {
        if data_bytes < BATCH_DATA_BYTES && text_bytes < BATCH_TEXT_BYTES {
            data_bytes += step.node.size();
            text_bytes += step.path.len() + step.node.target.len() + step.node.policy.len();
            *last_step_id = step.id;
            batch.push(step);
        }
        Ok(())
    })?;

    Ok(batch)
}

impl Writer<'_, '_> {
    /// Announces the contents of those steps that `condition` and `is_loaded` select, so that the
    /// source keeps the blocks that it reads before they are needed.
    fn announce_contents(&self, condition: &str, is_loaded: fn(&Step) -> bool) -> Result<()> {
        let Some(parts) = self.job.source.data().parts() else { return Ok(()) };
        Step::each(self.db, condition, &mut |step| match &step.node.content {
            Some(content) if is_loaded(&step) => parts.expect(content),
            _ => Ok(()),
        })
    }

    /// Sends one batch to the volume, and returns each graft's failure, if any, in order.
    fn send(
        &mut self,
        grafter: &dyn Grafter,
        grafts: Vec<Graft>,
    ) -> Result<Vec<Option<GraftFailure>>> {
        let top = self.destination.directory(b"")?.canonical_path()?;
        let data = self.job.source.data();
        let mut load = |id: &Cid| {
            // The volume does not say which content it is loading, and a backup does not need that.
            let block = data.block(id, id)?;
            self.total_bytes = self.total_bytes.map(|total| total + block.len() as u64);
            self.count_written(block.len())?;
            Ok(block)
        };
        grafter.graft(&top, grafts, &mut load)
    }

    /// Restores the files that the plan has chosen for grafting, with or without `priority`.
    pub(super) fn graft_files(&mut self, priority: bool) -> Result<()> {
        let Some(grafter) = self.job.grafter else { return Ok(()) };
        let condition = format!("kind = {} AND priority = {priority}", StepKind::Graft as u8);
        self.announce_contents(&condition, |_| true)?;

        let mut last_step_id = 0;
        loop {
            let batch = next_batch(self.db, &condition, &mut last_step_id)?;
            if batch.is_empty() {
                return Ok(());
            }
            let grafts = batch.iter().map(|step| self.file_graft(step)).collect();
            let failures = self.send(grafter, grafts)?;
            for (step, failure) in batch.into_iter().zip(failures) {
                self.finish_grafted_file(step, failure)?;
            }
        }
    }

    /// Gives the restored inodes the CIDs that they were imported with.
    pub(super) fn set_origins(&mut self) -> Result<()> {
        let Some(grafter) = self.job.grafter else { return Ok(()) };
        self.announce_contents(HAS_ORIGIN, |step| step.node.is_directory())?;

        let mut last_step_id = 0;
        loop {
            let batch = next_batch(self.db, HAS_ORIGIN, &mut last_step_id)?;
            if batch.is_empty() {
                return Ok(());
            }

            let grafts: Vec<Graft> = batch.into_iter().filter_map(origin_graft).collect();
            let paths: Vec<Vec<u8>> = grafts.iter().map(|graft| graft.path.clone()).collect();
            let failures = match grafter.obstacle() {
                Some(obstacle) => vec![Some(GraftFailure::Refused(obstacle.into())); paths.len()],
                None => self.send(grafter, grafts)?,
            };
            for (path, failure) in paths.iter().zip(failures) {
                if let Some(reason) = failure {
                    self.report.warnings.add(path, format_args!("it gets a new CID: {reason}"));
                }
            }
        }
    }

    /// Returns the graft that creates the temporary file of a step, and removes that of an earlier
    /// run.
    fn file_graft(&self, step: &Step) -> Graft {
        let node = &step.node;
        let final_path = self.destination.resolve(&step.path);
        if let Err(error) =
            final_path.and_then(|final_path| remove_if_present(&temporary_path(&final_path, node)))
        {
            // The graft then fails, and is reported.
            tracing::debug!(%error, "cannot remove a temporary file");
        }

        let path = temporary_path(OsStr::from_bytes(&step.path).as_ref(), node);
        let root = node.data().map(|content| cid::text(&content.root)).unwrap_or_default();
        let change = GraftChange::File { root, policy: node.policy.clone() };
        Graft { path: path.into_os_string().into_vec(), change }
    }

    /// Gives a grafted file its attributes and its name. If that or the graft has failed, reports
    /// the failure and abandons the file.
    fn finish_grafted_file(&mut self, step: Step, failure: Option<GraftFailure>) -> Result<()> {
        // The temporary file exists, like one that an earlier run has left.
        let step = Step { resumed: true, ..step };
        match failure {
            Some(GraftFailure::Damaged(reason)) => self.report.damaged.add(&step.path, reason),
            Some(GraftFailure::Refused(reason)) => self.report.failed.add(&step.path, reason),
            None => {
                let opened = self.open_file(&step)?.map_err(Into::into);
                let completed = opened.and_then(|file| self.complete(&step, file));
                return self.settle(&step, completed);
            }
        }

        self.abandon(&step)
    }
}

/// Returns the graft that records the origin of a step's node, or `None` if it has no origin.
fn origin_graft(Step { path, node, .. }: Step) -> Option<Graft> {
    let block_file = node.content.as_ref().filter(|_| node.is_directory());
    let blocks = block_file.map(|content| cid::text(&content.root));
    Some(Graft { path, change: GraftChange::Origin { origin: node.origin?, blocks } })
}
