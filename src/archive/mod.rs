//! Export and import of directory trees as CAR archives, and incremental backups (`backup`).
//!
//! An export is plain `UnixFS` that any IPFS tool can open. Parquet tables preserve modes, owners,
//! times, xattrs and hard links. They precede the tree (`preamble`), or are under a second root.
//!
//! An import treats the archive as untrusted: lengths, varints and hashes are validated, and the
//! DAG is checked against the `limits`, before anything is stored. This module does not write to a
//! volume. An [`ImportPlan`] describes what to create, and [`Archive::load`] supplies the blocks.
//! `extract` and a backup's restore write to a plain directory, both through `destination`.
pub(crate) mod backup;
mod block_index;
mod destination;
mod error;
mod export;
pub(crate) mod extract;
mod folder;
mod import;
mod limits;
mod metadata;
mod metadata_db;
mod node;
mod origin;
mod parquet_limits;
pub(crate) mod pieces;
mod plan;
mod preamble;
mod report;
mod scan;
mod tree;
mod tree_path;

#[cfg(any(test, fuzzing))]
pub use self::backup::repository::fuzz::fuzz_backup_part;
pub(crate) use self::destination::create_empty;
pub use self::error::{ArchiveError, io_error};
pub(crate) use self::export::export_measured;
pub use self::export::{ExportReport, Soon, export, export_telling};
pub use self::folder::CarFolder;
pub use self::import::{Archive, verify};
pub(crate) use self::limits::{Allowance, import_warning};
pub(crate) use self::metadata::MetadataEncoder;
pub use self::metadata::encode_metadata;
pub use self::node::{ImportContent, ImportNode};
pub use self::plan::{ImportEntry, ImportPlan};
pub(crate) use self::preamble::Preamble;
pub(crate) use self::report::Tolerance;
pub use self::report::{Finding, Findings, IndexState, Report};
pub(crate) use self::scan::input::{Decompressed, Interruptible};
pub(crate) use self::scan::sections::{Roots, Scanner};
pub(crate) use self::scan::spool::Rereadable;
pub(crate) use self::tree::{Step, Tree};

#[cfg(test)]
mod tests;
