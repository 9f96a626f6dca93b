//! Queries the per-peer status of pins and polls until they settle.
//!
//! The cluster acknowledges a pin as soon as it is in the shared pin set, before any peer has
//! pinned the data. A write or deletion is therefore complete only once the peers report it, and
//! their reports are polled with exponential backoff.
//!
//! A pin is identified by its holder (see `ipfs::holder`).

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::{Duration, Instant};

use cairnfs_base::types::{Backoff, Cid};
use futures_util::stream::{StreamExt, TryStreamExt, iter};
use reqwest::Method;
use serde::Deserialize;

use super::backend::{ACKNOWLEDGEMENT_MAX, ClusterBackend};
use super::error::of_message;
use crate::error::{BackendError, ErrorKind, Result};
use crate::ipfs::listing::LENGTH;

/// CIDs per status request. At 110 characters each, they must fit the server's 4 KiB header limit.
const CIDS_PER_REQUEST: usize = 30;
/// Maximum number of concurrent status requests.
const CONCURRENCY: usize = 4;
/// Maximum time to wait for a pin or unpin to complete. The caller's deadline is usually shorter.
const SETTLE_TIMEOUT: Duration = Duration::from_mins(1);
/// Initial and maximum polling interval.
const POLL_INTERVALS: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(500));

/// One line of a `/pins` response.
#[derive(Deserialize)]
struct StatusLine {
    cid: String,
    #[serde(default)]
    metadata: Option<BTreeMap<String, String>>,
    #[serde(default)]
    peer_map: Option<BTreeMap<String, PeerInfo>>,
}

/// One peer's entry in a [`StatusLine`].
#[derive(Deserialize)]
struct PeerInfo {
    #[serde(default)]
    peername: String,
    #[serde(default)]
    ipfs_peer_id: String,
    status: String,
    #[serde(default)]
    error: String,
}

/// The state of a pin on one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// The peer's Kubo node has pinned it and stores all linked blocks.
    Pinned,
    /// Pinning is queued or in progress.
    Pinning,
    /// Pinning failed.
    Failed,
    /// The state is unknown, for example because the peer did not respond.
    Unknown,
    /// The pin is allocated to other peers.
    Elsewhere,
    /// The pin does not exist or is being removed.
    Unpinned,
}

/// One peer's report on a pin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Peer {
    /// Cluster peer ID.
    id: String,
    /// Human-readable name, or the ID if the peer has none.
    pub name: String,
    /// Peer ID of the peer's Kubo node.
    pub kubo: String,
    pub state: State,
    error: String,
}

/// The status of a pin across the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct PinStatus {
    /// Block length in bytes, from the pin's metadata.
    pub len: Option<u64>,
    pub peers: Vec<Peer>,
}

/// Maps one of the cluster's tracker statuses to a [`State`].
fn parse_state(status: &str) -> State {
    match status {
        "pinned" => State::Pinned,
        "pinning" | "pin_queued" | "queued" => State::Pinning,
        "pin_error" | "unexpectedly_unpinned" => State::Failed,
        "remote" | "sharded" => State::Elsewhere,
        "unpinned" | "unpinning" | "unpin_queued" | "unpin_error" => State::Unpinned,
        _ => State::Unknown,
    }
}

impl StatusLine {
    fn into_status(self) -> PinStatus {
        let len = self.metadata.and_then(|metadata| metadata.get(LENGTH)?.parse().ok());
        let peers = self.peer_map.unwrap_or_default().into_iter().map(|(id, info)| Peer {
            name: if info.peername.is_empty() { id.clone() } else { info.peername },
            id,
            kubo: info.ipfs_peer_id,
            state: parse_state(&info.status),
            error: info.error,
        });
        PinStatus { len, peers: peers.collect() }
    }
}

impl PinStatus {
    /// Keeps only the report of `peer`, if one is given.
    fn restricted_to(mut self, peer: Option<&str>) -> Self {
        if let Some(peer) = peer {
            self.peers.retain(|report| report.id == peer);
        }
        self
    }

    /// Returns the number of peers in `state`.
    pub fn count(&self, state: State) -> usize {
        self.peers.iter().filter(|peer| peer.state == state).count()
    }

    /// Returns how many peers must have the pin: `min_copies` if positive, otherwise a majority of
    /// the allocated peers.
    pub fn required_peers(&self, min_copies: i64) -> usize {
        if let Ok(min @ 1..) = usize::try_from(min_copies) {
            return min;
        }
        let allocated_peers = self.peers.len() - self.count(State::Elsewhere);
        allocated_peers / 2 + 1
    }

    /// Returns whether enough peers have the pin.
    pub fn has_enough_peers(&self, min_copies: i64) -> bool {
        self.count(State::Pinned) >= self.required_peers(min_copies)
    }

    /// Returns the comma-separated names of the peers in `state`, for messages.
    pub fn names(&self, state: State) -> String {
        let names = self.peers.iter().filter(|peer| peer.state == state);
        names.map(|peer| peer.name.as_str()).collect::<Vec<_>>().join(", ")
    }

