//! Compaction on an encrypted backend, which also rewrites plaintext and the packs of older keys.
//!
//! A *conversion* encrypts a backend that already holds plaintext. It first moves the blocks that
//! are separate plaintext objects into encrypted packs. It then rewrites the outdated packs.
//!
//! A block is always stored in its new pack before its old copy is deleted, and all progress is on
//! the backend, so a conversion can be interrupted at any point.

use cairnfs_base::types::{Block, Cid};
use futures_util::{StreamExt, stream};
use tokio::time::Instant;

use super::encoding::PackEncryption;
use crate::backend::Backend;
use crate::error::{ErrorKind, Result};
use crate::layout::pack::backend::PackBackend;
use crate::layout::pack::compact::STEP_TIME;
use crate::layout::pack::name::now;

const LISTING_PAGE: usize = 512;
const CONCURRENT_READS: usize = 16;

/// The unencrypted blocks that remain after one step of moving them into packs.
enum UnencryptedBlocks {
    /// Every block is in a pack.
    None,
    /// The step has run out of time, and another one will continue.
    Pending,
    /// Only blocks that cannot be packed are left.
    Unpackable,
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
    /// Runs one step of compaction and conversion. Returns whether another would make progress.
    pub(in crate::layout::pack) async fn compact_encrypted(
        &self,
        encryption: &dyn PackEncryption,
    ) -> Result<bool> {
        if self.inner.compact().await? {
            return Ok(true);
        }

        let (key_id, _) = encryption.recipient();
        let is_outdated = self.encoding.outdated();
        self.ready().await?;
        let remaining = match encryption.unencrypted_blocks() {
            Some(plaintext_store) => self.pack_unencrypted(plaintext_store).await?,
            None => UnencryptedBlocks::None,
        };
        if matches!(remaining, UnencryptedBlocks::Pending) || self.compact_step().await? {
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
        if matches!(remaining, UnencryptedBlocks::None) && !has_outdated {
            encryption.blocks_converted(&key_id).await?;
        }
        Ok(false)
    }

    /// Moves blocks that are stored as separate objects into packs.
    async fn pack_unencrypted(&self, plaintext_store: &dyn Backend) -> Result<UnencryptedBlocks> {
        let start = Instant::now();
        let mut cursor: Option<String> = None;
        let mut outcome = UnencryptedBlocks::None;
        loop {
            let page = plaintext_store.list(cursor.as_deref(), LISTING_PAGE).await?;
            for batch in split_into_batches(&page.blocks, self.limits.pack as u64) {
                let moved = self.move_to_pack(plaintext_store, batch).await?;
                if moved < batch.len() {
                    outcome = UnencryptedBlocks::Unpackable;
                }
                if moved > 0 && start.elapsed() >= STEP_TIME {
                    return Ok(UnencryptedBlocks::Pending);
                }
            }

            cursor = page.next;
            if cursor.is_none() {
                return Ok(outcome);
            }
        }
    }

    /// Packs the intact blocks of `batch`, and then deletes them from `plaintext_store`. Returns
    /// their number.
    async fn move_to_pack(
        &self,
        plaintext_store: &dyn Backend,
        batch: &[(Cid, u64)],
    ) -> Result<usize> {
        let read = |cid: Cid| async move { (cid, plaintext_store.get(&cid, None).await) };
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
        plaintext_store.delete_many(&cids).await?;
        Ok(cids.len())
    }
}
