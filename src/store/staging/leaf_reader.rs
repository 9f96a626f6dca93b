//! Reads one leaf of a staging file without the writer's lock, so that hashing can run in parallel
//! with writes.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use cairnfs_base::runtime::buffers;

use super::checksums::{CheckedFile, PageChecksums};
use crate::disk::DiskFile;
use crate::error::StoreError;

/// Reads one leaf of a staging file concurrently with its writer.
#[derive(Debug, Clone)]
pub struct LeafReader {
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) file_len: u64,
    /// The checksums of the leaf's pages when this reader was created.
    pub(super) checksums: Arc<PageChecksums>,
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

    /// Returns the data that the leaf had when this reader was created.
    ///
    /// # Errors
    /// `Io`, including when the leaf is damaged or has changed in the meantime.
    pub fn read(&self) -> Result<Bytes, StoreError> {
        let file = CheckedFile {
            path: &self.path,
            file: self.file.as_ref(),
            len: self.file_len,
            checksums: &self.checksums,
        };
        buffers::filled(self.len, |buf| file.read(self.offset, buf))
    }

    /// Drops the leaf's clean pages from the page cache.
    pub fn uncache(&self) {
        if let Err(error) = self.file.uncache(self.offset, self.len as u64) {
            tracing::debug!(%error, "cannot drop a leaf from the page cache");
        }
    }
}
