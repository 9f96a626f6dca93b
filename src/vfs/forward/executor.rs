//! Runs the calls of one session on the leader's filesystem.
//!
//! If all of a file's data is committed, a read may be answered with its CID, by which the node
//! fetches the data from the block stores.
//!
//! The executor owns the files that the session has open, and translates the node's handle numbers
//! into the leader's. It relies on the permission checks that the calling node's kernel has made.
//! Ordering and repetition of changes are left to `resume::sequencer`.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use cairnfs_base::types::{FileKind, Ino, Name};
use cairnfs_metadata::{Checks, ClientId, InodeRecord, NewNode};
use parking_lot::Mutex;
use rustix::io::Errno;

use super::call::{Call, Data, Edit, MAX_DATA_BYTES, OpenTarget, Query, Reply, io_error};
use super::lock_table::{Lock, LockMode, RELEASE_DELAY, session_of_client};
use super::resume::durability::TemporaryHandle;
use super::resume::term::Term;
use super::task::resolve;
use crate::active::ActiveVfs;
use crate::error::{Result, VfsError};
use crate::filesystem::Vfs;
use crate::handle::{Handle, HandleId, OpenOptions};
use crate::interface::{Entry, Lookup, OpenedEntry, Operations, Position, WriteMode};

/// The number of files that one session may have open.
pub(super) const MAX_HANDLES: usize = 65_536;
/// The time for which a lookup keeps an inode alive, so that the `open` that follows finds it. The
/// reference expires by itself, because the node's kernel does not learn when the name is removed,
/// and so may never release it.
const REFERENCE_TTL: Duration = Duration::from_secs(2);
const MAX_REFERENCES: usize = 65_536;
/// The number of directory entries that one listing call reads.
const LISTING_ENTRIES: usize = 128;
/// The smallest file whose read is answered with a CID. A smaller one takes fewer requests to read
/// from the leader than from a store.
const MIN_CID_READ_BYTES: u64 = 1 << 20;
/// Replaces `MIN_CID_READ_BYTES` for a node with a store of its own. Below this size, the data adds
/// little to the answer.
const MIN_CID_READ_BYTES_WITH_STORE: u64 = 1 << 10;
/// Each connection to a database in WAL mode has a lock on this byte of its `-shm` file, for as
/// long as it has that file mapped (sqlite.org/walformat.html).
const WAL_INDEX_BYTE: u64 = 128;
/// The limit on the attempts of a creation whose name other nodes create and remove meanwhile.
const CREATE_ATTEMPTS: usize = 16;
/// The interval at which a lock request checks whether a closing `flock` has been released.
const RELEASE_POLL: Duration = Duration::from_millis(2);

/// A file that the session has open.
#[derive(Clone, Copy)]
struct LeaderHandle {
    /// The handle in the leader's filesystem.
    id: HandleId,
    ino: Ino,
}

/// A reference that keeps an inode alive for the node's next call.
struct InodeReference {
    ino: Ino,
    taken_at: Instant,
}

/// The file that a creation has resulted in.
struct CreatedFile {
    ino: Ino,
    /// False if another node had created the file already.
    is_new: bool,
}

/// The open files and inode references of one session on the leader.
pub(super) struct Executor {
    /// The session's number.
    session: u64,
    /// Set once a mount that can resume has introduced itself.
    client: OnceLock<ClientId>,
    fs: Arc<ActiveVfs>,
    /// The state that all sessions of this leader share, such as the lock table.
    term: Arc<Term>,
    /// The smallest file whose read is answered with a CID.
    min_cid_read_bytes: u64,
    /// The open files, by the node's number for each handle.
    handles: Mutex<HashMap<HandleId, LeaderHandle>>,
    /// The inode references that the session holds, oldest first.
    references: Mutex<VecDeque<InodeReference>>,
}

/// Returns the inode that the node's kernel has found for a call.
fn target_inode(call: &Call) -> Option<Ino> {
    match call {
        Call::Query(
            Query::Lookup { parent: ino, .. }
            | Query::Attributes(ino)
            | Query::Flags(ino)
            | Query::ReadLink(ino)
            | Query::List { ino, .. }
            | Query::GetXattr { ino, .. }
            | Query::ListXattrs(ino),
        )
        | Call::Open { target: OpenTarget::Existing(ino), .. } => Some(*ino),
        _ => call.changed(),
    }
}

