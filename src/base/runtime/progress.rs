//! Timeouts that expire when work stops making progress, however long it has run.
//!
//! A large transfer on a slow link must not time out while its bytes are still moving. A caller
//! runs its work with [`unless_stalled`], which creates a *watch*: a timer for that work. Watches
//! can be nested. Code that moves bytes or completes a step calls [`report`], which restarts the
//! timers of all enclosing watches. See `src/docs/design/storage.md`.

use std::io::Read;
use std::pin::pin;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::worker::Worker;

/// A [`Transfer`] that moves fewer bytes than this within a timeout counts as stalled.
const MIN_STEP_BYTES: usize = 4 << 10;
/// [`reporting`] reports progress once per this many items.
const ITEMS_PER_STEP: usize = 256;
/// The interval at which a call checks the progress of the calls that it may be waiting for.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

tokio::task_local! {
    /// The innermost watch of the current task or thread.
    static CURRENT: Option<Arc<Watch>>;
}

/// The time of the latest progress in a group of calls that may queue behind each other, such as
/// all calls to one backend.
#[derive(Default)]
pub struct SharedProgress {
    latest: Mutex<Option<Instant>>,
}

impl SharedProgress {
    pub fn latest(&self) -> Option<Instant> {
        *self.latest.lock()
    }
}

/// The state of one watch's timeout.
struct Timer {
    /// The time from which the timeout counts.
    start: Instant,
    /// The number of live [`Transfer`]s of this watch.
    transfers: usize,
    /// The number of [`paused`] waits in progress. The timeout does not run while there is one.
    pauses: usize,
}

/// The timer of one call to [`unless_stalled`], with a link to the watch that encloses it.
struct Watch {
    timer: Mutex<Timer>,
    /// The progress of the other calls that this one may be queued behind.
    shared: Option<Arc<SharedProgress>>,
    outer: Option<Arc<Watch>>,
}

/// Returns the innermost watch of the current task or thread.
fn current() -> Option<Arc<Watch>> {
    CURRENT.try_with(Clone::clone).ok().flatten()
}

/// Iterates over `watch` and the watches that enclose it, innermost first.
fn self_and_outer(watch: Option<&Watch>) -> impl Iterator<Item = &Watch> {
    std::iter::successors(watch, |watch| watch.outer.as_deref())
}

impl Watch {
    fn new(shared: Option<Arc<SharedProgress>>) -> Arc<Self> {
        let timer = Mutex::new(Timer { start: Instant::now(), transfers: 0, pauses: 0 });
        Arc::new(Self { timer, shared, outer: current() })
    }

    /// Makes this watch and the enclosing ones count from `start`, unless they count from a later
    /// time.
    fn restart(&self, start: Instant) {
        for watch in self_and_outer(Some(self)) {
            let mut timer = watch.timer.lock();
            timer.start = timer.start.max(start);
        }
    }

    /// Returns how long to wait before the next check, or `None` once the work has stalled.
    fn next_wait(&self, timeout: Duration) -> Option<Duration> {
        // Work that has no transfer of its own may be queued behind another call's.
        let has_no_transfer = self.timer.lock().transfers == 0;
        if has_no_transfer
            && let Some(latest) = self.shared.as_ref().and_then(|shared| shared.latest())
        {
            self.restart(latest);
        }

        let timer = self.timer.lock();
        let now = Instant::now();
        let start = if timer.pauses > 0 { now } else { timer.start };
        // `start` may lie in the future. Subtracting instants saturates, so at most one of the two
        // differences is not zero.
        let left = timeout.saturating_add(start - now).saturating_sub(now - start);
        let wait = if self.shared.is_some() { left.min(POLL_INTERVAL) } else { left };
        (!left.is_zero()).then_some(wait)
    }
}