    /// Returns an error if waiting cannot bring the pin to `required` peers.
    fn failure(&self, location: &str, required: usize) -> Option<BackendError> {
        // A peer that reports no pin may simply not have learned of it yet.
        let possible_peers =
            self.count(State::Pinned) + self.count(State::Pinning) + self.count(State::Unpinned);
        if possible_peers >= required {
            return None;
        }

        let progress = format!("{} of {required} required peers", self.count(State::Pinned));
        let failed = self.peers.iter().find(|peer| peer.state == State::Failed);
        if let Some(peer) = failed {
            let error = of_message(location, &peer.error);
            // A peer's failure to fetch the block does not mean that the block is absent.
            let kind =
                if error.kind == ErrorKind::NotFound { ErrorKind::Other } else { error.kind };
            let message = format!("{} (peer {}; {progress} have it)", error.message, peer.name);
            return Some(BackendError::new(kind, message));
        }

        let message = format!(
            "{location}: {progress} have it; of the {} known peers, these are not responding: {}; start \
             them, or lower replication_min=",
            self.peers.len(),
            self.names(State::Unknown)
        );
        Some(BackendError::new(ErrorKind::Unavailable, message))
    }
}

impl ClusterBackend {
    /// Returns the status of each holder's pin.
    pub(super) async fn statuses(&self, holders: &[Cid]) -> Result<HashMap<Cid, PinStatus>> {
        let requests: Vec<_> =
            holders.chunks(CIDS_PER_REQUEST).map(|chunk| self.fetch_statuses(chunk)).collect();
        let responses: Vec<_> = iter(requests).buffered(CONCURRENCY).try_collect().await?;
        Ok(responses.into_iter().flatten().collect())
    }

    /// Returns the status of one holder's pin.
    pub(super) async fn status_of_one(&self, holder: &Cid) -> Result<PinStatus> {
        let mut statuses = self.fetch_statuses(std::slice::from_ref(holder)).await?;
        statuses.remove(holder).ok_or_else(|| self.no_status_error(1))
    }

    /// Fetches the statuses in a single request. Fails unless the response covers every holder.
    async fn fetch_statuses(&self, holders: &[Cid]) -> Result<HashMap<Cid, PinStatus>> {
        debug_assert!(holders.len() <= CIDS_PER_REQUEST, "too many CIDs for one request");

        let mut pending: HashSet<Cid> = holders.iter().copied().collect();
        let mut texts: Vec<String> = pending.iter().map(Cid::to_string).collect();
        texts.sort_unstable();

        let cids = texts.join(",");
        let mut response = self.rpc.request(Method::GET, "pins", &[("cids", &cids)]).await?;
        let mut statuses = HashMap::with_capacity(pending.len());
        while let Some(line) = response.line::<StatusLine>().await? {
            if let Ok(id) = line.cid.parse::<Cid>()
                && pending.remove(&id)
            {
                statuses.insert(id, line.into_status().restricted_to(self.peer.as_deref()));
            }
        }
        if pending.is_empty() { Ok(statuses) } else { Err(self.no_status_error(pending.len())) }
    }

    fn no_status_error(&self, pins: usize) -> BackendError {
        let message = format!("{} did not report the status of {pins} pins", self.rpc.location());
        BackendError::new(ErrorKind::Other, message)
    }

    /// Waits until enough peers have pinned every holder. Retries each failed pin once.
    pub(super) async fn wait_until_pinned(&self, holders: &[Cid]) -> Result<()> {
        let mut pending = holders.to_vec();
        let mut retried = HashSet::new();
        let started = Instant::now();
        let mut backoff = POLL_INTERVALS;
        let min_copies = self.copies.min;
        loop {
            let statuses = self.statuses(&pending).await?;
            let is_pinned = |status: &PinStatus| status.has_enough_peers(min_copies);
            pending.retain(|holder| !statuses.get(holder).is_some_and(is_pinned));
            let Some(first) = pending.first().and_then(|holder| statuses.get(holder)) else {
                return Ok(());
            };

            for holder in &pending {
                if let Some(status) = statuses.get(holder) {
                    self.check_pending_pin(holder, status, &mut retried).await?;
                }
            }

            if started.elapsed() >= SETTLE_TIMEOUT {
                let message = format!(
                    "{}: pinning timed out after {} s: {} of {} required peers have the \
                     first of {} pending pins",
                    self.rpc.location(),
                    SETTLE_TIMEOUT.as_secs(),
                    first.count(State::Pinned),
                    first.required_peers(min_copies),
                    pending.len()
                );
                return Err(BackendError::new(ErrorKind::Timeout, message));
            }
            tokio::time::sleep(backoff.advance()).await;
        }
    }

