//! The rate limits, the priority and the counters of a backend call.
//!
//! The middleware in `wrap` sees calls, but a call makes any number of HTTP requests. It therefore
//! passes these to the HTTP clients as task-local state: a `with_*` function sets a value for the
//! duration of a call, and the `admit_*` functions consult it for each request and response.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use cairnfs_base::runtime::TokenBucket;
use cairnfs_base::runtime::progress::restart_deadline;
use cairnfs_base::types::input::timetable::Timetable;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::operation::Operation;

tokio::task_local! {
    static REQUEST_RATE: Option<Arc<RequestRate>>;
    static DOWNLOAD_RATE: Arc<DownloadRate>;
    static USAGE: Arc<BillableUsage>;
    static PRIORITY: Priority;
    static EXPRESS: ();
}

/// The order in which calls get a share of the network bandwidth.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Priority {
    /// Journal records and names, for which programs wait.
    Urgent,
    Normal,
    /// Uploads of blocks.
    Bulk,
}

impl Priority {
    pub fn of(operation: Operation) -> Self {
        match operation {
            Operation::PutName => Self::Urgent,
            Operation::Put | Operation::PutMany if is_express() => Self::Normal,
            Operation::Put | Operation::PutMany | Operation::Compact => Self::Bulk,
            _ => Self::Normal,
        }
    }

    /// Returns the priority of the current call.
    pub fn current() -> Self {
        PRIORITY.try_with(|priority| *priority).unwrap_or(Self::Normal)
    }

    /// Runs `call` with this priority.
    pub fn apply<F: Future>(self, call: F) -> impl Future<Output = F::Output> {
        PRIORITY.scope(self, call)
    }
}

/// Marks `call` as *express*: its uploads overtake those that wait for bandwidth or a permit.
pub(super) fn as_express<F: Future>(call: F) -> impl Future<Output = F::Output> {
    EXPRESS.scope((), call)
}

/// Returns whether the current call runs within [`as_express`].
pub fn is_express() -> bool {
    EXPRESS.try_with(|()| ()).is_ok()
}

/// Requests and downloaded bytes. They are measured for a backend that uses HTTP, and otherwise
/// estimated from its calls.
#[derive(Debug, Default)]
pub(super) struct BillableUsage {
    pub requests: AtomicU64,
    /// The bytes that have left the provider, which is what Cairn has downloaded.
    pub bytes_out: AtomicU64,
    /// Set at the first HTTP request.
    pub is_measured: AtomicBool,
}

/// Adds the HTTP traffic of `call` to `usage`.
pub(super) fn with_usage<F: Future>(
    usage: Arc<BillableUsage>,
    call: F,
) -> impl Future<Output = F::Output> {
    USAGE.scope(usage, call)
}

/// The download limit of `bandwidth=`.
#[derive(Default)]
pub(super) struct DownloadRate {
    pub timetable: Timetable,
    pub rate: VariableRate,
    /// Set at the first HTTP response. Until then, each call is charged for the blocks it returns.
    pub paces_http: AtomicBool,
}

impl DownloadRate {
    /// Returns the limiter for the download limit that the timetable sets now, if it sets one.
    pub fn now(&self) -> Option<Arc<Rate>> {
        self.rate.at(self.timetable.now().download)
    }
}

/// Applies `rate` to the HTTP responses of `call`.
pub(super) fn with_download_rate<F: Future>(
    rate: Arc<DownloadRate>,
    call: F,
) -> impl Future<Output = F::Output> {
    DOWNLOAD_RATE.scope(rate, call)
}

/// Counts a part of an HTTP response, and waits until the current call may read on.
pub(super) async fn admit_download(bytes: usize) {
    if let Ok(usage) = USAGE.try_with(Arc::clone) {
        usage.bytes_out.fetch_add(bytes as u64, Ordering::Relaxed);
    }
    let Ok(limit) = DOWNLOAD_RATE.try_with(Arc::clone) else { return };
    limit.paces_http.store(true, Ordering::Relaxed);
    if let Some(rate) = limit.now() {
        rate.acquire(bytes as u64).await;
    }
}

/// The limit that `requests=` sets.
pub(super) struct RequestRate {
    rate: Rate,
    /// Set at the first HTTP request. Until then, each call counts as one request.
    counts_http: AtomicBool,
}

impl RequestRate {
    pub fn new(per_second: u32) -> Self {
        Self { rate: Rate::new(per_second.into()), counts_http: AtomicBool::new(false) }
    }

    /// Waits until a call may start.
    pub async fn admit_call(&self) {
        if !self.counts_http.load(Ordering::Relaxed) {
            self.rate.acquire(1).await;
        }
    }
}

