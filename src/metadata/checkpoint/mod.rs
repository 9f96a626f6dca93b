//! Parquet: tables, base, deltas and manifest, and reading them back.
//!
//! A *base* has every row, one Parquet file a table. A *delta* has the rows that
//! changed since, in one file for all tables. The *manifest* names them with
//! their CIDs. `src/docs/format.md`, "Parquet checkpoints", has the columns.
//! This module tracks changed rows, writes and reads the files, and restores rows from them.
//! The checkpointer decides when to write and where the copies go.

pub(super) mod change;
pub(super) mod dirty_marks;
mod manifest;
mod read;
mod restore;
mod sql;
pub(super) mod tables;
mod write;

pub use self::manifest::{BaseEntry, FileEntry, Manifest};
pub(crate) use self::read::read_table_in_batches;
pub use self::read::{Rows, load_checkpoint, load_events, load_tables, read_delta, read_table};
pub use self::sql::{Answer, IsOver, QUESTION_BYTES, SqlError, answer};
pub use self::tables::Table;
pub use self::write::{BaseWriter, DeltaWriter, WrittenFile};

#[cfg(test)]
mod golden_tests;
#[cfg(test)]
mod tests;
