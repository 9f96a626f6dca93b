//! The filesystem behind a mount, and the rules for what the kernel may cache of it.
//!
//! On a cluster's node the [`Vfs`] is replaced when the node's role changes, while the kernel keeps
//! its inodes and open files. [`ActiveVfs`] therefore passes each request to the current one.
//!
//! If no other machine writes the tree, the kernel caches replies for long and keeps a file's pages
//! across opens. On a shared mount, replies expire quickly, and each open checks whether the file
//! has changed since the previous one.
//!
//! An import or a restore changes the tree without a request from the kernel, and can race with a
//! reply. A request therefore takes a `version` before it reads an inode, and lets the kernel cache
//! the reply only if the [`Vfs`] confirms that no such change has interfered since that version.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cairnfs_base::runtime::{Step, buffers};
use cairnfs_base::types::{Acl, HIDDEN, Ino, Name, Timestamp, acl};
use cairnfs_metadata::{
    Checks, EntryName, InodeFlags, InodeRecord, NewNode, RenameMode, XattrFlags,
};
use parking_lot::{RwLock, RwLockReadGuard};
use quick_cache::sync::Cache;
use rustix::io::Errno;

use super::appends::{Appends, may_grow};
use super::caller::Caller;
use super::error::{Result, VfsError};
use super::filesystem::Vfs;
use super::handle::{HandleId, OpenOptions};
use super::interface::{
    CacheTimes, Entry, Lookup, Opened, OpenedEntry, Operations, Position, Response, WriteMode,
    parse_name,
};
use super::ops::attr::{SetAttr, StatFs};
use super::ops::dir::DirEntry;
use super::ops::dir::NewlyProtected;
use super::ops::orphans::ReferencedInode;
use super::ops::xattr::VIRTUAL_PREFIX;
use super::read::fetched_blocks::FetchedBlocks;

/// The cache time of a reply on a mount that no other machine changes. It can be long, because this
/// daemon notifies the kernel of the changes that bypass it.
const EXCLUSIVE_TTL: Duration = Duration::from_hours(1);
/// The cache time of a reply on a mount that other machines share. After this machine has stopped
/// writing, another one must wait this long before it changes the tree.
pub const SHARED_TTL: Duration = Duration::from_secs(1);
/// Number of files whose pages the kernel may keep from one open to the next.
pub(super) const CACHED_FILES: usize = 65_536;

/// Identifies a state of a file. If two stamps differ, pages cached under the first may be stale.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct ChangeStamp {
    version: u64,
    ctime: Timestamp,
}

impl From<&InodeRecord> for ChangeStamp {
    fn from(record: &InodeRecord) -> Self {
        Self { version: record.version, ctime: record.ctime }
    }
}

/// Implements [`Operations`] on the current [`Vfs`], and decides what the kernel may cache.
pub struct ActiveVfs {
    /// The filesystem. A request that waits in [`Self::retrying`] has a clone of the outer `Arc`,
    /// so that its next attempt runs on the replacement, if there is one by then.
    current: Arc<RwLock<Arc<Vfs>>>,
    /// On a mount whose tree other machines change: each file's stamp at its last open.
    open_stamps: Option<Cache<Ino, ChangeStamp>>,
    /// The files that are being appended to. They are tracked only on a shared mount.
    appends: Option<Appends>,
    /// The kernel can map a file whose handle bypasses the page cache.
    allows_direct_io: AtomicBool,
}

impl ActiveVfs {
    /// Wraps `vfs`. `is_shared` says that another machine writes the tree, or may do so later.
    pub fn new(vfs: Arc<Vfs>, is_shared: bool) -> Arc<Self> {
        let open_stamps = is_shared.then(|| Cache::new(CACHED_FILES));
        Arc::new(Self {
            current: Arc::new(RwLock::new(vfs)),
            open_stamps,
            appends: is_shared.then(Appends::new),
            allows_direct_io: AtomicBool::default(),
        })
    }

