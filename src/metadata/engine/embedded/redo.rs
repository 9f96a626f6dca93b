//! Applies the log of a damaged engine to a tree that was loaded from a checkpoint.
//!
//! A checkpoint is a copy of the metadata outside the engine, taken from one engine snapshot. The
//! write-ahead log can restore the changes that were made after it.
//!
//! Damage leaves gaps in the log, and a *run* is a sequence of commits without a gap. Commits hold
//! whole rows, so repeating one that the checkpoint already has is harmless. Repeating a run
//! therefore gives a state that the tree once had, provided that the run begins before the
//! checkpoint's snapshot and ends after it.
//!
//! The log shows both. Before its snapshot, a checkpoint writes its number to [`keys::CHECKPOINT`].
//! After it, the checkpoint clears the dirty marks, which list the rows that it had to include.
//! That writes [`keys::MARKS_TAKEN`].

use std::collections::HashSet;
use std::path::Path;

use cairnfs_base::types::Ino;

use super::lsm_tree::{LOG_KEY, is_block_index_key};
use super::wal::salvage::for_each_intact_commit;
use crate::engine::row_buffer::rows_in;
use crate::engine::traits::Engine;
use crate::error::Result;
use crate::keys;
use crate::records::decode;

/// The extent to which [`redo_log`] has restored the changes after a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Redone {
    /// No change was restored, because no unbroken run of commits spans the checkpoint.
    Nothing,
    /// The changes before a damaged commit were restored, and later ones are lost.
    UpToDamage,
    /// Every commit from the checkpoint to the end of the log was repeated.
    All,
}

/// The position of an unbroken run of commits relative to a checkpoint.
#[derive(Default)]
struct Run {
    /// The number of gaps in the log before this run.
    number: usize,
    /// Whether the run contains the start of the checkpoint or of an earlier one.
    begins_before: bool,
    /// Whether the run contains the start of the checkpoint or of a later one.
    reaches_checkpoint: bool,
}

/// A run that begins before a checkpoint's snapshot and ends after it.
struct SpanningRun {
    number: usize,
    /// Whether the run reaches the end of the log.
    is_last: bool,
}

/// Returns the last run that spans the snapshot of `checkpoint`, if there is one.
fn find_spanning_run(dir: &Path, checkpoint: u64) -> Result<Option<SpanningRun>> {
    let mut run = Run::default();
    let mut spanning = None;
    for_each_intact_commit(dir, &mut |number, rows| {
        if number != run.number {
            run = Run { number, ..Run::default() };
        }

        if let Some((key, Some(value))) = rows_in(rows).find(|(key, _)| *key == keys::CHECKPOINT) {
            let started: u64 = decode(key, value)?;
            run.begins_before |= started <= checkpoint;
            run.reaches_checkpoint |= started >= checkpoint;
        }
        let clears_marks = rows_in(rows).any(|(key, _)| key == keys::MARKS_TAKEN);
        if clears_marks && run.begins_before && run.reaches_checkpoint {
            spanning = Some(number);
        }
        Ok(())
    })?;
    Ok(spanning.map(|number| SpanningRun { number, is_last: number == run.number }))
}

/// Returns whether a logged change to `key` is repeated. The log position belongs to the damaged
/// engine, and the block index is rebuilt from the store. The rows that describe staged bytes
/// (writes that are not in blocks yet) make sense only together with older such rows, which no
/// checkpoint has.
fn should_redo(key: &[u8]) -> bool {
    key != LOG_KEY && key.first() != Some(&keys::STAGED) && !is_block_index_key(key)
}

/// Returns the file whose staged bytes the row `key` describes, if it is the first of those rows.
fn staged_header_of(key: &[u8]) -> Option<Ino> {
    keys::number_in(key).filter(|ino| key == keys::number(keys::STAGED, *ino)).map(Ino)
}

/// Repeats the commits of the log in `dir` on `engine`, which holds `checkpoint` and is not in use.
/// Adds to `unstaged` the files whose staged bytes those commits have committed or discarded.
pub fn redo_log(
    dir: &Path,
    checkpoint: u64,
    engine: &dyn Engine,
    unstaged: &mut HashSet<Ino>,
) -> Result<Redone> {
    let Some(spanning) = find_spanning_run(dir, checkpoint)? else { return Ok(Redone::Nothing) };

    for_each_intact_commit(dir, &mut |number, rows| {
        if number != spanning.number {
            return Ok(());
        }

        for (key, value) in rows_in(rows) {
            let Some(ino) = staged_header_of(key) else { continue };
            if value.is_some() {
                unstaged.remove(&ino);
            } else {
                unstaged.insert(ino);
            }
        }

        engine.admit()?;
        let mut transaction = engine.begin()?;
        for (key, value) in rows_in(rows).filter(|(key, _)| should_redo(key)) {
            match value {
                Some(value) => transaction.put(key, value),
                None => transaction.delete(key),
            }
        }
        transaction.commit()?.require()
    })?;
    Ok(if spanning.is_last { Redone::All } else { Redone::UpToDamage })
}
