//! The filesystem of a mount with `writes=forward`.
//!
//! It turns each kernel request into a call to the cluster's leader, and the answer into a reply.
//! The `client` module does the sending, and the retries across a failover.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use cairnfs_base::runtime::Cancel;
use cairnfs_base::types::{Ino, Name};
use cairnfs_metadata::{InodeFlags, InodeRecord, NewNode, RenameMode};
use parking_lot::Mutex;
use rustix::io::Errno;

use super::call::{Call, Data, Edit, OpenTarget, Query, Reply, extract};
use super::client::{Client, SyncKind};
use super::link::Link;
use super::lock_table::Lock;
use super::locking::{Interruptible, LockRequest, PendingUnlocks};
use super::mappings::Mappings;
use super::resume::log_budget::LogBudget;
use super::resume::reconnect::reconnect;
use super::task::{off_runtime, steps_of};
use crate::active::ActiveVfs;
use crate::caller::{CALLING_THREAD, Caller};
use crate::error::Result;
use crate::handle::{HandleId, OpenOptions};
use crate::interface::{
    CacheTimes, Entry, Lookup, Opened, OpenedEntry, Operations, Position, Response, WriteMode,
};
use crate::ops::attr::{SetAttr, StatFs};
use crate::ops::dir::DirEntry;
use crate::ops::xattr::VIRTUAL_PREFIX;

/// The time for which a request blocks its thread while it waits for the leader. After that, it
/// waits asynchronously.
const INLINE_WAIT: Duration = Duration::from_millis(2);

/// Whether a request may block on a disk flush when this node runs it as the leader.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DiskUse {
    MaySync,
    NoSync,
}

/// Implements [`Operations`] by forwarding them to the leader.
pub struct ForwardingVfs {
    client: Arc<Client>,
    /// The link that was set last. The client may still be reconnecting to it.
    newest_link: Mutex<Arc<Link>>,
    /// Bounds the memory of the write logs, which keep unsynced writes for a failover.
    log_budget: Arc<LogBudget>,
    /// Detects other nodes' changes to open files, for the sake of memory mappings.
    mappings: Mutex<Mappings>,
    /// The running lock requests, which a signal may interrupt.
    interruptible: Interruptible,
}

impl ForwardingVfs {
    /// Creates the filesystem on top of this node's `own_vfs`. A call fails once no leader has
    /// accepted it for `leader_timeout`.
    pub fn new(own_vfs: &Arc<ActiveVfs>, link: Link, leader_timeout: Duration) -> Arc<Self> {
        let link = Arc::new(link);
        let client = Client::new(own_vfs, Arc::clone(&link), leader_timeout);
        Arc::new(Self {
            log_budget: LogBudget::new(&client, own_vfs.get().shared.options.dirty_bytes),
            client,
            newest_link: Mutex::new(link),
            mappings: Mutex::default(),
            interruptible: Arc::default(),
        })
    }

    /// Ends the initial wait for a leader. Until then, opens and changes wait for one instead of
    /// finding the mount read-only.
    pub fn end_startup(&self) {
        self.client.is_starting.store(false, Ordering::Release);
    }

    pub fn current_link(&self) -> Arc<Link> {
        Arc::clone(&self.newest_link.lock())
    }

    /// Ends the current link (the route to the leader), and reconnects over `link` in the
    /// background.
    pub fn set_link(&self, link: Link) {
        let link = Arc::new(link);
        std::mem::replace(&mut *self.newest_link.lock(), Arc::clone(&link)).ended().cancel();

        let bridge = &self.client.bridge;
        bridge.spawn(off_runtime(bridge.clone(), reconnect(Arc::clone(&self.client), link)));
    }

    /// Lets memory mappings show other nodes' changes. Call it several times a second.
    pub fn refresh_mappings(&self) {
        self.mappings.lock().refresh(&self.client);
    }

