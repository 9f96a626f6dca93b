//! Bounds the memory of a client's write logs.
//!
//! A client keeps a log of each file's unsynced writes, to replay them after a failover. A sync
//! makes those writes durable and frees their memory, so the file with the largest log is synced.

use std::sync::Arc;

use crate::forward::client::{Client, SyncKind};
use crate::forward::task::off_runtime;

/// The smallest limit for the logs. A smaller one would cause a sync after every few writes.
const MIN_BYTES: u64 = 8 << 20;

/// Makes a mount's changes wait while its write logs take too much memory.
pub(in crate::forward) struct LogBudget {
    client: Arc<Client>,
    limit_bytes: u64,
    /// Held by the one sync that runs for the budget.
    syncing: Arc<tokio::sync::Mutex<()>>,
}

impl LogBudget {
    /// Limits the logs to twice `dirty_bytes`. A sync begins at half of the limit, so a stream of
    /// writes is slowed by only one sync for every `dirty_bytes` that it writes.
    pub fn new(client: &Arc<Client>, dirty_bytes: u64) -> Arc<Self> {
        Arc::new(Self {
            client: Arc::clone(client),
            limit_bytes: dirty_bytes.saturating_mul(2).max(MIN_BYTES),
            syncing: Arc::default(),
        })
    }

    /// Returns once the logs are below their limit. Above half of the limit, it starts a sync in a
    /// separate task, so that writes can go on and a signal to the writer does not cancel the sync.
    pub async fn await_capacity(self: &Arc<Self>) {
        let logs = &self.client.files.logs;
        while logs.bytes() > self.limit_bytes / 2 {
            if let Ok(syncing) = Arc::clone(&self.syncing).try_lock_owned() {
                let budget = Arc::clone(self);
                let sync = async move {
                    budget.sync_largest().await;
                    drop(syncing);
                };
                self.client.bridge.spawn(off_runtime(self.client.bridge.clone(), sync));
            }

            if logs.bytes() < self.limit_bytes {
                return;
            }
            // Wait for the running sync to end.
            drop(self.syncing.lock().await);
        }
    }

    /// Frees the largest log by syncing its file. If that is not possible, the log is discarded,
    /// and a failover would then lose its writes.
    async fn sync_largest(&self) {
        let files = &self.client.files;
        let Some(log) = files.logs.largest() else { return };
        let Some(id) = files.any_usable_handle(log.ino).map(|file| file.id) else {
            return log.discard();
        };

        // As on a mount outside a cluster, writes must go on while the backends fail. The close
        // reports the failure. An error is ignored if the handle was released meanwhile.
        if let Err(error) = self.client.sync(id, SyncKind::Fsync).await
            && files.get(id).is_ok()
        {
            let path = self.client.display_path(log.ino);
            tracing::warn!(%error, path, "cannot sync an open file, whose writes would not outlast a failover");
            log.discard();
        }
    }
}
