//! The files that programs have open on a forwarding mount.
//!
//! An open file outlasts the session that opened it. Its *binding* is the handle that stands for it
//! in the current session, and is replaced after a failover. Each file also counts its changes, so
//! that a close knows whether it must flush, and whether a failover has lost any.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use cairnfs_base::runtime::Bridge;
use cairnfs_base::types::Ino;
use parking_lot::{Mutex, RwLock};
use rustix::io::Errno;

use super::call::{Call, Fault, OpenTarget, Outcome};
use super::link::Link;
use super::pages::CommittedReader;
use super::resume::write_log::{WriteLog, WriteLogs};
use super::task::off_runtime;
use crate::error::Result;
use crate::handle::{HandleId, OpenOptions};

/// A handle in one session on the leader. Dropping the binding releases that handle.
pub(super) struct Binding {
    link: Arc<Link>,
    pub id: HandleId,
    bridge: Bridge,
    /// The handle has been released explicitly, so the drop has nothing to do.
    is_released: bool,
}

impl Drop for Binding {
    fn drop(&mut self) {
        if self.is_released || self.link.ended().is_cancelled() {
            return;
        }

        let link = Arc::clone(&self.link);
        let call = Call::Release(self.id);
        // The outcome is ignored: a session that cannot be reached releases its handles by itself.
        match *link {
            Link::Remote(_) => {
                self.bridge.spawn(async move { link.call(call).await });
            }
            // A local session runs the call in this task, and may block on the disk.
            Link::Local(_) => {
                let release = async move { link.call(call).await };
                self.bridge.spawn(off_runtime(self.bridge.clone(), release));
            }
        }
    }
}

/// The part of an [`OpenFile`] that changes while it is open.
struct State {
    binding: Binding,
    /// The number of changes that were made through the handle.
    changes: u64,
    /// The number of those changes that would outlast a failover.
    durable_changes: u64,
    /// Some changes were lost in a failover, so every further call on the handle fails.
    has_failed: bool,
}

impl State {
    /// Returns the handle's number in the session of `link`, or `None` if it must be opened there
    /// first. Fails if its changes were lost, or if it would have to be opened on an ended link.
    fn id_in(&self, link: &Arc<Link>) -> Outcome<Option<HandleId>> {
        if self.has_failed {
            return Err(Errno::IO.into());
        }
        if Arc::ptr_eq(&self.binding.link, link) {
            return Ok(Some(self.binding.id));
        }
        if link.ended().is_cancelled() {
            return Err(Fault::NotRun);
        }
        Ok(None)
    }
}

/// A file handle of this mount. The kernel knows it by `id`, whichever session serves it.
pub(super) struct OpenFile {
    pub id: HandleId,
    pub ino: Ino,
    pub options: OpenOptions,
    /// Whether its reads and writes bypass the kernel's page cache.
    pub is_direct: AtomicBool,
    /// Reads the file's committed content from the block stores, without the leader.
    pub committed: CommittedReader,
    /// The file's unsynced changes, kept for a replay. All handles of the inode share it.
    pub log: Arc<WriteLog>,
    state: Mutex<State>,
}

impl OpenFile {
    /// Returns the number of changes so far, or `None` if all of them are durable. After a sync,
    /// pass it to [`Self::note_durable`].
    pub fn change_count_if_dirty(&self) -> Option<u64> {
        let state = self.state.lock();
        (state.changes > state.durable_changes).then_some(state.changes)
    }

    /// Records that a sync has made the first `changes` of this handle durable.
    pub fn note_durable(&self, changes: u64) {
        let mut state = self.state.lock();
        debug_assert!(changes <= state.changes, "more changes are durable than were made");
        if !state.has_failed {
            state.durable_changes = state.durable_changes.max(changes);
        }
    }

    /// Makes every further call on the handle fail, if it has changes that are not durable.
    pub fn fail_if_dirty(&self) {
        let mut state = self.state.lock();
        state.has_failed |= state.changes > state.durable_changes;
    }

    /// Replaces the file's handle on the leader by one in a new session.
    pub fn rebind(&self, binding: Binding) {
        self.state.lock().binding = binding;
    }

    /// Releases the handle at once if this node leads. An unlink often follows, which is cheaper
    /// for a file that is not open.
    pub async fn release(self: Arc<Self>) {
        let Some(file) = Arc::into_inner(self) else { return };
        let mut binding = file.state.into_inner().binding;
        if matches!(*binding.link, Link::Local(_)) {
            let released = binding.link.call(Call::Release(binding.id)).await;
            binding.is_released = released.is_ok();
        }
    }
}

/// A handle with changes that its close must flush.
pub(super) struct DirtyHandle {
    pub file: Arc<OpenFile>,
    /// The ID of the thread that made the last change.
    pub last_writer: u32,
}

