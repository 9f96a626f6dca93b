//! Queries the per-peer status of pins and polls until they settle.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::{Duration, Instant};

use futures_util::stream::{StreamExt, TryStreamExt, iter};
use reqwest::Method;
use serde::Deserialize;

use super::backend::ClusterBackend;
use super::error::of_message;
use crate::backends::error::{BackendError, ErrorKind, Result};
use crate::backends::ipfs::listing::LENGTH;
use crate::types::{Backoff, Cid};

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
    Coming,
    /// Pinning failed.
    Failed,
    /// The state is unknown, for example because the peer did not respond.
    Silent,
    /// The pin is allocated to other peers.
    Elsewhere,
    /// The pin does not exist or is being removed.
    None,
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

fn state(status: &str) -> State {
    match status {
        "pinned" => State::Pinned,
        "pinning" | "pin_queued" | "queued" => State::Coming,
        "pin_error" | "unexpectedly_unpinned" => State::Failed,
        "remote" | "sharded" => State::Elsewhere,
        "unpinned" | "unpinning" | "unpin_queued" | "unpin_error" => State::None,
        _ => State::Silent,
    }
}

impl StatusLine {
    fn into_status(self) -> PinStatus {
        let len = self.metadata.and_then(|all| all.get(LENGTH)?.parse().ok());
        let peers = self.peer_map.unwrap_or_default().into_iter().map(|(id, error_text)| Peer {
            name: if error_text.peername.is_empty() { id.clone() } else { error_text.peername },
            id,
            kubo: error_text.ipfs_peer_id,
            state: state(&error_text.status),
            error: error_text.error,
        });
        PinStatus { len, peers: peers.collect() }
    }
}

impl PinStatus {
    /// Keeps only the report of `peer`, if one is given.
    fn of(mut self, peer: Option<&str>) -> Self {
        if let Some(peer) = peer {
            self.peers.retain(|one| one.id == peer);
        }
        self
    }

    /// Returns the number of peers in `state`.
    pub fn count(&self, state: State) -> usize {
        self.peers.iter().filter(|peer| peer.state == state).count()
    }

    /// Returns how many peers must have the pin: `copies_min` if positive, otherwise a majority of
    /// the allocated peers.
    pub fn needed(&self, copies_min: i64) -> usize {
        if let Ok(min @ 1..) = usize::try_from(copies_min) {
            return min;
        }
        (self.peers.len() - self.count(State::Elsewhere)) / 2 + 1
    }

    /// Returns whether enough peers have the pin.
    pub fn is_enough(&self, copies_min: i64) -> bool {
        self.count(State::Pinned) >= self.needed(copies_min)
    }

    /// Returns the comma-separated names of the peers in `state`, for messages.
    pub fn names(&self, state: State) -> String {
        let names = self.peers.iter().filter(|peer| peer.state == state);
        names.map(|peer| peer.name.as_str()).collect::<Vec<_>>().join(", ")
    }

    /// Returns an error if waiting cannot bring the pin to `needed` peers.
    fn failure(&self, at: &str, needed: usize) -> Option<BackendError> {
        let hoped = self.count(State::Pinned) + self.count(State::Coming) + self.count(State::None);
        if hoped >= needed {
            return None;
        }

        let have = format!("{} of {needed} required peers", self.count(State::Pinned));
        let failed = self.peers.iter().find(|peer| peer.state == State::Failed);
        if let Some(peer) = failed {
            let reported = of_message(at, &peer.error);
            // A peer's failure to fetch the block does not mean that the block is absent.
            let kind =
                if reported.kind == ErrorKind::NotFound { ErrorKind::Other } else { reported.kind };
            let message = format!("{} (peer {}; {have} have it)", reported.message, peer.name);
            return Some(BackendError::new(kind, message));
        }

        let message = format!(
            "{at}: {have} have it; of the {} known peers, these are not responding: {}; start \
             them, or lower replication_min=",
            self.peers.len(),
            self.names(State::Silent)
        );
        Some(BackendError::new(ErrorKind::Unavailable, message))
    }
}

impl ClusterBackend {
    /// Returns the status of each holder's pin.
    pub(super) async fn statuses(&self, holders: &[Cid]) -> Result<HashMap<Cid, PinStatus>> {
        let requests: Vec<_> =
            holders.chunks(CIDS_PER_REQUEST).map(|some| self.fetch_statuses(some)).collect();
        let answers: Vec<_> = iter(requests).buffered(CONCURRENCY).try_collect().await?;
        Ok(answers.into_iter().flatten().collect())
    }

    /// Returns the status of one holder's pin.
    pub(super) async fn status_of_one(&self, holder: &Cid) -> Result<PinStatus> {
        let mut all = self.fetch_statuses(std::slice::from_ref(holder)).await?;
        all.pop().map(|(_, seen)| seen).ok_or_else(|| self.no_status_error(1))
    }

