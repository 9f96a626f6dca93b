//! Writes a table for other programs, as Parquet or CSV: an inventory, or the result of a query.

mod csv;
mod parquet;

use std::borrow::Cow;
use std::fs::File;
use std::io;

use cairnfs_base::types::Timestamp;
use serde::{Deserialize, Serialize};

use self::csv::CsvWriter;
use self::parquet::ParquetWriter;

/// The seconds of the years 1 to 9999. Python, and so pandas and Polars, can hold no other date.
const REPRESENTABLE_SECONDS: std::ops::RangeInclusive<i64> = -62_135_596_800..=253_402_300_799;

/// The file format of an exported table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TableFormat {
    Parquet,
    Csv,
}

/// The type of the values in a column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ColumnType {
    Integer,
    Real,
    Text,
    Bytes,
    Time,
    /// A list of replicas, each with its backend and state.
    Copies,
}

/// One value of a row. It has the type of its column, or is null.
#[derive(Debug, Clone, PartialEq)]
pub enum Field<'f> {
    Null,
    Integer(i64),
    Real(f64),
    Text(Cow<'f, str>),
    Bytes(&'f [u8]),
    /// Microseconds since the Unix epoch.
    Time(i64),
    /// The backend and the state of each replica.
    Copies(&'f [(&'f str, &'f str)]),
}

impl Field<'_> {
    /// Returns a time, or null for one that readers cannot represent.
    pub fn time(time: Timestamp) -> Self {
        if !REPRESENTABLE_SECONDS.contains(&time.seconds) {
            return Self::Null;
        }
        Self::Time(time.seconds * 1_000_000 + i64::from(time.nanoseconds / 1000))
    }
}

/// Returns a file name as text, such that no two names have the same text.
///
/// A name that is not UTF-8 gets backslash escapes. So does a name that contains something like
/// `\xe9`, since it could otherwise be taken for the escaped form of another name.
pub fn name_text(bytes: &[u8]) -> Cow<'_, str> {
    let is_escape = |part: &[u8]| matches!(part, [b'\\', b'x', b'8' | b'9' | b'a'..=b'f']);
    if bytes.windows(3).any(is_escape) {
        bytes.escape_ascii().to_string().into()
    } else {
        value_text(bytes)
    }
}

/// Returns the bytes themselves if they are UTF-8, and else with backslash escapes.
pub(crate) fn value_text(bytes: &[u8]) -> Cow<'_, str> {
    std::str::from_utf8(bytes).map_or_else(|_| bytes.escape_ascii().to_string().into(), Cow::from)
}

/// A table that is being written. Its memory does not grow with the number of rows.
pub trait TableWriter {
    /// Appends a row, which has one field for each column.
    fn push(&mut self, row: &[Field<'_>]) -> io::Result<()>;

    /// Writes the rest of the table. The caller syncs the file.
    fn finish(self: Box<Self>) -> io::Result<()>;
}

impl TableFormat {
    /// Starts a table in this format in `out`. `columns` gives the name and type of each column.
    pub fn writer(
        self,
        out: File,
        columns: &[(&str, ColumnType)],
    ) -> io::Result<Box<dyn TableWriter>> {
        Ok(match self {
            Self::Parquet => Box::new(ParquetWriter::new(out, columns)?),
            Self::Csv => Box::new(CsvWriter::new(out, columns)?),
        })
    }
}
