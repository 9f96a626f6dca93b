//! Rows that the embedded engine drops when it compacts their tables: a tombstone for each
//! would cost as much as the row did.

use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};

use fjall::Slice;
use fjall::compaction::filter::{
    CompactionFilter, CompactionFilterResult, Context, Factory, ItemAccessor, Verdict,
};

/// Their keys. Not kept over a restart. (Fjall wants a lock that is safe to unwind through.)
#[derive(Clone, Default)]
pub(super) struct Expired(Arc<Mutex<Option<Range<Slice>>>>);

impl Expired {
    pub fn set(&self, keys: Range<Slice>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(keys);
    }

    /// The same for each keyspace.
    pub fn filters(&self) -> Arc<dyn Fn(&str) -> Option<Arc<dyn Factory>> + Send + Sync> {
        let expired = self.clone();
        Arc::new(move |_| Some(Arc::new(expired.clone())))
    }
}

impl Factory for Expired {
    fn name(&self) -> &'static str {
        "expired"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(Filter(self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()))
    }
}

struct Filter(Option<Range<Slice>>);

impl CompactionFilter for Filter {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> CompactionFilterResult {
        let expired = self.0.as_ref().is_some_and(|keys| keys.contains(item.key()));
        Ok(if expired { Verdict::Destroy } else { Verdict::Keep })
    }
}
