//! Turns a server's streamed pin list into pages of blocks.
//!
//! Neither Kubo nor IPFS Cluster paginates, so one response is kept open between pages and read
//! incrementally. Kubo streams from a snapshot of its index (130 bytes per pin) and holds no lock.
//!
//! If the stream is lost, the listing restarts and skips past the cursor. This requires pins to
//! arrive in the order of the server's index; any other order is an error.
//!
//! A pin does not name a block directly, but its holder. See the module `holder`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use cairnfs_base::types::Cid;
use parking_lot::Mutex;
use serde::Deserialize;

use super::holder::{Holders, NamePin};
use crate::backend::ListPage;
use crate::check;
use crate::error::{BackendError, ErrorKind, Result};
use crate::http::rpc::RpcResponse;

/// Maximum blocks per page, regardless of the requested limit.
const PAGE_MAX: usize = 10_000;
/// Idle time after which an unfinished listing is dropped.
const LISTING_TTL: Duration = Duration::from_mins(1);

/// Pin metadata key for the block length, on servers that support metadata.
pub(crate) const LENGTH: &str = "cairn-length";

/// One line of Kubo's `pin/ls` or Cluster's `/allocations` response.
#[derive(Deserialize)]
pub(crate) struct Pin {
    #[serde(default, alias = "Cid")]
    pub cid: String,
    #[serde(default, alias = "Name")]
    pub name: String,
    #[serde(default)]
    pub metadata: Option<BTreeMap<String, String>>,
}

impl Pin {
    /// Returns the block length from the pin's metadata, if present.
    pub fn length(&self) -> Option<u64> {
        self.metadata.as_ref()?.get(LENGTH)?.parse().ok()
    }

    /// Decodes the pin as a name in this folder. Returns `None` for any other pin.
    pub fn as_name(&self, holders: &Holders, prefix: &str) -> Option<NamePin> {
        if !self.name.starts_with(prefix) {
            return None;
        }

        let holder = self.cid.parse::<Cid>().ok();
        let name_pin = holder.and_then(|holder| holders.name_of(&self.name, &holder));
        if name_pin.is_none() {
            tracing::warn!(
                cid = self.cid,
                name = self.name,
                "ignoring a pin that has a Cairn name but is not a valid name holder"
            );
        }
        name_pin
    }
}

/// A backend that stores names as pins.
#[async_trait]
pub(crate) trait NameStore: Send + Sync {
    /// Returns the pin namespace of the backend's folder.
    fn holders(&self) -> &Holders;
    /// Returns the pins of names that start with `prefix`.
    async fn name_pins(&self, prefix: &str) -> Result<Vec<NamePin>>;
    /// Durably pins a name's holder. If `is_listed`, the pin already exists and is only confirmed.
    async fn pin_name(&self, pin_name: &str, holder: &Cid, is_listed: bool) -> Result<()>;
    /// Removes a pin. Returns `false` if it did not exist.
    async fn unpin(&self, holder: &Cid) -> Result<bool>;
}

/// A backend that streams its list of block pins.
#[async_trait]
pub(crate) trait Pinned: NameStore {
    /// Returns the address for display, without secrets.
    fn display_url(&self) -> &str;
    /// Returns the sort key of a CID in the server's pin index.
    fn order(&self, id: &Cid) -> Vec<u8>;
    /// Streams the block pins, possibly mixed with other pins, in index order.
    async fn pins(&self) -> Result<Pins>;
}

/// A stream of pins.
pub(crate) struct Pins(pub(crate) RpcResponse);

impl Pins {
    /// Returns this folder's next block pin as `(holder, block CID, length)`.
    pub async fn next(&mut self, holders: &Holders) -> Result<Option<(Cid, Cid, u64)>> {
        while let Some(pin) = self.0.line::<Pin>().await? {
            let Ok(holder) = pin.cid.parse::<Cid>() else { continue };
            if let Some((id, len)) = holders.block_of(&holder) {
                return Ok(Some((holder, id, pin.length().unwrap_or(len))));
            }
        }
        Ok(None)
    }

