//! Reads the Parquet files of a base and its deltas.
//!
//! A base has one file per table. A delta is one file, with a struct column per table. Each file
//! can be read alone. [`load_checkpoint`] combines them into the state that a manifest describes,
//! in which a row of a later delta replaces or deletes the earlier row with its key.

use std::collections::HashMap;
use std::fs::File;
use std::path::{Path, PathBuf};

use arrow_array::cast::AsArray;
use arrow_array::types::{Int64Type, UInt32Type, UInt64Type};
use arrow_array::{Array, ArrayRef};
use cairnfs_base::types::{Cid, Ino, Name};
use parquet::arrow::ProjectionMask;
use parquet::arrow::arrow_reader::{ParquetRecordBatchReader, ParquetRecordBatchReaderBuilder};

use super::change::Change;
use super::tables::{
    CONTINUES_KEY, Cell, Kind, Operation, Row, Table, decode_change, decode_replica,
};
use crate::error::{MetadataError, Result};
use crate::events::record::EventRecord;
use crate::records::ContentRecord;

/// A stream of checkpoint rows.
pub type Rows = Box<dyn Iterator<Item = Result<Change>>>;

/// Rows decoded per batch.
const BATCH_ROWS: usize = 1024;

pub(super) fn damaged(path: &Path, reason: impl std::fmt::Display) -> MetadataError {
    MetadataError::Checkpoint(format!(
        "{} is damaged: {reason}; try an earlier checkpoint or another backend",
        path.display()
    ))
}

/// Opens a Parquet file, projecting the columns whose names match `wanted`.
fn open(
    path: &Path,
    wanted: &dyn Fn(&str) -> bool,
    batch_rows: usize,
) -> Result<ParquetRecordBatchReader> {
    let file = File::open(path)?;
    let builder = ParquetRecordBatchReaderBuilder::try_new(file).map_err(|e| damaged(path, e))?;
    let fields = builder.schema().fields().iter().enumerate();
    let columns = fields.filter(|(_, field)| wanted(field.name())).map(|(number, _)| number);
    let mask = ProjectionMask::roots(builder.parquet_schema(), columns);
    builder.with_projection(mask).with_batch_size(batch_rows).build().map_err(|e| damaged(path, e))
}

/// Returns the value at `row` of a column, or `None` if the column's type is not `kind`.
fn cell_at(array: &ArrayRef, kind: Kind, row: usize) -> Option<Cell<'_>> {
    if array.is_null(row) {
        return Some(Cell::Null);
    }

    Some(match kind {
        Kind::U64 => Cell::U64(array.as_primitive_opt::<UInt64Type>()?.value(row)),
        Kind::U32 => Cell::U32(array.as_primitive_opt::<UInt32Type>()?.value(row)),
        Kind::I64 => Cell::I64(array.as_primitive_opt::<Int64Type>()?.value(row)),
        Kind::Text => Cell::Text(array.as_string_opt::<i32>()?.value(row).into()),
        Kind::Bytes => Cell::Bytes(array.as_binary_opt::<i32>()?.value(row).into()),
        Kind::Bool => Cell::Bool(array.as_boolean_opt()?.value(row)),
    })
}

/// Looks up a table's columns in a batch by name, so that unknown columns are ignored.
pub(super) fn columns_of<'b>(
    table: Table,
    column: impl Fn(&str) -> Option<&'b ArrayRef>,
) -> Vec<Option<ArrayRef>> {
    table.columns().iter().map(|schema| column(schema.name).cloned()).collect()
}

/// Returns the cells of one row, or `None` if a required column is missing or has the wrong type.
pub(super) fn row_of(table: Table, columns: &[Option<ArrayRef>], row: usize) -> Option<Row<'_>> {
    let mut cells = Vec::with_capacity(columns.len());
    for (column, array) in table.columns().iter().zip(columns) {
        cells.push(match array {
            Some(array) => cell_at(array, column.kind, row)?,
            None if table.is_absent_from_older_files(column.name) => Cell::Null,
            None => return None,
        });
    }
    Some(cells)
}

/// Streams the decoded rows of one table file.
fn table_rows<T, F: Fn(Row<'_>) -> Result<T>>(
    path: &Path,
    table: Table,
    batch_rows: usize,
    decode: F,
) -> Result<impl Iterator<Item = Result<T>> + use<T, F>> {
    let path = path.to_owned();
    let rows = open(&path, &|_| true, batch_rows)?.flat_map(move |batch| {
        let batch = match batch {
            Ok(batch) => batch,
            Err(error) => return vec![Err(damaged(&path, error))],
        };
        let columns = columns_of(table, |name| batch.column_by_name(name));
        (0..batch.num_rows())
            .map(|row| {
                let row = row_of(table, &columns, row);
                decode(row.ok_or_else(|| damaged(&path, "a column is missing"))?)
            })
            .collect()
    });
    Ok(rows)
}

