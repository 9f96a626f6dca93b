//! The files and folders that a cache keeps for offline use. They belong to this machine.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use crate::metadata::{MetadataError, Namespace, Note};
use crate::store::MarkSet;
use crate::types::Ino;

/// A false positive keeps a file that could be evicted, so the filter is generous.
const FILTER_FACTOR: u64 = 4;
const FILTER_BYTES: u64 = 16 << 20;

/// They are identified by inode, so a folder stays kept when it is renamed.
#[derive(Debug, Default)]
pub(crate) struct KeptPaths(pub BTreeSet<Ino>);

impl KeptPaths {
    /// Loads those that still exist.
    pub fn load(namespace: &Namespace) -> Result<Self, MetadataError> {
        let mut kept = BTreeSet::new();
        for ino in namespace.notes.read::<Vec<Ino>>(&Note::KeptPaths)?.unwrap_or_default() {
            if namespace.tree.linked_inode(ino)?.is_some() {
                kept.insert(ino);
            }
        }
        Ok(Self(kept))
    }

    pub fn store(&self, namespace: &Namespace) -> Result<(), MetadataError> {
        namespace.notes.write(&Note::KeptPaths, &self.0)?;
        namespace.engine().persist()
    }

    /// Returns the contents that are at or below them now, or `None` if nothing is kept.
    pub(super) fn roots(&self, namespace: &Namespace) -> Result<Option<MarkSet>, MetadataError> {
        if self.0.is_empty() {
            return Ok(None);
        }

        let roots =
            MarkSet::new(namespace.stats().pins.saturating_mul(FILTER_FACTOR), FILTER_BYTES);
        for top in &self.0 {
            namespace.each_file(*top, &mut |_, root| {
                roots.insert(root);
                ControlFlow::Continue(())
            })?;
        }
        Ok(Some(roots))
    }
}
