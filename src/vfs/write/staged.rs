//! Makes staged bytes durable without hashing them.
//!
//! A file's uncommitted bytes are staged in memory or in a staging file. A staged record in the
//! metadata names that file and its valid pages. Small files and small appends are stored in the
//! record itself. See `src/docs/design/writes.md`.
//!
//! A staging file that is no longer in use is *set aside*. It is removed only once the metadata
//! that no longer names it is durable, since a crash could otherwise leave a record without data.

use std::sync::Arc;

use cairnfs_base::runtime::failpoint;
use cairnfs_base::types::macros::component;
use cairnfs_metadata::{Database, StagedRecord, StagedRows};
use cairnfs_store::{LocalStore, StagedPages, Staging};

use super::hash_queue::HashQueue;
use crate::base::Base;
use crate::base::locks::FileLocks;
use crate::error::Result;
use crate::handle::Handle;
use crate::node::Node;
use crate::node_state::NodeState;
use crate::shared::Shared;

component! {
    /// Flushes staged data and the metadata to the local disk.
    pub struct Flusher(shared: &Shared, base: &Base) {
        db: Arc<Database> = Arc::clone(&shared.namespace.db),
        staged_rows: Arc<StagedRows> = Arc::clone(&shared.namespace.staging),
        store: Arc<LocalStore> = Arc::clone(&shared.store),
        hash_queue: Arc<HashQueue> = Arc::clone(&shared.hash_queue),
        locks: Arc<FileLocks> = Arc::clone(&base.locks),
    }
}

impl Flusher {
    /// Makes the staging file durable. The file is marked as busy meanwhile, so that `stat` and
    /// `open` use a snapshot of its attributes instead of waiting for its lock.
    pub(crate) fn sync_staging(&self, node: &Node, state: &mut NodeState) -> Result<()> {
        self.locks.mark_busy(node, state);
        let synced = match state.staging_mut() {
            Some(staging) => staging.sync(),
            None => Ok(()),
        };
        self.locks.clear_busy(node);
        self.locks.wake_readers();
        Ok(synced?)
    }

    /// Syncs the staging file for an `fsync`. A failure is returned to this handle, and is also
    /// recorded, so that the file's other handles report it later.
    pub(crate) fn sync_bytes_of(&self, handle: &Handle, state: &mut NodeState) -> Result<()> {
        let node = &handle.node;
        let synced = self.sync_staging(node, state);
        if let Err(error) = &synced {
            let mut failures = node.failures.lock();
            failures.add(error.errno(), error.to_string());
            failures.mark_reported(&handle.failures_seen);
        }
        synced
    }

    /// Makes all metadata durable.
    ///
    /// # Errors
    /// Fails if the metadata cannot be flushed.
    pub fn persist(&self) -> Result<()> {
        self.persisting(|| Ok(self.db.persist()?))
    }

    /// Runs `persist`, which makes all metadata durable, then removes the staging files that the
    /// metadata no longer references.
    pub(crate) fn persisting<T>(&self, persist: impl FnOnce() -> Result<T>) -> Result<T> {
        // Decide before the flush, which then makes the absence of each reference durable.
        let mut unreferenced = Vec::new();
        for aside in self.store.take_aside() {
            // The header page of a staged record says which staging file it belongs to.
            let header = self.staged_rows.staged_page(aside.ino, Staging::HEADER_LEAF);
            match header {
                Ok(header) if header.as_ref().is_none_or(|page| !aside.is_named_by(page)) => {
                    unreferenced.push(aside);
                }
                // The record still names the file, or cannot be read and so might name it.
                _ => self.store.keep_aside(aside),
            }
        }

        let result = persist();
        for aside in unreferenced {
            if result.is_err() {
                self.store.keep_aside(aside);
                continue;
            }

            match self.store.remove_aside(aside) {
                Ok(unlinked) => {
                    failpoint::reach("store.staging.aside_removed");
                    // Free it in the background, so that a sync does not wait for an unrelated
                    // file.
                    if let Some(file) = unlinked {
                        self.hash_queue.free(file);
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot remove an unused staging file; leaving it for GC");
                }
            }
        }

        result
    }

    /// Writes the file's staged record to the metadata.
    pub(crate) fn record_staged(&self, node: &Node, state: &mut NodeState) -> Result<()> {
        let ino = node.ino;
        let base = state.record().content;
        let mtime = state.record().mtime;
        let Some(staging) = state.staging_mut() else { return Ok(()) };
        let size = staging.len();
        // If the record holds the whole file inline, nothing shows through from the committed
        // content, which is called the base.
        let base_size = if staging.is_row() { 0 } else { staging.base_size() };
        let record_with = |pages| StagedRecord { size, base, base_size, mtime, pages };
        staging.record(|pages| match pages {
            StagedPages::All(pages) => self.staged_rows.put_staged(ino, &record_with(pages)),
            StagedPages::Changed(pages) => {
                self.staged_rows.put_staged_pages(ino, &record_with(pages))
            }
        })?;

        state.note_recorded();
        node.pending.update(|changes| changes.unflushed_since = None);
        Ok(())
    }
}