    async fn fetch_statuses(&self, holders: &[Cid]) -> Result<Vec<(Cid, PinStatus)>> {
        let mut left: HashSet<Cid> = holders.iter().copied().collect();
        let mut texts: Vec<String> = left.iter().map(Cid::to_string).collect();
        texts.sort_unstable();

        let cids = texts.join(",");
        let mut response = self.rpc.request(Method::GET, "pins", &[("cids", &cids)], None).await?;
        let mut all = Vec::with_capacity(left.len());
        while let Some(line) = response.line::<StatusLine>().await? {
            if let Ok(id) = line.cid.parse::<Cid>()
                && left.remove(&id)
            {
                all.push((id, line.into_status().of(self.peer.as_deref())));
            }
        }
        if left.is_empty() { Ok(all) } else { Err(self.no_status_error(left.len())) }
    }

    fn no_status_error(&self, pins: usize) -> BackendError {
        let message = format!("{} did not report the status of {pins} pins", self.rpc.at());
        BackendError::new(ErrorKind::Other, message)
    }

    /// Waits until enough peers have pinned every holder. Retries each failed pin once.
    pub(super) async fn wait_until_pinned(&self, holders: &[Cid]) -> Result<()> {
        let mut left = holders.to_vec();
        let mut recovered = HashSet::new();
        let since = Instant::now();
        let mut pause = POLL_INTERVALS;
        let (min, _) = self.copies;
        loop {
            let seen = self.statuses(&left).await?;
            left.retain(|holder| !seen.get(holder).is_some_and(|seen| seen.is_enough(min)));
            let Some(first) = left.first().and_then(|holder| seen.get(holder)) else {
                return Ok(());
            };

            for holder in &left {
                let Some(seen) = seen.get(holder) else { continue };
                if seen.count(State::Failed) > 0 && recovered.insert(*holder) {
                    self.recover(holder).await?;
                } else if self.peer.is_some() && seen.count(State::Elsewhere) > 0 {
                    // Remove the pin, because a repeated request would keep the wrong allocation.
                    self.end(holder).await?;
                    return Err(self.misallocated_error());
                } else if let Some(error) = seen.failure(self.rpc.at(), seen.needed(min)) {
                    return Err(error);
                }
            }

            if since.elapsed() >= SETTLE_TIMEOUT {
                let message = format!(
                    "{}: pinning timed out after {} s: {} of {} required peers have the \
                     first of {} pending pins",
                    self.rpc.at(),
                    SETTLE_TIMEOUT.as_secs(),
                    first.count(State::Pinned),
                    first.needed(min),
                    left.len()
                );
                return Err(BackendError::new(ErrorKind::Timeout, message));
            }
            tokio::time::sleep(pause.advance()).await;
        }
    }

    /// Waits until no peer reports any of the pins. This takes a while if the cluster batches
    /// updates.
    pub(super) async fn wait_until_unpinned(&self, holders: &[Cid]) -> Result<()> {
        let mut left = holders.to_vec();
        let since = Instant::now();
        let mut pause = POLL_INTERVALS;
        loop {
            let seen = self.statuses(&left).await?;
            let is_gone =
                |seen: &PinStatus| seen.peers.iter().all(|peer| peer.state == State::None);
            left.retain(|holder| !seen.get(holder).is_some_and(is_gone));
            if left.is_empty() {
                return Ok(());
            }
            if since.elapsed() >= SETTLE_TIMEOUT {
                let message =
                    format!("{}: {} pins did not complete in time", self.rpc.at(), left.len());
                return Err(BackendError::new(ErrorKind::Timeout, message));
            }
            tokio::time::sleep(pause.advance()).await;
        }
    }

    /// Returns the error for a pin that was allocated to a peer other than the one in `peer=`.
    fn misallocated_error(&self) -> BackendError {
        let message = format!(
            "{}: the cluster is not allocating to peer {}: check that the peer and its Kubo node \
             are running and have free space",
            self.rpc.at(),
            self.peer.as_deref().unwrap_or_default()
        );
        BackendError::new(ErrorKind::Unavailable, message)
    }

    /// Makes the peers retry a failed pin.
    async fn recover(&self, holder: &Cid) -> Result<()> {
        tracing::warn!(backend = self.rpc.at(), %holder, "retrying a failed pin");
        let path = format!("pins/{holder}/recover");
        self.rpc.request(Method::POST, &path, &[], None).await?.whole(1 << 20).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(states: &[&str]) -> PinStatus {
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
            assert_eq!(seen(states).is_enough(min), enough, "{states:?} {min}");
        }
        assert_eq!(seen(&["pinned"]).len, Some(7));

        for (status, wanted) in [
            ("pin_queued", State::Coming),
            ("unexpectedly_unpinned", State::Failed),
            ("unpin_queued", State::None),
            ("undefined", State::Silent),
            ("error", State::Silent),
        ] {
            assert_eq!(state(status), wanted, "{status}");
        }
    }

    #[test]
    fn permanent_failures_are_reported_immediately() {
        let failure = |states: &[&str], needed| seen(states).failure("h", needed);
        assert!(failure(&["pinned", "pinning"], 2).is_none());
        assert!(failure(&["pinned", "pin_error", "pinning"], 2).is_none());
        let full = failure(&["pinned", "pin_error"], 2).unwrap();
        assert_eq!(full.kind, ErrorKind::Full);
        assert!(full.message.contains("peer n1") && full.message.contains("1 of 2"), "{full}");
        let away = failure(&["pinned", "cluster_error"], 2).unwrap();
        assert_eq!(away.kind, ErrorKind::Unavailable);
        assert!(away.message.contains("n1"), "{away}");
    }
}
