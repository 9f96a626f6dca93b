//! [`PackBackend`]: implements [`Backend`] over a pack store and its local index.

use std::any::Any;
use std::collections::{BTreeSet, HashSet, VecDeque};
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OnceCell, Semaphore};
use uuid::Uuid;

use super::coalesce::ReadCoalescer;
use super::commit::Waiting;
use super::encoded::decoder::{EncodedPack, Tables};
use super::encoded::encoding::Encoding;
use super::format::PackFormat;
use super::head::{Head, LISTS_MAX, Positions, dead_name, encode_dead};
use super::index::{BlockLocation, Index};
use super::label::{BLOCK_MAX, Sealed};
use super::leaf_packs::LeafPacks;
use super::limits::{Limits, UPLOADS_MAX};
use super::name::{is_encoded, is_second};
use super::readahead::Readahead;
use super::store::{PackReader, PackStore, Tag};
use super::unpacked::UnpackedBytes;
use crate::backends::backend::{Backend, Capabilities, Layout, ListPage, Presence, Trial, Usage};
use crate::backends::check;
use crate::backends::error::{BackendError, ErrorKind, Result};
use crate::backends::journal::JournalStore;
use crate::backends::layout::second_copies::SecondCopies;
use crate::backends::leaves::Leaves;
use crate::backends::notice::Notice;
use crate::types::{Block, Cid, cid};

/// Maximum number of concurrent metadata requests.
pub(super) const CONCURRENCY: usize = 16;

/// Maximum attempts for an operation that races with other writers.
pub(super) const ATTEMPTS_MAX: usize = 16;

/// A saved index is used before a listing of this many pages has confirmed it.
const LARGE_LISTING_PAGES: usize = 10;

/// Cursor prefixes. A listing covers packed blocks first, then the inner backend.
const IN_PACKS: char = 'p';

const IN_BLOCKS: char = 'b';