/// Reads the file of one table, decoding `batch_rows` rows at a time.
pub fn read_table_in_batches(path: &Path, table: Table, batch_rows: usize) -> Result<Rows> {
    Ok(Box::new(table_rows(path, table, batch_rows, move |row| {
        decode_change(table, Operation::Put, row)
    })?))
}

/// Reads one table of a base. `copies` cannot be read alone; it is joined into `contents`.
///
/// # Errors
/// Fails with `Io` or `Checkpoint`.
pub fn read_table(dir: &Path, table: Table) -> Result<Rows> {
    let path = dir.join(format!("{}.parquet", table.name()));
    let mut rows =
        table_rows(&path, table, BATCH_ROWS, move |row| decode_change(table, Operation::Put, row))?;
    if table != Table::Contents {
        return Ok(Box::new(rows));
    }

    // Both files are sorted by CID, so a merge join holds only one record in memory.
    let path = dir.join("copies.parquet");
    let mut copies = table_rows(&path, Table::Copies, BATCH_ROWS, decode_replica)?.peekable();
    Ok(Box::new(std::iter::from_fn(move || {
        let Some(row) = rows.next() else {
            // A leftover replica row means that the two files do not match.
            let leftover = copies.next()?;
            return Some(
                leftover.and_then(|_| Err(damaged(&path, "a copy row has no content row"))),
            );
        };

        let joined = row.and_then(|change| {
            let Change::Content(root, Some(mut record)) = change else { return Ok(change) };
            // A row that failed to decode is taken too, so that its error is returned.
            while let Some(row) = copies.next_if(|row| match row {
                Ok((cid, _)) => *cid == root,
                Err(_) => true,
            }) {
                let (_, copy) = row?;
                record.copies.push(copy);
            }
            Ok(Change::Content(root, Some(record)))
        });
        Some(joined)
    })))
}

/// Reads all rows of a delta, in file order.
///
/// # Errors
/// Fails with `Io` or `Checkpoint`.
pub fn read_delta(path: &Path) -> Result<Vec<Change>> {
    read_delta_of(path, &Table::ALL)
}

/// Returns the sequence number of the earlier checkpoint that the delta at `path` continues.
///
/// The delta that is written together with a new base may have every change since the previous
/// checkpoint. A reader that has that checkpoint can apply the delta, and need not fetch the base.
/// Returns `None` for any other delta.
pub fn continued_checkpoint(path: &Path) -> Result<Option<u64>> {
    let builder = ParquetRecordBatchReaderBuilder::try_new(File::open(path)?)
        .map_err(|e| damaged(path, e))?;
    let Some(pairs) = builder.metadata().file_metadata().key_value_metadata() else {
        return Ok(None);
    };

    let pair = pairs.iter().find(|pair| pair.key == CONTINUES_KEY);
    Ok(pair.and_then(|pair| pair.value.as_ref()?.parse().ok()))
}

/// Reads a delta's rows of `tables`, in file order.
pub fn read_delta_of(path: &Path, tables: &[Table]) -> Result<Vec<Change>> {
    let mut changes = Vec::new();
    visit_delta(path, tables, &mut |change| {
        changes.push(change);
        Ok(())
    })?;
    Ok(changes)
}

/// Visits a delta's rows of `tables` in file order, with one batch in memory.
pub(super) fn visit_delta(
    path: &Path,
    tables: &[Table],
    visit: &mut dyn FnMut(Change) -> Result<()>,
) -> Result<()> {
    // Replicas are part of their content record, so they are read if the contents are.
    let wants = |table| match table {
        Table::Copies => tables.contains(&Table::Contents),
        other => tables.contains(&other),
    };
    // The columns `table` and `op` are not named after a table, and are always read.
    let wants_column = |column: &str| Table::from_name(column).is_none_or(wants);

    // A row is held back until the next begins, because a content's copies follow it.
    let mut pending = None;
    for batch in open(path, &wants_column, BATCH_ROWS)? {
        let batch = batch.map_err(|e| damaged(path, e))?;
        let text_column = |name: &str| {
            let column =
                batch.column_by_name(name).and_then(|column| column.as_string_opt::<i32>());
            column.ok_or_else(|| damaged(path, "column `table` or `op` is missing"))
        };
        let table_names = text_column("table")?;
        let ops = text_column("op")?;

        let columns_by_table = Table::ALL.map(|table| {
            let part = batch.column_by_name(table.name())?.as_struct_opt()?;
            Some(columns_of(table, |name| part.column_by_name(name)))
        });
        for index in 0..batch.num_rows() {
            let table = Table::from_name(table_names.value(index))
                .ok_or_else(|| damaged(path, "unknown table"))?;
            if !wants(table) {
                continue;
            }

            let columns = columns_by_table[table as usize].as_ref();
            let columns = columns.ok_or_else(|| damaged(path, "a table's column is missing"))?;
            let row = row_of(table, columns, index)
                .ok_or_else(|| damaged(path, "a column is missing"))?;
            if table == Table::Copies {
                let (root, copy) = decode_replica(row)?;
                match &mut pending {
                    Some(Change::Content(cid, Some(record))) if *cid == root => {
                        record.copies.push(copy);
                    }
                    _ => return Err(damaged(path, "a copy row has no content row")),
                }
                continue;
            }

            let change = decode_change(table, Operation::from_name(ops.value(index)), row)?;
            if let Some(complete) = pending.replace(change) {
                visit(complete)?;
            }
        }
    }

    if let Some(complete) = pending {
        visit(complete)?;
    }
    Ok(())
}