/// Runs `work`. Drops it and returns `None` once it has made no progress for `timeout`.
///
/// While `work` has no [`Transfer`] of its own, the progress of other calls with the same `shared`
/// counts too, because `work` may be queued behind them.
pub async fn unless_stalled<T>(
    timeout: Duration,
    shared: Option<Arc<SharedProgress>>,
    work: impl Future<Output = T>,
) -> Option<T> {
    let watch = Watch::new(shared);
    let mut work = pin!(CURRENT.scope(Some(Arc::clone(&watch)), work));
    let mut wait = timeout.min(POLL_INTERVAL);
    loop {
        if let Ok(result) = tokio::time::timeout(wait, &mut work).await {
            return Some(result);
        }
        wait = watch.next_wait(timeout)?;
    }
}

/// Like [`unless_stalled`], for blocking work. It runs on a new thread, which is abandoned if it
/// stalls.
///
/// # Errors
/// Fails if the thread cannot be started.
pub fn unless_stalled_blocking<T: Send + 'static>(
    timeout: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> std::io::Result<Option<T>> {
    let watch = Watch::new(None);
    let inherited = Some(Arc::clone(&watch));
    let (sender, receiver) = channel();
    Worker::new("cairn-late").run(move || {
        // The receiver is gone after a timeout.
        sender.send(CURRENT.sync_scope(inherited, work)).unwrap_or_default();
    })?;

    let mut next_wait = Some(timeout);
    while let Some(wait) = next_wait {
        match receiver.recv_timeout(wait) {
            Err(RecvTimeoutError::Timeout) => next_wait = watch.next_wait(timeout),
            received => return Ok(received.ok()),
        }
    }
    Ok(None)
}

/// Wraps `work` so that it reports to the caller's watches, even if it runs on another thread.
pub fn inherit<T, F: FnOnce() -> T>(work: F) -> impl FnOnce() -> T {
    let watch = current();
    move || CURRENT.sync_scope(watch, work)
}

/// Like [`inherit`], for a future that is spawned.
pub fn inherit_in_task<F: Future>(work: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(current(), work)
}

/// Records that the current work has completed a step.
pub fn report() {
    let Some(watch) = current() else { return };
    let now = Instant::now();
    watch.restart(now);
    for shared in self_and_outer(Some(&watch)).filter_map(|watch| watch.shared.as_ref()) {
        *shared.latest.lock() = Some(now);
    }
}

/// Wraps an iterator so that a long loop over it reports progress regularly.
pub fn reporting<I: Iterator>(items: I) -> impl Iterator<Item = I::Item> {
    items.enumerate().map(|(number, item)| {
        if number % ITEMS_PER_STEP == 0 {
            report();
        }
        item
    })
}

/// Reports progress at each read.
pub struct ReportingReader<R>(pub R);

impl<R: Read> Read for ReportingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let Self(reader) = self;
        let len = reader.read(buffer)?;
        report();
        Ok(len)
    }
}

/// Makes the current timeouts count from `start`. This is for work that has to wait although
/// nothing is wrong. The caller must bound that wait itself.
pub fn restart_deadline(start: Instant) {
    if let Some(watch) = current() {
        watch.restart(start);
    }
}

/// Awaits `wait` with the current timeouts suspended, and restarts them afterwards. The caller must
/// bound the wait itself.
pub async fn paused<T>(wait: impl Future<Output = T>) -> T {
    let pause = Pause { watch: current() };
    for watch in self_and_outer(pause.watch.as_deref()) {
        watch.timer.lock().pauses += 1;
    }
    wait.await
}

/// Ends a [`paused`] wait when it is dropped, even if the wait was cancelled.
struct Pause {
    watch: Option<Arc<Watch>>,
}

impl Drop for Pause {
    fn drop(&mut self) {
        for watch in self_and_outer(self.watch.as_deref()) {
            let mut timer = watch.timer.lock();
            debug_assert!(timer.pauses > 0, "a pause ended that had not begun");
            timer.pauses -= 1;
            timer.start = timer.start.max(Instant::now());
        }
    }
}

/// Marks a request as in flight until it is dropped. Meanwhile, the [`SharedProgress`] of other
/// calls does not extend the current watch.
pub struct Transfer {
    watch: Option<Arc<Watch>>,
    unreported_bytes: usize,
}