    /// Returns the filesystem, which is not replaced while the guard exists.
    pub fn get(&self) -> RwLockReadGuard<'_, Arc<Vfs>> {
        self.current.read_recursive()
    }

    /// Returns the cache times of a reply that the kernel may keep.
    fn cache_times(&self) -> CacheTimes {
        if !self.is_shared() {
            return CacheTimes { attributes: EXCLUSIVE_TTL, entry: EXCLUSIVE_TTL };
        }
        let entry = if self.may_cache_names() { SHARED_TTL } else { Duration::ZERO };
        CacheTimes { attributes: SHARED_TTL, entry }
    }

    /// Returns whether every change to a name passes through this machine, as it does on a writer.
    fn may_cache_names(&self) -> bool {
        !self.is_shared() || self.get().base.access.refuse_fenced().is_ok()
    }

    /// Returns whether the pages that the kernel has of a file are valid for this new handle.
    /// Also records the file's stamp, for the comparison at its next open.
    fn keeps_pages(&self, id: HandleId) -> bool {
        let Some(open_stamps) = &self.open_stamps else { return true };
        let vfs = self.get();
        let Ok(ino) = vfs.shared.handles.get(id).map(|handle| handle.node.ino) else {
            return false;
        };
        let Ok(record) = vfs.attributes.get(ino) else { return false };

        let stamp = ChangeStamp::from(&record);
        let previous_stamp = open_stamps.get(&ino);
        open_stamps.insert(ino, stamp);

        // If this machine has been the writer since an earlier open, every change to the data has
        // passed through the kernel. The pages are then valid even though the stamp has changed.
        if !vfs.base.following.is_following()
            && let Some(appends) = &self.appends
            && appends.note_open(ino, &record)
        {
            return true;
        }
        previous_stamp == Some(stamp)
    }

    /// Returns whether another machine may have changed an open file and set its mtime back, so
    /// that the kernel would keep its pages. A write sets mtime and ctime to the same value, so
    /// they differ if the mtime was set afterwards.
    fn mtime_may_hide_change(&self, ino: Ino, record: &InodeRecord) -> bool {
        let Some(open_stamps) = &self.open_stamps else { return false };
        let vfs = self.get();
        record.mtime != record.ctime
            && vfs.base.following.is_following()
            && vfs.shared.nodes.get(ino).is_some()
            && open_stamps.get(&ino) != Some(ChangeStamp::from(record))
    }

    /// Builds the reply for an inode. Unless `may_cache` is set, the kernel must not cache it.
    fn entry(&self, ino: Ino, record: InodeRecord, may_cache: bool) -> Entry {
        if self.appends.as_ref().is_some_and(|appends| appends.is_growing(ino, &record)) {
            // An invalidation that arrives before the reply makes the kernel pass the attributes on
            // to `stat` without caching them. So it keeps the file's pages (see `appends`).
            self.get().base.kernel.invalidate_attributes(ino);
        }

        let is_cacheable = may_cache && !self.mtime_may_hide_change(ino, &record);
        let times = if is_cacheable { self.cache_times() } else { CacheTimes::default() };
        let prefers_large_io = self.is_shared() && self.get().base.following.is_following();
        Entry { ino, record, times, prefers_large_io }
    }

    /// Builds the reply for an inode that this request has created.
    fn created_entry(&self, ino: Ino, record: InodeRecord) -> Entry {
        let may_cache = true;
        self.entry(ino, record, may_cache)
    }

    /// Returns whether the reads and writes of a new handle must bypass the page cache.
    fn is_direct(&self, id: HandleId) -> bool {
        let vfs = self.get();
        if !self.allows_direct_io.load(Ordering::Relaxed) {
            // This kernel refuses a shared mapping of a handle that bypasses the cache. That keeps
            // a program from overwriting an append-only file through a mapping.
            return vfs.files.may_only_append(id);
        }

        let Ok(ino) = vfs.shared.handles.get(id).map(|handle| handle.node.ino) else { return true };
        if vfs.base.access.refuse_fenced().is_ok() {
            // This mount is the writer, and this kernel allows the mapping. The reads and writes of
            // an append-only file must then bypass the pages that a mapping may have changed.
            return vfs.base.inodes.flags(ino).map_or(true, |flags| flags.append_only);
        }

        // Another machine is the writer. A read through the page cache that races with one of its
        // appends could return zeros (see `appends`).
        vfs.attributes
            .get(ino)
            .map_or(true, |record| may_grow(ino, &record, vfs.shared.clock.now()))
    }

    /// Decides how the kernel is to treat a new handle.
    fn opened(&self, id: HandleId) -> Opened {
        let vfs = self.get();
        Opened {
            id,
            keeps_pages: self.keeps_pages(id),
            needs_flush: vfs.close_waits(id),
            is_direct: self.is_direct(id),
        }
    }

    /// Creates an inode, and takes the kernel reference that its entry carries.
    fn create_referenced(&self, parent: Ino, name: &Name, node: NewNode) -> Result<Entry> {
        let vfs = self.get();
        let created = vfs.create(parent, name, &NewNode { now: vfs.shared.clock.now(), ..node })?;
        vfs.orphans.add_reference(created.ino);
        Ok(self.created_entry(created.ino, created.inode))
    }

    fn create_and_open(
        &self,
        parent: Ino,
        name: &Name,
        node: NewNode,
        options: OpenOptions,
    ) -> Result<OpenedEntry> {
        let entry = self.create_referenced(parent, name, node)?;
        // If the open fails, the kernel never learns of the reference, so it is dropped here.
        let id =
            self.get().open_file(entry.ino, options).inspect_err(|_| self.forget(entry.ino, 1))?;
        Ok(OpenedEntry { entry, opened: self.opened(id) })
    }

    /// Serves a request that locks a file's state. While the file is being committed or a block is
    /// missing, the request waits without holding a thread or a lock. Then `work` runs again from
    /// the start.
    pub(super) fn retrying<T>(
        &self,
        work: impl Fn(&Vfs) -> Result<T> + Send + 'static,
    ) -> Response<T> {
        let current = Arc::clone(&self.current);
        let fetched = FetchedBlocks::default();
        Response::start(move || {
            let vfs = current.read_recursive();
            vfs.base.fetch.with_fetched(&fetched, || work(&vfs))
        })
    }

    /// Like [`Self::retrying`], for a request that gives an inode a name. Its `reply` follows the
    /// wait for the files that the `change` has protected.
    fn change_name<T>(
        &self,
        change: impl Fn(&Vfs) -> Result<NewlyProtected> + Send + 'static,
        reply: impl Fn(&Vfs) -> Result<T> + Send + 'static,
    ) -> Response<T> {
        let current = Arc::clone(&self.current);
        let fetched = FetchedBlocks::default();
        let mut protection = None;
        Response::start(move || {
            let vfs = current.read_recursive();
            let steps = match &mut protection {
                Some(steps) => steps,
                slot @ None => match vfs.base.fetch.with_fetched(&fetched, || change(&vfs))? {
                    Step::Done(files) => slot.insert(vfs.syncs.protect_steps(files)),
                    Step::Wait(wait) => return Ok(Step::Wait(wait)),
                },
            };
            match steps()? {
                Step::Done(()) => reply(&vfs).map(Step::Done),
                Step::Wait(wait) => Ok(Step::Wait(wait)),
            }
        })
    }

    /// Serves a request that changes an inode, and replies with its new attributes.
    fn change_inode(
        &self,
        ino: Ino,
        change: impl Fn(&Vfs) -> Result<InodeRecord> + Send + 'static,
    ) -> Response<Entry> {
        let version = self.get().cache_version();
        let times = self.cache_times();
        self.retrying(move |vfs| {
            let record = change(vfs)?;
            Ok(Entry {
                ino,
                record,
                times: times.only_if(vfs.may_cache(ino, version)),
                prefers_large_io: false,
            })
        })
    }

    /// Returns whether a change to a file's data must clear setuid or setgid. The kernel signals
    /// that only for writes and truncations.
    fn revokes_privileges(&self, ino: Ino, caller: &Caller) -> bool {
        // The change itself reports any error.
        self.get().has_privileges(ino).unwrap_or(false) && !caller.keeps_privileges()
    }

    /// Looks up an entry while it is being listed. Returns `None` if it is gone or unreadable,
    /// which the next lookup reports. `.` and `..` get no reference.
    pub(crate) fn listed_entry(&self, directory: Ino, listed: &DirEntry) -> Option<Entry> {
        let vfs = self.get();
        let version = vfs.cache_version();
        let ino = listed.ino;
        let record = if listed.is_dot() {
            vfs.attributes(ino).ok()?
        } else {
            vfs.orphans.reference(ino).ok()??
        };

        let may_cache = is_name_cacheable(directory, &listed.name) && vfs.may_cache(ino, version);
        Some(self.entry(ino, record, may_cache))
    }

    /// Moves the kernel's references and the open files to `successor`, which then serves all
    /// requests.
    pub fn replace(&self, successor: Arc<Vfs>) {
        let mut current = self.current.write();
        successor.take_over_from(&current);
        if let Some(appends) = &self.appends {
            appends.clear();
        }

        // The requests that wait for a commit or for patches continue on the new filesystem.
        let previous = std::mem::replace(&mut *current, successor);
        previous.base.locks.wake_readers();
    }
}

