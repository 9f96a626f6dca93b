//! Staging: the changed bytes of files that are being written. A small file stays in memory. A
//! larger one becomes a sparse file that overlays its last committed content.
//!
//! That content is its base. An `fsync` stores a *staged record* in the metadata, which names the
//! staging file and says which of its pages replace the base. A commit hashes the changed leaves,
//! and seals the file into a segment.
//!
//! Start at `overlay`, which defines `Staging` with its reads and writes. `backing_file` syncs,
//! recovers and removes the staging file, and `record` updates the metadata. `checked_io` verifies
//! every read of the file against its `checksums`.

pub(super) mod backing_file;
pub(super) mod base;
mod checked_io;
mod checksums;
#[cfg(test)]
mod damage_tests;
pub(super) mod frozen;
mod header;
pub(super) mod leaf_reader;
pub(super) mod overlay;
pub(super) mod page_map;
pub(super) mod record;
mod recorded_checksums;
pub(super) mod retired;
pub(super) mod tag;
#[cfg(test)]
mod tests;
