//! Block uploads, reads, presence checks, deletion and listing on a pinning service.
//!
//! The API transfers no data; the service fetches what it is asked to pin. A block therefore stays
//! pinned on the staging Kubo node until the service reports it as pinned. Reads use the gateway
//! with `only-if-cached`, so that a successful read shows that the service has the block.
//!
//! A block is pinned through its holder (see `ipfs::holder`). The service reports *delegates*: the
//! addresses of its own IPFS nodes, which do the fetching.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairnfs_base::runtime::progress::restart_deadline;
use cairnfs_base::types::{Backoff, Block, Cid, cid};
use futures_util::future::join_all;
use reqwest::Method;
use serde::Deserialize;

use super::api::{Filter, ListedPin, ORIGINS_MAX, Request, State};
use super::backend::{PinningBackend, Staging};
use crate::backend::{Backend, ListPage, Presence};
use crate::check;
use crate::error::{BackendError, ErrorKind, Result};
use crate::http::client::printable_excerpt;
use crate::http::error::is_absent;
use crate::ipfs::admission::run_all;
use crate::ipfs::car::generations;

/// Maximum number of concurrent requests. Kept low because services meter requests.
const CONCURRENCY: usize = 8;
/// Maximum time to wait for a pin or unpin to complete. A pin request stays active after a timeout.
const SETTLE_TIMEOUT: Duration = Duration::from_mins(1);
/// Initial and maximum polling interval.
const POLL_INTERVALS: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(2));
/// Minimum time between dials of the service. Kubo keeps its connections for at least this long.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(30);
/// Timeout for dialing one delegate.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of service addresses (delegates) that the staging node dials.
const DELEGATES_MAX: usize = 8;
/// Size limit for gateway responses.
const RESPONSE_MAX: usize = Block::MAX_LEN + 1;
/// Maximum number of blocks per listing page, regardless of the requested limit.
const PAGE_MAX: usize = 1000;

/// Kubo's response to `id`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Identity {
    #[serde(default)]
    addresses: Option<Vec<String>>,
}

/// Returns the most advanced of several requests for the same pin: pinned, then pending, then
/// failed.
fn most_advanced(requests: &[Request]) -> Option<&Request> {
    let rank = |request: &&Request| match request.state() {
        State::Pinned => 2,
        State::Pending => 1,
        State::Failed => 0,
    };
    requests.iter().max_by_key(rank)
}

/// Returns whether `id` is the CID of the empty block.
fn is_empty_block(id: &Cid) -> bool {
    id.hash().code() == cid::SHA2_256 && id.hash().digest() == cid::sha256(b"")
}

fn is_pinned(requests: Option<&Vec<Request>>) -> bool {
    requests.is_some_and(|requests| requests.iter().any(|request| request.state() == State::Pinned))
}

impl PinningBackend {
    /// Returns the holder to pin for a block. The length is stored in the request's metadata.
    ///
    /// The empty block's holder is raw and so has no links, because services cannot fetch an empty
    /// block (Bitswap in Kubo 0.41 waits for it forever).
    fn holder(&self, id: &Cid) -> Result<Cid> {
        let recorded_len = 0;
        let holder = self.holders.of(id, recorded_len)?;
        Ok(if is_empty_block(id) { Cid::new_v1(cid::RAW, *holder.hash()) } else { holder })
    }

    /// Returns the block that `holder` refers to and the length that it encodes, or 0 if it has
    /// none.
    fn block_of_holder(&self, holder: &Cid) -> Option<(Cid, u64)> {
        self.holders.block_of(&Cid::new_v1(cid::DAG_PB, *holder.hash()))
    }

    /// Returns the addresses of the staging node from which the service can fetch blocks.
    pub(super) async fn origins(&self) -> Vec<String> {
        let fetch_identity = async {
            let response = self.staging_rpc.request(Method::POST, "id", &[]).await?;
            response.json::<Identity>().await
        };
        let addresses: Vec<String> = match fetch_identity.await {
            Ok(identity) => identity.addresses.unwrap_or_default(),
            Err(error) => {
                tracing::debug!(%error, "cannot get the staging Kubo node's addresses");
                Vec::new()
            }
        };

        let is_loopback = |address: &String| {
            ["/ip4/127.", "/ip6/::1/"].iter().any(|start| address.starts_with(start))
        };
        let reachable =
            addresses.into_iter().filter(|address| self.is_local_service || !is_loopback(address));
        reachable.take(ORIGINS_MAX).collect()
    }

