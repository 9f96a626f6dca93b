//! The FUSE request handlers.
//!
//! Each handler decodes a request, calls one of the [`Operations`] and encodes the reply. Most go
//! through `CairnFs::serve`. An operation that has to wait returns its remaining steps, which
//! [`Requests`] completes later, so that the handler's thread can read the next request.
//!
//! A mount is *shared* if another machine may change its files. A *forwarding* mount is a shared
//! one that sends its calls to the leader of a cluster. Only such a mount handles file locks.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use cairnfs_base::runtime::failpoint;
use cairnfs_base::telemetry;
use cairnfs_base::types::FileKind;
use cairnfs_metadata::{InodeFlags, NewNode};
use fuser::{
    AccessFlags, BsdFileFlags, CopyFileRangeFlags, Errno, FileHandle, Filesystem, Forget, INodeNo,
    InitFlags, IoctlFlags, KernelConfig, LockOwner, OpenFlags, Owner, RenameFlags, ReplyAttr,
    ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl,
    ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyStatx, ReplyWrite, ReplyXattr, Request,
    RequestId, StatxAttr, StatxMask, TimeOrNow, WriteFlags,
};

use super::busy_poll::BusyPoll;
use super::decode::{
    caller, create_options, handle_id, inode, name, new_node, open_options, position, rename_mode,
    write_mode,
};
use super::ioctl::Ioctl;
use super::listing::{ReaddirplusPage, add_entry, send_entries};
use super::locks::{decode_lock, send_conflict};
use super::owners::Owners;
use super::pages::StalePages;
use super::passthrough::Passthrough;
use super::readdirplus::ReaddirplusHeuristic;
use super::reply::{
    GENERATION, NEGATIVE_ENTRY, Reply, attributes, file_handle, kind_of_mode, open_flags,
    send_attributes, send_empty, send_entry, send_statfs, send_xattr, set_time,
};
use super::requests::{Call, Requests, timed};
use crate::forward::{ForwardingVfs, Lock};
use crate::interface::{Entry, Lookup, Operations, Response};
use crate::{ActiveVfs, DirEntry, HandleId, SetAttr};

/// Reads of at least this size are kernel readahead, which sends several requests concurrently.
const MIN_READAHEAD_BYTES: u32 = 128 << 10;
/// The thread ID of a request that is attributed to no calling thread.
const NO_THREAD: u32 = 0;

/// The filesystem that the `fuser` crate calls for each kernel request.
pub(super) struct CairnFs {
    /// Serves the requests: `forwarding` if the mount forwards its calls, and otherwise `active`.
    pub fs: Arc<dyn Operations>,
    /// This machine's own filesystem, which is replaced when its role in a cluster changes.
    pub active: Arc<ActiveVfs>,
    pub forwarding: Option<Arc<ForwardingVfs>>,
    /// Completes the requests that have to wait.
    pub requests: Arc<Requests>,
    /// Lets one thread poll for the requests of a lone busy caller, while the others sleep.
    /// A handler registers its request with `enter`, and holds the guard until it returns.
    pub busy_poll: Arc<BusyPoll>,
    pub readdirplus: ReaddirplusHeuristic,
    /// Lets the kernel read immutable files directly. `None` if that is off or unsupported.
    pub passthrough: Option<Passthrough>,
    /// Translates between stored user and group IDs and those that the kernel sees.
    pub owners: Owners,
    /// Makes the kernel drop its cached pages of files that another machine has changed.
    pub stale_pages: Arc<StalePages>,
}

