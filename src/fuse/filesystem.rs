//! The FUSE request handlers. Each decodes a request, calls a `Vfs` method and encodes the reply.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use fuser::{
    AccessFlags, BsdFileFlags, CopyFileRangeFlags, Errno, FileAttr, FileHandle, Filesystem, Forget,
    INodeNo, IoctlFlags, KernelConfig, LockOwner, OpenFlags, Owner, RenameFlags, ReplyAttr,
    ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl,
    ReplyLseek, ReplyOpen, ReplyStatfs, ReplyStatx, ReplyWrite, ReplyXattr, Request, StatxAttr,
    StatxMask, TimeOrNow, WriteFlags,
};
use parking_lot::RwLockReadGuard;

use super::busy_poll::BusyPoll;
use super::caller::{keeps_privileges, supplementary_groups};
use super::decode::{create_options, name, open_options, rename_mode};
use super::ioctl::Ioctl;
use super::passthrough::Passthrough;
use super::readdirplus::ReaddirplusHeuristic;
use super::reply::{
    GENERATION, NEGATIVE_ENTRY, attributes, file_type, is_cacheable, kind_of_mode, open_flags,
    send_created, send_empty, send_entry, send_opened, send_statfs, send_xattr, set_time,
};
use super::requests::{Job, Requests, timed};
use crate::metadata::{Created, InodeRecord};
use crate::runtime::{Held, Step, buffers, failpoint};
use crate::types::{Acl, FileKind, Ino, acl};
use crate::vfs::{ActiveVfs, Brought, DirEntry, HandleId, SetAttr, Vfs, VfsError};

/// Reads of at least this size are kernel readahead, which sends several requests concurrently.
const READ_AHEAD: u32 = 128 << 10;

pub(super) struct CairnFs {
    pub active: Arc<ActiveVfs>,
    pub requests: Arc<Requests>,
    pub busy_poll: Arc<BusyPoll>,
    pub readdirplus: ReaddirplusHeuristic,
    pub passthrough: Option<Passthrough>,
}

impl CairnFs {
    fn vfs(&self) -> RwLockReadGuard<'_, Arc<Vfs>> {
        self.active.get()
    }

    /// Creates an inode and takes the kernel's reference to it.
    fn make(
        &self,
        owner: Owner,
        parent: INodeNo,
        wanted: &OsStr,
        kind: FileKind,
        (mode, umask, rdev, target): (u32, u32, u32, &[u8]),
    ) -> Result<(Ino, InodeRecord), Errno> {
        let wanted = name(wanted)?;
        let owner = (owner.uid, owner.gid);
        let bits = (mode, umask, rdev);
        let made = || self.vfs().make_masked(Ino(parent.0), &wanted, kind, bits, owner, target);
        let Created { ino, inode, .. } = timed("create", made)?;
        self.vfs().orphans.add_reference(ino);
        Ok((ino, inode))
    }

    /// Serves a request that locks a file's state. While the file is being committed or a block is
    /// missing, the request waits without holding a thread or a lock.
    fn serve<T: Send + 'static>(
        &self,
        operation: &'static str,
        request: &Request,
        mut work: impl FnMut(&Vfs) -> Result<T, VfsError> + Send + 'static,
        send: impl FnOnce(Result<T, Errno>) + Send + 'static,
    ) {
        let (active, brought) = (Arc::clone(&self.active), Brought::default());
        let step = move || {
            let vfs = active.get();
            vfs.near(&brought, || work(&vfs))
        };
        self.requests.run(Job::new(operation, request, step, send));
    }

    /// Returns whether this change to a file's data must clear setuid or setgid. The kernel signals
    /// that only for writes and truncations.
    fn revokes(&self, request: &Request, ino: Ino) -> bool {
        // The change itself reports any error.
        self.vfs().has_privileges(ino).unwrap_or(false) && !keeps_privileges(request)
    }

    /// The attributes of an inode, and how long the kernel may cache them.
    fn stat(&self, ino: INodeNo) -> Result<(Duration, FileAttr), Errno> {
        failpoint::reach("fuse.getattr.taken");
        let (ino, seen) = (Ino(ino.0), self.vfs().seen());
        let row = timed("getattr", || self.vfs().attributes(ino))?;
        let times = self.active.cache_times(self.vfs().may_keep(ino, seen));
        Ok((times.attributes, attributes(ino, &row)))
    }

    /// Finds an inode by its number, for `open_by_handle_at` and NFS servers
    /// (Documentation/filesystems/nfs/exporting.rst).
    fn lookup_number(&self, ino: Ino) -> Result<(Ino, InodeRecord), VfsError> {
        Ok((ino, self.vfs().orphans.reference(ino)?.ok_or(rustix::io::Errno::NOENT)?))
    }
}