/// Returns whether the kernel may cache a name. Imports, snapshots and restore points are removed
/// without its knowledge.
fn is_name_cacheable(directory: Ino, name: &[u8]) -> bool {
    !matches!(directory, Ino::SNAPSHOTS | Ino::RESTORE_POINTS | Ino::POINTS_BY_TIME)
        && !name.starts_with(HIDDEN.as_bytes())
}

/// Finds a name, which may be `.` or `..`, and takes a kernel reference to its inode.
fn lookup_referenced(vfs: &Vfs, parent: Ino, name: &[u8]) -> Result<ReferencedInode> {
    let ino = match name {
        b"." => parent,
        b".." => {
            let (_, directory) = vfs.by_number(parent)?;
            directory.parent
        }
        _ => return vfs.orphans.lookup_referenced(parent, &parse_name(name)?),
    };
    let record = vfs.orphans.reference(ino)?.ok_or(Errno::NOENT)?;
    Ok(ReferencedInode { ino, record })
}

/// Makes one attempt of a write, after clearing setuid and setgid if `mode` requires that. Returns
/// a wait if a cache must free disk space first.
fn apply_write(
    vfs: &Vfs,
    position: Position,
    data: &[u8],
    mode: WriteMode,
    checks: Checks,
) -> Result<Step<(), VfsError>> {
    let Position { ino, handle, offset } = position;
    if mode.revokes_privileges {
        vfs.attributes.revoke_privileges(ino, checks)?;
    }

    if mode.is_mapped {
        vfs.writer.write_mapped_step(handle, offset, data, checks)
    } else {
        debug_assert_eq!(checks, Checks::All, "a replay must write at a fixed offset");
        vfs.writer.write_step(handle, offset, data, mode.appends)
    }
}