impl CairnFs {
    /// Decodes a request and starts it with `start`, then replies with `send`.
    fn serve<T: Send + 'static, R: Reply>(
        &self,
        operation: &'static str,
        request: &Request,
        reply: R,
        send: impl FnOnce(R, T) + Send + 'static,
        start: impl FnOnce() -> Result<Response<T>, Errno>,
    ) {
        let _guard = self.busy_poll.enter(request.pid());
        let call = Call::new(operation, request);
        match start() {
            Ok(response) => self.requests.complete(call, response, reply, send),
            Err(error) => reply.fail(error),
        }
    }

    /// Serves a `flush` or `fsync`, which may block on the disk. It runs on this thread if a parked
    /// thread can take over the other requests, and otherwise on the thread pool.
    fn serve_sync(
        &self,
        mut call: Call,
        id: HandleId,
        reply: ReplyEmpty,
        start: impl FnOnce(HandleId) -> Response<()>,
    ) {
        let guard = self.busy_poll.enter(call.tid);
        let fs = Arc::clone(&self.fs);
        call.on_interrupt = Some(Box::new(move || fs.interrupted(id)));

        let response = start(id);
        let may_block = matches!(response, Response::Blocking(_));
        let permit = if may_block { guard.try_flush_permit() } else { None };
        let response = match response {
            Response::Blocking(steps) if permit.is_some() => Response::start(steps),
            other => other,
        };
        self.requests.complete(call, response, reply, send_empty);
    }

    fn forwarding(&self) -> Result<&ForwardingVfs, Errno> {
        self.forwarding.as_deref().ok_or(Errno::ENOSYS)
    }

    /// Serves a `setlk` or `flock`. If it `waits`, the reply is sent once the lock is granted.
    fn set_lock(
        &self,
        request: &Request,
        handle: FileHandle,
        lock: Result<Lock, Errno>,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let _guard = self.busy_poll.enter(request.pid());
        // Other requests watch the calling thread for signals while they wait. Any signal must end
        // the wait for a lock, so it names no thread, and is cancelled by `interrupt` instead.
        let call = Call { tid: NO_THREAD, ..Call::new("setlk", request) };
        match (self.forwarding(), lock) {
            (Ok(fs), Ok(lock)) => {
                let RequestId(request_id) = request.request_id();
                let response = fs.set_lock(request_id, handle_id(handle), lock, waits);
                self.requests.complete(call, response, reply, send_empty);
            }
            (Err(error), _) | (_, Err(error)) => reply.error(error),
        }
    }

    fn stat(&self, ino: INodeNo) -> Response<Entry> {
        failpoint::reach("fuse.getattr.taken");
        self.fs.attributes(inode(ino))
    }
}

