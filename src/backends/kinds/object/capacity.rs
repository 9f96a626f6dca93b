//! Enforces `capacity=` on backends that do not report their own usage.
//!
//! The usage has two parts. The size of the packs is reported by the pack index. The size of the
//! separate block objects is computed once after opening, by a background listing, and is then
//! updated on every put and delete. Blocks that other processes write after the listing are not
//! counted until the backend is reopened.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use cairnfs_base::types::Block;
use futures_util::stream::{StreamExt, TryStreamExt, iter};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::bucket::{Bucket, StorageSpace};
use super::keys::key_of_cid;
use super::store::CONCURRENCY;
use crate::backend::Usage;
use crate::error::{BackendError, ErrorKind, Result};
use crate::operation::may_use_reserve;
use crate::pacing::{request_rate, with_request_rate};

/// Blocks per listing page.
const BLOCKS_PER_PAGE: usize = 1000;

/// Running total of the bytes stored on a backend.
pub(super) struct UsageCounter {
    capacity: Option<u64>,
    /// Bytes in packs, as reported by the pack index.
    packed_bytes: AtomicU64,
    state: Mutex<State>,
    /// Whether the listing has ended, in success or failure.
    listing_ended: watch::Sender<bool>,
}

#[derive(Default)]
struct State {
    /// The total size of the separate block objects counted so far, in bytes.
    object_bytes: u64,
    /// Whether the listing is running or has finished.
    listing_started: bool,
    phase: Phase,
}

/// Progress of the initial listing. A put or delete adjusts the total only if its key has already
/// been listed; the listing picks up the other changes itself.
#[derive(Default)]
enum Phase {
    /// No page has been listed.
    #[default]
    NotStarted,
    /// The keys up to and including this one have been counted.
    UpTo(String),
    /// The listing is complete.
    Complete,
}

impl UsageCounter {
    pub fn new(capacity: Option<u64>) -> Self {
        let listing_ended = watch::Sender::new(false);
        Self { capacity, packed_bytes: AtomicU64::new(0), state: Mutex::default(), listing_ended }
    }

    /// Returns whether a capacity is set. Without one, nothing is counted.
    pub fn is_enabled(&self) -> bool {
        self.capacity.is_some()
    }

    /// Returns the bytes used, or `None` until the listing has finished.
    pub fn used_bytes(&self) -> Option<u64> {
        let state = self.state.lock();
        let used = state.object_bytes.saturating_add(self.packed_bytes.load(Ordering::Relaxed));
        matches!(state.phase, Phase::Complete).then_some(used)
    }

    /// Sets the number of bytes stored in packs.
    pub fn set_packed_bytes(&self, bytes: u64) {
        self.packed_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Applies `change` to the total, if the listing has already counted `key`.
    fn adjust(&self, key: &str, change: impl FnOnce(u64) -> u64) {
        if !self.is_enabled() {
            return;
        }

        let mut state = self.state.lock();
        let is_counted = match &state.phase {
            Phase::NotStarted => false,
            Phase::UpTo(last) => key <= last.as_str(),
            Phase::Complete => true,
        };
        if is_counted {
            state.object_bytes = change(state.object_bytes);
        }
    }

    /// Records that an object was written.
    pub fn record_write(&self, key: &str, bytes: u64) {
        self.adjust(key, |used| used.saturating_add(bytes));
    }

    /// Records that an object was deleted.
    pub fn record_delete(&self, key: &str, bytes: u64) {
        self.adjust(key, |used| used.saturating_sub(bytes));
    }

    /// Adds a page of the listing. `last` is its last key, or `None` if it is the final page.
    fn add_page(&self, bytes: u64, last: Option<String>) {
        let mut state = self.state.lock();
        debug_assert!(
            !matches!(state.phase, Phase::Complete),
            "a page follows the end of the listing"
        );
        state.object_bytes = state.object_bytes.saturating_add(bytes);
        state.phase = match last {
            Some(key) => Phase::UpTo(key),
            None => Phase::Complete,
        };
    }

    /// Marks the listing as started. Returns `false` if another caller has already done so.
    fn mark_started(&self) -> bool {
        let mut state = self.state.lock();
        let is_first = !state.listing_started;
        state.listing_started = true;
        is_first
    }

    /// Resets the counter so that the next caller restarts the listing.
    fn reset(&self) {
        *self.state.lock() = State::default();
    }
}

/// Returns the usage of a backend within its `capacity=`, on storage that reports `space`.
pub(super) fn usage(bucket: &Arc<Bucket>, capacity: Option<u64>, space: StorageSpace) -> Usage {
    let StorageSpace { total, free } = space;
    let Some(capacity) = capacity else {
        // The storage may be shared, so Cairn's own usage is taken from the replica records.
        return Usage { used_bytes: None, capacity_bytes: total, available_bytes: free };
    };

    start_listing(bucket);
    let used_bytes = bucket.counter.used_bytes();

    // The tighter of the two limits applies: the setting, or the space that the storage reports.
    let available = |used| capacity.saturating_sub(used).min(free.unwrap_or(u64::MAX));
    let capacity_bytes = Some(capacity.min(total.unwrap_or(u64::MAX)));
    Usage { used_bytes, capacity_bytes, available_bytes: used_bytes.map(available) }
}

/// Starts the background listing if it is needed and has not started yet.
pub(super) fn start_listing(bucket: &Arc<Bucket>) {
    let counter = &bucket.counter;
    if !counter.is_enabled() {
        return;
    }
    if !counter.mark_started() {
        return;
    }

    counter.listing_ended.send_replace(false);
    let weak = Arc::downgrade(bucket);
    let rate = request_rate();
    tokio::spawn(async move {
        if let Err(error) = with_request_rate(rate, count_blocks(&weak)).await
            && let Some(bucket) = weak.upgrade()
        {
            let location = &bucket.store.description.location;
            tracing::warn!(place = location, %error, "cannot compute the backend's usage");
            bucket.counter.reset();
        }

        if let Some(bucket) = weak.upgrade() {
            bucket.counter.listing_ended.send_replace(true);
        }
    });
}

/// Lists all blocks, and adds each page to the bucket's counter.
async fn count_blocks(weak: &Weak<Bucket>) -> Result<()> {
    let mut from: Option<String> = None;
    loop {
        // Hold a strong reference for one page only, so that the listing stops when the backend is
        // dropped.
        let Some(bucket) = weak.upgrade() else { return Ok(()) };
        let page = bucket.list(from.as_deref(), BLOCKS_PER_PAGE).await?;
        let bytes = page.blocks.iter().map(|(_, len)| len).sum();
        let last = page.blocks.last().map(|(cid, _)| key_of_cid(cid));
        let listed_up_to = if page.next.is_some() { last } else { None };
        bucket.counter.add_page(bytes, listed_up_to);
        match page.next {
            Some(next) => from = Some(next),
            None => return Ok(()),
        }
    }
}

/// Checks that `blocks` fit within the capacity. Blocks that are already stored need no space.
///
/// # Errors
/// As [`refuse_beyond_capacity`], or if an existence check fails.
pub(super) async fn check_capacity(bucket: &Arc<Bucket>, blocks: &[Block]) -> Result<()> {
    // Looking for existing blocks costs requests, so it is done only if the total does not fit.
    match refuse_beyond_capacity(bucket, total_len(blocks)).await {
        Err(error) if error.kind == ErrorKind::Full => {}
        other => return other,
    }

    let unstored = unstored_blocks(bucket, blocks).await?;
    if unstored.is_empty() {
        return Ok(());
    }
    refuse_beyond_capacity(bucket, total_len(unstored)).await
}

fn total_len<'b>(blocks: impl IntoIterator<Item = &'b Block>) -> u64 {
    blocks.into_iter().map(|block| block.data.len() as u64).sum()
}

