//! Tracks the synced data that a crash left and that this mount has not adopted.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use rustix::io::Errno;

use crate::types::Ino;
use crate::vfs::error::{Result, VfsError};

#[derive(Default)]
pub(crate) struct StrandedFiles {
    /// A scan has found none. Only a crash makes more.
    is_clear: AtomicBool,
    /// Files whose local data is damaged, while a backend that may have it in its journal is
    /// unreachable. They cannot be opened, or the damaged data would replace the good copy.
    held: Mutex<BTreeSet<Ino>>,
}

impl StrandedFiles {
    /// Returns the result of `scan`, which is skipped once it has found nothing.
    pub fn exist(&self, scan: impl FnOnce() -> Result<bool>) -> Result<bool> {
        if self.is_clear.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let found = scan()?;
        self.is_clear.store(!found, Ordering::Relaxed);
        Ok(found)
    }

    pub fn hold(&self, ino: Ino) {
        self.held.lock().insert(ino);
    }

    pub fn release(&self, ino: Ino) {
        self.held.lock().remove(&ino);
    }

    pub fn held(&self) -> Vec<Ino> {
        self.held.lock().iter().copied().collect()
    }

    /// Fails if `ino` is held, or with `None` if any file is.
    pub fn refuse_held(&self, ino: Option<Ino>) -> Result<()> {
        let held = self.held.lock();
        let is_held = match ino {
            Some(ino) => held.contains(&ino),
            None => !held.is_empty(),
        };
        if !is_held {
            return Ok(());
        }

        let text =
            "a damaged file awaits its repair from an unreachable backend; see `cairn status`";
        Err(VfsError::Latched(VfsError::from(Errno::IO).errno(), text.to_owned()))
    }
}
