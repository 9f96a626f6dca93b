//! Sealing, which turns staging files into flat segments without copying them.
//!
//! A staging file already holds its leaves at their offsets. Once they are hashed, it only has to
//! be synced, renamed into the segment directory and entered in the index. A small [`Staging`] may
//! be in memory and have no file. Its leaves are appended to a pack.
//!
//! After a failed sync, the store and the affected stagings are *poisoned*: their later syncs
//! fail too, because the kernel may have discarded the data.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use cairnfs_base::runtime::failpoint;
use cairnfs_base::telemetry;
use cairnfs_base::types::{Block, Cid, RangeChecksums, SegmentId};
use parking_lot::Mutex;

use crate::disk::DiskFile;
use crate::error::{Result, StoreError};
use crate::index::{IndexChange, Location};
use crate::local::LocalStore;
use crate::segments::open_files::SealingFile;
use crate::segments::pack::IfPending;
use crate::staging::overlay::{Body, SealedLeaf, Staging};

/// Maximum concurrent syncs: enough to fill the disk's queue without starting a thread per file.
const PARALLEL_SYNCS: usize = 4;

/// A staged file and its new leaves.
type Item<'a> = (&'a mut Staging, Vec<SealedLeaf>);
type Checksums = HashMap<Cid, RangeChecksums>;

/// A staging file that becomes a flat segment.
struct FlatFile<'a> {
    staging: &'a mut Staging,
    leaves: &'a [SealedLeaf],
}

/// A staging file that has to be synced before it is renamed.
struct UnsyncedFile {
    /// The position of the file in its batch.
    index: usize,
    path: PathBuf,
    file: Arc<dyn DiskFile>,
}

/// A rename into the segment directory, recorded so that it can be undone.
struct Renamed {
    /// The position of the file in its batch.
    index: usize,
    old_path: PathBuf,
}