impl Transfer {
    pub fn begin() -> Self {
        let watch = current();
        if let Some(watch) = &watch {
            watch.timer.lock().transfers += 1;
        }
        Self { watch, unreported_bytes: 0 }
    }

    /// Counts received bytes, and reports progress whenever they add up to [`MIN_STEP_BYTES`].
    pub fn received(&mut self, bytes: usize) {
        self.unreported_bytes += bytes;
        if self.unreported_bytes >= MIN_STEP_BYTES {
            self.unreported_bytes = 0;
            report();
        }
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        if let Some(watch) = &self.watch {
            let mut timer = watch.timer.lock();
            debug_assert!(timer.transfers > 0, "a transfer ended that had not begun");
            timer.transfers -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::time::sleep;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const TIMEOUT: Duration = Duration::from_secs(10);

    /// Receives `bytes` every second, for 100 seconds.
    async fn download(bytes: usize) {
        let mut transfer = Transfer::begin();
        for _ in 0..100 {
            sleep(SECOND).await;
            transfer.received(bytes);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_transfer_outlasts_every_timeout_around_it() {
        let inner = unless_stalled(TIMEOUT, None, download(1000));
        assert_eq!(unless_stalled(TIMEOUT, None, inner).await, Some(Some(())));
    }

    #[tokio::test(start_paused = true)]
    async fn spawned_transfer_keeps_its_caller_alive() {
        let caller = async { tokio::spawn(inherit_in_task(download(1000))).await.unwrap() };
        assert_eq!(unless_stalled(TIMEOUT, None, caller).await, Some(()));
    }

    #[tokio::test(start_paused = true)]
    async fn trickle_counts_as_silence() {
        let start = Instant::now();
        assert_eq!(unless_stalled(TIMEOUT, None, download(2)).await, None);
        assert_eq!(start.elapsed(), TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn queued_call_lives_on_the_progress_of_others_but_a_request_does_not() {
        let shared = Arc::<SharedProgress>::default();
        let seconds_until_stalled = async |has_request: bool| {
            let start = Instant::now();
            let wait = async {
                let _request = has_request.then(Transfer::begin);
                pending::<()>().await;
            };
            assert_eq!(unless_stalled(TIMEOUT, Some(Arc::clone(&shared)), wait).await, None);
            start.elapsed().as_secs()
        };

        let busy = unless_stalled(TIMEOUT, Some(Arc::clone(&shared)), download(MIN_STEP_BYTES));
        let ended = tokio::join!(busy, seconds_until_stalled(false), seconds_until_stalled(true));
        assert_eq!(ended, (Some(()), 110, 10));
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_counts_from_a_restart_or_the_end_of_a_pause() {
        let start = Instant::now();
        let stalled = async {
            restart_deadline(start + 5 * TIMEOUT);
            sleep(5 * TIMEOUT).await;
            paused(sleep(5 * TIMEOUT)).await;
            pending::<()>().await;
        };
        assert_eq!(unless_stalled(TIMEOUT, None, stalled).await, None);
        assert_eq!(start.elapsed(), 11 * TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn long_loop_and_long_read_count_as_progress() {
        let work = async {
            for number in reporting(0..3 * ITEMS_PER_STEP) {
                if number % ITEMS_PER_STEP == 0 {
                    sleep(9 * SECOND).await;
                }
            }
            ReportingReader(&b"text"[..]).read_exact(&mut [0]).unwrap();
            sleep(9 * SECOND).await;
        };
        assert_eq!(unless_stalled(TIMEOUT, None, work).await, Some(()));
    }

    #[test]
    fn blocking_work_is_abandoned_when_it_stalls() {
        assert_eq!(unless_stalled_blocking(Duration::MAX, || 7).unwrap(), Some(7));
        let (_keep, never) = channel::<()>();
        let stuck = move || never.recv().unwrap_err();
        assert!(unless_stalled_blocking(Duration::from_millis(10), stuck).unwrap().is_none());
    }
}
