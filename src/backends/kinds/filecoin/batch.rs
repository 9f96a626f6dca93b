//! Combines concurrent requests into one transaction, because each transaction costs a fee.
//!
//! There is no background task. Each caller queues its item and then takes its turn to send a batch
//! from the queue, until some batch has included its own item. A caller that is still preparing its
//! item can *announce* it, so that the next batch waits for it.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::oneshot::{self, error::TryRecvError};

use crate::error::{BackendError, ErrorKind, Result};

/// The longest time that a batch waits for announced items.
const MAX_DELAY: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// An item, with the channel on which its caller receives the result of the batch.
type QueuedItem<T, R> = (T, oneshot::Sender<Result<R>>);

/// Collects items of type `T` into batches. All items of a batch share one result of type `R`.
pub(super) struct Batcher<T, R> {
    max_items: usize,
    /// The number of live [`Announcement`]s.
    announced_items: AtomicUsize,
    /// One entry for each call whose item has not been sent.
    queue: Mutex<Vec<QueuedItem<T, R>>>,
    /// Held by the caller whose turn it is to send.
    send_lock: tokio::sync::Mutex<()>,
}

/// Makes the next batch wait for an item that is being prepared.
pub(super) struct Announcement<'b>(&'b AtomicUsize);

impl Drop for Announcement<'_> {
    fn drop(&mut self) {
        let previous_count = self.0.fetch_sub(1, Ordering::AcqRel);
        debug_assert!(previous_count > 0, "an announcement ended twice");
    }
}

impl<T: Copy + Ord, R: Clone> Batcher<T, R> {
    pub fn new(max_items: usize) -> Self {
        debug_assert!(max_items > 0, "a batch must have space for an item");
        Self {
            max_items,
            announced_items: AtomicUsize::new(0),
            queue: Mutex::default(),
            send_lock: tokio::sync::Mutex::default(),
        }
    }

    /// Announces that an item is about to be submitted. Until the guard is dropped, a batch that is
    /// not full waits for up to [`MAX_DELAY`].
    pub fn announce(&self) -> Announcement<'_> {
        self.announced_items.fetch_add(1, Ordering::AcqRel);
        Announcement(&self.announced_items)
    }

    /// Queues `item` and returns the result of the batch that includes it. That batch may be sent
    /// by another caller's `send`, so all callers must pass equivalent functions.
    pub async fn submit<F: Future<Output = Result<R>>>(
        &self,
        item: T,
        send: impl Fn(Vec<T>) -> F,
    ) -> Result<R> {
        let (sender, mut receiver) = oneshot::channel();
        self.queue.lock().push((item, sender));
        let _guard = self.send_lock.lock().await;
        loop {
            match receiver.try_recv() {
                Ok(result) => return result,
                Err(TryRecvError::Empty) => self.send_next(&send).await,
                Err(TryRecvError::Closed) => {
                    let text = "the request that included this one was cancelled; retrying";
                    return Err(BackendError::new(ErrorKind::Other, text));
                }
            }
        }
    }

    /// Waits for the announced items, sends one batch without duplicates, and passes on its result.
    async fn send_next<F: Future<Output = Result<R>>>(&self, send: &impl Fn(Vec<T>) -> F) {
        let start = Instant::now();
        let is_ready = || {
            self.announced_items.load(Ordering::Acquire) == 0
                || self.queue.lock().len() >= self.max_items
        };

        // Calls that were started together with this one may not have been polled yet. Yield, so
        // that they can announce or queue their items.
        tokio::task::yield_now().await;
        while !is_ready() && start.elapsed() < MAX_DELAY {
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        let (mut items, senders): (Vec<T>, Vec<_>) = {
            let mut queue = self.queue.lock();
            // Drop the items of cancelled callers.
            queue.retain(|(_, sender)| !sender.is_closed());
            let count = queue.len().min(self.max_items);
            queue.drain(..count).unzip()
        };
        items.sort_unstable();
        items.dedup();

        let result = send(items).await;
        for sender in senders {
            let copy = result.as_ref().cloned().map_err(BackendError::duplicate);
            // Its caller may have been cancelled.
            drop(sender.send(copy));
        }
    }
}
