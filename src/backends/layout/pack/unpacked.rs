//! Counts the bytes of the blocks that are stored outside packs, garbage included.
//!
//! Those blocks are separate objects in the inner backend.
//!
//! Uploads add to the count. A deletion does not say how much it frees, so the end of a garbage
//! collection lists the blocks again. The count is saved beside the pack index.

use std::path::{Path, PathBuf};

use cairnfs_base::runtime::progress;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::backend::{Backend, Usage};
use crate::error::BackendError;

pub(super) const FILE_NAME: &str = "unpacked.json";
const BLOCKS_PER_PAGE: usize = 1000;

/// The count, as it is saved in [`FILE_NAME`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Count {
    bytes: u64,
    /// The count is based on a listing. Otherwise it lacks what other machines and earlier releases
    /// have stored.
    is_listed: bool,
    /// Nothing has been deleted since this process listed the blocks.
    #[serde(skip)]
    is_current: bool,
}

/// A persistent count of the bytes that the inner backend holds.
pub(super) struct UnpackedBytes {
    path: PathBuf,
    count: Mutex<Count>,
    /// The count that the file holds.
    saved: Mutex<Count>,
}

impl UnpackedBytes {
    /// A missing or damaged file starts the count at zero.
    pub fn load(dir: &Path) -> Self {
        let path = dir.join(FILE_NAME);
        let text = std::fs::read(&path).unwrap_or_default();
        let count = serde_json::from_slice(&text).unwrap_or_default();
        Self { path, count: Mutex::new(count), saved: Mutex::new(count) }
    }

    pub fn add(&self, bytes: u64) {
        let mut count = self.count.lock();
        count.bytes = count.bytes.saturating_add(bytes);
    }

    /// Derives the count from the backend's own `usage`, if that has a figure. The figure includes
    /// the `packed_bytes`.
    pub fn record_usage(&self, usage: &Usage, packed_bytes: u64) {
        if let Some(used) = usage.used_bytes {
            let bytes = used.saturating_sub(packed_bytes);
            *self.count.lock() = Count { bytes, is_listed: true, is_current: true };
        }
    }

    /// Marks the count as out of date, so that the next [`Self::recount`] corrects it.
    pub fn record_deletion(&self) {
        self.count.lock().is_current = false;
    }

    /// Returns the count plus the `packed_bytes`. While the count is not based on a listing,
    /// returns at least `estimate`.
    pub fn total(&self, packed_bytes: u64, estimate: u64) -> u64 {
        let count = *self.count.lock();
        let total = count.bytes.saturating_add(packed_bytes);
        if count.is_listed { total } else { total.max(estimate) }
    }

    /// Corrects the count by listing the blocks of `backend`. That is skipped if the count is
    /// current, or if the backend reports its own usage.
    pub async fn recount(
        &self,
        backend: &dyn Backend,
        packed_bytes: u64,
    ) -> Result<(), BackendError> {
        if !self.count.lock().is_current {
            self.record_usage(&backend.usage().await?, packed_bytes);
        }

        let initial_count = *self.count.lock();
        if initial_count.is_current {
            return Ok(());
        }

        let mut listed_bytes = 0u64;
        let mut cursor = None;
        loop {
            let page = backend.list(cursor.as_deref(), BLOCKS_PER_PAGE).await?;
            progress::report();
            listed_bytes += page.blocks.iter().map(|(_, len)| len).sum::<u64>();
            if page.next.is_none() || page.next == cursor {
                break;
            }
            cursor = page.next;
        }

        let mut count = self.count.lock();
        // Blocks that were uploaded during the listing may now be counted twice. If there are any,
        // the count stays out of date, so that the next garbage collection lists again.
        let added_bytes = count.bytes.saturating_sub(initial_count.bytes);
        *count = Count {
            bytes: listed_bytes + added_bytes,
            is_listed: true,
            is_current: added_bytes == 0,
        };
        Ok(())
    }

    /// Writes the count to its file if it has changed. A failure is only logged.
    pub fn save(&self) {
        let mut saved = self.saved.lock();
        let count = *self.count.lock();
        if count == *saved {
            return;
        }

        let text = serde_json::to_vec(&count).map_err(std::io::Error::other);
        match text.and_then(|text| std::fs::write(&self.path, text)) {
            Ok(()) => *saved = count,
            Err(error) => tracing::debug!(%error, "cannot save the size of the unpacked blocks"),
        }
    }
}

impl Drop for UnpackedBytes {
    fn drop(&mut self) {
        self.save();
    }
}
