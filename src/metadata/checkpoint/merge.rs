//! Merges several deltas of a checkpoint into one.
//!
//! Each checkpoint adds a delta. To keep their list short without writing a new base, the
//! checkpointer copies the rows of recent small deltas into the next one, which replaces them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::apply::key_of;
use super::change::Change;
use super::read::visit_delta;
use super::tables::Table;
use super::write::DeltaWriter;
use crate::error::Result;

/// The latest rows of consecutive deltas, including deletions, and all their events.
///
/// Only keys are held in memory. The rows are read again when they are written.
#[derive(Default)]
pub struct MergedDeltas {
    paths: Vec<PathBuf>,
    /// How often each key occurs in the deltas. Its last row is the latest.
    occurrences: BTreeMap<Box<[u8]>, u32>,
}

impl MergedDeltas {
    /// Adds a delta that is newer than those added before.
    pub fn add(&mut self, path: &Path) -> Result<()> {
        self.paths.push(path.to_owned());
        visit_delta(path, &Table::ALL, &mut |change| {
            if let Some(key) = key_of(&change) {
                *self.occurrences.entry(key.into()).or_default() += 1;
            }
            Ok(())
        })
    }

    /// Writes the merged delta, and returns the result of `newer`.
    ///
    /// `newer` passes the changes of the new checkpoint to the callback that it is given. Each key
    /// is written once, with its latest row. Events have no key; all are kept, oldest first.
    pub fn write_with<T>(
        mut self,
        writer: &mut DeltaWriter,
        newer: impl FnOnce(&mut dyn FnMut(Change) -> Result<()>) -> Result<T>,
    ) -> Result<T> {
        // The old events must precede those that `newer` supplies.
        for path in &self.paths {
            visit_delta(path, &[Table::Events], &mut |event| writer.push(&event))?;
        }

        // A new row supersedes every old row with its key.
        let result = newer(&mut |change| {
            if !self.occurrences.is_empty()
                && let Some(key) = key_of(&change)
            {
                self.occurrences.remove(&*key);
            }
            writer.push(&change)
        })?;

        self.write_latest_old_rows(writer)?;
        Ok(result)
    }

    /// Writes the last row of each key that is still in `occurrences`.
    fn write_latest_old_rows(&mut self, writer: &mut DeltaWriter) -> Result<()> {
        for path in &self.paths {
            visit_delta(path, &Table::ALL, &mut |change| {
                let remaining = key_of(&change).and_then(|key| self.occurrences.get_mut(&*key));
                let Some(remaining) = remaining else { return Ok(()) };
                *remaining -= 1;
                if *remaining == 0 { writer.push(&change) } else { Ok(()) }
            })?;
        }
        Ok(())
    }
}
