//! The interface between a mount and its filesystem: one call for each kernel request.
//!
//! Requests and results are plain data, and a call may answer later without holding a thread, so an
//! implementation can be remote. Each [`Entry`] of a lookup, a creation or a link carries one
//! reference, which the kernel returns through [`Operations::forget`].

use std::fs::File;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use cairnfs_base::runtime::Step;
use cairnfs_base::types::{Ino, InvalidName, Name};
use cairnfs_metadata::{InodeFlags, InodeRecord, NewNode, RenameMode};
use futures_util::future::BoxFuture;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::caller::Caller;
use super::error::{Result, VfsError};
use super::handle::{HandleId, OpenOptions};
use super::ops::attr::{SetAttr, StatFs};

pub type StepResult<T> = Result<Step<T, VfsError>>;
/// The remaining work of a request, which is called once for each step. A step blocks only on local
/// resources, and no lock is held between steps.
pub type Steps<T> = Box<dyn FnMut() -> StepResult<T> + Send>;

/// The result of a request, or the work that is left before it has one.
pub enum Response<T> {
    Ready(Result<T>),
    /// The request waits for the future, and then continues with the steps.
    Waiting(BoxFuture<'static, Result<()>>, Steps<T>),
    /// Nothing has been done yet, because the first step may block its thread for a long time.
    Blocking(Steps<T>),
}

impl<T> Response<T> {
    /// Runs the first step on this thread.
    pub fn start(mut steps: impl FnMut() -> StepResult<T> + Send + 'static) -> Self {
        match steps() {
            Ok(Step::Done(value)) => Self::Ready(Ok(value)),
            Ok(Step::Wait(wait)) => Self::Waiting(wait, Box::new(steps)),
            Err(error) => Self::Ready(Err(error)),
        }
    }
}

/// The times for which the kernel may cache the attributes and the name in a reply.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct CacheTimes {
    pub attributes: Duration,
    pub entry: Duration,
}

impl CacheTimes {
    /// Returns these times if the kernel may cache the reply, and otherwise zero.
    pub fn only_if(self, may_cache: bool) -> Self {
        if may_cache { self } else { Self::default() }
    }
}

/// An inode's attributes, as a reply gives them to the kernel.
#[derive(Serialize, Deserialize)]
pub(crate) struct Entry {
    pub ino: Ino,
    pub record: InodeRecord,
    pub times: CacheTimes,
    /// The file's reads and writes may bypass the page cache, so small ones are slow.
    #[serde(skip)]
    pub prefers_large_io: bool,
}

/// The result of looking up a name.
#[expect(clippy::large_enum_variant, reason = "a lookup must not allocate for its result")]
pub(crate) enum Lookup {
    Found(Entry),
    /// The name does not exist, and the kernel may remember that for this long.
    Absent(Duration),
}

/// A new handle, and how the kernel is to treat it.
#[derive(Clone, Copy)]
pub(crate) struct Opened {
    pub id: HandleId,
    /// The pages that the kernel has of the file are still valid.
    pub keeps_pages: bool,
    /// A close may have to wait or report an error.
    pub needs_flush: bool,
    /// Reads and writes bypass the page cache.
    pub is_direct: bool,
}

/// The attributes of a file, and the handle with which it was just opened.
pub(crate) struct OpenedEntry {
    pub entry: Entry,
    pub opened: Opened,
}

/// An offset in an open file.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Position {
    pub ino: Ino,
    pub handle: HandleId,
    pub offset: u64,
}

/// The properties of one write request.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct WriteMode {
    /// The kernel writes back pages of a memory mapping.
    pub is_mapped: bool,
    /// The write clears setuid and setgid.
    pub revokes_privileges: bool,
    /// Overrides the append mode of the open, which `fcntl` can change.
    pub appends: Option<bool>,
}

/// Validates a name from the kernel. Fails with `ENAMETOOLONG` or `EINVAL`.
pub(crate) fn parse_name(name: &[u8]) -> Result<Name> {
    Name::new(name).map_err(|error| match error {
        InvalidName::TooLong => Errno::NAMETOOLONG.into(),
        InvalidName::Malformed => Errno::INVAL.into(),
    })
}

