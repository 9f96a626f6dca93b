//! Metadata checkpoints in Parquet format.
//!
//! A base contains every row, in one Parquet file per table. A delta contains the rows changed
//! since the previous checkpoint, in one file for all tables. The manifest lists these files with
//! their CIDs. The columns are described in `src/docs/reference/formats.md`, "Parquet checkpoints".
//!
//! This module tracks changed rows, writes and reads the files, and restores rows from them. The
//! checkpointer decides when to write a checkpoint and where to replicate it.

pub(super) mod apply;
pub(super) mod change;
pub(super) mod dirty_marks;
pub(super) mod json_rows;
mod manifest;
mod merge;
mod read;
pub(super) mod restore;
mod search;
mod sql;
pub(super) mod tables;
mod write;

pub use self::apply::{RowSet, TreeUpdate};
pub use self::json_rows::decode_rows;
pub use self::manifest::{BaseEntry, FileEntry, Manifest};
pub use self::merge::MergedDeltas;
pub use self::read::continued_checkpoint;
pub use self::read::read_table_in_batches;
pub use self::read::{
    Rows, load_checkpoint, load_events, load_tables, read_delta, read_delta_of, read_table,
};
pub use self::search::{RowKeys, find_rows};
pub use self::sql::LoadedQuery;
pub use self::sql::{IsOver, QUESTION_BYTES, QueryResult, SqlError, run_query};
pub use self::tables::Table;
pub use self::write::{BaseWriter, DeltaWriter, WrittenFile};

#[cfg(test)]
mod golden_tests;
#[cfg(test)]
mod tests;
