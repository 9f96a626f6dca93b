//! Methods of [`Namespace`] that shorten the calls which tests make most often.

use cairnfs_base::types::macros::forward;
use cairnfs_base::types::{Ino, Name, Timestamp};

use crate::error::MetadataError;
use crate::namespace::entries::Removed;
use crate::namespace::entry_name::EntryName;
use crate::namespace::quota::records::QuotaLimits;
use crate::namespace::rename::{PolicyEffects, RenameMode};
use crate::namespace::snapshots::SnapshotNote;
use crate::namespace::tree_copy::{CopyProgress, Restoration, TreeCounts};
use crate::open::Namespace;
use crate::records::InodeRecord;

forward! {
    Namespace => entries;
    /// Creates a hard link.
    fn link(&self, ino: Ino, parent: Ino, name: &Name, now: Timestamp)
        -> Result<InodeRecord, MetadataError>;
    /// Removes an empty directory.
    fn rmdir(&self, parent: Ino, name: &Name, now: Timestamp) -> Result<Removed, MetadataError>;
}

forward! {
    Namespace => xattrs;
    /// Removes an extended attribute.
    fn remove_xattr(&self, ino: Ino, name: &[u8], now: Timestamp) -> Result<(), MetadataError>;
}

forward! {
    Namespace => quota;
    /// Sets a directory's quota.
    fn set_quota(
        &self,
        ino: Ino,
        limits: QuotaLimits,
        now: Timestamp,
        stage: &mut dyn FnMut() -> Result<(), MetadataError>,
    ) -> Result<(), MetadataError>;
    /// Removes a directory's quota.
    fn remove_quota(&self, ino: Ino, now: Timestamp) -> Result<(), MetadataError>;
}

forward! {
    Namespace => quota_meter;
    /// Records the growth of a file by uncommitted writes.
    fn stage_growth(&self, ino: Ino, growth: i64, forced: bool) -> Result<(), MetadataError>;
}

impl Namespace {
    /// Renames an entry, and requests no policy walk.
    pub fn rename(
        &self,
        from: (Ino, &Name),
        to: (Ino, &Name),
        mode: RenameMode,
        now: Timestamp,
    ) -> Result<Option<Removed>, MetadataError> {
        let walk = false;
        self.rename_and_walk(from, to, mode, now, walk)
    }

    /// Renames an entry. If `walk` is true, also requests a policy walk.
    pub(crate) fn rename_and_walk(
        &self,
        (old_parent, old_name): (Ino, &Name),
        (new_parent, new_name): (Ino, &Name),
        mode: RenameMode,
        now: Timestamp,
        walk: bool,
    ) -> Result<Option<Removed>, MetadataError> {
        let from = EntryName { parent: old_parent, name: old_name };
        let to = EntryName { parent: new_parent, name: new_name };
        self.renamer.rename(
            from,
            to,
            mode,
            now,
            &PolicyEffects { walk, ..PolicyEffects::default() },
        )
    }

    /// Creates a snapshot of the live directory `top`.
    pub fn create_snapshot(
        &self,
        name: &Name,
        (top, path): (Ino, &str),
        now: Timestamp,
        progress: CopyProgress<'_>,
    ) -> Result<SnapshotNote, MetadataError> {
        self.snapshots.create_snapshot_of(&self.views.now()?, name, top, path, now, progress)
    }

    /// Copies `top`, as it is now, into the live tree.
    pub(crate) fn copy_tree(
        &self,
        top: Ino,
        (parent, name): (Ino, &Name),
        now: Timestamp,
        progress: CopyProgress<'_>,
    ) -> Result<(Ino, TreeCounts), MetadataError> {
        let view = self.views.now()?;
        let mut restoration = Restoration::default();
        self.snapshots.copy_from(&view, top, parent, name, &mut restoration, now, progress)
    }
}
