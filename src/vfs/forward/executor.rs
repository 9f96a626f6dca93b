//! Runs one session's calls on the filesystem. The calling node's kernel has checked permissions.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::io::Errno;

use super::call::{Answer, Call, Data, Edit, MAX_DATA_BYTES, OpenTarget, Query, io_error};
use super::lock_table::{LockTable, RELEASE_DELAY};
use super::task::resolve;
use crate::metadata::NewNode;
use crate::types::{FileKind, Ino, Name};
use crate::vfs::active::ActiveVfs;
use crate::vfs::error::{Result, VfsError};
use crate::vfs::filesystem::Vfs;
use crate::vfs::handle::{HandleId, OpenOptions};
use crate::vfs::interface::{Entry, Lookup, Operations};

pub(super) const MAX_HANDLES: usize = 65_536;
/// An inode outlives its name for this long after a lookup, for the `open` that follows. The other
/// kernel may never forget it, because it does not learn of the removal.
const REFERENCE_TIME: Duration = Duration::from_secs(2);
const MAX_REFERENCES: usize = 65_536;
const LISTING_ENTRIES: usize = 128;
/// A smaller file is read from the leader, in fewer requests than from a store.
const MIN_SEALED_BYTES: u64 = 1 << 20;
/// How often a creation restarts because other nodes create and remove the name meanwhile.
const CREATE_ATTEMPTS: usize = 16;
const RELEASE_POLL: Duration = Duration::from_millis(2);

pub(super) struct Executor {
    session: u64,
    fs: Arc<ActiveVfs>,
    locks: Arc<Mutex<LockTable>>,
    /// By the node's number for each.
    handles: Mutex<HashMap<HandleId, HandleId>>,
    references: Mutex<VecDeque<(Instant, Ino)>>,
}

fn is(error: &VfsError, errno: Errno) -> bool {
    error.errno().0 == errno.raw_os_error()
}

