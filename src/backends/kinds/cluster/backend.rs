//! [`ClusterBackend`]: discovers the peers of a cluster and implements [`Backend`] over its REST
//! API.
//!
//! A cluster coordinates the pins of several Kubo nodes, but its REST API does not serve blocks.
//! Writes and deletions therefore go to the cluster, and reads go to the Kubo nodes directly. The
//! handshake identifies both, so that a new backend can be refused if the cluster would store
//! blocks where they cannot be read.
//!
//! Blocks and names are not pinned directly. Each has a holder that is pinned in its place (see
//! `ipfs::holder`).

use std::ops::Range;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_base::types::{Block, Cid};
use futures_util::future::join_all;
use parking_lot::Mutex;
use reqwest::Method;
use serde::Deserialize;

use super::settings::{ClusterSettings, ReplicationFactor};
use crate::backend::{Backend, Capabilities, ListPage, Presence, Usage};
use crate::check;
use crate::error::{BackendError, ErrorKind, Result};
use crate::http::address::Address;
use crate::http::client;
use crate::http::rpc::Rpc;
use crate::ipfs::admission::{FreeSpace, PutLocks};
use crate::ipfs::holder::{Holders, NamePin, cluster_key};
use crate::ipfs::listing::{Listings, NameStore, Pin, Pinned, Pins};
use crate::ipfs::names;
use crate::kinds::kubo::{Release, flushes, is_too_old};
use crate::settings::PlaceOptions;

/// Oldest supported IPFS Cluster version. Earlier versions do not stream listings.
const MIN_VERSION: Release = Release { major: 1, minor: 0 };

/// Maximum size of a response that only acknowledges a request, in bytes.
pub(super) const ACKNOWLEDGEMENT_MAX: usize = 1 << 20;

/// Timeout for discovering the cluster and its Kubo nodes.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(8);

/// The identity that a cluster peer reports for itself.
#[derive(Debug, Default, Deserialize)]
struct Identity {
    #[serde(default)]
    id: String,
    #[serde(default)]
    ipfs: Option<IpfsIdentity>,
    #[serde(default)]
    version: String,
    #[serde(default)]
    error: String,
    #[serde(default)]
    cluster_peers: Option<Vec<String>>,
}

/// Identity of a cluster peer's Kubo node.
#[derive(Debug, Default, Deserialize)]
struct IpfsIdentity {
    #[serde(default)]
    id: String,
}

/// A Kubo node's response to the `id` command.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct KuboIdentity {
    #[serde(rename = "ID")]
    id: String,
}

/// A Kubo node that blocks are read from.
pub(super) struct KuboNode {
    pub(super) rpc: Rpc,
    /// The node's peer ID, once known.
    pub(super) id: Mutex<Option<String>>,
}

impl KuboNode {
    pub(super) fn id(&self) -> Option<String> {
        self.id.lock().clone()
    }

    /// Fetches the node's peer ID, unless it is already known.
    async fn identify(&self) -> Result<()> {
        if self.id().is_none() {
            let KuboIdentity { id } = self.rpc.call_json("id", &[]).await?;
            *self.id.lock() = Some(id);
        }
        Ok(())
    }
}

/// A backend that stores blocks in an IPFS Cluster.
pub struct ClusterBackend {
    pub(super) rpc: Rpc,
    /// The Kubo nodes that blocks are read from, in the order in which they are tried.
    pub(super) nodes: Vec<KuboNode>,
    pub(super) holders: Holders,
    pub(super) options: PlaceOptions,
    /// Query parameters sent with every pin request.
    pub(super) pin_options: Vec<(String, String)>,
    pub(super) copies: ReplicationFactor,
    /// If set, the only peer that receives blocks and whose replicas count.
    pub(super) peer: Option<String>,
    /// Whether a Kubo node may fetch a block from other peers when none of `nodes` has it.
    pub(super) fetch: bool,
    /// Backends that share this value are assumed to fail together.
    failure_domain: String,
    /// Whether stored blocks are expected to survive a crash, and so count as copies.
    pub(super) durable: bool,
    listings: Listings,
    pub(super) free_space: FreeSpace,
    put_locks: PutLocks,
    /// Cluster alerts seen by the last probe.
    pub(super) alerts: Mutex<Vec<String>>,
}

/// Result of the handshake.
struct Discovery {
    /// ID of the peer that serves the REST API.
    api_peer_id: String,
    /// The number of peers in the cluster.
    peer_count: usize,
    /// The live peers. They are only fetched to validate `peer=`.
    members: Vec<Member>,
    /// The outcome of the handshake with each Kubo node to read from.
    kubos: Vec<Result<KuboInfo>>,
}

/// A live peer of the cluster.
struct Member {
    id: String,
    /// Peer ID of the peer's Kubo node.
    kubo_id: String,
}

