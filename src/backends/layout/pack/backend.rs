//! [`PackBackend`]: the state of the pack layout, and how it finds, reads and deletes blocks.
//!
//! Small blocks are stored together in immutable packs. Large ones go to the inner backend. A local
//! index maps each block to its pack. Other writers may repack blocks at any time, so a lookup that
//! finds a pack gone refreshes the index and retries.
//!
//! A deletion only marks the block's position in its pack as dead, and compaction reclaims the
//! space later. Dead positions are stored in dead lists. The head names the current lists and the
//! retired packs.
//!
//! `interface` builds the [`Backend`] trait from these steps.

mod interface;
mod listing;
mod separate;
mod twins;

use std::collections::{BTreeSet, HashSet, VecDeque};
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_base::types::{Block, Cid};
use futures_util::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OnceCell, Semaphore};
use uuid::Uuid;

pub(super) use self::listing::{PackListing, Refresh};
use self::twins::Twins;
use super::coalesce::ReadCoalescer;
use super::commit::QueuedPut;
use super::encoded::decoder::{EncodedPack, TableCache};
use super::encoded::encoding::Encoding;
use super::format::PackFormat;
use super::head::{Head, LISTS_MAX, Positions, dead_name, encode_dead};
use super::index::{BlockLocation, Index};
use super::label::{BLOCK_MAX, Sealed};
use super::leaf_packs::LeafPacks;
use super::limits::{Limits, UPLOADS_MAX};
use super::name::is_encoded;
use super::readahead::Readahead;
use super::store::{PackReader, PackStore, Tag};
use super::unpacked::UnpackedBytes;
use crate::backend::Backend;
use crate::check;
use crate::error::{BackendError, ErrorKind, Result};

/// Maximum number of concurrent metadata requests.
pub(super) const CONCURRENCY: usize = 16;

/// Maximum attempts for an operation that races with other writers.
pub(super) const ATTEMPTS_MAX: usize = 16;

/// A saved index counts as large if listing its packs takes this many pages. Lookups use a large
/// index before a full listing has confirmed it.
const LARGE_LISTING_PAGES: usize = 10;

/// The head most recently applied to the index, with its dead positions.
#[derive(Clone)]
pub(super) struct CachedHead {
    pub(super) head: Head,
    /// The version that a compare-and-swap must match. `None` if it is unknown, or if the store has
    /// no head.
    pub(super) tag: Option<Tag>,
    pub(super) dead: Positions,
    /// The stored head is damaged, and `head` is an empty one.
    pub(super) is_damaged: bool,
}

/// A backend that stores small blocks in packs and delegates the rest to an inner backend.
pub(crate) struct PackBackend {
    pub(super) kind: &'static str,
    pub(super) inner: Arc<dyn Backend>,
    pub(super) pack_store: Arc<dyn PackStore>,
    pub(super) id: Uuid,
    /// The size of the blocks outside packs. It is saved in the directory of `index`, so it is
    /// declared, and therefore dropped, before that.
    unpacked: UnpackedBytes,
    pub(super) index: Index,
    pub(super) limits: Limits,
    /// Readahead cache of recently read pack ranges.
    pub(super) readahead: Readahead,
    /// Merges concurrent reads of adjacent *leaves*, the data blocks of a file.
    leaf_reads: ReadCoalescer,
    /// Locked while the head is read or swapped, so that the index applies heads in order.
    pub(super) cached_head: AsyncMutex<Option<Arc<CachedHead>>>,
    /// The listing that loads the index, while it is unfinished.
    pub(super) first_listing: AsyncMutex<PackListing>,
    /// Set once the marker has the format that allows packs in subfolders.
    pub(super) subfolders_marked: OnceCell<bool>,
    twins: Mutex<Twins>,
    /// Set once every pack has been listed.
    pub(super) opened: OnceCell<()>,
    /// `Some` if the saved index is large. The cell is set once the newest packs have been added to
    /// it.
    pub(super) resumed: Option<OnceCell<()>>,
    /// If set, only the named pack is indexed, or none at all. See `PackLayout::index_only`.
    pub(super) only: OnceLock<Option<String>>,
    /// Whether lookups rely on the index without confirming that a pack still exists. See
    /// `PackLayout::trust_listing`.
    pub(super) trusts_listing: AtomicBool,
    /// The puts that are queued for the next pack.
    pub(super) queued_puts: Mutex<Vec<QueuedPut>>,
    pub(super) upload_permits: Semaphore,
    /// Packs the leaves of large files too. This is used where a request or a flush costs more than
    /// a larger transfer, and for compressed or encrypted packs.
    leaf_packs: Option<LeafPacks>,
    pub(super) encoding: Encoding,
    /// A cache of the frame tables of compressed or encrypted packs.
    tables: TableCache,
    /// Held during compaction and other maintenance that rewrites or deletes packs.
    pub(super) compacting: AsyncMutex<()>,
    /// The groups of packs that an unfinished compaction has left to merge.
    pub(super) planned_groups: Mutex<VecDeque<Vec<String>>>,
    /// The retired packs that this handle has replaced. Any other retired pack may be a new one,
    /// which another writer is about to activate.
    pub(super) replaced_packs: Mutex<BTreeSet<String>>,
}

