//! Removes retired staging files once no durable record names them.

use std::sync::Arc;

use crate::store::disk::{DiskFile, OpenMode};
use crate::store::error::StoreError;
use crate::store::local::LocalStore;
use crate::store::staging::retired::Aside;

/// To free more bytes of the disk takes longer than a sync.
const FAST_FREE_BYTES: u64 = 1 << 20;

/// A large file without a name. The disk frees its blocks when this is dropped, which took ext4
/// 1.8 s for 10,000 scattered pages.
#[derive(Debug)]
pub struct Unlinked {
    _open: Arc<dyn DiskFile>,
}

impl LocalStore {
    /// Bytes of the disk that were set aside since the opening.
    pub fn aside_bytes(&self) -> u64 {
        self.retired.bytes()
    }

    /// Some of the files that are set aside, to be given back by
    /// [`LocalStore::keep_aside`] or removed by [`LocalStore::remove_aside`].
    pub fn take_aside(&self) -> Vec<Aside> {
        self.retired.take_batch()
    }

    /// The record of `aside` still names it.
    pub fn keep_aside(&self, aside: Aside) {
        self.retired.keep(aside);
    }

    /// Removes it: no durable record names it, nor will one after a crash.
    ///
    /// # Errors
    /// `Io`. A collection tries again.
    pub fn remove_aside(&self, aside: Aside) -> Result<Option<Unlinked>, StoreError> {
        let path = self.layout.file(aside.id);
        // One that cannot be opened is freed at once.
        let open =
            (aside.bytes > FAST_FREE_BYTES).then(|| self.disk.open(&path, OpenMode::Read).ok());
        match self.disk.remove(&path) {
            // A collection may have been here before.
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => Err(StoreError::io(&path, e)),
            _ => Ok(open.flatten().map(|open| Unlinked { _open: open })),
        }
    }
}
