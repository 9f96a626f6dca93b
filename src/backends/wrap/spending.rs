//! Counts billable requests and downloaded bytes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use cairnfs_base::types::Cid;

use super::around::{Around, Attempt};
use crate::error::BackendError;
use crate::operation::Operation;
use crate::pacing::{BillableUsage, with_usage};

/// Billable usage accumulated since the last [`Meter::take`].
#[derive(Debug, Default)]
pub struct Meter {
    usage: Arc<BillableUsage>,
}

impl Meter {
    /// Returns `(requests, bytes downloaded)` and resets both counters.
    #[must_use]
    pub fn take(&self) -> (u64, u64) {
        let BillableUsage { requests, bytes_out, .. } = self.usage.as_ref();
        (requests.swap(0, Ordering::Relaxed), bytes_out.swap(0, Ordering::Relaxed))
    }

    /// Adds `amount` to `counter`, unless the HTTP client measures the real usage.
    fn estimate(&self, counter: &AtomicU64, amount: usize) {
        if !self.usage.is_measured.load(Ordering::Relaxed) {
            counter.fetch_add(amount as u64, Ordering::Relaxed);
        }
    }
}

/// Counts the HTTP requests and downloaded bytes of all calls. Without HTTP, it counts one request
/// per block stored or checked and one for any other call, and the bytes of the blocks read.
pub struct Spending(Arc<Meter>);

impl Spending {
    /// Creates the middleware. The caller keeps a clone of `meter` to read it.
    #[must_use]
    pub fn new(meter: Arc<Meter>) -> Self {
        Self(meter)
    }
}

#[async_trait]
impl Around for Spending {
    async fn around<T: Send + 'static>(
        &self,
        operation: Operation,
        _: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T, BackendError> {
        // `before` counts these operations per block.
        if !matches!(operation, Operation::Put | Operation::PutMany | Operation::Presence) {
            self.0.estimate(&self.0.usage.requests, 1);
        }
        with_usage(Arc::clone(&self.0.usage), attempt()).await
    }

    async fn before(&self, cids: &[Cid]) -> Result<(), BackendError> {
        self.0.estimate(&self.0.usage.requests, cids.len());
        Ok(())
    }

    fn consumed(&self, bytes: u64) {
        self.0.estimate(&self.0.usage.bytes_out, bytes as usize);
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::types::Block;

    use super::*;
    use crate::backend::Backend;
    use crate::kinds::memory::MemoryBackend;
    use crate::wrap::around::Wrapped;

    #[tokio::test]
    async fn requests_are_counted_by_block_and_bytes_as_they_are_read() {
        let meter = Arc::new(Meter::default());
        let inner = Arc::new(MemoryBackend::new("m"));
        let backend = Wrapped::new(inner, Spending::new(Arc::clone(&meter)));
        let blocks = [Block::raw("one".into()), Block::raw("three".into())];
        backend.put_many(&blocks).await.unwrap();
        assert_eq!(meter.take(), (2, 0));

        backend.presence(&[blocks[0].cid, blocks[1].cid]).await.unwrap();
        backend.get(&blocks[1].cid, None).await.unwrap();
        backend.get(&blocks[0].cid, Some(1..3)).await.unwrap();
        assert_eq!(meter.take(), (4, 7));
        assert!(backend.get(&Block::raw("none".into()).cid, None).await.is_err());
        backend.names("").await.unwrap();
        backend.delete(&blocks[0].cid).await.unwrap();
        assert_eq!((meter.take(), meter.take()), ((3, 0), (0, 0)));
    }
}
