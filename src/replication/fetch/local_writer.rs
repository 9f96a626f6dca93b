//! Verifies downloaded blocks and writes them to the local store.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::replication::error::ReplicationError;
use crate::runtime::Bridge;
use crate::store::{Kept, LocalStore, PackTicket};
use crate::telemetry;
use crate::types::{Block, Cid, cid};

/// Verifies downloaded blocks and stores the valid ones locally.
///
/// Blocks are flushed in batches in the background. A crash before the flush loses only data that a
/// backend still holds. The `state` lock is never nested with another.
pub(crate) struct LocalWriter {
    store: Arc<LocalStore>,
    bridge: Bridge,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    newest: PackTicket,
    synced: PackTicket,
    /// Whether a background flush is running.
    syncing: bool,
}

impl LocalWriter {
    pub fn new(store: Arc<LocalStore>, bridge: Bridge) -> Arc<Self> {
        Arc::new(Self { store, bridge, state: Mutex::default() })
    }

    /// Returns whether `data` matches `id`. If so, also tries to store the block.
    pub async fn check(self: &Arc<Self>, id: &Cid, data: &Bytes) -> bool {
        let (writer, block) = (Arc::clone(self), Block { cid: *id, data: data.clone() });
        // Hashing takes about 1 ms per MiB, so keep it off the async workers.
        let checked = self.bridge.spawn_blocking(move || writer.store_if_intact(&block));
        checked.await.unwrap_or_else(|error| {
            tracing::warn!(%error, cid = %id, "cannot verify a downloaded block; discarding it");
            false
        })
    }

    /// The blocking form of [`Self::check`].
    pub fn store_if_intact(self: &Arc<Self>, block: &Block) -> bool {
        if cid::verify(&block.cid, &block.data) != cid::Verdict::Match {
            return false;
        }
        match self.store.keep(block) {
            Ok(Kept::Repaired(ticket)) => {
                telemetry::metrics().replication_repairs.inc();
                self.sync_later(ticket);
            }
            Ok(Kept::Cached | Kept::PassedBy) => {}
            // The read still succeeds, and the next one retries the store.
            Err(error) => {
                tracing::warn!(%error, cid = %block.cid, "cannot store a downloaded block locally");
            }
        }
        true
    }

    fn sync_later(self: &Arc<Self>, ticket: PackTicket) {
        let mut state = self.state.lock();
        state.newest = state.newest.max(ticket);
        if !std::mem::replace(&mut state.syncing, true) {
            let writer = Arc::clone(self);
            self.bridge.spawn_blocking(move || writer.sync());
        }
    }

    /// Flushes until nothing is pending. Blocks that arrive during a flush share the next one.
    fn sync(&self) {
        loop {
            let newest = {
                let mut state = self.state.lock();
                if state.synced >= state.newest {
                    state.syncing = false;
                    return;
                }
                state.newest
            };
            if let Err(error) = self.store.sync(newest) {
                tracing::warn!(%error, "cannot flush downloaded blocks; the backends still hold them");
            }
            self.state.lock().synced = newest;
        }
    }

    /// Blocks until everything stored so far is durable.
    pub fn settle(&self) -> Result<(), ReplicationError> {
        let newest = self.state.lock().newest;
        Ok(self.store.sync(newest)?)
    }
}
