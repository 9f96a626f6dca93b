//! The hidden names under which uploads are written.
//!
//! A name is recorded durably before it is used, so that the next mount can remove a partial file.
//! That takes longer than a small upload, so the next upload to the same directory reuses the name.

use cairnfs_base::types::error::Result;
use cairnfs_base::types::{Ino, Name};
use cairnfs_volume::Volume;
use cairnfs_volume::spool::Spool;
use parking_lot::Mutex;

const MAX_UNUSED: usize = 16;

/// A name that is free in `parent`, and the spool directory that records it.
pub(super) struct HiddenName {
    pub parent: Ino,
    pub name: Name,
    pub spool: Spool,
}

impl HiddenName {
    pub fn reserve(volume: &Volume, parent: Ino) -> Result<Self> {
        let name = Name::hidden();
        let spool = Spool::new(&volume.dir)?;
        spool.record(parent, &name)?;
        Ok(Self { parent, name, spool })
    }
}

/// The names that finished uploads have left.
#[derive(Default)]
pub(super) struct HiddenNames(Mutex<Vec<HiddenName>>);

impl HiddenNames {
    /// Returns a name in `parent`, and forgets those in other directories.
    pub fn take(&self, volume: &Volume, parent: Ino) -> Result<HiddenName> {
        let mut unused = self.0.lock();
        unused.retain(|hidden| hidden.parent == parent && hidden.spool.path().exists());
        if let Some(hidden) = unused.pop() {
            return Ok(hidden);
        }
        drop(unused);
        HiddenName::reserve(volume, parent)
    }

    pub fn put_back(&self, hidden: HiddenName) {
        let mut unused = self.0.lock();
        if unused.len() < MAX_UNUSED {
            unused.push(hidden);
        }
    }
}