/// The properties that a Kubo node reports in the handshake.
struct KuboInfo {
    id: String,
    /// Whether the node flushes a block to disk before it acknowledges the write.
    flushes_writes: bool,
}

/// Identifies the cluster and the Kubo nodes to read from. Fails if the cluster is too old.
async fn handshake(rpc: &Rpc, kubos: &[Rpc], lists_members: bool) -> Result<Discovery> {
    let identity: Identity = rpc.request(Method::GET, "id", &[]).await?.json().await?;
    if !identity.error.is_empty() {
        return Err(super::error::of_message(rpc.location(), &identity.error));
    }
    if is_too_old(&identity.version, MIN_VERSION) {
        let message = format!(
            "{} is IPFS Cluster {}: 1.0 or newer is needed",
            rpc.location(),
            identity.version
        );
        return Err(BackendError::new(ErrorKind::Unsupported, message));
    }

    let members = if lists_members { list_members(rpc).await? } else { Vec::new() };
    let peer_count = identity.cluster_peers.unwrap_or_default().len();
    let kubos = join_all(kubos.iter().map(kubo_handshake)).await;
    Ok(Discovery { api_peer_id: identity.id, peer_count, members, kubos })
}

/// Performs the handshake, and blocks the calling thread until it ends. Connections are tied to the
/// runtime that created them, so the handshake uses new clients for the same addresses.
fn discover(
    rpc: &Rpc,
    address: &Address,
    kubo_clients: &[Rpc],
    kubo_addresses: &[Address],
    lists_members: bool,
) -> Result<Discovery> {
    let handshake_rpc = rpc.with_new_client(address)?;
    let mut handshake_kubos = Vec::new();
    for (kubo, address) in kubo_clients.iter().zip(kubo_addresses) {
        handshake_kubos.push(kubo.with_new_client(address)?);
    }
    client::block_on_open(rpc.location(), HANDSHAKE_TIMEOUT, move || async move {
        handshake(&handshake_rpc, &handshake_kubos, lists_members).await
    })
}

async fn list_members(rpc: &Rpc) -> Result<Vec<Member>> {
    let mut members = Vec::new();
    let mut response = rpc.request(Method::GET, "peers", &[]).await?;
    while let Some(peer) = response.line::<Identity>().await? {
        members.push(Member { id: peer.id, kubo_id: peer.ipfs.unwrap_or_default().id });
    }
    Ok(members)
}

async fn kubo_handshake(kubo: &Rpc) -> Result<KuboInfo> {
    let KuboIdentity { id } = kubo.call_json("id", &[]).await?;
    Ok(KuboInfo { id, flushes_writes: flushes(kubo).await })
}

/// Checks that the peer named by `peer=` is up and that its blocks can be read.
fn check_peer(peer: &str, fetch: bool, discovery: &Discovery, location: &str) -> Result<()> {
    let invalid = |message| Err(BackendError::new(ErrorKind::Invalid, message));
    let Some(member) = discovery.members.iter().find(|member| member.id == peer) else {
        let online: Vec<&str> = discovery.members.iter().map(|member| member.id.as_str()).collect();
        let online = online.join(", ");
        return invalid(format!(
            "{location} has no online peer {peer}; the online peers are: {online}"
        ));
    };
    if fetch || discovery.kubos.iter().flatten().any(|kubo| kubo.id == member.kubo_id) {
        return Ok(());
    }

    invalid(format!(
        "{location}: blocks would be stored on peer {peer}, whose Kubo node is not configured for \
         reads: add it with kubo=ipfs://HOST:5001, or set fetch=1"
    ))
}

/// Checks that the cluster stores blocks only on peers from which they can be read.
fn check_blocks_are_readable(
    settings: &ClusterSettings,
    discovery: &Discovery,
    location: &str,
) -> Result<()> {
    if let Some(peer) = &settings.peer {
        return check_peer(peer, settings.fetch, discovery, location);
    }

    // A maximum of -1 stores blocks on every peer, and 0 leaves the choice to the cluster.
    let max_copies = settings.copies().max;
    if settings.fetch || max_copies <= 0 || discovery.peer_count <= discovery.kubos.len() {
        return Ok(());
    }

    let message = format!(
        "{location}: the cluster has {} peers and would store blocks on {max_copies} of them, but reads \
         use only {} Kubo node(s): list all of them with kubo=ipfs://HOST:5001,..., set \
         fetch=1 to fetch blocks over the cluster's network, or set replication_max=-1 \
         to store them on every peer",
        discovery.peer_count,
        discovery.kubos.len()
    );
    Err(BackendError::new(ErrorKind::Invalid, message))
}

