//! Uploads the leaves of large files as packs. That saves a request or a flush per leaf. If a file
//! fits in one pack, its root is stored in the same pack, directly after its leaves.
//!
//! A call first reserves its leaves, so that concurrent uploads of one file do not store them
//! twice. It then groups the missing leaves with their *trailer*, the small blocks that the caller
//! would upload next, and builds a few packs at a time, reading each leaf only as it is encoded.

use std::collections::{HashMap, HashSet};
use std::slice;
use std::time::Duration;

use cairnfs_base::runtime::buffers;
use cairnfs_base::types::{Block, Cid, cid};
use futures_util::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

use super::backend::PackBackend;
use super::damage::file_blocks::FileBlocks;
use super::index::{BlockLocation, Index};
use super::label::{BLOCKS_MAX, NamedPack};
use super::limits::SIZES;
use crate::backend::{Backend, Presence};
use crate::error::Result;
use crate::leaves::Leaves;
use crate::pacing::is_express;

/// Leaves with fewer bytes than this in total are stored as separate objects, which need no
/// repacking when they are deleted. They are packed nevertheless if their root needs a pack anyway.
const MIN_PACK_BYTES: u64 = 8 << 20;
/// Maximum number of packs that are built or uploaded at once. Each is held in memory.
const CONCURRENT_UPLOADS: usize = 4;
/// The time for which a pack that this process uploaded to a remote store is assumed to exist.
const TRUSTED_FOR: Duration = Duration::from_mins(1);
/// If more than this many blocks are not in the index, only one in [`SAMPLE_STEP`] of them is
/// looked up as a separate object.
const SAMPLING_THRESHOLD: usize = 8;
const SAMPLE_STEP: usize = 32;
/// Up to this many new leaves of a packed file are not looked up as separate objects.
const UNSEARCHED_LEAVES: usize = 5;

/// The state of a backend's uploads of leaf packs.
pub(super) struct LeafPacks {
    /// The target size of a leaf pack's block data.
    pack_bytes: u64,
    /// Bounds the number of packs in memory. See [`Self::permits_per_pack`].
    upload_permits: Semaphore,
    /// The leaves that are being uploaded. Two calls can want the same leaf, because a file's
    /// regular upload starts while its streaming upload still runs.
    reserved: Mutex<HashSet<Cid>>,
    /// Notified whenever a [`Reservation`] ends.
    released: Notify,
    /// The packs that this process has uploaded recently, with the time of each upload.
    recent_uploads: Mutex<HashMap<String, Instant>>,
}

/// Whether an upload of leaves has stored their trailer too.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TrailerOutcome {
    Stored,
    LeftToCaller,
}

/// One call's claim on the leaves that it uploads. Dropping it lets other calls have them.
struct Reservation<'r> {
    packs: &'r LeafPacks,
    leaves: Leaves,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let mut reserved = self.packs.reserved.lock();
        for (cid, _) in self.leaves.rows() {
            let was_reserved = reserved.remove(cid);
            debug_assert!(was_reserved, "a leaf was released twice");
        }
        self.packs.released.notify_waiters();
    }
}

impl LeafPacks {
    /// Creates the state for a backend of this `kind`. Leaf packs are about twice as large as
    /// `pack_size`, within the limits on the size of a pack.
    pub fn new(kind: &str, pack_size: usize) -> Self {
        let double_size = 2 * pack_size as u64;
        let target_bytes = if kind == "webdav" {
            // Web servers limit the size of a request, so leave a margin for the pack's framing.
            double_size - double_size / 16
        } else {
            double_size.max(MIN_PACK_BYTES)
        };

        Self {
            pack_bytes: target_bytes.min(*SIZES.end() as u64),
            upload_permits: Semaphore::new(CONCURRENT_UPLOADS),
            reserved: Mutex::default(),
            released: Notify::new(),
            recent_uploads: Mutex::default(),
        }
    }

