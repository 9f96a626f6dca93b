//! The bundle layout, for services that store archives, count them, and serve their contents as
//! files.
//!
//! A *bundle* is one such archive. It holds many blocks and a label that lists them (see
//! `archive`). A deleted block stays in its bundle, and its position is added to the bundle's *dead
//! set*. The backend's contents are the bundles that the account lists, minus their dead blocks. A
//! local index, borrowed from the pack layout, caches the location of each block.
//!
//! No compare-and-swap is needed: bundles are immutable, dead sets only grow, and a block that is
//! uploaded again is placed in a new bundle. If two writers update the same dead set concurrently,
//! a deletion may be lost; the next garbage collection repeats it.

mod archive;
#[cfg(test)]
mod tests;

pub(crate) use self::archive::{Bundle, Dead, LABEL};

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::Range;
use std::path::Path;

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_base::types::{Block, Cid, cid};
use futures_util::stream::{StreamExt, TryStreamExt, iter};
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OnceCell, RwLock};
use uuid::Uuid;

use self::archive::{folder_id, split_into_bundles};
use super::pack::{
    BlockLocation, Index,
    label::{self, Label, Offsets, ParsedLabel, Row, SizedCid},
};
use crate::backend::{Backend, Capabilities, ListPage, Presence, Usage};
use crate::check;
use crate::error::{BackendError, ErrorKind, Result};
use crate::ipfs::admission::PutLocks;
use crate::ipfs::listing::NameStore;
use crate::ipfs::names;
use crate::operation::may_use_reserve;
use crate::settings::PlaceOptions;

/// Maximum number of concurrent requests.
const CONCURRENCY: usize = 8;
/// Maximum attempts for an operation that races with other writers.
const ATTEMPTS_MAX: u32 = 8;
/// Maximum number of blocks in a listing page, regardless of the requested limit.
const PAGE_MAX: usize = 10_000;
/// Maximum bundles per folder, about 500 million blocks.
const BUNDLES_MAX: usize = 1_000_000;

/// A bundle as listed by the account.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Entry {
    /// The CID of the bundle's directory.
    pub root: Cid,
    /// The CID of its label.
    pub label: Cid,
    /// The service's identifier for the bundle.
    pub handle: String,
    pub dead: Dead,
}

/// One page of bundles, newest first.
pub(crate) struct EntryPage {
    pub entries: Vec<Entry>,
    /// Cursor for the next page, or `None` on the last page.
    pub next: Option<String>,
}

/// A service account that stores bundles. Through [`NameStore`], it also stores the backend's
/// *names*, which are mutable pointers to CIDs.
#[async_trait]
pub(crate) trait Account: NameStore {
    /// Returns the value for [`Backend::kind`].
    fn kind(&self) -> &'static str;
    /// Returns the address for display, without secrets.
    fn display_url(&self) -> &str;
    /// Returns the namespace that separates volumes sharing the account.
    fn folder(&self) -> &str;
    fn options(&self) -> &PlaceOptions;
    fn capabilities(&self) -> Capabilities;
    /// Returns the page of bundles at the cursor `from`, or the first page.
    async fn page(&self, from: Option<&str>) -> Result<EntryPage>;
    /// Fetches the current state of a bundle, or `None` if it no longer exists.
    async fn fetch_entry(&self, entry: &Entry) -> Result<Option<Entry>>;
    /// Uploads a bundle and waits until it is served. Returns the existing entry if it was already
    /// stored.
    async fn store(&self, bundle: &Bundle) -> Result<Entry>;
    /// Records the bundle's dead set.
    async fn mark(&self, entry: &Entry, dead: &Dead) -> Result<()>;
    /// Removes a bundle. Succeeds if it does not exist.
    async fn remove(&self, entry: &Entry) -> Result<()>;
    /// Downloads one file of a bundle. Returns `None` if it is not served.
    async fn read(&self, root: &Cid, name: &str) -> Result<Option<Bytes>>;
    async fn probe(&self) -> Result<()>;
}

/// The part of the account's listing that [`BundleBackend::refresh`] reads.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Refresh {
    NewBundles,
    AllBundles,
}

