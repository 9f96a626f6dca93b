//! Implements [`Backend`] and [`PackLayout`] for [`PackBackend`]: routes each call to the packs, to
//! the inner backend, or to both.
//!
//! A lookup tries the indexed packs first, then the inner backend, and finally the packs that other
//! writers have added since the last refresh. Names and the journal always go to the inner backend.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_base::types::{Block, Cid, cid};
use tokio::sync::OnceCell;
use uuid::Uuid;

use super::{CachedHead, PackBackend, Refresh, index_error};
use crate::backend::{Backend, Capabilities, Layout, ListPage, ObjectService, Presence, Usage};
use crate::check;
use crate::error::{ErrorKind, Result};
use crate::journal::JournalStore;
use crate::layout::pack::index::BlockLocation;
use crate::layout::pack::label::BLOCK_MAX;
use crate::layout::pack::leaf_packs::LeafPacks;
use crate::layout::pack::name::is_encoded;
use crate::layout::pack_layout::{PackHealth, PackLayout};
use crate::layout::second_copies::SecondCopies;
use crate::leaves::Leaves;

/// Cursor prefixes. A listing covers packed blocks first, then the inner backend.
const PACKED_CURSOR: char = 'p';
const UNPACKED_CURSOR: char = 'b';
/// Maximum number of blocks in a listing page, regardless of the requested limit.
const PAGE_MAX: usize = 10_000;

fn presence_at(location: Option<BlockLocation>) -> Presence {
    location.map_or(Presence::Absent, |location| Presence::Present(location.len.into()))
}

fn absent_indices(presences: &[Presence]) -> Vec<usize> {
    (0..presences.len()).filter(|index| presences[*index] == Presence::Absent).collect()
}

impl PackBackend {
    /// Lists the packed blocks that follow `last`. Returns `None` if there are none.
    fn list_packed(&self, last: Option<&Cid>, limit: usize) -> Result<Option<ListPage>> {
        let blocks = self.index.page(last, limit).map_err(|error| index_error(&error))?;
        let Some((id, _)) = blocks.last() else { return Ok(None) };
        let next = if blocks.len() == limit {
            format!("{PACKED_CURSOR}{id}")
        } else {
            UNPACKED_CURSOR.into()
        };
        Ok(Some(ListPage { blocks, next: Some(next) }))
    }

    /// Deletes the separate objects of these blocks.
    async fn delete_separate(&self, cids: &[Cid]) -> Result<()> {
        if cids.is_empty() {
            return Ok(());
        }
        self.inner.delete_many(cids).await?;
        if cids.iter().any(|cid| !self.is_packed(cid)) {
            self.unpacked.record_deletion();
        }
        Ok(())
    }

    /// Lists the inner backend from its own cursor `from`.
    async fn list_unpacked(&self, from: Option<&str>, limit: usize) -> Result<ListPage> {
        let mut page = self.list_separate(from, limit).await?;
        page.next = page.next.map(|next| format!("{UNPACKED_CURSOR}{next}"));
        Ok(page)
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

    fn pack_layout(&self) -> Option<&dyn PackLayout> {
        Some(self)
    }

    fn object_service(&self) -> Option<&dyn ObjectService> {
        self.inner.object_service()
    }

    async fn put(&self, block: &Block) -> Result<()> {
        self.put_many(std::slice::from_ref(block)).await
    }

    async fn put_many(&self, blocks: &[Block]) -> Result<()> {
        blocks.iter().try_for_each(check::block)?;
        if self.capabilities().read_only {
            return self.inner.put_many(blocks).await;
        }
        self.ready_for_lookups().await?;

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
            if is_small {
                small.push(block.clone());
            } else {
                large.push(block.clone());
            }
        }

        let (small_result, large_result) =
            tokio::join!(self.put_small(&small), self.put_unpacked(&large));
        small_result.and(large_result)
    }

    fn leaves_from(&self) -> Option<u64> {
        let max_packed_len = self.limits.block.unwrap_or(0) as u64;
        if self.leaf_packs.is_some() {
            return Some(max_packed_len.min(BLOCK_MAX as u64) + 1);
        }
        // The inner backend may stream leaves only if none of them would belong in a pack.
        self.inner.leaves_from().filter(|min_len| *min_len > max_packed_len)
    }

