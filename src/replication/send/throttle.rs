//! Limits and measures the rate at which file data is uploaded to a backend.
//!
//! Each put first waits for the backend's rate limit. Two kinds of call are urgent, so they are
//! admitted separately and not measured: express puts, which must not wait behind large ones, and
//! `PutName` operations, which include the writes of journal records.
//!
//! The rate is measured over all concurrent puts together, because each of them gets only a part of
//! the link.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use async_trait::async_trait;
use cairnfs_backends::wrap::{Around, Attempt, Operation, is_express};
use cairnfs_backends::{Backend, BackendError, BackendSpec};
use cairnfs_base::types::BackendId;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Semaphore;

use super::upload_limit::UploadLimit;
use crate::machine::BackendTable;

/// The rate is reported after this many bytes, even while other puts are in flight.
const REPORT_BYTES: u64 = 16 << 20;

/// A measurement window: the bytes uploaded since `since` by all concurrent puts.
#[derive(Debug)]
struct Window {
    /// The number of puts that are running.
    in_flight: u32,
    since: Instant,
    bytes: u64,
}

/// Middleware for uploads of file data and journal records. Checkpoints bypass it, because they are
/// small and must not queue behind a long backlog.
pub(crate) struct Throttle {
    id: BackendId,
    /// Receives the measured rate.
    backend_table: Arc<RwLock<BackendTable>>,
    limit: Arc<UploadLimit>,
    /// Limits concurrent puts, to leave some of the backend's calls for reads. Two backends that
    /// repair each other must both stay readable. It is `None` unless the backend reads leaves on
    /// demand during a put, which is what makes a put run for long.
    put_permits: Option<Semaphore>,
    window: Mutex<Window>,
}

impl Throttle {
    /// `limit` is shared with the earlier handles of the backend, and takes the setting of `spec`.
    pub fn new(
        spec: &BackendSpec,
        backend: &dyn Backend,
        backend_table: Arc<RwLock<BackendTable>>,
        limit: Arc<UploadLimit>,
    ) -> Self {
        limit.set(spec.timetable());
        let window = Window { in_flight: 0, since: Instant::now(), bytes: 0 };

        // Three quarters of the calls that `wrap::standard` admits (twice `parallel_puts`).
        let max_puts = backend.capabilities().parallel_puts.max(1) * 3 / 2;
        Self {
            id: spec.id.clone(),
            backend_table,
            limit,
            put_permits: backend.leaves_from().map(|_| Semaphore::new(max_puts)),
            window: Mutex::new(window),
        }
    }

    /// Registers a put in the measurement window.
    fn begin_put(&self) -> PutGuard<'_> {
        let mut window = self.window.lock();
        if window.in_flight == 0 {
            *window = Window { in_flight: 0, since: Instant::now(), bytes: 0 };
        }
        window.in_flight += 1;
        PutGuard { throttle: self, stored_bytes: 0 }
    }
}

/// A put in flight. Updates the measured rate on drop.
struct PutGuard<'p> {
    throttle: &'p Throttle,
    /// The bytes that the put has stored. It stays zero if the put fails.
    stored_bytes: u64,
}

impl Drop for PutGuard<'_> {
    fn drop(&mut self) {
        let mut window = self.throttle.window.lock();
        debug_assert!(window.in_flight > 0, "more puts ended than began");
        window.in_flight -= 1;
        window.bytes += self.stored_bytes;
        if window.in_flight > 0 && window.bytes < REPORT_BYTES {
            return;
        }

        let bytes = window.bytes;
        let duration = window.since.elapsed();
        window.bytes = 0;
        window.since = Instant::now();
        drop(window);
        if bytes > 0
            && let Some(health) = self.throttle.backend_table.write().health_mut(&self.throttle.id)
        {
            health.sent(bytes, duration);
        }
    }
}

#[async_trait]
impl Around for Throttle {
    async fn around<T: Send + 'static>(
        &self,
        operation: Operation,
        bytes: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T, BackendError> {
        let is_put = matches!(operation, Operation::Put | Operation::PutMany);
        if operation == Operation::PutName || (is_put && is_express()) {
            self.limit.admit_urgent(bytes).await;
        }

        if !is_put {
            return attempt().await;
        }

        if !is_express() {
            self.limit.admit(bytes).await;
        }
        let _permit = match &self.put_permits {
            Some(permits) if !is_express() => permits.acquire().await.ok(),
            _ => None,
        };

        let mut put = self.begin_put();
        let result = attempt().await;
        if result.is_ok() {
            put.stored_bytes = bytes;
            self.limit.uploaded.fetch_add(bytes, Ordering::Relaxed);
        }
        result
    }