/// Streams the events of a base and its deltas, in order.
///
/// # Errors
/// Fails with `Io` or `Checkpoint`.
pub fn load_events(
    base: &Path,
    deltas: Vec<PathBuf>,
) -> Result<impl Iterator<Item = Result<(u64, EventRecord)>> + use<>> {
    let event_of = |change| match change {
        Ok(Change::Event(number, event)) => Some(Ok((number, event))),
        Ok(_) => None,
        Err(error) => Some(Err(error)),
    };
    let delta_events =
        deltas.into_iter().flat_map(|path| match read_delta_of(&path, &[Table::Events]) {
            Ok(changes) => changes.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error)],
        });
    Ok(read_table(base, Table::Events)?.chain(delta_events).filter_map(event_of))
}

/// Row key. A row in a later file replaces an earlier row with the same key.
#[derive(PartialEq, Eq, Hash)]
enum Key {
    Inode(Ino),
    Dentry(Ino, Name),
    Xattr(Ino, Vec<u8>),
    Content(Cid),
}

fn key_of(change: &Change) -> Option<Key> {
    Some(match change {
        Change::Inode(ino, _) => Key::Inode(*ino),
        Change::Dentry(parent, name, _) => Key::Dentry(*parent, name.clone()),
        Change::Xattr(ino, name, _) => Key::Xattr(*ino, name.clone()),
        Change::Content(root, _) => Key::Content(*root),
        Change::Event(..) => return None,
    })
}

/// Merges a base and its deltas into one stream that yields each key once. The base is streamed;
/// the deltas are held in memory, and the checkpointer bounds their size.
///
/// # Errors
/// Fails with `Io` or `Checkpoint`.
pub fn load_checkpoint(base: &Path, deltas: &[PathBuf]) -> Result<Rows> {
    load_tables(base, deltas, &[Table::Inodes, Table::Dentries, Table::Xattrs, Table::Contents])
}

/// Like [`load_checkpoint`], but only for `tables`. `copies` is joined into `contents`.
///
/// # Errors
/// Fails with `Io` or `Checkpoint`.
pub fn load_tables(base: &Path, deltas: &[PathBuf], tables: &[Table]) -> Result<Rows> {
    let mut newer = HashMap::new();
    for path in deltas {
        let changes = read_delta_of(path, tables)?.into_iter();
        newer.extend(changes.filter_map(|change| Some((key_of(&change)?, change))));
    }

    let tables = tables.iter().map(|table| read_table(base, *table));
    let tables = tables.collect::<Result<Vec<_>, _>>()?;

    Ok(Box::new(MergedRows { base: tables.into_iter().flatten(), newer, added: None }))
}

/// The rows of a base with its deltas applied. A delta row replaces the base row with its key in
/// place, and the other delta rows follow at the end.
struct MergedRows<B> {
    base: B,
    /// The delta rows that have not replaced a base row so far.
    newer: HashMap<Key, Change>,
    /// The rows that only the deltas have. Set once the base is exhausted.
    added: Option<std::vec::IntoIter<Change>>,
}

impl<B> MergedRows<B> {
    /// Takes the remaining delta rows. Inodes come first, because directory entries refer to them.
    fn take_added(&mut self) -> Vec<Change> {
        let remaining = self.newer.drain().map(|(_, change)| change);
        let mut added: Vec<Change> = remaining.filter(|change| !is_deletion(change)).collect();
        added.sort_by_key(|change| !matches!(change, Change::Inode(..)));
        added
    }
}

impl<B: Iterator<Item = Result<Change>>> Iterator for MergedRows<B> {
    type Item = Result<Change>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(added) = &mut self.added {
                return added.next().map(Ok);
            }

            match self.base.next() {
                Some(Ok(change)) if self.newer.is_empty() => return Some(Ok(change)),
                Some(Ok(change)) => {
                    let replacement = key_of(&change).and_then(|key| self.newer.remove(&key));
                    let latest = replacement.unwrap_or(change);
                    if !is_deletion(&latest) {
                        return Some(Ok(latest));
                    }
                }
                Some(Err(error)) => return Some(Err(error)),
                None => self.added = Some(self.take_added().into_iter()),
            }
        }
    }
}

fn is_deletion(change: &Change) -> bool {
    matches!(
        change,
        Change::Inode(_, None)
            | Change::Dentry(_, _, None)
            | Change::Xattr(_, _, None)
            | Change::Content(_, None::<ContentRecord>)
    )
}
