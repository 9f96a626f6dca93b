//! A compaction filter that drops an *expired* key range: rows that are no longer needed, such as
//! the marks of changes that a checkpoint has stored. Deleting the rows with tombstones would cost
//! as much as writing them.
//!
//! Because the filter sees each row of a compaction, it also serves to abort one on shutdown.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use fjall::Slice;
use fjall::compaction::filter::{
    CompactionFilter, CompactionFilterResult, Context, Factory, ItemAccessor, Verdict,
};

/// The expired keys. Not persisted across restarts. Uses the standard mutex, because fjall requires
/// an unwind-safe lock.
#[derive(Clone, Default)]
pub(super) struct ExpiredRange {
    keys: Arc<Mutex<Option<Range<Slice>>>>,
    is_aborted: Arc<AtomicBool>,
}

impl ExpiredRange {
    /// Lets later compactions drop `keys`, in place of any range that was set before.
    pub fn set(&self, keys: Range<Slice>) {
        *self.keys.lock().unwrap_or_else(PoisonError::into_inner) = Some(keys);
    }

    /// Makes running compactions fail, since fjall cannot cancel them. Their input tables are
    /// unchanged, but the engine accepts no more writes.
    pub fn abort_compactions(&self) {
        self.is_aborted.store(true, Ordering::Relaxed);
    }

    /// Returns a function that assigns this filter to every keyspace.
    pub fn filters(&self) -> Arc<dyn Fn(&str) -> Option<Arc<dyn Factory>> + Send + Sync> {
        let expired = self.clone();
        Arc::new(move |_| Some(Arc::new(expired.clone())))
    }
}

impl Factory for ExpiredRange {
    fn name(&self) -> &'static str {
        "expired"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        let keys = self.keys.lock().unwrap_or_else(PoisonError::into_inner).clone();
        Box::new(Filter { keys, is_aborted: Arc::clone(&self.is_aborted) })
    }
}

/// The filter of one compaction, with the keys that were expired when the compaction began.
struct Filter {
    keys: Option<Range<Slice>>,
    is_aborted: Arc<AtomicBool>,
}

impl CompactionFilter for Filter {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> CompactionFilterResult {
        if self.is_aborted.load(Ordering::Relaxed) {
            return Err(std::io::Error::other(
                "compaction cancelled; it runs again at the next open",
            )
            .into());
        }
        let expired = self.keys.as_ref().is_some_and(|keys| keys.contains(item.key()));
        Ok(if expired { Verdict::Destroy } else { Verdict::Keep })
    }
}
