//! Carries the rows of earlier deltas into the one that replaces them.

use std::collections::BTreeMap;
use std::path::Path;

use super::apply::key_of;
use super::change::Change;
use super::read::read_delta;
use super::write::DeltaWriter;
use crate::metadata::error::Result;

/// The latest rows of consecutive deltas, including deletions, and all their events.
#[derive(Default)]
pub(crate) struct MergedDeltas {
    events: Vec<Change>,
    rows: BTreeMap<Vec<u8>, Change>,
}

impl MergedDeltas {
    /// Adds a delta that is newer than those added before.
    pub fn add(&mut self, path: &Path) -> Result<()> {
        for change in read_delta(path)? {
            match key_of(&change) {
                Some(key) => drop(self.rows.insert(key, change)),
                None => self.events.push(change),
            }
        }
        Ok(())
    }

    /// Writes these rows, and the newer ones that `newer` visits, each once and events in order.
    pub fn write_with<T>(
        mut self,
        writer: &mut DeltaWriter,
        newer: impl FnOnce(&mut dyn FnMut(Change) -> Result<()>) -> Result<T>,
    ) -> Result<T> {
        self.events.iter().try_for_each(|event| writer.push(event))?;
        let result = newer(&mut |change| {
            if !self.rows.is_empty()
                && let Some(key) = key_of(&change)
            {
                self.rows.remove(&key);
            }
            writer.push(&change)
        })?;
        self.rows.values().try_for_each(|row| writer.push(row))?;
        Ok(result)
    }
}