/// The [`Operations`] that a cluster's leader may replay, each with the checks that it must pass.
impl ActiveVfs {
    pub(super) fn open_with(
        &self,
        ino: Ino,
        options: OpenOptions,
        checks: Checks,
    ) -> Response<Opened> {
        let vfs = self.get();
        if !vfs.deltas.opens_by_rebuilding(ino) {
            let id = vfs.files.open_file(ino, options, checks);
            return Response::Ready(id.map(|id| self.opened(id)));
        }

        // The file is in a restore point that stores it as deltas. Its blocks must be rebuilt from
        // those first, which may have to wait for a download.
        let mut open = vfs.files.open_rebuilt_steps(ino, options);
        Response::start(move || {
            Ok(match open()? {
                Step::Done(id) => Step::Done(Opened {
                    id,
                    keeps_pages: false,
                    needs_flush: false,
                    is_direct: false,
                }),
                Step::Wait(wait) => Step::Wait(wait),
            })
        })
    }

    pub(super) fn write_with(
        &self,
        position: Position,
        data: &[u8],
        mode: WriteMode,
        checks: Checks,
    ) -> Response<()> {
        if let Some(appends) = &self.appends {
            // A memory mapping must not overwrite an append-only file.
            if mode.is_mapped && self.get().files.may_only_append(position.handle) {
                return Response::Ready(Err(Errno::PERM.into()));
            }
            appends.note_write(position.ino, position.offset, data.len());
        }

        let vfs = Arc::clone(&self.get());
        let fetched = FetchedBlocks::default();
        let attempt = move |vfs: &Vfs, data: &[u8]| {
            let write = || apply_write(vfs, position, data, mode, checks);
            vfs.base.fetch.with_fetched(&fetched, write).map(Step::flatten)
        };

        let wait = match attempt(&vfs, data) {
            Ok(Step::Wait(wait)) => wait,
            result => return Response::Ready(result.map(drop)),
        };

        // `data` borrows the request buffer, so a write that has to wait needs its own copy.
        let buffered = match vfs.base.budget.buffer_write(data) {
            Ok(buffered) => buffered,
            Err(error) => return Response::Ready(Err(error)),
        };
        let retry = move || {
            let data = buffered.bytes().map_err(|error| VfsError::Replication(error.into()))?;
            attempt(&vfs, &data)
        };
        Response::Waiting(wait, Box::new(retry))
    }

