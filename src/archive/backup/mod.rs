//! Incremental backups as CAR archives, in a directory or on a storage backend.
//!
//! A backup target holds *parts* (CARs of blocks), one index per part, and one *head* per backup. A
//! head is a small CAR that links the `UnixFS` tree of the files and a tree of directory listings
//! with their attributes. Backups share parts, but no backup refers to another.
//!
//! Objects are immutable and appear atomically. A part is stored before its index, and the head
//! last, so an interrupted backup is not listed and its parts are reused. Indexes can be rebuilt
//! from the parts. `src/docs/reference/backup-format.md` specifies the format.

pub mod browse;
pub mod check;
mod codec;
mod copies;
pub mod create;
pub mod error;
pub mod heads;
pub(crate) mod index;
pub mod keys;
mod lock;
pub mod manifest;
mod part_writer;
pub mod patterns;
pub mod prune;
mod reader;
pub mod repository;
pub mod restore;
pub mod retention;
mod salvage;
pub mod schedule;
mod store;

pub use self::codec::Compression;
pub use self::store::Location;

/// Receives the unit of the work, the amount done and the total. An error cancels the operation.
pub type Progress<'p> =
    &'p mut dyn FnMut(&'static str, u64, Option<u64>) -> Result<(), error::BackupError>;
