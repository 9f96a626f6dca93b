//! Reads one leaf of a staging file without the writer's lock, so that hashing can run in parallel
//! with writes.
//!
//! A *staging file* holds the uncommitted writes to a file, and a *leaf* is one block of its data.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use crate::runtime::buffers;
use crate::store::disk::DiskFile;
use crate::store::error::StoreError;

/// Reads one leaf of a staging file concurrently with its writer.
#[derive(Debug, Clone)]
pub struct LeafReader {
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn DiskFile>,
    /// The position of the leaf in the file, in bytes.
    pub(super) offset: u64,
    pub(super) len: usize,
    /// The leaf's change counter when this reader was created.
    pub(super) generation: u64,
}

impl LeafReader {
    /// Returns the leaf's generation at the time this reader was created. A write to the leaf
    /// changes its generation, which tells the caller to discard what it has read.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the leaf's data, which may be torn by a concurrent write.
    ///
    /// # Errors
    /// `Io`, including when the file was truncated in the meantime.
    pub fn read(&self) -> Result<Bytes, StoreError> {
        buffers::filled(self.len, |buf| {
            read_exact(&self.path, self.file.as_ref(), self.offset, buf)
        })
    }

    /// Drops the leaf's clean pages from the page cache.
    pub fn uncache(&self) {
        if let Err(error) = self.file.uncache(self.offset, self.len as u64) {
            tracing::debug!(%error, "cannot drop a leaf from the page cache");
        }
    }
}

/// Fills `buf` from `offset`, and fails if the file ends first. `path` is for error messages.
pub(super) fn read_exact(
    path: &Path,
    file: &dyn DiskFile,
    offset: u64,
    buf: &mut [u8],
) -> Result<(), StoreError> {
    let count = file.read_at(offset, buf).map_err(|error| StoreError::io(path, error))?;
    if count == buf.len() {
        Ok(())
    } else {
        Err(StoreError::invalid(
            path,
            format!("unexpected end of file at offset {}", offset + count as u64),
        ))
    }
}