    pub(super) fn fallocate_with(
        &self,
        position: Position,
        len: u64,
        mode: i32,
        caller: &Caller,
        checks: Checks,
    ) -> Response<()> {
        let Position { ino, handle, offset } = position;
        let must_revoke = self.revokes_privileges(ino, caller);
        self.retrying(move |vfs| {
            if must_revoke {
                vfs.attributes.revoke_privileges(ino, checks)?;
            }
            vfs.writer.fallocate(handle, offset..offset.saturating_add(len), mode, checks)
        })
    }

    pub(super) fn set_attributes_with(
        &self,
        ino: Ino,
        mut set: SetAttr,
        checks: Checks,
    ) -> Response<Entry> {
        // A truncation needs to clear setuid and setgid only if the file has them.
        if set.no_privileges && set.size.is_some() {
            // If the record cannot be read, the change itself fails.
            set.no_privileges = self.get().has_privileges(ino).unwrap_or(false);
        }
        self.change_inode(ino, move |vfs| vfs.attributes.set_attributes(ino, &set, checks))
    }

    pub(super) fn set_xattr_with(
        &self,
        ino: Ino,
        name: Vec<u8>,
        value: Vec<u8>,
        flags: i32,
        caller: Caller,
        checks: Checks,
    ) -> Response<()> {
        let flags = XattrFlags {
            create: flags & libc::XATTR_CREATE != 0,
            replace: flags & libc::XATTR_REPLACE != 0,
        };
        self.retrying(move |vfs| {
            if name != acl::ACCESS && name != acl::DEFAULT {
                return vfs.xattrs.set_xattr(ino, &name, &value, flags, checks);
            }
            let list = Acl::parse(&value).ok_or(Errno::INVAL)?;
            // Only root and members of the file's group keep its setgid bit.
            let group = vfs.attributes(ino)?.gid;
            let is_member =
                caller.is_root() || caller.gid == Some(group) || caller.groups().contains(&group);
            let clears_setgid = !is_member;
            vfs.xattrs.set_acl(ino, &name, &list, clears_setgid, checks)
        })
    }

    pub(super) fn remove_xattr_with(
        &self,
        ino: Ino,
        name: Vec<u8>,
        checks: Checks,
    ) -> Response<()> {
        self.retrying(move |vfs| vfs.xattrs.remove_xattr(ino, &name, checks))
    }
}

impl Operations for ActiveVfs {
    fn is_shared(&self) -> bool {
        self.open_stamps.is_some()
    }

    fn allow_direct_io(&self) {
        self.allows_direct_io.store(true, Ordering::Relaxed);
    }

    fn lookup(&self, parent: Ino, name: &[u8]) -> Response<Lookup> {
        let vfs = self.get();
        let version = vfs.cache_version();
        let found = lookup_referenced(&vfs, parent, name);

        let is_cacheable = is_name_cacheable(parent, name);
        let result = match found {
            Ok(ReferencedInode { ino, record }) => {
                let may_cache = is_cacheable && vfs.may_cache(ino, version);
                Ok(Lookup::Found(self.entry(ino, record, may_cache)))
            }
            Err(error)
                if error.has_errno(Errno::NOENT) && is_cacheable && self.may_cache_names() =>
            {
                // If a lease is granted, the kernel may cache for that long that the name does not
                // exist. Otherwise it gets the plain error.
                vfs.negative_lease(parent, name, version).map(Lookup::Absent).ok_or(error)
            }
            Err(error) => Err(error),
        };
        Response::Ready(result)
    }

