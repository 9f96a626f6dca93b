//! Uploads the leaves of large files as packs, without a request or a flush per leaf. A file that fits
//! one pack gets its root into the same one.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

use super::backend::PackBackend;
use super::index::{BlockLocation, Index};
use super::label::BLOCKS_MAX;
use super::limits::SIZES;
use crate::backends::backend::Presence;
use crate::backends::check;
use crate::backends::error::Result;
use crate::backends::leaves::Leaves;
use crate::backends::pacing::is_express;
use crate::runtime::buffers;
use crate::types::{Block, Cid};

/// Fewer bytes of leaves are stored as separate objects, which need no repacking when deleted,
/// unless their root needs a pack anyway.
const MIN_PACK_BYTES: u64 = 8 << 20;
/// Packs that are being built or uploaded. They are held in memory.
const UPLOADS: usize = 4;
/// How long a pack that this process uploaded to a remote store is assumed to exist.
const FRESH: Duration = Duration::from_mins(1);
/// Among more than `FEW` unindexed blocks, one in `SAMPLE_STEP` is looked up as a separate object.
const FEW: usize = 8;
const SAMPLE_STEP: usize = 32;

pub(super) struct LeafPacks {
    pack_bytes: u64,
    uploads: Semaphore,
    /// The leaves in flight. A file's regular upload starts while its streaming upload still runs.
    reserved: Mutex<HashSet<Cid>>,
    released: Notify,
    fresh: Mutex<HashMap<String, Instant>>,
}

struct Reservation<'r> {
    packs: &'r LeafPacks,
    leaves: Leaves,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let mut reserved = self.packs.reserved.lock();
        for (cid, _) in self.leaves.rows() {
            reserved.remove(cid);
        }
        self.packs.released.notify_waiters();
    }
}

impl LeafPacks {
    pub fn new(kind: &str, pack_size: usize) -> Self {
        let double = 2 * pack_size as u64;
        // Web servers limit the size of a request, which must stay below `double` with its framing.
        let wanted =
            if kind == "webdav" { double - double / 16 } else { double.max(MIN_PACK_BYTES) };
        Self {
            pack_bytes: wanted.min(*SIZES.end() as u64),
            uploads: Semaphore::new(UPLOADS),
            reserved: Mutex::default(),
            released: Notify::new(),
            fresh: Mutex::default(),
        }
    }

    /// Returns the size of a full pack, with room for its framing and padding.
    pub fn largest_object(&self) -> usize {
        (self.pack_bytes + self.pack_bytes / 32) as usize
    }

    /// Returns which blocks are in packs. Needs no request for fresh packs.
    async fn packed(&self, backend: &PackBackend, cids: &[Cid]) -> Result<Vec<Presence>> {
        backend.usable().await?;
        let is_fresh = |at: &BlockLocation| {
            self.fresh.lock().get(&at.pack).is_some_and(|at| at.elapsed() < FRESH)
        };
        let mut found = backend.found(cids)?;
        if !found.iter().flatten().all(is_fresh) {
            found = backend.locate(cids).await?;
        }
        let presence = |at: Option<BlockLocation>| {
            at.map_or(Presence::Absent, |at| Presence::Present(at.len.into()))
        };
        Ok(found.into_iter().map(presence).collect())
    }

    /// See [`crate::backends::Backend::presence_for_upload`].
    pub async fn presence(&self, backend: &PackBackend, cids: &[Cid]) -> Result<Vec<Presence>> {
        let mut found = self.packed(backend, cids).await?;
        let (others, slots): (Vec<Cid>, Vec<_>) = cids
            .iter()
            .copied()
            .zip(&mut found)
            .filter(|(_, one)| **one == Presence::Absent)
            .unzip();
        if others.len() > FEW {
            let sample: Vec<Cid> =
                others.chunks(SAMPLE_STEP).map(|run| run[run.len() / 2]).collect();
            if backend
                .inner
                .presence_for_upload(&sample)
                .await?
                .iter()
                .all(|one| *one == Presence::Absent)
            {
                return Ok(found);
            }
        }
        for (slot, presence) in
            slots.into_iter().zip(backend.inner.presence_for_upload(&others).await?)
        {
            *slot = presence;
        }
        Ok(found)
    }

