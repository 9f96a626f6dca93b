//! Derives free space and health from the cluster's metrics.
//!
//! Each peer of an IPFS Cluster reports *metrics*, such as its free space and a ping. The cluster
//! raises an *alert* when a peer stops reporting one. The usable space follows from the free space
//! of the peers and the number of replicas. The backend is healthy while enough peers are up.

use cairnfs_base::types::Block;
use reqwest::Method;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::backend::ClusterBackend;
use crate::backend::Usage;
use crate::error::{BackendError, ErrorKind, Result};
use crate::operation::may_use_reserve;

/// A byte count that stands for "unlimited".
const NO_LIMIT: u64 = 1 << 62;

/// A peer's metric. In an alert, the metric that the peer stopped reporting.
#[derive(Debug, Deserialize)]
pub(super) struct Metric {
    #[serde(default)]
    name: String,
    #[serde(default)]
    peer: String,
    #[serde(default)]
    value: String,
    #[serde(default)]
    valid: bool,
}

/// Returns how many bytes can be stored with `copies` replicas on distinct peers, given each peer's
/// free space.
fn usable_bytes(mut free: Vec<u64>, copies: usize) -> u64 {
    free.sort_unstable_by(|a, b| b.cmp(a));
    if copies == 0 || copies > free.len() {
        return 0;
    }

    // A peer holds at most one replica of a block, so it may be unable to use all of its space. If
    // the `skipped` largest peers hold one replica each, the other peers must share the remaining
    // `copies - skipped` replicas. That gives an upper bound for each `skipped`, and the smallest
    // of them is the result.
    let upper_bound = |skipped: usize| {
        let free_on_others: u128 = free[skipped..].iter().copied().map(u128::from).sum();
        free_on_others / (copies - skipped) as u128
    };
    (0..copies).map(upper_bound).min().map_or(0, |bytes| u64::try_from(bytes).unwrap_or(u64::MAX))
}

impl ClusterBackend {
    /// Fetches a JSON value, treating `null` as the default value.
    pub(super) async fn get_json<T>(&self, path: &str) -> Result<T>
    where
        T: DeserializeOwned + Default,
    {
        let value: Option<T> = self.rpc.request(Method::GET, path, &[]).await?.json().await?;
        Ok(value.unwrap_or_default())
    }

    /// Returns the valid values of the metric `name` for the peers that may store blocks.
    async fn metrics(&self, name: &str) -> Result<Vec<Metric>> {
        let mut metrics: Vec<Metric> = self.get_json(&format!("monitor/metrics/{name}")).await?;
        let is_used_peer =
            |metric: &Metric| self.peer.as_ref().is_none_or(|peer| *peer == metric.peer);
        metrics.retain(|metric| metric.valid && is_used_peer(metric));
        Ok(metrics)
    }

    /// Queries the free space of the peers, and updates the cached estimate that admits uploads.
    pub(super) async fn refresh_usage(&self) -> Result<Usage> {
        let metrics = self.metrics("freespace").await?;
        let free: Vec<u64> =
            metrics.iter().filter_map(|metric| metric.value.parse().ok()).collect();
        let copies = match usize::try_from(self.copies.max) {
            Ok(max @ 1..) => max.min(free.len()),
            // -1 means every peer. 0 means the cluster's setting, which defaults to every peer.
            _ => free.len(),
        };
        let available = (!free.is_empty()).then(|| usable_bytes(free, copies));
        self.free_space.set(available.unwrap_or(NO_LIMIT));

        let capacity_bytes = self.options.capacity;
        let available_bytes = available.map(|bytes| bytes.min(capacity_bytes.unwrap_or(NO_LIMIT)));
        Ok(Usage { used_bytes: None, capacity_bytes, available_bytes })
    }

    /// Fails with `Full` if `blocks` exceed the free space. Kubo does not enforce `StorageMax`
    /// itself.
    pub(super) async fn refuse_beyond_capacity(&self, blocks: &[&Block]) -> Result<()> {
        let bytes: u64 = blocks.iter().map(|block| block.data.len() as u64).sum();
        if may_use_reserve() || self.free_space.take(bytes) {
            return Ok(());
        }

        // The cached estimate may be stale, so refresh it before refusing.
        let usage = self.refresh_usage().await?;
        if self.free_space.take(bytes) {
            return Ok(());
        }

        let message = format!(
            "{} has {} bytes left for all copies of a block: raise Datastore.StorageMax on its \
             Kubo nodes, or run `ipfs-cluster-ctl ipfs gc`",
            self.rpc.location(),
            usage.available_bytes.unwrap_or_default()
        );
        Err(BackendError::new(ErrorKind::Full, message))
    }

    /// Checks that enough peers are up to accept a put, and logs the cluster's alerts when they
    /// change.
    pub(super) async fn check_health(&self) -> Result<()> {
        let alerts: Vec<Metric> = self.get_json("health/alerts").await?;
        let mut alert_texts: Vec<String> =
            alerts.iter().map(|alert| format!("{} of {}", alert.name, alert.peer)).collect();
        alert_texts.sort_unstable();
        alert_texts.dedup();

        let online_peers = self.metrics("ping").await?.len();
        self.log_changed_alerts(&alert_texts);

        let min_copies = self.copies.min;
        if usize::try_from(min_copies).is_ok_and(|min_copies| online_peers < min_copies) {
            let message = format!(
                "{}: {online_peers} of {min_copies} required peers are up (missing: {}): start them, or \
                 lower replication_min=",
                self.rpc.location(),
                alert_texts.join(", ")
            );
            return Err(BackendError::new(ErrorKind::Unavailable, message));
        }

        Ok(())
    }

    /// Remembers `alerts`, and logs them if they differ from those of the previous probe.
    fn log_changed_alerts(&self, alerts: &[String]) {
        let previous = std::mem::replace(&mut *self.alerts.lock(), alerts.to_vec());
        if previous != alerts && !alerts.is_empty() {
            tracing::warn!(
                backend = self.rpc.location(),
                alerts = alerts.join(", "),
                "the cluster reports peer alerts"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_space_accounts_for_replication() {
        for (free, copies, expected) in [
            (&[100, 50, 10][..], 1, 160),
            (&[100, 50, 10], 2, 60),
            (&[100, 50, 10], 3, 10),
            (&[100, 50, 10], 4, 0),
            (&[40, 40, 40], 2, 60),
            (&[u64::MAX, u64::MAX], 1, u64::MAX),
            (&[], 1, 0),
            (&[5], 0, 0),
        ] {
            assert_eq!(usable_bytes(free.to_vec(), copies), expected, "{free:?} {copies}");
        }
    }
}