    fn forget(&self, ino: Ino, references: u64) {
        self.get().orphans.forget(ino, references);
    }

    fn forget_all(&self) {
        self.get().orphans.forget_all();
    }

    fn attributes(&self, ino: Ino) -> Response<Entry> {
        let vfs = self.get();
        let version = vfs.cache_version();
        Response::Ready(
            vfs.attributes(ino).map(|record| self.entry(ino, record, vfs.may_cache(ino, version))),
        )
    }

    fn revalidate(&self, ino: Ino) -> Response<Entry> {
        match self.attributes(ino) {
            Response::Ready(Ok(entry)) if self.mtime_may_hide_change(ino, &entry.record) => {
                // A different mtime makes the kernel drop the pages, and `stat` sends a new
                // request.
                let record = InodeRecord { mtime: entry.record.ctime, ..entry.record };
                Response::Ready(Ok(Entry { record, times: CacheTimes::default(), ..entry }))
            }
            response => response,
        }
    }

    fn set_attributes(&self, ino: Ino, set: SetAttr) -> Response<Entry> {
        self.set_attributes_with(ino, set, Checks::All)
    }

    fn flags(&self, ino: Ino) -> Response<InodeFlags> {
        Response::Ready(self.get().base.inodes.flags(ino))
    }

    fn set_flags(&self, ino: Ino, flags: InodeFlags, caller: Caller) -> Response<()> {
        self.retrying(move |vfs| {
            // Before Linux 5.13, the kernel checks nothing.
            if !caller.is_root() && vfs.base.inodes.flags(ino)? != flags {
                return Err(Errno::PERM.into());
            }
            vfs.attributes.set_flags(ino, flags)
        })
    }

    fn read_link(&self, ino: Ino) -> Response<Vec<u8>> {
        Response::Ready(self.get().read_link(ino))
    }

    fn make(&self, parent: Ino, name: &Name, node: NewNode) -> Response<Entry> {
        Response::Ready(self.create_referenced(parent, name, node))
    }

    fn create(
        &self,
        parent: Ino,
        name: &Name,
        node: NewNode,
        options: OpenOptions,
        _is_exclusive: bool,
    ) -> Response<OpenedEntry> {
        let options = OpenOptions { truncate: false, ..options };
        Response::Ready(self.create_and_open(parent, name, node, options))
    }

    fn create_unnamed(
        &self,
        parent: Ino,
        node: NewNode,
        options: OpenOptions,
        is_linkable: bool,
    ) -> Response<OpenedEntry> {
        let created = self.get().files.open_unnamed(parent, node, options, is_linkable);
        Response::Ready(created.map(|file| OpenedEntry {
            entry: self.created_entry(file.ino, file.record),
            opened: self.opened(file.handle),
        }))
    }

    fn link(&self, ino: Ino, parent: Ino, name: Name) -> Response<Entry> {
        let version = self.get().cache_version();
        let times = self.cache_times();
        let link = move |vfs: &Vfs| vfs.directories.link(ino, parent, &name, Checks::All);
        self.change_name(link, move |vfs| {
            let record = vfs.attributes.get(ino)?;
            vfs.orphans.add_reference(ino);
            let times = times.only_if(vfs.may_cache(ino, version));
            Ok(Entry { ino, record, times, prefers_large_io: false })
        })
    }

    fn unlink(&self, parent: Ino, name: Name) -> Response<()> {
        self.retrying(move |vfs| vfs.unlink(parent, &name))
    }

    fn remove_directory(&self, parent: Ino, name: &Name) -> Response<()> {
        Response::Ready(self.get().remove_directory(parent, name))
    }

    fn rename(
        &self,
        parent: Ino,
        name: Name,
        new_parent: Ino,
        new_name: Name,
        mode: RenameMode,
    ) -> Response<()> {
        let rename = move |vfs: &Vfs| {
            let from = EntryName { parent, name: &name };
            let to = EntryName { parent: new_parent, name: &new_name };
            vfs.directories.rename(from, to, mode, Checks::All)
        };
        self.change_name(rename, |_| Ok(()))
    }