/// A backend that stores blocks as bundles on an [`Account`].
pub(crate) struct BundleBackend<A> {
    account: A,
    backend_id: Uuid,
    index: Index,
    /// Known bundles, keyed as in the index by their root CID string.
    entries: Mutex<HashMap<String, Entry>>,
    /// Set once all bundles have been listed.
    index_loaded: OnceCell<()>,
    /// Held while the account's listing is read.
    refresh_lock: AsyncMutex<()>,
    /// Serializes concurrent uploads of the same block.
    put_locks: PutLocks,
    /// Shared by uploads and exclusive for deletion and compaction, so that a block an upload finds
    /// present is not removed concurrently.
    deletion_lock: RwLock<()>,
}

fn index_error(error: &std::io::Error) -> BackendError {
    BackendError::new(ErrorKind::Other, format!("bundle index: {error}"))
}

fn corrupt(message: String) -> BackendError {
    BackendError::new(ErrorKind::Corrupt, message)
}

impl<A: Account> BundleBackend<A> {
    /// Creates a backend over an open account, keeping its index in `dir`.
    ///
    /// # Errors
    /// `Other` if the index cannot be created.
    pub fn new(account: A, dir: Option<&Path>) -> Result<Self> {
        let backend_id = folder_id(account.folder());
        let index = Index::open(dir, backend_id).map_err(|error| index_error(&error))?;
        Ok(Self {
            account,
            backend_id,
            index,
            entries: Mutex::default(),
            index_loaded: OnceCell::new(),
            refresh_lock: AsyncMutex::default(),
            put_locks: PutLocks::default(),
            deletion_lock: RwLock::default(),
        })
    }

    fn contention_error(&self) -> BackendError {
        let message =
            format!("{} keeps being modified by other writers", self.account.display_url());
        BackendError::new(ErrorKind::Other, message)
    }

    fn not_found(&self, id: &Cid) -> BackendError {
        let message = format!("{} has no block {id}", self.account.display_url());
        BackendError::new(ErrorKind::NotFound, message)
    }

    fn hash_mismatch(&self, id: &Cid) -> BackendError {
        corrupt(format!("block {id} from {} does not match its hash", self.account.display_url()))
    }

    fn refuse_writes(&self) -> Result<()> {
        self.account.options().refuse_writes(self.account.display_url())
    }

    /// Loads the index on first use.
    async fn ensure_index_loaded(&self) -> Result<()> {
        self.index_loaded.get_or_try_init(|| self.refresh(Refresh::AllBundles)).await.map(drop)
    }

    fn is_known(&self, entry: &Entry) -> bool {
        let key = entry.root.to_string();
        self.index.is_known(&key) && self.entries.lock().contains_key(&key)
    }

    /// Updates the index from the account's listing of its bundles.
    async fn refresh(&self, scope: Refresh) -> Result<()> {
        let is_full_scan = scope == Refresh::AllBundles;
        let _refreshing = self.refresh_lock.lock().await;
        let mut cursor = None::<String>;
        let mut listed_keys = BTreeSet::new();
        loop {
            let page = self.account.page(cursor.as_deref()).await?;
            let is_empty_page = page.entries.is_empty();
            let (known_entries, new_entries): (Vec<_>, Vec<_>) =
                page.entries.into_iter().partition(|entry| self.is_known(entry));
            listed_keys.extend(
                known_entries.iter().chain(&new_entries).map(|entry| entry.root.to_string()),
            );
            if listed_keys.len() > BUNDLES_MAX {
                let message =
                    format!("{} has more than {BUNDLES_MAX} bundles", self.account.display_url());
                return Err(BackendError::new(ErrorKind::Invalid, message));
            }

            // The listing is newest first, so a page without new bundles ends a partial refresh.
            let has_caught_up = !is_full_scan && !is_empty_page && new_entries.is_empty();
            known_entries.iter().for_each(|entry| self.record_entry(entry));
            let loads: Vec<_> = new_entries.iter().map(|entry| self.load_bundle(entry)).collect();
            iter(loads).buffer_unordered(CONCURRENCY).try_collect::<()>().await?;

            // A service that repeats its cursor must not cause an endless loop.
            match page.next {
                Some(next) if !has_caught_up && cursor.as_ref() != Some(&next) => {
                    cursor = Some(next);
                }
                _ => break,
            }
        }

        if is_full_scan {
            self.forget_removed(&listed_keys).await?;
            if let Err(error) = self.index.keep() {
                tracing::warn!(%error, "cannot save the bundle index");
            }
        }

        Ok(())
    }

