//! Compaction on an encrypted backend, which also rewrites plaintext and the packs of older keys.
//!
//! A block is always stored in its new pack before its old copy is deleted, and all progress is on
//! the backend, so a conversion can be interrupted at any point.

use futures_util::{StreamExt, stream};
use tokio::time::Instant;

use super::encoding::PackEncryption;
use crate::backends::backend::Backend;
use crate::backends::error::{ErrorKind, Result};
use crate::backends::layout::pack::backend::PackBackend;
use crate::backends::layout::pack::compact::STEP_TIME;
use crate::backends::layout::pack::name::now;
use crate::types::{Block, Cid};

const LISTING_PAGE: usize = 512;
const CONCURRENT_READS: usize = 16;

/// The unencrypted blocks that remain after one step of moving them into packs.
enum UnencryptedBlocks {
    /// Every block is in a pack.
    None,
    /// The step has run out of time, and another one will continue.
    More,
    /// Only blocks that cannot be packed are left.
    Stuck,
}

/// Splits listed blocks into consecutive batches of at most `max_bytes`. A larger block forms a
/// batch of its own.
fn split_into_batches(blocks: &[(Cid, u64)], max_bytes: u64) -> Vec<&[(Cid, u64)]> {
    // The size of the current batch, without its last block.
    let mut bytes = 0;
    let next_fits = |(_, len): &(Cid, u64), (_, next_len): &(Cid, u64)| {
        let fits = bytes + len + next_len <= max_bytes;
        bytes = if fits { bytes + len } else { 0 };
        fits
    };
    blocks.chunk_by(next_fits).collect()
}

impl PackBackend {
    /// Runs one step. Returns whether another one would make progress.
    pub(in crate::backends::layout::pack) async fn compact_encrypted(
        &self,
        encryption: &dyn PackEncryption,
    ) -> Result<bool> {
        if self.inner.compact().await? {
            return Ok(true);
        }

        let (key, _) = encryption.recipient();
        let is_outdated = self.encoding.outdated();
        self.ready().await?;
        let unpacked = match encryption.unencrypted_blocks() {
            Some(plain) => self.pack_unencrypted(plain).await?,
            None => UnencryptedBlocks::None,
        };
        if matches!(unpacked, UnencryptedBlocks::More) || self.compact_step().await? {
            return Ok(true);
        }

        // Index objects name every block, so they must not keep an older key either.
        let objects = self.refresh_head().await?.head.index.clone();
        let outdated: Vec<String> = objects
            .into_iter()
            .map(|object| object.name)
            .filter(|name| is_outdated(name))
            .collect();
        if !outdated.is_empty() {
            self.edit_head(|head| head.retire_index_objects(&outdated, now().seconds)).await?;
        }

        self.delete_retired().await?;
        let has_outdated = self.index.pack_names().iter().any(|name| is_outdated(name));
        if matches!(unpacked, UnencryptedBlocks::None) && !has_outdated {
            encryption.blocks_converted(&key).await?;
        }
        Ok(false)
    }

    /// Moves blocks that are stored as separate objects into packs.
    async fn pack_unencrypted(&self, plain: &dyn Backend) -> Result<UnencryptedBlocks> {
        let start = Instant::now();
        let mut from = None::<String>;
        let mut outcome = UnencryptedBlocks::None;
        loop {
            let page = plain.list(from.as_deref(), LISTING_PAGE).await?;
            for batch in split_into_batches(&page.blocks, self.limits.pack as u64) {
                let moved = self.move_to_pack(plain, batch).await?;
                if moved < batch.len() {
                    outcome = UnencryptedBlocks::Stuck;
                }
                if moved > 0 && start.elapsed() >= STEP_TIME {
                    return Ok(UnencryptedBlocks::More);
                }
            }

            from = page.next;
            if from.is_none() {
                return Ok(outcome);
            }
        }
    }

    /// Packs the intact blocks of `batch`, and then deletes them from `plain`. Returns their
    /// number.
    async fn move_to_pack(&self, plain: &dyn Backend, batch: &[(Cid, u64)]) -> Result<usize> {
        let read = |cid: Cid| async move { (cid, plain.get(&cid, None).await) };
        let reads: Vec<_> = batch.iter().map(|(cid, _)| read(*cid)).collect();
        let mut reads = stream::iter(reads).buffered(CONCURRENT_READS);
        let mut blocks = Vec::new();
        while let Some((cid, data)) = reads.next().await {
            match data.map(|data| Block { cid, data }) {
                Ok(block) if self.is_small(&block) && block.is_intact() => blocks.push(block),
                Err(error) if !matches!(error.kind, ErrorKind::NotFound | ErrorKind::Corrupt) => {
                    return Err(error);
                }
                // Repair or garbage collection deletes a damaged block.
                _ => {
                    tracing::warn!(%cid, "block not encrypted: it is damaged, or its hash is too long");
                }
            }
        }

        self.put_small(&blocks).await?;
        let cids: Vec<Cid> = blocks.iter().map(|block| block.cid).collect();
        plain.delete_many(&cids).await.map(|()| cids.len())
    }
}
