//! Bulk transactions of unlimited size. Rows are sorted on disk and ingested as tables, bypassing
//! the write-ahead log and the memtable. See `src/docs/design/recovery.md`.

use std::io;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

use super::EmbeddedEngine;
use super::errors::storage_error;
use super::external_sort::ExternalSorter;
use super::free_space::CommitKind;
use super::lsm_tree::{View, is_block_index_key};
use crate::engine::row_buffer::Row;
use crate::engine::traits::{Commit, Reader, Transaction};
use crate::error::Result;

/// A transaction that collects its writes in an external sort. It reads from its starting snapshot,
/// and does not see its own writes.
pub(super) struct BulkTransaction<'e> {
    engine: &'e EmbeddedEngine,
    view: View<'e>,
    /// Holds the first error, if any, until the commit reports it.
    rows: io::Result<ExternalSorter>,
}

impl<'e> BulkTransaction<'e> {
    pub fn new(engine: &'e EmbeddedEngine) -> Self {
        Self { engine, view: engine.view(), rows: ExternalSorter::new(&engine.dir) }
    }

    fn push(&mut self, row: Row<'_>) {
        let (key, _) = row;
        if is_block_index_key(key) {
            self.rows = Err(io::Error::other("the block index does not support bulk writes"));
        } else if let Ok(sorter) = &mut self.rows
            && let Err(error) = sorter.push(row)
        {
            self.rows = Err(error);
        }
    }
}

impl Reader for BulkTransaction<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.view.get(key)
    }

    fn scan(
        &self,
        start: &[u8],
        end: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<()> {
        self.view.scan(start, end, visit)
    }
}

impl Transaction for BulkTransaction<'_> {
    fn put(&mut self, key: &[u8], value: &[u8]) {
        self.push((key, Some(value)));
    }

    fn delete(&mut self, key: &[u8]) {
        self.push((key, None));
    }

    fn commit(self: Box<Self>) -> Result<Commit> {
        let Self { engine, view, rows } = *self;
        drop(view);
        engine.space.admit(CommitKind::Adding)?;
        let write_tables = || {
            let mut tables = engine.tree.rows.start_ingestion()?;
            rows?.merge(|(key, value)| match value {
                Some(value) => tables.write(key, value),
                None => tables.write_tombstone(key),
            })?;
            Ok(tables)
        };

        let tables = write_tables().map_err(|error| storage_error(&error))?;
        engine.has_bulk_loaded.store(true, Ordering::Relaxed);
        engine.conflicts.commit_exclusively(|| {
            // Ingested tables are durable immediately. Flush first, so that no earlier commit can
            // be lost or replayed over them.
            engine.tree.flush_all()?;
            tables.finish().map_err(|error| storage_error(&error))?;
            Ok(Commit::Done)
        })
    }
}
