//! Counts the files of a recovered volume, for the report of the recovery.

use cairnfs_base::types::FileKind;
use cairnfs_base::types::error::Result;
use cairnfs_metadata::{MetadataError, Namespace};
use cairnfs_replication::{LossList, unreadable};

use super::Recovery;
use crate::handle::Volume;

/// The number of files in a tree, and their total size.
pub(super) struct Totals {
    pub files: u64,
    pub bytes: u64,
}

impl Totals {
    /// Counts the files without the orphans, which the next session deletes, and with their chains.
    pub fn of(namespace: &Namespace) -> Result<Self, MetadataError> {
        let stats = namespace.stats();
        let mut files = stats.files;
        let mut bytes = stats.bytes;
        for ino in namespace.orphans()? {
            let inode = namespace.inode(ino)?;
            if inode.kind == FileKind::File && !inode.is_ignored && !ino.is_frozen() {
                files = files.saturating_sub(1);
                bytes = bytes.saturating_sub(inode.size);
            }
        }

        for (ino, chain) in namespace.chains.all() {
            if let Some(inode) = namespace.tree.linked_inode(ino)?
                && !chain.is_sealed(&inode)
            {
                bytes = bytes.saturating_sub(inode.size).saturating_add(chain.size);
            }
        }

        Ok(Self { files, bytes })
    }
}

/// The files of one state of a recovered volume.
#[derive(Debug, Clone, Copy)]
pub struct FileCount {
    pub files: u64,
    pub bytes: u64,
    /// The number of the files that the reachable backends cannot supply.
    pub unreadable_files: u64,
}

impl FileCount {
    pub fn of_newest_state(recovery: &Recovery) -> Self {
        let Recovery { files, bytes, unreadable, .. } = recovery;
        Self { files: *files, bytes: *bytes, unreadable_files: unreadable.files }
    }

    /// Counts the present files of an open volume.
    pub fn of(volume: &Volume) -> Result<Self> {
        let namespace = &volume.namespace;
        let Totals { files, bytes } = Totals::of(namespace)?;

        let reachable = volume.registry.reachable().into_iter().map(|(id, _)| id).collect();
        let awaiting = volume.vfs.files_awaiting_patches().into_iter().collect();
        let unreadable = unreadable(namespace, &reachable, &awaiting, &mut LossList::default());
        Ok(Self { files, bytes, unreadable_files: unreadable?.files })
    }

    pub fn readable_files(self) -> u64 {
        self.files.saturating_sub(self.unreadable_files)
    }
}
