//! Which pin keeps which blocks, where one keeps many.
//!
//! What Kubo has pinned is the truth: its list of pins says which inventories there are, and
//! they say which blocks. An index of them, a cache in the volume's folder, spares asking.
//! Before a block counts as held, its inventory's pin is asked for, and its bytes are read:
//! one that is lost keeps nothing. A pin whose answer did not come may be there all the same:
//! then all pins are read before the next question.
//!
//! A block that is deleted leaves its inventory: one without it is pinned in the place of the
//! old one (`pin/update`), which Kubo refuses when the old one is not pinned any more; then
//! somebody else was first, and what is there now is read again. Kubo may collect the new
//! inventory in the moment before that; the update fails then, and is tried again.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::time::Instant;

use futures_util::stream::{StreamExt, TryStreamExt, iter};
use uuid::Uuid;

use super::backend::KuboBackend;
use super::inventory::{self, Row};
use super::store::CONCURRENCY;
use crate::backends::error::{BackendError, ErrorKind};
use crate::backends::ipfs::listing::{NameStore, Pinned};
use crate::types::{Block, Cid};

/// How often a change is tried that others come before.
const ATTEMPTS_MAX: usize = 8;

/// What the index calls an inventory is the CID of its holder.
fn holder(key: &str) -> Result<Cid, BackendError> {
    key.parse().map_err(|_| BackendError::new(ErrorKind::Other, format!("`{key}` is no CID")))
}

impl KuboBackend {
    /// Asks Kubo which inventories are pinned, unless somebody asked since this was called.
    pub(crate) async fn refresh(&self) -> Result<(), BackendError> {
        let since = Instant::now();
        let mut asked = self.inventories.asked.lock().await;
        if asked.is_some_and(|asked| asked >= since) {
            return Ok(());
        }
        self.read_pins(&mut asked).await
    }

    async fn read_pins(&self, asked: &mut Option<Instant>) -> Result<(), BackendError> {
        let inventories = &self.inventories;
        let (now, invalidations) =
            (Instant::now(), inventories.invalidations.load(Ordering::Acquire));
        // What is pinned from now on is in the index, and may not be in the answer.
        let known = inventories.index.packs();
        let mut gone: HashSet<String> = known.into_iter().map(|(key, _)| key).collect();
        let (mut pins, mut new) = (self.pins().await?, Vec::new());
        while let Some((holder, id)) = pins.next_inventory(&self.holders).await? {
            let key = holder.to_string();
            if !gone.remove(&key) && !inventories.index.is_known(&key) {
                new.push((holder, id));
            }
        }
        let take = |(holder, id): (Cid, Cid)| async move {
            match self.inventory(&id).await? {
                Some(rows) => inventories.add(&holder, &rows),
                None => Ok::<(), BackendError>(()),
            }
        };
        let takes: Vec<_> = new.into_iter().map(take).collect();
        iter(takes).buffer_unordered(CONCURRENCY).try_collect::<()>().await?;
        inventories.index.forget(gone.iter().map(String::as_str));
        if let Err(error) = inventories.index.keep() {
            tracing::warn!(%error, "an index of what Kubo holds is not kept");
        }
        *asked = Some(now);
        inventories.settled.store(invalidations, Ordering::Release);
        Ok(())
    }

