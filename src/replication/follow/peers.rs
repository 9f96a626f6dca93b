//! The other nodes of a cluster, as replication uses them.
//!
//! The daemon implements [`Peers`]. The trait lets replication reach the other nodes and etcd
//! without depending on the cluster's code.
//!
//! The in-sync set always includes a majority of the nodes' stores.

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_backends::journal::vote::InSyncSet;
use cairnfs_base::types::{BackendId, Cid, WriterId};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// Counts the copies of a journal record on the workers, which are the nodes other than the leader.
#[derive(Debug, Clone, Copy, Default)]
pub struct WorkerCopies {
    /// The workers that have the record or are still expected to store it.
    pub reachable: usize,
    /// The workers that have stored the record.
    pub stored: usize,
}

/// The part of a leader's history that its whole in-sync set has, and that no failover takes back.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Watermark {
    /// The leader's journal stream.
    pub stream: WriterId,
    /// The newest checkpoint that all members have.
    pub checkpoint: u64,
    /// The newest journal record that all members have, or that has been acknowledged.
    pub record: u64,
    /// The members of the in-sync set.
    pub stores: Vec<BackendId>,
}

/// The services of a cluster that replication needs.
#[async_trait]
pub trait Peers: Send + Sync {
    /// Returns a block from the local store of any peer. The caller verifies it.
    async fn block(&self, id: &Cid) -> Option<Bytes>;

    /// Returns the name of this node, if it serves a store.
    fn own_store(&self) -> Option<&str>;

    /// Queues a journal record for every worker. Never blocks.
    fn send_record(&self, sequence: u64, record: &Bytes);

    /// Describes why no node is known to accept writes.
    fn leader_problem(&self) -> Option<String>;

    /// On the leader, describes why no other node could replace it.
    fn successor_problem(&self) -> Option<String>;

    /// Describes why anyone could join the cluster, unless the owner trusts the network.
    fn open_reason(&self) -> Option<String>;

    /// Returns the in-sync set that was last read from etcd.
    fn in_sync_set(&self) -> Option<InSyncSet>;

    /// Writes the set to etcd, if this node still leads there in the set's epoch. Blocks.
    fn commit_in_sync_set(&self, set: &InSyncSet) -> std::io::Result<()>;

    /// Queries the leader for how much of its history a follower may apply. `None` sets no limit.
    /// Blocks.
    fn watermark(&self) -> std::io::Result<Option<Watermark>>;

    /// Returns how many workers have the journal record `sequence`, or are expected to.
    fn copies_of(&self, sequence: u64) -> WorkerCopies;

    /// Returns a receiver that fires when [`Peers::copies_of`] may have changed.
    fn subscribe(&self) -> watch::Receiver<()>;
}