    /// Uploads and pins `blocks`, children before their parents.
    pub(super) async fn put_all(&self, blocks: &[Block]) -> Result<()> {
        blocks.iter().try_for_each(check::block)?;
        for generation in generations(blocks) {
            let mut seen = HashSet::new();
            let distinct: Vec<&Block> =
                generation.into_iter().filter(|block| seen.insert(block.cid)).collect();
            self.put_generation(&distinct).await?;
        }
        Ok(())
    }

    /// Stages and pins distinct `blocks` that do not link to each other.
    async fn put_generation(&self, blocks: &[&Block]) -> Result<()> {
        let holders: Vec<Cid> =
            blocks.iter().map(|block| self.holder(&block.cid)).collect::<Result<_, _>>()?;
        let by_holder = self.requests_for(&holders).await?;
        let (unpinned, pinned): (Vec<_>, Vec<_>) = blocks
            .iter()
            .zip(holders)
            .map(|(block, holder)| (*block, holder))
            .partition(|(_, holder)| !is_pinned(by_holder.get(holder)));
        self.release_staged(pinned.iter().map(|(block, _)| block.cid).collect()).await;
        if unpinned.is_empty() {
            return Ok(());
        }

        let staging = self.staging().await?;
        let staged: Vec<Block> = unpinned.iter().map(|(block, _)| (*block).clone()).collect();
        staging.put_many(&staged).await.map_err(|error| self.staging_error(error))?;

        let submissions: Vec<_> = unpinned
            .iter()
            .map(|(block, holder)| {
                let existing = by_holder.get(holder).map(Vec::as_slice).unwrap_or_default();
                self.ensure_requested(holder, block.data.len() as u64, most_advanced(existing))
            })
            .collect();
        let requests = run_all(CONCURRENCY, submissions).await?;
        self.connect_delegates(&requests).await;

        let block_lens: HashMap<Cid, u64> =
            unpinned.iter().map(|(block, holder)| (*holder, block.data.len() as u64)).collect();
        self.wait_until_pinned(&block_lens, self.holders.block_name()).await?;
        if !self.keeps_staged_blocks {
            let cids: Vec<Cid> = staged.iter().map(|block| block.cid).collect();
            staging.delete_many(&cids).await.map_err(|error| self.staging_error(error))?;
        }
        Ok(())
    }

    /// Releases staged blocks left behind by a put that timed out before the service pinned them.
    async fn release_staged(&self, cids: Vec<Cid>) {
        if self.keeps_staged_blocks || cids.is_empty() {
            return;
        }
        let Some(staging) = self.staging.get() else { return };
        if let Err(error) = staging.delete_many(&cids).await {
            tracing::debug!(%error, "cannot release staged blocks on the Kubo node");
        }
    }

    /// Creates a pin request unless one exists. Replaces a failed request.
    async fn ensure_requested(
        &self,
        holder: &Cid,
        len: u64,
        existing: Option<&Request>,
    ) -> Result<Request> {
        let name = self.holders.block_name();
        match existing {
            Some(request) if request.state() == State::Failed => {
                self.retry_pin(request, holder, name, Some(len)).await
            }
            Some(request) => Ok(request.clone()),
            None => self.request_pin(holder, name, Some(len)).await,
        }
    }

    /// Makes the staging node dial the service's delegates, so that the service can fetch through
    /// NATs and firewalls. Failures only surface as pins that never complete.
    async fn connect_delegates(&self, requests: &[Request]) {
        {
            let mut last_dial = self.last_dial.lock();
            if last_dial.is_some_and(|time| time.elapsed() < RECONNECT_INTERVAL) {
                return;
            }
            *last_dial = Some(Instant::now());
        }

        let mut seen = HashSet::new();
        let addresses = requests.iter().flat_map(|request| &request.delegates);
        let addresses: Vec<&String> =
            addresses.filter(|address| seen.insert(address.as_str())).take(DELEGATES_MAX).collect();
        let dials = addresses.into_iter().map(|address| async move {
            let arguments = [("arg", address.as_str())];
            let dial = self.staging_rpc.request(Method::POST, "swarm/connect", &arguments);
            let result = tokio::time::timeout(CONNECT_TIMEOUT, dial).await;
            if !matches!(result, Ok(Ok(_))) {
                tracing::debug!(address, "Kubo cannot connect to a delegate of the service");
            }
        });
        join_all(dials).await;
    }

