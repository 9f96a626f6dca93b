//! The files that this node's programs have open, which outlast a session unless they are dirty.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use rustix::io::Errno;

use super::call::{Call, Fault, OpenTarget, Outcome};
use super::link::Link;
use super::pages::SealedReader;
use super::task::off_runtime;
use crate::runtime::Bridge;
use crate::types::Ino;
use crate::vfs::error::Result;
use crate::vfs::handle::{HandleId, OpenOptions};

/// A handle in one session, which is released on drop.
pub(super) struct Binding {
    link: Arc<Link>,
    pub id: HandleId,
    bridge: Bridge,
}

impl Drop for Binding {
    fn drop(&mut self) {
        let link = Arc::clone(&self.link);
        let call = Call::Release(self.id);
        // A session that cannot be reached releases its handles by itself.
        match *link {
            Link::Remote(_) => drop(self.bridge.spawn(async move { link.call(call).await })),
            Link::Local(_) => drop(
                self.bridge
                    .spawn(off_runtime(self.bridge.clone(), async move { link.call(call).await })),
            ),
        }
    }
}

struct State {
    binding: Binding,
    changes: u64,
    /// How many of them outlast a failover.
    durable: u64,
}

impl State {
    /// Returns the handle's number in `link`, if it has one. Fails if its changes may be lost.
    fn id_in(&self, link: &Arc<Link>) -> Outcome<Option<HandleId>> {
        if Arc::ptr_eq(&self.binding.link, link) {
            return Ok(Some(self.binding.id));
        }
        if link.ended().is_cancelled() {
            return Err(Fault::NotRun);
        }
        if self.changes > self.durable && !self.binding.link.is_drained() {
            return Err(Errno::IO.into());
        }
        Ok(None)
    }
}

pub(super) struct OpenFile {
    pub id: HandleId,
    pub ino: Ino,
    pub options: OpenOptions,
    pub sealed: SealedReader,
    state: Mutex<State>,
}

impl OpenFile {
    /// Returns the count to pass to [`Self::note_durable`], unless there is nothing to flush.
    pub fn unflushed(&self) -> Option<u64> {
        let state = self.state.lock();
        (state.changes > state.durable).then_some(state.changes)
    }

    pub fn note_durable(&self, changes: u64) {
        let mut state = self.state.lock();
        state.durable = state.durable.max(changes);
    }
}

#[derive(Default)]
pub(super) struct OpenFiles {
    last_id: AtomicU64,
    open: RwLock<HashMap<HandleId, Arc<OpenFile>>>,
    /// The handles that have written to each inode, with the thread that did so last.
    writers: Mutex<HashMap<Ino, HashMap<HandleId, u32>>>,
}

impl OpenFiles {
    pub fn new_binding(&self, link: &Arc<Link>, bridge: &Bridge) -> Binding {
        let id = HandleId(self.last_id.fetch_add(1, Ordering::Relaxed) + 1);
        Binding { link: Arc::clone(link), id, bridge: bridge.clone() }
    }

    pub fn insert(&self, ino: Ino, options: OpenOptions, binding: Binding) -> Arc<OpenFile> {
        let id = binding.id;
        let state = Mutex::new(State { binding, changes: 0, durable: 0 });
        let file = Arc::new(OpenFile { id, ino, options, sealed: SealedReader::default(), state });
        self.open.write().insert(id, Arc::clone(&file));
        file
    }

    pub fn get(&self, id: HandleId) -> Result<Arc<OpenFile>> {
        Ok(self.open.read().get(&id).cloned().ok_or(Errno::BADF)?)
    }

    pub fn all(&self) -> Vec<HandleId> {
        self.open.read().keys().copied().collect()
    }

    pub fn remove(&self, file: &OpenFile) {
        self.open.write().remove(&file.id);
        let mut writers = self.writers.lock();
        if let Some(handles) = writers.get_mut(&file.ino) {
            handles.remove(&file.id);
            if handles.is_empty() {
                writers.remove(&file.ino);
            }
        }
    }

    /// Records that `link` has made a change. Fails if the file has moved to another link meanwhile.
    pub fn note_change(&self, file: &OpenFile, link: &Arc<Link>, thread: u32) -> Outcome<()> {
        self.writers.lock().entry(file.ino).or_default().insert(file.id, thread);
        let mut state = file.state.lock();
        state.changes += 1;
        if Arc::ptr_eq(&state.binding.link, link) || link.is_drained() {
            Ok(())
        } else {
            Err(Errno::IO.into())
        }
    }

    /// Returns the dirty handles of `ino` in `link`, each with the thread that wrote last.
    pub fn dirty(&self, ino: Ino, link: &Arc<Link>) -> Vec<(HandleId, u32)> {
        let writers = self.writers.lock().get(&ino).cloned().unwrap_or_default();
        let is_dirty = |file: Arc<OpenFile>| {
            file.unflushed().is_some() && Arc::ptr_eq(&file.state.lock().binding.link, link)
        };
        writers.into_iter().filter(|(id, _)| self.get(*id).is_ok_and(is_dirty)).collect()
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
        match link
            .call(Call::Open { id: binding.id, target: OpenTarget::Existing(file.ino), options })
            .await
        {
            Err(Fault::Unknown) => return Err(Fault::NotRun),
            opened => drop(opened?),
        }
        let mut state = file.state.lock();
        if state.id_in(link)?.is_none() {
            state.binding = binding;
            state.durable = state.changes;
        }
        Ok(state.binding.id)
    }
}
