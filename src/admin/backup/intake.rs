//! Stores files that arrive as ready-made blocks, from an archive or a backup.
//!
//! As on the write path, blocks are stored in batches. A content is attached to its inode once its
//! blocks are durable, which queues their upload to the backends.
//!
//! If the local store is a cache and runs short of disk, the intake waits for eviction. Only a
//! content that a file refers to can be uploaded and evicted. So a large file that is still
//! arriving temporarily gets the part that has arrived as its content.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairnfs_archive::backup::manifest::Problems;
use cairnfs_base::content::{ContentError, FileBuilder, FileVisitor, Profile, Subtree, visit_file};
use cairnfs_base::types::error::{Error, Result, failed};
use cairnfs_base::types::{Block, ByteSize, Cid, Ino};
use cairnfs_metadata::{Origin, SetAttributes};
use cairnfs_store::{CommitGuard, RESERVE_BYTES};
use cairnfs_vfs::{GraftContent, Making, VfsError};
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::vfs_failure;
use cairnfs_volume::protocol::handler::Progress;

use super::interruption::Interruption;
use crate::files::info::sync;

/// Size of each batch of blocks that is appended to the store.
const BATCH_BYTES: u64 = 4 << 20;
/// The disk counts as short when it has no space for a write of this size.
const HEADROOM_BYTES: u64 = 2 * BATCH_BYTES;
/// The store is synced after this much data, or this many files.
const SYNC_BYTES: u64 = 64 << 20;
const SYNC_FILES: usize = 1024;
/// Number of leaf blocks, and of files, that are remembered so that a duplicate is not loaded
/// again. A table that reaches its limit is cleared.
const RECENT_LEAVES: usize = 1 << 16;
const RECENT_FILES: usize = 4096;
const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The profile name of a DAG that no profile produces.
const FOREIGN_PROFILE: &str = "foreign";

/// A function that loads a block and verifies it against its CID.
pub(super) type Source<'s> = &'s mut dyn FnMut(&Cid) -> Result<Bytes, ContentError>;

/// The purpose for which an inode receives a content.
pub(super) enum Role {
    /// The data of a file, which then gets these attributes.
    Data(SetAttributes),
    /// A file that holds the original DAG nodes of an imported directory. The directory then gets
    /// this origin, which records the CID that it was imported with.
    DirectoryNodes(Origin),
}

/// A content whose blocks are stored but not yet durable, and the inode that will receive it.
struct PendingContent {
    ino: Ino,
    content: GraftContent,
    role: Role,
}

fn cannot_store(error: impl Into<VfsError>) -> Error {
    vfs_failure(error.into(), "cannot store the files")
}

/// The state of one import's writes to the local store. Contents reach their inodes only at
/// [`Intake::flush`].
pub(super) struct Intake<'i> {
    volume: &'i Volume,
    making: &'i Making,
    interruption: &'i Interruption,
    /// Protects the blocks that no inode refers to yet from garbage collection.
    gc_guard: Option<CommitGuard<'i>>,
    /// The blocks that have not been appended to the store yet.
    batch: Vec<Block>,
    batch_bytes: u64,
    /// Bytes appended to the store since its last sync.
    unsynced_bytes: u64,
    /// The contents that wait for the next sync.
    pending: Vec<PendingContent>,
    is_short_of_disk: bool,
    /// The lengths of leaves that this intake has stored.
    recent_leaves: HashMap<Cid, u64>,
    /// The contents of more than one block that this intake has stored, by their root.
    recent_files: HashMap<Cid, GraftContent>,
}

impl<'i> Intake<'i> {
    pub fn new(volume: &'i Volume, making: &'i Making, interruption: &'i Interruption) -> Self {
        Self {
            volume,
            making,
            interruption,
            gc_guard: None,
            batch: Vec::new(),
            batch_bytes: 0,
            unsynced_bytes: 0,
            pending: Vec::new(),
            // Assume the worst, so that the first file checks the free space.
            is_short_of_disk: true,
            recent_leaves: HashMap::new(),
            recent_files: HashMap::new(),
        }
    }