/// Returns the inode that the node's kernel has found for a call.
fn subject(call: &Call) -> Option<Ino> {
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

impl Executor {
    pub fn new(session: u64, fs: &Arc<ActiveVfs>, locks: &Arc<Mutex<LockTable>>) -> Self {
        Self {
            session,
            fs: Arc::clone(fs),
            locks: Arc::clone(locks),
            handles: Mutex::default(),
            references: Mutex::default(),
        }
    }

    fn vfs(&self) -> Arc<Vfs> {
        Arc::clone(&self.fs.get())
    }

    pub fn is_fenced(&self) -> bool {
        self.vfs().base.access.refuse_fenced().is_err()
    }

    fn referenced(&self, entry: Entry) -> Box<Entry> {
        self.references.lock().push_back((Instant::now(), entry.ino));
        Box::new(entry)
    }

    pub fn expire_references(&self) {
        let mut references = self.references.lock();
        let old = references.partition_point(|(at, _)| at.elapsed() >= REFERENCE_TIME);
        let count = old.max(references.len().saturating_sub(MAX_REFERENCES));
        let expired: Vec<_> = references.drain(..count).collect();
        drop(references);
        for (_, ino) in expired {
            self.fs.forget(ino, 1);
        }
    }

    pub fn release_all(&self) {
        self.locks.lock().remove_session(self.session);
        for (_, id) in self.handles.lock().drain() {
            if let Err(error) = self.vfs().release(id) {
                tracing::warn!(%error, "cannot close a file that a node had open");
            }
        }
        self.references.lock().drain(..).for_each(|(_, ino)| self.fs.forget(ino, 1));
    }

    pub async fn sync_all(&self) -> Result<()> {
        let handles: Vec<_> = self.handles.lock().values().copied().collect();
        let is_writing =
            |id| self.vfs().shared.handles.get(id).is_ok_and(|handle| handle.options.write);
        for id in handles {
            if is_writing(id) {
                // The node may release the handle meanwhile.
                resolve(self.fs.fsync(id))
                    .await
                    .or_else(|error| if is_writing(id) { Err(error) } else { Ok(()) })?;
            }
        }
        resolve(self.fs.sync_directory(Ino::ROOT)).await
    }

    pub async fn run(&self, mut call: Call) -> Result<Answer> {
        for id in call.handles() {
            *id = *self.handles.lock().get(id).ok_or(Errno::BADF)?;
        }
        if call.changed().is_some() {
            self.vfs().base.access.refuse_fenced()?;
        }
        let subject = subject(&call);
        let is_gone = |ino| !self.vfs().attributes(ino).is_ok_and(|record| record.nlink > 0);
        match self.dispatch(call).await {
            // This makes the node's kernel resolve the path again.
            Err(error) if is(&error, Errno::NOENT) && subject.is_some_and(is_gone) => {
                Err(Errno::STALE.into())
            }
            result => result,
        }
    }

    async fn dispatch(&self, call: Call) -> Result<Answer> {
        let fs = &self.fs;
        match call {
            Call::Query(query) => return Box::pin(self.query(query)).await,
            Call::Edit { ino, edit, writer } => {
                return Box::pin(self.edit_durably(ino, edit, writer)).await;
            }
            Call::Open { id, target, options } => {
                return Box::pin(self.open(id, target, options)).await;
            }
            Call::Release(id) => {
                let id = self.handles.lock().remove(&id);
                id.map_or(Ok(()), |id| self.vfs().release(id))?;
            }
            Call::Write { at, data, mode } => {
                if mode.is_mapped && self.vfs().files.may_only_append(at.handle) {
                    return Err(Errno::PERM.into());
                }
                resolve(fs.write(at, &data.0, mode)).await?;
            }
            Call::Allocate { at, len, mode, caller } => {
                resolve(fs.fallocate(at, len, mode, caller)).await?;
            }
            Call::Copy { from, to, len, caller } => {
                return resolve(fs.copy(from, to, len, caller)).await.map(Answer::Number);
            }
            Call::Flush(id) => {
                let node = Arc::clone(&self.vfs().shared.handles.get(id)?.node);
                let waits = node.row().nlink > 0 && self.vfs().syncs.waits_on_close(node.ino)?;
                return resolve(fs.flush(id, 0)).await.map(|()| Answer::Synced(waits));
            }
            Call::Fsync(id) => return resolve(fs.fsync(id)).await.map(|()| Answer::Synced(true)),
            Call::SyncDirectory(ino) => resolve(fs.sync_directory(ino)).await?,
            Call::SetLock { lock, ticket } => {
                let start = Instant::now();
                while ticket.is_none()
                    && start.elapsed() < RELEASE_DELAY
                    && self.locks.lock().awaits_release(self.session, lock)
                {
                    tokio::time::sleep(RELEASE_POLL).await;
                }
                let wait = self.locks.lock().set(self.session, lock, ticket)?;
                if let Some(granted) = wait {
                    granted.await.map_err(|_| Errno::INTR)?;
                }
                let locks = self.locks.lock();
                return Ok(Answer::Locked {
                    holds: locks.holds(self.session, lock),
                    order: locks.changes,
                });
            }
            Call::MayUnlock(lock) => self.locks.lock().note_close(self.session, lock),
            Call::CancelLock(ticket) => self.locks.lock().cancel(self.session, ticket),
        }
        Ok(Answer::Done)
    }

    async fn lookup(&self, parent: Ino, name: &[u8]) -> Result<Box<Entry>> {
        match resolve(self.fs.lookup(parent, name)).await? {
            Lookup::Found(entry) => Ok(self.referenced(entry)),
            Lookup::Absent(_) => Err(Errno::NOENT.into()),
        }
    }

    fn sealed(&self, id: HandleId) -> Option<Answer> {
        let handle = self.vfs().shared.handles.get(id).ok()?;
        let state = handle.node.state.try_read()?;
        let size = state.record().size;
        let is_stored = !state.is_dirty() && handle.rebuilt.is_none() && size >= MIN_SEALED_BYTES;
        state.record().content.filter(|_| is_stored).map(|cid| Answer::Sealed { cid, size })
    }

    async fn query(&self, query: Query) -> Result<Answer> {
        let fs = &self.fs;
        let data = |bytes: Vec<u8>| Answer::Data(Data(bytes.into()));
        Ok(match query {
            Query::Lookup { parent, name } => Answer::Entry(self.lookup(parent, &name).await?),
            Query::Attributes(ino) => Answer::Entry(Box::new(resolve(fs.attributes(ino)).await?)),
            Query::Flags(ino) => Answer::Flags(resolve(fs.flags(ino)).await?),
            Query::ReadLink(ino) => data(resolve(fs.read_link(ino)).await?),
            Query::List { ino, cookie } => Answer::Listing(self.vfs().directories.read_directory(
                ino,
                cookie,
                LISTING_ENTRIES,
            )?),
            Query::StatFs(ino) => Answer::StatFs(resolve(fs.stat_fs(ino)).await?),
            Query::GetXattr { ino, name, caller } => {
                data(resolve(fs.get_xattr(ino, &name, caller)).await?)
            }
            Query::ListXattrs(ino) => Answer::Names(resolve(fs.list_xattrs(ino)).await?),
            Query::Read { len, .. } if len > MAX_DATA_BYTES => return Err(Errno::INVAL.into()),
            Query::Read { at, len, accepts_cid } => {
                match accepts_cid.then(|| self.sealed(at.handle)).flatten() {
                    Some(sealed) => sealed,
                    None => Answer::Data(Data(resolve(fs.read(at, len)).await?)),
                }
            }
            Query::Seek { from, to_hole } => Answer::Number(resolve(fs.seek(from, to_hole)).await?),
            Query::TestLock(lock) => Answer::Conflict(self.locks.lock().test(self.session, lock)),
        })
    }

    async fn edit(&self, ino: Ino, edit: Edit) -> Result<Answer> {
        let fs = &self.fs;
        let named = |entry| Answer::Entry(self.referenced(entry));
        let response = match edit {
            Edit::SetAttributes(set) => {
                return Ok(Answer::Entry(Box::new(resolve(fs.set_attributes(ino, set)).await?)));
            }
            Edit::Make { name, node } => {
                return resolve(fs.make(ino, &name, node)).await.map(named);
            }
            Edit::Link { source, name } => {
                return resolve(fs.link(source, ino, name)).await.map(named);
            }
            Edit::SetFlags { flags, caller } => fs.set_flags(ino, flags, caller),
            Edit::SetXattr { name, value, flags, caller } => {
                fs.set_xattr(ino, name, value, flags, caller)
            }
            Edit::RemoveXattr(name) => fs.remove_xattr(ino, name),
            Edit::Unlink(name) => fs.unlink(ino, name),
            Edit::RemoveDirectory(name) => fs.remove_directory(ino, &name),
            Edit::Rename { old_parent, old_name, name, mode } => {
                fs.rename(old_parent, old_name, ino, name, mode)
            }
        };
        resolve(response).await.map(|()| Answer::Done)
    }

    /// The caller outlives this leader, so it must not build on a change that a failover would undo.
    async fn edit_durably(&self, ino: Ino, edit: Edit, writer: Option<HandleId>) -> Result<Answer> {
        let vfs = self.vfs();
        let truncates = matches!(&edit, Edit::SetAttributes(set) if set.size.is_some());
        let waits = writer.is_none() && vfs.syncs.journals_on_close(ino)?;
        let answer = self.edit(ino, edit).await?;
        let sync = async {
            if let Some(id) = writer {
                vfs.shared.handles.get(id)?.note_write();
            } else if waits && truncates {
                let file = Temporary(
                    &vfs,
                    vfs.open_file(ino, OpenOptions { write: true, ..OpenOptions::default() })?,
                );
                resolve(self.fs.fsync(file.1)).await?;
            } else if waits {
                resolve(self.fs.sync_directory(ino)).await?;
            }
            Ok(answer)
        };
        // Any other errno would say that nothing has changed.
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
    ) -> Result<(Ino, bool)> {
        for _ in 0..CREATE_ATTEMPTS {
            match resolve(self.fs.make(parent, name, node.clone())).await {
                Err(error) if is(&error, Errno::EXIST) && !is_exclusive => {}
                made => return Ok((self.referenced(made?).ino, true)),
            }
            let found = match self.lookup(parent, name.as_bytes()).await {
                Err(error) if is(&error, Errno::NOENT) => continue,
                found => found?,
            };
            let record = &found.record;
            if record.kind == FileKind::File
                && record.uid == node.uid
                && record.mode & 0o6600 == 0o600
            {
                return Ok((found.ino, false));
            }
            break;
        }
        // The kernel starts again, and checks the permissions of the file that it then finds.
        Err(Errno::STALE.into())
    }

    async fn open(&self, id: HandleId, target: OpenTarget, options: OpenOptions) -> Result<Answer> {
        if self.handles.lock().len() >= MAX_HANDLES {
            return Err(Errno::NFILE.into());
        }
        let fs = &self.fs;
        let creates = matches!(target, OpenTarget::New { .. });
        let (ino, opened) = match target {
            OpenTarget::Existing(ino) => (ino, resolve(fs.open(ino, options)).await?),
            OpenTarget::New { parent, name: None, node, is_exclusive } => {
                let (entry, opened) =
                    resolve(fs.create_unnamed(parent, node, options, !is_exclusive)).await?;
                (self.referenced(entry).ino, opened)
            }
            OpenTarget::New { parent, name: Some(name), node, is_exclusive } => {
                let (ino, is_new) = self.create(parent, &name, node, is_exclusive).await?;
                match resolve(
                    fs.open(ino, OpenOptions { truncate: options.truncate && !is_new, ..options }),
                )
                .await
                {
                    Err(error) if is(&error, Errno::ROFS) => {
                        return Err(io_error("the leader was deposed while it created a file"));
                    }
                    opened => (ino, opened?),
                }
            }
        };
        let vfs = self.vfs();
        let replaced = self.handles.lock().insert(id, opened.id);
        replaced.map_or(Ok(()), |old| vfs.release(old))?;
        if creates {
            vfs.shared.handles.get(opened.id)?.changed();
        }
        let entry = Box::new(resolve(fs.attributes(ino)).await?);
        Ok(Answer::Opened { entry, is_append_only: vfs.base.inodes.flags(ino)?.append_only })
    }
}

/// A handle that ends with its call.
struct Temporary<'v>(&'v Vfs, HandleId);

impl Drop for Temporary<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.0.release(self.1) {
            tracing::warn!(%error, "cannot close a truncated file");
        }
    }
}
