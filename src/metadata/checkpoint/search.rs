//! Reads the few rows of a checkpoint that have certain names or inode numbers.
//!
//! Only the column with those keys is decoded whole, which is many times faster than reading a table.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;

use arrow_array::cast::AsArray;
use arrow_array::types::UInt64Type;
use arrow_array::{ArrayRef, BooleanArray, RecordBatch};
use arrow_schema::ArrowError;
use parquet::arrow::ProjectionMask;
use parquet::arrow::arrow_reader::{ArrowPredicateFn, ParquetRecordBatchReaderBuilder, RowFilter};
use parquet::file::metadata::RowGroupMetaData;
use parquet::file::statistics::Statistics;

use super::change::Change;
use super::read::{columns_of, damaged, row_of};
use super::tables::{Operation, Table, decode_change};
use crate::error::Result;

/// The values that the wanted rows have in one column.
#[derive(Clone)]
pub enum RowKeys {
    Names(Vec<Vec<u8>>),
    Inodes(BTreeSet<u64>),
}

impl RowKeys {
    fn column(&self) -> &'static str {
        match self {
            Self::Names(_) => "name",
            Self::Inodes(_) => "ino",
        }
    }

    /// Returns whether a row group may have wanted rows, by the statistics of its column `key_path`.
    fn may_be_in(&self, group: &RowGroupMetaData, key_path: &str) -> bool {
        let column =
            group.columns().iter().find(|column| column.column_path().string() == key_path);
        match (self, column.and_then(|column| column.statistics())) {
            (Self::Inodes(inodes), Some(Statistics::Int64(range))) => {
                let Some((min, max)) = range.min_opt().zip(range.max_opt()) else { return true };
                inodes
                    .range(min.cast_unsigned()..)
                    .next()
                    .is_some_and(|ino| *ino <= max.cast_unsigned())
            }
            _ => true,
        }
    }

    /// Marks the wanted values of `column`. Returns `None` if it has another type.
    fn mark(&self, column: &ArrayRef) -> Option<BooleanArray> {
        Some(match self {
            Self::Names(names) => {
                BooleanArray::from_unary(column.as_binary_opt::<i32>()?, |name| {
                    names.iter().any(|wanted| wanted == name)
                })
            }
            Self::Inodes(inodes) => {
                BooleanArray::from_unary(column.as_primitive_opt::<UInt64Type>()?, |ino| {
                    inodes.contains(&ino)
                })
            }
        })
    }
}

/// Returns a column of `table`, which in a delta is a field of the struct with the table's name.
fn column_in<'b>(batch: &'b RecordBatch, table: Table, name: &str) -> Option<&'b ArrayRef> {
    match batch.column_by_name(table.name()) {
        Some(fields) => fields.as_struct_opt()?.column_by_name(name),
        None => batch.column_by_name(name),
    }
}

/// Returns the rows of `table` with one of `keys`, from the base or the delta at `checkpoint`.
///
/// # Errors
/// Fails with `Io` or `Checkpoint`.
pub fn find_rows(checkpoint: &Path, table: Table, keys: &RowKeys) -> Result<Vec<Change>> {
    debug_assert!(table != Table::Contents, "its rows are not whole without their copies");
    let is_base = checkpoint.is_dir();
    let (path, key_path) = if is_base {
        (checkpoint.join(format!("{}.parquet", table.name())), keys.column().to_owned())
    } else {
        (checkpoint.to_owned(), format!("{}.{}", table.name(), keys.column()))
    };

    let builder = ParquetRecordBatchReaderBuilder::try_new(File::open(&path)?);
    let builder = builder.map_err(|error| damaged(&path, error))?;
    let groups = builder.metadata().row_groups().iter().enumerate();
    let groups =
        groups.filter(|(_, group)| keys.may_be_in(group, &key_path)).map(|(number, _)| number);
    let groups = groups.collect();
    let builder = builder.with_row_groups(groups);

    let schema = builder.parquet_schema();
    let columns = if is_base {
        ProjectionMask::all()
    } else {
        ProjectionMask::columns(schema, ["op", table.name()])
    };
    let keys = keys.clone();
    let is_wanted =
        ArrowPredicateFn::new(ProjectionMask::columns(schema, [key_path.as_str()]), move |batch| {
            let marks =
                column_in(&batch, table, keys.column()).and_then(|column| keys.mark(column));
            marks.ok_or_else(|| ArrowError::SchemaError("a column is missing".into()))
        });
    let batches = builder
        .with_projection(columns)
        .with_row_filter(RowFilter::new(vec![Box::new(is_wanted)]))
        .build();

    let mut changes = Vec::new();
    for batch in batches.map_err(|error| damaged(&path, error))? {
        let batch = batch.map_err(|error| damaged(&path, error))?;
        let operations =
            batch.column_by_name("op").and_then(|column| column.as_string_opt::<i32>());
        let columns = columns_of(table, |name| column_in(&batch, table, name));
        for index in 0..batch.num_rows() {
            let row = row_of(table, &columns, index)
                .ok_or_else(|| damaged(&path, "a column is missing"))?;
            let operation =
                operations.map_or(Operation::Put, |names| Operation::from_name(names.value(index)));
            changes.push(decode_change(table, operation, row)?);
        }
    }
    Ok(changes)
}