/// Pairs each Kubo node's client with the result of its handshake. Fails if no node has responded.
fn identified_nodes(clients: Vec<Rpc>, handshakes: Vec<Result<KuboInfo>>) -> Result<Vec<KuboNode>> {
    debug_assert_eq!(clients.len(), handshakes.len(), "a Kubo node has no handshake");

    let mut nodes = Vec::new();
    let mut last_error = None;
    for (rpc, handshake) in clients.into_iter().zip(handshakes) {
        let id = match handshake {
            Ok(info) => Some(info.id),
            Err(error) => {
                tracing::warn!(%error, "a Kubo node of the cluster is not responding");
                last_error = Some(error);
                None
            }
        };
        nodes.push(KuboNode { rpc, id: Mutex::new(id) });
    }

    if let Some(error) = last_error
        && nodes.iter().all(|node| node.id().is_none())
    {
        let message = format!(
            "{}; blocks are read from that node: list the peers' Kubo nodes with \
             kubo=ipfs://HOST:5001, or start the peer's IPFS proxy (port 9095)",
            error.message
        );
        return Err(BackendError::new(error.kind, message));
    }
    Ok(nodes)
}

impl ClusterBackend {
    /// Opens the backend: reads the secrets and identifies the cluster and its Kubo nodes. Blocks
    /// the calling thread.
    ///
    /// # Errors
    /// - `Unavailable` if the cluster does not respond, or none of the Kubo nodes does.
    /// - `Denied` if the credentials are rejected or a secret cannot be read.
    /// - `Unsupported` if the cluster is too old.
    /// - `Invalid` for bad settings or, with `create`, if writes would not survive a crash or
    ///   blocks could be allocated to peers that cannot be read from.
    pub(crate) fn open(
        settings: &ClusterSettings,
        options: PlaceOptions,
        create: bool,
    ) -> Result<Self> {
        let address = &settings.address;
        let kubos = settings.kubos();
        let rpc = Rpc::new(address)?;
        let read_clients = kubos.iter().map(Rpc::new).collect::<Result<Vec<Rpc>, _>>()?;

        let lists_members = settings.peer.is_some() && create;
        let discovery = discover(&rpc, address, &read_clients, &kubos, lists_members)?;
        if create {
            check_blocks_are_readable(settings, &discovery, rpc.location())?;
        }

        let may_lose_writes = discovery.kubos.iter().flatten().any(|kubo| !kubo.flushes_writes);
        let nodes = identified_nodes(read_clients, discovery.kubos)?;

        let copies = settings.copies();
        // If the storing peer is not the API peer, both record the pin in their pin sets.
        let recording_peers = match &settings.peer {
            Some(peer) if discovery.peer_count > 1 && discovery.api_peer_id != *peer => 2,
            _ => copies.min,
        };
        let durable = address.durable
            || Self::is_durable(may_lose_writes, recording_peers, rpc.location(), create)?;
        let domain = match &settings.peer {
            Some(peer) => format!("cluster-peer:{peer}"),
            None => address.failure_domain(),
        };

        Ok(Self {
            failure_domain: options.domain_or(&domain),
            peer: settings.peer.clone(),
            holders: Holders::at_cluster(&address.folder),
            pin_options: settings.pin_options(),
            // Pins that expire do not count as durable replicas.
            durable: durable && !settings.expires(),
            fetch: settings.fetch,
            rpc,
            nodes,
            options,
            copies,
            listings: Listings::default(),
            free_space: FreeSpace::default(),
            put_locks: PutLocks::default(),
            alerts: Mutex::default(),
        })
    }

    /// Returns whether stored blocks are expected to survive a crash. With `create`, fails if they
    /// are not. `recording_peers` is the least number of peers that record each pin.
    fn is_durable(
        may_lose_writes: bool,
        recording_peers: i64,
        location: &str,
        create: bool,
    ) -> Result<bool> {
        let reason = if may_lose_writes {
            "the flatfs of a Kubo node has `sync: false`, Kubo's default, so a power failure may \
             lose acknowledged writes: set it to true in Datastore.Spec and datastore_spec"
        } else if recording_peers < 2 {
            "the cluster does not flush its pinset, so a pin acknowledged by a single peer may \
             be lost with that peer: set replication_min=2 or more (with replication_max=-1 for \
             copies on all peers)"
        } else {
            return Ok(true);
        };

        let message = format!("{location}: {reason}; or set durable=1 to count its copies anyway");
        if create {
            return Err(BackendError::new(ErrorKind::Invalid, message));
        }
        tracing::warn!("{message}; its replicas are not counted");
        Ok(false)
    }

    fn refuse_writes(&self) -> Result<()> {
        self.options.refuse_writes(self.rpc.location())
    }

    /// Fetches the IDs of the Kubo nodes that have not responded so far.
    pub(super) async fn identify_nodes(&self) -> Result<()> {
        for node in &self.nodes {
            node.identify().await?;
        }
        Ok(())
    }