    async fn put_leaves(&self, leaves: &Leaves) -> Result<()> {
        if let Some(packs) = &self.leaf_packs
            && !self.capabilities().read_only
        {
            return packs.put(self, leaves).await;
        }

        match self.leaves_from() {
            Some(min_len) if leaves.rows().iter().all(|(_, len)| *len >= min_len) => {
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
        let skips_packing_small_batches = self.limits.min_blocks > 1;
        if skips_packing_small_batches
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

        self.ready_for_lookups().await?;
        if let Some(data) = self.get_small(cid, range.as_ref()).await? {
            return Ok(data);
        }

        match self.inner.get(cid, range.clone()).await {
            Err(error) if error.kind == ErrorKind::NotFound => {
                // The block may be in another writer's pack.
                self.ready().await?;
                self.refresh(Refresh::RecentPacks).await?;
                self.get_small(cid, range.as_ref()).await?.ok_or(error)
            }
            other => other,
        }
    }

    async fn presence(&self, cids: &[Cid]) -> Result<Vec<Presence>> {
        self.ready_for_lookups().await?;
        let mut presences: Vec<_> = self.locate(cids).await?.into_iter().map(presence_at).collect();
        let absent = absent_indices(&presences);
        if absent.is_empty() {
            return Ok(presences);
        }

        let unpacked: Vec<Cid> = absent.iter().map(|index| cids[*index]).collect();
        for (index, presence) in absent.iter().zip(self.inner.presence(&unpacked).await?) {
            presences[*index] = presence;
        }

        let absent = absent_indices(&presences);
        if absent.is_empty() {
            return Ok(presences);
        }

        // The missing blocks may be in another writer's packs.
        self.ready().await?;
        self.refresh(Refresh::RecentPacks).await?;
        let missing: Vec<Cid> = absent.iter().map(|index| cids[*index]).collect();
        for (index, location) in absent.iter().zip(self.locate(&missing).await?) {
            presences[*index] = presence_at(location);
        }
        Ok(presences)
    }

    async fn delete(&self, cid: &Cid) -> Result<()> {
        // A repair relies on this deletion, so it does not depend on the record of twins.
        let cids = std::slice::from_ref(cid);
        let deleted = self.delete_separate(cids).await;
        // Credentials without the right to delete can still mark a packed copy as dead, which a
        // repair needs.
        if deleted.as_ref().err().is_none_or(|error| error.kind == ErrorKind::Denied) {
            self.ready().await?;
            self.refresh(Refresh::RecentPacks).await?;
            self.mark_dead(cids).await?;
        }
        deleted
    }

    async fn delete_many(&self, cids: &[Cid]) -> Result<()> {
        self.ready().await?;
        self.refresh(Refresh::RecentPacks).await?;
        self.delete_separate(&self.separate_among(cids).await?).await?;
        self.mark_dead(cids).await
    }

    async fn list(&self, from: Option<&str>, limit: usize) -> Result<ListPage> {
        self.ready().await?;
        let limit = limit.clamp(1, PAGE_MAX);
        if from.is_none() {
            self.refresh(Refresh::AllPacks).await?;
        }

        let last_packed: Option<Cid> = match from {
            None => None,
            Some(cursor) => {
                if let Some(inner) = cursor.strip_prefix(UNPACKED_CURSOR) {
                    return self.list_unpacked((!inner.is_empty()).then_some(inner), limit).await;
                }
                let last = cursor
                    .strip_prefix(PACKED_CURSOR)
                    .ok_or_else(|| check::invalid_cursor(cursor))?;
                Some(last.parse().map_err(|_| check::invalid_cursor(last))?)
            }
        };
        if let Some(page) = self.list_packed(last_packed.as_ref(), limit)? {
            return Ok(page);
        }

        let first_page = None;
        self.list_unpacked(first_page, limit).await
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
        self.ready_for_lookups().await?;
        let usage = self.inner.usage().await?;
        self.unpacked.record_usage(&usage, self.index.bytes());
        self.unpacked.save();
        Ok(usage)
    }

    async fn probe(&self) -> Result<()> {
        self.inner.probe().await
    }

    async fn compact(&self) -> Result<bool> {
        if self.capabilities().read_only {
            return Ok(false);
        }

        let _compacting = self.compacting.lock().await;
        let has_more = match &self.encoding.encryption {
            Some(encryption) => self.compact_encrypted(encryption.as_ref()).await?,
            None => self.compact_step().await?,
        };
        if !has_more
            && let Err(error) = self.unpacked.recount(self.inner.as_ref(), self.index.bytes()).await
        {
            tracing::warn!(%error, "cannot count the unpacked blocks; the next GC tries again");
        }
        Ok(has_more)
    }

    async fn presence_for_upload(&self, cids: &[Cid]) -> Result<Vec<Presence>> {
        match &self.leaf_packs {
            Some(packs) => packs.presence(self, cids).await,
            None => self.presence(cids).await,
        }
    }
}

#[async_trait]
impl PackLayout for PackBackend {
    fn pack_of(&self, cid: &Cid) -> Option<String> {
        // This is only a hint for a check, which itself fails if the index is unreadable.
        Some(self.index.find(cid).ok()??.pack)
    }

    fn pack_len(&self, pack: &str) -> Option<u64> {
        self.index.length(pack)
    }

    async fn verify_pack(&self, pack: &str) -> Result<PackHealth> {
        self.verify_whole(pack).await
    }

    fn index_only(&self, pack: Option<String>) {
        self.only.get_or_init(|| pack);
    }

    fn trust_listing(&self) {
        self.trusts_listing.store(true, Ordering::Relaxed);
    }

    async fn get_with_neighbours(&self, cid: &Cid) -> Result<Bytes> {
        // A node lies beside the leaves of its own file, which the reader fetches one by one.
        if self.merges_reads() && cid.codec() == cid::RAW {
            if self.pack_of(cid).is_none() {
                self.ready_for_lookups().await?;
            }

            let indexed = self.index.find(cid).map_err(|error| index_error(&error))?;
            if let Some(location) = indexed.filter(|location| location.len as usize <= BLOCK_MAX)
                && let Some(len) = self.index.length(&location.pack)
            {
                // An encoded pack's stored length does not bound its decoded offsets. The decoder
                // clamps the range itself.
                let len = if is_encoded(&location.pack) { u64::MAX } else { len };
                self.readahead.include_neighbours(&location.pack, len, location.offset);
            }
        }

        let whole_block = None;
        self.get(cid, whole_block).await
    }

    async fn get_neighbours(
        &self,
        cid: &Cid,
        is_wanted: &(dyn for<'c> Fn(&'c Cid) -> bool + Sync),
    ) -> Result<Vec<Block>> {
        self.read_neighbours(cid, is_wanted).await
    }

    fn stored_bytes(&self, estimate: u64) -> u64 {
        self.unpacked.total(self.index.bytes(), estimate)
    }

    fn largest_object(&self) -> Option<usize> {
        self.leaf_packs.as_ref().map(LeafPacks::largest_object)
    }

    fn needs_maintenance(&self) -> bool {
        let cached = self.cached_head.try_lock().ok().and_then(|cached| cached.clone());
        let is_due = |cached: Arc<CachedHead>| {
            cached.is_damaged
                || cached.head.has_expired_packs()
                || self.is_stored_index_due(&cached.head)
        };
        let is_resumed = self.resumed.as_ref().is_some_and(OnceCell::initialized);
        let is_index_loaded = self.opened.initialized() || is_resumed;
        is_index_loaded && !self.capabilities().read_only && cached.is_some_and(is_due)
    }

    async fn maintain(&self) -> Result<()> {
        let _compacting = self.compacting.lock().await;
        self.ready().await?;
        if self.cached_head.lock().await.as_ref().is_some_and(|cached| cached.is_damaged) {
            self.replace_damaged_head().await?;
        }
        self.delete_retired().await?;
        self.store_index().await.map(drop)
    }

    async fn repair_head(&self) -> Result<()> {
        self.replace_damaged_head().await
    }

    fn second_copies(&self) -> Option<&dyn SecondCopies> {
        self.has_free_writes().then_some(self as &dyn SecondCopies)
    }
}
