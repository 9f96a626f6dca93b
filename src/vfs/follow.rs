//! The filesystem of a follower, whose tree changes without any request from its kernel.
//!
//! An update becomes visible at one moment. Before it, the kernel's attributes of the changing inodes
//! are invalidated, and no reply may be cached until it has ended. Names and pages are never invalidated
//! by notification, because that can block behind a request to this daemon, and would then keep a killed
//! daemon from exiting. Names are not cached instead, and the kernel drops a file's pages and a
//! directory's listing when it sees a new modification time.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use rustix::io::Errno;

use super::cache::external_creates::CreateScope;
use super::error::VfsError;
use super::filesystem::Vfs;
use crate::content::Link;
use crate::metadata::{InodeRecord, MetadataError};
use crate::replication::{PatchedFile, PatchedFiles, ReplicationError, TreeReader};
use crate::types::Ino;

/// How long a read waits for patches that are on no backend yet.
const PATCH_WAIT: Duration = Duration::from_mins(1);
/// How long and how many deleted inodes can still be opened.
const DELETED_TIME: Duration = Duration::from_secs(10);
const MAX_DELETED: usize = 4096;
const EVERY_INODE: CreateScope = CreateScope { parent: Ino::ROOT, first_ino: Ino(0) };

#[derive(Default)]
pub(super) struct Following {
    /// Locked for writing while an update becomes visible.
    barrier: RwLock<()>,
    files: RwLock<PatchedFiles>,
    /// The inodes that the update in progress changes, as they were before it.
    changing: Mutex<HashMap<Ino, LastState>>,
    /// Recently deleted inodes. A lookup may have found one just before, for an `open` that follows.
    deleted: RwLock<HashMap<Ino, LastState>>,
}

struct LastState {
    record: InodeRecord,
    patched: Option<Arc<PatchedFile>>,
    until: Instant,
}

impl Vfs {
    pub(crate) fn is_following(&self) -> bool {
        self.following.is_some()
    }

