//! The public methods of [`Namespace`] for the POSIX tree.
//!
//! The components of a namespace are private to the crate. Each `forward!` block exposes the
//! methods of one component under the same names, and documents their contracts. A method whose
//! public signature differs from its component's is written out in an `impl` block.
//!
//! An entry's *cookie* is its position in a directory listing. An *orphan* is an inode without a
//! name, which is *reaped* (deleted) once nobody has it open.

use std::ops::ControlFlow;

use crate::metadata::error::MetadataError;
use crate::metadata::namespace::directory::{DirectoryPage, NameVisit};
use crate::metadata::namespace::entries::{Created, NewNode, Removed};
use crate::metadata::namespace::fsck::problem::Problem;
use crate::metadata::namespace::inodes::SetAttributes;
use crate::metadata::namespace::quota::records::{QuotaLimits, QuotaUsage};
use crate::metadata::namespace::rename::{EntryName, PolicyEffects, RenameMode};
use crate::metadata::namespace::snapshots::SnapshotNote;
use crate::metadata::namespace::tree_copy::{CopyProgress, TreeCounts};
use crate::metadata::namespace::xattrs::XattrFlags;
use crate::metadata::open::Namespace;
use crate::metadata::records::{DentryRecord, InodeRecord};
use crate::types::macros::forward;
use crate::types::{Acl, Cid, Ino, Name, Timestamp};