    /// Drops the indexed bundles that are not in `listed_keys` and no longer exist.
    async fn forget_removed(&self, listed_keys: &BTreeSet<String>) -> Result<()> {
        for key in self.index.pack_names().into_iter().filter(|key| !listed_keys.contains(key)) {
            // A listing may be stale or skip entries that move between pages, so confirm the
            // removal.
            if self.current_entry(&key).await?.is_none() {
                self.forget(&key);
            }
        }
        Ok(())
    }

    /// Records the current entry and dead set of an indexed bundle.
    fn record_entry(&self, entry: &Entry) {
        let key = entry.root.to_string();
        self.index.add_dead(&key, entry.dead.positions.iter().copied());
        self.entries.lock().insert(key, entry.clone());
    }

    fn forget(&self, key: &str) {
        self.index.forget([key]);
        self.entries.lock().remove(key);
    }

    /// Adds a bundle and its `blocks` to the index.
    fn index_bundle(&self, entry: &Entry, blocks: &[SizedCid]) -> Result<()> {
        let bytes = blocks.iter().map(|block| u64::from(block.len)).sum();
        let rows =
            blocks.iter().map(|&SizedCid { cid, len }| Row { cid, offset: 0, len }).collect();
        let label = Label { backend: self.backend_id, created: 0, rows, end: 0 };
        let key = entry.root.to_string();
        self.index.add(&key, bytes, &label).map_err(|error| index_error(&error))?;
        self.record_entry(entry);
        Ok(())
    }

    /// Downloads a bundle's label and returns its blocks in order, or `None` if it is not served.
    async fn read_label(&self, entry: &Entry) -> Result<Option<Vec<SizedCid>>> {
        let Some(bytes) = self.account.read(&entry.root, LABEL).await? else { return Ok(None) };
        let root = entry.root;
        if cid::verify(&entry.label, &bytes) != cid::Verdict::Match {
            return Err(corrupt(format!("the label of {root} does not match its hash")));
        }

        let ParsedLabel { backend, rows, .. } = label::parse(&bytes, Offsets::Implied)
            .map_err(|reason| corrupt(format!("cannot parse the label of {root}: {reason}")))?;
        if backend != self.backend_id || rows.len() > archive::BLOCKS_MAX {
            return Err(corrupt(format!("the label of {root} belongs to another folder")));
        }
        Ok(Some(rows.into_iter().map(|Row { cid, len, .. }| SizedCid { cid, len }).collect()))
    }