impl LocalStore {
    /// Turns staging files into flat segments: fdatasync, rename, directory sync, then index. The
    /// files of a batch share the directory syncs, and everything is durable and indexed on return.
    ///
    /// Each item lists its new leaves, which must be raw, with their offsets. An in-memory staging
    /// is appended to the pack instead. A file whose leaves are all stored already produces no
    /// segment. A sealed staging remains readable, and writing to it makes a copy first.
    ///
    /// # Errors
    /// `Poisoned`, `NoSpace`, `Index`, `Io`. The stagings are then unchanged, although in-memory
    /// ones may have been appended to the pack.
    pub fn seal(&self, items: &mut [Item<'_>]) -> Result<()> {
        self.seal_with_checksums(items, &HashMap::new())
    }

    /// Like [`LocalStore::seal`], with the checksums that were taken when the leaves were hashed.
    pub fn seal_with_checksums(&self, items: &mut [Item<'_>], checksums: &Checksums) -> Result<()> {
        self.check_poison()?;
        for (staging, leaves) in items.iter() {
            check_leaves(staging, leaves)?;
        }

        // Register the files, so that garbage collection does not remove one that has been renamed
        // but is not indexed yet.
        let mut sealing = self.sealing.lock();
        sealing.retain(SealingFile::is_open);
        for (staging, _) in items.iter() {
            if let Body::File { file, .. } = &staging.body {
                sealing.push(SealingFile { id: staging.id, file: Arc::downgrade(file) });
            }
        }
        drop(sealing);
        self.seal_all(items, checksums)
    }

    /// Returns the segments that may still gain index entries: active packs and the files of live
    /// stagings, which are sealed again if their commit failed.
    pub fn unfinished(&self) -> HashSet<SegmentId> {
        let mut busy = self.packs.active();
        let mut sealing = self.sealing.lock();
        sealing.retain(SealingFile::is_open);
        busy.extend(sealing.iter().map(|file| file.id));
        busy
    }

    /// Appends the in-memory stagings to the pack, and turns the others into flat segments.
    fn seal_all(&self, items: &mut [Item<'_>], checksums: &Checksums) -> Result<()> {
        let mut ticket = None;
        let mut flat_files = Vec::new();
        for (staging, leaves) in items.iter_mut().filter(|(_, leaves)| !leaves.is_empty()) {
            if staging.is_in_memory() {
                let blocks = memory_blocks(staging, leaves)?;
                let blocks: Vec<&Block> = blocks.iter().collect();
                let recent = self.gate.read();
                let appended = self.put(&recent, &blocks, IfPending::Skip)?;
                ticket = ticket.max(Some(appended));
            } else if !self.are_all_stored(leaves)? {
                // A file whose leaves are all stored and verified produces no segment.
                flat_files.push(FlatFile { staging, leaves });
            }
        }

        self.sync_files(&mut flat_files)?;
        self.rename_and_index(&mut flat_files, checksums)?;
        for file in flat_files {
            file.staging.sealed = true;
        }

        if let Some(ticket) = ticket {
            self.sync(ticket)?;
        }
        Ok(())
    }

    /// Returns whether every leaf is already stored and was verified since the store was opened, as
    /// happens when an identical file was sealed before.
    fn are_all_stored(&self, leaves: &[SealedLeaf]) -> Result<bool> {
        let recent = self.gate.read();
        for leaf in leaves {
            let Some(location) = self.index.get(&leaf.cid)? else { return Ok(false) };
            if !self.cache.is_verified(&location) || !self.files.holds(&location)? {
                return Ok(false);
            }
            recent.touch(&leaf.cid);
        }

        Ok(true)
    }

    /// Syncs the files in parallel. A staging whose sync failed is poisoned, because the kernel
    /// reports lost data only once.
    fn sync_files(&self, items: &mut [FlatFile<'_>]) -> Result<()> {
        for item in items.iter() {
            item.staging.check_poison()?;
        }

        let mut files = Vec::new();
        for (index, item) in items.iter().enumerate() {
            if !item.staging.synced
                && let Body::File { path, file } = &item.staging.body
            {
                files.push(UnsyncedFile { index, path: path.clone(), file: file.clone() });
            }
        }

        // Each thread takes the next file from the queue until it is empty.
        let queue = Mutex::new(files.into_iter());
        let failed = Mutex::new(Vec::new());
        let work = || {
            loop {
                let Some(UnsyncedFile { index, path, file }) = queue.lock().next() else { return };
                match file.sync_data() {
                    Ok(()) => {
                        telemetry::metrics().store_syncs.inc();
                    }
                    Err(error) => failed.lock().push((index, StoreError::io(&path, error))),
                }
            }
        };
        cairnfs_base::runtime::on_threads(items.len().min(PARALLEL_SYNCS), work);

        let mut outcome = Ok(());
        for (index, error) in failed.into_inner() {
            items[index].staging.poisoned = true;
            outcome = Err(self.packs.poison(error));
        }

        outcome?;
        if !items.is_empty() {
            failpoint::reach("store.seal.synced");
        }
        Ok(())
    }

    /// Renames and indexes the files, undoing the renames on failure.
    fn rename_and_index(&self, items: &mut [FlatFile<'_>], checksums: &Checksums) -> Result<()> {
        let mut renamed: Vec<Renamed> = Vec::new();
        let result =
            self.rename_all(items, &mut renamed).and_then(|()| self.index_all(items, checksums));
        if result.is_err() {
            self.undo_renames(items, renamed);
        }
        result
    }

    /// Moves files back to their staging names.
    fn undo_renames(&self, items: &mut [FlatFile<'_>], renamed: Vec<Renamed>) {
        let is_poisoned = self.poisoned.load(Ordering::Acquire);
        for Renamed { index, old_path } in renamed {
            // After a failed directory sync, the durability of the name is unknown.
            items[index].staging.poisoned |= is_poisoned;
            let Body::File { path, file } = &mut items[index].staging.body else { continue };

            // If this fails too, the staging continues under its new name.
            match self.disk.rename(path, &old_path) {
                Ok(()) => {
                    file.renamed(&old_path);
                    *path = old_path;
                }
                Err(error) => tracing::error!(%error, path = %path.display(), "cannot unseal"),
            }
        }
    }

    /// Moves the files into the segment directory, and makes their new names durable.
    fn rename_all(&self, items: &mut [FlatFile<'_>], renamed: &mut Vec<Renamed>) -> Result<()> {
        let mut shards = BTreeSet::new();
        let mut has_records = false;
        for (index, item) in items.iter_mut().enumerate() {
            let staging = &mut *item.staging;
            // An earlier call has renamed this file already.
            if staging.sealed {
                continue;
            }

            let folder = self.layout.folder(staging.id);
            let target = self.layout.file(staging.id);
            self.disk.make_dir(&folder).map_err(|error| StoreError::io(&folder, error))?;
            if let Body::File { path, file } = &mut staging.body {
                self.disk.rename(path, &target).map_err(|error| StoreError::io(&target, error))?;
                file.renamed(&target);
                renamed.push(Renamed { index, old_path: std::mem::replace(path, target) });
                failpoint::reach("store.seal.renamed");
            }

            shards.insert(folder);
            has_records |= staging.recorded;
        }

        if shards.is_empty() {
            return Ok(());
        }

        for shard in shards {
            self.sync_shard(shard)?;
        }
        // Until the staging directory is synced, a crash may bring back a file's old name. That is
        // harmless if no metadata record refers to the file, because the next mount removes the
        // name. Otherwise the mount would reopen the file and write to it, although it is a
        // segment.
        if has_records {
            self.sync_folder(&self.layout.staging())?;
        }
        failpoint::reach("store.seal.named");
        Ok(())
    }

    /// Syncs a shard directory. Also syncs its parent, unless the shard's own entry is known to be
    /// durable from the previous call.
    fn sync_shard(&self, shard: PathBuf) -> Result<()> {
        self.sync_folder(&shard)?;

        let is_durable = self.durable_shard.lock().as_ref() == Some(&shard);
        if !is_durable {
            self.sync_folder(&self.layout.segments())?;
            *self.durable_shard.lock() = Some(shard);
        }
        Ok(())
    }

    fn sync_folder(&self, folder: &Path) -> Result<()> {
        self.disk.sync_dir(folder).map_err(|error| self.packs.poison(StoreError::io(folder, error)))
    }

    /// Enters the leaves of all files in the index, and protects them from the running GC pass.
    fn index_all(&self, items: &[FlatFile<'_>], checksums: &Checksums) -> Result<()> {
        let mut changes = Vec::new();
        let mut bytes = 0;
        let recent = self.gate.read();
        for FlatFile { staging, leaves } in items {
            for leaf in *leaves {
                recent.touch(&leaf.cid);
                changes.push(IndexChange::Put(leaf.cid, location_of(staging, leaf)));
                bytes += u64::from(leaf.len);
            }
        }

        if changes.is_empty() {
            return Ok(());
        }

        self.index.apply_with_range_checksums(&changes, checksums)?;
        failpoint::reach("store.seal.indexed");
        for FlatFile { staging, leaves } in items {
            for leaf in *leaves {
                self.cache.set_verified(&location_of(staging, leaf));
            }
        }

        telemetry::metrics().store_bytes_written.inc_by(bytes);
        self.add_used_bytes(bytes);
        Ok(())
    }
}

fn location_of(staging: &Staging, leaf: &SealedLeaf) -> Location {
    Location { segment: staging.id, offset: leaf.offset, len: leaf.len }
}

/// Checks that each leaf lies within the staging and is no larger than a block may be.
fn check_leaves(staging: &Staging, leaves: &[SealedLeaf]) -> Result<()> {
    let is_in_range = |leaf: &SealedLeaf| {
        leaf.offset.checked_add(leaf.len.into()).is_some_and(|end| end <= staging.len())
            && leaf.len as usize <= Block::MAX_LEN
    };
    if leaves.iter().all(is_in_range) {
        Ok(())
    } else {
        Err(StoreError::invalid(&staging.dir, "a sealed leaf lies outside of its file"))
    }
}

/// Copies the leaves of an in-memory staging into blocks.
fn memory_blocks(staging: &Staging, leaves: &[SealedLeaf]) -> Result<Vec<Block>> {
    let Body::Memory(bytes) = &staging.body else {
        return Err(StoreError::invalid(&staging.dir, "a leaf was sealed that was never written"));
    };

    let mut blocks = Vec::with_capacity(leaves.len());
    for leaf in leaves {
        let start = leaf.offset as usize;
        let data = Bytes::copy_from_slice(&bytes[start..start + leaf.len as usize]);
        blocks.push(Block { cid: leaf.cid, data });
    }
    Ok(blocks)
}