impl PackBackend {
    /// Wraps an open backend and its pack store, keeping the index in `dir`.
    ///
    /// # Errors
    /// `Other` if the index cannot be created.
    pub fn new(
        kind: &'static str,
        inner: Arc<dyn Backend>,
        pack_store: Arc<dyn PackStore>,
        id: Uuid,
        limits: Limits,
        dir: Option<&Path>,
    ) -> Result<Self> {
        let index = Index::open(dir, id).map_err(|error| index_error(&error))?;
        let is_large = index.pack_count() / pack_store.page() >= LARGE_LISTING_PAGES;
        Ok(Self {
            kind,
            inner,
            pack_store,
            id,
            unpacked: UnpackedBytes::load(index.dir()),
            index,
            limits,
            readahead: Readahead::default(),
            leaf_reads: ReadCoalescer::default(),
            cached_head: AsyncMutex::new(None),
            first_listing: AsyncMutex::new(PackListing::first()),
            subfolders_marked: OnceCell::new(),
            twins: Mutex::default(),
            opened: OnceCell::new(),
            resumed: is_large.then(OnceCell::new),
            only: OnceLock::new(),
            trusts_listing: AtomicBool::new(false),
            queued_puts: Mutex::default(),
            upload_permits: Semaphore::new(UPLOADS_MAX),
            leaf_packs: None,
            encoding: Encoding::default(),
            tables: TableCache::default(),
            compacting: AsyncMutex::default(),
            planned_groups: Mutex::default(),
            replaced_packs: Mutex::default(),
        })
    }

    /// Also packs the leaves of large files.
    pub fn with_leaf_packs(self) -> Self {
        Self { leaf_packs: Some(LeafPacks::new(self.kind, self.limits.pack)), ..self }
    }

    /// Stores every block in a CAR pack with this encoding.
    pub fn with_encoding(self, encoding: Encoding) -> Self {
        let limits = Limits::archives(PackFormat::Car, self.limits.pack);
        Self { limits, encoding, ..self }.with_leaf_packs()
    }

    /// Returns the storage below the layout, and the target size of a pack.
    pub fn storage(&self) -> (Arc<dyn Backend>, Arc<dyn PackStore>, usize) {
        (Arc::clone(&self.inner), Arc::clone(&self.pack_store), self.limits.pack)
    }

    /// Returns whether the packs are files of a `file://` backend, where a request has no round
    /// trip.
    pub(super) fn is_directory(&self) -> bool {
        self.kind == "dir"
    }

    /// Returns whether a read is worth merging with those of its neighbours, to share a round trip
    /// or the decoding of a frame.
    fn merges_reads(&self) -> bool {
        self.leaf_packs.is_some() && !(self.is_directory() && self.encoding.is_plain())
    }

    /// Returns a reader for the compressed or encrypted pack `name`, whose stored length is `len`.
    pub(super) fn encoded<'p>(&'p self, name: &'p str, len: u64) -> EncodedPack<'p> {
        let store = &*self.pack_store;
        let encoding = &self.encoding;
        let tables = &self.tables;
        EncodedPack { store, encoding, tables, name, len }
    }