    /// Waits until every holder in `block_lens` is pinned. Retries each failed pin once, under the
    /// pin name `name`. `block_lens` maps each holder to the length of its block.
    pub(super) async fn wait_until_pinned(
        &self,
        block_lens: &HashMap<Cid, u64>,
        name: &str,
    ) -> Result<()> {
        let mut pending: Vec<Cid> = block_lens.keys().copied().collect();
        pending.sort_by_key(Cid::to_bytes);
        let mut retried = HashSet::new();
        let started = Instant::now();
        let mut backoff = POLL_INTERVALS;
        loop {
            let by_holder = self.requests_for(&pending).await?;
            pending.retain(|holder| !is_pinned(by_holder.get(holder)));
            if pending.is_empty() {
                return Ok(());
            }

            for holder in &pending {
                let Some(request) =
                    by_holder.get(holder).and_then(|requests| most_advanced(requests))
                else {
                    continue;
                };
                if request.state() != State::Failed {
                    continue;
                }

                if !retried.insert(*holder) {
                    return Err(self.pin_failed_error(request));
                }

                // Only the pin of a block records a length.
                let len = if name == self.holders.block_name() {
                    block_lens.get(holder).copied()
                } else {
                    None
                };
                self.retry_pin(request, holder, name, len).await?;
            }

            if started.elapsed() >= SETTLE_TIMEOUT {
                let message = format!(
                    "{}: after {} s, {} of {} pins are still pending; the requests remain queued \
                     and will be checked again (check that the service can reach the staging \
                     Kubo node)",
                    self.display_url(),
                    SETTLE_TIMEOUT.as_secs(),
                    pending.len(),
                    block_lens.len()
                );
                return Err(BackendError::new(ErrorKind::Timeout, message));
            }

            restart_deadline(tokio::time::Instant::now());
            tokio::time::sleep(backoff.advance()).await;
        }
    }

    fn staging_error(&self, error: BackendError) -> BackendError {
        Staging::wrap_error(error, &self.display_url())
    }

    fn pin_failed_error(&self, request: &Request) -> BackendError {
        let message = format!(
            "{} could not pin a block: {}; check that it can reach the staging Kubo node",
            self.display_url(),
            printable_excerpt(&request.details())
        );
        BackendError::new(ErrorKind::Other, message)
    }

    /// Reads a block from the gateway. A block that the gateway lacks is `NotFound` only if it is
    /// not pinned. If it is pinned, the error is `Unavailable`.
    pub(super) async fn read_block(&self, id: &Cid) -> Result<Bytes> {
        if is_empty_block(id) {
            let is_stored = self.is_block_pinned(id).await?;
            return if is_stored { Ok(Bytes::new()) } else { Err(self.not_found_error(id)) };
        }

        let gateway_error = match self.gateway_get(&format!("ipfs/{id}")).await {
            Ok(response) => return response.whole(RESPONSE_MAX).await,
            Err(error) if is_absent(&error) => error,
            Err(error) => return Err(error),
        };

        if !self.is_block_pinned(id).await? {
            return Err(self.not_found_error(id));
        }

        let message = format!(
            "{} reports block {id} as pinned, but the gateway does not have it ({}): check that \
             gateway= belongs to this service",
            self.display_url(),
            gateway_error.message
        );
        Err(BackendError::new(ErrorKind::Unavailable, message))
    }

    async fn is_block_pinned(&self, id: &Cid) -> Result<bool> {
        let holder = self.holder(id)?;
        let by_holder = self.requests_for(&[holder]).await?;
        Ok(is_pinned(by_holder.get(&holder)))
    }

    fn not_found_error(&self, id: &Cid) -> BackendError {
        BackendError::new(ErrorKind::NotFound, format!("{} has no block {id}", self.display_url()))
    }

    pub(super) async fn presence_of_all(&self, cids: &[Cid]) -> Result<Vec<Presence>> {
        let holders: Vec<Cid> = cids.iter().map(|id| self.holder(id)).collect::<Result<_, _>>()?;
        let mut seen = HashSet::new();
        let distinct: Vec<Cid> =
            holders.iter().filter(|holder| seen.insert(**holder)).copied().collect();
        let by_holder = self.requests_for(&distinct).await?;

        let mut probes = Vec::with_capacity(cids.len());
        for (id, holder) in cids.iter().zip(&holders) {
            let request = by_holder.get(holder).and_then(|requests| most_advanced(requests));
            probes.push(self.presence_of(id, request));
        }
        run_all(CONCURRENCY, probes).await
    }

