//! Tracks the synced data that a crash left and that this mount has not adopted.
//!
//! A mount normally adopts such data as uncommitted changes. It cannot if the disk is full, or if
//! the data is damaged, which leaves that data *stranded*.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use cairnfs_base::types::Ino;
use parking_lot::Mutex;
use rustix::io::Errno;

use crate::error::{Result, VfsError};

/// Remembers whether there is stranded data, and which damaged files must not be opened.
#[derive(Default)]
pub struct StrandedFiles {
    /// A scan has found no stranded data. Only a crash can create more, so no further scan is
    /// needed.
    is_known_empty: AtomicBool,
    /// Files whose local data is damaged, while a backend that may have it in its journal is
    /// unreachable. They must not be opened, or the damaged data would replace the good copy.
    held: Mutex<BTreeSet<Ino>>,
}

impl StrandedFiles {
    /// Returns whether there is stranded data, as determined by `scan`. Once a scan has found none,
    /// later calls return false without scanning.
    pub(crate) fn has_stranded_data(&self, scan: impl FnOnce() -> Result<bool>) -> Result<bool> {
        if self.is_known_empty.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let found = scan()?;
        self.is_known_empty.store(!found, Ordering::Relaxed);
        Ok(found)
    }

    /// Keeps a damaged file from being opened until it is released.
    pub fn hold(&self, ino: Ino) {
        self.held.lock().insert(ino);
    }

    pub fn release(&self, ino: Ino) {
        self.held.lock().remove(&ino);
    }

    pub fn held(&self) -> Vec<Ino> {
        self.held.lock().iter().copied().collect()
    }

    /// Fails with `EIO` if the file `ino` is held. `None` checks the whole volume, and fails if any
    /// file is held.
    pub(crate) fn refuse_held(&self, ino: Option<Ino>) -> Result<()> {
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
