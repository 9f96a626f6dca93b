//! Tracks and updates the pins that several blocks share through an inventory.
//!
//! An inventory is pinned through its holder, whose CID is its key in the local index.
//!
//! Kubo's pin set is the source of truth: it lists the inventories, and they list the blocks. An
//! index in the volume directory caches this mapping. Before a block counts as pinned, its
//! inventory's pin is checked and the inventory is read, because a lost inventory protects nothing.
//! A pin request that got no response may still have succeeded, so all pins are listed again before
//! the next query.
//!
//! Deleting a block replaces its inventory with one that omits it (`pin/update`). Kubo rejects the
//! update if the old inventory is no longer pinned, which means that another writer changed it
//! first; the pins are then listed again. The update also fails if Kubo garbage-collects the new
//! inventory before it is pinned, and is then retried.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::time::Instant;

use cairnfs_base::types::{Block, Cid};
use futures_util::stream::{StreamExt, TryStreamExt, iter};
use uuid::Uuid;

use super::backend::KuboBackend;
use super::inventory::{self, Row};
use super::store::CONCURRENCY;
use crate::error::{BackendError, ErrorKind, Result};
use crate::ipfs::listing::{NameStore, Pinned};

/// Maximum number of attempts at an update that conflicts with other writers.
const ATTEMPTS_MAX: usize = 8;

/// An encoded inventory that is not stored yet.
pub(crate) struct NewInventory {
    /// The holder whose pin will protect the inventory and its blocks.
    pub holder: Cid,
    pub block: Block,
    pub rows: Vec<Row>,
}

/// A pending replacement of an inventory by a smaller one.
struct ShrunkInventory {
    old_holder: Cid,
    /// The replacement, or `None` if no blocks remain.
    new: Option<NewInventory>,
}

/// Parses an index key, which is the CID of the inventory's holder.
fn parse_holder(key: &str) -> Result<Cid> {
    key.parse()
        .map_err(|_| BackendError::new(ErrorKind::Other, format!("`{key}` is not a valid CID")))
}

impl KuboBackend {
    /// Reloads the pinned inventories from Kubo, unless another task started a reload after this
    /// call began.
    pub(crate) async fn refresh_inventories(&self) -> Result<()> {
        let requested_at = Instant::now();
        let mut listed_at = self.inventories.listed_at.lock().await;
        if listed_at.is_some_and(|listed_at| listed_at >= requested_at) {
            return Ok(());
        }
        self.reload_index(&mut listed_at).await
    }

    /// Brings the index in line with Kubo's pin set. The caller has locked the index's `listed_at`,
    /// and passes its value.
    async fn reload_index(&self, listed_at: &mut Option<Instant>) -> Result<()> {
        let inventories = &self.inventories;
        let now = Instant::now();
        let invalidations = inventories.invalidations.load(Ordering::Acquire);

        // Snapshot the index first: inventories pinned from here on are indexed, but may be missing
        // from the listing.
        let mut unpinned: HashSet<String> = inventories.index.pack_names().into_iter().collect();
        let mut pins = self.pins().await?;
        let mut unindexed = Vec::new();
        while let Some((holder, id)) = pins.next_inventory(&self.holders).await? {
            let key = holder.to_string();
            if !unpinned.remove(&key) && !inventories.index.is_known(&key) {
                unindexed.push((holder, id));
            }
        }

        let add_to_index = |(holder, id): (Cid, Cid)| async move {
            match self.read_inventory(&id).await? {
                Some(rows) => inventories.add(&holder, &rows),
                None => Ok::<(), BackendError>(()),
            }
        };
        let additions: Vec<_> = unindexed.into_iter().map(add_to_index).collect();
        iter(additions).buffer_unordered(CONCURRENCY).try_collect::<()>().await?;
        inventories.index.forget(unpinned.iter().map(String::as_str));
        if let Err(error) = inventories.index.keep() {
            tracing::warn!(%error, "cannot save the Kubo inventory index");
        }

        *listed_at = Some(now);
        inventories.invalidations_at_listing.store(invalidations, Ordering::Release);
        Ok(())
    }