/// Returns whether the user `uid` may open a file that its kernel has not checked: a regular file
/// of that user, which the owner can read and write, and which is neither setuid nor setgid.
fn may_open_unchecked(record: &InodeRecord, uid: u32) -> bool {
    const OWNER_READ_WRITE: u32 = 0o600;
    const SETUID_AND_SETGID: u32 = 0o6000;

    record.kind == FileKind::File
        && record.uid == uid
        && record.mode & (SETUID_AND_SETGID | OWNER_READ_WRITE) == OWNER_READ_WRITE
}

impl Executor {
    pub fn new(session: u64, fs: &Arc<ActiveVfs>, term: &Arc<Term>, has_store: bool) -> Self {
        Self {
            session,
            client: OnceLock::new(),
            fs: Arc::clone(fs),
            term: Arc::clone(term),
            min_cid_read_bytes: if has_store {
                MIN_CID_READ_BYTES_WITH_STORE
            } else {
                MIN_CID_READ_BYTES
            },
            handles: Mutex::default(),
            references: Mutex::default(),
        }
    }

    pub fn vfs(&self) -> Arc<Vfs> {
        Arc::clone(&self.fs.get())
    }

    pub fn client(&self) -> Option<ClientId> {
        self.client.get().copied()
    }

    /// Ties the session to a client. Fails if it already has a client or an open file.
    pub fn set_client(&self, client: ClientId) -> Result<()> {
        if !self.handles.lock().is_empty() || self.client.set(client).is_err() {
            return Err(Errno::INVAL.into());
        }
        Ok(())
    }

    /// Returns the number under which the lock table knows this session. That is the client's ID if
    /// there is one, because the locks of a client outlast its session.
    fn lock_owner(&self) -> u64 {
        self.client().map_or(self.session, session_of_client)
    }

    /// Returns the handle that the node knows as `id`.
    pub fn handle(&self, id: HandleId) -> Result<Arc<Handle>> {
        let handle = *self.handles.lock().get(&id).ok_or(Errno::BADF)?;
        self.vfs().shared.handles.get(handle.id)
    }

    /// Returns whether the call is a write at the end of its file.
    pub fn appends(&self, call: &Call) -> Result<bool> {
        let Call::Write { at, mode, .. } = call else { return Ok(false) };
        if mode.is_mapped {
            return Ok(false);
        }

        let was_opened_to_append = self.handle(at.handle)?.options.append;
        match mode.appends {
            // `fcntl` has cleared `O_APPEND`, which has no effect on an append-only file.
            Some(false) if was_opened_to_append => {
                Ok(self.vfs().base.inodes.flags(at.ino)?.append_only)
            }
            appends => Ok(appends.unwrap_or(was_opened_to_append)),
        }
    }

    /// Replays a write at the given offset, even if the file permits only appends. `at` has the
    /// leader's handle.
    pub async fn overwrite(&self, at: Position, data: &Data, mode: WriteMode) -> Result<()> {
        // The write-back of a memory mapping is never turned into an append.
        let mode = WriteMode { is_mapped: true, ..mode };
        resolve(self.fs.write_with(at, data.bytes(), mode, Checks::Replay)).await
    }

    /// Returns whether the filesystem refuses changes, as it does once this node no longer leads.
    pub fn is_fenced(&self) -> bool {
        self.vfs().base.access.refuse_fenced().is_err()
    }

    /// Holds the lookup reference that `entry` carries, until `REFERENCE_TTL` has passed.
    fn hold_reference(&self, entry: Entry) -> Box<Entry> {
        self.references
            .lock()
            .push_back(InodeReference { ino: entry.ino, taken_at: Instant::now() });
        Box::new(entry)
    }

    /// Drops the inode references that are older than `REFERENCE_TTL`, or exceed their limit.
    pub fn expire_references(&self) {
        let mut references = self.references.lock();
        let overdue =
            references.partition_point(|reference| reference.taken_at.elapsed() >= REFERENCE_TTL);
        let count = overdue.max(references.len().saturating_sub(MAX_REFERENCES));
        let expired: Vec<_> = references.drain(..count).collect();
        drop(references);
        for InodeReference { ino, .. } in expired {
            self.fs.forget(ino, 1);
        }
    }