/// The head most recently applied to the index, with its dead positions.
#[derive(Clone)]
pub(super) struct CachedHead {
    pub(super) head: Head,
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
    /// Saved in the directory of `index`, and therefore dropped before it.
    unpacked: UnpackedBytes,
    pub(super) index: Index,
    pub(super) limits: Limits,
    /// Readahead cache of recently read pack ranges.
    pub(super) pieces: Readahead,
    leaf_reads: ReadCoalescer,
    pub(super) known: AsyncMutex<Option<Arc<CachedHead>>>,
    /// Set once every pack has been listed.
    pub(super) opened: OnceCell<()>,
    /// Present for a large saved index, and set once it has the newest packs.
    pub(super) resumed: Option<OnceCell<()>>,
    /// See [`Backend::index_only`].
    pub(super) only: OnceLock<Option<String>>,
    /// See [`Backend::trust_listing`].
    pub(super) trusts_listing: AtomicBool,
    pub(super) waiting: Mutex<Vec<Waiting>>,
    pub(super) turns: Semaphore,
    /// Set where a request or a flush costs more than a larger transfer, and for encoded packs.
    leaf_packs: Option<LeafPacks>,
    pub(super) encoding: Encoding,
    tables: Tables,
    pub(super) compacting: AsyncMutex<()>,
    /// The groups that an unfinished compaction run has left to repack.
    pub(super) planned: Mutex<VecDeque<Vec<String>>>,
    /// The retired packs that this handle has replaced. Any other may still be activated.
    pub(super) replaced: Mutex<BTreeSet<String>>,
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
        let index = Index::open(dir, id).map_err(|error| local(&error))?;
        let is_large = index.pack_count() / pack_store.page() >= LARGE_LISTING_PAGES;
        Ok(Self {
            kind,
            inner,
            pack_store,
            id,
            unpacked: UnpackedBytes::load(index.dir()),
            index,
            limits,
            pieces: Readahead::default(),
            leaf_reads: ReadCoalescer::default(),
            known: AsyncMutex::new(None),
            opened: OnceCell::new(),
            resumed: is_large.then(OnceCell::new),
            only: OnceLock::new(),
            trusts_listing: AtomicBool::new(false),
            waiting: Mutex::default(),
            turns: Semaphore::new(UPLOADS_MAX),
            leaf_packs: None,
            encoding: Encoding::default(),
            tables: Tables::default(),
            compacting: AsyncMutex::default(),
            planned: Mutex::default(),
            replaced: Mutex::default(),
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

    /// Returns whether the packs are files of a `file://` backend, where a request has no round trip.
    pub(super) fn is_directory(&self) -> bool {
        self.kind == "dir"
    }

    /// Returns whether a read is worth merging with those of its neighbours, to share a round trip
    /// or the decoding of a frame.
    fn merges_reads(&self) -> bool {
        self.leaf_packs.is_some() && !(self.is_directory() && self.encoding.is_plain())
    }

    pub(super) fn encoded<'p>(&'p self, name: &'p str, len: u64) -> EncodedPack<'p> {
        let store = &*self.pack_store;
        let encoding = &self.encoding;
        let tables = &self.tables;
        EncodedPack { store, encoding, tables, name, len }
    }

    pub(super) fn corrupt(&self, what: &str, why: &str) -> BackendError {
        let message = format!("{what} in {} is damaged: {why}", self.pack_store.location());
        BackendError::new(ErrorKind::Corrupt, message)
    }

    /// Returns the error for an intact head that this release cannot read. It is `Unavailable`,
    /// because the state of every block is unknown.
    pub(super) fn unusable_head(&self, why: &str) -> BackendError {
        let message = format!("the head in {} cannot be used: {why}", self.pack_store.location());
        BackendError::new(ErrorKind::Unavailable, message)
    }

    pub(super) fn contended(&self) -> BackendError {
        let message = format!(
            "other writers keep modifying the dead lists in {}; retrying",
            self.pack_store.location()
        );
        BackendError::new(ErrorKind::Other, message)
    }

    pub(super) fn is_small(&self, block: &Block) -> bool {
        self.limits.block.is_some_and(|max| block.data.len() <= max) && Index::takes(&block.cid)
    }

    /// Returns the packs that still exist with their indexed length, and removes the others from
    /// the index.
    pub(super) async fn there(&self, packs: BTreeSet<String>) -> Result<BTreeSet<String>> {
        let requests: Vec<_> = packs
            .into_iter()
            .map(|name| async move { Ok((self.pack_store.length(&name).await?, name)) })
            .collect();
        let found: Vec<(Option<u64>, String)> = stream::iter(requests)
            .buffered(CONCURRENCY)
            .try_collect::<Vec<_>>()
            .await
            .map_err(|error: BackendError| error)?;

        let (there, gone): (Vec<_>, Vec<_>) = found
            .into_iter()
            .partition(|(len, name)| len.is_some() && self.index.length(name) == *len);
        self.forget(gone.iter().map(|(_, name)| name.as_str()));
        Ok(there.into_iter().map(|(_, name)| name).collect())
    }

    /// Returns the live location of each block, after confirming that its pack exists.
    pub(super) async fn locate(&self, cids: &[Cid]) -> Result<Vec<Option<BlockLocation>>> {
        if self.trusts_listing.load(Ordering::Relaxed) {
            return self.found(cids);
        }

        for _ in 0..ATTEMPTS_MAX {
            if self.found(cids)?.iter().any(Option::is_some) {
                // Another volume may have deleted these blocks since the last refresh.
                self.refresh_head().await?;
            }

            let found = self.found(cids)?;
            let packs: BTreeSet<String> =
                found.iter().flatten().map(|at| at.pack.clone()).collect();
            let count = packs.len();
            if self.there(packs).await?.len() == count {
                return Ok(found);
            }

            // A pack has disappeared, but its blocks may have been repacked.
            self.refresh(false).await?;
        }

        Err(self.contended())
    }

    pub(super) fn found(&self, cids: &[Cid]) -> Result<Vec<Option<BlockLocation>>> {
        cids.iter().map(|id| self.index.find(id).map_err(|error| local(&error))).collect()
    }

    /// Stores the small blocks that have no live copy, sharing packs with concurrent calls.
    pub(super) async fn put_small(&self, blocks: &[Block]) -> Result<()> {
        if blocks.is_empty() {
            return Ok(());
        }

        let cids: Vec<Cid> = blocks.iter().map(|block| block.cid).collect();
        // Blocks that are not in the index are uploaded without an existence check.
        let there = self.locate(&cids).await?;
        let mut seen = HashSet::new();
        let mut due = Vec::new();
        let mut stored = Vec::new();
        for (block, at) in blocks.iter().zip(there).filter(|(block, _)| seen.insert(block.cid)) {
            if at.is_some_and(|at| at.len as usize == block.data.len()) {
                stored.push(self.unless_intact(block));
            } else {
                due.push(block.clone());
            }
        }

        let damaged: Vec<Option<Block>> =
            stream::iter(stored).buffered(CONCURRENCY).try_collect().await?;
        due.extend(damaged.into_iter().flatten());
        for part in self.parts(due) {
            self.commit(part).await?;
        }
        Ok(())
    }

    /// Returns a packed block if its stored copy is damaged. An upload that succeeds may be taken as a
    /// verification, and the store's checksum covers only the bytes that it carried.
    async fn unless_intact(&self, block: &Block) -> Result<Option<Block>> {
        match self.get_small(&block.cid, None).await {
            Ok(Some(data)) if data == block.data => Ok(None),
            Err(error) if error.kind != ErrorKind::Corrupt => Err(error),
            Ok(_) | Err(_) => Ok(Some(block.clone())),
        }
    }

    pub(super) async fn put_unpacked(&self, blocks: &[Block]) -> Result<()> {
        if !blocks.is_empty() {
            self.inner.put_many(blocks).await?;
            self.unpacked.add(blocks.iter().map(|block| block.data.len() as u64).sum());
        }
        Ok(())
    }

    pub(super) fn learn(&self, name: &str, sealed: &Sealed) {
        // On failure, the next refresh indexes the pack.
        if let Err(error) = self.index.add(name, sealed.bytes.len() as u64, &sealed.label) {
            tracing::warn!(%error, pack = name, "cannot index a new pack; will retry");
        }
        self.pack_store.hold(self.index.bytes());
    }

    pub(super) fn forget<'n>(&self, packs: impl IntoIterator<Item = &'n str>) {
        self.index.forget(packs);
        self.pack_store.hold(self.index.bytes());
    }

    async fn get_small(&self, id: &Cid, range: Option<&Range<u64>>) -> Result<Option<Bytes>> {
        for _ in 0..ATTEMPTS_MAX {
            let Some(at) = self.index.find(id).map_err(|error| local(&error))? else {
                return Ok(None);
            };
            if let Some(data) = self.read_at(id, &at, range).await? {
                return Ok(Some(data));
            }
            self.forget([at.pack.as_str()]);
            self.refresh(false).await?;
        }

        Err(self.contended())
    }

    /// Reads the copy at `at` of the block `id`. Returns `None` if its pack is gone.
    pub(super) async fn read_at(
        &self,
        id: &Cid,
        at: &BlockLocation,
        range: Option<&Range<u64>>,
    ) -> Result<Option<Bytes>> {
        let part = check::range(id, range.cloned(), u64::from(at.len))?;
        if part.is_empty() {
            return Ok(Some(Bytes::new()));
        }
        let form = PackFormat::of(&at.pack);
        let read = self.read_block(at, form.range(at.offset, at.len, &part)).await?;
        let data = read.map(|read| form.data(read, id, at.len, &part)).transpose();
        data.map_err(|why| self.corrupt(&at.pack, &why.to_string()))
    }

    /// Reads a range of the block at `at`. Returns `None` if its pack is gone.
    async fn read_block(&self, at: &BlockLocation, mut range: Range<u64>) -> Result<Option<Bytes>> {
        let pack = at.pack.as_str();
        let len = self.index.length(&at.pack);
        // Clamp to the pack's length. A long range may be split into requests, and stores reject
        // one that starts past the end.
        if let Some(len) = len.filter(|len| *len > range.start && !is_encoded(pack)) {
            range.end = range.end.min(len);
        }
        // The caller has its own readahead for large files.
        let is_large = at.len as usize > BLOCK_MAX;
        if is_large && self.merges_reads() {
            return self.leaf_reads.read(self, pack, range).await;
        }
        if is_large && self.is_directory() {
            return self.read_content(pack, range).await;
        }

        let unit = match len.filter(|_| is_encoded(pack)) {
            Some(len) => self.encoded(pack, len).widen(&range).await?,
            None => Some(range.clone()),
        };
        let Some(unit) = unit else { return Ok(None) };
        self.pieces.read(self, pack, range, &unit).await
    }

    /// Marks every live packed copy of these blocks as dead.
    async fn mark_dead(&self, cids: &[Cid]) -> Result<()> {
        self.planned.lock().clear();
        for _ in 0..ATTEMPTS_MAX {
            let known = self.refresh_head().await?;
            let mut more = Positions::new();
            for id in cids {
                for at in self.index.find_all(id).map_err(|error| local(&error))? {
                    more.entry(at.pack).or_default().insert(at.position.into());
                }
            }

            if more.is_empty() || self.change(known, more, |_| {}).await? {
                return Ok(());
            }
        }

        Err(self.contended())
    }

    /// Publishes the next head generation, with the positions in `more` marked dead and `also`
    /// applied. Returns `false` if another writer changed the head first.
    pub(super) async fn change(
        &self,
        before: Arc<CachedHead>,
        more: Positions,
        also: impl FnOnce(&mut Head),
    ) -> Result<bool> {
        let CachedHead { mut head, tag, mut dead, .. } = Arc::unwrap_or_clone(before);
        let mut replaced = Vec::new();
        let merged = head.dead.len() >= LISTS_MAX;
        let alone = more.clone();
        for (pack, positions) in more {
            dead.entry(pack).or_default().extend(positions);
        }

        if merged {
            // Drop the entries of packs that no longer exist.
            dead.retain(|pack, _| self.index.is_known(pack));
            replaced = std::mem::take(&mut head.dead);
        }

        let list = if merged { &dead } else { &alone };
        if !list.is_empty() {
            let text = encode_dead(list);
            let name = dead_name(&text);
            self.pack_store.put(&name, text.into()).await?;
            if !head.dead.contains(&name) {
                head.dead.push(name);
            }
        }

        head.generation += 1;
        also(&mut head);
        let text = encode(&head)?;
        let mut known = self.known.lock().await;
        if !self.pack_store.swap(tag.as_ref(), text).await? {
            return Ok(false);
        }
        self.index.set_dead(&dead, head.retired.keys().cloned().collect());
        replaced.retain(|name| !head.dead.contains(name));

        // The new head's tag is unknown until it is read back.
        *known = Some(Arc::new(CachedHead { head, tag: None, dead, is_damaged: false }));
        drop(known);

        // A reader of the old head that finds a list missing reloads the head.
        if let Err(error) = self.pack_store.delete(&replaced).await {
            tracing::debug!(%error, "cannot delete superseded dead lists");
        }
        Ok(true)
    }
}

pub(super) fn encode(head: &Head) -> Result<Bytes> {
    let text = head.encode().map_err(|why| BackendError::new(ErrorKind::Other, why))?;
    Ok(text.into())
}

/// Maps an I/O error from the local index.
pub(super) fn local(error: &std::io::Error) -> BackendError {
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

#[async_trait]
impl Backend for PackBackend {
    fn kind(&self) -> &'static str {
        self.kind
    }

    fn location(&self) -> String {
        self.inner.location()
    }

    fn id(&self) -> Option<Uuid> {
        Some(self.id)
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { layout: Layout::Packs, ..self.inner.capabilities() }
    }

    fn journal(&self) -> Option<&dyn JournalStore> {
        self.inner.journal()
    }

    fn second_copies(&self) -> Option<&dyn SecondCopies> {
        self.has_free_writes().then_some(self as &dyn SecondCopies)
    }

    async fn put(&self, block: &Block) -> Result<()> {
        self.put_many(std::slice::from_ref(block)).await
    }

    async fn put_many(&self, blocks: &[Block]) -> Result<()> {
        blocks.iter().try_for_each(check::block)?;
        if self.capabilities().read_only {
            return self.inner.put_many(blocks).await;
        }
        self.usable().await?;

        // Small and large blocks are uploaded concurrently, but a DAG node must be stored after its
        // children or in the same pack.
        let mut small = Vec::new();
        let mut large = Vec::new();
        for block in blocks {
            let is_small = self.is_small(block);
            let is_node = block.cid.codec() != cid::RAW;
            if is_node && is_small {
                self.put_unpacked(&std::mem::take(&mut large)).await?;
            } else if is_node {
                self.put_small(&std::mem::take(&mut small)).await?;
            }
            if is_small { &mut small } else { &mut large }.push(block.clone());
        }

        let (small, large) = tokio::join!(self.put_small(&small), self.put_unpacked(&large));
        small.and(large)
    }

    fn leaves_from(&self) -> Option<u64> {
        let packed = self.limits.block.unwrap_or(0) as u64;
        if self.leaf_packs.is_some() {
            return Some(packed.min(BLOCK_MAX as u64) + 1);
        }
        self.inner.leaves_from().filter(|from| *from > packed)
    }

    async fn put_leaves(&self, leaves: &Leaves) -> Result<()> {
        if let Some(packs) = self.leaf_packs.as_ref().filter(|_| !self.capabilities().read_only) {
            return packs.put(self, leaves).await;
        }

        match self.leaves_from() {
            Some(from) if leaves.rows().iter().all(|(_, len)| *len >= from) => {
                self.inner.put_leaves(leaves).await?;
                self.unpacked.add(leaves.bytes());
                Ok(())
            }
            _ => leaves.put_by_parts(self).await,
        }
    }

    async fn get(&self, cid: &Cid, range: Option<Range<u64>>) -> Result<Bytes> {
        // On a disk, checkpoint blocks are mostly separate files, so recovery need not wait for the
        // index.
        if self.limits.least > 1
            && !self.opened.initialized()
            && let Ok(data) = self.inner.get(cid, range.clone()).await
        {
            return Ok(data);
        }

        // A block that the saved index has need not wait for the listing of all packs.
        if !self.opened.initialized() && self.pack_of(cid).is_some() {
            self.refresh_head().await?;
            if let Some(data) = self.get_small(cid, range.as_ref()).await? {
                return Ok(data);
            }
        }

        self.usable().await?;
        if let Some(data) = self.get_small(cid, range.as_ref()).await? {
            return Ok(data);
        }

        match self.inner.get(cid, range.clone()).await {
            Err(error) if error.kind == ErrorKind::NotFound => {
                // The block may be in another writer's pack.
                self.ready().await?;
                self.refresh(false).await?;
                self.get_small(cid, range.as_ref()).await?.ok_or(error)
            }
            other => other,
        }
    }

    async fn presence(&self, cids: &[Cid]) -> Result<Vec<Presence>> {
        self.usable().await?;
        let of = |at: Option<BlockLocation>| {
            at.map_or(Presence::Absent, |at| Presence::Present(at.len.into()))
        };
        let mut found: Vec<Presence> = self.locate(cids).await?.into_iter().map(of).collect();
        let absent = |found: &[Presence]| -> Vec<usize> {
            let absent = found.iter().enumerate().filter(|(_, one)| **one == Presence::Absent);
            absent.map(|(n, _)| n).collect()
        };
        let others = absent(&found);
        if others.is_empty() {
            return Ok(found);
        }

        let requests: Vec<Cid> = others.iter().map(|n| cids[*n]).collect();
        for (n, response) in others.iter().zip(self.inner.presence(&requests).await?) {
            found[*n] = response;
        }

        let others = absent(&found);
        if others.is_empty() {
            return Ok(found);
        }

        // The missing blocks may be in another writer's packs.
        self.ready().await?;
        self.refresh(false).await?;
        let requests: Vec<Cid> = others.iter().map(|n| cids[*n]).collect();
        for (n, at) in others.iter().zip(self.locate(&requests).await?) {
            found[*n] = of(at);
        }
        Ok(found)
    }

    async fn delete(&self, cid: &Cid) -> Result<()> {
        let cids = std::slice::from_ref(cid);
        let deleted = self.delete_many(cids).await;
        // Keys that cannot delete can still give up a packed copy, as a repair needs.
        if deleted.as_ref().is_err_and(|error| error.kind == ErrorKind::Denied) {
            self.ready().await?;
            self.refresh(false).await?;
            self.mark_dead(cids).await?;
        }
        deleted
    }

    async fn delete_many(&self, cids: &[Cid]) -> Result<()> {
        self.inner.delete_many(cids).await?;
        self.ready().await?;
        if cids.iter().any(|cid| self.pack_of(cid).is_none_or(|pack| is_second(&pack))) {
            self.unpacked.note_deletion();
        }
        self.refresh(false).await?;
        self.mark_dead(cids).await
    }

    async fn list(&self, from: Option<&str>, limit: usize) -> Result<ListPage> {
        self.ready().await?;
        let limit = limit.clamp(1, 10_000);
        let not_one = |text: &str| check::invalid_cursor(text);
        let mut chars = from.unwrap_or_default().chars();
        let part = chars.next();
        let rest = chars.as_str();
        if from.is_none() || part == Some(IN_PACKS) {
            if from.is_none() {
                self.refresh(true).await?;
            }

            let last: Option<Cid> = match part {
                None => None,
                Some(_) => Some(rest.parse().map_err(|_| not_one(rest))?),
            };
            let blocks = self.index.page(last.as_ref(), limit).map_err(|error| local(&error))?;
            if blocks.len() == limit {
                let next = blocks.last().map(|(id, _)| format!("{IN_PACKS}{id}"));
                return Ok(ListPage { blocks, next });
            }
            if !blocks.is_empty() {
                return Ok(ListPage { blocks, next: Some(IN_BLOCKS.into()) });
            }
        } else if part != Some(IN_BLOCKS) {
            return Err(not_one(from.unwrap_or_default()));
        }

        let inner = Some(rest).filter(|rest| part == Some(IN_BLOCKS) && !rest.is_empty());
        let mut page = self.inner.list(inner, limit).await?;
        page.next = page.next.map(|next| format!("{IN_BLOCKS}{next}"));
        Ok(page)
    }

    async fn put_name(&self, name: &str, cid: &Cid) -> Result<()> {
        self.inner.put_name(name, cid).await
    }

    async fn names(&self, prefix: &str) -> Result<Vec<(String, Cid)>> {
        self.inner.names(prefix).await
    }

    async fn delete_name(&self, name: &str) -> Result<()> {
        self.inner.delete_name(name).await
    }

    async fn usage(&self) -> Result<Usage> {
        self.usable().await?;
        let usage = self.inner.usage().await?;
        self.unpacked.note_usage(&usage, self.index.bytes());
        self.unpacked.save();
        Ok(usage)
    }

    fn stored_bytes(&self, estimate: u64) -> u64 {
        self.unpacked.total(self.index.bytes(), estimate)
    }

    async fn probe(&self) -> Result<()> {
        self.inner.probe().await
    }

    async fn compact(&self) -> Result<bool> {
        if self.capabilities().read_only {
            return Ok(false);
        }

        let _alone = self.compacting.lock().await;
        let has_more = match &self.encoding.encryption {
            Some(encryption) => self.compact_encrypted(encryption.as_ref()).await?,
            None => self.compact_some().await?,
        };
        if !has_more
            && let Err(error) = self.unpacked.recount(self.inner.as_ref(), self.index.bytes()).await
        {
            tracing::warn!(%error, "cannot count the unpacked blocks; the next GC tries again");
        }
        Ok(has_more)
    }

    fn needs_maintenance(&self) -> bool {
        let known = self.known.try_lock().ok().and_then(|known| known.clone());
        let is_due = |known: Arc<CachedHead>| {
            known.is_damaged
                || known.head.has_expired_packs()
                || self.is_stored_index_due(&known.head)
        };
        let is_resumed = self.resumed.as_ref().is_some_and(OnceCell::initialized);
        (self.opened.initialized() || is_resumed)
            && !self.capabilities().read_only
            && known.is_some_and(is_due)
    }

    async fn maintain(&self) -> Result<()> {
        let _alone = self.compacting.lock().await;
        self.ready().await?;
        if self.known.lock().await.as_ref().is_some_and(|known| known.is_damaged) {
            self.replace_damaged_head().await?;
        }
        self.delete_retired().await?;
        self.store_index().await.map(drop)
    }

    async fn get_neighbours(
        &self,
        cid: &Cid,
        is_wanted: &(dyn for<'c> Fn(&'c Cid) -> bool + Sync),
    ) -> Result<Vec<Block>> {
        self.read_neighbours(cid, is_wanted).await
    }