impl Filesystem for CairnFs {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        super::capabilities::negotiate(config, self.active.is_shared());
        self.passthrough.take_if(|_| !Passthrough::negotiate(config));
        Ok(())
    }

    fn destroy(&self) {
        self.vfs().orphans.forget_all();
    }

    fn forget(&self, _: &Request, ino: INodeNo, references: u64) {
        let _guard = self.busy_poll.enter(0);
        self.vfs().orphans.forget(Ino(ino.0), references);
    }

    fn batch_forget(&self, _: &Request, inodes: &[Forget]) {
        let _guard = self.busy_poll.enter(0);
        inodes.iter().for_each(|one| self.vfs().orphans.forget(Ino(one.ino().0), one.nlookup()));
    }

    fn lookup(&self, request: &Request, parent: INodeNo, wanted: &OsStr, reply: ReplyEntry) {
        let _guard = self.busy_poll.enter(request.pid());
        let (ino, seen) = (Ino(parent.0), self.vfs().seen());
        let found = match wanted.as_bytes() {
            b"." => timed("lookup", || self.lookup_number(ino)),
            b".." => timed("lookup", || self.lookup_number(self.vfs().by_number(ino)?.1.parent)),
            _ => name(wanted).and_then(|wanted| {
                timed("lookup", || self.vfs().orphans.lookup_referenced(ino, &wanted))
            }),
        };
        if found.as_ref().is_err_and(|error| *error == Errno::ENOENT)
            && is_cacheable(ino, wanted.as_bytes())
            && self.active.may_cache_names()
            && let Some(lease) = self.vfs().lease_absence(ino, wanted.as_bytes(), seen)
        {
            return reply.entry(&lease, &NEGATIVE_ENTRY, GENERATION);
        }
        if found.as_ref().is_ok_and(|(_, row)| row.kind != FileKind::Directory) {
            self.readdirplus.note_lookup();
        }
        let keep = found.as_ref().is_ok_and(|(ino, _)| self.vfs().may_keep(*ino, seen));
        let keep = keep && is_cacheable(ino, wanted.as_bytes());
        send_entry(reply, self.active.cache_times(keep), found);
    }

    fn getattr(&self, request: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let _guard = self.busy_poll.enter(request.pid());
        match self.stat(ino) {
            Ok((ttl, attr)) => reply.attr(&ttl, &attr),
            Err(error) => reply.error(error),
        }
    }

    fn statx(
        &self,
        request: &Request,
        ino: INodeNo,
        _: Option<FileHandle>,
        _: u32,
        _: StatxMask,
        reply: ReplyStatx,
    ) {
        let _guard = self.busy_poll.enter(request.pid());
        match self.stat(ino) {
            Ok((ttl, attr)) => {
                let mut extended = StatxAttr::from(attr);
                extended.btime = Some(attr.crtime);
                reply.statx(&ttl, &extended);
            }
            Err(error) => reply.error(error),
        }
    }

    fn setattr(
        &self,
        request: &Request,
        ino: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        atime: Option<TimeOrNow>,
        mtime: Option<TimeOrNow>,
        _: Option<SystemTime>,
        handle: Option<FileHandle>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<BsdFileFlags>,
        kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let _guard = self.busy_poll.enter(request.pid());
        let (atime, mtime) = (set_time(atime), set_time(mtime));
        let handle = handle.map(|handle| HandleId(handle.0));
        let (ino, seen) = (Ino(ino.0), self.vfs().seen());
        // An empty request is a chown that keeps both IDs, which clears the bits like any other
        // chown.
        let nothing = (mode, uid, gid, size) == (None, None, None, None)
            && atime.is_none()
            && mtime.is_none();
        // If the record cannot be read, the change itself fails.
        let revoked = kill_suid_gid && self.vfs().has_privileges(ino).unwrap_or(false);
        let no_privileges = nothing || (size.is_some() && revoked);
        let set = SetAttr { mode, uid, gid, size, handle, atime, mtime, no_privileges };
        let times = self.active.cache_times(true);
        let work = move |vfs: &Vfs| {
            let row = vfs.set_attributes(ino, &set)?;
            Ok((times.only_if(vfs.may_keep(ino, seen)), row))
        };
        self.serve("setattr", request, work, move |set| match set {
            Ok((times, row)) => reply.attr(&times.attributes, &attributes(ino, &row)),
            Err(error) => reply.error(error),
        });
    }

    fn readlink(&self, request: &Request, ino: INodeNo, reply: ReplyData) {
        let _guard = self.busy_poll.enter(request.pid());
        match timed("readlink", || self.vfs().read_link(Ino(ino.0))) {
            Ok(target) => reply.data(&target),
            Err(error) => reply.error(error),
        }
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        wanted: &OsStr,
        mode: u32,
        umask: u32,
        rdev: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let _guard = self.busy_poll.enter(request.pid());
        let made = kind_of_mode(mode)
            .ok_or(Errno::EINVAL)
            .and_then(|kind| self.make(owner, parent, wanted, kind, (mode, umask, rdev, &[])));
        send_entry(reply, self.active.cache_times(true), made);
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        wanted: &OsStr,
        mode: u32,
        umask: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let _guard = self.busy_poll.enter(request.pid());
        let made = self.make(owner, parent, wanted, FileKind::Directory, (mode, umask, 0, &[]));
        send_entry(reply, self.active.cache_times(true), made);
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        wanted: &OsStr,
        target: &Path,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let _guard = self.busy_poll.enter(request.pid());
        let target = target.as_os_str().as_bytes();
        let made = self.make(owner, parent, wanted, FileKind::Symlink, (0o777, 0, 0, target));
        send_entry(reply, self.active.cache_times(true), made);
    }

    fn unlink(&self, request: &Request, parent: INodeNo, wanted: &OsStr, reply: ReplyEmpty) {
        let _guard = self.busy_poll.enter(request.pid());
        let wanted = match name(wanted) {
            Ok(wanted) => wanted,
            Err(error) => return reply.error(error),
        };
        let work = move |vfs: &Vfs| vfs.unlink(Ino(parent.0), &wanted);
        self.serve("unlink", request, work, |done| send_empty(reply, done));
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, wanted: &OsStr, reply: ReplyEmpty) {
        let _guard = self.busy_poll.enter(request.pid());
        let done = name(wanted).and_then(|wanted| {
            timed("rmdir", || self.vfs().remove_directory(Ino(parent.0), &wanted))
        });
        send_empty(reply, done);
    }

    fn rename(
        &self,
        request: &Request,
        parent: INodeNo,
        old: &OsStr,
        new_parent: INodeNo,
        new: &OsStr,
        flags: RenameFlags,
        owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let _guard = self.busy_poll.enter(request.pid());
        let (old, new, mode) = match (name(old), name(new), rename_mode(flags, owner)) {
            (Ok(old), Ok(new), Ok(mode)) => (old, new, mode),
            (.., Err(error)) | (Err(error), ..) | (_, Err(error), _) => return reply.error(error),
        };
        let work =
            move |vfs: &Vfs| vfs.rename((Ino(parent.0), &old), (Ino(new_parent.0), &new), mode);
        self.serve("rename", request, work, |done| send_empty(reply, done));
    }

    fn link(
        &self,
        request: &Request,
        ino: INodeNo,
        parent: INodeNo,
        wanted: &OsStr,
        reply: ReplyEntry,
    ) {
        let _guard = self.busy_poll.enter(request.pid());
        let (ino, parent, seen) = (Ino(ino.0), Ino(parent.0), self.vfs().seen());
        let wanted = match name(wanted) {
            Ok(wanted) => wanted,
            Err(error) => return reply.error(error),
        };
        let times = self.active.cache_times(true);
        let work = move |vfs: &Vfs| {
            let row = vfs.link(ino, parent, &wanted)?;
            vfs.orphans.add_reference(ino);
            Ok((times.only_if(vfs.may_keep(ino, seen)), row))
        };
        self.serve("link", request, work, move |linked| match linked {
            Ok((times, row)) => send_entry(reply, times, Ok((ino, row))),
            Err(error) => reply.error(error),
        });
    }

    fn open(&self, request: &Request, ino: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        let _guard = self.busy_poll.enter(request.pid());
        if self.vfs().deltas.opens_by_rebuilding(Ino(ino.0)) {
            let steps = self.vfs().files.open_rebuilt_steps(Ino(ino.0), open_options(flags));
            return self
                .requests
                .run(Job::new("open", request, steps, |id| send_opened(reply, id)));
        }
        match timed("open", || self.vfs().open_file(Ino(ino.0), open_options(flags))) {
            Ok(id) => match &self.passthrough {
                Some(files) => {
                    files.open(&self.vfs(), (Ino(ino.0), id), open_flags(&self.active, id), reply);
                }
                None => reply.opened(FileHandle(id.0), open_flags(&self.active, id)),
            },
            Err(error) => reply.error(error),
        }
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        wanted: &OsStr,
        mode: u32,
        umask: u32,
        flags: i32,
        _: bool,
        owner: Owner,
        reply: ReplyCreate,
    ) {
        let _guard = self.busy_poll.enter(request.pid());
        let made = self.make(owner, parent, wanted, FileKind::File, (mode, umask, 0, &[]));
        let opened = made.and_then(|(ino, row)| {
            // This open is not a request of its own, so it is counted only if it fails.
            let opened = self.vfs().open_file(ino, create_options(flags)).or_else(|error| {
                self.vfs().orphans.forget(ino, 1);
                timed("open", || Err(error))
            });
            opened.map(|id| (ino, row, id))
        });
        send_created(reply, &self.active, opened);
    }

    fn tmpfile(
        &self,
        request: &Request,
        parent: INodeNo,
        mode: u32,
        umask: u32,
        flags: i32,
        _: bool,
        owner: Owner,
        reply: ReplyCreate,
    ) {
        let _guard = self.busy_poll.enter(request.pid());
        let (owner, options) = ((owner.uid, owner.gid), create_options(flags));
        let linkable = flags & libc::O_EXCL == 0;
        let open = || {
            self.vfs().files.open_unnamed(Ino(parent.0), (mode, umask), owner, options, linkable)
        };
        send_created(reply, &self.active, timed("create", open));
    }

    fn read(
        &self,
        request: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let guard = self.busy_poll.enter(request.pid());
        if size >= READ_AHEAD {
            guard.wake_all();
        }
        let work = move |vfs: &Vfs| {
            let mut n = 0;
            let buffer = buffers::filled(size as usize, |buffer| {
                n = vfs.read(HandleId(handle.0), offset, buffer)?;
                Ok::<(), VfsError>(())
            })?;
            Ok(buffer.slice(..n))
        };
        self.serve("read", request, work, |read| match read {
            Ok(bytes) => reply.data(&bytes),
            Err(error) => reply.error(error),
        });
    }

    fn write(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        flags: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let _guard = self.busy_poll.enter(request.pid());
        let start = Instant::now();
        let (vfs, brought, id) = (Arc::clone(&self.vfs()), Brought::default(), HandleId(handle.0));
        let mapped = flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        let revokes = flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID);
        let write = move |vfs: &Vfs, data: &[u8]| {
            if revokes {
                vfs.revoke_privileges(Ino(ino.0))?;
            }
            if mapped { vfs.write_mapped(id, offset, data) } else { vfs.write(id, offset, data) }
        };
        let mut held = None;
        // `data` borrows the request buffer, so a write that has to wait needs its own copy.
        let first = match vfs.near(&brought, || write(&vfs, data)) {
            Ok(Step::Wait(wait)) => vfs.hold(data).map(|bytes| {
                held = Some(bytes);
                Step::Wait(wait)
            }),
            ended => ended,
        };
        let len = data.len() as u32;
        let send = move |written: Result<u64, Errno>| match written {
            Ok(_) => reply.written(len),
            Err(error) => reply.error(error),
        };
        let step = move || {
            let bytes = held.as_ref().map_or(Ok(Cow::Borrowed(&[][..])), Held::bytes);
            let bytes = bytes.map_err(|error| VfsError::Replication(error.into()))?;
            vfs.near(&brought, || write(&vfs, &bytes))
        };
        self.requests.resume(Job::new("write", request, step, send).since(start), first);
    }

    fn flush(
        &self,
        request: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: LockOwner,
        reply: ReplyEmpty,
    ) {
        let guard = self.busy_poll.enter(request.pid());
        let (vfs, id) = (Arc::clone(&self.vfs()), HandleId(handle.0));
        let waits = vfs.flush_waits(id);
        let job = Job::new("flush", request, vfs.flush_steps(id), |done| send_empty(reply, done))
            .on_interrupt(move || vfs.interrupted(id));
        // A flush that does not wait only queues the commit, and can run on this thread.
        let permit = waits.then(|| guard.try_flush_permit()).flatten();
        if waits && permit.is_none() { self.requests.begin(job) } else { self.requests.run(job) }
    }

    fn release(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        let _guard = self.busy_poll.enter(request.pid());
        if let Some(files) = &self.passthrough {
            files.release(Ino(ino.0), HandleId(handle.0));
        }
        send_empty(reply, timed("release", || self.vfs().release(HandleId(handle.0))));
    }

    fn fsync(&self, request: &Request, _: INodeNo, handle: FileHandle, _: bool, reply: ReplyEmpty) {
        let guard = self.busy_poll.enter(request.pid());
        let (vfs, id) = (Arc::clone(&self.vfs()), HandleId(handle.0));
        let job = Job::new("fsync", request, vfs.fsync_steps(id), |done| send_empty(reply, done));
        let job = job.on_interrupt(move || vfs.interrupted(id));
        match guard.try_flush_permit() {
            Some(_permit) => self.requests.run(job),
            None => self.requests.begin(job),
        }
    }

    fn fsyncdir(&self, request: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        let _guard = self.busy_poll.enter(request.pid());
        let steps = self.vfs().sync_directory_steps(Ino(ino.0));
        self.requests.begin(Job::new("fsyncdir", request, steps, |done| send_empty(reply, done)));
    }

    fn opendir(&self, _: &Request, _: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        // Directories need no handle. After one ENOSYS the kernel stops sending OPENDIR.
        reply.error(Errno::ENOSYS);
    }

    fn readdir(
        &self,
        request: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let _guard = self.busy_poll.enter(request.pid());
        let add = |entry: DirEntry| {
            let wanted = OsStr::from_bytes(&entry.name);
            reply.add(INodeNo(entry.ino.0), entry.cookie, file_type(entry.kind), wanted)
        };
        match timed("readdir", || self.vfs().list_until(Ino(ino.0), offset, add)) {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(error),
        }
    }

    fn readdirplus(
        &self,
        request: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        let _guard = self.busy_poll.enter(request.pid());
        // An empty reply would end the listing.
        let mut may_end = false;
        let mut referenced = Vec::new();
        let add = |entry: DirEntry| {
            if may_end
                && entry.kind != FileKind::Directory
                && !self.readdirplus.grants(request.pid())
            {
                return true;
            }
            let seen = self.vfs().seen();
            // The kernel takes no reference to `.` and `..`.
            let is_dot = matches!(entry.name.as_slice(), b"." | b"..");
            let row = if is_dot {
                self.vfs().attributes(entry.ino).map(Some)
            } else {
                self.vfs().orphans.reference(entry.ino)
            };
            // Skip an entry that was removed after the page was read; the next lookup reports it.
            let Ok(Some(row)) = row else { return false };
            let (wanted, attr) = (OsStr::from_bytes(&entry.name), attributes(entry.ino, &row));
            let keep =
                is_cacheable(Ino(ino.0), &entry.name) && self.vfs().may_keep(entry.ino, seen);
            let ttl = &self.active.cache_times(keep).entry;
            may_end = offset == 0;
            let full =
                reply.add(INodeNo(entry.ino.0), entry.cookie, wanted, ttl, &attr, GENERATION);
            match (is_dot, full) {
                (true, _) => {}
                (false, true) => self.vfs().orphans.forget(entry.ino, 1),
                (false, false) => referenced.push(entry.ino),
            }
            full
        };
        match timed("readdirplus", || self.vfs().list_until(Ino(ino.0), offset, add)) {
            Ok(()) => reply.ok(),
            Err(error) => {
                referenced.into_iter().for_each(|ino| self.vfs().orphans.forget(ino, 1));
                reply.error(error);
            }
        }
    }

    fn statfs(&self, request: &Request, ino: INodeNo, reply: ReplyStatfs) {
        let _guard = self.busy_poll.enter(request.pid());
        send_statfs(reply, timed("statfs", || self.vfs().stat_fs(Ino(ino.0))));
    }

    fn ioctl(
        &self,
        request: &Request,
        ino: INodeNo,
        _: FileHandle,
        _: IoctlFlags,
        command: u32,
        input: &[u8],
        output_bytes: u32,
        reply: ReplyIoctl,
    ) {
        let _guard = self.busy_poll.enter(request.pid());
        let call = match Ioctl::decode(command, input, output_bytes) {
            Ok(call) => call,
            Err(error) => return reply.error(error),
        };
        let uid = request.uid();
        let work = move |vfs: &Vfs| call.run(vfs, Ino(ino.0), uid);
        self.serve("ioctl", request, work, |done| match done {
            Ok(output) => reply.ioctl(0, &output),
            Err(error) => reply.error(error),
        });
    }

    fn setxattr(
        &self,
        request: &Request,
        ino: INodeNo,
        key: &OsStr,
        value: &[u8],
        flags: i32,
        _: u32,
        reply: ReplyEmpty,
    ) {
        let _guard = self.busy_poll.enter(request.pid());
        let (ino, key) = (Ino(ino.0), key.as_bytes());
        let modes = (flags & libc::XATTR_CREATE != 0, flags & libc::XATTR_REPLACE != 0);
        let (uid, gid, pid) = (request.uid(), request.gid(), request.pid());
        let (key, value) = (key.to_vec(), value.to_vec());
        let work = move |vfs: &Vfs| {
            if key != acl::ACCESS && key != acl::DEFAULT {
                return vfs.set_xattr(ino, &key, &value, modes);
            }
            let list = Acl::parse(&value).ok_or(VfsError::Posix(rustix::io::Errno::INVAL))?;
            // Only root and members of the file's group keep its setgid bit.
            let group = vfs.attributes(ino)?.gid;
            let member =
                uid == Some(0) || gid == Some(group) || supplementary_groups(pid).contains(&group);
            vfs.set_acl(ino, &key, &list, !member)
        };
        self.serve("setxattr", request, work, |done| send_empty(reply, done));
    }

    fn getxattr(&self, request: &Request, ino: INodeNo, key: &OsStr, size: u32, reply: ReplyXattr) {
        let _guard = self.busy_poll.enter(request.pid());
        let (ino, key) = (Ino(ino.0), key.as_bytes());
        if !key.starts_with(b"user.cairn.") {
            let value = timed("getxattr", || self.vfs().get_xattr(ino, key));
            return send_xattr(reply, size, value);
        }
        // The requested CID may have to be computed first.
        let (gid, pid) = (request.gid(), request.pid());
        let groups = move || gid.into_iter().chain(supplementary_groups(pid)).collect();
        // Only an idmapped mount, which is not negotiated, hides the uid.
        let uid = request.uid().unwrap_or(u32::MAX);
        let steps = self.vfs().xattrs.get_xattr_steps_as(ino, key, (uid, groups));
        let send = move |value| send_xattr(reply, size, value);
        self.requests.begin(Job::new("getxattr", request, steps, send));
    }

    fn listxattr(&self, request: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let _guard = self.busy_poll.enter(request.pid());
        let names = timed("listxattr", || self.vfs().list_xattrs(Ino(ino.0)));
        let terminated = |name: Vec<u8>| name.into_iter().chain([0]);
        send_xattr(reply, size, names.map(|all| all.into_iter().flat_map(terminated).collect()));
    }

    fn removexattr(&self, request: &Request, ino: INodeNo, key: &OsStr, reply: ReplyEmpty) {
        let _guard = self.busy_poll.enter(request.pid());
        let key = key.as_bytes().to_vec();
        let work = move |vfs: &Vfs| vfs.remove_xattr(Ino(ino.0), &key);
        self.serve("removexattr", request, work, |done| send_empty(reply, done));
    }

    fn access(&self, _: &Request, _: INodeNo, _: AccessFlags, reply: ReplyEmpty) {
        // With `default_permissions`, the kernel checks access itself.
        reply.error(Errno::ENOSYS);
    }

    fn fallocate(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        let _guard = self.busy_poll.enter(request.pid());
        let range = offset..offset.saturating_add(length);
        let revoked = Some(Ino(ino.0)).filter(|ino| self.revokes(request, *ino));
        let work = move |vfs: &Vfs| {
            revoked.map_or(Ok(()), |ino| vfs.revoke_privileges(ino))?;
            vfs.fallocate(HandleId(handle.0), range.clone(), mode)
        };
        self.serve("fallocate", request, work, |done| send_empty(reply, done));
    }

    fn lseek(
        &self,
        request: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: i64,
        whence: i32,
        reply: ReplyLseek,
    ) {
        let _guard = self.busy_poll.enter(request.pid());
        let hole = match whence {
            libc::SEEK_DATA => false,
            libc::SEEK_HOLE => true,
            _ => return reply.error(Errno::EINVAL),
        };
        let Ok(from) = u64::try_from(offset) else { return reply.error(Errno::ENXIO) };
        let work = move |vfs: &Vfs| vfs.seek(HandleId(handle.0), from, hole);
        self.serve("lseek", request, work, |found| match found {
            Ok(at) => reply.offset(at.cast_signed()),
            Err(error) => reply.error(error),
        });
    }

    fn copy_file_range(
        &self,
        request: &Request,
        _: INodeNo,
        from: FileHandle,
        from_offset: u64,
        target: INodeNo,
        to: FileHandle,
        to_offset: u64,
        len: u64,
        _: CopyFileRangeFlags,
        reply: ReplyWrite,
    ) {
        let _guard = self.busy_poll.enter(request.pid());
        // The reply has a 32-bit length; the caller requests the remainder.
        let len = len.min(u64::from(u32::MAX));
        let (from, to) = ((HandleId(from.0), from_offset), (HandleId(to.0), to_offset));
        let send = |copied: Result<u64, Errno>| match copied {
            Ok(copied) => reply.written(copied as u32),
            Err(error) => reply.error(error),
        };
        let mut revoked = Some(Ino(target.0)).filter(|ino| self.revokes(request, *ino));
        let (vfs, mut copy) = (Arc::clone(&self.vfs()), self.vfs().copy_steps(from, to, len));
        let steps = move || {
            revoked.take().map_or(Ok(()), |ino| vfs.revoke_privileges(ino))?;
            copy()
        };
        self.requests.begin(Job::new("copy_file_range", request, steps, send));
    }
}