    async fn presence_of(&self, id: &Cid, existing: Option<&Request>) -> Result<Presence> {
        let Some(request) = existing else { return Ok(Presence::Absent) };
        match (request.state(), request.length()) {
            (State::Pinned, Some(len)) => Ok(Presence::Present(len)),
            // The service does not preserve metadata; read the block to get its length.
            (State::Pinned, None) => match self.read_block(id).await {
                Ok(bytes) => Ok(Presence::Present(bytes.len() as u64)),
                Err(error) if error.kind == ErrorKind::NotFound => Ok(Presence::Absent),
                Err(error) => Err(error),
            },
            (State::Pending, _) => Ok(Presence::Unknown),
            (State::Failed, _) => Ok(Presence::Absent),
        }
    }

    /// Deletes the blocks' pin requests and releases any copies on the staging node.
    pub(super) async fn delete_all(&self, cids: &[Cid]) -> Result<()> {
        let mut seen = HashSet::new();
        let distinct: Vec<Cid> = cids.iter().filter(|id| seen.insert(**id)).copied().collect();
        let holders: Vec<Cid> =
            distinct.iter().map(|id| self.holder(id)).collect::<Result<_, _>>()?;
        self.remove_requests(&holders).await?;
        match self.staging().await {
            Ok(staging) => {
                staging.delete_many(&distinct).await.map_err(|error| self.staging_error(error))
            }
            Err(error) => {
                tracing::debug!(%error, "cannot release staged blocks on the Kubo node");
                Ok(())
            }
        }
    }

    /// Deletes all pin requests for `holders` and waits until they are gone. Returns whether any
    /// existed.
    pub(super) async fn remove_requests(&self, holders: &[Cid]) -> Result<bool> {
        let started = Instant::now();
        let mut backoff = POLL_INTERVALS;
        let mut existed = false;
        loop {
            let by_holder = self.requests_for(holders).await?;
            let requests: Vec<&Request> = by_holder.values().flatten().collect();
            if requests.is_empty() {
                return Ok(existed);
            }

            existed = true;
            let deletions = requests.into_iter().map(|request| self.delete_request(request));
            run_all(CONCURRENCY, deletions.collect()).await?;
            if started.elapsed() >= SETTLE_TIMEOUT {
                let message = format!(
                    "{}: {} pins did not complete in time",
                    self.display_url(),
                    by_holder.len()
                );
                return Err(BackendError::new(ErrorKind::Timeout, message));
            }
            restart_deadline(tokio::time::Instant::now());
            tokio::time::sleep(backoff.advance()).await;
        }
    }

    /// Lists one page of blocks. The cursor is the creation time and holder of the last entry.
    pub(super) async fn list_page(&self, from: Option<&str>, limit: usize) -> Result<ListPage> {
        let limit = limit.clamp(1, PAGE_MAX);
        let cursor = from.map(Cursor::parse).transpose()?;
        let filter =
            Filter { name: self.holders.block_name(), matching: "exact", status: "pinned" };
        let since = cursor.as_ref().map_or(0, |cursor| cursor.created);

        // Thousands of pins may share a timestamp, and every page that starts at it receives them
        // all. Do not count those already listed, or the listing would appear to end early.
        let mut seen = HashSet::new();
        let is_unlisted = |created: i64, holder: &Cid| {
            let is_after_cursor =
                cursor.as_ref().is_none_or(|cursor| Cursor::new(created, holder) > *cursor);
            is_after_cursor && self.block_of_holder(holder).is_some() && seen.insert(*holder)
        };

        let pins = self.list_from(&filter, since, limit, is_unlisted).await?;
        let mut page = ListPage::default();
        for ListedPin { created, holder, request } in pins {
            let Some((id, len)) = self.block_of_holder(&holder) else { continue };
            if page.blocks.len() == limit {
                return Ok(page);
            }

            // Take the length from the request's metadata, else from the holder, else from the
            // data.
            let len = match request.length() {
                Some(len) => len,
                None if len > 0 => len,
                None => self.read_block(&id).await?.len() as u64,
            };
            page.blocks.push((id, len));
            page.next = Some(format!("{created}.{holder}"));
        }

        page.next = None;
        Ok(page)
    }
}

/// A position in the listing, which is ordered by creation time and then by holder.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Cursor {
    /// The creation time in nanoseconds since the Unix epoch.
    created: i64,
    /// The holder's CID in binary form.
    holder: Vec<u8>,
}

impl Cursor {
    fn new(created: i64, holder: &Cid) -> Self {
        Self { created, holder: holder.to_bytes() }
    }

    /// Parses a cursor returned by [`PinningBackend::list_page`].
    fn parse(text: &str) -> Result<Self> {
        if let Some((created, holder)) = text.split_once('.')
            && let Ok(created) = created.parse()
            && let Ok(holder) = holder.parse()
        {
            return Ok(Self::new(created, &holder));
        }
        Err(check::invalid_cursor(text))
    }
}