/// The requests of a mount. The kernel has checked their permissions.
pub(crate) trait Operations: Send + Sync {
    /// Returns whether another machine may change the tree.
    fn is_shared(&self) -> bool;
    /// Notes that the kernel can map a file whose handle bypasses the page cache (Linux 6.6).
    fn allow_direct_io(&self);
    /// Looks up `name` in `parent`. The name may be `.` or `..`, by which NFS servers find an inode
    /// from its number.
    fn lookup(&self, parent: Ino, name: &[u8]) -> Response<Lookup>;
    /// Drops this many of the kernel's references to an inode.
    fn forget(&self, ino: Ino, references: u64);
    /// Drops all of the kernel's references, as at an unmount.
    fn forget_all(&self);
    /// Returns the attributes of an inode, including its uncommitted changes.
    fn attributes(&self, ino: Ino) -> Response<Entry>;
    /// Returns the attributes that the kernel requests before a read, to check whether its cached
    /// pages are still valid. No program sees them.
    fn revalidate(&self, ino: Ino) -> Response<Entry>;
    fn set_attributes(&self, ino: Ino, set: SetAttr) -> Response<Entry>;
    /// Returns the flags of chattr(1), such as immutable and append-only.
    fn flags(&self, ino: Ino) -> Response<InodeFlags>;
    fn set_flags(&self, ino: Ino, flags: InodeFlags, caller: Caller) -> Response<()>;
    fn read_link(&self, ino: Ino) -> Response<Vec<u8>>;
    /// Creates an inode without opening it. The filesystem replaces the time in `node` with its
    /// own, as it does in `create` and `create_unnamed`.
    fn make(&self, parent: Ino, name: &Name, node: NewNode) -> Response<Entry>;
    /// Creates and opens a file. Unless `is_exclusive` is set, this may open a file that another
    /// machine has just created.
    fn create(
        &self,
        parent: Ino,
        name: &Name,
        node: NewNode,
        options: OpenOptions,
        is_exclusive: bool,
    ) -> Response<OpenedEntry>;
    /// Creates and opens a file without a name (`O_TMPFILE`). It may be given one later only if
    /// `is_linkable` is set.
    fn create_unnamed(
        &self,
        parent: Ino,
        node: NewNode,
        options: OpenOptions,
        is_linkable: bool,
    ) -> Response<OpenedEntry>;
    fn link(&self, ino: Ino, parent: Ino, name: Name) -> Response<Entry>;
    fn unlink(&self, parent: Ino, name: Name) -> Response<()>;
    fn remove_directory(&self, parent: Ino, name: &Name) -> Response<()>;
    fn rename(
        &self,
        parent: Ino,
        name: Name,
        new_parent: Ino,
        new_name: Name,
        mode: RenameMode,
    ) -> Response<()>;
    fn open(&self, ino: Ino, options: OpenOptions) -> Response<Opened>;
    /// Supports FUSE passthrough: calls `accept` with a local file that has the same bytes as
    /// `ino`, if there is one that cannot change.
    fn lend(&self, ino: Ino, accept: &mut dyn FnMut(&File) -> io::Result<()>) -> Result<()>;
    /// Reads up to `len` bytes. The result is shorter at the end of the file.
    fn read(&self, position: Position, len: usize) -> Response<Bytes>;
    fn write(&self, position: Position, data: &[u8], mode: WriteMode) -> Response<()>;
    /// Allocates, zeroes or deallocates a range. `mode` is that of fallocate(2).
    fn fallocate(&self, position: Position, len: u64, mode: i32, caller: Caller) -> Response<()>;
    /// Returns the offset of the next hole if `to_hole` is set, and otherwise that of the next
    /// data.
    fn seek(&self, from: Position, to_hole: bool) -> Response<u64>;
    /// Copies up to `len` bytes between open files, and returns the number copied.
    fn copy(&self, from: Position, to: Position, len: u64, caller: Caller) -> Response<u64>;
    /// Serves a close by the process whose POSIX locks have this `owner`.
    fn flush(&self, id: HandleId, owner: u64) -> Response<()>;
    fn fsync(&self, id: HandleId) -> Response<()>;
    /// Records that a signal has ended the wait of a `flush` or `fsync`.
    fn interrupted(&self, id: HandleId);
    /// Frees a handle after its last descriptor has been closed.
    fn release(&self, id: HandleId) -> Response<()>;
    fn sync_directory(&self, ino: Ino) -> Response<()>;
    fn stat_fs(&self, ino: Ino) -> Response<StatFs>;
    fn get_xattr(&self, ino: Ino, name: &[u8], caller: Caller) -> Response<Vec<u8>>;
    /// Sets an extended attribute. `flags` are those of setxattr(2).
    fn set_xattr(
        &self,
        ino: Ino,
        name: Vec<u8>,
        value: Vec<u8>,
        flags: i32,
        caller: Caller,
    ) -> Response<()>;
    fn list_xattrs(&self, ino: Ino) -> Response<Vec<Vec<u8>>>;
    fn remove_xattr(&self, ino: Ino, name: Vec<u8>) -> Response<()>;
}
