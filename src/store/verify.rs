//! Checks the blocks in the local store against what is on the disk.
//!
//! An ordinary read trusts caches, checksums and earlier verifications. The functions here do not,
//! so they also find damage that has occurred since a block was last read.

use bytes::Bytes;
use cairnfs_base::types::Cid;

use super::error::{Result, StoreError};
use super::local::{LocalStore, VerifyProblem};

/// Index entries checked between progress reports.
const BATCH_BLOCKS: usize = 1024;

impl LocalStore {
    /// Checks every indexed block. With `deep`, each is read and hashed. Otherwise, the segment
    /// file that stores it only has to exist and be long enough.
    ///
    /// `report` receives each block that fails. After each batch of blocks, `progress(blocks,
    /// bytes)` receives the number of blocks checked so far and their total size.
    ///
    /// # Errors
    /// `Index`. Errors in individual blocks are passed to `report` instead.
    pub fn verify(
        &self,
        deep: bool,
        report: &mut dyn FnMut(VerifyProblem),
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<()> {
        let mut checked_blocks = 0;
        let mut checked_bytes = 0;
        let mut last_checked = None;
        loop {
            let mut batch = self.index.page(last_checked.as_ref(), BATCH_BLOCKS)?;
            let Some((last, _)) = batch.last() else { return Ok(()) };
            last_checked = Some(*last);

            // Read in disk order instead of hash order.
            batch.sort_by_key(|(_, location)| (location.segment, location.offset));
            for (cid, location) in batch {
                // Keep garbage collection from freeing the block while it is checked.
                let _gate = self.gate.read();
                let is_on_disk = self.files.holds(&location);
                let result = match is_on_disk {
                    Ok(true) if deep => self.rehash(&cid, location).map(drop),
                    Ok(true) => Ok(()),
                    Ok(false) => Err(StoreError::SegmentMissing { cid, segment: location.segment }),
                    Err(error) => Err(error),
                };

                // Ignore a block that was moved or dropped in the meantime.
                if let Err(error) = result
                    && self.index.get(&cid)? == Some(location)
                {
                    report(VerifyProblem { cid, error });
                }
                checked_blocks += 1;
                checked_bytes += u64::from(location.len);
            }
            progress(checked_blocks, checked_bytes);
        }
    }

    /// Like [`LocalStore::get`], but always reads from disk and verifies the hash.
    ///
    /// # Errors
    /// Same as [`LocalStore::get`].
    pub fn reread(&self, cid: &Cid) -> Result<Option<Bytes>> {
        let _gate = self.gate.read();
        let Some(location) = self.find(cid)? else { return Ok(None) };
        self.rehash(cid, location).map(Some)
    }
}