    /// Starts `work`, which gets the client and the ID of the calling thread. If this node leads,
    /// work that may sync stays off the threads that read the kernel's requests.
    fn run<T: 'static, F>(
        &self,
        disk_use: DiskUse,
        work: impl FnOnce(Arc<Client>, u32) -> F,
    ) -> Response<T>
    where
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let future = work(Arc::clone(&self.client), CALLING_THREAD.get());
        let steps = steps_of(&self.client.bridge, INLINE_WAIT, future);
        if disk_use == DiskUse::MaySync && matches!(*self.current_link(), Link::Local(_)) {
            Response::Blocking(steps)
        } else {
            Response::start(steps)
        }
    }

    /// Forwards a call, and converts its answer with `convert`. A change first waits for space in
    /// the write logs.
    fn call<T: 'static>(&self, call: Call, convert: fn(Reply) -> Result<T>) -> Response<T> {
        let disk_use = match &call {
            // A virtual attribute (`user.cairn.*`) is computed on request instead of being stored.
            Call::Query(Query::GetXattr { name, .. }) if name.starts_with(VIRTUAL_PREFIX) => {
                DiskUse::MaySync
            }
            Call::Query(_) | Call::Write { .. } => DiskUse::NoSync,
            _ => DiskUse::MaySync,
        };

        let budget = call.changed().map(|_| Arc::clone(&self.log_budget));
        self.run(disk_use, |client, thread| async move {
            if let Some(budget) = budget {
                budget.await_capacity().await;
            }
            convert(client.call(call, thread).await?)
        })
    }

    fn query<T: 'static>(&self, query: Query, convert: fn(Reply) -> Result<T>) -> Response<T> {
        self.call(Call::Query(query), convert)
    }

    fn edit(&self, ino: Ino, edit: Edit) -> Response<()> {
        self.call(Call::Edit { ino, edit, writer: None }, extract!(Reply::Done => ()))
    }

    /// Forwards an edit whose answer has the attributes of an inode.
    fn edit_entry(&self, ino: Ino, edit: Edit) -> Response<Entry> {
        self.call(Call::Edit { ino, edit, writer: None }, extract!(Reply::Entry(entry) => *entry))
    }

    fn create_and_open(&self, target: OpenTarget, options: OpenOptions) -> Response<OpenedEntry> {
        self.run(DiskUse::NoSync, |client, thread| async move {
            client.open(target, options, thread).await
        })
    }

    /// Returns some of the entries after `cookie`, or none at the end.
    pub fn list(&self, ino: Ino, cookie: u64) -> Response<Vec<DirEntry>> {
        self.query(Query::List { ino, cookie }, extract!(Reply::Listing(entries) => entries))
    }

    /// Returns a lock that would block `lock`, if any.
    pub(crate) fn test_lock(&self, lock: Lock) -> Response<Option<Lock>> {
        self.query(Query::TestLock(lock), extract!(Reply::Conflict(found) => found))
    }

    /// Takes or releases a lock. A wait for it ends early only if [`Self::interrupt`] is called
    /// with the number of this `request`.
    pub(crate) fn set_lock(
        &self,
        request: u64,
        handle: HandleId,
        lock: Lock,
        waits: bool,
    ) -> Response<()> {
        let interrupted = Cancel::default();
        let interruptible = Arc::clone(&self.interruptible);
        interruptible.lock().insert(request, interrupted.clone());
        self.run(DiskUse::MaySync, |client, _| async move {
            let ticket = waits.then_some(request);
            let result = LockRequest { client, handle, lock, ticket, interrupted }.run().await;
            interruptible.lock().remove(&request);
            result
        })
    }

    /// Ends the wait of the lock request with this number, whose caller has received a signal.
    pub fn interrupt(&self, request: u64) {
        if let Some(interrupted) = self.interruptible.lock().get(&request) {
            interrupted.cancel();
        }
    }
}

impl Operations for ForwardingVfs {
    fn is_shared(&self) -> bool {
        true
    }

    fn allow_direct_io(&self) {
        self.client.pages.allows_direct_io.store(true, Ordering::Relaxed);
    }

    fn lookup(&self, parent: Ino, name: &[u8]) -> Response<Lookup> {
        self.query(
            Query::Lookup { parent, name: name.to_vec() },
            extract!(Reply::Entry(entry) => Lookup::Found(*entry)),
        )
    }

    /// Does nothing, because the leader lets its references expire.
    fn forget(&self, _: Ino, _: u64) {}

    fn forget_all(&self) {}

    fn attributes(&self, ino: Ino) -> Response<Entry> {
        self.query(Query::Attributes(ino), extract!(Reply::Entry(entry) => *entry))
    }