    /// Copies the file at `root` from `source`, and gives it to an inode by the next
    /// [`Self::flush`]. The inner error is that of the source, and affects only this file.
    pub fn copy(
        &mut self,
        ino: Ino,
        root: &Cid,
        role: Role,
        source: Source<'_>,
    ) -> Result<Result<(), ContentError>> {
        if self.is_short_of_disk {
            self.flush_and_await_space()?;
        }
        if let Some(content) = self.stored_content(root)? {
            return self.attach(ino, content, role).map(Ok);
        }

        let file = matches!(role, Role::Data(_)).then_some(ino);
        let mut copier = Copier { intake: self, source, file, volume_error: None };
        let visit_result = visit_file(root, &mut copier);
        if let Some(error) = copier.volume_error {
            return Err(error);
        }
        let layout = match visit_result {
            Ok(layout) => layout,
            Err(error) => return Ok(Err(error)),
        };

        // A profile is a set of chunking parameters. The empty name stands for the volume's own.
        let profile = match layout.profile.map(|profile| profile.name) {
            Some(name) if name == self.volume.identity.profile => "",
            name => name.unwrap_or(FOREIGN_PROFILE),
        };
        let content =
            GraftContent { link: layout.link, blocks: layout.blocks, profile: profile.into() };
        if layout.blocks > 1 {
            if self.recent_files.len() == RECENT_FILES {
                self.recent_files.clear();
            }
            self.recent_files.insert(*root, content.clone());
        }
        self.attach(ino, content, role).map(Ok)
    }

    /// Returns the content at `root` if this intake has stored it, and a file still refers to it.
    fn stored_content(&self, root: &Cid) -> Result<Option<GraftContent>> {
        let Some(content) = self.recent_files.get(root) else { return Ok(None) };
        if self.pending.iter().any(|pending| pending.content.link.cid == *root) {
            return Ok(Some(content.clone()));
        }

        let record = self.volume.namespace.content(root)?;
        let is_referenced = record.is_some_and(|record| record.refs > 0);
        Ok(is_referenced.then(|| content.clone()))
    }

    /// Stores one block of a content. That content must be the next one passed to [`Self::attach`].
    pub fn add(&mut self, block: Block) -> Result<()> {
        self.hold_off_collection();
        self.batch_bytes += (size_of::<Block>() + block.data.len()) as u64;
        self.batch.push(block);
        if self.batch_bytes >= BATCH_BYTES { self.append() } else { Ok(()) }
    }

    /// Gives an inode a content whose blocks were added, by the next [`Self::flush`].
    pub fn attach(&mut self, ino: Ino, content: GraftContent, role: Role) -> Result<()> {
        self.pending.push(PendingContent { ino, content, role });
        if self.is_short_of_disk {
            self.flush_and_await_space()
        } else if self.pending.len() >= SYNC_FILES || self.unsynced_bytes >= SYNC_BYTES {
            self.flush()
        } else {
            Ok(())
        }
    }

    /// Makes the blocks durable, and gives the inodes their contents.
    pub fn flush(&mut self) -> Result<()> {
        self.append()?;
        // Sync even if nothing was appended: a block that the store already had may come from
        // another writer that has not synced it yet.
        self.volume.store.sync_appended().map_err(cannot_store)?;
        self.unsynced_bytes = 0;

        for PendingContent { ino, content, role } in self.pending.drain(..) {
            let result = match role {
                Role::Data(attributes) => self.making.fill(ino, &content, &attributes),
                Role::DirectoryNodes(origin) => self.making.set_origin(ino, &origin, Some(content)),
            };
            result.map_err(cannot_store)?;
        }
        self.gc_guard = None;
        Ok(())
    }

    /// Keeps garbage collection away from the new blocks, which no inode refers to yet.
    fn hold_off_collection(&mut self) {
        self.gc_guard.get_or_insert_with(|| self.volume.store.begin_commit());
    }

    /// Writes the batch to the local store, without syncing it.
    fn append(&mut self) -> Result<()> {
        let vfs = &self.volume.vfs;
        let bytes = std::mem::take(&mut self.batch_bytes);
        if bytes == 0 {
            return Ok(());
        }
        debug_assert!(self.gc_guard.is_some(), "blocks are stored without protection from GC");

        vfs.admit_to_disk(bytes).map_err(|error| {
            cannot_store(error).with_hint(format!(
                "the volume's disk must keep {} free; make room there, and for a cache check in \
                 `cairn status` that its uploads succeed",
                ByteSize(RESERVE_BYTES)
            ))
        })?;
        self.volume.store.append(&std::mem::take(&mut self.batch)).map_err(cannot_store)?;
        self.unsynced_bytes += bytes;
        self.is_short_of_disk = vfs.is_short_of_disk(HEADROOM_BYTES).map_err(cannot_store)?;
        Ok(())
    }

    /// Flushes, and then applies the same backpressure as a write: waits until a cache has free
    /// space, or has shown that it can evict nothing.
    fn flush_and_await_space(&mut self) -> Result<()> {
        self.flush()?;
        self.is_short_of_disk = false;

        let volume = self.volume;
        while volume.vfs.awaits_eviction(HEADROOM_BYTES).map_err(cannot_store)? {
            self.interruption.check("the wait for space in the cache")?;
            // A volume that is not mounted has no eviction thread.
            let start = Instant::now();
            if let Err(error) = volume.evictor.pass() {
                tracing::warn!(%error, "cache eviction failed; retrying");
            }

            // Pause for at least as long as the pass took, so that passes do not run back to back.
            if volume.shutdown.wait(SPACE_POLL_INTERVAL.max(start.elapsed())) {
                return Err(failed("the volume is being closed"));
            }
        }
        Ok(())
    }

