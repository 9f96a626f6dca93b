//! Reads one leaf of a staging file without the writer's lock, so that hashing can run in parallel
//! with writes.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use crate::runtime::buffers;
use crate::store::disk::DiskFile;
use crate::store::error::StoreError;

/// Reads one leaf of a staging file beside its writer.
#[derive(Debug, Clone)]
pub struct LeafReader {
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) offset: u64,
    pub(super) len: usize,
    pub(super) generation: u64,
}

impl LeafReader {
    /// The leaf's generation when this was made.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// The leaf's bytes, torn if a writer is at work in it.
    ///
    /// # Errors
    /// `Io`, also when the file was cut meanwhile.
    pub fn read(&self) -> Result<Bytes, StoreError> {
        buffers::filled(self.len, |buf| {
            read_exact(&self.path, self.file.as_ref(), self.offset, buf)
        })
    }

    /// Frees the memory that caches the leaf, as far as the disk has it.
    pub fn uncache(&self) {
        if let Err(error) = self.file.uncache(self.offset, self.len as u64) {
            tracing::debug!(%error, "a leaf stays in the kernel's cache");
        }
    }
}

pub(super) fn read_exact(
    path: &Path,
    file: &dyn DiskFile,
    offset: u64,
    buf: &mut [u8],
) -> Result<(), StoreError> {
    let got = file.read_at(offset, buf).map_err(|e| StoreError::io(path, e))?;
    if got == buf.len() {
        Ok(())
    } else {
        Err(StoreError::invalid(path, format!("ends at {}, inside its bytes", offset + got as u64)))
    }
}