    /// On a follower, returns a guard during which no update becomes visible. Call it with no lock held.
    pub(super) fn stable_view(&self) -> Option<RwLockReadGuard<'_, ()>> {
        self.following.as_ref().map(|following| following.barrier.read())
    }

    /// Returns the patches of a follower's file, if its data must be read from them.
    pub(super) fn patched(&self, ino: Ino) -> Option<Arc<PatchedFile>> {
        let following = self.following.as_ref()?;
        let file = following.files.read().get(&ino).cloned();
        file.or_else(|| following.deleted.read().get(&ino)?.patched.clone())
    }

    /// Returns the stored record of an inode. On a follower, it may have just been deleted.
    pub(super) fn stored_record(&self, ino: Ino) -> Result<InodeRecord, MetadataError> {
        let deleted = || Some(self.following.as_ref()?.deleted.read().get(&ino)?.record.clone());
        match self.namespace.inode(ino) {
            Err(MetadataError::NotFound) => deleted()
                .map(|last| InodeRecord { nlink: 0, ..last })
                .ok_or(MetadataError::NotFound),
            record => record,
        }
    }

    /// Remembers the inodes that the last update has deleted.
    fn note_deletions(&self, following: &Following) -> Result<(), MetadataError> {
        let (now, mut deleted) = (Instant::now(), following.deleted.write());
        deleted.retain(|_, last| last.until > now);
        for (ino, last) in std::mem::take(&mut *following.changing.lock()) {
            if deleted.len() < MAX_DELETED && self.namespace.linked_inode(ino)?.is_none() {
                deleted.insert(ino, LastState { until: now + DELETED_TIME, ..last });
            }
        }
        Ok(())
    }

    /// Returns the number of a follower's files whose newest data has no CID yet.
    pub(crate) fn unsealed_files(&self) -> usize {
        let is_unsealed = |(ino, file): &(&Ino, &Arc<PatchedFile>)| {
            !file.is_sealed && self.namespace.chain(**ino).is_some()
        };
        let count = |of: &Following| of.files.read().iter().filter(is_unsealed).count();
        self.following.as_ref().map_or(0, count)
    }

    /// Adds the changes that are only in the journal to a record.
    pub(super) fn apply_patches(&self, ino: Ino, record: &mut InodeRecord) {
        if let Some(file) = self.patched(ino).filter(|file| !file.is_sealed) {
            (record.size, record.mtime) = (file.chain.size, file.chain.mtime);
            (record.ctime, record.holes) = (record.ctime.max(record.mtime), 0);
        }
    }

    /// Reads a follower's file from its patches. Returns `None` if it has none.
    pub(super) fn read_patched(
        &self,
        ino: Ino,
        offset: u64,
        buf: &mut [u8],
    ) -> Result<Option<usize>, VfsError> {
        let file = loop {
            let updated = self.commits_ended.subscribe();
            drop(self.stable_view());
            let Some(file) = self.patched(ino) else { return Ok(None) };
            match file.missing_since {
                None => break file,
                Some(since) if since.elapsed() >= PATCH_WAIT => return Err(Errno::IO.into()),
                Some(_) => self.await_commit(updated)?,
            }
        };
        let len = file.chain.size.saturating_sub(offset).min(buf.len() as u64) as usize;
        let (buf, kept) = (&mut buf[..len], file.kept.saturating_sub(offset).min(len as u64));
        buf.fill(0);
        if let Some(cid) = file.base() {
            let base = Link { cid, size: file.base_size, tsize: 0 };
            self.store.note_read(&cid);
            self.read_content(&base, None, offset, &mut buf[..kept as usize])?;
        }
        file.overlay(offset, buf).map_err(ReplicationError::from)?;
        Ok(Some(len))
    }

    /// Wakes the reads that wait for patches, so that they check again.
    pub(crate) fn wake_readers(&self) {
        self.commits_ended.send_modify(|count| *count += 1);
    }

    /// Reloads the open files. One that the writer has deleted keeps its last content.
    fn reload_open_files(&self, files: &mut PatchedFiles) -> Result<(), MetadataError> {
        for node in self.nodes.all() {
            let known = node.row();
            let record = match self.namespace.inode(node.ino) {
                Err(MetadataError::NotFound) => InodeRecord { nlink: 0, ..known.clone() },
                record => record?,
            };
            if record.nlink == 0
                && record.version == known.version
                && let Some(patched) = self.patched(node.ino)
            {
                files.entry(node.ino).or_insert(patched);
            }
            if record != known {
                let mut state = node.state.write();
                if record.content != known.content {
                    (state.leaves, state.unlisted_reads) = Default::default();
                }
                state.apply_stored_record(record);
            }
        }
        Ok(())
    }
}

impl TreeReader for Vfs {
    fn set_updating(&self, updating: bool) {
        if updating {
            self.external_creates.begin(EVERY_INODE, b"");
        } else {
            self.external_creates.end(EVERY_INODE);
        }
    }

    fn invalidate(&self, ino: Ino) {
        self.changed_behind(ino);
        let Some(following) = &self.following else { return };
        let mut changing = following.changing.lock();
        if changing.len() < MAX_DELETED
            && let Ok(Some(record)) = self.namespace.linked_inode(ino)
        {
            changing.insert(
                ino,
                LastState { record, patched: self.patched(ino), until: Instant::now() },
            );
        }
    }

    fn publish(
        &self,
        commit: &mut dyn FnMut() -> Result<PatchedFiles, ReplicationError>,
    ) -> Result<(), ReplicationError> {
        let Some(following) = &self.following else { return commit().map(drop) };
        let _barrier = following.barrier.write();
        let committed = commit();
        self.inodes.invalidate_all();
        self.directory_cids.invalidate_all();
        let mut files = committed?;
        self.reload_open_files(&mut files)?;
        self.note_deletions(following)?;
        *following.files.write() = files;
        self.wake_readers();
        Ok(())
    }
}
