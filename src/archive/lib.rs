//! Export and import of directory trees as CAR archives, and incremental backups.
//!
//! - [`export()`] writes an archive, and [`verify()`] reports the defects of one.
//! - [`Archive`] is a validated archive. Its [`ImportPlan`] describes what to create, and
//!   [`Archive::load`] supplies the blocks.
//! - [`backup`] writes, reads and restores incremental backups.
//! - [`copy`] copies the tree of an archive, a backup or a volume. [`extract`] and a backup's
//!   restore use it.
//!
//! # Invariants
//!
//! - An export is plain `UnixFS` that any IPFS tool can open. Parquet tables preserve modes,
//!   owners, times, xattrs and hard links. They precede the tree ([`Preamble`]), or are under a
//!   second root.
//! - An import treats the archive as untrusted: lengths, varints and hashes are validated, and the
//!   DAG is checked against the `limits`, before anything is stored.
//! - This crate does not write to a volume.

pub mod backup;
mod block_index;
pub mod copy;
mod error;
mod export;
pub mod extract;
mod folder;
mod import;
mod limits;
mod metadata;
mod metadata_db;
mod node;
mod origin;
mod parquet_limits;
pub mod pieces;
mod plan;
mod preamble;
mod report;
mod scan;
mod tree;

#[cfg(any(test, fuzzing))]
pub use self::backup::repository::fuzz::fuzz_backup_part;
pub use self::error::{ArchiveError, io_error};
pub use self::export::export_measured;
pub use self::export::{ExportReport, Soon, export, export_telling};
pub use self::folder::CarFolder;
pub use self::import::{Archive, verify};
pub use self::limits::{Allowance, import_warning};
pub use self::metadata::MetadataEncoder;
pub use self::metadata::encode_metadata;
pub use self::node::{ImportContent, ImportNode};
pub use self::plan::{ImportEntry, ImportPlan};
pub use self::preamble::Preamble;
pub use self::report::Tolerance;
pub use self::report::{Finding, Findings, IndexState, Report};
pub use self::scan::input::{Decompressed, Interruptible};
pub use self::scan::sections::{Roots, Scanner};
pub use self::scan::spool::Rereadable;
pub use self::tree::{Step, Tree};

#[cfg(test)]
mod tests;