/// The table of a forwarding mount's open files.
#[derive(Default)]
pub(super) struct OpenFiles {
    last_id: AtomicU64,
    open: RwLock<HashMap<HandleId, Arc<OpenFile>>>,
    /// The handles that have written to each inode, with the thread that did so last.
    writers: Mutex<HashMap<Ino, HashMap<HandleId, u32>>>,
    pub logs: WriteLogs,
}

impl OpenFiles {
    /// Chooses the number of a new handle in `link`. The caller still has to open it there.
    pub fn new_binding(&self, link: &Arc<Link>, bridge: &Bridge) -> Binding {
        let id = HandleId(self.last_id.fetch_add(1, Ordering::Relaxed) + 1);
        Binding { link: Arc::clone(link), id, bridge: bridge.clone(), is_released: false }
    }

    /// Adds a file that has been opened at the leader under `binding`.
    pub fn insert(&self, ino: Ino, options: OpenOptions, binding: Binding) -> Arc<OpenFile> {
        let id = binding.id;
        let state =
            Mutex::new(State { binding, changes: 0, durable_changes: 0, has_failed: false });
        let log = self.logs.open(ino);
        let committed = CommittedReader::default();
        let is_direct = AtomicBool::new(false);
        let file = Arc::new(OpenFile { id, ino, options, is_direct, committed, log, state });
        let previous = self.open.write().insert(id, Arc::clone(&file));
        debug_assert!(previous.is_none(), "two open files have one number");
        file
    }

    /// Returns the file of a handle. Fails with `EBADF` if it is not open.
    pub fn get(&self, id: HandleId) -> Result<Arc<OpenFile>> {
        Ok(self.open.read().get(&id).cloned().ok_or(Errno::BADF)?)
    }

    pub fn all(&self) -> Vec<Arc<OpenFile>> {
        self.open.read().values().cloned().collect()
    }

    /// Removes a released handle from the table, and releases its share of the file's write log.
    pub fn remove(&self, file: &OpenFile) {
        if self.open.write().remove(&file.id).is_some() {
            self.logs.close(file.ino);
        }

        let mut writers = self.writers.lock();
        if let Some(handles) = writers.get_mut(&file.ino) {
            handles.remove(&file.id);
            if handles.is_empty() {
                writers.remove(&file.ino);
            }
        }
    }

    /// Records a change that the handle's close must flush.
    pub fn note_change(&self, file: &OpenFile, thread: u32) {
        let open = self.open.read();
        if open.contains_key(&file.id) {
            self.writers.lock().entry(file.ino).or_default().insert(file.id, thread);
        }
        file.state.lock().changes += 1;
    }

    /// Returns the handles of `ino` that have unflushed changes and have lost none in a failover.
    pub fn dirty_handles(&self, ino: Ino) -> Vec<DirtyHandle> {
        let writers = self.writers.lock().get(&ino).cloned().unwrap_or_default();

        let mut handles = Vec::new();
        for (id, last_writer) in writers {
            let Ok(file) = self.get(id) else { continue };
            if file.change_count_if_dirty().is_some() && !file.state.lock().has_failed {
                handles.push(DirtyHandle { file, last_writer });
            }
        }
        handles
    }

    /// Returns any handle of `ino` that has not lost changes in a failover.
    pub fn any_usable_handle(&self, ino: Ino) -> Option<Arc<OpenFile>> {
        let open = self.open.read();
        open.values().find(|file| file.ino == ino && !file.state.lock().has_failed).cloned()
    }

    /// Returns whether any handle of `ino` reads through the kernel's page cache.
    pub fn uses_page_cache(&self, ino: Ino) -> bool {
        let open = self.open.read();
        open.values().any(|file| file.ino == ino && !file.is_direct.load(Ordering::Relaxed))
    }

    /// Returns the file's handle in `link`, where it is opened again if necessary.
    pub async fn bind(
        &self,
        file: &OpenFile,
        link: &Arc<Link>,
        bridge: &Bridge,
    ) -> Outcome<HandleId> {
        if let Some(id) = file.state.lock().id_in(link)? {
            return Ok(id);
        }

        let binding = self.new_binding(link, bridge);
        let options = OpenOptions {
            truncate: false,
            write: file.options.write && link.is_writable(),
            ..file.options
        };
        let target = OpenTarget::Existing(file.ino);
        match link.call(Call::Open { id: binding.id, target, options }).await {
            Ok(_) => {}
            // The call that needs the handle has not been sent.
            Err(Fault::Unknown) => return Err(Fault::NotRun),
            Err(fault) => return Err(fault),
        }

        // Another call may have opened the file meanwhile. Then this binding is dropped unused.
        let mut state = file.state.lock();
        if state.id_in(link)?.is_none() {
            state.binding = binding;
        }
        Ok(state.binding.id)
    }
}
