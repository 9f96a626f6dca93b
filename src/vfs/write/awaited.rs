//! Tracks the files whose latest synced changes may be in a journal that has not been read.
//!
//! After a recovery without some backend, a file's chain can lack patches. Such a file must not be
//! opened, because a program would then continue from an outdated state. It can still be deleted or
//! replaced.

use std::collections::BTreeSet;
use std::sync::Arc;

use cairnfs_base::types::Ino;
use cairnfs_metadata::Chains;
use cairnfs_replication::ReplicationError;
use parking_lot::Mutex;

use crate::error::Result;

/// The files that cannot be opened until their missing journal patches are found, or are known to
/// be lost.
pub struct AwaitedChains {
    chains: Arc<Chains>,
    files: Mutex<BTreeSet<Ino>>,
}

impl AwaitedChains {
    pub fn new(chains: &Arc<Chains>) -> Self {
        Self { chains: Arc::clone(chains), files: Mutex::default() }
    }

    /// Replaces the set of waiting files.
    pub(crate) fn set_files(&self, files: BTreeSet<Ino>) {
        *self.files.lock() = files;
    }

    /// Lets a file be opened again.
    pub fn remove(&self, ino: Ino) {
        self.files.lock().remove(&ino);
    }

    /// Returns the files that still wait. A file that was deleted or replaced has no chain any
    /// more, and is left out.
    pub fn files(&self) -> Vec<Ino> {
        let mut files: Vec<Ino> = self.files.lock().iter().copied().collect();
        files.retain(|ino| self.chains.get(*ino).is_some());
        files
    }

    pub fn contains(&self, ino: Ino) -> bool {
        self.files.lock().contains(&ino)
    }

    /// Fails if the file is waiting for its patches.
    pub fn refuse(&self, ino: Ino) -> Result<()> {
        if !self.contains(ino) {
            return Ok(());
        }
        let text = "the file's latest changes may be on an unreachable backend; see `cairn status`";
        Err(ReplicationError::Io(std::io::Error::other(text)).into())
    }
}
