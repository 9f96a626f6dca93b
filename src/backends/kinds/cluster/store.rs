//! Block uploads, reads, presence checks and deletion on IPFS Cluster.
//!
//! A block is pinned through its holder (see `ipfs::holder`). Each block is uploaded to `/add` as a
//! one-block CAR archive whose root is the holder. In that single request the cluster allocates
//! peers, sends the data to their Kubo nodes and pins the holder. The response only confirms that
//! the pin is registered, so the peers are then polled until they report it as pinned.
//!
//! Reads go directly to the Kubo nodes that the URL lists, which are called *readable* here.

use std::collections::HashSet;
use std::time::Duration;

use bytes::Bytes;
use cairnfs_base::types::{Block, Cid, cid};
use reqwest::Method;
use serde::Deserialize;

use super::backend::{ACKNOWLEDGEMENT_MAX, ClusterBackend, KuboNode};
use super::error::is_not_pinned;
use super::status::{PinStatus, State};
use crate::backend::Presence;
use crate::check;
use crate::error::{BackendError, ErrorKind, Result};
use crate::http::error::is_absent;
use crate::ipfs::admission::run_all;
use crate::ipfs::car::{form, generations};
use crate::ipfs::listing::{LENGTH, Pin};

/// Maximum number of concurrent small requests.
const CONCURRENCY: usize = 16;
/// Maximum number of concurrent block uploads.
const UPLOAD_CONCURRENCY: usize = 8;
/// Maximum time for which Kubo may search other peers for a block (`fetch=1`).
const FETCH_TIMEOUT: Duration = Duration::from_secs(20);

/// One entry of an `/add` response.
#[derive(Deserialize)]
struct AddedEntry {
    #[serde(default)]
    cid: String,
}

/// Returns whether `error` means that a Kubo node is unreachable or timed out.
fn is_unreachable(error: &BackendError) -> bool {
    matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Timeout)
}

impl ClusterBackend {
    /// Returns the holder to pin for a block. The length is stored in the pin's metadata instead of
    /// the holder, because it is unknown when looking up a block that only other peers store.
    fn holder(&self, id: &Cid) -> Result<Cid> {
        let recorded_len = 0;
        self.holders.of(id, recorded_len)
    }

