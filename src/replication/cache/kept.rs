//! The files and folders that a cache keeps for offline use, and therefore never evicts.
//!
//! The list belongs to this machine, and not to the volume.
//!
//! A save by rename passes a file's mark to the new inode. On a machine that follows another's
//! changes, no rename takes place, so the mark is also found by the name that the file had.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use cairnfs_base::types::{FileKind, Ino, Name};
use cairnfs_metadata::{MetadataError, Namespace, Note};
use cairnfs_store::MarkSet;
use serde::{Deserialize, Serialize};

/// The filter of kept contents is sized for this many times the number of contents in the volume,
/// because a false positive keeps a file that could be evicted.
const FILTER_FACTOR: u64 = 4;
/// The memory limit of that filter.
const FILTER_BYTES: u64 = 16 << 20;

/// The name that a kept file had when the list was stored.
#[derive(Serialize, Deserialize)]
struct KeptName {
    ino: Ino,
    parent: Ino,
    name: Name,
}

impl KeptName {
    /// Returns the name of `ino`, if it is a file that has one.
    fn of(namespace: &Namespace, ino: Ino) -> Result<Option<Self>, MetadataError> {
        let inode = namespace.tree.linked_inode(ino)?;
        let Some(inode) = inode.filter(|inode| inode.kind == FileKind::File) else {
            return Ok(None);
        };

        let path = namespace.path_of(ino)?.unwrap_or_default();
        let name = path.rsplit(|byte| *byte == b'/').next().and_then(|name| Name::new(name).ok());
        Ok(name.map(|name| Self { ino, parent: inode.parent, name }))
    }

    /// Returns the file that has the name now, if the original one is gone.
    fn heir(&self, namespace: &Namespace) -> Result<Option<Ino>, MetadataError> {
        if namespace.tree.linked_inode(self.ino)?.is_some() {
            return Ok(None);
        }
        match namespace.tree.lookup(self.parent, &self.name) {
            Ok(entry) => Ok((entry.kind == FileKind::File).then_some(entry.ino)),
            Err(MetadataError::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// The kept files and folders. They are identified by inode, so they stay kept when they are
/// renamed.
#[derive(Debug, Default)]
pub struct KeptPaths(pub BTreeSet<Ino>);

impl KeptPaths {
    /// Loads the list, without the files and folders that no longer exist.
    pub fn load(namespace: &Namespace) -> Result<Self, MetadataError> {
        let mut kept = BTreeSet::new();
        for ino in namespace.notes.read::<Vec<Ino>>(&Note::KeptPaths)?.unwrap_or_default() {
            if namespace.tree.linked_inode(ino)?.is_some() {
                kept.insert(ino);
            }
        }

        for name in namespace.notes.read::<Vec<KeptName>>(&Note::KeptNames)?.unwrap_or_default() {
            kept.extend(name.heir(namespace)?);
        }
        Ok(Self(kept))
    }

    /// Saves the list durably.
    pub fn store(&self, namespace: &Namespace) -> Result<(), MetadataError> {
        let mut names = Vec::new();
        for ino in &self.0 {
            names.extend(KeptName::of(namespace, *ino)?);
        }

        namespace.notes.write(&Note::KeptNames, &names)?;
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
