//! Async notifications for callers that wait for a pin's replicas.
//!
//! Pins share a fixed number of channels, so a waiter needs no registration, but may be woken for
//! another pin.

use std::time::Duration;

use cairnfs_base::types::Cid;
use tokio::sync::watch;

/// Number of shards, enough that a result rarely wakes the waiters of other pins.
const SHARDS: usize = 64;

/// A notification channel shared by a subset of all pins. Its value counts the notifications.
#[derive(Debug, Default)]
pub(crate) struct Shard(watch::Sender<u64>);

impl Shard {
    /// Subscribes to changes. Call this before checking the pin.
    pub fn watch(&self) -> Watch {
        Watch(self.0.subscribe())
    }

    fn notify(&self) {
        self.0.send_modify(|generation| *generation = generation.wrapping_add(1));
    }
}

/// A subscription to a shard.
pub(crate) struct Watch(watch::Receiver<u64>);

impl Watch {
    /// Waits until a pin in the shard has changed since the last call, or for at most `timeout`.
    pub async fn changed(&mut self, timeout: Duration) {
        // The result can be ignored, because the caller rechecks the pin either way.
        drop(tokio::time::timeout(timeout, self.0.changed()).await);
    }
}

/// The waiters of all pins, sharded by CID.
#[derive(Debug)]
pub(crate) struct Waiters(Vec<Shard>);

impl Waiters {
    pub fn new() -> Self {
        Self((0..SHARDS).map(|_| Shard::default()).collect())
    }

    /// Returns the shard that announces the changes to the pin `root`.
    pub fn of(&self, root: &Cid) -> &Shard {
        let byte = root.hash().digest().last().copied().unwrap_or(0);
        // The modulo keeps the index in bounds.
        &self.0[usize::from(byte) % SHARDS]
    }

    /// Wakes the callers that wait for any of `roots`.
    pub fn notify(&self, roots: &[Cid]) {
        for root in roots {
            self.of(root).notify();
        }
    }

    pub fn notify_all(&self) {
        self.0.iter().for_each(Shard::notify);
    }
}