    fn open(&self, ino: Ino, options: OpenOptions) -> Response<Opened> {
        self.open_with(ino, options, Checks::All)
    }

    fn lend(&self, ino: Ino, accept: &mut dyn FnMut(&File) -> io::Result<()>) -> Result<()> {
        self.get().lend(ino, accept).map(drop)
    }

    fn read(&self, position: Position, len: usize) -> Response<Bytes> {
        let Position { handle, offset, .. } = position;
        self.retrying(move |vfs| {
            let mut read_len = 0;
            let buffer = buffers::filled(len, |buffer| {
                vfs.read(handle, offset, buffer).map(|count| read_len = count)
            })?;
            Ok(buffer.slice(..read_len))
        })
    }

    fn write(&self, position: Position, data: &[u8], mode: WriteMode) -> Response<()> {
        self.write_with(position, data, mode, Checks::All)
    }

    fn fallocate(&self, position: Position, len: u64, mode: i32, caller: Caller) -> Response<()> {
        self.fallocate_with(position, len, mode, &caller, Checks::All)
    }

    fn seek(&self, from: Position, to_hole: bool) -> Response<u64> {
        self.retrying(move |vfs| vfs.seek(from.handle, from.offset, to_hole))
    }

    fn copy(&self, from: Position, to: Position, len: u64, caller: Caller) -> Response<u64> {
        let mut must_revoke = self.revokes_privileges(to.ino, &caller);
        let vfs = Arc::clone(&self.get());
        let mut copy = vfs.files.copy_steps(from.handle, from.offset, to.handle, to.offset, len);
        Response::Blocking(Box::new(move || {
            // This closure runs again after each wait, but the bits are cleared only once.
            if std::mem::take(&mut must_revoke) {
                vfs.attributes.revoke_privileges(to.ino, Checks::All)?;
            }
            copy()
        }))
    }

    fn flush(&self, id: HandleId, _lock_owner: u64) -> Response<()> {
        let vfs = Arc::clone(&self.get());
        let steps = vfs.flush_steps(id);
        // A flush that does not wait only queues the commit.
        if vfs.flush_waits(id) {
            Response::Blocking(Box::new(steps))
        } else {
            Response::start(steps)
        }
    }

    fn fsync(&self, id: HandleId) -> Response<()> {
        Response::Blocking(Box::new(self.get().fsync_steps(id)))
    }

    fn interrupted(&self, id: HandleId) {
        self.get().interrupted(id);
    }

    fn release(&self, id: HandleId) -> Response<()> {
        Response::Ready(self.get().release(id))
    }

    fn sync_directory(&self, ino: Ino) -> Response<()> {
        Response::Blocking(Box::new(self.get().sync_directory_steps(ino)))
    }

    fn stat_fs(&self, ino: Ino) -> Response<StatFs> {
        Response::Ready(self.get().stat_fs(ino))
    }

    fn get_xattr(&self, ino: Ino, name: &[u8], caller: Caller) -> Response<Vec<u8>> {
        if !name.starts_with(VIRTUAL_PREFIX) {
            return Response::Ready(self.get().get_xattr(ino, name));
        }
        // A virtual attribute is computed on request. For a CID, that may take long.
        Response::Blocking(Box::new(self.get().xattrs.get_xattr_steps_as(ino, name, caller)))
    }

    fn set_xattr(
        &self,
        ino: Ino,
        name: Vec<u8>,
        value: Vec<u8>,
        flags: i32,
        caller: Caller,
    ) -> Response<()> {
        self.set_xattr_with(ino, name, value, flags, caller, Checks::All)
    }

    fn list_xattrs(&self, ino: Ino) -> Response<Vec<Vec<u8>>> {
        Response::Ready(self.get().list_xattrs(ino))
    }

    fn remove_xattr(&self, ino: Ino, name: Vec<u8>) -> Response<()> {
        self.remove_xattr_with(ino, name, Checks::All)
    }
}