    /// Returns this folder's next inventory pin as `(holder, inventory CID)`.
    pub async fn next_inventory(&mut self, holders: &Holders) -> Result<Option<(Cid, Cid)>> {
        while let Some(holder) = self.next_pin().await? {
            if let Some(id) = holders.inventory_of(&holder) {
                return Ok(Some((holder, id)));
            }
        }
        Ok(None)
    }

    /// Returns the next pinned CID.
    pub async fn next_pin(&mut self) -> Result<Option<Cid>> {
        while let Some(pin) = self.0.line::<Pin>().await? {
            if let Ok(id) = pin.cid.parse() {
                return Ok(Some(id));
            }
        }
        Ok(None)
    }
}

/// Returns the error for a server whose pins do not arrive in index order.
fn unordered_pins_error(store: &dyn Pinned) -> BackendError {
    let message = format!(
        "the listing of {} was interrupted and cannot resume because its pins are unordered; \
         restart the listing",
        store.display_url()
    );
    BackendError::new(ErrorKind::Other, message)
}

/// An open pin stream, paused between pages.
struct Listing {
    pins: Pins,
    /// Holder of the last block returned.
    cursor: Cid,
    paused_at: Instant,
}

/// Keeps at most one paused listing per backend.
#[derive(Default)]
pub(crate) struct Listings {
    paused: Mutex<Option<Listing>>,
}

impl Listings {
    /// Drops the paused listing if it has been idle for [`LISTING_TTL`].
    pub fn forget_old(&self) {
        let mut paused = self.paused.lock();
        if paused.as_ref().is_some_and(|listing| listing.paused_at.elapsed() >= LISTING_TTL) {
            *paused = None;
        }
    }

    /// Returns one page. The cursor is the holder of the previous page's last block.
    pub async fn page(
        &self,
        store: &dyn Pinned,
        from: Option<&str>,
        limit: usize,
    ) -> Result<ListPage> {
        let limit = limit.clamp(1, PAGE_MAX);
        let Some(text) = from else {
            return self.read_page(store, store.pins().await?, None, limit).await;
        };

        let invalid_cursor = || check::invalid_cursor(text);
        let cursor = text.parse::<Cid>().map_err(|_| invalid_cursor())?;
        store.holders().block_of(&cursor).ok_or_else(invalid_cursor)?;

        let paused = self.paused.lock().take().filter(|listing| listing.cursor == cursor);
        if let Some(listing) = paused {
            // The stream may have been closed, for example by a Kubo restart.
            match self.read_page(store, listing.pins, None, limit).await {
                Ok(page) => return Ok(page),
                Err(error) => tracing::debug!(%error, "pin stream failed; restarting the listing"),
            }
        }
        self.read_page(store, store.pins().await?, Some(&cursor), limit).await
    }

    /// Reads one page from `pins`, first skipping up to and including `after` if it is given.
    async fn read_page(
        &self,
        store: &dyn Pinned,
        mut pins: Pins,
        after: Option<&Cid>,
        limit: usize,
    ) -> Result<ListPage> {
        let mut page = ListPage::default();
        let cursor_key = after.map(|id| store.order(id));
        let mut previous_key = Vec::new();
        while let Some((holder, id, len)) = pins.next(store.holders()).await? {
            // Skipping to the cursor is correct only if the keys ascend, so verify that they do.
            if let Some(cursor_key) = &cursor_key {
                let key = store.order(&holder);
                if previous_key >= key {
                    return Err(unordered_pins_error(store));
                }

                previous_key = key;
                if previous_key <= *cursor_key {
                    continue;
                }
            }

            page.blocks.push((id, len));
            if page.blocks.len() == limit {
                page.next = Some(holder.to_string());
                let listing = Listing { pins, cursor: holder, paused_at: Instant::now() };
                *self.paused.lock() = Some(listing);
                return Ok(page);
            }
        }

        Ok(page)
    }
}