    fn holders_of<'c>(&self, cids: impl IntoIterator<Item = &'c Cid>) -> Result<Vec<Cid>> {
        cids.into_iter().map(|id| self.holder(id)).collect()
    }

    /// Uploads and pins `blocks`, children before their parents.
    pub(super) async fn put_all(&self, blocks: &[Block]) -> Result<()> {
        blocks.iter().try_for_each(check::block)?;
        for level in generations(blocks) {
            let mut seen = HashSet::new();
            let distinct: Vec<&Block> =
                level.into_iter().filter(|block| seen.insert(block.cid)).collect();
            let missing = self.blocks_to_upload(&distinct).await?;
            if missing.is_empty() {
                continue;
            }

            self.refuse_beyond_capacity(&missing).await?;
            let uploads: Vec<_> = missing.iter().map(|block| self.upload(block)).collect();
            let holders = run_all(UPLOAD_CONCURRENCY, uploads).await?;
            self.wait_until_pinned(&holders).await?;
        }

        Ok(())
    }

    /// Returns the blocks that need uploading: too few peers have them, or a replica is damaged.
    async fn blocks_to_upload<'b>(&self, blocks: &[&'b Block]) -> Result<Vec<&'b Block>> {
        let holders = self.holders_of(blocks.iter().map(|block| &block.cid))?;
        let statuses = self.statuses(&holders).await?;
        let no_status = PinStatus::default();
        let probes: Vec<_> = blocks
            .iter()
            .zip(&holders)
            .map(|(block, holder)| {
                self.prepare_upload(block, statuses.get(holder).unwrap_or(&no_status))
            })
            .collect();
        let missing: Vec<Option<&Block>> = run_all(CONCURRENCY, probes).await?;
        Ok(missing.into_iter().flatten().collect())
    }

    /// Returns `block` if it must be uploaded, after removing any corrupt copies of it.
    async fn prepare_upload<'b>(
        &self,
        block: &'b Block,
        status: &PinStatus,
    ) -> Result<Option<&'b Block>> {
        if status.has_enough_peers(self.copies.min)
            && self.replicas_look_intact(block, status).await?
        {
            return Ok(None);
        }

        // Existing data, added by someone else or released by Cairn, may be corrupt, and Kubo never
        // overwrites a block.
        for node in &self.nodes {
            match node.rpc.remove_if_corrupt(block).await {
                Err(error) if !is_unreachable(&error) => return Err(error),
                _ => {}
            }
        }
        Ok(Some(block))
    }

    /// Returns whether the block has the right length on every reachable node that pins it.
    async fn replicas_look_intact(&self, block: &Block, status: &PinStatus) -> Result<bool> {
        let mut is_intact = true;
        for node in self.nodes_pinning(status) {
            is_intact &= match node.rpc.length(&block.cid).await {
                Ok(len) => len == Some(block.data.len() as u64),
                Err(error) if error.kind == ErrorKind::Corrupt => false,
                Err(error) if is_unreachable(&error) => true,
                Err(error) => return Err(error),
            };
        }
        Ok(is_intact)
    }

    /// Uploads a block and returns the holder that the cluster will pin.
    async fn upload(&self, block: &Block) -> Result<Cid> {
        let holder = self.holder(&block.cid)?;
        let length_key = format!("meta-{LENGTH}");
        let length = block.data.len().to_string();
        let upload_options =
            [("format", "car"), ("stream-channels", "false"), (&length_key, &length)];
        let options = self.pin_query(self.holders.block_name(), &upload_options);
        let body = form(&[holder], &[block])
            .map_err(|error| BackendError::new(ErrorKind::Other, error.to_string()))?;

        let response = self.rpc.post_form("add", &options, body).await?;
        let entries: Option<Vec<AddedEntry>> = response.json().await?;
        let is_holder = |entry: &AddedEntry| entry.cid.parse::<Cid>().is_ok_and(|id| id == holder);
        if entries.unwrap_or_default().iter().any(is_holder) {
            return Ok(holder);
        }

        let message = format!("{} did not acknowledge block {}", self.rpc.location(), block.cid);
        Err(BackendError::new(ErrorKind::Other, message))
    }

    /// Returns the readable Kubo nodes whose peers report the pin as pinned.
    fn nodes_pinning<'s>(
        &'s self,
        status: &'s PinStatus,
    ) -> impl Iterator<Item = &'s KuboNode> + 's {
        let is_pinning = |node: &&KuboNode| {
            let id = node.id();
            status
                .peers
                .iter()
                .any(|peer| peer.state == State::Pinned && Some(&peer.kubo) == id.as_ref())
        };
        self.nodes.iter().filter(is_pinning)
    }

    /// Reads a block from the first Kubo node that has an intact copy.
    pub(super) async fn read_block(&self, id: &Cid) -> Result<Bytes> {
        let mut corrupt_data = None;
        let mut last_error = None;
        for node in &self.nodes {
            match node.rpc.bytes(id).await {
                // Another node may have an intact copy. If none does, return the corrupt data so
                // that the caller detects it.
                Ok(bytes)
                    if self.nodes.len() > 1
                        && cid::verify(id, &bytes) == cid::Verdict::Mismatch =>
                {
                    corrupt_data = Some(bytes);
                }
                Ok(bytes) => return Ok(bytes),
                Err(error) if is_absent(&error) => {}
                Err(error) => last_error = Some(error),
            }
        }

        if let Some(bytes) = corrupt_data {
            return Ok(bytes);
        }
        if let Some(error) = last_error {
            return Err(error);
        }
        self.read_from_other_peers(id).await
    }

    /// Reads a block that none of the readable Kubo nodes has, or reports why it is unavailable.
    async fn read_from_other_peers(&self, id: &Cid) -> Result<Bytes> {
        self.identify_nodes().await?;
        let status = self.status_of_one(&self.holder(id)?).await?;
        let is_readable =
            |kubo: &String| self.nodes.iter().any(|node| node.id().as_ref() == Some(kubo));
        let unreadable_peers = status
            .peers
            .iter()
            .filter(|peer| peer.state == State::Pinned && !is_readable(&peer.kubo));
        let names: Vec<&str> = unreadable_peers.map(|peer| peer.name.as_str()).collect();
        let location = self.rpc.location();
        if names.is_empty() {
            if status.count(State::Unknown) > 0 {
                let message = format!(
                    "{location}: block {id} may be on peers that are not responding: {}",
                    status.names(State::Unknown)
                );
                return Err(BackendError::new(ErrorKind::Unavailable, message));
            }
            return Err(BackendError::new(
                ErrorKind::NotFound,
                format!("{location} has no block {id}"),
            ));
        }

        let names = names.join(", ");
        if self.fetch
            && let Some(node) = self.nodes.first()
        {
            return node.rpc.fetch(id, FETCH_TIMEOUT).await.map_err(|error| {
                let kind = if is_absent(&error) { ErrorKind::Unavailable } else { error.kind };
                let message = format!("{}; block {id} is stored on {names}", error.message);
                BackendError::new(kind, message)
            });
        }

        let message = format!(
            "{location}: block {id} is stored on {names}, whose Kubo node is not configured for reads: \
             add it with kubo=ipfs://HOST:5001,..., or set fetch=1 to fetch over the cluster's \
             network"
        );
        Err(BackendError::new(ErrorKind::Unavailable, message))
    }

    /// Returns the presence of each block, in the order of `cids`.
    pub(super) async fn presence_of_all(&self, cids: &[Cid]) -> Result<Vec<Presence>> {
        let holders = self.holders_of(cids)?;
        let statuses = self.statuses(&holders).await?;
        let no_status = PinStatus::default();
        let probes: Vec<_> = cids
            .iter()
            .zip(&holders)
            .map(|(id, holder)| self.presence_of(id, statuses.get(holder).unwrap_or(&no_status)))
            .collect();
        run_all(CONCURRENCY, probes).await
    }

    /// Determines a block's presence. It is present if at least one peer reports it as pinned and
    /// that peer's Kubo node either has the data or cannot be queried.
    async fn presence_of(&self, id: &Cid, status: &PinStatus) -> Result<Presence> {
        let mut copies = status.count(State::Pinned);
        let mut is_uncertain = status.count(State::Unknown) > 0;
        let mut len = status.len;
        if copies > 0 && len.is_none() {
            // The status omits the metadata if one peer has not learned of the pin yet.
            len = self.recorded_length(&self.holder(id)?).await?;
        }

        if let Some(len) = len {
            for node in self.nodes_pinning(status) {
                match node.rpc.length(id).await {
                    Ok(stored_len) if stored_len == Some(len) => return Ok(Presence::Present(len)),
                    // The peer reports the pin, but its node lacks the block or has another length.
                    Ok(_) => copies -= 1,
                    Err(error) if matches!(error.kind, ErrorKind::Corrupt | ErrorKind::Invalid) => {
                        tracing::debug!(%error, %id, "presence is unknown");
                        copies -= 1;
                        is_uncertain = true;
                    }
                    // The Kubo node is unreachable; trust the peer's report.
                    Err(error) if is_unreachable(&error) => {}
                    Err(error) => return Err(error),
                }
            }
        }

        Ok(match len {
            Some(len) if copies > 0 => Presence::Present(len),
            _ if is_uncertain || copies > 0 => Presence::Unknown,
            _ => Presence::Absent,
        })
    }

    /// Returns the block length recorded in the metadata of a pin in the cluster's pin set.
    async fn recorded_length(&self, holder: &Cid) -> Result<Option<u64>> {
        let path = format!("allocations/{holder}");
        match self.rpc.request(Method::GET, &path, &[]).await {
            Ok(response) => Ok(response.json::<Pin>().await?.length()),
            Err(error) if is_not_pinned(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Unpins blocks. The Kubo nodes free the data at their next garbage collection.
    pub(super) async fn delete_all(&self, cids: &[Cid]) -> Result<()> {
        let holders = self.holders_of(cids)?;
        let mut seen = HashSet::new();
        let distinct: Vec<Cid> =
            holders.into_iter().filter(|holder| seen.insert(*holder)).collect();
        let removals: Vec<_> = distinct.iter().map(|holder| self.remove_pin(holder)).collect();
        let were_pinned: Vec<bool> = run_all(CONCURRENCY, removals).await?;
        let removed: Vec<Cid> = distinct
            .into_iter()
            .zip(were_pinned)
            .filter_map(|(holder, was_pinned)| was_pinned.then_some(holder))
            .collect();
        if removed.is_empty() { Ok(()) } else { self.wait_until_unpinned(&removed).await }
    }

    /// Removes a pin. Returns `false` if it did not exist.
    pub(super) async fn remove_pin(&self, holder: &Cid) -> Result<bool> {
        let path = format!("pins/{holder}");
        match self.rpc.request(Method::DELETE, &path, &[]).await {
            Ok(response) => response.whole(ACKNOWLEDGEMENT_MAX).await.map(|_| true),
            Err(error) if is_not_pinned(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }
}
