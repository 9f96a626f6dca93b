//! Sends the grafts of a restore to the volume in batches, and completes the files that it creates.
//!
//! Grafts let CIDs survive the restore. The steps of the restore plan are kept in `SQLite`, and
//! selected here by SQL conditions.

use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};

use cairnfs_base::types::Cid;
use rusqlite::Connection;

use super::Writer;
use crate::backup::error::Result;
use crate::backup::reader::Reader;
use crate::backup::reader::blocks::OrderedBlocks;
use crate::backup::restore::graft::{Graft, GraftChange, GraftFailure, Grafter};
use crate::backup::restore::job::{Step, temporary_path};
use crate::destination::remove_if_present;

/// The maximum number of steps in one request to the volume.
const BATCH_STEPS: usize = 256;
/// An interrupted restore repeats its last batch, so a batch ends at this size of files.
const BATCH_DATA_BYTES: u64 = 256 << 20;
/// Keeps a request within the limit of the control socket.
const BATCH_TEXT_BYTES: usize = 64 << 10;

/// The SQL condition for the restored entries that record the CID they were imported with.
const HAS_ORIGIN: &str =
    "kind IS NOT NULL AND instr(entry, '\"origin\"') AND path NOT IN (SELECT path FROM abandoned)";

/// Returns the next batch of the steps that `condition` selects, and advances the cursor
/// `last_step_id` past it. An empty batch means that no steps remain.
fn next_batch(db: &Connection, condition: &str, last_step_id: &mut i64) -> Result<Vec<Step>> {
    let mut batch = Vec::new();
    let mut data_bytes = 0;
    let mut text_bytes = 0;
    let query = format!("id > {last_step_id} AND {condition} ORDER BY id LIMIT {BATCH_STEPS}");
    Step::each(db, &query, &mut |step| {
        if data_bytes < BATCH_DATA_BYTES && text_bytes < BATCH_TEXT_BYTES {
            data_bytes += step.entry.size;
            text_bytes += step.path.len() + step.entry.target.len() + step.entry.policy.len();
            *last_step_id = step.id;
            batch.push(step);
        }
        Ok(())
    })?;

    Ok(batch)
}

/// The part of a restore that goes through a [`Grafter`] instead of the mount.
pub(super) struct Grafting<'g> {
    grafter: &'g dyn Grafter,
    blocks: OrderedBlocks,
}

impl<'g> Grafting<'g> {
    pub fn new(grafter: &'g dyn Grafter, reader: &Reader<'_>) -> Result<Self> {
        Ok(Self { grafter, blocks: OrderedBlocks::new(reader)? })
    }

    /// Registers the data of the steps that `condition` selects with [`OrderedBlocks`], which then
    /// keeps the blocks that it reads before they are needed.
    fn announce_data(&mut self, reader: &mut Reader<'_>, condition: &str) -> Result<()> {
        let mut last_step_id = 0;
        loop {
            let batch = next_batch(&reader.index.db, condition, &mut last_step_id)?;
            if batch.is_empty() {
                return Ok(());
            }
            batch.iter().try_for_each(|step| self.blocks.expect(reader, &step.entry))?;
        }
    }

    /// Sends one batch to the volume, and returns each graft's failure, if any, in order.
    fn send(
        &mut self,
        writer: &mut Writer<'_, '_>,
        reader: &mut Reader<'_>,
        grafts: Vec<Graft>,
    ) -> Result<Vec<Option<GraftFailure>>> {
        let top = writer.destination.directory(b"")?.canonical_path()?;
        let mut load = |id: &Cid| {
            let data = self.blocks.load(reader, id)?;
            writer.done_bytes += data.len() as u64;
            writer.total_bytes += data.len() as u64;
            (writer.progress)("bytes restored", writer.done_bytes, None)?;
            Ok(data)
        };
        self.grafter.graft(&top, grafts, &mut load)
    }