    /// Returns the size of a full pack, including its framing and padding.
    pub fn largest_object(&self) -> usize {
        (self.pack_bytes + self.pack_bytes / 32) as usize
    }

    /// Returns which blocks are in packs. The existence of those packs is confirmed, unless this
    /// process has uploaded all of them within [`TRUSTED_FOR`].
    async fn packed_presence(&self, backend: &PackBackend, cids: &[Cid]) -> Result<Vec<Presence>> {
        backend.ready_for_lookups().await?;
        let is_recent = |location: &BlockLocation| {
            self.recent_uploads
                .lock()
                .get(&location.pack)
                .is_some_and(|uploaded| uploaded.elapsed() < TRUSTED_FOR)
        };
        let mut locations = backend.find_indexed(cids)?;
        if !locations.iter().flatten().all(is_recent) {
            locations = backend.locate(cids).await?;
        }

        let presence = |location: Option<BlockLocation>| {
            location.map_or(Presence::Absent, |location| Presence::Present(location.len.into()))
        };
        Ok(locations.into_iter().map(presence).collect())
    }

    /// Returns which blocks are stored, in packs or as separate objects. A stored block may be
    /// reported as absent; see [`crate::Backend::presence_for_upload`].
    pub async fn presence(&self, backend: &PackBackend, cids: &[Cid]) -> Result<Vec<Presence>> {
        let mut presences = self.packed_presence(backend, cids).await?;
        let (unpacked, slots): (Vec<Cid>, Vec<_>) = cids
            .iter()
            .copied()
            .zip(&mut presences)
            .filter(|(_, state)| **state == Presence::Absent)
            .unzip();

        // For a small upload, a node, or a small edit of a file that is in packs, the round trips of
        // the search would cost more than they could save. A file that is in no pack may have been
        // stored by a release without leaf packs, and must not be uploaded again for an edit.
        let is_small_edit = unpacked.len() < cids.len() && unpacked.len() <= UNSEARCHED_LEAVES;
        let has_no_leaf = unpacked.iter().all(|block| block.codec() != cid::RAW);
        if (is_express() || is_small_edit || has_no_leaf) && !backend.is_directory() {
            return Ok(presences);
        }

        // Looking up a separate object costs a request. If a sample finds none, assume that the
        // others are absent too. At worst, they are uploaded again.
        if unpacked.len() > SAMPLING_THRESHOLD {
            let sample: Vec<Cid> =
                unpacked.chunks(SAMPLE_STEP).map(|run| run[run.len() / 2]).collect();
            let sampled = backend.inner.presence_for_upload(&sample).await?;
            if sampled.iter().all(|state| *state == Presence::Absent) {
                return Ok(presences);
            }
        }

        let responses = backend.inner.presence_for_upload(&unpacked).await?;
        for (slot, presence) in slots.into_iter().zip(responses) {
            *slot = presence;
        }
        Ok(presences)
    }

    /// Stores the leaves that are in no pack, and waits for those that another call is uploading.
    pub async fn put(&self, backend: &PackBackend, leaves: &Leaves) -> Result<()> {
        let mut remaining = leaves.clone();
        while !remaining.rows().is_empty() {
            let released = self.released.notified();
            let is_ours: Vec<bool> = {
                let mut reserved = self.reserved.lock();
                remaining.rows().iter().map(|(cid, _)| reserved.insert(*cid)).collect()
            };
            if !is_ours.contains(&true) {
                released.await;
                continue;
            }

            let reservation =
                Reservation { packs: self, leaves: remaining.only(is_ours.iter().copied()) };
            // The trailer links to the leaves, so it must not be stored while another call may
            // still be uploading some of them.
            let has_all_leaves = reservation.leaves.rows().len() == leaves.rows().len();
            let trailer = if has_all_leaves { leaves.pending_trailer() } else { &[] };
            let outcome = self.put_reserved(backend, &reservation.leaves, trailer).await?;
            if outcome == TrailerOutcome::Stored {
                leaves.note_trailer_stored();
            }
            remaining = remaining.only(is_ours.iter().map(|ours| !ours));
        }

        Ok(())
    }

