//! Makes staged bytes durable without hashing them, and adopts them after a crash.
//!
//! A staged record in the metadata names the staging file and its valid pages. Small files and
//! small appends are stored in the record itself (decision 0028).

use std::io::ErrorKind;
use std::ops::Range;

use crate::metadata::{EventKind, InodeRecord, MetadataError, StagedRecord};
use crate::runtime::failpoint;
use crate::store::{StagedPages, Staging, StoreError};
use crate::types::{Ino, SegmentId};
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;
use crate::vfs::handle::Handle;
use crate::vfs::node::{Node, NodeState};

impl Vfs {
    /// Records staged data without hashing it. A small file or append is stored in the record;
    /// other data is synced and the record points to it.
    ///
    /// Returns false if the data is in memory and the file was not synced before. Most such files
    /// are written once, and a batched commit is cheaper than a staging file of their own.
    pub(crate) fn sync_staged(&self, handle: &Handle) -> Result<bool, VfsError> {
        let node = &handle.node;
        let mut state = node.state.write();
        let again = std::mem::replace(&mut state.synced, true);
        let is_row = state.staging.as_ref().is_some_and(Staging::is_row);
        if !state.staging.as_ref().is_some_and(Staging::fits_record) {
            if state.staging.as_ref().is_none_or(|s| !again && s.is_in_memory()) {
                return Ok(false);
            }
            self.sync_bytes_of(handle, &mut state)?;
            failpoint::reach("vfs.fsync.staged");
        }
        self.record_staged(node, &mut state)?;
        node.pending.update(|changes| changes.acknowledged = true);
        failpoint::reach("vfs.fsync.recorded");
        self.account_dirty_bytes(&mut state);
        drop(state);
        if is_row && !again {
            self.commit_later(node);
        }
        Ok(true)
    }

    /// Makes the staging file durable. `stat` and `open` do not wait for it.
    pub(crate) fn sync_staging(&self, node: &Node, state: &mut NodeState) -> Result<(), VfsError> {
        self.mark_busy(node, state);
        let synced = state.staging.as_mut().map_or(Ok(()), Staging::sync);
        self.clear_busy(node);
        self.commits_ended.send_modify(|count| *count += 1);
        Ok(synced?)
    }

    /// Syncs the staging file for an `fsync`. A failure is latched for the file's other handles.
    pub(crate) fn sync_bytes_of(
        &self,
        handle: &Handle,
        state: &mut NodeState,
    ) -> Result<(), VfsError> {
        let node = &handle.node;
        let synced = self.sync_staging(node, state);
        synced.inspect_err(|error| {
            let mut failures = node.failures.lock();
            failures.add(error.errno(), error.to_string());
            failures.mark_reported(&handle.failures_seen);
        })
    }

    /// Makes all metadata durable.
    ///
    /// # Errors
    /// Fails if the metadata cannot be flushed.
    pub(crate) fn persist(&self) -> Result<(), VfsError> {
        self.persisting(|| Ok(self.namespace.engine().persist()?))
    }

    /// Runs `persist`, which makes all metadata durable, then removes the staging files that the
    /// metadata no longer references.
    pub(crate) fn persisting<T>(
        &self,
        persist: impl FnOnce() -> Result<T, VfsError>,
    ) -> Result<T, VfsError> {
        let mut unnamed = Vec::new();
        for aside in self.store.take_aside() {
            let header = self.namespace.staged_page(aside.ino, Staging::HEADER_LEAF);
            match header {
                Ok(header) if header.as_ref().is_none_or(|page| !aside.is_named_by(page)) => {
                    unnamed.push(aside);
                }
                _ => self.store.keep_aside(aside),
            }
        }
        let result = persist();
        for aside in unnamed {
            if result.is_err() {
                self.store.keep_aside(aside);
                continue;
            }
            match self.store.remove_aside(aside) {
                Ok(unlinked) => {
                    failpoint::reach("store.staging.aside_removed");
                    // Free it in the background, so that a sync does not wait for an unrelated
                    // file.
                    unlinked.into_iter().for_each(|file| self.hash_queue.free(file));
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot remove an unused staging file; leaving it for GC");
                }
            }
        }
        result
    }

    /// Writes the file's staged record to the metadata.
    pub(crate) fn record_staged(&self, node: &Node, state: &mut NodeState) -> Result<(), VfsError> {
        let ino = node.ino;
        let Some(staging) = &mut state.staging else { return Ok(()) };
        let (size, base, mtime) = (staging.len(), state.record.content, state.record.mtime);
        let base_size = if staging.is_row() { 0 } else { staging.base_size() };
        let with = |pages| StagedRecord { size, base, base_size, mtime, pages };
        staging.record(|pages| match pages {
            StagedPages::All(pages) => self.namespace.put_staged(ino, &with(pages)),
            StagedPages::Changed(pages) => self.namespace.put_staged_pages(ino, &with(pages)),
        })?;
        state.recorded = true;
        node.pending.update(|changes| changes.unflushed_since = None);
        Ok(())
    }