/// Applies `rate` to the HTTP requests of `call`.
pub(super) fn with_request_rate<F: Future>(
    rate: Option<Arc<RequestRate>>,
    call: F,
) -> impl Future<Output = F::Output> {
    REQUEST_RATE.scope(rate, call)
}

/// Returns the limit of the current call, for the tasks that it spawns.
pub(super) fn request_rate() -> Option<Arc<RequestRate>> {
    REQUEST_RATE.try_with(Clone::clone).ok().flatten()
}

/// Makes a future that is spawned count towards the usage and the limits of the current call.
pub(super) fn inherit_in_task<F: Future>(work: F) -> impl Future<Output = F::Output> {
    let usage = USAGE.try_with(Arc::clone).unwrap_or_default();
    let download_rate = DOWNLOAD_RATE.try_with(Arc::clone).unwrap_or_default();
    with_request_rate(request_rate(), with_usage(usage, with_download_rate(download_rate, work)))
}

/// Counts an HTTP request, and waits until the current call may send it.
pub(super) async fn admit_request() {
    if let Ok(usage) = USAGE.try_with(Arc::clone) {
        usage.is_measured.store(true, Ordering::Relaxed);
        usage.requests.fetch_add(1, Ordering::Relaxed);
    }
    if let Some(limit) = request_rate() {
        limit.counts_http.store(true, Ordering::Relaxed);
        limit.rate.acquire(1).await;
    }
}

/// A rate limiter. A request larger than one second's allowance proceeds immediately, and later
/// requests wait correspondingly longer.
pub struct Rate {
    state: Mutex<RateState>,
}

struct RateState {
    /// The bucket has zero capacity, so idle time earns no burst.
    bucket: TokenBucket,
    last_refill: Instant,
}

/// A reservation that is refunded if it is dropped before its start time.
struct Reservation<'r> {
    rate: &'r Rate,
    amount: u64,
    is_consumed: bool,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        if !self.is_consumed {
            self.rate.state.lock().bucket.refund(self.amount);
        }
    }
}

impl Rate {
    pub fn new(per_second: u64) -> Self {
        let burst = 0;
        let bucket = TokenBucket::new(per_second, burst);
        Self { state: Mutex::new(RateState { bucket, last_refill: Instant::now() }) }
    }

    /// Waits until `amount` may be consumed. Cancelling the wait consumes nothing.
    pub async fn acquire(&self, amount: u64) {
        let mut reservation = Reservation { rate: self, amount, is_consumed: false };
        let start = self.reserve(amount);
        restart_deadline(start);
        tokio::time::sleep_until(start).await;
        reservation.is_consumed = true;
    }

    /// Reserves `amount` and returns the time at which it may be consumed.
    pub fn reserve(&self, amount: u64) -> Instant {
        let RateState { bucket, last_refill } = &mut *self.state.lock();
        let now = Instant::now();
        bucket.refill(now.saturating_duration_since(*last_refill));
        *last_refill = now;
        // The bucket goes into debt. This reservation starts once the earlier debt is paid off, and
        // its own amount delays only those after it.
        let start = now.checked_add(bucket.time_until(0)).unwrap_or(now);
        bucket.take(amount);
        start
    }
}

/// A rate limiter whose limit follows a timetable. When the limit changes, a new limiter starts
/// without the old one's backlog.
#[derive(Default)]
pub struct VariableRate {
    current: Mutex<Option<ActiveRate>>,
}

/// A limiter, and the limit that it was created for.
struct ActiveRate {
    per_second: u64,
    rate: Arc<Rate>,
}

impl VariableRate {
    /// Returns the limiter for the limit that is in effect, if there is one.
    pub fn at(&self, per_second: Option<u64>) -> Option<Arc<Rate>> {
        let per_second = per_second?;
        let mut current = self.current.lock();
        current.take_if(|active| active.per_second != per_second);
        let active = current.get_or_insert_with(|| ActiveRate {
            per_second,
            rate: Arc::new(Rate::new(per_second)),
        });
        Some(Arc::clone(&active.rate))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use cairnfs_base::runtime::progress::unless_stalled;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn waiting_for_the_rate_does_not_use_up_the_deadline() {
        let start = Instant::now();
        let rate = Arc::new(RequestRate::new(2));
        let requests = futures_util::future::join_all((0..21).map(|_| admit_request()));
        let call = with_request_rate(Some(rate), unless_stalled(SECOND, None, requests));
        assert!(call.await.is_some());
        assert_eq!(start.elapsed().as_secs(), 10);
    }
}