    /// Closes a file, and removes the metadata that a new leader would have needed to resume it.
    fn release(&self, LeaderHandle { id, ino }: LeaderHandle) -> Result<()> {
        let cleanup = match self.client() {
            Some(client) => self.term.note_release(ino, client),
            None => Ok(()),
        };
        self.vfs().release(id).and(cleanup)
    }

    /// Releases the session's handles and references, and the locks that are held under its own
    /// number.
    pub fn release_all(&self) {
        self.term.locks.lock().remove_session(self.session);

        let handles = std::mem::take(&mut *self.handles.lock());
        for handle in handles.into_values() {
            if let Err(error) = self.release(handle) {
                tracing::warn!(%error, "cannot close a file that a node had open");
            }
        }
        self.forget_references();
    }

    /// Drops all inode references, whatever their age.
    pub fn forget_references(&self) {
        for InodeReference { ino, .. } in self.references.lock().drain(..) {
            self.fs.forget(ino, 1);
        }
    }

    /// Syncs every file that the session has open for writing, and then the directory tree.
    pub async fn sync_all(&self) -> Result<()> {
        let handles: Vec<_> = self.handles.lock().values().map(|handle| handle.id).collect();
        let is_writing =
            |id| self.vfs().shared.handles.get(id).is_ok_and(|handle| handle.options.write);
        for id in handles {
            if !is_writing(id) {
                continue;
            }

            // The node may release the handle meanwhile, which is no failure.
            let synced = resolve(self.fs.fsync(id)).await;
            if synced.is_err() && is_writing(id) {
                return synced;
            }
        }

        resolve(self.fs.sync_directory(Ino::ROOT)).await
    }

    /// Runs a call that names the node's handles.
    pub async fn run(&self, mut call: Call) -> Result<Reply> {
        for id in call.handles() {
            *id = self.handles.lock().get(id).ok_or(Errno::BADF)?.id;
        }

        if call.changed().is_some() {
            self.vfs().base.access.refuse_fenced()?;
        }

        let target = target_inode(&call);
        self.stale_if_deleted(target, self.dispatch(call, Checks::All).await)
    }

    /// Opens a file that the node had open in an earlier session, whatever its flags are now.
    pub async fn reopen(&self, id: HandleId, ino: Ino, options: OpenOptions) -> Result<Reply> {
        let opened = self.open(id, OpenTarget::Existing(ino), options, Checks::Replay).await;
        self.stale_if_deleted(Some(ino), opened)
    }

    /// Like [`Self::run`], but leaves it to the caller to make an edit durable.
    pub async fn run_without_sync(&self, call: Call) -> Result<Reply> {
        let Call::Edit { ino, edit, .. } = call else { return self.run(call).await };
        self.vfs().base.access.refuse_fenced()?;
        self.stale_if_deleted(Some(ino), self.edit(ino, edit, Checks::All).await)
    }

    /// Fails with `ESTALE` if the inode that the node's kernel had found is deleted, which makes
    /// that kernel resolve the path again.
    fn stale_if_deleted(&self, target: Option<Ino>, result: Result<Reply>) -> Result<Reply> {
        let is_gone = |ino| !self.vfs().attributes(ino).is_ok_and(|record| record.nlink > 0);
        match result {
            Err(error) if error.has_errno(Errno::NOENT) && target.is_some_and(is_gone) => {
                Err(Errno::STALE.into())
            }
            result => result,
        }
    }