    /// What an inventory lists; `None` when it is lost or damaged.
    async fn inventory(&self, id: &Cid) -> Result<Option<Vec<Row>>, BackendError> {
        let read = match self.rpc.bytes(id).await {
            Ok(bytes) => inventory::decode(id, &bytes),
            Err(error) => Err(error),
        };
        match read {
            Ok(rows) => Ok(Some(rows)),
            Err(error) if matches!(error.kind, ErrorKind::NotFound | ErrorKind::Corrupt) => {
                tracing::warn!(
                    %error, inventory = %id,
                    "Kubo lost a list of blocks that it keeps for us: they are sent again; when \
                     no copy is missing there, end the pin that `ipfs pin ls` shows for it"
                );
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    async fn is_whole(&self, key: &str) -> Result<bool, BackendError> {
        let holder = holder(key)?;
        let Some(id) = self.holders.inventory_of(&holder) else { return Ok(false) };
        Ok(self.is_held(&holder).await? && self.inventory(&id).await?.is_some())
    }

    /// Those of these blocks, which lie at Kubo, that a pin of ours keeps. `surely`: what
    /// others pinned counts, too.
    pub(crate) async fn held(
        &self,
        blocks: &[Row],
        surely: bool,
    ) -> Result<HashSet<Cid>, BackendError> {
        if blocks.is_empty() {
            return Ok(HashSet::new());
        }
        if self.inventories.is_stale() {
            self.refresh().await?;
        }
        let mut held = self.held_by_inventory(blocks).await?;
        let others = blocks.iter().filter(|(id, _)| !held.contains(id));
        let asks: Vec<_> = others
            .map(|(id, len)| async move {
                let is_held = self.is_held(&self.holders.of(id, *len)?).await?;
                Ok::<_, BackendError>(is_held.then_some(*id))
            })
            .collect();
        let lock_cids: Vec<Option<Cid>> = iter(asks).buffered(CONCURRENCY).try_collect().await?;
        held.extend(lock_cids.into_iter().flatten());
        if surely && blocks.iter().any(|(id, _)| !held.contains(id)) {
            self.refresh().await?;
            held.extend(self.held_by_inventory(blocks).await?);
        }
        Ok(held)
    }

    async fn held_by_inventory(&self, blocks: &[Row]) -> Result<HashSet<Cid>, BackendError> {
        // Each turn but the last forgets an inventory.
        loop {
            let (mut held, mut keys) = (HashSet::new(), BTreeSet::new());
            for (id, len) in blocks {
                for (key, _) in self.inventories.of(id, Some(*len))? {
                    held.insert(*id);
                    keys.insert(key);
                }
            }
            let asks: Vec<_> = keys
                .iter()
                .map(|key| async move { Ok::<_, BackendError>((self.is_whole(key).await?, key)) })
                .collect();
            let found: Vec<(bool, &String)> =
                iter(asks).buffered(CONCURRENCY).try_collect().await?;
            let gone: Vec<&str> =
                found.iter().filter(|(whole, _)| !whole).map(|(_, key)| key.as_str()).collect();
            if gone.is_empty() {
                return Ok(held);
            }
            self.inventories.index.forget(gone);
        }
    }

    /// Takes blocks out of all inventories that have them. Comes back with the lengths of
    /// those that were in one.
    pub(crate) async fn remove_from_inventories(
        &self,
        cids: &HashSet<Cid>,
    ) -> Result<HashMap<Cid, u64>, BackendError> {
        let (inventories, mut lengths) = (&self.inventories, HashMap::new());
        let mut asked = inventories.asked.lock().await;
        for _ in 0..ATTEMPTS_MAX {
            if inventories.is_stale() {
                self.read_pins(&mut asked).await?;
            }
            let mut keys = BTreeSet::new();
            for id in cids {
                for (key, len) in inventories.of(id, None)? {
                    lengths.insert(*id, len);
                    keys.insert(key);
                }
            }
            if keys.is_empty() {
                return Ok(lengths);
            }
            let keys: Vec<String> = keys.into_iter().collect();
            for part in keys.chunks(CONCURRENCY) {
                self.shrink(part, cids).await?;
            }
        }
        let message = format!("{} is changed by others again and again", self.rpc.at());
        Err(BackendError::new(ErrorKind::Other, message))
    }

    /// Pins inventories without these blocks in the place of some.
    async fn shrink(&self, keys: &[String], cids: &HashSet<Cid>) -> Result<(), BackendError> {
        let change = self.inventories.change();
        let reads: Vec<_> = keys.iter().map(|key| self.without(key, cids)).collect();
        let changes: Vec<Option<ShrunkInventory>> =
            iter(reads).buffered(CONCURRENCY).try_collect().await?;
        let changes: Vec<ShrunkInventory> = changes.into_iter().flatten().collect();
        self.store_inventories(&changes).await?;
        let ends: Vec<_> = changes.iter().map(|change| self.replace(change)).collect();
        let ends: Vec<bool> = iter(ends).buffered(CONCURRENCY).try_collect().await?;
        self.inventories.index.forget(keys.iter().map(String::as_str));
        for (smaller, _) in changes.iter().zip(&ends).filter(|(_, replaced)| **replaced) {
            if let Some((holder, _)) = &smaller.new {
                self.inventories.add(holder, &smaller.rows)?;
            }
        }
        // Somebody else was first with one: what is there now is asked for.
        if ends.into_iter().all(|replaced| replaced) {
            change.ended();
        }
        Ok(())
    }

    /// `None` for an inventory that is lost.
    async fn without(
        &self,
        key: &str,
        cids: &HashSet<Cid>,
    ) -> Result<Option<ShrunkInventory>, BackendError> {
        let old = holder(key)?;
        let Some(id) = self.holders.inventory_of(&old) else { return Ok(None) };
        let Some(mut rows) = self.inventory(&id).await? else { return Ok(None) };
        rows.retain(|(id, _)| !cids.contains(id));
        let new = if rows.is_empty() { None } else { Some(self.inventory_of(&rows)?) };
        Ok(Some(ShrunkInventory { old, new, rows }))
    }

    /// An inventory, and what is pinned for it.
    pub(crate) fn inventory_of(&self, rows: &[Row]) -> Result<(Cid, Block), BackendError> {
        let block = inventory::encode(Uuid::new_v4(), rows)?;
        let holder = self.holders.of_inventory(&block.cid, rows.len() as u64);
        let refuse = || BackendError::new(ErrorKind::Other, "an inventory has no holder");
        Ok((holder.ok_or_else(refuse)?, block))
    }

    async fn store_inventories(&self, changes: &[ShrunkInventory]) -> Result<(), BackendError> {
        let new: Vec<&Block> =
            changes.iter().filter_map(|change| change.new.as_ref()).map(|(_, new)| new).collect();
        self.import_unpinned(&new).await
    }

    /// False when the old one was not pinned any more.
    async fn replace(&self, change: &ShrunkInventory) -> Result<bool, BackendError> {
        match &change.new {
            Some((new, _)) => self.move_pin(&change.old, new).await,
            None => self.unpin(&change.old).await,
        }
    }
}

/// An inventory that loses blocks.
struct ShrunkInventory {
    old: Cid,
    /// What is pinned instead, and its inventory, unless nothing is left.
    new: Option<(Cid, Block)>,
    pub(super) rows: Vec<Row>,
}
