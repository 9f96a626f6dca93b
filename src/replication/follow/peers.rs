//! The other nodes of a cluster, as replication uses them.

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::watch;

use crate::types::Cid;

/// The workers that a journal record was sent to.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct WorkerCopies {
    /// Those that have it or are still expected to store it.
    pub reachable: usize,
    pub stored: usize,
}

#[async_trait]
pub(crate) trait Peers: Send + Sync {
    /// Returns a block from the local store of any peer. The caller verifies it.
    async fn block(&self, id: &Cid) -> Option<Bytes>;

    /// Queues a journal record for every worker. Never blocks.
    fn send_record(&self, sequence: u64, record: &Bytes);

    /// Describes why no node is known to accept writes.
    fn leader_problem(&self) -> Option<String>;

    /// On the leader, describes why no other node could replace it.
    fn successor_problem(&self) -> Option<String>;

    fn copies_of(&self, sequence: u64) -> WorkerCopies;

    /// Returns a receiver that fires when [`Peers::copies_of`] may have changed.
    fn subscribe(&self) -> watch::Receiver<()>;
}