    /// Runs a call that names the leader's own handles. Only an allocation and an edit that can be
    /// replayed honour `checks`. Any other call must pass all checks.
    pub async fn dispatch(&self, call: Call, checks: Checks) -> Result<Reply> {
        let fs = &self.fs;
        match call {
            Call::Query(query) => return Box::pin(self.query(query)).await,
            Call::Edit { ino, edit, writer } => {
                return Box::pin(self.edit_durably(ino, edit, writer, checks)).await;
            }
            Call::Open { id, target, options } => {
                return Box::pin(self.open(id, target, options, Checks::All)).await;
            }
            Call::Release(id) => {
                let handle = self.handles.lock().remove(&id);
                if let Some(handle) = handle {
                    self.release(handle)?;
                }
            }
            Call::Write { at, data, mode } => {
                if mode.is_mapped && self.vfs().files.may_only_append(at.handle) {
                    return Err(Errno::PERM.into());
                }
                resolve(fs.write(at, data.bytes(), mode)).await?;
            }
            Call::Allocate { at, len, mode, caller } => {
                resolve(fs.fallocate_with(at, len, mode, &caller, checks)).await?;
            }
            Call::Copy { from, to, len, caller } => {
                return resolve(fs.copy(from, to, len, caller)).await.map(Reply::Number);
            }
            Call::Flush(id) => {
                let node = Arc::clone(&self.vfs().shared.handles.get(id)?.node);
                let is_durable =
                    node.row().nlink > 0 && self.vfs().syncs.waits_on_close(node.ino)?;
                // The node releases the caller's locks with calls of their own.
                let lock_owner = 0;
                return resolve(fs.flush(id, lock_owner)).await.map(|()| Reply::Synced(is_durable));
            }
            Call::Fsync(id) => return resolve(fs.fsync(id)).await.map(|()| Reply::Synced(true)),
            Call::SyncDirectory(ino) => resolve(fs.sync_directory(ino)).await?,
            Call::SetLock { lock, ticket } => return Box::pin(self.set_lock(lock, ticket)).await,
            Call::MayUnlock(lock) => self.term.locks.lock().note_close(self.lock_owner(), lock),
            Call::CancelLock(ticket) => self.term.locks.lock().cancel(self.lock_owner(), ticket),
            Call::Reclaim(_) => return Err(Errno::INVAL.into()),
        }

        Ok(Reply::Done)
    }

    /// Takes or releases a lock. Without a `ticket`, it waits only for a `flock` whose descriptor
    /// is being closed.
    async fn set_lock(&self, lock: Lock, ticket: Option<u64>) -> Result<Reply> {
        let owner = self.lock_owner();
        let start = Instant::now();
        while ticket.is_none()
            && start.elapsed() < RELEASE_DELAY
            && self.term.locks.lock().awaits_release(owner, lock)
        {
            tokio::time::sleep(RELEASE_POLL).await;
        }

        let wal_index_path = self.wal_index_path(lock)?;
        let wait = {
            let mut locks = self.term.locks.lock();
            if let Some(path) = wal_index_path
                && locks.is_locked_by_other_session(owner, lock.ino, WAL_INDEX_BYTE)
            {
                tracing::warn!(
                    path,
                    "refusing a second node: SQLite's WAL mode needs shared memory"
                );
                return Err(Errno::AGAIN.into());
            }

            locks.set(owner, lock, ticket)?
        };

        if let Some(granted) = wait {
            granted.await.map_err(|_| Errno::INTR)?;
        }

        let locks = self.term.locks.lock();
        Ok(Reply::Locked { holds: locks.holds(owner, lock), order: locks.changes })
    }

    /// Returns the file's path if this is the lock that `SQLite` takes when it starts to use a WAL
    /// index. That index is shared memory, so two nodes would each map their own copy of it, and
    /// overwrite each other's commits.
    fn wal_index_path(&self, lock: Lock) -> Result<Option<String>> {
        let is_wal_byte = lock.first == WAL_INDEX_BYTE && lock.last == WAL_INDEX_BYTE;
        if !is_wal_byte || lock.is_flock || lock.mode == LockMode::Unlocked {
            return Ok(None);
        }
        let path = self.vfs().shared.namespace.tree.path_of(lock.ino)?;
        let path = path.filter(|path| path.ends_with(b"-shm"));
        Ok(path.map(|path| String::from_utf8_lossy(&path).into_owned()))
    }

    async fn lookup(&self, parent: Ino, name: &[u8]) -> Result<Box<Entry>> {
        match resolve(self.fs.lookup(parent, name)).await? {
            Lookup::Found(entry) => Ok(self.hold_reference(entry)),
            Lookup::Absent(_) => Err(Errno::NOENT.into()),
        }
    }