    fn revalidate(&self, ino: Ino) -> Response<Entry> {
        self.run(DiskUse::NoSync, |client, thread| async move {
            let answer = client.call(Call::Query(Query::Attributes(ino)), thread).await;
            let entry = answer.and_then(extract!(Reply::Entry(entry) => *entry))?;
            if !client.mtime_may_hide_change(&entry) {
                return Ok(entry);
            }

            // Report the ctime as the mtime, because a different mtime makes the kernel drop its
            // pages. The reply is not cached, so `stat` asks again and sees the real mtime.
            let record = InodeRecord { mtime: entry.record.ctime, ..entry.record };
            Ok(Entry { record, times: CacheTimes::default(), ..entry })
        })
    }

    fn set_attributes(&self, ino: Ino, set: SetAttr) -> Response<Entry> {
        // A truncation through a handle becomes durable with that handle's close.
        let writer = if set.size.is_some() { set.handle } else { None };
        let edit = Edit::SetAttributes(SetAttr { handle: None, ..set });
        self.call(Call::Edit { ino, edit, writer }, extract!(Reply::Entry(entry) => *entry))
    }

    fn flags(&self, ino: Ino) -> Response<InodeFlags> {
        self.query(Query::Flags(ino), extract!(Reply::Flags(flags) => flags))
    }

    fn set_flags(&self, ino: Ino, flags: InodeFlags, caller: Caller) -> Response<()> {
        self.edit(ino, Edit::SetFlags { flags, caller })
    }

    fn read_link(&self, ino: Ino) -> Response<Vec<u8>> {
        self.query(
            Query::ReadLink(ino),
            extract!(Reply::Data(target) => target.into_bytes().into()),
        )
    }

    fn make(&self, parent: Ino, name: &Name, node: NewNode) -> Response<Entry> {
        self.edit_entry(parent, Edit::Make { name: name.clone(), node })
    }

    fn create(
        &self,
        parent: Ino,
        name: &Name,
        node: NewNode,
        options: OpenOptions,
        is_exclusive: bool,
    ) -> Response<OpenedEntry> {
        let target = OpenTarget::New { parent, name: Some(name.clone()), node, is_exclusive };
        self.create_and_open(target, options)
    }

    fn create_unnamed(
        &self,
        parent: Ino,
        node: NewNode,
        options: OpenOptions,
        is_linkable: bool,
    ) -> Response<OpenedEntry> {
        let target = OpenTarget::New { parent, name: None, node, is_exclusive: !is_linkable };
        self.create_and_open(target, options)
    }

    fn link(&self, ino: Ino, parent: Ino, name: Name) -> Response<Entry> {
        self.edit_entry(parent, Edit::Link { source: ino, name })
    }

    fn unlink(&self, parent: Ino, name: Name) -> Response<()> {
        self.edit(parent, Edit::Unlink(name))
    }

    fn remove_directory(&self, parent: Ino, name: &Name) -> Response<()> {
        self.edit(parent, Edit::RemoveDirectory(name.clone()))
    }

    fn rename(
        &self,
        parent: Ino,
        name: Name,
        new_parent: Ino,
        new_name: Name,
        mode: RenameMode,
    ) -> Response<()> {
        let edit = Edit::Rename { old_parent: parent, old_name: name, name: new_name, mode };
        self.edit(new_parent, edit)
    }

    fn open(&self, ino: Ino, options: OpenOptions) -> Response<Opened> {
        self.run(DiskUse::NoSync, |client, thread| async move {
            let file = client.open(OpenTarget::Existing(ino), options, thread).await?;
            Ok(file.opened)
        })
    }

    /// Offers no local file for FUSE passthrough, because another machine may change any file.
    fn lend(&self, _: Ino, _: &mut dyn FnMut(&File) -> io::Result<()>) -> Result<()> {
        Ok(())
    }

    fn read(&self, position: Position, len: usize) -> Response<Bytes> {
        self.run(DiskUse::NoSync, |client, _| async move { client.read(position, len).await })
    }

    fn write(&self, position: Position, data: &[u8], mode: WriteMode) -> Response<()> {
        let call = Call::Write { at: position, data: Data::copy_of(data), mode };
        self.call(call, extract!(Reply::Done | Reply::Written { .. } => ()))
    }

    fn fallocate(&self, position: Position, len: u64, mode: i32, caller: Caller) -> Response<()> {
        let call = Call::Allocate { at: position, len, mode, caller: caller.resolved() };
        self.call(call, extract!(Reply::Done | Reply::Written { .. } => ()))
    }