    /// Indexes a listed bundle from its label. Skips a bundle whose label is missing or corrupt.
    async fn load_bundle(&self, entry: &Entry) -> Result<()> {
        if self.index.is_known(&entry.root.to_string()) {
            self.record_entry(entry);
            return Ok(());
        }

        match self.read_label(entry).await {
            Ok(Some(blocks)) => self.index_bundle(entry, &blocks),
            Ok(None) => {
                tracing::warn!(root = %entry.root, "bundle is listed but not served; skipping it");
                Ok(())
            }
            Err(error) if error.kind == ErrorKind::Corrupt => {
                tracing::warn!(%error, "skipping a corrupt bundle");
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    fn entry(&self, key: &str) -> Option<Entry> {
        self.entries.lock().get(key).cloned()
    }

    /// Fetches the current state of a bundle. Returns `None` if it is unknown or no longer exists.
    async fn current_entry(&self, key: &str) -> Result<Option<Entry>> {
        match self.entry(key) {
            Some(entry) => self.account.fetch_entry(&entry).await,
            None => Ok(None),
        }
    }

    /// Refreshes the state of these bundles. Returns whether all of them still exist.
    async fn confirm_bundles(&self, keys: BTreeSet<String>) -> Result<bool> {
        let probes = keys.into_iter().map(|key| async move {
            let current = self.current_entry(&key).await?;
            match &current {
                Some(entry) => self.record_entry(entry),
                None => self.forget(&key),
            }
            Ok::<_, BackendError>(current.is_some())
        });
        let exists: Vec<bool> = iter(probes).buffered(CONCURRENCY).try_collect().await?;
        Ok(exists.into_iter().all(|exists_now| exists_now))
    }

    /// Returns the length of each live block, after confirming that its bundle exists.
    async fn live_lengths(&self, cids: &[Cid]) -> Result<Vec<Option<u64>>> {
        for _ in 0..ATTEMPTS_MAX {
            let mut keys = BTreeSet::new();
            for id in cids {
                keys.extend(self.lookup(id)?.map(|location| location.pack));
            }
            if !self.confirm_bundles(keys).await? {
                // A bundle has been removed. Its blocks may also be in other bundles.
                continue;
            }
            return cids
                .iter()
                .map(|id| Ok(self.lookup(id)?.map(|location| location.len.into())))
                .collect();
        }

        Err(self.contention_error())
    }

    /// Returns the live location of a block. Its `pack` is the key of the bundle.
    fn lookup(&self, id: &Cid) -> Result<Option<BlockLocation>> {
        self.index.find(id).map_err(|error| index_error(&error))
    }

    /// Uploads blocks that have no live copy as one bundle.
    async fn upload_bundle(&self, blocks: &[Block]) -> Result<()> {
        let bundled: Vec<_> = blocks
            .iter()
            .map(|block| SizedCid { cid: block.cid, len: block.data.len() as u32 })
            .collect();
        for number in 0..ATTEMPTS_MAX {
            let bundle = Bundle::of(self.backend_id, number, blocks)?;
            let entry = self.account.store(&bundle).await?;
            self.index_bundle(&entry, &bundled)?;
            // Dead blocks mean that this is an older bundle with the same contents, so retry with
            // the next number.
            if entry.dead.is_empty() {
                return Ok(());
            }
        }

        Err(self.contention_error())
    }

    /// Uploads the blocks that have no live copy of the right length.
    async fn put_all(&self, blocks: &[Block]) -> Result<()> {
        let cids: Vec<Cid> = blocks.iter().map(|block| block.cid).collect();
        let stored_lens = self.live_lengths(&cids).await?;
        let mut seen = HashSet::new();
        let mut missing: Vec<Block> = Vec::new();
        for (block, stored_len) in blocks.iter().zip(stored_lens) {
            let is_stored = stored_len == Some(block.data.len() as u64);
            if !is_stored && seen.insert(block.cid) {
                missing.push(block.clone());
            }
        }

        self.refuse_beyond_capacity(missing.iter().map(|block| block.data.len() as u64).sum())?;

        for part in split_into_bundles(missing) {
            self.upload_bundle(&part).await?;
        }
        Ok(())
    }

    /// Fails with `Full` if `added_bytes` would exceed `capacity=`, unless the call runs
    /// within `with_reserve`.
    fn refuse_beyond_capacity(&self, added_bytes: u64) -> Result<()> {
        let capacity = self.account.options().capacity.unwrap_or(u64::MAX);
        if self.index.bytes().saturating_add(added_bytes) > capacity && !may_use_reserve() {
            let message = format!(
                "{} would exceed its capacity= of {capacity} bytes",
                self.account.display_url()
            );
            return Err(BackendError::new(ErrorKind::Full, message));
        }
        Ok(())
    }

    /// Downloads and verifies a block.
    async fn read_block(&self, id: &Cid) -> Result<Bytes> {
        let mut has_refreshed = false;
        for _ in 0..ATTEMPTS_MAX {
            let Some(BlockLocation { pack: key, len, .. }) = self.lookup(id)? else {
                if has_refreshed {
                    return Err(self.not_found(id));
                }
                // The block may be in another writer's bundle.
                self.refresh(Refresh::NewBundles).await?;
                has_refreshed = true;
                continue;
            };

            let Some(entry) = self.entry(&key) else {
                self.forget(&key);
                continue;
            };
            let Some(bytes) = self.account.read(&entry.root, &id.to_string()).await? else {
                if !self.confirm_bundles(BTreeSet::from([key])).await? {
                    continue;
                }
                let message = format!(
                    "{} lists block {id}, but the gateway does not serve it: check that gateway= \
                     belongs to this account",
                    self.account.display_url()
                );
                return Err(BackendError::new(ErrorKind::Unavailable, message));
            };
            if bytes.len() != len as usize || cid::verify(id, &bytes) == cid::Verdict::Mismatch {
                return Err(self.hash_mismatch(id));
            }
            return Ok(bytes);
        }

        Err(self.contention_error())
    }

    /// Marks blocks as dead, and removes bundles that have no live blocks left.
    async fn mark_dead(&self, cids: &[Cid]) -> Result<()> {
        let mut newly_dead: BTreeMap<String, BTreeSet<u32>> = BTreeMap::new();
        for id in cids {
            for location in self.index.find_all(id).map_err(|error| index_error(&error))? {
                newly_dead.entry(location.pack).or_default().insert(location.position.into());
            }
        }

        let updates = newly_dead.into_iter().map(|(key, positions)| async move {
            let Some(mut entry) = self.current_entry(&key).await? else {
                self.forget(&key);
                return Ok(());
            };

            entry.dead.positions.extend(positions);
            if entry.dead.positions.len() >= self.index.rows(&key) {
                self.account.remove(&entry).await?;
                self.forget(&key);
            } else {
                self.account.mark(&entry, &entry.dead).await?;
                self.record_entry(&entry);
            }
            Ok::<(), BackendError>(())
        });
        iter(updates).buffered(CONCURRENCY).try_collect::<()>().await
    }

    /// Rewrites the live blocks of one bundle that is at least half dead. Returns whether more such
    /// bundles remain.
    async fn compact_one(&self) -> Result<bool> {
        let candidates = self.compaction_candidates();
        let Some(entry) = candidates.first() else { return Ok(false) };
        let has_more = candidates.len() > 1;

        let _exclusive = self.deletion_lock.write().await;
        let key = entry.root.to_string();
        let Some(entry) = self.account.fetch_entry(entry).await? else {
            self.forget(&key);
            return Ok(has_more);
        };
        let Some(bundled) = self.read_label(&entry).await? else { return Ok(has_more) };

        let mut reads = Vec::new();
        for (position, block) in (0..).zip(bundled) {
            if !entry.dead.positions.contains(&position) {
                reads.push(self.read_intact(&entry, block.cid));
            }
        }
        let blocks: Vec<Block> = iter(reads).buffered(CONCURRENCY).try_collect().await?;
        for part in split_into_bundles(blocks) {
            self.upload_bundle(&part).await?;
        }

        self.account.remove(&entry).await?;
        self.forget(&key);
        Ok(has_more)
    }

    /// Returns up to two bundles that are at least half dead: enough to compact one, and to know
    /// whether another follows.
    fn compaction_candidates(&self) -> Vec<Entry> {
        let entries = self.entries.lock();
        let half_dead = entries.iter().filter(|(key, entry)| {
            !entry.dead.is_empty() && entry.dead.positions.len() * 2 >= self.index.rows(key)
        });
        half_dead.take(2).map(|(_, entry)| entry.clone()).collect()
    }

    /// Downloads a block from the bundle `entry`. Fails if it is missing or corrupt.
    async fn read_intact(&self, entry: &Entry, cid: Cid) -> Result<Block> {
        let data = self.account.read(&entry.root, &cid.to_string()).await?;
        let block = Block { cid, data: data.ok_or_else(|| self.not_found(&cid))? };
        if block.is_intact() { Ok(block) } else { Err(self.hash_mismatch(&cid)) }
    }
}

#[async_trait]
impl<A: Account + 'static> Backend for BundleBackend<A> {
    fn kind(&self) -> &'static str {
        self.account.kind()
    }

    fn location(&self) -> String {
        self.account.display_url().to_owned()
    }

    fn capabilities(&self) -> Capabilities {
        self.account.capabilities()
    }

    async fn put(&self, block: &Block) -> Result<()> {
        self.put_many(std::slice::from_ref(block)).await
    }

    async fn put_many(&self, blocks: &[Block]) -> Result<()> {
        self.refuse_writes()?;
        blocks.iter().try_for_each(check::block)?;
        if let Some(unsupported) = blocks.iter().find(|block| !Index::supports(&block.cid)) {
            let message = format!("{} has an unsupported hash function or codec", unsupported.cid);
            return Err(BackendError::new(ErrorKind::Invalid, message));
        }

        self.ensure_index_loaded().await?;
        let _block_locks = self.put_locks.lock_blocks(blocks).await;
        let _shared = self.deletion_lock.read().await;
        self.put_all(blocks).await
    }

    async fn get(&self, cid: &Cid, range: Option<Range<u64>>) -> Result<Bytes> {
        self.ensure_index_loaded().await?;
        check::slice(cid, range, self.read_block(cid).await?)
    }

    async fn presence(&self, cids: &[Cid]) -> Result<Vec<Presence>> {
        self.ensure_index_loaded().await?;
        let mut lengths = self.live_lengths(cids).await?;
        if lengths.iter().any(Option::is_none) {
            // The missing blocks may be in another writer's bundles.
            self.refresh(Refresh::NewBundles).await?;
            lengths = self.live_lengths(cids).await?;
        }
        Ok(lengths.into_iter().map(|len| len.map_or(Presence::Absent, Presence::Present)).collect())
    }

    async fn delete(&self, cid: &Cid) -> Result<()> {
        self.delete_many(std::slice::from_ref(cid)).await
    }

    async fn delete_many(&self, cids: &[Cid]) -> Result<()> {
        self.refuse_writes()?;
        self.ensure_index_loaded().await?;
        let _exclusive = self.deletion_lock.write().await;
        self.refresh(Refresh::NewBundles).await?;
        self.mark_dead(cids).await
    }

    async fn list(&self, from: Option<&str>, limit: usize) -> Result<ListPage> {
        self.ensure_index_loaded().await?;
        let limit = limit.clamp(1, PAGE_MAX);
        let last: Option<Cid> = match from {
            None => {
                self.refresh(Refresh::AllBundles).await?;
                None
            }
            Some(text) => Some(text.parse().map_err(|_| check::invalid_cursor(text))?),
        };

        let blocks = self.index.page(last.as_ref(), limit).map_err(|error| index_error(&error))?;
        let mut next = None;
        if blocks.len() == limit
            && let Some((id, _)) = blocks.last()
        {
            // Return a cursor only if more blocks follow, to avoid an empty final page.
            let rest = self.index.page(Some(id), 1).map_err(|error| index_error(&error))?;
            if !rest.is_empty() {
                next = Some(id.to_string());
            }
        }
        Ok(ListPage { blocks, next })
    }

    async fn put_name(&self, name: &str, cid: &Cid) -> Result<()> {
        self.refuse_writes()?;
        names::point(&self.account, name, cid).await
    }

    async fn names(&self, prefix: &str) -> Result<Vec<(String, Cid)>> {
        names::all(&self.account, prefix).await
    }

    async fn delete_name(&self, name: &str) -> Result<()> {
        self.refuse_writes()?;
        names::forget(&self.account, name).await
    }

    /// Reports bytes of block data. Dead blocks count until their bundle is compacted.
    async fn usage(&self) -> Result<Usage> {
        self.ensure_index_loaded().await?;
        let used = self.index.bytes();
        let capacity = self.account.options().capacity;
        let available = capacity.map(|capacity| capacity.saturating_sub(used));
        Ok(Usage { used_bytes: Some(used), capacity_bytes: capacity, available_bytes: available })
    }

    async fn probe(&self) -> Result<()> {
        self.account.probe().await
    }

    async fn compact(&self) -> Result<bool> {
        if self.account.options().read_only {
            return Ok(false);
        }
        self.ensure_index_loaded().await?;
        self.compact_one().await
    }
}