    fn trust_listing(&self) {
        self.trusts_listing.store(true, Ordering::Relaxed);
    }

    async fn presence_for_upload(&self, cids: &[Cid]) -> Result<Vec<Presence>> {
        match &self.leaf_packs {
            Some(packs) => packs.presence(self, cids).await,
            None => self.presence(cids).await,
        }
    }

    async fn get_with_neighbours(&self, cid: &Cid) -> Result<Bytes> {
        // A node lies beside the leaves of its own file, which the reader fetches one by one.
        if self.merges_reads() && cid.codec() == cid::RAW {
            if self.pack_of(cid).is_none() {
                self.usable().await?;
            }

            let found = self.index.find(cid).map_err(|error| local(&error))?;
            if let Some(at) = found.filter(|at| at.len as usize <= BLOCK_MAX)
                && let Some(len) = self.index.length(&at.pack)
            {
                // The decoder cuts a range at the end of the content.
                let len = if is_encoded(&at.pack) { u64::MAX } else { len };
                self.pieces.include_neighbours(&at.pack, len, at.offset);
            }
        }

        self.get(cid, None).await
    }

    fn confirms_checksums(&self) -> bool {
        self.inner.confirms_checksums()
    }

    fn pack_of(&self, cid: &Cid) -> Option<String> {
        // An unreadable index makes the check fail that this is a hint for.
        Some(self.index.find(cid).ok()??.pack)
    }

    fn index_only(&self, pack: Option<String>) {
        self.only.get_or_init(|| pack);
    }

    async fn repair_head(&self) -> Result<()> {
        self.replace_damaged_head().await
    }

    fn notices(&self) -> Vec<Notice> {
        self.inner.notices()
    }

    fn locked_until(&self) -> Option<SystemTime> {
        self.inner.locked_until()
    }

    async fn run_trial(&self, trial: Trial) -> Result<bool> {
        let trial = match (trial, &self.leaf_packs) {
            (Trial::FullPack(0), Some(packs)) => Trial::FullPack(packs.largest_object()),
            _ => trial,
        };
        self.inner.run_trial(trial).await
    }

    fn as_any(&self) -> Option<&dyn Any> {
        Some(self)
    }
}
