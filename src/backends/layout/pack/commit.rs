//! Group commit for packs. While the upload permits are in use, further puts queue up, and the next
//! pack takes as many of them as fit.
//!
//! There is no background task. Every put queues its blocks and then waits for either its result or
//! an upload permit. The put that gets the permit writes the queued batch for all of its callers.
//!
//! To *seal* a pack is to encode its blocks, with their table of contents, as one immutable object.

use std::cell::Cell;
use std::collections::HashSet;

use bytes::Bytes;
use cairnfs_base::types::error::failed;
use cairnfs_base::types::{Block, Cid};
use tokio::sync::oneshot;

use super::backend::PackBackend;
use super::damage::file_blocks::FileBlocks;
use super::format::PackFormat;
use super::label::{BLOCKS_MAX, Contents, NamedPack, Sealed, SizedCid};
use super::limits::{max_packs, uses_subfolders};
use super::name::{in_folder, now, pack_name};
use crate::check;
use crate::error::{BackendError, ErrorKind, Result};
use crate::leaves::Leaves;
use crate::marker::SUBFOLDER_FORMAT;
use crate::operation::may_use_reserve;
use crate::pacing::is_express;

/// A queued put and the channel for its result.
pub(super) struct QueuedPut {
    blocks: Vec<Block>,
    result_sender: oneshot::Sender<Result<(), BackendError>>,
}

impl PackBackend {
    /// Splits blocks into groups that each fit in one pack.
    pub(super) fn split_into_packs(&self, blocks: Vec<Block>) -> Vec<Vec<Block>> {
        let mut parts: Vec<Vec<Block>> = Vec::new();
        let mut bytes = 0;
        for block in blocks {
            let is_full = bytes + block.data.len() > self.limits.pack;
            match parts.last_mut() {
                Some(part) if !is_full && part.len() < BLOCKS_MAX => {
                    bytes += block.data.len();
                    part.push(block);
                }
                _ => {
                    bytes = block.data.len();
                    parts.push(vec![block]);
                }
            }
        }

        parts
    }

    /// Queues `blocks` and waits until they are stored. The caller that obtains an upload permit
    /// writes the queued batch on behalf of the others.
    pub(super) async fn commit(&self, blocks: Vec<Block>) -> Result<()> {
        debug_assert!(blocks.len() <= BLOCKS_MAX, "a put was not split into packs");

        // An urgent put, or one that may use reserved space, bypasses the queue. A batch is written
        // by whichever caller gets the permit, and would not have those privileges.
        if is_express() || may_use_reserve() {
            return self.store(&blocks).await;
        }

        loop {
            let (result_sender, mut result_receiver) = oneshot::channel();
            self.queued_puts.lock().push(QueuedPut { blocks: blocks.clone(), result_sender });
            let permit = tokio::select! {
                biased;
                result = &mut result_receiver => match result {
                    Ok(result) => return result,
                    // The caller writing this batch was cancelled, so queue the blocks again.
                    Err(_) => continue,
                },
                permit = self.upload_permits.acquire() => permit.map_err(|_| self.contended())?,
            };

            let batch = self.take_queued();
            if !batch.is_empty() {
                self.store_batch(batch).await;
            }
            drop(permit);
            if let Ok(result) = result_receiver.await {
                return result;
            }
        }
    }

    /// Dequeues as many puts as fit in one pack, discarding cancelled ones.
    fn take_queued(&self) -> Vec<QueuedPut> {
        let mut queue = self.queued_puts.lock();
        let mut bytes = 0usize;
        let mut count = 0usize;
        let mut batch = Vec::new();
        let mut deferred = Vec::new();
        for put in queue.drain(..) {
            let size: usize = put.blocks.iter().map(|block| block.data.len()).sum();
            let fits = bytes + size <= self.limits.pack && count + put.blocks.len() <= BLOCKS_MAX;
            if put.result_sender.is_closed() {
                continue;
            }

            // The first put is always taken. Once one does not fit, the later ones wait too, so
            // that the order is kept.
            if batch.is_empty() || (fits && deferred.is_empty()) {
                bytes += size;
                count += put.blocks.len();
                batch.push(put);
            } else {
                deferred.push(put);
            }
        }

        *queue = deferred;
        batch
    }

    /// Stores the distinct blocks of `batch` together, and sends the result to each of its puts.
    async fn store_batch(&self, batch: Vec<QueuedPut>) {
        let mut seen = HashSet::new();
        let queued = batch.iter().flat_map(|put| &put.blocks);
        let blocks: Vec<Block> = queued.filter(|block| seen.insert(block.cid)).cloned().collect();
        let result = self.store(&blocks).await;
        for put in batch {
            // Sending fails only if the caller was cancelled.
            drop(put.result_sender.send(result.as_ref().copied().map_err(BackendError::duplicate)));
        }
    }

    /// Seals and uploads a pack. A batch below the minimum count is stored unpacked in the inner
    /// backend.
    async fn store(&self, blocks: &[Block]) -> Result<()> {
        if blocks.len() < self.limits.min_blocks {
            return self.put_unpacked(blocks).await;
        }
        let NamedPack { name, sealed } = self.seal(self.limits.form, blocks.to_vec()).await?;
        self.upload(&name, &sealed).await
    }