    /// Returns the query parameters for a pin request named `name`, followed by `extra`.
    pub(super) fn pin_query<'o>(
        &'o self,
        name: &'o str,
        extra: &[(&'o str, &'o str)],
    ) -> Vec<(&'o str, &'o str)> {
        let configured = self.pin_options.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        configured.chain([("name", name)]).chain(extra.iter().copied()).collect()
    }
}

#[async_trait]
impl Pinned for ClusterBackend {
    fn display_url(&self) -> &str {
        self.rpc.location()
    }

    fn order(&self, id: &Cid) -> Vec<u8> {
        cluster_key(id)
    }

    async fn pins(&self) -> Result<Pins> {
        let query = [("filter", "pin")];
        Ok(Pins(self.rpc.request(Method::GET, "allocations", &query).await?))
    }
}

#[async_trait]
impl NameStore for ClusterBackend {
    fn holders(&self) -> &Holders {
        &self.holders
    }

    async fn name_pins(&self, prefix: &str) -> Result<Vec<NamePin>> {
        let filter = self.holders.pin_name(prefix);
        let Pins(mut response) = self.pins().await?;
        let mut name_pins = Vec::new();
        while let Some(pin) = response.line::<Pin>().await? {
            name_pins.extend(pin.as_name(&self.holders, &filter));
        }
        Ok(name_pins)
    }

    async fn pin_name(&self, pin_name: &str, holder: &Cid, is_listed: bool) -> Result<()> {
        if !is_listed {
            let options = self.pin_query(pin_name, &[]);
            let path = format!("pins/{holder}");
            let response = self.rpc.request(Method::POST, &path, &options).await?;
            response.whole(ACKNOWLEDGEMENT_MAX).await?;
        }
        self.wait_until_pinned(std::slice::from_ref(holder)).await
    }

    async fn unpin(&self, holder: &Cid) -> Result<bool> {
        let was_pinned = self.remove_pin(holder).await?;
        if was_pinned {
            self.wait_until_unpinned(std::slice::from_ref(holder)).await?;
        }
        Ok(was_pinned)
    }
}

#[async_trait]
impl Backend for ClusterBackend {
    fn kind(&self) -> &'static str {
        "cluster"
    }

    fn location(&self) -> String {
        self.rpc.location().to_owned()
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            // Ranges are sliced from the whole downloaded block.
            range_reads: false,
            durable: self.durable,
            ..self.options.capabilities(&self.failure_domain)
        }
    }

    async fn put(&self, block: &Block) -> Result<()> {
        self.put_many(std::slice::from_ref(block)).await
    }

    async fn put_many(&self, blocks: &[Block]) -> Result<()> {
        self.refuse_writes()?;
        let _put_guard = self.put_locks.lock_blocks(blocks).await;
        self.put_all(blocks).await
    }

    async fn get(&self, cid: &Cid, range: Option<Range<u64>>) -> Result<Bytes> {
        check::slice(cid, range, self.read_block(cid).await?)
    }

    async fn presence(&self, cids: &[Cid]) -> Result<Vec<Presence>> {
        self.presence_of_all(cids).await
    }

    async fn delete(&self, cid: &Cid) -> Result<()> {
        self.delete_many(std::slice::from_ref(cid)).await
    }

    async fn delete_many(&self, cids: &[Cid]) -> Result<()> {
        self.refuse_writes()?;
        self.delete_all(cids).await
    }

    async fn list(&self, from: Option<&str>, limit: usize) -> Result<ListPage> {
        self.listings.page(self, from, limit).await
    }

    async fn put_name(&self, name: &str, cid: &Cid) -> Result<()> {
        self.refuse_writes()?;
        names::point(self, name, cid).await
    }

    async fn names(&self, prefix: &str) -> Result<Vec<(String, Cid)>> {
        names::all(self, prefix).await
    }

    async fn delete_name(&self, name: &str) -> Result<()> {
        self.refuse_writes()?;
        names::forget(self, name).await
    }

    async fn usage(&self) -> Result<Usage> {
        self.refresh_usage().await
    }

    async fn probe(&self) -> Result<()> {
        self.listings.forget_old();
        self.rpc.renew().await?;
        let mut last_error = None;
        for node in &self.nodes {
            node.rpc.renew().await?;
            match node.rpc.call_json::<KuboIdentity>("id", &[]).await {
                Ok(KuboIdentity { id }) => *node.id.lock() = Some(id),
                Err(error) => last_error = Some(error),
            }
        }

        // The backend is unreachable if its only Kubo node is. Write failures surface on writes.
        if self.nodes.len() == 1
            && let Some(error) = last_error
        {
            return Err(error);
        }
        self.check_health().await
    }
}