    /// Returns the blocks that an inventory lists, or `None` if it is lost or corrupt.
    async fn read_inventory(&self, id: &Cid) -> Result<Option<Vec<Row>>> {
        let decoded = match self.rpc.bytes(id).await {
            Ok(bytes) => inventory::decode(id, &bytes),
            Err(error) => Err(error),
        };
        match decoded {
            Ok(rows) => Ok(Some(rows)),
            Err(error) if matches!(error.kind, ErrorKind::NotFound | ErrorKind::Corrupt) => {
                tracing::warn!(
                    %error, inventory = %id,
                    "Kubo lost an inventory; its blocks will be uploaded again. Once no replica \
                     is missing there, remove the pin that `ipfs pin ls` shows for it"
                );
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns whether the inventory `key` is still pinned and readable.
    async fn is_intact(&self, key: &str) -> Result<bool> {
        let holder = parse_holder(key)?;
        let Some(id) = self.holders.inventory_of(&holder) else { return Ok(false) };
        Ok(self.is_pinned(&holder).await? && self.read_inventory(&id).await?.is_some())
    }

    /// Like [`Self::pinned_among`], but lists the pins again before it omits a block, so that the
    /// inventories of other writers count too.
    pub(crate) async fn currently_pinned_among(&self, blocks: &[Row]) -> Result<HashSet<Cid>> {
        let mut pinned = self.pinned_among(blocks).await?;
        if blocks.iter().any(|(id, _)| !pinned.contains(id)) {
            self.refresh_inventories().await?;
            pinned.extend(self.pinned_by_inventory(blocks).await?);
        }
        Ok(pinned)
    }

    /// Returns which of `blocks`, whose data Kubo has, are protected by one of this folder's pins.
    /// It can miss an inventory that another writer has pinned since the last listing.
    pub(crate) async fn pinned_among(&self, blocks: &[Row]) -> Result<HashSet<Cid>> {
        if blocks.is_empty() {
            return Ok(HashSet::new());
        }

        if self.inventories.is_stale() {
            self.refresh_inventories().await?;
        }

        let mut pinned = self.pinned_by_inventory(blocks).await?;
        let unlisted = blocks.iter().filter(|(id, _)| !pinned.contains(id));
        let requests: Vec<_> = unlisted
            .map(|(id, len)| async move {
                let is_pinned = self.is_pinned(&self.holders.of(id, *len)?).await?;
                Ok::<_, BackendError>(is_pinned.then_some(*id))
            })
            .collect();

        let individually_pinned: Vec<Option<Cid>> =
            iter(requests).buffered(CONCURRENCY).try_collect().await?;
        pinned.extend(individually_pinned.into_iter().flatten());
        Ok(pinned)
    }

    /// Returns which of `blocks` an intact inventory lists. Drops lost inventories from the index.
    async fn pinned_by_inventory(&self, blocks: &[Row]) -> Result<HashSet<Cid>> {
        // Terminates because every iteration but the last drops an inventory from the index.
        loop {
            let mut pinned = HashSet::new();
            let mut keys = BTreeSet::new();
            for (id, len) in blocks {
                for entry in self.inventories.entries_of(id)? {
                    if u64::from(entry.len) == *len {
                        pinned.insert(*id);
                        keys.insert(entry.pack);
                    }
                }
            }

            let checks: Vec<_> = keys.iter().map(|key| self.is_intact(key)).collect();
            let are_intact: Vec<bool> = iter(checks).buffered(CONCURRENCY).try_collect().await?;
            let mut lost_keys = Vec::new();
            for (key, is_intact) in keys.iter().zip(are_intact) {
                if !is_intact {
                    lost_keys.push(key.as_str());
                }
            }

            if lost_keys.is_empty() {
                return Ok(pinned);
            }
            self.inventories.index.forget(lost_keys);
        }
    }

    /// Removes `cids` from every inventory that lists them. Returns the lengths of the blocks that
    /// were listed.
    pub(crate) async fn remove_from_inventories(
        &self,
        cids: &HashSet<Cid>,
    ) -> Result<HashMap<Cid, u64>> {
        let inventories = &self.inventories;
        let mut lengths = HashMap::new();
        let mut listed_at = inventories.listed_at.lock().await;
        // Each pass shrinks the inventories that the index knows, and the next one checks that none
        // is left. A conflict with another writer makes the index stale, so that it is reloaded.
        for _ in 0..ATTEMPTS_MAX {
            if inventories.is_stale() {
                self.reload_index(&mut listed_at).await?;
            }

            let mut keys = BTreeSet::new();
            for id in cids {
                for entry in inventories.entries_of(id)? {
                    lengths.insert(*id, u64::from(entry.len));
                    keys.insert(entry.pack);
                }
            }

            if keys.is_empty() {
                return Ok(lengths);
            }

            let keys: Vec<String> = keys.into_iter().collect();
            for batch in keys.chunks(CONCURRENCY) {
                self.shrink(batch, cids).await?;
            }
        }

        let message = format!("{} keeps being modified by other writers", self.rpc.location());
        Err(BackendError::new(ErrorKind::Other, message))
    }

    /// Replaces the inventories `keys` with ones that omit `cids`.
    async fn shrink(&self, keys: &[String], cids: &HashSet<Cid>) -> Result<()> {
        let pin_change = self.inventories.begin_change();
        let reads: Vec<_> = keys.iter().map(|key| self.shrunk_inventory(key, cids)).collect();
        let changes: Vec<Option<ShrunkInventory>> =
            iter(reads).buffered(CONCURRENCY).try_collect().await?;
        let changes: Vec<ShrunkInventory> = changes.into_iter().flatten().collect();
        self.store_inventories(&changes).await?;

        let replacements: Vec<_> = changes.iter().map(|change| self.replace_pin(change)).collect();
        let were_replaced: Vec<bool> =
            iter(replacements).buffered(CONCURRENCY).try_collect().await?;
        self.inventories.index.forget(keys.iter().map(String::as_str));
        for (shrunk, &was_replaced) in changes.iter().zip(&were_replaced) {
            if was_replaced && let Some(new) = &shrunk.new {
                self.inventories.add(&new.holder, &new.rows)?;
            }
        }

        // If another writer changed an inventory first, leave the index stale so that it is
        // reloaded.
        if were_replaced.into_iter().all(|replaced| replaced) {
            pin_change.confirm();
        }
        Ok(())
    }

    /// Builds the replacement for inventory `key` without `cids`. Returns `None` if the inventory
    /// is lost.
    async fn shrunk_inventory(
        &self,
        key: &str,
        cids: &HashSet<Cid>,
    ) -> Result<Option<ShrunkInventory>> {
        let old_holder = parse_holder(key)?;
        let Some(id) = self.holders.inventory_of(&old_holder) else { return Ok(None) };
        let Some(mut rows) = self.read_inventory(&id).await? else { return Ok(None) };
        rows.retain(|(id, _)| !cids.contains(id));
        let new = if rows.is_empty() { None } else { Some(self.new_inventory(rows)?) };
        Ok(Some(ShrunkInventory { old_holder, new }))
    }

    /// Encodes an inventory of `rows` under a random ID.
    pub(crate) fn new_inventory(&self, rows: Vec<Row>) -> Result<NewInventory> {
        let block = inventory::encode(Uuid::new_v4(), &rows)?;
        let Some(holder) = self.holders.of_inventory(&block.cid, rows.len() as u64) else {
            return Err(BackendError::new(ErrorKind::Other, "an inventory has no holder"));
        };
        Ok(NewInventory { holder, block, rows })
    }

    /// Uploads the replacement inventories, without pinning them yet.
    async fn store_inventories(&self, changes: &[ShrunkInventory]) -> Result<()> {
        let blocks: Vec<&Block> =
            changes.iter().filter_map(|change| change.new.as_ref()).map(|new| &new.block).collect();
        self.import_unpinned(&blocks).await
    }

    /// Swaps in the new pin, or unpins an emptied inventory. Returns `false` if the old one was no
    /// longer pinned.
    async fn replace_pin(&self, change: &ShrunkInventory) -> Result<bool> {
        match &change.new {
            Some(new) => self.move_pin(&change.old_holder, &new.holder).await,
            None => self.unpin(&change.old_holder).await,
        }
    }
}