    /// Stores those of the reserved `leaves` that are in no pack. `trailer` has the blocks that the
    /// caller would upload next, such as the files' roots. Returns whether those were stored too.
    async fn put_reserved(
        &self,
        backend: &PackBackend,
        leaves: &Leaves,
        trailer: &[Block],
    ) -> Result<TrailerOutcome> {
        let cids: Vec<Cid> = leaves.rows().iter().map(|(cid, _)| *cid).collect();
        let presences = self.packed_presence(backend, &cids).await?;
        let rows = leaves.rows().iter().zip(presences);
        let is_missing = rows.map(|((_, len), presence)| presence != Presence::Present(*len));
        let missing = leaves.only(is_missing);

        if !cids.iter().all(Index::supports) {
            missing.put_by_parts(backend).await?;
            return Ok(TrailerOutcome::LeftToCaller);
        }
        if !Self::may_pack_trailer(backend, &missing, trailer)? {
            self.put_without_trailer(backend, &missing).await?;
            return Ok(TrailerOutcome::LeftToCaller);
        }

        let files = FileBlocks::group(missing.rows(), trailer);
        if self.fit_one_pack(&files) {
            self.put_pack(backend, &missing, files).await?;
            return Ok(TrailerOutcome::Stored);
        }

        // Each file that fits in one pack is kept together with its part of the trailer.
        let (whole_files, other_files): (Vec<_>, Vec<_>) = files
            .into_iter()
            .partition(|file| !file.leaves.is_empty() && self.fit_one_pack(slice::from_ref(file)));
        if whole_files.iter().all(|file| file.trailer.is_empty()) {
            self.put_without_trailer(backend, &missing).await?;
            return Ok(TrailerOutcome::LeftToCaller);
        }

        self.put_packs(backend, &missing, self.divide_into_packs(whole_files)).await?;
        self.put_leaves_then_trailer(backend, &missing, &other_files, trailer).await?;
        Ok(TrailerOutcome::Stored)
    }

    /// Stores `files` that either need several packs or have no large leaf: first their leaves, and
    /// then their part of `trailer`.
    async fn put_leaves_then_trailer(
        &self,
        backend: &PackBackend,
        source: &Leaves,
        files: &[FileBlocks],
        trailer: &[Block],
    ) -> Result<()> {
        let rows: Vec<_> = files.iter().flat_map(|file| file.leaves.iter().copied()).collect();
        self.put_without_trailer(backend, &source.with_rows(&rows)).await?;

        let remaining: HashSet<Cid> =
            files.iter().flat_map(|file| &file.trailer).map(|block| block.cid).collect();
        // The trailer's own order has each node after its children.
        let blocks: Vec<Block> =
            trailer.iter().filter(|block| remaining.contains(&block.cid)).cloned().collect();
        backend.put_many(&blocks).await
    }

    /// Returns whether the blocks of `trailer` are new and small, so that they can join `leaves`.
    fn may_pack_trailer(backend: &PackBackend, leaves: &Leaves, trailer: &[Block]) -> Result<bool> {
        let is_small = trailer.iter().all(|block| backend.is_small(block));
        if !is_small || trailer.is_empty() || leaves.rows().is_empty() {
            return Ok(false);
        }

        let cids: Vec<Cid> = trailer.iter().map(|block| block.cid).collect();
        let is_leaf = |cid: &Cid| leaves.rows().iter().any(|(leaf, _)| leaf == cid);
        Ok(!cids.iter().any(is_leaf) && backend.find_indexed(&cids)?.iter().all(Option::is_none))
    }