    /// Under a rate limit, a long call would burst at full speed and then leave a long gap.
    fn takes_long_calls(&self) -> bool {
        !self.limit.is_set()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use cairnfs_backends::MemoryBackend;
    use cairnfs_backends::wrap::Wrapped;
    use cairnfs_base::types::{Block, Timestamp};
    use cairnfs_metadata::BackendRecord;
    use tokio::time::Instant;

    use super::*;

    fn paced(url: &str) -> (Wrapped<Throttle>, Arc<RwLock<BackendTable>>, BackendId) {
        let spec = BackendSpec::parse(url, &[]).unwrap();
        let id = spec.id.clone();
        let backend_table = BackendTable::new("here".to_owned(), Duration::from_mins(1));
        let backend_table = Arc::new(RwLock::new(backend_table));
        let record = BackendRecord::default();
        let now = Timestamp::default();
        backend_table.write().add(id.clone(), spec.url.clone(), spec.settings(), record, now);
        let backend = Arc::new(MemoryBackend::new("there"));
        backend.set_leaves_from(Some(16));
        let throttle =
            Throttle::new(&spec, backend.as_ref(), Arc::clone(&backend_table), Arc::default());
        (Wrapped::new(backend, throttle), backend_table, id)
    }

    fn mib(n: u8) -> Block {
        Block::raw(bytes::Bytes::from(vec![n; 1 << 20]))
    }

    #[tokio::test(start_paused = true)]
    async fn throttle_limits_only_content_uploads() {
        let (backend, backend_table, id) = paced("file:///b?bandwidth=1MiB");
        let one = mib(1);
        let two = mib(2);
        let start = Instant::now();
        let puts = async { tokio::join!(backend.put(&one), backend.put(&two)) };
        let others = async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            backend.get(&one.cid, None).await.unwrap();
            backend.put_name("manifest", &one.cid).await.unwrap();
            start.elapsed().as_millis()
        };
        let ((first, second), read) = tokio::join!(puts, others);
        first.and(second).unwrap();
        assert!((100..110).contains(&read), "{read}");
        assert!((1_000..1_010).contains(&start.elapsed().as_millis()), "{:?}", start.elapsed());

        let backend_table = backend_table.read();
        let status = backend_table.statuses().into_iter().find(|status| status.id == id).unwrap();
        assert!(status.send_mebibyte.is_some(), "the upload is measured");
    }

    #[tokio::test(start_paused = true)]
    async fn journal_records_go_first_and_count_against_the_limit() {
        let (backend, ..) = paced("file:///b?bandwidth=1MiB");
        let start = Instant::now();
        let now = || -> futures_util::future::BoxFuture<'_, Result<u64, BackendError>> {
            Box::pin(async move { Ok(start.elapsed().as_secs()) })
        };
        let send = |operation, mib: u64| backend.around().around(operation, mib << 20, &now);
        assert_eq!(send(Operation::Put, 10).await.unwrap(), 0);
        assert_eq!(send(Operation::PutName, 2).await.unwrap(), 0);
        assert_eq!(send(Operation::PutName, 1).await.unwrap(), 2);
        assert_eq!(send(Operation::Put, 1).await.unwrap(), 13);
    }

    #[test]
    fn throttled_backend_gets_short_requests() {
        assert_eq!(paced("file:///b").0.leaves_from(), Some(16));
        assert_eq!(paced("file:///b?bandwidth=1MiB").0.leaves_from(), None);
    }

    #[tokio::test]
    async fn failed_put_records_no_throughput() {
        let (backend, backend_table, _) = paced("file:///b");
        let wrong = Block { data: bytes::Bytes::from(vec![0; 1 << 20]), ..mib(1) };
        let stored = backend.put(&wrong).await.is_ok();
        assert_eq!(backend_table.read().statuses()[0].send_mebibyte.is_some(), stored);
        assert_eq!(backend.around().window.lock().in_flight, 0);
    }
}
