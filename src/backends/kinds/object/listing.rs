//! Resumes a listing after a given key, without listing a folder again for each page.
//!
//! The lister is kept open at the end of a page and reused for the next one. If it is no longer
//! available, the listing restarts after the key, or skips the keys up to it on a store that has no
//! `start_after` option.

use std::time::{Duration, Instant};

use futures_util::TryStreamExt;
use opendal::options::ListOptions;
use opendal::{Entry, Lister, Operator};
use parking_lot::Mutex;

/// Maximum number of objects requested from the store per page.
const STORE_PAGE_MAX: usize = 1000;
/// Maximum number of paused listings. The oldest is dropped first.
const PAUSED_MAX: usize = 4;
/// A listing paused for longer than this is too stale to resume.
const PAUSED_TTL: Duration = Duration::from_mins(10);

/// Open listers, each holding the store's continuation token, indexed by the last key returned.
#[derive(Default)]
pub(crate) struct PausedListings(Mutex<Vec<PausedListing>>);

struct PausedListing {
    last_key: String,
    paused_at: Instant,
    lister: Lister,
}

impl PausedListings {
    /// Removes and returns the lister that was paused at `key`, unless it has expired.
    fn take(&self, key: &str) -> Option<Lister> {
        let mut paused = self.0.lock();
        paused.retain(|listing| listing.paused_at.elapsed() < PAUSED_TTL);
        let index = paused.iter().position(|listing| listing.last_key == key)?;
        Some(paused.remove(index).lister)
    }

    fn put(&self, key: String, lister: Lister) {
        let mut paused = self.0.lock();
        if paused.len() >= PAUSED_MAX {
            paused.remove(0);
        }
        paused.push(PausedListing { last_key: key, paused_at: Instant::now(), lister });
        debug_assert!(paused.len() <= PAUSED_MAX, "too many paused listings");
    }
}

/// A listing in key order.
pub(crate) struct Listing<'p> {
    lister: Lister,
    /// Keys up to and including this one were returned on earlier pages and are skipped.
    skip_through: Option<String>,
    /// Where to keep the lister between pages.
    paused: &'p PausedListings,
}

impl Listing<'_> {
    pub async fn next(&mut self) -> Result<Option<Entry>, opendal::Error> {
        loop {
            let Some(entry) = self.lister.try_next().await? else { return Ok(None) };
            let was_returned =
                self.skip_through.as_deref().is_some_and(|last| entry.path() <= last);
            if !was_returned {
                return Ok(Some(entry));
            }
        }
    }

    /// Pauses the listing, so that a later request for the keys after `key` can resume it.
    pub fn pause(self, key: String) {
        self.paused.put(key, self.lister);
    }
}

impl PausedListings {
    /// Lists the objects under `folder` whose keys sort after `key`, fetching about `page_size`
    /// per request.
    pub(crate) async fn list_after(
        &self,
        operator: &Operator,
        folder: &str,
        key: Option<String>,
        page_size: usize,
    ) -> Result<Listing<'_>, opendal::Error> {
        if let Some(lister) = key.as_deref().and_then(|key| self.take(key)) {
            return Ok(Listing { lister, skip_through: None, paused: self });
        }

        let supports_start_after = operator.info().capability().list_with_start_after;
        let (start_after, skip_through) =
            if supports_start_after { (key, None) } else { (None, key) };
        let limit = Some(page_size.min(STORE_PAGE_MAX));
        let options = ListOptions { limit, start_after, recursive: true, ..ListOptions::default() };
        let lister = operator.lister_options(folder, options).await?;
        Ok(Listing { lister, skip_through, paused: self })
    }
}

/// Returns whether `key` may sort after `cursor`, or is a folder that may hold such a key.
pub(crate) fn may_follow(key: &str, cursor: &str) -> bool {
    key > cursor || (key.ends_with('/') && cursor.starts_with(key))
}