    /// Restores the files that the plan has chosen for grafting, with or without `priority`.
    pub fn create_files(
        &mut self,
        writer: &mut Writer<'_, '_>,
        reader: &mut Reader<'_>,
        priority: bool,
    ) -> Result<()> {
        let condition = format!(
            "kind IS NOT NULL AND EXISTS (SELECT 1 FROM grafts WHERE step = id AND priority = {})",
            u8::from(priority)
        );
        self.announce_data(reader, &condition)?;

        let mut last_step_id = 0;
        loop {
            let batch = next_batch(&reader.index.db, &condition, &mut last_step_id)?;
            if batch.is_empty() {
                return Ok(());
            }
            let grafts = batch.iter().map(|step| file_graft(writer, step)).collect();
            let failures = self.send(writer, reader, grafts)?;
            for (step, failure) in batch.into_iter().zip(failures) {
                finish_file(writer, &reader.index.db, step, failure)?;
            }
        }
    }

    /// Gives the restored inodes the CIDs that they were imported with.
    pub fn set_origins(
        &mut self,
        writer: &mut Writer<'_, '_>,
        reader: &mut Reader<'_>,
    ) -> Result<()> {
        self.announce_data(reader, &format!("{HAS_ORIGIN} AND instr(entry, '\"block_file\"')"))?;

        let mut last_step_id = 0;
        loop {
            let batch = next_batch(&reader.index.db, HAS_ORIGIN, &mut last_step_id)?;
            if batch.is_empty() {
                return Ok(());
            }

            let grafts: Vec<Graft> = batch.into_iter().filter_map(origin_graft).collect();
            let paths: Vec<Vec<u8>> = grafts.iter().map(|graft| graft.path.clone()).collect();
            let failures = match self.grafter.obstacle() {
                Some(obstacle) => vec![Some(GraftFailure::Refused(obstacle.into())); paths.len()],
                None => self.send(writer, reader, grafts)?,
            };
            for (path, failure) in paths.iter().zip(failures) {
                if let Some(reason) = failure {
                    writer.report.warnings.add(path, format_args!("it gets a new CID: {reason}"));
                }
            }
        }
    }
}

/// Returns the graft that creates the temporary file of a step, and removes that of an earlier run.
fn file_graft(writer: &Writer<'_, '_>, step: &Step) -> Graft {
    let entry = &step.entry;
    let final_path = writer.destination.resolve(&step.path);
    if let Err(error) =
        final_path.and_then(|final_path| remove_if_present(&temporary_path(&final_path, entry)))
    {
        // The graft then fails, and is reported.
        tracing::debug!(%error, "cannot remove a temporary file");
    }

    let path = temporary_path(OsStr::from_bytes(&step.path).as_ref(), entry);
    let root = entry.cid.clone().unwrap_or_default();
    let change = GraftChange::File { root, policy: entry.policy.clone() };
    Graft { path: path.into_os_string().into_vec(), change }
}

/// Returns the graft that records the origin of a step's entry, or `None` if it has no origin.
fn origin_graft(Step { path, entry, .. }: Step) -> Option<Graft> {
    let blocks = entry.block_file.map(|(root, _)| root);
    Some(Graft { path, change: GraftChange::Origin { origin: entry.origin?, blocks } })
}

/// Gives a grafted file its attributes and its name. If that or the graft has failed, reports the
/// failure and abandons the file.
fn finish_file(
    writer: &mut Writer<'_, '_>,
    db: &Connection,
    step: Step,
    failure: Option<GraftFailure>,
) -> Result<()> {
    // The temporary file exists, like one that an earlier run has left.
    let step = Step { resumed: true, ..step };
    match failure {
        Some(GraftFailure::Damaged(reason)) => writer.report.damaged.add(&step.path, reason),
        Some(GraftFailure::Refused(reason)) => writer.report.failed.add(&step.path, reason),
        None => {
            let completion =
                writer.open_file(db, &step)?.and_then(|file| writer.complete(&step, file));
            if completion.is_ok() {
                return Ok(());
            }
            writer.record_failure(&step.path, completion)?;
        }
    }

    writer.abandon(db, &step)
}
