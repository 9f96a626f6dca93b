//! Limits the rate at which blocks are downloaded.

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::Semaphore;

use super::around::{Around, Attempt};
use crate::backends::error::BackendError;
use crate::backends::operation::Operation;
use crate::backends::pacing::VariableRate;
use crate::runtime::progress;
use crate::types::input::timetable::Timetable;

/// A read is charged when its size is known, so this many can overdraw the rate together.
const CONCURRENT_READS: usize = 4;

/// Applies the download limits of `bandwidth=`.
pub(crate) struct DownloadLimit {
    timetable: Timetable,
    rate: VariableRate,
    reads: Semaphore,
}

impl DownloadLimit {
    pub fn new(timetable: Timetable) -> Self {
        Self { timetable, rate: VariableRate::default(), reads: Semaphore::new(CONCURRENT_READS) }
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
        let rate = self.rate.at(self.timetable.now().download);
        let Some(rate) = rate.filter(|_| operation == Operation::Get) else {
            return attempt().await;
        };
        // The reads that hold the permits have timeouts of their own.
        let _permit = progress::paused(self.reads.acquire()).await.ok();
        rate.turn(0).await;
        attempt().await
    }

    fn received(&self, bytes: Bytes) -> Bytes {
        if let Some(rate) = self.rate.at(self.timetable.now().download) {
            rate.reserve(bytes.len() as u64);
        }
        bytes
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::time::Instant;

    use super::*;
    use crate::backends::wrap::Wrapped;
    use crate::backends::{Backend, MemoryBackend};
    use crate::types::Block;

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