impl Filesystem for CairnFs {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        super::capabilities::negotiate(config, self.fs.is_shared(), self.forwarding.is_some());
        if self.fs.is_shared()
            && config.add_capabilities(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP).is_ok()
        {
            self.fs.allow_direct_io();
        }
        if self.passthrough.is_some() && !Passthrough::negotiate(config) {
            self.passthrough = None;
        }
        Ok(())
    }

    fn destroy(&self) {
        self.fs.forget_all();
    }

    fn forget(&self, _: &Request, ino: INodeNo, references: u64) {
        let _guard = self.busy_poll.enter(NO_THREAD);
        self.fs.forget(inode(ino), references);
    }

    fn batch_forget(&self, _: &Request, inodes: &[Forget]) {
        let _guard = self.busy_poll.enter(NO_THREAD);
        for forgotten in inodes {
            self.fs.forget(inode(forgotten.ino()), forgotten.nlookup());
        }
    }

    fn lookup(&self, request: &Request, parent: INodeNo, os_name: &OsStr, reply: ReplyEntry) {
        let _guard = self.busy_poll.enter(request.pid());
        let call = Call::new("lookup", request);
        let owners = self.owners;
        let send = move |reply: ReplyEntry, found| match found {
            Lookup::Found(entry) => send_entry(reply, owners.entry_for_kernel(entry)),
            Lookup::Absent(ttl) => reply.entry(&ttl, &NEGATIVE_ENTRY, GENERATION),
        };

        let response = self.fs.lookup(inode(parent), os_name.as_bytes());
        match &response {
            // The reply is a success, so that the kernel can cache the absence for `ttl`. The
            // metrics count it as the `ENOENT` that the program gets, which `complete` would not.
            Response::Ready(Ok(Lookup::Absent(ttl))) => {
                let succeeded = false;
                telemetry::metrics().fuse_request("lookup", succeeded, call.start.elapsed());
                return send(reply, Lookup::Absent(*ttl));
            }
            Response::Ready(Ok(Lookup::Found(entry)))
                if entry.record.kind != FileKind::Directory =>
            {
                self.readdirplus.note_lookup();
            }
            _ => {}
        }
        self.requests.complete(call, response, reply, send);
    }

    fn getattr(&self, request: &Request, ino: INodeNo, file: Option<FileHandle>, reply: ReplyAttr) {
        // The kernel passes a handle when it checks its cached pages before a read.
        let is_for_read = file.is_some() && self.fs.is_shared();
        self.serve("getattr", request, reply, self.owners.map_reply(send_attributes), || {
            Ok(if is_for_read { self.fs.revalidate(inode(ino)) } else { self.stat(ino) })
        });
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
        let send = |reply: ReplyStatx, entry: Entry| {
            let attr = attributes(&entry);
            let mut extended = StatxAttr::from(attr);
            extended.btime = Some(attr.crtime);
            reply.statx(&entry.times.attributes, &extended);
        };
        self.serve("getattr", request, reply, self.owners.map_reply(send), || Ok(self.stat(ino)));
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
        let atime = set_time(atime);
        let mtime = set_time(mtime);
        let handle = handle.map(handle_id);

        // `no_privileges` clears setuid and setgid. An empty request is a chown that keeps both
        // IDs, and clears those bits like any other chown.
        let is_empty =
            mode.or(uid).or(gid).is_none() && size.is_none() && atime.or(mtime).is_none();
        let no_privileges = is_empty || (size.is_some() && kill_suid_gid);
        let uid = uid.map(|uid| self.owners.map.stored_uid(uid));
        let gid = gid.map(|gid| self.owners.map.stored_gid(gid));
        let set = SetAttr { mode, uid, gid, size, handle, atime, mtime, no_privileges };
        self.serve("setattr", request, reply, self.owners.map_reply(send_attributes), || {
            Ok(self.fs.set_attributes(inode(ino), set))
        });
    }

    fn readlink(&self, request: &Request, ino: INodeNo, reply: ReplyData) {
        let send = |reply: ReplyData, target: Vec<u8>| reply.data(&target);
        self.serve("readlink", request, reply, send, || Ok(self.fs.read_link(inode(ino))));
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        os_name: &OsStr,
        mode: u32,
        umask: u32,
        rdev: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        self.serve("create", request, reply, self.owners.map_reply(send_entry), || {
            let kind = kind_of_mode(mode).ok_or(Errno::EINVAL)?;
            let node = new_node(kind, mode, umask, self.owners.owner_to_store(owner));
            Ok(self.fs.make(inode(parent), &name(os_name)?, NewNode { rdev, ..node }))
        });
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        os_name: &OsStr,
        mode: u32,
        umask: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        self.serve("create", request, reply, self.owners.map_reply(send_entry), || {
            let node =
                new_node(FileKind::Directory, mode, umask, self.owners.owner_to_store(owner));
            Ok(self.fs.make(inode(parent), &name(os_name)?, node))
        });
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        os_name: &OsStr,
        target: &Path,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        self.serve("create", request, reply, self.owners.map_reply(send_entry), || {
            let target = target.as_os_str().as_bytes().to_vec();
            let node = new_node(FileKind::Symlink, 0o777, 0, self.owners.owner_to_store(owner));
            Ok(self.fs.make(inode(parent), &name(os_name)?, NewNode { target, ..node }))
        });
    }

    fn unlink(&self, request: &Request, parent: INodeNo, os_name: &OsStr, reply: ReplyEmpty) {
        self.serve("unlink", request, reply, send_empty, || {
            Ok(self.fs.unlink(inode(parent), name(os_name)?))
        });
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, os_name: &OsStr, reply: ReplyEmpty) {
        self.serve("rmdir", request, reply, send_empty, || {
            Ok(self.fs.remove_directory(inode(parent), &name(os_name)?))
        });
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
        self.serve("rename", request, reply, send_empty, || {
            let mode = rename_mode(flags, owner.map(|owner| self.owners.owner_to_store(owner)))?;
            Ok(self.fs.rename(inode(parent), name(old)?, inode(new_parent), name(new)?, mode))
        });
    }

    fn link(
        &self,
        request: &Request,
        ino: INodeNo,
        parent: INodeNo,
        os_name: &OsStr,
        reply: ReplyEntry,
    ) {
        self.serve("link", request, reply, self.owners.map_reply(send_entry), || {
            Ok(self.fs.link(inode(ino), inode(parent), name(os_name)?))
        });
    }

    fn open(&self, request: &Request, ino: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        let _guard = self.busy_poll.enter(request.pid());
        let call = Call::new("open", request);
        match (self.fs.open(inode(ino), open_options(flags)), &self.passthrough) {
            // This reply borrows `self`, so it cannot be a callback of `complete`.
            (Response::Ready(Ok(opened)), Some(passthrough)) => {
                let succeeded = true;
                telemetry::metrics().fuse_request("open", succeeded, call.start.elapsed());
                passthrough.open(self.fs.as_ref(), inode(ino), opened, reply);
            }
            (response, _) => self.requests.complete(call, response, reply, |reply, opened| {
                reply.opened(file_handle(opened.id), open_flags(opened));
            }),
        }
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        os_name: &OsStr,
        mode: u32,
        umask: u32,
        flags: i32,
        _: bool,
        owner: Owner,
        reply: ReplyCreate,
    ) {
        self.serve("create", request, reply, self.owners.map_create_reply(), || {
            let node = new_node(FileKind::File, mode, umask, self.owners.owner_to_store(owner));
            let options = open_options(OpenFlags(flags));
            let is_exclusive = flags & libc::O_EXCL != 0;
            Ok(self.fs.create(inode(parent), &name(os_name)?, node, options, is_exclusive))
        });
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
        self.serve("create", request, reply, self.owners.map_create_reply(), || {
            let node = new_node(FileKind::File, mode, umask, self.owners.owner_to_store(owner));
            let is_linkable = flags & libc::O_EXCL == 0;
            Ok(self.fs.create_unnamed(inode(parent), node, create_options(flags), is_linkable))
        });
    }

    fn read(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let guard = self.busy_poll.enter(request.pid());
        if size >= MIN_READAHEAD_BYTES {
            guard.wake_all();
        }

        let call = Call::new("read", request);
        let response = self.fs.read(position(ino, handle, offset), size as usize);
        let waits = !matches!(response, Response::Ready(_));
        // The kernel locks the pages until the reply, and an invalidation would block on them.
        let waiting = waits.then(|| self.stale_pages.postpone_invalidation(inode(ino)));
        self.requests.complete(call, response, reply, move |reply, bytes| {
            reply.data(&bytes);
            drop(waiting);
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
        open_flags: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let mode = write_mode(flags, open_flags, self.fs.is_shared());

        let len = data.len() as u32;
        let send = move |reply: ReplyWrite, ()| reply.written(len);
        self.serve("write", request, reply, send, || {
            Ok(self.fs.write(position(ino, handle, offset), data, mode))
        });
    }

    fn flush(
        &self,
        request: &Request,
        _: INodeNo,
        handle: FileHandle,
        LockOwner(owner): LockOwner,
        reply: ReplyEmpty,
    ) {
        self.serve_sync(Call::new("flush", request), handle_id(handle), reply, |id| {
            self.fs.flush(id, owner)
        });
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
        self.serve("release", request, reply, send_empty, || {
            if let Some(passthrough) = &self.passthrough {
                passthrough.release(inode(ino), handle_id(handle));
            }
            Ok(self.fs.release(handle_id(handle)))
        });
    }

    fn fsync(&self, request: &Request, _: INodeNo, handle: FileHandle, _: bool, reply: ReplyEmpty) {
        self.serve_sync(Call::new("fsync", request), handle_id(handle), reply, |id| {
            self.fs.fsync(id)
        });
    }

    fn fsyncdir(&self, request: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.serve("fsyncdir", request, reply, send_empty, || {
            Ok(self.fs.sync_directory(inode(ino)))
        });
    }

    fn opendir(&self, _: &Request, _: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        if self.fs.is_shared() {
            // Without OPENDIR, the kernel would cache a listing until the mtime changes.
            return reply.opened(FileHandle(0), fuser::FopenFlags::empty());
        }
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
        if let Some(forwarding) = &self.forwarding {
            return self.serve("readdir", request, reply, send_entries, || {
                Ok(forwarding.list(inode(ino), offset))
            });
        }

        let _guard = self.busy_poll.enter(request.pid());
        let mut add = |entry: DirEntry| add_entry(&mut reply, &entry);
        match timed("readdir", || self.active.get().list_until(inode(ino), offset, &mut add)) {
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
        reply: ReplyDirectoryPlus,
    ) {
        // A forwarding mount does not negotiate READDIRPLUS, so the listing is always local.
        let _guard = self.busy_poll.enter(request.pid());

        let mut page = ReaddirplusPage::new(self, request, inode(ino), offset, reply);
        let mut add = |entry: DirEntry| page.add(&entry).is_break();
        match timed("readdirplus", || self.active.get().list_until(inode(ino), offset, &mut add)) {
            Ok(()) => page.send(),
            Err(error) => page.fail(error),
        }
    }

    fn statfs(&self, request: &Request, ino: INodeNo, reply: ReplyStatfs) {
        self.serve("statfs", request, reply, send_statfs, || Ok(self.fs.stat_fs(inode(ino))));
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
        match Ioctl::decode(command, input, output_bytes) {
            Ok(Ioctl::GetFlags { shift, bytes }) => {
                let send = move |reply: ReplyIoctl, flags: InodeFlags| {
                    let mut output = (flags.bits() >> shift).to_ne_bytes().to_vec();
                    output.resize(bytes, 0);
                    reply.ioctl(0, &output);
                };
                self.serve("ioctl", request, reply, send, || Ok(self.fs.flags(inode(ino))));
            }
            Ok(Ioctl::SetFlags(flags)) => {
                let send = |reply: ReplyIoctl, ()| reply.ioctl(0, &[]);
                self.serve("ioctl", request, reply, send, || {
                    Ok(self.fs.set_flags(inode(ino), flags, caller(request)))
                });
            }
            Err(error) => reply.error(error),
        }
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
        self.serve("setxattr", request, reply, send_empty, || {
            let key = key.as_bytes().to_vec();
            Ok(self.fs.set_xattr(inode(ino), key, value.to_vec(), flags, caller(request)))
        });
    }

    fn getxattr(&self, request: &Request, ino: INodeNo, key: &OsStr, size: u32, reply: ReplyXattr) {
        let send = move |reply, value: Vec<u8>| send_xattr(reply, size, &value);
        self.serve("getxattr", request, reply, send, || {
            Ok(self.fs.get_xattr(inode(ino), key.as_bytes(), caller(request)))
        });
    }

    fn listxattr(&self, request: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let send = move |reply, names: Vec<Vec<u8>>| {
            let terminated = names.into_iter().flat_map(|name| name.into_iter().chain([b'\0']));
            send_xattr(reply, size, &terminated.collect::<Vec<u8>>());
        };
        self.serve("listxattr", request, reply, send, || Ok(self.fs.list_xattrs(inode(ino))));
    }

    fn removexattr(&self, request: &Request, ino: INodeNo, key: &OsStr, reply: ReplyEmpty) {
        self.serve("removexattr", request, reply, send_empty, || {
            Ok(self.fs.remove_xattr(inode(ino), key.as_bytes().to_vec()))
        });
    }

    fn interrupt(&self, _: &Request, RequestId(request_id): RequestId) -> Result<(), Errno> {
        self.forwarding()?.interrupt(request_id);
        Ok(())
    }

    fn getlk(
        &self,
        request: &Request,
        ino: INodeNo,
        _: FileHandle,
        owner: LockOwner,
        first: u64,
        last: u64,
        kind: i32,
        pid: u32,
        reply: ReplyLock,
    ) {
        self.serve("getlk", request, reply, send_conflict, || {
            Ok(self.forwarding()?.test_lock(decode_lock(ino, owner, first, last, kind, pid)?))
        });
    }

    fn setlk(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        first: u64,
        last: u64,
        kind: i32,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let lock = decode_lock(ino, owner, first, last, kind, pid);
        self.set_lock(request, handle, lock, waits, reply);
    }

    fn flock(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        kind: i32,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let lock = decode_lock(ino, owner, 0, Lock::END, kind, pid);
        let lock = lock.map(|lock| Lock { is_flock: true, ..lock });
        self.set_lock(request, handle, lock, waits, reply);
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
        self.serve("fallocate", request, reply, send_empty, || {
            Ok(self.fs.fallocate(position(ino, handle, offset), length, mode, caller(request)))
        });
    }

    fn lseek(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        offset: i64,
        whence: i32,
        reply: ReplyLseek,
    ) {
        let send = |reply: ReplyLseek, offset: u64| reply.offset(offset.cast_signed());
        self.serve("lseek", request, reply, send, || {
            let to_hole = match whence {
                libc::SEEK_DATA => false,
                libc::SEEK_HOLE => true,
                _ => return Err(Errno::EINVAL),
            };
            let offset = u64::try_from(offset).map_err(|_| Errno::ENXIO)?;
            Ok(self.fs.seek(position(ino, handle, offset), to_hole))
        });
    }

    fn copy_file_range(
        &self,
        request: &Request,
        ino: INodeNo,
        from: FileHandle,
        from_offset: u64,
        target: INodeNo,
        to: FileHandle,
        to_offset: u64,
        len: u64,
        _: CopyFileRangeFlags,
        reply: ReplyWrite,
    ) {
        // The reply has a 32-bit length; the caller requests the remainder.
        let len = len.min(u64::from(u32::MAX));
        let from = position(ino, from, from_offset);
        let to = position(target, to, to_offset);
        let send = |reply: ReplyWrite, copied: u64| reply.written(copied as u32);
        self.serve("copy_file_range", request, reply, send, || {
            Ok(self.fs.copy(from, to, len, caller(request)))
        });
    }
}
