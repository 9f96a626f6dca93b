//! Checks downloaded blocks against their CIDs, several at once where that is faster.
//!
//! A block may wait briefly for other downloads to fill its batch. Hashing threads are started on
//! demand, and end when the queue is empty. Only one of them gathers a batch at a time.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_base::runtime::Bridge;
use cairnfs_base::types::{Block, cid, sha256};
use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;

/// The time for which a block waits for other downloads to fill its batch.
const BATCH_DELAY: Duration = Duration::from_millis(10);
const MAX_THREADS: usize = 4;

struct Request {
    block: Block,
    /// Receives whether the block matches its CID.
    reply: oneshot::Sender<bool>,
}

#[derive(Default)]
struct State {
    /// The blocks that wait to be hashed. The downloads in flight bound their number.
    queue: VecDeque<Request>,
    /// The downloads that were in flight when the last block arrived, that one included.
    in_flight: usize,
    /// The number of hashing threads that are running.
    threads: usize,
    /// Whether one of the threads waits for its batch to fill.
    is_gathering: bool,
}

/// Gathers the blocks of concurrent downloads into batches, and hashes those on a few threads.
pub(crate) struct Verifier {
    bridge: Bridge,
    state: Mutex<State>,
    /// Wakes the gathering thread when a block is queued.
    arrived: Condvar,
}

impl Verifier {
    pub fn new(bridge: Bridge) -> Arc<Self> {
        Arc::new(Self { bridge, state: Mutex::default(), arrived: Condvar::new() })
    }

    /// Returns whether `block` matches its CID. `in_flight` counts the downloads that may join its
    /// batch, itself included.
    pub async fn is_intact(self: &Arc<Self>, block: Block, in_flight: usize) -> bool {
        let cid = block.cid;
        let batch_len = sha256::batch_len(block.data.len());
        let (reply, verdict) = oneshot::channel();
        let request = Request { block, reply };
        // Hashing takes about 1 ms per MiB, so keep it off the async workers.
        if batch_len == 1 {
            self.bridge.spawn_blocking(move || verify(vec![request]));
        } else {
            self.enqueue(request, in_flight, batch_len);
        }

        verdict.await.unwrap_or_else(|error| {
            tracing::warn!(%error, %cid, "cannot verify a downloaded block; discarding it");
            false
        })
    }

    /// Queues a block. Starts a thread if none is running, or if a full batch waits for one.
    fn enqueue(self: &Arc<Self>, request: Request, in_flight: usize, batch_len: usize) {
        let mut state = self.state.lock();
        state.queue.push_back(request);
        state.in_flight = in_flight;
        let is_full = state.queue.len() >= batch_len;
        if state.is_gathering {
            self.arrived.notify_one();
        } else if state.threads == 0 || (is_full && state.threads < MAX_THREADS) {
            state.threads += 1;
            let verifier = Arc::clone(self);
            self.bridge.spawn_blocking(move || {
                while let Some(batch) = verifier.next_batch(batch_len) {
                    verify(batch);
                }
            });
        }
    }

    /// Takes the next batch from the queue. Returns `None` if the calling thread is no longer
    /// needed.
    fn next_batch(&self, batch_len: usize) -> Option<Vec<Request>> {
        let mut state = self.state.lock();
        if state.queue.is_empty() || state.is_gathering {
            debug_assert!(state.threads > 0, "a verifying thread was not counted");
            state.threads -= 1;
            return None;
        }

        // Wait for a full batch, but not for more blocks than are being downloaded.
        let deadline = Instant::now() + BATCH_DELAY;
        state.is_gathering = true;
        while state.queue.len() < batch_len.min(state.in_flight)
            && !self.arrived.wait_until(&mut state, deadline).timed_out()
        {}

        state.is_gathering = false;
        let len = state.queue.len().min(batch_len);
        Some(state.queue.drain(..len).collect())
    }
}

/// Hashes the blocks of a batch together, and replies to each request.
fn verify(batch: Vec<Request>) {
    let blocks: Vec<_> =
        batch.iter().map(|request| (&request.block.cid, &*request.block.data)).collect();
    let verdicts = cid::verify_all(&blocks);
    for (request, verdict) in batch.into_iter().zip(verdicts) {
        // Sending fails only if the download was cancelled.
        request.reply.send(verdict).unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;

    #[test]
    fn each_block_of_a_batch_gets_its_own_verdict() {
        let bridge = Bridge::start(1).unwrap();
        let verifier = Verifier::new(bridge.clone());
        let is_damaged = |n: u8| n % 7 == 3;
        let block = |n: u8| {
            let data = vec![n; if n.is_multiple_of(10) { 100 } else { 128 << 10 }];
            let cid = cid::of_raw(&data[usize::from(is_damaged(n))..]);
            Block { cid, data: data.into() }
        };

        // The last batch never fills, because fewer blocks arrive than are in flight.
        let verdicts =
            bridge.block_on(join_all((0..90).map(|n| verifier.is_intact(block(n), 100))));
        assert_eq!(verdicts, (0..90).map(|n| !is_damaged(n)).collect::<Vec<_>>());
    }
}
