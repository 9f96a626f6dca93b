//! Limits the rate at which a backend is read.
//!
//! The limit follows a timetable, so it can vary with the time of day. The HTTP client applies it
//! to responses while they arrive. Any other backend is charged for each read once that has ended,
//! and the next read waits until the charge has been paid off.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use async_trait::async_trait;
use cairnfs_base::runtime::progress;
use cairnfs_base::types::input::timetable::Timetable;
use tokio::sync::Semaphore;

use super::around::{Around, Attempt};
use crate::error::BackendError;
use crate::operation::Operation;
use crate::pacing::{DownloadRate, Rate, with_download_rate};

/// Maximum number of concurrent reads from a backend that does not use HTTP. Such a read is charged
/// only when it ends, so this bounds by how much the rate can be exceeded.
const CONCURRENT_READS: usize = 4;

/// Applies the download limits of `bandwidth=`.
pub(super) struct DownloadLimit {
    rate: Arc<DownloadRate>,
    reads: Semaphore,
}

impl DownloadLimit {
    pub fn new(timetable: Timetable) -> Self {
        let rate = Arc::new(DownloadRate { timetable, ..DownloadRate::default() });
        Self { rate, reads: Semaphore::new(CONCURRENT_READS) }
    }

    /// Returns the limiter that whole calls are charged to. There is none if the HTTP client paces
    /// the responses itself.
    fn per_call_rate(&self) -> Option<Arc<Rate>> {
        let rate = self.rate.now()?;
        if self.rate.paces_http.load(Ordering::Relaxed) { None } else { Some(rate) }
    }
}

#[async_trait]
impl Around for DownloadLimit {
    async fn around<T: Send + 'static>(
        &self,
        operation: Operation,
        _: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T, BackendError> {
        let call = || with_download_rate(Arc::clone(&self.rate), attempt());
        let rate = match self.per_call_rate() {
            Some(rate) if operation == Operation::Get => rate,
            _ => return call().await,
        };

        // Waiting for a permit does not count as a stall, because the reads that hold the permits
        // have timeouts of their own.
        let _permit = progress::paused(self.reads.acquire()).await.ok();
        // Acquiring no bytes waits for the charges of earlier reads. `consumed` charges this one.
        rate.acquire(0).await;
        call().await
    }

    fn consumed(&self, bytes: u64) {
        if let Some(rate) = self.per_call_rate() {
            rate.reserve(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::types::Block;
    use tokio::time::Instant;

    use super::*;
    use crate::wrap::Wrapped;
    use crate::{Backend, MemoryBackend};

    #[tokio::test(start_paused = true)]
    async fn http_responses_of_any_call_wait_for_the_limit_once() {
        let limit = DownloadLimit::new("off:1MiB".parse().unwrap());
        let download = || -> futures_util::future::BoxFuture<'_, Result<(), BackendError>> {
            Box::pin(async {
                for _ in 0..=10 {
                    crate::pacing::admit_download(1 << 20).await;
                }
                Ok(())
            })
        };

        let start = Instant::now();
        limit.around(Operation::Compact, 0, &download).await.unwrap();
        assert_eq!(start.elapsed().as_secs(), 10);
        limit.received(vec![0; 11 << 20].into());
        limit.around(Operation::Get, 0, &download).await.unwrap();
        assert_eq!(start.elapsed().as_secs(), 21);
    }

    #[tokio::test(start_paused = true)]
    async fn only_downloads_wait_for_the_limit() {
        let limit = DownloadLimit::new("off:1MiB".parse().unwrap());
        let backend = Wrapped::new(Arc::new(MemoryBackend::new("m")), limit);
        let blocks: Vec<Block> = (0..20).map(|n| Block::raw(vec![n; 1 << 20].into())).collect();
        let start = Instant::now();
        backend.put_many(&blocks).await.unwrap();
        assert_eq!(start.elapsed().as_secs(), 0);
        let reads = blocks.iter().map(|block| backend.get(&block.cid, None));
        futures_util::future::try_join_all(reads).await.unwrap();
        assert!((16..=20).contains(&start.elapsed().as_secs()), "{:?}", start.elapsed());
    }
}
