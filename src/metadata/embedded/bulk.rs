//! A transaction of any size: sorted on the disk, and written as tables, past journal and
//! memtable (decision 0027).

use std::io;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

use fjall::PersistMode;

use super::sort::Sorter;
use super::{View, is_of_blocks, storage};
use crate::metadata::run::Row;
use crate::metadata::{Commit, MetadataError, Reader, Transaction};

/// A row of each that is never removed. Fjall replays what is newer than the newest row of its
/// tables: after a table of removals only, what they removed could come back.
const TABLE_KEY: &[u8] = b"Ftable";

pub(super) struct Bulk<'e> {
    view: View<'e>,
    /// The first failure is kept for the commit.
    rows: io::Result<Sorter>,
}

impl<'e> Bulk<'e> {
    pub fn new(view: View<'e>) -> Self {
        Self { rows: Sorter::new(&view.engine.dir), view }
    }

    fn push(&mut self, row: Row<'_>) {
        if is_of_blocks(row.0) {
            self.rows = Err(io::Error::other("the block index is not written in bulk"));
        } else if let Ok(Err(error)) = self.rows.as_mut().map(|rows| rows.push(row)) {
            self.rows = Err(error);
        }
    }

    fn write(self) -> fjall::Result<()> {
        let engine = self.view.engine;
        drop(self.view);
        let mut tables = engine.rows.start_ingestion()?;
        self.rows?.merge(|(key, value)| match value {
            Some(value) => tables.write(key, value),
            None => tables.write_tombstone(key),
        })?;
        engine.loaded.store(true, Ordering::Relaxed);
        engine.conflicts.overrule(|| {
            // Tables are durable at once, and no commit may be before those that preceded it.
            engine.database.persist(PersistMode::SyncData)?;
            tables.finish()
        })
    }
}

impl Reader for Bulk<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, MetadataError> {
        self.view.get(key)
    }

    fn scan(
        &self,
        start: &[u8],
        end: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), MetadataError> {
        self.view.scan(start, end, visit)
    }
}

impl Transaction for Bulk<'_> {
    fn put(&mut self, key: &[u8], value: &[u8]) {
        self.push((key, Some(value)));
    }

    fn delete(&mut self, key: &[u8]) {
        self.push((key, None));
    }

    fn commit(mut self: Box<Self>) -> Result<Commit, MetadataError> {
        self.view.engine.space.admit(false)?;
        self.put(TABLE_KEY, b"");
        self.write().map(|()| Commit::Done).map_err(|error| storage(&error))
    }
}
