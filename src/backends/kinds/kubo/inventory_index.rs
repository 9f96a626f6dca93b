//! The local index from a block to the inventories that list it.
//!
//! An inventory is a list of blocks that share one Kubo pin (see `inventory`). Kubo cannot be asked
//! which inventory lists a block, so this index caches that mapping. It is stale after opening, and
//! after any pin change with an unknown outcome, until the pins are listed again.
//!
//! The pack layout needs the same lookup, so its [`Index`] is reused. Each inventory is entered as
//! a pack, whose name is the CID of the inventory's holder. Offsets are unused.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use cairnfs_base::types::{Cid, cid};
use tokio::sync::Mutex;
use uuid::Uuid;

use super::inventory::Row;
use crate::backend::ListPage;
use crate::check;
use crate::error::{BackendError, ErrorKind, Result};
use crate::layout::pack::{BlockLocation, Index, label};

/// Cached contents of a folder's inventories, keyed by holder CID.
pub(crate) struct InventoryIndex {
    pub(super) index: Index,
    /// Identifies the saved index as this folder's. It is derived from the folder's name.
    backend_id: Uuid,
    /// When Kubo's pins were last listed. The lock is held while listing pins or rewriting
    /// inventories.
    pub(super) listed_at: Mutex<Option<Instant>>,
    /// Number of events that may have changed Kubo's pins without updating the index.
    pub(super) invalidations: AtomicU64,
    /// Value of `invalidations` when the pins were last listed.
    pub(super) invalidations_at_listing: AtomicU64,
}

/// Guard for a pin change in progress. Dropping it without calling `confirm` marks the index stale,
/// because the outcome is unknown.
pub(crate) struct PinChange<'t> {
    /// The counter to increment on drop, or `None` once the change is confirmed.
    invalidations: Option<&'t AtomicU64>,
}

impl PinChange<'_> {
    /// Records that the change succeeded and that the index reflects it.
    pub fn confirm(mut self) {
        self.invalidations = None;
    }
}

impl Drop for PinChange<'_> {
    fn drop(&mut self) {
        if let Some(invalidations) = self.invalidations {
            invalidations.fetch_add(1, Ordering::AcqRel);
        }
    }
}

fn index_error(error: &std::io::Error) -> BackendError {
    BackendError::new(ErrorKind::Other, format!("Kubo inventory index: {error}"))
}

impl InventoryIndex {
    /// Opens the index of `folder`, stored in `dir`.
    ///
    /// # Errors
    /// `Other` if the index cannot be created, for example for lack of space.
    pub fn open(folder: &str, dir: Option<&Path>) -> Result<Self> {
        let hash = cid::sha256(format!("cairn inventories {folder}").as_bytes());
        let mut backend_id = [0; 16];
        backend_id.copy_from_slice(&hash[..16]);
        let backend_id = Uuid::from_bytes(backend_id);
        let index = Index::open(dir, backend_id).map_err(|error| index_error(&error))?;
        // The counters differ, so the index starts out stale.
        let invalidations = AtomicU64::new(1);
        let invalidations_at_listing = AtomicU64::new(0);
        Ok(Self {
            index,
            backend_id,
            listed_at: Mutex::default(),
            invalidations,
            invalidations_at_listing,
        })
    }

    /// Returns a guard for a pin change that is about to start.
    pub fn begin_change(&self) -> PinChange<'_> {
        PinChange { invalidations: Some(&self.invalidations) }
    }

    /// Returns whether Kubo may have pins that the index does not know about.
    pub fn is_stale(&self) -> bool {
        self.invalidations_at_listing.load(Ordering::Acquire)
            != self.invalidations.load(Ordering::Acquire)
    }

    /// Adds a pinned inventory to the index.
    pub fn add(&self, holder: &Cid, rows: &[Row]) -> Result<()> {
        // The index takes the contents of a pack as a `Label`, which is its table of blocks.
        let to_label_row = |(id, len): &Row| label::Row { cid: *id, offset: 0, len: *len as u32 };
        let bytes = rows.iter().map(|(_, len)| len).sum();
        let rows = rows.iter().map(to_label_row).collect();
        let label = label::Label { backend: self.backend_id, created: 0, rows, end: 0 };
        self.index.add(&holder.to_string(), bytes, &label).map_err(|error| index_error(&error))
    }

    /// Returns the entries of block `id` in the inventories. The `pack` of an entry is the key of
    /// its inventory.
    pub(super) fn entries_of(&self, id: &Cid) -> Result<Vec<BlockLocation>> {
        self.index.find_all(id).map_err(|error| index_error(&error))
    }

    /// Returns whether any indexed inventory lists block `id`.
    pub fn has(&self, id: &Cid) -> Result<bool> {
        Ok(!self.entries_of(id)?.is_empty())
    }

    /// Lists up to `limit` blocks in digest order, starting after the cursor `after`. An empty
    /// cursor starts at the first block.
    pub fn page(&self, after: &str, limit: usize) -> Result<ListPage> {
        let invalid_cursor_error = |_| check::invalid_cursor(after);
        let after: Option<Cid> = if after.is_empty() {
            None
        } else {
            Some(after.parse().map_err(invalid_cursor_error)?)
        };
        let blocks = self.index.page(after.as_ref(), limit).map_err(|error| index_error(&error))?;
        let next = match blocks.last() {
            Some((last, _)) if blocks.len() == limit => Some(last.to_string()),
            _ => None,
        };
        Ok(ListPage { blocks, next })
    }
}