    /// Returns the answer that names the CID of a handle's file, if the node should read the data
    /// from the stores.
    fn cid_reply(&self, id: HandleId) -> Option<Reply> {
        let handle = self.vfs().shared.handles.get(id).ok()?;
        let state = handle.node.state.try_read()?;
        let size = state.record().size;
        // `rebuilt` is set for an old version whose blocks this node had to reconstruct.
        let is_stored =
            !state.is_dirty() && handle.rebuilt.is_none() && size >= self.min_cid_read_bytes;
        let cid = state.record().content?;
        is_stored.then_some(Reply::Sealed { cid, size })
    }

    async fn query(&self, query: Query) -> Result<Reply> {
        let fs = &self.fs;
        let data = |bytes: Vec<u8>| Reply::Data(Data(bytes.into()));
        Ok(match query {
            Query::Lookup { parent, name } => Reply::Entry(self.lookup(parent, &name).await?),
            Query::Attributes(ino) => Reply::Entry(Box::new(resolve(fs.attributes(ino)).await?)),
            Query::Flags(ino) => Reply::Flags(resolve(fs.flags(ino)).await?),
            Query::ReadLink(ino) => data(resolve(fs.read_link(ino)).await?),
            Query::List { ino, cookie } => {
                Reply::Listing(self.vfs().read_directory(ino, cookie, LISTING_ENTRIES)?)
            }
            Query::StatFs(ino) => Reply::StatFs(resolve(fs.stat_fs(ino)).await?),
            Query::GetXattr { ino, name, caller } => {
                data(resolve(fs.get_xattr(ino, &name, caller)).await?)
            }
            Query::ListXattrs(ino) => Reply::Names(resolve(fs.list_xattrs(ino)).await?),
            Query::Read { len, .. } if len > MAX_DATA_BYTES => return Err(Errno::INVAL.into()),
            Query::Read { at, len, accepts_cid } => {
                if accepts_cid && let Some(answer) = self.cid_reply(at.handle) {
                    answer
                } else {
                    Reply::Data(Data(resolve(fs.read(at, len)).await?))
                }
            }
            Query::Seek { from, to_hole } => Reply::Number(resolve(fs.seek(from, to_hole)).await?),
            Query::TestLock(lock) => {
                Reply::Conflict(self.term.locks.lock().test(self.lock_owner(), lock))
            }
        })
    }

    async fn edit(&self, ino: Ino, edit: Edit, checks: Checks) -> Result<Reply> {
        debug_assert!(checks == Checks::All || edit.can_be_replayed(), "the edit has no replay");
        let fs = &self.fs;
        let entry_answer = |entry| Reply::Entry(self.hold_reference(entry));
        let response = match edit {
            Edit::SetAttributes(set) => {
                let entry = resolve(fs.set_attributes_with(ino, set, checks)).await?;
                return Ok(Reply::Entry(Box::new(entry)));
            }
            Edit::Make { name, node } => {
                return resolve(fs.make(ino, &name, node)).await.map(entry_answer);
            }
            Edit::Link { source, name } => {
                return resolve(fs.link(source, ino, name)).await.map(entry_answer);
            }
            Edit::SetFlags { flags, caller } => fs.set_flags(ino, flags, caller),
            Edit::SetXattr { name, value, flags, caller } => {
                fs.set_xattr_with(ino, name, value, flags, caller, checks)
            }
            Edit::RemoveXattr(name) => fs.remove_xattr_with(ino, name, checks),
            Edit::Unlink(name) => fs.unlink(ino, name),
            Edit::RemoveDirectory(name) => fs.remove_directory(ino, &name),
            Edit::Rename { old_parent, old_name, name, mode } => {
                fs.rename(old_parent, old_name, ino, name, mode)
            }
        };
        resolve(response).await.map(|()| Reply::Done)
    }