    pub(super) fn corrupt(&self, object: &str, reason: &str) -> BackendError {
        let message = format!("{object} in {} is damaged: {reason}", self.pack_store.location());
        BackendError::new(ErrorKind::Corrupt, message)
    }

    /// Returns the error for an intact head that this release cannot read. It is `Unavailable`,
    /// because the state of every block is unknown.
    pub(super) fn unusable_head(&self, reason: &str) -> BackendError {
        let message =
            format!("the head in {} cannot be used: {reason}", self.pack_store.location());
        BackendError::new(ErrorKind::Unavailable, message)
    }

    /// Returns the error for an operation that has lost the race with other writers too often.
    pub(super) fn contended(&self) -> BackendError {
        let message = format!(
            "other writers keep modifying the dead lists in {}; retrying",
            self.pack_store.location()
        );
        BackendError::new(ErrorKind::Other, message)
    }

    /// Returns whether a block belongs in a pack under this backend's limits.
    pub(super) fn is_small(&self, block: &Block) -> bool {
        self.limits.block.is_some_and(|max| block.data.len() <= max) && Index::supports(&block.cid)
    }

    /// Returns the packs that still exist with their indexed length, and removes the others from
    /// the index.
    pub(super) async fn confirm_packs(&self, packs: BTreeSet<String>) -> Result<BTreeSet<String>> {
        let requests: Vec<_> = packs.iter().map(|name| self.pack_store.length(name)).collect();
        let lengths: Vec<Option<u64>> =
            stream::iter(requests).buffered(CONCURRENCY).try_collect().await?;

        let mut existing = BTreeSet::new();
        let mut missing = Vec::new();
        for (name, len) in packs.into_iter().zip(lengths) {
            if len.is_some() && self.index.length(&name) == len {
                existing.insert(name);
            } else {
                missing.push(name);
            }
        }
        self.forget(missing.iter().map(String::as_str));
        Ok(existing)
    }

    /// Returns the live location of each block, after confirming that its pack exists.
    pub(super) async fn locate(&self, cids: &[Cid]) -> Result<Vec<Option<BlockLocation>>> {
        if self.trusts_listing.load(Ordering::Relaxed) {
            return self.find_indexed(cids);
        }

        for _ in 0..ATTEMPTS_MAX {
            if self.find_indexed(cids)?.iter().any(Option::is_some) {
                // Another volume may have deleted these blocks since the last refresh.
                self.refresh_head().await?;
            }

            let locations = self.find_indexed(cids)?;
            let packs: BTreeSet<String> =
                locations.iter().flatten().map(|location| location.pack.clone()).collect();
            let pack_count = packs.len();
            if self.confirm_packs(packs).await?.len() == pack_count {
                return Ok(locations);
            }

            // A pack has disappeared, but its blocks may have been repacked.
            self.refresh(Refresh::RecentPacks).await?;
        }

        Err(self.contended())
    }

    /// Returns the live location of each block according to the index, without any request.
    pub(super) fn find_indexed(&self, cids: &[Cid]) -> Result<Vec<Option<BlockLocation>>> {
        cids.iter().map(|id| self.index.find(id).map_err(|error| index_error(&error))).collect()
    }

    /// Stores the small blocks that have no live copy, sharing packs with concurrent calls.
    pub(super) async fn put_small(&self, blocks: &[Block]) -> Result<()> {
        if blocks.is_empty() {
            return Ok(());
        }

        let cids: Vec<Cid> = blocks.iter().map(|block| block.cid).collect();
        // Blocks that are not in the index are uploaded without an existence check.
        let locations = self.locate(&cids).await?;
        let mut seen = HashSet::new();
        let mut to_upload = Vec::new();
        let mut verifications = Vec::new();
        for (block, location) in blocks.iter().zip(locations) {
            if !seen.insert(block.cid) {
                continue;
            }
            if location.is_some_and(|location| location.len as usize == block.data.len()) {
                verifications.push(self.block_to_reupload(block));
            } else {
                to_upload.push(block.clone());
            }
        }

        let damaged: Vec<Option<Block>> =
            stream::iter(verifications).buffered(CONCURRENCY).try_collect().await?;
        to_upload.extend(damaged.into_iter().flatten());
        for part in self.split_into_packs(to_upload) {
            self.commit(part).await?;
        }
        Ok(())
    }

