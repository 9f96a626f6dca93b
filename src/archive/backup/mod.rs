//! Incremental backups as CAR archives, in a directory or on a storage backend.
//!
//! A backup target holds *parts* (CARs of blocks), one index per part, and one *head* per backup. A
//! head is a small CAR that links the `UnixFS` tree of the files and a tree of directory listings
//! with their attributes. Backups share parts, but no backup refers to another.
//!
//! Objects are immutable and appear atomically. A part is stored before its index, and the head
//! last, so an interrupted backup is not listed and its parts are reused. Indexes can be rebuilt
//! from the parts. `src/docs/reference/backup-format.md` specifies the format.

pub(crate) mod browse;
pub(crate) mod check;
mod codec;
mod copies;
pub(crate) mod create;
pub(crate) mod error;
pub(crate) mod heads;
mod index;
pub(crate) mod keys;
mod lock;
pub(crate) mod manifest;
mod part_writer;
pub(crate) mod patterns;
pub(crate) mod prune;
mod reader;
pub(crate) mod repository;
pub(crate) mod restore;
pub(crate) mod retention;
mod salvage;
pub(crate) mod schedule;
mod store;

pub(crate) use self::codec::Compression;
pub(crate) use self::store::Location;

/// Receives the unit of the work, the amount done and the total. An error cancels the operation.
pub(crate) type Progress<'p> =
    &'p mut dyn FnMut(&'static str, u64, Option<u64>) -> Result<(), error::BackupError>;