    /// Applies an edit and waits until it is durable, or leaves that to the close of `writer`. The
    /// calling program outlives this leader, so it must not build on a change that a failover would
    /// undo.
    async fn edit_durably(
        &self,
        ino: Ino,
        edit: Edit,
        writer: Option<HandleId>,
        checks: Checks,
    ) -> Result<Reply> {
        let vfs = self.vfs();
        let truncates = matches!(&edit, Edit::SetAttributes(set) if set.size.is_some());
        // An edit waits for durability only where the file's policy makes a close wait for it.
        let must_sync = writer.is_none() && vfs.syncs.journals_on_close(ino)?;
        let answer = self.edit(ino, edit, checks).await?;
        let sync = async {
            if let Some(id) = writer {
                vfs.shared.handles.get(id)?.note_write();
            } else if must_sync && truncates {
                let options = OpenOptions { write: true, ..OpenOptions::default() };
                TemporaryHandle::open(Arc::clone(&vfs), ino, options, checks)?.fsync().await?;
            } else if must_sync {
                resolve(self.fs.sync_directory(ino)).await?;
            }
            Ok(answer)
        };

        // The edit has been applied, so a failed sync is reported as `EIO`. Any other errno would
        // tell the program that nothing has changed.
        sync.await
            .map_err(|error: VfsError| io_error(&format!("cannot replicate a change: {error}")))
    }

    /// Creates a file, or finds the one that another node has created since the caller's lookup.
    async fn create(
        &self,
        parent: Ino,
        name: &Name,
        node: NewNode,
        is_exclusive: bool,
    ) -> Result<CreatedFile> {
        for _ in 0..CREATE_ATTEMPTS {
            match resolve(self.fs.make(parent, name, node.clone())).await {
                Err(error) if error.has_errno(Errno::EXIST) && !is_exclusive => {}
                created => {
                    let ino = self.hold_reference(created?).ino;
                    return Ok(CreatedFile { ino, is_new: true });
                }
            }

            let found = match self.lookup(parent, name.as_bytes()).await {
                Err(error) if error.has_errno(Errno::NOENT) => continue,
                found => found?,
            };
            if may_open_unchecked(&found.record, node.uid) {
                return Ok(CreatedFile { ino: found.ino, is_new: false });
            }
            break;
        }

        // The kernel starts again, and checks the permissions of the file that it then finds.
        Err(Errno::STALE.into())
    }

    /// Opens or creates a file under the node's handle number `id`. `checks` applies to an existing
    /// `target`.
    async fn open(
        &self,
        id: HandleId,
        target: OpenTarget,
        options: OpenOptions,
        checks: Checks,
    ) -> Result<Reply> {
        if self.handles.lock().len() >= MAX_HANDLES {
            return Err(Errno::NFILE.into());
        }

        let fs = &self.fs;
        let creates = matches!(target, OpenTarget::New { .. });
        let mut is_new = creates;
        let (ino, opened) = match target {
            OpenTarget::Existing(ino) => (ino, resolve(fs.open_with(ino, options, checks)).await?),
            OpenTarget::New { parent, name: None, node, is_exclusive } => {
                let OpenedEntry { entry, opened } =
                    resolve(fs.create_unnamed(parent, node, options, !is_exclusive)).await?;
                (self.hold_reference(entry).ino, opened)
            }
            OpenTarget::New { parent, name: Some(name), node, is_exclusive } => {
                let created = self.create(parent, &name, node, is_exclusive).await?;
                let ino = created.ino;
                is_new = created.is_new;
                match resolve(fs.open(ino, options)).await {
                    Err(error) if error.has_errno(Errno::ROFS) => {
                        return Err(io_error("the leader was deposed while it created a file"));
                    }
                    opened => (ino, opened?),
                }
            }
        };

        if let Some(client) = self.client() {
            self.term.files.note_open(ino, client);
        }
        let replaced = self.handles.lock().insert(id, LeaderHandle { id: opened.id, ino });
        if let Some(replaced) = replaced {
            self.release(replaced)?;
        }

        let vfs = self.vfs();
        if creates {
            // The close of this handle must flush the creation, even if nothing is written.
            vfs.shared.handles.get(opened.id)?.note_change();
        }

        let entry = Box::new(resolve(fs.attributes(ino)).await?);
        if is_new {
            return Ok(Reply::Created(entry));
        }
        Ok(Reply::Opened { entry, is_append_only: vfs.base.inodes.flags(ino)?.append_only })
    }
}