    /// Reads back the packed copy of `block`, and returns the block if that copy is damaged or
    /// gone. Callers may take a successful put as a verification, so it must not rely on an
    /// unchecked copy.
    async fn block_to_reupload(&self, block: &Block) -> Result<Option<Block>> {
        let whole_block = None;
        match self.get_small(&block.cid, whole_block).await {
            Ok(Some(data)) if data == block.data => Ok(None),
            Err(error) if error.kind != ErrorKind::Corrupt => Err(error),
            Ok(_) | Err(_) => Ok(Some(block.clone())),
        }
    }

    /// Stores blocks as separate objects in the inner backend.
    pub(super) async fn put_unpacked(&self, blocks: &[Block]) -> Result<()> {
        if !blocks.is_empty() {
            self.note_separate(blocks.iter().map(|block| &block.cid));
            self.inner.put_many(blocks).await?;
            self.unpacked.add(blocks.iter().map(|block| block.data.len() as u64).sum());
        }
        Ok(())
    }

    /// Adds a pack that this handle has uploaded to the index and to the usage.
    pub(super) fn index_new_pack(&self, name: &str, sealed: &Sealed) {
        // On failure, the next refresh indexes the pack.
        if let Err(error) = self.index.add(name, sealed.bytes.len() as u64, &sealed.label) {
            tracing::warn!(%error, pack = name, "cannot index a new pack; will retry");
        }
        self.pack_store.hold(self.index.bytes());
    }

