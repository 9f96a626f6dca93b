//! Writes the whole result of a query to a file.
//!
//! In `SQLite` each value has a type of its own, but in Parquet each column has one. The rows are
//! therefore written to a temporary file, the *spool*, until the last one has settled the column
//! types. In the spool, each row is a 32-bit length followed by its values in postcard encoding.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::path::Path;

use rusqlite::types::ValueRef;
use serde::{Deserialize, Serialize};

use super::{LoadedQuery, SqlError};
use crate::error::MetadataError;
use crate::tabular::{ColumnType, Field, TableFormat, value_text};

/// The size limit of the spool. A query can produce rows without end, and the spool is on the
/// volume's disk.
const MAX_SPOOLED_BYTES: u64 = 4 << 30;

/// A value in the spool.
#[derive(Serialize, Deserialize)]
enum Spooled<'v> {
    Null,
    Integer(i64),
    Real(f64),
    Text(&'v [u8]),
    Bytes(&'v [u8]),
}

impl<'v> Spooled<'v> {
    fn from_sqlite(value: ValueRef<'v>) -> Self {
        match value {
            ValueRef::Null => Self::Null,
            ValueRef::Integer(number) => Self::Integer(number),
            ValueRef::Real(number) => Self::Real(number),
            ValueRef::Text(bytes) => Self::Text(bytes),
            ValueRef::Blob(bytes) => Self::Bytes(bytes),
        }
    }

    /// Returns the type that a column needs for this value and for its earlier values, whose type
    /// is `so_far`.
    fn widen(&self, so_far: Option<ColumnType>) -> Option<ColumnType> {
        use ColumnType::{Bytes, Integer, Real, Text};
        Some(match (self, so_far) {
            (Self::Null, _) => return so_far,
            (Self::Integer(_), None | Some(Integer)) => Integer,
            (Self::Integer(_) | Self::Real(_), None | Some(Integer | Real)) => Real,
            (Self::Bytes(_), None | Some(Bytes)) => Bytes,
            // Text can represent every other mixture of types.
            _ => Text,
        })
    }

    /// Converts the value to the type that [`Self::widen`] chose for its column.
    #[expect(clippy::cast_precision_loss, reason = "SQL converts a mixed column in the same way")]
    fn to_field(&self, kind: ColumnType) -> Field<'v> {
        match (self, kind) {
            (Self::Null, _) => Field::Null,
            (Self::Integer(number), ColumnType::Integer) => Field::Integer(*number),
            (Self::Integer(number), ColumnType::Real) => Field::Real(*number as f64),
            (Self::Integer(number), _) => Field::Text(number.to_string().into()),
            (Self::Real(number), ColumnType::Real) => Field::Real(*number),
            (Self::Real(number), _) => Field::Text(number.to_string().into()),
            (Self::Bytes(bytes), ColumnType::Bytes) => Field::Bytes(bytes),
            (Self::Text(bytes) | Self::Bytes(bytes), _) => Field::Text(value_text(bytes)),
        }
    }
}

fn cannot_write(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> SqlError {
    let error = error.into();
    MetadataError::from(io::Error::other(format!("cannot write the result: {error}"))).into()
}

/// Returns the declared type of a result column, which is used if all its values are null. A
/// computed column has no declared type, and counts as text.
fn declared_type(column: &rusqlite::Column<'_>) -> ColumnType {
    match column.decl_type() {
        Some("INTEGER" | "INT") => ColumnType::Integer,
        Some("BLOB") => ColumnType::Bytes,
        _ => ColumnType::Text,
    }
}

/// Makes column names unique, ignoring case, by appending `_2`, `_3` and so on to repeated ones.
/// Most readers of the file refuse duplicate names.
fn distinct_names<'n>(names: impl Iterator<Item = &'n str>) -> Vec<String> {
    let mut used_names = HashSet::new();
    let mut distinct = Vec::new();
    for name in names {
        let mut candidate = name.to_owned();
        let mut number = 1;
        while !used_names.insert(candidate.to_lowercase()) {
            number += 1;
            candidate = format!("{name}_{number}");
        }
        distinct.push(candidate);
    }
    distinct
}

impl LoadedQuery<'_> {
    /// Writes every row to `out`, and returns their number. The spool is an unlinked file in
    /// `spool_dir`.
    pub fn save(&self, out: File, format: TableFormat, spool_dir: &Path) -> Result<u64, SqlError> {
        let mut statement = self.database.prepare(self.query)?;
        let names = distinct_names(statement.column_names());
        let declared: Vec<_> = statement.columns().map(|column| declared_type(&column)).collect();
        let mut column_types = vec![None; names.len()];
        let mut spool = BufWriter::new(tempfile::tempfile_in(spool_dir).map_err(cannot_write)?);
        let mut count = 0;
        let mut spooled_bytes = 0;

        let mut rows = statement.query([])?;
        while let Some(row) = rows.next()? {
            let values = (0..names.len()).map(|index| row.get_ref(index).map(Spooled::from_sqlite));
            let values = values.collect::<Result<Vec<_>, _>>()?;
            for (kind, value) in column_types.iter_mut().zip(&values) {
                *kind = value.widen(*kind);
            }

            let encoded = postcard::to_stdvec(&values).map_err(cannot_write)?;
            spooled_bytes += encoded.len() as u64;
            if spooled_bytes > MAX_SPOOLED_BYTES {
                let text = "the result exceeds 4 GiB; select less, or use `cairn inventory`";
                return Err(SqlError::Question(text.into()));
            }
            spool.write_all(&(encoded.len() as u32).to_le_bytes()).map_err(cannot_write)?;
            spool.write_all(&encoded).map_err(cannot_write)?;
            count += 1;
        }

        let column_types = column_types
            .into_iter()
            .zip(declared)
            .map(|(found, declared)| found.unwrap_or(declared));
        let columns: Vec<_> = names.iter().map(String::as_str).zip(column_types).collect();
        let spool = spool.into_inner().map_err(|error| cannot_write(error.into_error()))?;
        write_spooled_rows(spool, count, &columns, out, format).map_err(cannot_write)?;
        Ok(count)
    }
}

/// Reads `count` rows back from the spool, and writes them to `out` in `format`.
fn write_spooled_rows(
    mut spool: File,
    count: u64,
    columns: &[(&str, ColumnType)],
    out: File,
    format: TableFormat,
) -> io::Result<()> {
    spool.rewind()?;
    let mut spool = BufReader::new(spool);
    let mut table = format.writer(out, columns)?;
    let mut encoded = Vec::new();

    for _ in 0..count {
        let mut len = [0; 4];
        spool.read_exact(&mut len)?;
        encoded.resize(u32::from_le_bytes(len) as usize, 0);
        spool.read_exact(&mut encoded)?;

        let values: Vec<Spooled<'_>> = postcard::from_bytes(&encoded).map_err(io::Error::other)?;
        let row = values.iter().zip(columns).map(|(value, (_, kind))| value.to_field(*kind));
        table.push(&row.collect::<Vec<_>>())?;
    }
    table.finish()
}