    fn seek(&self, from: Position, to_hole: bool) -> Response<u64> {
        self.query(Query::Seek { from, to_hole }, extract!(Reply::Number(offset) => offset))
    }

    fn copy(&self, from: Position, to: Position, len: u64, caller: Caller) -> Response<u64> {
        self.call(
            Call::Copy { from, to, len, caller: caller.resolved() },
            extract!(Reply::Number(copied) => copied),
        )
    }

    fn flush(&self, id: HandleId, owner: u64) -> Response<()> {
        let is_dirty =
            self.client.files.get(id).is_ok_and(|file| file.change_count_if_dirty().is_some());
        let disk_use = if is_dirty { DiskUse::MaySync } else { DiskUse::NoSync };
        self.run(disk_use, |client, _| async move {
            let ino = client.files.get(id)?.ino;
            let mut locks = client.held_locks.owners_on(ino).into_iter();
            let flock = locks.find(|holder| holder.handle == id && holder.lock.is_flock);
            // Any close releases all POSIX locks that the closing process has on the file.
            let unlocks = PendingUnlocks::begin(&client, ino, |holder| {
                holder.lock.owner == owner && !holder.lock.is_flock
            });

            let flushed = client.sync(id, SyncKind::Flush).await;
            if let Some(holder) = flock {
                // Announce that this close may release the `flock`. That is only a hint, so a
                // failure is ignored and it is not repeated after a failover.
                let link = Arc::clone(&client.link.read());
                drop(link.call(Call::MayUnlock(holder.lock)).await);
            }
            flushed.and(unlocks.release().await)
        })
    }

    fn fsync(&self, id: HandleId) -> Response<()> {
        self.run(
            DiskUse::MaySync,
            |client, _| async move { client.sync(id, SyncKind::Fsync).await },
        )
    }

    /// Does nothing: the handle has stayed dirty, so its close flushes again.
    fn interrupted(&self, _: HandleId) {}

    fn release(&self, id: HandleId) -> Response<()> {
        self.run(DiskUse::NoSync, |client, _| async move {
            let file = client.files.get(id)?;
            client.files.remove(&file);
            client.read_windows.remove(id);
            let unlocks = PendingUnlocks::begin(&client, file.ino, |holder| holder.handle == id);
            file.release().await;
            unlocks.release().await
        })
    }

    fn sync_directory(&self, ino: Ino) -> Response<()> {
        self.call(Call::SyncDirectory(ino), extract!(Reply::Done => ()))
    }

    fn stat_fs(&self, ino: Ino) -> Response<StatFs> {
        self.query(Query::StatFs(ino), extract!(Reply::StatFs(stat) => stat))
    }

    fn get_xattr(&self, ino: Ino, name: &[u8], caller: Caller) -> Response<Vec<u8>> {
        // This attribute names the volume's directory, which differs on each node.
        if ino == Ino::ROOT && name.strip_prefix(VIRTUAL_PREFIX) == Some(b"volume") {
            return self.client.own_vfs.get_xattr(ino, name, caller);
        }

        let is_virtual = name.starts_with(VIRTUAL_PREFIX);
        if !is_virtual && self.client.xattrs.has_none(ino) {
            return Response::Ready(Err(Errno::NODATA.into()));
        }

        let caller = if is_virtual { caller.resolved() } else { caller };
        self.query(
            Query::GetXattr { ino, name: name.to_vec(), caller },
            extract!(Reply::Data(value) => value.into_bytes().into()),
        )
    }

    fn set_xattr(
        &self,
        ino: Ino,
        name: Vec<u8>,
        value: Vec<u8>,
        flags: i32,
        caller: Caller,
    ) -> Response<()> {
        self.edit(ino, Edit::SetXattr { name, value, flags, caller: caller.resolved() })
    }

    fn list_xattrs(&self, ino: Ino) -> Response<Vec<Vec<u8>>> {
        if self.client.xattrs.has_none(ino) {
            return Response::Ready(Ok(Vec::new()));
        }
        self.query(Query::ListXattrs(ino), extract!(Reply::Names(names) => names))
    }

    fn remove_xattr(&self, ino: Ino, name: Vec<u8>) -> Response<()> {
        self.edit(ino, Edit::RemoveXattr(name))
    }
}