    /// Handles a pin that too few peers have so far. Retries it if it has failed and is not yet in
    /// `retried`. Otherwise returns an error if waiting cannot help.
    async fn check_pending_pin(
        &self,
        holder: &Cid,
        status: &PinStatus,
        retried: &mut HashSet<Cid>,
    ) -> Result<()> {
        if status.count(State::Failed) > 0 && retried.insert(*holder) {
            return self.retry_pin(holder).await;
        }
        if self.peer.is_some() && status.count(State::Elsewhere) > 0 {
            // Remove the pin, because a repeated request would keep the wrong allocation.
            self.remove_pin(holder).await?;
            return Err(self.misallocated_error());
        }
        match status.failure(self.rpc.location(), status.required_peers(self.copies.min)) {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Waits until no peer reports any of the pins. This takes a while if the cluster batches
    /// updates.
    pub(super) async fn wait_until_unpinned(&self, holders: &[Cid]) -> Result<()> {
        let mut pending = holders.to_vec();
        let started = Instant::now();
        let mut backoff = POLL_INTERVALS;
        loop {
            let statuses = self.statuses(&pending).await?;
            let is_gone =
                |status: &PinStatus| status.peers.iter().all(|peer| peer.state == State::Unpinned);
            pending.retain(|holder| !statuses.get(holder).is_some_and(is_gone));
            if pending.is_empty() {
                return Ok(());
            }
            if started.elapsed() >= SETTLE_TIMEOUT {
                let message = format!(
                    "{}: {} pins did not complete in time",
                    self.rpc.location(),
                    pending.len()
                );
                return Err(BackendError::new(ErrorKind::Timeout, message));
            }
            tokio::time::sleep(backoff.advance()).await;
        }
    }

    /// Returns the error for a pin that was allocated to a peer other than the one in `peer=`.
    fn misallocated_error(&self) -> BackendError {
        let message = format!(
            "{}: the cluster is not allocating to peer {}: check that the peer and its Kubo node \
             are running and have free space",
            self.rpc.location(),
            self.peer.as_deref().unwrap_or_default()
        );
        BackendError::new(ErrorKind::Unavailable, message)
    }

    /// Makes the peers retry a failed pin.
    async fn retry_pin(&self, holder: &Cid) -> Result<()> {
        tracing::warn!(backend = self.rpc.location(), %holder, "retrying a failed pin");
        let path = format!("pins/{holder}/recover");
        let response = self.rpc.request(Method::POST, &path, &[]).await?;
        response.whole(ACKNOWLEDGEMENT_MAX).await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status_with(states: &[&str]) -> PinStatus {
        let peers = states.iter().enumerate().map(|(number, status)| {
            let error = if *status == "pin_error" { "no space left on device" } else { "" };
            format!(
                r#""p{number}":{{"peername":"n{number}","status":"{status}","error":"{error}"}}"#
            )
        });
        let peers = peers.collect::<Vec<_>>().join(",");
        let text =
            format!(r#"{{"cid":"x","metadata":{{"cairn-length":"7"}},"peer_map":{{{peers}}}}}"#);
        serde_json::from_str::<StatusLine>(&text).unwrap().into_status()
    }

    #[test]
    fn block_counts_when_enough_allocated_peers_pin_it() {
        for (states, min, enough) in [
            (&["pinned"][..], 0, true),
            (&["pinned", "pinning"], 0, false),
            (&["pinned", "pinned", "pin_error"], 0, true),
            (&["pinned", "pinning", "remote", "remote"], 0, false),
            (&["pinned", "remote", "remote"], 0, true),
            (&["pinned", "pinning"], 1, true),
            (&["pinned", "pinned", "cluster_error"], 3, false),
            (&["pinned", "cluster_error"], -1, false),
            (&["pinned", "pinned"], -1, true),
            (&["unpinned", "unpinned"], 0, false),
            (&[], 0, false),
        ] {
            assert_eq!(status_with(states).has_enough_peers(min), enough, "{states:?} {min}");
        }
        assert_eq!(status_with(&["pinned"]).len, Some(7));

        for (status, expected) in [
            ("pin_queued", State::Pinning),
            ("unexpectedly_unpinned", State::Failed),
            ("unpin_queued", State::Unpinned),
            ("undefined", State::Unknown),
            ("error", State::Unknown),
        ] {
            assert_eq!(parse_state(status), expected, "{status}");
        }
    }

    #[test]
    fn permanent_failures_are_reported_immediately() {
        let failure = |states: &[&str], required| status_with(states).failure("h", required);
        assert!(failure(&["pinned", "pinning"], 2).is_none());
        assert!(failure(&["pinned", "pin_error", "pinning"], 2).is_none());
        let full = failure(&["pinned", "pin_error"], 2).unwrap();
        assert_eq!(full.kind, ErrorKind::Full);
        assert!(full.message.contains("peer n1") && full.message.contains("1 of 2"), "{full}");
        let offline = failure(&["pinned", "cluster_error"], 2).unwrap();
        assert_eq!(offline.kind, ErrorKind::Unavailable);
        assert!(offline.message.contains("n1"), "{offline}");
    }
}
