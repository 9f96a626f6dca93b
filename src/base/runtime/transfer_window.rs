//! Adapts the number of bytes in flight to the speed of a network link.
//!
//! Concurrent transfers share a slow link equally, so background transfers delay the urgent ones. A
//! [`TransferWindow`] therefore admits only as many bytes as the link can move within a target
//! time, which it estimates from each completed transfer. By default there is no limit until a
//! transfer has exceeded the target, so a fast link is never slowed down.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The target time is at least this many times the shortest transfer, so that a server with a long
/// response time still gets parallel requests.
const LATENCY_FACTOR: u32 = 8;
/// Fewer bytes than this do not fill a link. Any transfer is admitted while less is in flight, and
/// a smaller transfer that ends in time does not raise the limit.
const SMALL_BYTES: u64 = 256 << 10;
/// The initial limit of [`TransferWindow::with_slow_start`].
const SLOW_START_BYTES: u64 = 2 << 20;

struct State {
    in_flight_bytes: u64,
    limit_bytes: u64,
    /// The duration of the fastest transfer so far, which estimates the server's latency.
    shortest: Duration,
}

/// Limits the bytes in flight to what the link can move within a target time.
pub struct TransferWindow {
    target: Duration,
    state: Mutex<State>,
    /// Held by the first of the waiting transfers, which are admitted in order.
    queue: tokio::sync::Mutex<()>,
    /// Notified whenever a transfer ends.
    freed: Notify,
}

/// A transfer in flight. Its bytes count against the window until it is dropped.
pub struct WindowSlot {
    window: Arc<TransferWindow>,
    bytes: u64,
    start: Instant,
    /// The bytes of all transfers in flight when this one was admitted, including its own.
    in_flight_at_start: u64,
}

impl TransferWindow {
    /// Creates a window that has no limit until a transfer takes longer than `target`.
    pub fn new(target: Duration) -> Arc<Self> {
        let state = State { in_flight_bytes: 0, limit_bytes: u64::MAX, shortest: Duration::MAX };
        Arc::new(Self {
            target,
            state: Mutex::new(state),
            queue: tokio::sync::Mutex::default(),
            freed: Notify::new(),
        })
    }

    /// Creates a window that admits little until a transfer has shown the link's speed.
    pub fn with_slow_start(target: Duration) -> Arc<Self> {
        let window = Self::new(target);
        window.state.lock().limit_bytes = SLOW_START_BYTES;
        window
    }

    /// Waits until a transfer fits, or little else is in flight.
    pub async fn admit(self: &Arc<Self>, bytes: u64) -> WindowSlot {
        let _head_of_queue = self.queue.lock().await;
        loop {
            // Register before the check, so that a transfer that ends in between is not missed.
            let freed = self.freed.notified();
            if self.fits(bytes) {
                return self.admit_now(bytes);
            }
            freed.await;
        }
    }

    fn fits(&self, bytes: u64) -> bool {
        let state = self.state.lock();
        state.in_flight_bytes < SMALL_BYTES || state.in_flight_bytes + bytes <= state.limit_bytes
    }

    /// Admits a transfer at once, even if it exceeds the limit.
    pub fn admit_now(self: &Arc<Self>, bytes: u64) -> WindowSlot {
        let mut state = self.state.lock();
        state.in_flight_bytes += bytes;
        let in_flight_at_start = state.in_flight_bytes;
        WindowSlot { window: Arc::clone(self), bytes, start: Instant::now(), in_flight_at_start }
    }
}

impl WindowSlot {
    /// Ends a successful transfer, and adjusts the window's limit to the speed that it measured.
    pub fn complete(self) {
        let duration = self.start.elapsed().max(Duration::from_millis(1));
        let mut state = self.window.state.lock();
        state.shortest = state.shortest.min(duration);
        let target = self.window.target.max(state.shortest.saturating_mul(LATENCY_FACTOR));

        // All transfers in flight share the link, so during this one it has moved about their
        // total. Scale that to the target time. A slow transfer sets the limit, and a fast one only
        // raises it.
        let moved_bytes = u128::from(self.in_flight_at_start.max(state.in_flight_bytes));
        let bytes_per_target =
            u64::try_from(moved_bytes * target.as_millis() / duration.as_millis());
        let bytes_per_target = bytes_per_target.unwrap_or(u64::MAX);
        if duration > target {
            state.limit_bytes = bytes_per_target;
        } else if self.bytes >= SMALL_BYTES {
            state.limit_bytes = state.limit_bytes.max(bytes_per_target);
        }
    }
}