    /// Returns the name under which the new pack `name` is stored, which may be in a subfolder.
    pub(super) async fn with_folder(&self, name: &str) -> Result<String> {
        let folder = if uses_subfolders(self.kind) { self.index.folder_with_space() } else { 0 };
        if folder > 0 {
            let raise_format = || self.pack_store.repair_marker(SUBFOLDER_FORMAT);
            self.subfolders_marked.get_or_try_init(raise_format).await?;
        }
        Ok(in_folder(folder, name))
    }

    /// Uploads a sealed pack, and indexes it.
    pub(super) async fn upload(&self, name: &str, sealed: &Sealed) -> Result<()> {
        let name = self.admit(name, sealed).await?;
        self.pack_store.put(&name, sealed.bytes.clone()).await?;
        self.index_new_pack(&name, sealed);
        Ok(())
    }

    /// Returns the name on the store for a new pack. Fails with `Full` if the backend has no space
    /// for it, or already has as many packs as it can list.
    pub(super) async fn admit(&self, name: &str, sealed: &Sealed) -> Result<String> {
        let limit = max_packs(self.kind);
        if self.index.pack_count() >= limit {
            let text = format!(
                "{} has {limit} packs, the most that can be listed there; run `cairn gc --run` to \
                 merge small ones, and raise pack_size=",
                self.pack_store.location()
            );
            return Err(BackendError::new(ErrorKind::Full, text));
        }

        self.pack_store.refuse_beyond_capacity(sealed.bytes.len() as u64).await?;
        self.with_folder(name).await
    }

    /// Encodes and names a pack on the blocking pool, since compression is CPU-bound.
    pub(super) async fn seal(&self, format: PackFormat, blocks: Vec<Block>) -> Result<NamedPack> {
        let encode = self.encoder(format);
        build_in_background(move || encode(&Contents::of(&blocks))).await
    }

    /// Like [`Self::seal`], for the blocks of `files`. Reads each leaf from `source` as it is
    /// needed.
    pub(super) async fn seal_files(
        &self,
        source: Leaves,
        files: Vec<FileBlocks>,
    ) -> Result<NamedPack> {
        let encode = self.encoder(self.limits.form);
        build_in_background(move || encode_files(&files, &source, &encode)).await
    }

    /// Returns a function that seals and names a pack. It does not borrow the backend, so that it
    /// can run on the blocking pool.
    fn encoder(&self, format: PackFormat) -> impl Fn(&Contents<'_>) -> Result<NamedPack> + use<> {
        let id = self.id;
        let encoding = self.encoding.clone();
        move |contents| {
            let created = now();
            let with_name = |sealed: Sealed| NamedPack {
                name: pack_name(format, created, &sealed.bytes),
                sealed,
            };
            let sealed = if encoding.is_plain() {
                format.seal(id, created, contents).map(with_name)
            } else {
                encoding.seal(id, created, contents)
            };
            sealed.map_err(cannot_build)
        }
    }
}

/// A block of a pack that is being built.
struct PendingBlock<'a> {
    cid: Cid,
    len: u64,
    /// The block's data, or `None` for a leaf that is read when the encoder needs it.
    data: Option<&'a Bytes>,
}

/// Passes the blocks of `files` to `encode`. If a leaf cannot be read from `source`, returns that
/// error instead of the encoder's.
fn encode_files(
    files: &[FileBlocks],
    source: &Leaves,
    encode: &impl Fn(&Contents<'_>) -> Result<NamedPack>,
) -> Result<NamedPack> {
    let mut blocks = Vec::new();
    for file in files {
        blocks.extend(file.leaves.iter().map(|&(cid, len)| PendingBlock { cid, len, data: None }));
        for block in &file.trailer {
            check::block(block)?;
            let len = block.data.len() as u64;
            blocks.push(PendingBlock { cid: block.cid, len, data: Some(&block.data) });
        }
    }

    // The encoder has another error type, so keep the original error of a failed read here.
    let read_error = Cell::new(None);
    let read = |index: usize| {
        let PendingBlock { cid, len, data } = blocks[index];
        if let Some(data) = data {
            return Ok(data.clone());
        }
        source.read(cid, len).map_err(|error| {
            read_error.set(Some(error));
            failed("a leaf cannot be read")
        })
    };

    let rows = blocks.iter().map(|block| SizedCid { cid: block.cid, len: block.len as u32 });
    let pack = encode(&Contents { rows: rows.collect(), read: Box::new(read) });
    match read_error.take() {
        Some(error) => Err(error),
        None => pack,
    }
}

/// Runs `work` on the blocking pool.
async fn build_in_background(
    work: impl FnOnce() -> Result<NamedPack> + Send + 'static,
) -> Result<NamedPack> {
    tokio::task::spawn_blocking(work).await.map_err(cannot_build)?
}

fn cannot_build(reason: impl std::fmt::Display) -> BackendError {
    BackendError::new(ErrorKind::Other, format!("cannot build a pack: {reason}"))
}