    /// Makes `prefix`, the part of a file that has arrived, its temporary content, so that those
    /// blocks can be uploaded and evicted. Then waits for free space.
    fn commit_prefix(&mut self, ino: Ino, prefix: &[Subtree]) -> Result<()> {
        let mut nodes = Vec::new();
        let mut sink = |cid, data| {
            nodes.push(Block { cid, data });
            Ok(())
        };
        let mut builder = FileBuilder::new(Profile::UNIXFS_V1_2025);
        prefix.iter().try_for_each(|part| builder.push(part.link, &mut sink)).map_err(failed)?;
        let link = builder.finish(&mut sink).map_err(failed)?;

        let prefix_blocks = prefix.iter().fold(0, |sum: u64, part| sum.saturating_add(part.blocks));
        let blocks = prefix_blocks.saturating_add(nodes.len() as u64);
        nodes.into_iter().try_for_each(|node| self.add(node))?;
        let content = GraftContent { link, blocks, profile: FOREIGN_PROFILE.into() };
        self.pending.push(PendingContent {
            ino,
            content,
            role: Role::Data(SetAttributes::default()),
        });
        self.flush_and_await_space()
    }

    /// Returns the length of a leaf that this intake has stored, if the store still has it.
    fn stored_leaf_len(&mut self, id: &Cid) -> Result<Option<u64>> {
        let Some(&len) = self.recent_leaves.get(id) else { return Ok(None) };
        self.hold_off_collection();
        Ok(self.volume.store.contains(id).map_err(cannot_store)?.then_some(len))
    }

    fn add_leaf(&mut self, block: Block) -> Result<()> {
        if self.recent_leaves.len() == RECENT_LEAVES {
            self.recent_leaves.clear();
        }
        self.recent_leaves.insert(block.cid, block.data.len() as u64);
        self.add(block)
    }
}

/// Copies the blocks of one file while its DAG is visited.
struct Copier<'c, 'i> {
    intake: &'c mut Intake<'i>,
    source: Source<'c>,
    /// The inode that may temporarily get a prefix of the content. `None` for a directory.
    file: Option<Ino>,
    /// The error of the volume that has stopped the copy.
    volume_error: Option<Error>,
}

impl Copier<'_, '_> {
    /// Keeps an error of the volume in `volume_error`, and returns a placeholder that stops the
    /// visit. The visitor's own error type is reserved for errors of the source.
    fn abort_on_error<T>(&mut self, result: Result<T>) -> Result<T, ContentError> {
        result.map_err(|error| {
            self.volume_error = Some(error);
            ContentError::Io(std::io::ErrorKind::Other.into())
        })
    }
}

impl FileVisitor for Copier<'_, '_> {
    fn load(&mut self, id: &Cid) -> Result<Bytes, ContentError> {
        (self.source)(id)
    }

    fn raw_len(&mut self, id: &Cid) -> Result<u64, ContentError> {
        let stored_len = self.intake.stored_leaf_len(id);
        if let Some(len) = self.abort_on_error(stored_len)? {
            return Ok(len);
        }

        let data = (self.source)(id)?;
        let len = data.len() as u64;
        let result = self.intake.add_leaf(Block { cid: *id, data });
        self.abort_on_error(result).map(|()| len)
    }

    fn leave_node(&mut self, id: &Cid, block: Bytes) -> Result<(), ContentError> {
        let result = self.intake.add(Block { cid: *id, data: block });
        self.abort_on_error(result)
    }

    fn reach(&mut self, prefix: &[Subtree]) -> Result<(), ContentError> {
        let Some(ino) = self.file else { return Ok(()) };
        if !self.intake.is_short_of_disk || prefix.iter().all(|part| part.link.size == 0) {
            return Ok(());
        }

        let result = self.intake.commit_prefix(ino, prefix);
        self.abort_on_error(result)
    }
}

/// Waits until the new files at `path`, and their names, have the copies that their durability
/// level requires.
///
/// If the copies cannot be made, returns the reason instead of failing in two cases: when the
/// policy allows that, and when the source had `damaged` paths, which the command must still get to
/// report.
pub(super) fn await_copies(
    volume: &Volume,
    path: &[u8],
    damaged: &Problems,
    progress: Progress<'_>,
) -> Result<Option<String>> {
    match sync(volume, path, progress) {
        Ok(synced) => Ok(synced.waits),
        Err(error) if damaged.count > 0 => Ok(Some(format!(
            "The intact files lack the copies that their policy requires: {error}."
        ))),
        Err(error) => Err(error
            .after("the files are in place, but lack the copies that their policy requires")
            .with_hint("keep their source until `cairn sync` succeeds")),
    }
}