impl Drop for WindowSlot {
    fn drop(&mut self) {
        let mut state = self.window.state.lock();
        debug_assert!(state.in_flight_bytes >= self.bytes, "more bytes ended than were in flight");
        state.in_flight_bytes -= self.bytes;
        drop(state);

        self.window.freed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    const MIB: u64 = 1 << 20;
    const STEP: Duration = Duration::from_millis(50);

    /// A line that its transfers share equally.
    struct Line {
        window: Arc<TransferWindow>,
        latency: Duration,
        bytes_per_step: AtomicU64,
        transfers: AtomicU64,
    }

    impl Line {
        async fn new(latency: Duration, bytes_per_second: u64) -> Self {
            let window = TransferWindow::new(Duration::from_secs(5));
            let first = window.admit_now(100);
            sleep(latency).await;
            first.complete();
            let bytes_per_step = AtomicU64::new(bytes_per_second / 20);
            Self { window, latency, bytes_per_step, transfers: AtomicU64::new(0) }
        }

        /// Returns how many transfers were in flight at its start.
        async fn transfer(&self) -> u64 {
            let slot = self.window.admit(MIB).await;
            let together = self.transfers.fetch_add(1, Ordering::Relaxed) + 1;
            sleep(self.latency).await;

            let mut left = MIB;
            while left > 0 {
                sleep(STEP).await;
                let speed = self.bytes_per_step.load(Ordering::Relaxed);
                left = left.saturating_sub(speed / self.transfers.load(Ordering::Relaxed));
            }

            self.transfers.fetch_sub(1, Ordering::Relaxed);
            slot.complete();
            together
        }

        /// Keeps 16 transfers waiting, and returns the most in flight among the last ones.
        async fn concurrency(&self) -> u64 {
            let worker = async || {
                for _ in 0..5 {
                    self.transfer().await;
                }
                self.transfer().await
            };
            join_all((0..16).map(|_| worker())).await.into_iter().max().unwrap()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn window_shrinks_on_a_slow_line_keeps_it_busy_and_grows_again() {
        let line = Line::new(Duration::from_millis(30), MIB / 4).await;
        let start = Instant::now();
        assert_eq!(line.concurrency().await, 1);
        assert!(start.elapsed().as_secs() < 16 * 6 * 4 * 105 / 100, "{:?}", start.elapsed());
        line.bytes_per_step.store(MIB, Ordering::Relaxed);
        assert_eq!(line.concurrency().await, 16);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_server_on_a_fast_line_keeps_its_parallel_requests() {
        let line = Line::new(Duration::from_secs(20), 100 * MIB).await;
        assert_eq!(line.concurrency().await, 16);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_start_ends_with_the_first_fast_transfer() {
        let window = TransferWindow::with_slow_start(Duration::from_secs(5));
        let first = window.admit(MIB).await;
        let _second = window.admit(MIB).await;
        assert!(!window.fits(MIB));
        sleep(Duration::from_millis(50)).await;
        first.complete();
        assert!(window.fits(64 * MIB));
    }

    #[tokio::test(start_paused = true)]
    async fn urgent_transfer_starts_at_once_and_holds_back_the_others() {
        let line = Line::new(Duration::from_millis(30), MIB / 4).await;
        line.concurrency().await;
        let urgent = line.window.admit_now(MIB);
        let waiting = tokio::time::timeout(Duration::from_mins(1), line.window.admit(MIB));
        assert!(waiting.await.is_err());
        drop(urgent);
        assert_eq!(line.transfer().await, 1);
    }
}