    fn fit_one_pack(&self, files: &[FileBlocks]) -> bool {
        let bytes: u64 = files.iter().map(FileBlocks::bytes).sum();
        let block_count: usize = files.iter().map(FileBlocks::block_count).sum();
        bytes <= self.pack_bytes && block_count <= BLOCKS_MAX
    }

    /// Fills packs in order with `files`, each of which fits one.
    fn divide_into_packs(&self, files: Vec<FileBlocks>) -> Vec<Vec<FileBlocks>> {
        let mut packs = Vec::new();
        let mut current_pack = Vec::new();
        for file in files {
            current_pack.push(file);
            if !self.fit_one_pack(&current_pack) {
                debug_assert!(current_pack.len() > 1, "a file does not fit a pack");
                let next = current_pack.split_off(current_pack.len() - 1);
                packs.push(std::mem::replace(&mut current_pack, next));
            }
        }

        packs.push(current_pack);
        packs
    }

    /// Stores `leaves` in packs of about equal size, or as ordinary blocks if they are few.
    async fn put_without_trailer(&self, backend: &PackBackend, leaves: &Leaves) -> Result<()> {
        if leaves.bytes() < MIN_PACK_BYTES {
            return leaves.put_by_parts(backend).await;
        }

        let longest_leaf = leaves.rows().iter().map(|(_, len)| *len).fold(1, u64::max);
        let max_leaves = (self.pack_bytes / longest_leaf).max(1) as usize;
        let pack_count = leaves.bytes().div_ceil(self.pack_bytes) as usize;
        let leaves_per_pack = leaves.rows().len().div_ceil(pack_count).min(max_leaves);
        let pack_of =
            |rows: &[(Cid, u64)]| vec![FileBlocks { leaves: rows.to_vec(), trailer: Vec::new() }];
        let packs = leaves.rows().chunks(leaves_per_pack).map(pack_of).collect();
        self.put_packs(backend, leaves, packs).await
    }

    async fn put_packs(
        &self,
        backend: &PackBackend,
        source: &Leaves,
        packs: Vec<Vec<FileBlocks>>,
    ) -> Result<()> {
        let uploads: Vec<_> =
            packs.into_iter().map(|files| self.put_pack(backend, source, files)).collect();
        stream::iter(uploads).buffer_unordered(CONCURRENT_UPLOADS).try_collect().await
    }

    /// Returns how many of the upload permits one pack takes: 1, 2 or 4. The number of packs in
    /// flight is halved if they would take most of the pooled memory, and again for a directory,
    /// which has no round trip to hide.
    fn permits_per_pack(&self, backend: &PackBackend) -> u32 {
        let is_short_of_memory =
            2 * CONCURRENT_UPLOADS * self.pack_bytes as usize > buffers::limit();
        1 << (u32::from(is_short_of_memory) + u32::from(backend.is_directory()))
    }

    /// Builds one pack from `files` and uploads it. The data of their leaves is read from `source`.
    async fn put_pack(
        &self,
        backend: &PackBackend,
        source: &Leaves,
        files: Vec<FileBlocks>,
    ) -> Result<()> {
        // A program is waiting for an express upload, so it does not queue for a permit.
        let _permit = if is_express() {
            None
        } else {
            let permits = self.upload_permits.acquire_many(self.permits_per_pack(backend)).await;
            Some(permits.map_err(|_| backend.contended())?)
        };
        let NamedPack { name, sealed } = backend.seal_files(source.clone(), files).await?;
        let name = backend.admit(&name, &sealed).await?;
        backend.pack_store.put_provisionally(&name, sealed.bytes.clone()).await?;
        backend.index_new_pack(&name, &sealed);

        if !backend.is_directory() {
            let mut recent_uploads = self.recent_uploads.lock();
            recent_uploads.retain(|_, uploaded| uploaded.elapsed() < TRUSTED_FOR);
            recent_uploads.insert(name, Instant::now());
        }
        Ok(())
    }
}