    /// Removes packs that no longer exist from the index and from the usage.
    pub(super) fn forget<'n>(&self, packs: impl IntoIterator<Item = &'n str>) {
        self.index.forget(packs);
        self.pack_store.hold(self.index.bytes());
    }

    /// Reads a block from a pack. Returns `None` if no indexed pack has it.
    async fn get_small(&self, id: &Cid, range: Option<&Range<u64>>) -> Result<Option<Bytes>> {
        for _ in 0..ATTEMPTS_MAX {
            let Some(location) = self.index.find(id).map_err(|error| index_error(&error))? else {
                return Ok(None);
            };
            if let Some(data) = self.read_at(id, &location, range).await? {
                return Ok(Some(data));
            }
            self.forget([location.pack.as_str()]);
            self.refresh(Refresh::RecentPacks).await?;
        }

        Err(self.contended())
    }

    /// Reads the copy at `location` of the block `id`. Returns `None` if its pack is gone.
    pub(super) async fn read_at(
        &self,
        id: &Cid,
        location: &BlockLocation,
        range: Option<&Range<u64>>,
    ) -> Result<Option<Bytes>> {
        let part = check::range(id, range.cloned(), u64::from(location.len))?;
        if part.is_empty() {
            return Ok(Some(Bytes::new()));
        }

        let format = PackFormat::of(&location.pack);
        let stored_range = format.range(location.offset, location.len, &part);
        let Some(stored) = self.read_block(location, stored_range).await? else { return Ok(None) };

        match format.data(stored, id, location.len, &part) {
            Ok(data) => Ok(Some(data)),
            Err(reason) => Err(self.corrupt(&location.pack, &reason.to_string())),
        }
    }

    /// Reads a range of the block at `location`. Returns `None` if its pack is gone.
    async fn read_block(
        &self,
        location: &BlockLocation,
        mut range: Range<u64>,
    ) -> Result<Option<Bytes>> {
        let pack = location.pack.as_str();
        let len = self.index.length(&location.pack);
        // Clamp to the pack's length. A long range may be split into requests, and stores reject
        // one that starts past the end.
        if let Some(len) = len
            && len > range.start
            && !is_encoded(pack)
        {
            range.end = range.end.min(len);
        }

        // The caller has its own readahead for large files.
        let is_large = location.len as usize > BLOCK_MAX;
        if is_large && self.merges_reads() {
            return self.leaf_reads.read(self, pack, range).await;
        }
        if is_large && self.is_directory() {
            return self.read_content(pack, range).await;
        }

        // An encoded pack is decoded in whole frames, so widen the range to those.
        let decodable_range = match len {
            Some(len) if is_encoded(pack) => self.encoded(pack, len).widen(&range).await?,
            _ => Some(range.clone()),
        };
        let Some(decodable_range) = decodable_range else { return Ok(None) };
        self.readahead.read(self, pack, range, &decodable_range).await
    }

    /// Marks every live packed copy of these blocks as dead.
    async fn mark_dead(&self, cids: &[Cid]) -> Result<()> {
        self.planned_groups.lock().clear();
        for _ in 0..ATTEMPTS_MAX {
            let current = self.refresh_head().await?;
            let mut newly_dead = Positions::new();
            for id in cids {
                for location in self.index.find_all(id).map_err(|error| index_error(&error))? {
                    newly_dead.entry(location.pack).or_default().insert(location.position.into());
                }
            }

            if newly_dead.is_empty() || self.swap_head(current, newly_dead, |_| {}).await? {
                return Ok(());
            }
        }

        Err(self.contended())
    }

    /// Publishes the next head generation, with the positions in `newly_dead` marked dead and
    /// `edit` applied. Returns `false` if another writer changed the head first.
    pub(super) async fn swap_head(
        &self,
        current: Arc<CachedHead>,
        newly_dead: Positions,
        edit: impl FnOnce(&mut Head),
    ) -> Result<bool> {
        let CachedHead { mut head, tag, mut dead, .. } = Arc::unwrap_or_clone(current);
        let mut superseded_lists = Vec::new();

        // Normally one list with the new positions is added to the head. Once the head has too many
        // lists, they are all replaced by one with every dead position.
        let merges_lists = head.dead.len() >= LISTS_MAX;
        let added_positions = newly_dead.clone();
        for (pack, positions) in newly_dead {
            dead.entry(pack).or_default().extend(positions);
        }

        if merges_lists {
            // Drop the entries of packs that no longer exist.
            dead.retain(|pack, _| self.index.is_known(pack));
            superseded_lists = std::mem::take(&mut head.dead);
        }

        let list = if merges_lists { &dead } else { &added_positions };
        if !list.is_empty() {
            let text = encode_dead(list);
            let name = dead_name(&text);
            self.pack_store.put(&name, text.into()).await?;
            if !head.dead.contains(&name) {
                head.dead.push(name);
            }
        }

        head.generation += 1;
        edit(&mut head);
        let text = encode(&head)?;
        let mut cached_head = self.cached_head.lock().await;
        if !self.pack_store.swap(tag.as_ref(), text).await? {
            return Ok(false);
        }
        self.index.set_dead(&dead, head.retired.keys().cloned().collect());
        superseded_lists.retain(|name| !head.dead.contains(name));

        // The new head's tag is unknown until it is read back.
        *cached_head = Some(Arc::new(CachedHead { head, tag: None, dead, is_damaged: false }));
        drop(cached_head);

        // A reader of the old head that finds a list missing reloads the head.
        if let Err(error) = self.pack_store.delete(&superseded_lists).await {
            tracing::debug!(%error, "cannot delete superseded dead lists");
        }
        Ok(true)
    }
}

/// Serialises a head for [`PackStore::swap`].
pub(super) fn encode(head: &Head) -> Result<Bytes> {
    let text = head.encode().map_err(|reason| BackendError::new(ErrorKind::Other, reason))?;
    Ok(text.into())
}

/// Maps an I/O error from the local index.
pub(super) fn index_error(error: &std::io::Error) -> BackendError {
    BackendError::new(ErrorKind::Other, format!("pack index: {error}"))
}

#[async_trait]
impl PackReader for PackBackend {
    async fn read_content(&self, pack: &str, range: Range<u64>) -> Result<Option<Bytes>> {
        if !is_encoded(pack) {
            return self.pack_store.read(pack, Some(range)).await;
        }
        let Some(len) = self.index.length(pack) else { return Ok(None) };
        self.encoded(pack, len).read(range).await
    }
}
