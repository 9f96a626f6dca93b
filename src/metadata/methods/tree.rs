//! The public methods of [`Namespace`] for the POSIX tree.
//!
//! The components of a namespace are private to the crate. Each `forward!` block exposes the
//! methods of one component under the same names, and documents their contracts. A method whose
//! public signature differs from its component's is written out in an `impl` block.

use std::ops::ControlFlow;

use cairnfs_base::types::macros::forward;
use cairnfs_base::types::{Cid, Ino, Name, Timestamp};

use crate::error::MetadataError;
use crate::namespace::directory::{DirectoryPage, NameVisit};
use crate::namespace::entries::{Created, NewNode, Removed};
use crate::namespace::fsck::problem::Problem;
use crate::namespace::quota::records::QuotaUsage;
use crate::namespace::snapshots::SnapshotNote;
use crate::namespace::xattrs::XattrFlags;
use crate::open::Namespace;
use crate::records::{DentryRecord, InodeRecord};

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
    /// Returns a path from the root to the inode, for use in messages, or `None` for an orphan.
    /// Scans every ancestor directory.
    ///
    /// # Errors
    /// Fails with `NotFound`, or with `Damaged` if the parents form a cycle.
    fn path_of(&self, ino: Ino) -> Result<Option<Vec<u8>>, MetadataError>;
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
    /// Removes a directory entry that does not refer to a directory. Immutable and append-only
    /// flags do not prevent this, so that a recovery can drop a lost file.
    ///
    /// # Errors
    /// Fails with `NotFound` or `IsADirectory`.
    fn unlink(&self, parent: Ino, name: &Name, now: Timestamp)
        -> Result<Removed, MetadataError>;
}

forward! {
    Namespace => inodes;
    /// Deletes an orphan's rows and releases its content reference. Does nothing if the inode was
    /// linked again or is already deleted.
    fn reap(&self, ino: Ino) -> Result<(), MetadataError>;
}

forward! {
    Namespace => quota_meter;
    /// Returns the quotas that apply to an inode, nearest first.
    ///
    /// # Errors
    /// Fails with `NotFound` or `Storage`.
    fn quotas_at(&self, ino: Ino) -> Result<Vec<QuotaUsage>, MetadataError>;
}

forward! {
    Namespace => snapshots;
    /// Returns the name, root inode and note of every snapshot, oldest first.
    fn snapshots(&self) -> Result<Vec<(Name, Ino, SnapshotNote)>, MetadataError>;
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
}
