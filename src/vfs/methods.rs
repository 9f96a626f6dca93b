//! The public methods of [`Vfs`] that one component implements.
//!
//! The components are private to this layer, so each method here passes its call on to the one that
//! owns the state. `forward!` generates those whose name and arguments are the same in both.
//!
//! # Terms
//!
//! - A *virtual attribute* is an extended attribute that Cairn interprets, such as
//!   `user.cairn.policy`.
//!
//! # Steps
//!
//! A method named `*_steps` returns a closure that performs an operation without blocking on a
//! backend. Each call returns either [`Step::Done`] with the result, or [`Step::Wait`] with a
//! future. The caller awaits that future, and then calls the closure again.

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_base::runtime::Step;
use cairnfs_base::types::macros::forward;
use cairnfs_base::types::{AccessTimes, FileKind, Ino, Name};
use cairnfs_metadata::{
    Checks, Created, EntryName, InodeRecord, NewNode, QuotaLimits, QuotaUsage, RenameMode,
    SetAttributes, SnapshotNote, XattrFlags,
};
use cairnfs_replication::Policy;

use super::cache::kernel::KernelCache;
use super::error::VfsError;
use super::filesystem::Vfs;
use super::handle::{HandleId, OpenOptions};
use super::ops::attr::{SetAttr, StatFs};
use super::ops::dir::DirEntry;
use super::ops::graft::Making;
use super::ops::snapshots::Progress;
use super::ops::sync::SyncStep;
use super::read::fetched_blocks::FetchedBlocks;

forward! {
    Vfs => base.kernel;
    /// Registers the kernel cache that later changes invalidate.
    fn set_kernel_cache(&self, cache: Arc<dyn KernelCache>);
}

forward! {
    Vfs => base.budget;
    /// Returns a counter that increases with each change to uncommitted data.
    #[must_use]
    fn changes(&self) -> u64;
    /// Returns the number of uncommitted bytes, and how many of them are in memory.
    fn dirty_bytes(&self) -> (u64, u64);
    /// Returns the bytes of blocked writes that are buffered in memory.
    fn held_bytes(&self) -> u64;
}

forward! {
    Vfs => base.inodes;
    /// Looks up a linked inode by its number.
    ///
    /// # Errors
    /// `NotFound` if the inode does not exist or has been unlinked.
    fn by_number(&self, ino: Ino) -> Result<(Ino, InodeRecord), VfsError>;
}

forward! {
    Vfs => base.read_times;
    /// Changes the access-time mode, as on a remount.
    fn set_access_times(&self, mode: AccessTimes);
}

forward! {
    Vfs => base.policies;
    /// Sets the volume's policy for future writes. `policy` includes this mount's overrides.
    fn set_policy(&self, policy: Policy);
    /// Resolves policy names again after their definitions changed.
    fn definitions_changed(&self);
    /// Returns the policy names that files or directories use but that are not defined.
    fn undefined_policies(&self) -> Vec<String>;
    /// Returns the effective policy of an inode: the volume's, overridden by the rule of each
    /// ancestor and then by its own.
    fn policy_of(&self, ino: Ino) -> Result<Policy, VfsError>;
    /// Returns the rules set on an inode and its ancestors, root first, each with the inode that it
    /// is set on.
    ///
    /// # Errors
    /// `NotFound` if the inode does not exist.
    fn rules_at(&self, ino: Ino) -> Result<Vec<(Ino, String)>, VfsError>;
    /// Validates `rule` for an inode, and returns the policy that would result.
    ///
    /// # Errors
    /// `InvalidPolicy` if the rule is not valid.
    fn check_rule(&self, ino: Ino, rule: &str) -> Result<Policy, VfsError>;
    /// Sets an inode's rule, which overrides its inherited policy. An empty rule restores
    /// inheritance. Existing pins are updated in the background.
    ///
    /// # Errors
    /// `InvalidPolicy`, `ENOSPC` if there are too many policies, or a metadata error.
    fn set_policy_at(&self, ino: Ino, rule: &str) -> Result<(), VfsError>;
    /// Applies the policies to the pins of a tree that was just recovered, and plans their
    /// replication. The filesystem must be closed afterwards.
    ///
    /// `ruled` says whether any inode has a rule. If none has, the pending walk is skipped, because
    /// recovered pins already have the volume's policy.
    ///
    /// # Errors
    /// Fails on a metadata error. The next mount then runs the walk.
    fn converge_recovered(&self, ruled: bool) -> Result<(), VfsError>;
}