    /// Stores the leaves that are in no pack, and waits for those that another call is uploading.
    pub async fn put(&self, backend: &PackBackend, leaves: &Leaves) -> Result<()> {
        let mut left = leaves.clone();
        while !left.rows().is_empty() {
            let released = self.released.notified();
            let is_ours: Vec<bool> = {
                let mut reserved = self.reserved.lock();
                left.rows().iter().map(|(cid, _)| reserved.insert(*cid)).collect()
            };
            if is_ours.contains(&true) {
                let reservation =
                    Reservation { packs: self, leaves: left.only(is_ours.iter().copied()) };
                // A node must not be stored before the leaves that another call has.
                let is_all = reservation.leaves.rows().len() == leaves.rows().len();
                let trailer = if is_all { leaves.pending_trailer() } else { &[] };
                if self.put_reserved(backend, &reservation.leaves, trailer).await? {
                    leaves.note_trailer_stored();
                }
                left = left.only(is_ours.iter().map(|ours| !ours));
            } else {
                released.await;
            }
        }
        Ok(())
    }

    /// Returns whether it has stored `trailer` too.
    async fn put_reserved(
        &self,
        backend: &PackBackend,
        leaves: &Leaves,
        trailer: &[Block],
    ) -> Result<bool> {
        let cids: Vec<Cid> = leaves.rows().iter().map(|(cid, _)| *cid).collect();
        let found = self.packed(backend, &cids).await?;
        let due = leaves.only(
            leaves.rows().iter().zip(found).map(|((_, len), one)| one != Presence::Present(*len)),
        );
        let is_packable = cids.iter().all(Index::takes);
        if is_packable && self.fit_one_pack(backend, &due, trailer)? {
            return self.put_pack(backend, &due, due.rows(), trailer).await.map(|()| true);
        }
        if due.bytes() < MIN_PACK_BYTES || !is_packable {
            return due.put_by_parts(backend).await.map(|()| false);
        }
        let longest = due.rows().iter().map(|(_, len)| *len).fold(1, u64::max);
        let most = (self.pack_bytes / longest).max(1) as usize;
        let packs = due.bytes().div_ceil(self.pack_bytes) as usize;
        let per_pack = due.rows().len().div_ceil(packs).min(most);
        let uploads: Vec<_> = due
            .rows()
            .chunks(per_pack)
            .map(|rows| self.put_pack(backend, &due, rows, &[]))
            .collect();
        stream::iter(uploads).buffer_unordered(UPLOADS).try_collect().await.map(|()| false)
    }

    fn fit_one_pack(
        &self,
        backend: &PackBackend,
        leaves: &Leaves,
        trailer: &[Block],
    ) -> Result<bool> {
        let bytes: u64 = trailer.iter().map(|block| block.data.len() as u64).sum();
        let fits = leaves.bytes() + bytes <= self.pack_bytes
            && leaves.rows().len() + trailer.len() <= BLOCKS_MAX
            && trailer.iter().all(|block| backend.is_small(block));
        if !fits || trailer.is_empty() || leaves.rows().is_empty() {
            return Ok(false);
        }
        trailer.iter().try_for_each(check::block)?;
        let cids: Vec<Cid> = trailer.iter().map(|block| block.cid).collect();
        let is_leaf = |cid: &Cid| leaves.rows().iter().any(|(leaf, _)| leaf == cid);
        Ok(!cids.iter().any(is_leaf) && backend.found(&cids)?.iter().all(Option::is_none))
    }

    /// Halves the packs in flight if they would take most of the pooled memory, and again for a
    /// directory, which has no round trip to hide.
    fn permits_per_pack(&self, backend: &PackBackend) -> u32 {
        let is_short = 2 * UPLOADS * self.pack_bytes as usize > buffers::limit();
        1 << (u32::from(is_short) + u32::from(backend.is_directory()))
    }

    async fn put_pack(
        &self,
        backend: &PackBackend,
        leaves: &Leaves,
        rows: &[(Cid, u64)],
        trailer: &[Block],
    ) -> Result<()> {
        let _permit = if is_express() {
            None
        } else {
            Some(
                self.uploads
                    .acquire_many(self.permits_per_pack(backend))
                    .await
                    .map_err(|_| backend.contended())?,
            )
        };
        let (name, sealed) = backend.seal_leaves(leaves.with_rows(rows), trailer.to_vec()).await?;
        backend.upload(&name, &sealed).await?;

        if !backend.is_directory() {
            let mut fresh = self.fresh.lock();
            fresh.retain(|_, at| at.elapsed() < FRESH);
            fresh.insert(name, Instant::now());
        }
        Ok(())
    }
}
