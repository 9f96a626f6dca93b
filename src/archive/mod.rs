//! CAR archives: writing, strict reading, export of a tree, import into one.
//!
//! An export is plain `UnixFS` that any IPFS tool opens; with metadata a second
//! root holds Parquet tables, so that modes, owners, times, xattrs and hard
//! links come back. An import trusts nothing: lengths, varints and hashes are
//! checked, and the DAG is held against the `limits` before anything is stored.
//! Nothing here writes into a volume: an [`ImportPlan`] says what to make, and
//! [`Archive::load`] gives the blocks.
mod block_index;
mod dag_scan;
mod error;
mod export;
mod folder;
mod import;
mod limits;
mod metadata;
mod metadata_db;
mod node;
mod parquet_limits;
mod plan;
mod report;
mod tree;

pub use self::error::{ArchiveError, io_error};
pub use self::export::{ExportReport, Soon, export, export_telling};
pub use self::folder::Shelf;
pub use self::import::{Archive, verify};
pub(crate) use self::limits::Allowance;
pub use self::metadata::encode_metadata;
pub use self::node::{ImportContent, ImportNode};
pub use self::plan::{ImportEntry, ImportPlan};
pub use self::report::{Finding, Findings, IndexState, Report};
pub(crate) use self::tree::{Step, Tree};

#[cfg(test)]
mod tests;