forward! {
    Namespace => tree;
    /// Visits every file with content at or below `top`. Returns false if `visit` stopped the walk.
    ///
    /// Holds only the pending directories and one page of entries in memory.
    fn each_file(&self, top: Ino, visit: &mut dyn FnMut(Ino, &Cid) -> ControlFlow<()>)
        -> Result<bool, MetadataError>;
    /// Visits every entry below the directory `top`, with its parent. Returns false if `visit`
    /// stopped the walk. Uses as much memory as [`Namespace::each_file`].
    ///
    /// # Errors
    /// Fails with `Damaged`, `Storage` or any error from `visit`.
    fn each_name(&self, top: Ino, visit: &mut NameVisit<'_>) -> Result<bool, MetadataError>;
    /// Returns up to `limit` entries whose cookies are greater than `after`, in cookie order.
    ///
    /// An entry that exists throughout a listing is returned exactly once, regardless of other
    /// changes between pages (POSIX readdir). A missing inode or a non-directory yields an empty
    /// page.
    fn read_directory(&self, ino: Ino, after: u64, limit: usize)
        -> Result<DirectoryPage, MetadataError>;
    /// Returns each directory that links to this inode, without duplicates.
    ///
    /// # Errors
    /// Fails with `NotFound`.
    fn parents(&self, ino: Ino) -> Result<Vec<Ino>, MetadataError>;
    /// Returns a path from the root to the inode, for use in messages, or `None` for an orphan.
    /// Scans every ancestor directory.
    ///
    /// # Errors
    /// Fails with `NotFound`, or with `Damaged` if the parents form a cycle.
    fn path_of(&self, ino: Ino) -> Result<Option<Vec<u8>>, MetadataError>;
    /// Like [`Namespace::path_of`], but also returns `None` if more than `names` entries would have
    /// to be scanned. For callers that cannot wait for a large directory.
    ///
    /// # Errors
    /// Same as [`Namespace::path_of`].
    fn path_within(&self, ino: Ino, names: u64) -> Result<Option<Vec<u8>>, MetadataError>;
    /// Looks up `name` in the directory `parent`.
    ///
    /// # Errors
    /// Fails with `NotFound`.
    fn lookup(&self, parent: Ino, name: &Name) -> Result<DentryRecord, MetadataError>;
    /// Returns the record of an inode, which may be an orphan.
    ///
    /// # Errors
    /// Fails with `NotFound`.
    fn inode(&self, ino: Ino) -> Result<InodeRecord, MetadataError>;
    /// Returns the orphans (`nlink` 0), which are still open or were left by a crash.
    fn orphans(&self) -> Result<Vec<Ino>, MetadataError>;
    /// Returns whether a snapshot was ever created.
    fn has_snapshots(&self) -> Result<bool, MetadataError>;
    /// Returns the value of an extended attribute.
    ///
    /// # Errors
    /// Fails with `NoAttribute`.
    fn get_xattr(&self, ino: Ino, name: &[u8]) -> Result<Vec<u8>, MetadataError>;
    /// Returns the names of an inode's extended attributes, excluding Cairn's internal ones.
    fn list_xattrs(&self, ino: Ino) -> Result<Vec<Vec<u8>>, MetadataError>;
}

forward! {
    Namespace => entries;
    /// Creates an inode and links it into `parent` as `name`.
    ///
    /// # Errors
    /// Fails with `Exists`, `NotFound` (the parent was deleted), `NotADirectory` or
    /// `QuotaExceeded`.
    fn create(&self, parent: Ino, name: &Name, node: &NewNode)
        -> Result<Created, MetadataError>;
    /// Creates an unnamed inode (`O_TMPFILE`). Until it is linked, it is an orphan and is not
    /// charged to any quota.
    fn create_orphan(&self, node: &NewNode) -> Result<Created, MetadataError>;
    /// Creates a hard link to an inode.
    ///
    /// # Errors
    /// Fails with `NotPermitted` for a directory, `Exists`, `TooManyLinks`, `NotFound` or
    /// `CrossesQuota`. Linking an orphan can also fail with `QuotaExceeded`.
    fn link(&self, ino: Ino, parent: Ino, name: &Name, now: Timestamp)
        -> Result<InodeRecord, MetadataError>;
    /// Removes a directory entry that does not refer to a directory. Immutable and append-only
    /// flags do not prevent this, so that a recovery can drop a lost file.
    ///
    /// # Errors
    /// Fails with `NotFound` or `IsADirectory`.
    fn unlink(&self, parent: Ino, name: &Name, now: Timestamp)
        -> Result<Removed, MetadataError>;
    /// Like [`Namespace::unlink`], but also reaps the inode if this was its last link and `unused`
    /// returns true. The returned flag indicates whether it was reaped. It respects the immutable
    /// and append-only flags.
    ///
    /// The result of `unused` must stay valid until this returns. It may be called again after a
    /// conflict.
    ///
    /// # Errors
    /// Same as [`Namespace::unlink`].
    fn unlink_unused(
        &self,
        parent: Ino,
        name: &Name,
        now: Timestamp,
        unused: &mut dyn FnMut(Ino) -> bool,
    ) -> Result<(Removed, bool), MetadataError>;
    /// Removes an empty directory.
    ///
    /// # Errors
    /// Fails with `NotFound`, `NotADirectory` or `NotEmpty`.
    fn rmdir(&self, parent: Ino, name: &Name, now: Timestamp) -> Result<Removed, MetadataError>;
}

impl Namespace {
    /// Renames an entry with `renameat2` semantics. Returns the replaced inode, if any.
    ///
    /// # Errors
    /// Fails with `NotFound`, `Exists` (for `NoReplace`), `NotADirectory`, `IsADirectory`,
    /// `NotEmpty`, `Invalid` (moving a directory into itself), `TooManyLinks`, `CrossesQuota` (for
    /// a directory or a hard-linked file) or `QuotaExceeded`.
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

    /// Like [`Namespace::rename`]. If `walk` is true, also requests a policy walk, so that the
    /// moved inodes adopt the policy of their new location.
    ///
    /// # Errors
    /// Same as [`Namespace::rename`].
    pub fn rename_and_walk(
        &self,
        from: (Ino, &Name),
        to: (Ino, &Name),
        mode: RenameMode,
        now: Timestamp,
        walk: bool,
    ) -> Result<Option<Removed>, MetadataError> {
        let (old_parent, old_name) = from;
        let (new_parent, new_name) = to;
        let from = EntryName { parent: old_parent, name: old_name };
        let to = EntryName { parent: new_parent, name: new_name };
        self.renamer.rename(from, to, mode, now, &PolicyEffects { walk, transfer: None })
    }
}

forward! {
    Namespace => inodes;
    /// Applies `set` to an inode and returns the updated record.
    ///
    /// # Errors
    /// Fails with `NotFound`.
    fn set_attributes(&self, ino: Ino, set: &SetAttributes)
        -> Result<InodeRecord, MetadataError>;
    /// Applies `change` to an inode record. `change` may run again after a conflict.
    ///
    /// # Errors
    /// Fails with `NotFound` or any error from `change`.
    fn update_inode(
        &self,
        ino: Ino,
        change: &mut dyn FnMut(&mut InodeRecord) -> Result<(), MetadataError>,
    ) -> Result<InodeRecord, MetadataError>;
    /// Updates access times, given `(inode, old, new)` triples. Inodes that were deleted or whose
    /// atime is no longer `old` are skipped. The rows are not marked dirty, because a read does not
    /// justify a checkpoint.
    ///
    /// # Errors
    /// Fails with `Storage`, `NoSpace` or `Contended`.
    fn set_access_times(&self, times: &[(Ino, Timestamp, Timestamp)])
        -> Result<(), MetadataError>;
    /// Deletes an orphan's rows and releases its content reference. Does nothing if the inode was
    /// linked again or is already deleted.
    fn reap(&self, ino: Ino) -> Result<(), MetadataError>;
}

forward! {
    Namespace => xattrs;
    /// Sets an ACL, or removes it if `list` is empty. `name` is `acl::ACCESS` or
    /// `acl::DEFAULT`.
    ///
    /// An access ACL also sets the permission bits, and is stored only if they cannot represent it.
    /// Set `drop_setgid` if the caller is not in the file's group.
    ///
    /// # Errors
    /// Fails with `NotFound`.
    fn set_acl(&self, ino: Ino, name: &[u8], list: &Acl, drop_setgid: bool, now: Timestamp)
        -> Result<(), MetadataError>;
    /// Removes an extended attribute.
    ///
    /// # Errors
    /// Fails with `NoAttribute`.
    fn remove_xattr(&self, ino: Ino, name: &[u8], now: Timestamp) -> Result<(), MetadataError>;
}

forward! {
    Namespace => quota;
    /// Recounts and stores the usage of every quota. There must be no staged growth, so no file may
    /// be open for writing.
    fn recount_quotas(&self) -> Result<(), MetadataError>;
    /// Sets a directory's quota or changes its limits.
    ///
    /// Existing usage is counted before this returns, and the quota is not enforced until then. If
    /// usage already exceeds the limits, only growth is refused. `stage` is called once the quota
    /// tracks changes, so that the caller can stage uncommitted writes.
    ///
    /// # Errors
    /// Fails with `NotADirectory`, `NotFound`, `TooManyQuotas`, `Storage`, `NoSpace` or any error
    /// from `stage`. The change is then rolled back. If the rollback also fails, the quota is not
    /// enforced until it is set again or the volume is reopened.
    fn set_quota(
        &self,
        ino: Ino,
        limits: QuotaLimits,
        now: Timestamp,
        stage: &mut dyn FnMut() -> Result<(), MetadataError>,
    ) -> Result<(), MetadataError>;
    /// Removes a directory's quota.
    ///
    /// # Errors
    /// Fails with `NoAttribute` if the directory has no quota, or with `Storage`.
    fn remove_quota(&self, ino: Ino, now: Timestamp) -> Result<(), MetadataError>;
}

forward! {
    Namespace => quota_meter;
    /// Records that uncommitted writes make a file `growth` bytes longer (or shorter) than its
    /// stored size. Set `forced` if the growth has already happened and cannot be refused.
    ///
    /// # Errors
    /// Fails with `QuotaExceeded`, which changes nothing, with `Damaged` if the file's directory is
    /// missing, or with `Storage`.
    fn stage_growth(&self, ino: Ino, growth: i64, forced: bool) -> Result<(), MetadataError>;
    /// Returns the quotas that apply to an inode, nearest first.
    ///
    /// # Errors
    /// Fails with `NotFound` or `Storage`.
    fn quotas_at(&self, ino: Ino) -> Result<Vec<QuotaUsage>, MetadataError>;
    /// Returns all quotas at and below a directory.
    fn quotas_below(&self, ino: Ino) -> Result<Vec<QuotaUsage>, MetadataError>;
}

forward! {
    Namespace => snapshots;
    /// Returns the name, root inode and note of every snapshot, oldest first.
    fn snapshots(&self) -> Result<Vec<(Name, Ino, SnapshotNote)>, MetadataError>;
    /// Removes a snapshot. Content that nothing else refers to can then be garbage-collected.
    ///
    /// # Errors
    /// Fails with `NotFound`, `Storage` or `NoSpace`. An interrupted removal resumes before the
    /// next snapshot is created.
    fn remove_snapshot(&self, name: &Name, now: Timestamp) -> Result<(), MetadataError>;
    /// Deletes incomplete snapshots left by a crash. Does nothing while a snapshot is being created
    /// or removed.
    ///
    /// # Errors
    /// Fails with `Storage` or `NoSpace`.
    fn finish_snapshots(&self) -> Result<(), MetadataError>;
}

forward! {
    Namespace => fsck;
    /// Checks in one snapshot that entries, link counts, reference counts, indexes and counters are
    /// consistent. Returns the number of problems found or, with `repair`, repaired.
    ///
    /// `repair` fixes everything that can be derived from other rows. Inodes without a name are
    /// moved to `/lost+found`; none is discarded. Repair is not safe against concurrent changes, so
    /// use it only on an unmounted volume.
    fn check(&self, repair: bool, report: &mut dyn FnMut(Problem))
        -> Result<u64, MetadataError>;
}

forward! {
    Namespace => repairer;
    /// Recomputes the volume-wide counters from the rows and stores them.
    fn recount(&self) -> Result<(), MetadataError>;
}

impl Namespace {
    /// Sets an extended attribute. `create` and `replace` correspond to `XATTR_CREATE` and
    /// `XATTR_REPLACE`.
    ///
    /// # Errors
    /// Fails with `Exists` (for `create`), `NoAttribute` (for `replace`) or `NotFound`.
    pub fn set_xattr(
        &self,
        ino: Ino,
        name: &[u8],
        value: &[u8],
        (create, replace): (bool, bool),
        now: Timestamp,
    ) -> Result<(), MetadataError> {
        self.xattrs.set_xattr(ino, name, value, XattrFlags { create, replace }, now)
    }

    /// Creates a snapshot of the live directory `top` and everything below it. Uncommitted writes
    /// are not included. `path` is only for display.
    ///
    /// The caller must prevent garbage collection of currently referenced content until this
    /// returns.
    ///
    /// # Errors
    /// Fails with `Invalid` if the name starts with a dot or is too long. Also fails with `Exists`,
    /// `NotADirectory`, `NotFound`, `Damaged`, `Storage`, `NoSpace` or any error from `progress`.
    pub fn create_snapshot(
        &self,
        name: &Name,
        (top, path): (Ino, &str),
        now: Timestamp,
        progress: CopyProgress<'_>,
    ) -> Result<SnapshotNote, MetadataError> {
        self.snapshots.create_snapshot(name, top, path, now, progress)
    }

    /// Copies `top` and everything below it into the live tree under an unused name. The content
    /// that `top` refers to must be retained until this returns. An error may leave a partial copy.
    ///
    /// # Errors
    /// Fails with `Exists`, `NotADirectory`, `NotFound`, `QuotaExceeded`, `Storage` or any error
    /// from `progress`.
    pub fn copy_tree(
        &self,
        top: Ino,
        (parent, name): (Ino, &Name),
        now: Timestamp,
        progress: CopyProgress<'_>,
    ) -> Result<(Ino, TreeCounts), MetadataError> {
        self.snapshots.copy_tree(top, parent, name, now, progress)
    }
}