forward! {
    Vfs => write.committer;
    /// Commits all dirty files, and makes their data and metadata durable locally.
    ///
    /// # Errors
    /// Returns the first failure.
    fn commit_all(&self) -> Result<(), VfsError>;
}

forward! {
    Vfs => snapshots;
    /// Takes an atomic snapshot of the directory `top`, which includes everything written before
    /// the call. Returns once the snapshot is durable locally.
    ///
    /// # Errors
    /// `Exists`, `NotADirectory`, or a commit error. `EROFS` if the mount is read-only or `top` is
    /// inside a snapshot.
    fn create_snapshot(&self, name: &Name, top: Ino, progress: Progress<'_>)
        -> Result<SnapshotNote, VfsError>;
    /// Removes a snapshot.
    ///
    /// # Errors
    /// `NotFound`, `EROFS`, or `EBUSY` while one of its files is open.
    fn remove_snapshot(&self, name: &Name) -> Result<(), VfsError>;
}

forward! {
    Vfs => writer;
    /// Writes `data` at `offset`, or at the end if the handle is in append mode. Returns the new
    /// file size.
    ///
    /// # Errors
    /// `ENOSPC`, `EFBIG` or `EIO`. The failure of an earlier commit is reported once.
    fn write(&self, id: HandleId, offset: u64, data: &[u8]) -> Result<u64, VfsError>;
}

forward! {
    Vfs => attributes;
    /// Sets the times of a directory that an import has filled, and invalidates the kernel's
    /// listing of it.
    ///
    /// # Errors
    /// `NotFound` if the directory does not exist.
    fn set_times(&self, ino: Ino, times: &SetAttributes) -> Result<(), VfsError>;
    /// Returns whether a write or a change of owner would clear setuid or setgid.
    ///
    /// # Errors
    /// `NotFound` if the inode does not exist.
    fn has_privileges(&self, ino: Ino) -> Result<bool, VfsError>;
    /// Returns the space at an inode: that of the local disk, or of the smallest enclosing quota if
    /// that is smaller. Never contacts a backend.
    ///
    /// # Errors
    /// `EIO` if the usage cannot be read.
    fn stat_fs(&self, ino: Ino) -> Result<StatFs, VfsError>;
    /// Sets a directory's quota. Returns its usage, including uncommitted writes, once the quota is
    /// enforced.
    ///
    /// # Errors
    /// `ENOTDIR`, `EROFS`, or `ENOSPC` if there are too many quotas.
    fn set_quota(&self, ino: Ino, limits: QuotaLimits) -> Result<QuotaUsage, VfsError>;
    /// Removes a directory's quota.
    ///
    /// # Errors
    /// `ENODATA` if it has no quota, or `EROFS`.
    fn remove_quota(&self, ino: Ino) -> Result<(), VfsError>;
}

forward! {
    Vfs => xattrs;
    /// Returns the names of the stored attributes. Virtual attributes are omitted, so that copy
    /// tools do not carry them along.
    ///
    /// # Errors
    /// `NotFound` if the inode does not exist.
    fn list_xattrs(&self, ino: Ino) -> Result<Vec<Vec<u8>>, VfsError>;
}

forward! {
    Vfs => directories;
    /// Resolves a path from the root without following symlinks.
    ///
    /// # Errors
    /// `NotFound` or `NotADirectory` if a component cannot be resolved.
    fn resolve(&self, path: &[Name]) -> Result<Ino, VfsError>;
    /// Looks up `name` in `parent`, and returns its inode number and attributes.
    ///
    /// # Errors
    /// `NotFound` if there is no such entry.
    fn lookup(&self, parent: Ino, name: &Name) -> Result<(Ino, InodeRecord), VfsError>;
    /// Creates a file, directory, symlink or special file.
    ///
    /// # Errors
    /// `Exists` if the name is taken, `NotFound` if the parent is missing, `EROFS` or `ENOSPC`.
    fn create(&self, parent: Ino, name: &Name, node: &NewNode) -> Result<Created, VfsError>;
    /// Returns the target of a symlink.
    ///
    /// # Errors
    /// `EINVAL` if the inode is not a symlink.
    fn read_link(&self, ino: Ino) -> Result<Vec<u8>, VfsError>;
    /// Passes the entries after `cookie` to the callback `is_full`, one at a time. The listing ends
    /// when the callback returns true, which means that it has no space for more.
    ///
    /// # Errors
    /// `NotADirectory` if `ino` is not a directory.
    fn list_until(&self, ino: Ino, cookie: u64, is_full: impl FnMut(DirEntry) -> bool)
        -> Result<(), VfsError>;
    /// Returns up to `limit` entries after `cookie`. An empty page marks the end of the directory.
    ///
    /// # Errors
    /// `NotADirectory` if `ino` is not a directory.
    fn read_directory(&self, ino: Ino, cookie: u64, limit: usize)
        -> Result<Vec<DirEntry>, VfsError>;
}

forward! {
    Vfs => files;
    /// Reads up to `buf.len()` bytes and returns the count, which is smaller at the end of the
    /// file.
    ///
    /// # Errors
    /// `EIO` if no intact replica is available.
    fn read(&self, id: HandleId, offset: u64, buf: &mut [u8]) -> Result<usize, VfsError>;
    /// Implements `lseek` with `SEEK_HOLE` if `hole` is set, and otherwise with `SEEK_DATA`.
    ///
    /// # Errors
    /// `ENXIO` if `offset` is past the end, or if no data follows it.
    fn seek(&self, id: HandleId, offset: u64, hole: bool) -> Result<u64, VfsError>;
    /// Releases a handle after its last descriptor is closed.
    ///
    /// # Errors
    /// Fails if an unlinked file cannot be deleted.
    fn release(&self, id: HandleId) -> Result<(), VfsError>;
}

forward! {
    Vfs => syncs;
    /// Returns whether closing this handle may have to wait or report an error.
    fn close_waits(&self, id: HandleId) -> bool;
    /// Whether [`Vfs::flush`] may have to wait for a disk or a backend.
    fn flush_waits(&self, id: HandleId) -> bool;
    /// Records that a signal interrupted a wait on this handle. Its next close returns `EINTR`
    /// instead of waiting.
    fn interrupted(&self, id: HandleId);
}

impl Vfs {
    /// Invalidates the listing that the kernel has cached for `directory`.
    pub fn invalidate_listing(&self, directory: Ino) {
        self.base.kernel.invalidate_listing(directory);
    }

    /// Returns a version number with which a reply can be checked for staleness. Take it before
    /// reading attributes or looking up a name, and pass it to [`Vfs::may_cache`] or
    /// [`Vfs::negative_lease`] afterwards.
    pub fn cache_version(&self) -> u64 {
        self.base.kernel.version()
    }

    /// Returns whether the kernel may cache attributes that were read after version `seen`.
    pub fn may_cache(&self, ino: Ino, seen: u64) -> bool {
        self.base.kernel.may_cache(ino, seen)
    }

    /// Returns how long the kernel may cache a lookup that failed after version `seen`, if at all.
    pub fn negative_lease(&self, directory: Ino, name: &[u8], seen: u64) -> Option<Duration> {
        self.base.kernel.negative_lease(directory, name, seen)
    }

    /// Runs `work`, which reads content, without waiting for a backend. If blocks are missing,
    /// returns a `Wait` that fetches them; the caller then reruns `work` from the start with the
    /// same `fetched`.
    ///
    /// # Errors
    /// Returns the error of `work`, or `NoSpace` if there is no space to keep a fetched block.
    pub fn with_fetched<T>(
        &self,
        fetched: &FetchedBlocks,
        work: impl FnOnce() -> Result<T, VfsError>,
    ) -> Result<Step<T, VfsError>, VfsError> {
        self.base.fetch.with_fetched(fetched, work)
    }

    /// Passes `accept` a local file with the same bytes, unverified, for FUSE passthrough. Returns
    /// `None` if the file could be written to (see `src/docs/design/interfaces.md`), is small or
    /// sparse, or is not stored in a single local file.
    ///
    /// # Errors
    /// Fails if the metadata or the store cannot be read, or if `accept` fails.
    pub fn lend<T>(
        &self,
        ino: Ino,
        accept: impl FnOnce(&File) -> std::io::Result<T>,
    ) -> Result<Option<T>, VfsError> {
        self.base.reader.lend(ino, accept)
    }

    /// Returns the attributes as readers see them, including uncommitted changes.
    ///
    /// # Errors
    /// `NotFound` if the inode does not exist.
    pub fn attributes(&self, ino: Ino) -> Result<InodeRecord, VfsError> {
        self.attributes.get(ino)
    }

    /// Opens a regular file.
    ///
    /// # Errors
    /// `NotFound`, `EISDIR` or `EROFS`.
    pub fn open_file(&self, ino: Ino, options: OpenOptions) -> Result<HandleId, VfsError> {
        self.files.open_file(ino, options, Checks::All)
    }

    /// Implements `fallocate`: preallocates, punches a hole (keeping the size) or zeroes a range.
    ///
    /// # Errors
    /// `EOPNOTSUPP` for other modes, `ENOSPC` or `EFBIG`.
    #[cfg(test)]
    pub(crate) fn fallocate(
        &self,
        id: HandleId,
        range: std::ops::Range<u64>,
        mode: i32,
    ) -> Result<(), VfsError> {
        self.writer.fallocate(id, range, mode, Checks::All)
    }

    /// Implements `chmod`, `chown`, `truncate` and `utimens`. The kernel has already checked
    /// permissions.
    ///
    /// # Errors
    /// `EISDIR` or `EINVAL` for a size change of anything but a regular file; `ENOSPC` or `EFBIG`
    /// if the file cannot grow.
    pub fn set_attributes(&self, ino: Ino, set: &SetAttr) -> Result<InodeRecord, VfsError> {
        self.attributes.set_attributes(ino, set, Checks::All)
    }

    /// Removes an extended attribute. Removing `user.cairn.policy` clears the inode's override.
    ///
    /// # Errors
    /// `NoAttribute`, or `EPERM` for another virtual attribute.
    pub fn remove_xattr(&self, ino: Ino, name: &[u8]) -> Result<(), VfsError> {
        self.xattrs.remove_xattr(ino, name, Checks::All)
    }

    /// Creates a hard link.
    ///
    /// # Errors
    /// `Exists`, `NotPermitted` or `TooManyLinks`.
    pub fn link(&self, ino: Ino, parent: Ino, name: &Name) -> Result<InodeRecord, VfsError> {
        let protected = self.directories.link(ino, parent, name, Checks::All)?;
        self.finish(self.syncs.protect_steps(protected))?;
        self.attributes.get(ino)
    }

    /// Removes a directory entry that is not a directory.
    ///
    /// # Errors
    /// `NotFound` or `IsADirectory`.
    pub fn unlink(&self, parent: Ino, name: &Name) -> Result<(), VfsError> {
        self.directories.unlink(parent, name, Checks::All)
    }

    /// Removes an empty directory.
    ///
    /// # Errors
    /// `NotFound`, `NotADirectory`, `NotEmpty`.
    pub fn remove_directory(&self, parent: Ino, name: &Name) -> Result<(), VfsError> {
        self.directories.remove_directory(parent, name, Checks::All)
    }

    /// Implements `renameat2`.
    ///
    /// # Errors
    /// `NotFound`, `Exists` (for `NoReplace`), `NotADirectory`, `IsADirectory`, `NotEmpty`,
    /// `Invalid` (moving a directory into itself), `TooManyLinks`, `CrossesQuota` or
    /// `QuotaExceeded`.
    pub fn rename(
        &self,
        from: (Ino, &Name),
        to: (Ino, &Name),
        mode: RenameMode,
    ) -> Result<(), VfsError> {
        let (old_parent, old_name) = from;
        let (new_parent, new_name) = to;
        let from = EntryName { parent: old_parent, name: old_name };
        let to = EntryName { parent: new_parent, name: new_name };
        let protected = self.directories.rename(from, to, mode, Checks::All)?;
        self.finish(self.syncs.protect_steps(protected))
    }

    /// Sets an extended attribute.
    ///
    /// # Errors
    /// `EPERM` for a read-only virtual attribute, `EINVAL` for an invalid policy, `E2BIG` or
    /// `ERANGE` for a bad length, and `Exists` or `NoAttribute` depending on the flags.
    pub fn set_xattr(
        &self,
        ino: Ino,
        name: &[u8],
        value: &[u8],
        (create, replace): (bool, bool),
    ) -> Result<(), VfsError> {
        self.xattrs.set_xattr(ino, name, value, XattrFlags { create, replace }, Checks::All)
    }

    /// Creates an inode with the current time and exactly the given mode.
    ///
    /// # Errors
    /// See [`Vfs::create`].
    pub fn make(
        &self,
        parent: Ino,
        name: &Name,
        kind: FileKind,
        (mode, rdev): (u32, u32),
        (uid, gid): (u32, u32),
        target: &[u8],
    ) -> Result<Created, VfsError> {
        let target = target.to_vec();
        let now = self.shared.clock.now();
        self.create(parent, name, &NewNode { kind, mode, umask: None, uid, gid, rdev, target, now })
    }

    /// Creates an inode on behalf of a process, restricting the mode by its umask or by the
    /// directory's default ACL.
    ///
    /// # Errors
    /// See [`Vfs::create`].
    pub fn make_masked(
        &self,
        parent: Ino,
        name: &Name,
        kind: FileKind,
        (mode, umask, rdev): (u32, u32, u32),
        (uid, gid): (u32, u32),
        target: &[u8],
    ) -> Result<Created, VfsError> {
        let umask = Some(umask);
        let target = target.to_vec();
        let now = self.shared.clock.now();
        self.create(parent, name, &NewNode { kind, mode, umask, uid, gid, rdev, target, now })
    }

    /// The steps of a copy between files; see [`Vfs::copy_range`].
    pub fn copy_steps(
        self: &Arc<Self>,
        (from, from_offset): (HandleId, u64),
        (to, to_offset): (HandleId, u64),
        len: u64,
    ) -> impl FnMut() -> Result<Step<u64, VfsError>, VfsError> + Send + use<> {
        self.files.copy_steps(from, from_offset, to, to_offset, len)
    }

    /// The steps of [`Vfs::flush`].
    pub fn flush_steps(self: &Arc<Self>, id: HandleId) -> impl FnMut() -> SyncStep + Send + use<> {
        self.syncs.flush_steps(id)
    }

    /// The steps of [`Vfs::fsync`].
    pub fn fsync_steps(self: &Arc<Self>, id: HandleId) -> impl FnMut() -> SyncStep + Send + use<> {
        self.syncs.fsync_steps(id)
    }

    /// The steps of [`Vfs::sync_directory`].
    pub fn sync_directory_steps(
        self: &Arc<Self>,
        ino: Ino,
    ) -> impl FnMut() -> Result<Step<(), VfsError>, VfsError> + Send + use<> {
        self.syncs.sync_directory_steps(ino)
    }

    /// Begins creating `name` in `parent` without a kernel request. The kernel may have cached that
    /// the name does not exist, so this blocks for up to 1.5 s, until such an entry has expired.
    pub fn begin_making(self: &Arc<Self>, parent: Ino, name: &Name) -> Making {
        self.grafts.begin_making(parent, name)
    }
}