/// Returns the distinct `blocks` that have no object of the right length.
async fn unstored_blocks<'b>(bucket: &Bucket, blocks: &'b [Block]) -> Result<Vec<&'b Block>> {
    let mut cids = BTreeSet::new();
    let distinct: Vec<&Block> = blocks.iter().filter(|block| cids.insert(block.cid)).collect();
    let keys: Vec<_> = distinct.iter().map(|block| key_of_cid(&block.cid)).collect();
    let requests: Vec<_> = keys.iter().map(|key| bucket.length(key)).collect();
    let lengths = iter(requests).buffered(CONCURRENCY).try_collect::<Vec<_>>().await;
    let lengths = lengths.map_err(|error| bucket.fail("check for blocks in", error))?;

    let mut unstored = Vec::new();
    for (block, stored_len) in distinct.into_iter().zip(lengths) {
        if stored_len != Some(block.data.len() as u64) {
            unstored.push(block);
        }
    }
    Ok(unstored)
}

/// Checks that `bytes` more fit within the capacity, waiting for the initial listing if necessary.
///
/// # Errors
/// `Full` if they do not fit; `Unavailable` if the listing failed.
pub(super) async fn refuse_beyond_capacity(bucket: &Arc<Bucket>, bytes: u64) -> Result<()> {
    let counter = &bucket.counter;
    let Some(capacity) = counter.capacity else { return Ok(()) };
    if may_use_reserve() {
        return Ok(());
    }

    start_listing(bucket);
    let mut ended = counter.listing_ended.subscribe();
    while counter.used_bytes().is_none() && !*ended.borrow_and_update() {
        // The wait ends when the listing does, or at the caller's deadline.
        ended.changed().await.map_err(|error| {
            BackendError::new(ErrorKind::Unavailable, "the backend was closed").caused_by(error)
        })?;
    }

    let location = &bucket.store.description.location;
    let Some(used) = counter.used_bytes() else {
        let message = format!(
            "cannot enforce the capacity of {location}: its blocks could not be counted; see the log"
        );
        return Err(BackendError::new(ErrorKind::Unavailable, message));
    };
    if used.saturating_add(bytes) <= capacity {
        return Ok(());
    }

    let message = format!(
        "{location} holds {used} of the {capacity} bytes that its setting `capacity` allows"
    );
    Err(BackendError::new(ErrorKind::Full, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_comes_while_blocks_are_counted_is_counted_once() {
        let counter = UsageCounter::new(Some(100));
        counter.record_write("b", 1);
        assert_eq!(counter.used_bytes(), None);

        // The listing has seen `a` and `b`, but not yet `z`.
        counter.add_page(2, Some("m".into()));
        counter.record_write("c", 10);
        counter.record_write("z", 10);
        counter.record_delete("a", 1);
        counter.add_page(10, None);
        assert_eq!(counter.used_bytes(), Some(21));
        counter.record_delete("z", 10);
        counter.record_delete("z", 100);
        assert_eq!(counter.used_bytes(), Some(0));

        let none = UsageCounter::new(None);
        counter.set_packed_bytes(7);
        assert_eq!(counter.used_bytes(), Some(7));
        none.record_write("a", 1);
        assert!(!none.is_enabled() && none.used_bytes().is_none());
    }
}