    /// Whether a crash has left staged bytes that this mount could not adopt: it is read-only,
    /// or their row or staging file is damaged.
    pub(crate) fn has_stranded_bytes(&self) -> Result<bool, VfsError> {
        let is_adopted = |ino| self.nodes.get(ino).is_some_and(|node| node.pending.get().is_some());
        self.stranded
            .exist(|| Ok(self.namespace.staged()?.iter().any(|(ino, _)| !is_adopted(*ino))))
    }

    /// Returns the files that cannot be opened until a backend's journal repairs them.
    pub(crate) fn held_files(&self) -> Vec<Ino> {
        self.stranded.held()
    }

    /// Adopts the staged data that a crash left, and queues it for commit.
    pub(crate) fn adopt_staged(&self) -> Result<(), VfsError> {
        let mut repairable = Vec::new();
        if self.checkpointer.has_unread_journal() {
            repairable.extend(self.namespace.staged_chains()?.into_iter().map(|(ino, ..)| ino));
        }
        let mut kept = Vec::new();
        for (ino, staged) in self.namespace.staged()? {
            kept.extend(self.adopt_record(ino, &staged, repairable.contains(&ino))?);
        }
        if !kept.is_empty() {
            self.namespace.engine().persist()?;
            failpoint::reach("vfs.adopt.persisted");
        }
        self.store.discard_staging_except(&kept)?;
        Ok(())
    }

    /// Adopts one file, and returns the staging file that must be kept. A damaged file is held
    /// instead if it `is_repairable`.
    pub(crate) fn adopt_record(
        &self,
        ino: Ino,
        staged: &StagedRecord,
        is_repairable: bool,
    ) -> Result<Option<SegmentId>, VfsError> {
        let id = Staging::id_in(&staged.pages);
        let record: InodeRecord = match self.namespace.inode(ino) {
            Ok(record) if record.content == staged.base && record.nlink > 0 => record,
            Ok(_) | Err(MetadataError::NotFound) => {
                self.namespace.delete_staged(ino)?;
                return Ok(None);
            }
            Err(error @ MetadataError::Damaged { .. }) => {
                // The data itself is intact, so keep it until the record is repaired.
                if id.is_none() && !Staging::has_bytes(&staged.pages) {
                    return Err(error.into());
                }
                tracing::error!(%ino, %error, "inode is damaged; keeping its synced data until repair");
                return Ok(id);
            }
            Err(error) => return Err(error.into()),
        };
        let sizes = (staged.size, staged.base_size, record.size);
        let found = self.store.adopt(ino, sizes, &staged.pages, self.staging_options());
        if is_repairable && !found.as_ref().is_ok_and(|staging| staging.damage().is_none()) {
            self.stranded.hold(ino);
            let detail = "its synced data is damaged on this disk; it cannot be opened until the \
                          backends are reachable or removed";
            self.replicator.events().emit(EventKind::CopyLost, &self.event_subject(ino), detail);
            return Ok(id);
        }
        let mut staging = match found {
            // A missing staging file must not make other files unreadable. Keep the record, so
            // that the next mount adopts the file if it is restored.
            Err(StoreError::Io { path, source }) if source.kind() == ErrorKind::NotFound => {
                let subject = self.event_subject(ino);
                let path = path.display();
                tracing::error!(file = subject, %path, "staging file missing; synced data is lost");
                let detail =
                    format!("{path} is missing; restore it and mount again, or rewrite the file");
                self.replicator.events().emit(EventKind::WriteLost, &subject, &detail);
                return Ok(None);
            }
            found => found?,
        };
        if let Some(Range { start, end }) = staging.damage() {
            let detail = format!(
                "bytes {start} to {end} differ from what was synced, and no journal has them; the \
                 disk damaged them, or a power cut interrupted a later write"
            );
            self.replicator.events().emit(
                EventKind::CopyCorrupt,
                &self.event_subject(ino),
                &detail,
            );
        }
        let mut kept = None;
        if !staging.is_in_memory() {
            // The adopted file may be a new copy of one that was sealed as a segment.
            staging.sync()?;
            kept = Some(staging.id());
        }
        let node = self.node(ino)?;
        let mut state = node.state.write();
        // Preserve a truncation made after the record was written.
        state.record.size = staging.len();
        state.record.mtime = staged.mtime;
        state.record.ctime = state.record.ctime.max(staged.mtime);
        state.staging = Some(staging);
        state.unjournaled.invalidate();
        state.dirty = true;
        node.pending.changed();
        node.pending.update(|changes| {
            (changes.acknowledged, changes.written) = (true, staged.size);
        });
        self.count_growth(ino, &state, state.record.size, true)?;
        // Record the adopted state, so that it survives another crash.
        match self.record_staged(&node, &mut state) {
            // The old record can be adopted again, and the file must be readable now.
            Err(VfsError::Metadata(MetadataError::NoSpace)) => state.recorded = true,
            recorded => recorded?,
        }
        failpoint::reach("vfs.adopt.adopted");
        drop(state);
        self.commit_later(&node);
        Ok(kept)
    }
}
