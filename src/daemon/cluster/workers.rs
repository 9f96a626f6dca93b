//! Copies a leader's journal records to the workers, and reads blocks from their local stores.
//!
//! A worker here is any other node that could be elected, not a thread. This file counts how many
//! workers have stored each journal record, so that the acknowledgement of a write can wait for
//! them.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_backends::journal::vote::InSyncSet;
use cairnfs_base::types::Cid;
use cairnfs_replication::{Peers, Watermark, WorkerCopies};
use futures_util::future::select_ok;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::directory::Leader;
use super::node::Node;
use super::peer::messages::PeerRequest;

/// The time that a worker has to store a record. After a timeout, acknowledgements do not wait for
/// that worker until it has stored a record again.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);
const WATERMARK_TIMEOUT: Duration = Duration::from_secs(3);
const BLOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of nodes that are asked for a block.
const BLOCK_SOURCES: usize = 4;
/// Number of recent records whose copies are counted.
const COUNTED_RECORDS: usize = 4096;

/// The number of workers that have stored each of the recent journal records.
#[derive(Default)]
struct CopyCounts {
    by_record: Mutex<BTreeMap<u64, WorkerCopies>>,
    /// Signalled whenever an attempt to send a record has ended.
    changed: watch::Sender<()>,
}

/// The other nodes of the cluster, as the replication of an open volume uses them.
pub(super) struct Workers {
    node: Arc<Node>,
    copies: Arc<CopyCounts>,
}

impl Workers {
    pub fn new(node: &Arc<Node>) -> Arc<Self> {
        Arc::new(Self { node: Arc::clone(node), copies: Arc::default() })
    }
}

#[async_trait]
impl Peers for Workers {
    async fn block(&self, id: &Cid) -> Option<Bytes> {
        let view = self.node.view();
        let mut peers = self.node.candidates();
        // Ask the leader, and a random choice of the others.
        fastrand::shuffle(&mut peers);
        peers.sort_by_key(|peer| !view.is_led_by(&peer.id));
        peers.truncate(BLOCK_SOURCES);
        if peers.is_empty() {
            return None;
        }

        let reads = peers.iter().map(|peer| Box::pin(peer.block(id, BLOCK_TIMEOUT)));
        select_ok(reads).await.ok().map(|(data, _)| data)
    }

    fn own_store(&self) -> Option<&str> {
        self.node.options.store.is_some().then_some(self.node.id.as_str())
    }

    fn send_record(&self, sequence: u64, record: &Bytes) {
        let mut by_record = self.copies.by_record.lock();
        if by_record.len() >= COUNTED_RECORDS {
            by_record.pop_first();
        }

        for peer in self.node.candidates() {
            // A peer that already has too many records in flight misses this one.
            let Ok(permit) = Arc::clone(&peer.record_permits).try_acquire_owned() else { continue };
            // A peer that failed last time still gets the record, but nothing waits for it.
            let is_expected = !peer.is_failing.load(Ordering::Acquire);
            by_record.entry(sequence).or_default().reachable += usize::from(is_expected);
            let copies = Arc::clone(&self.copies);
            let record = record.clone();
            self.node.bridge.spawn(async move {
                let result = peer.store_record(record, RECORD_TIMEOUT).await;
                drop(permit);
                let was_failing = peer.is_failing.swap(result.is_err(), Ordering::AcqRel);
                if !was_failing && let Err(error) = &result {
                    tracing::info!(node = peer.id, %error, "a worker is not storing journal records");
                }

                if is_expected && let Some(count) = copies.by_record.lock().get_mut(&sequence) {
                    match result {
                        Ok(()) => count.stored += 1,
                        Err(_) => count.reachable -= 1,
                    }
                }
                copies.changed.send_replace(());
            });
        }
    }

    fn leader_problem(&self) -> Option<String> {
        self.node.leader_problem()
    }

    fn successor_problem(&self) -> Option<String> {
        self.node.successor_problem.lock().clone()
    }

    fn open_reason(&self) -> Option<String> {
        self.node.exposure.untrusted_open_reason().filter(|_| !self.node.has_left())
    }

    fn in_sync_set(&self) -> Option<InSyncSet> {
        self.node.view().in_sync.clone()
    }

    fn commit_in_sync_set(&self, set: &InSyncSet) -> io::Result<()> {
        let node = &self.node;
        let this_leader = Some(Leader { node: node.id.clone(), epoch: set.epoch });
        let commit = async {
            // Just after an election, the cached view may not show this node as the leader yet.
            let cached_view = node.view();
            let view = if cached_view.leader == this_leader {
                cached_view
            } else {
                node.refresh().await?
            };
            if view.leader != this_leader {
                return Ok(false);
            }
            node.directory.set_in_sync(&view, set).await
        };
        let is_committed = node.bridge.block_on(commit).map_err(io::Error::other)?;
        if !is_committed {
            return Err(io::Error::other("etcd no longer has this node as the leader"));
        }
        Ok(())
    }

    fn watermark(&self) -> io::Result<Option<Watermark>> {
        if self.node.has_left() {
            return Ok(None);
        }
        let leader =
            self.node.leader().ok_or_else(|| io::Error::other("the cluster has no leader"))?;
        self.node
            .bridge
            .block_on(leader.call(&PeerRequest::Watermark, WATERMARK_TIMEOUT))
            .map_err(io::Error::other)
    }

    fn copies_of(&self, sequence: u64) -> WorkerCopies {
        self.copies.by_record.lock().get(&sequence).copied().unwrap_or_default()
    }

    fn subscribe(&self) -> watch::Receiver<()> {
        self.copies.changed.subscribe()
    }
}
