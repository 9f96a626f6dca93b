//! Removes retired staging files once no durable record names them.
//!
//! A crash could still restore the metadata record that refers to a retired file. The thread that
//! persists the metadata takes a batch of retired files beforehand, and removes them once the
//! metadata is durable. An [`Aside`] describes one retired file.

use std::sync::Arc;

use cairnfs_base::runtime::if_exists;

use crate::disk::{DiskFile, OpenMode};
use crate::error::StoreError;
use crate::local::LocalStore;
use crate::staging::retired::Aside;

/// Freeing a file larger than this takes longer than a sync.
const FAST_FREE_BYTES: u64 = 1 << 20;

/// A large file that is unlinked but still open. Dropping it frees its disk blocks, which can be
/// slow: ext4 took 1.8 s for 10,000 scattered pages.
#[derive(Debug)]
pub struct Unlinked {
    _open: Arc<dyn DiskFile>,
}

impl LocalStore {
    /// Returns the total size of the staging files retired since the store was opened.
    pub fn aside_bytes(&self) -> u64 {
        self.retired.bytes()
    }

    /// Takes a batch of retired files. Pass each to [`LocalStore::keep_aside`] or
    /// [`LocalStore::remove_aside`].
    pub fn take_aside(&self) -> Vec<Aside> {
        self.retired.take_batch()
    }

    /// Requeues a retired file that its record still refers to.
    pub fn keep_aside(&self, aside: Aside) {
        self.retired.keep(aside);
    }

    /// Removes a retired file. No durable record may refer to it, even after a crash.
    ///
    /// A large file is returned as an [`Unlinked`], so that the caller chooses when to free it.
    ///
    /// # Errors
    /// `Io`. A later GC pass retries the removal.
    pub fn remove_aside(&self, aside: Aside) -> Result<Option<Unlinked>, StoreError> {
        let path = self.layout.file(aside.id);
        // If the open fails, the unlink frees the blocks synchronously.
        let open = if aside.bytes > FAST_FREE_BYTES {
            self.disk.open(&path, OpenMode::Read).ok()
        } else {
            None
        };

        // A GC pass may have removed it already.
        if_exists(self.disk.remove(&path)).map_err(|error| StoreError::io(&path, error))?;
        Ok(open.map(|open| Unlinked { _open: open }))
    }
}
