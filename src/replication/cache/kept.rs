//! The files and folders that a cache keeps for offline use, and therefore never evicts.
//!
//! The list belongs to this machine, and not to the volume.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use crate::metadata::{MetadataError, Namespace, Note};
use crate::store::MarkSet;
use crate::types::Ino;

/// The filter of kept contents is sized for this many times the number of contents in the volume,
/// because a false positive keeps a file that could be evicted.
const FILTER_FACTOR: u64 = 4;
/// The memory limit of that filter.
const FILTER_BYTES: u64 = 16 << 20;

/// The kept files and folders. They are identified by inode, so they stay kept when they are
/// renamed.
#[derive(Debug, Default)]
pub(crate) struct KeptPaths(pub BTreeSet<Ino>);

impl KeptPaths {
    /// Loads the list, without the files and folders that no longer exist.
    pub fn load(namespace: &Namespace) -> Result<Self, MetadataError> {
        let mut kept = BTreeSet::new();
        for ino in namespace.notes.read::<Vec<Ino>>(&Note::KeptPaths)?.unwrap_or_default() {
            if namespace.tree.linked_inode(ino)?.is_some() {
                kept.insert(ino);
            }
        }
        Ok(Self(kept))
    }

    /// Saves the list durably.
    pub fn store(&self, namespace: &Namespace) -> Result<(), MetadataError> {
        namespace.notes.write(&Note::KeptPaths, &self.0)?;
        namespace.engine().persist()
    }

    /// Returns the root CIDs of all kept files, including those in kept folders, or `None` if
    /// nothing is kept. The set is a filter of bounded size, which can have false positives.
    pub(super) fn root_filter(
        &self,
        namespace: &Namespace,
    ) -> Result<Option<MarkSet>, MetadataError> {
        if self.0.is_empty() {
            return Ok(None);
        }

        let roots =
            MarkSet::new(namespace.stats().pins.saturating_mul(FILTER_FACTOR), FILTER_BYTES);
        for kept_ino in &self.0 {
            namespace.each_file(*kept_ino, &mut |_, root| {
                roots.insert(root);
                ControlFlow::Continue(())
            })?;
        }
        Ok(Some(roots))
    }
}
