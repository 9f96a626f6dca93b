//! [`PinningBackend`]: implements [`Backend`] over the Pinning Service API.
//!
//! The API only manages pins, so the backend needs three servers. The service pins holders (see
//! `ipfs::holder`). The user's Kubo node stages new blocks until the service has fetched them, and
//! the service's gateway serves reads.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_base::types::{Block, Cid};
use parking_lot::Mutex;
use reqwest::Method;
use reqwest::header::{ACCEPT, CACHE_CONTROL};
use tokio::sync::OnceCell;

use super::api::Filter;
use super::settings::PinningSettings;
use crate::backend::{Backend, Capabilities, ListPage, Presence, Usage};
use crate::check;
use crate::error::{BackendError, ErrorKind, Result};
use crate::http::address::Address;
use crate::http::client;
use crate::http::rpc::{Rpc, RpcResponse};
use crate::ipfs::admission::PutLocks;
use crate::ipfs::holder::{Holders, NamePin};
use crate::ipfs::listing::NameStore;
use crate::ipfs::names;
use crate::kinds::kubo::KuboBackend;
use crate::kinds::peer::wire::RAW;
use crate::settings::PlaceOptions;

/// Timeout for the initial credential check.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(8);

/// Maximum length of a pin name in bytes.
const NAME_MAX: usize = 255;

/// Maximum number of names to list.
const NAMES_MAX: usize = 100_000;

/// Size limit of a response whose content is not needed, in bytes.
pub(super) const ACKNOWLEDGEMENT_MAX: usize = 1 << 16;

/// The user's Kubo node, which stages blocks until the service has fetched them.
pub(super) struct Staging;

impl Staging {
    /// Opens the node. It holds no replicas, so it need not be durable and has no saved index.
    fn open(address: &Address) -> Result<KuboBackend> {
        let create = false;
        let index_dir = None;
        KuboBackend::open(address, PlaceOptions::default(), create, index_dir)
    }

    /// Wraps an error from the staging node with its role for the service at `service_location`.
    pub(super) fn wrap_error(error: BackendError, service_location: &str) -> BackendError {
        // A block missing from the staging node may still exist on the service.
        let kind = if error.kind == ErrorKind::NotFound { ErrorKind::Other } else { error.kind };
        let message = format!(
            "{} (the staging Kubo node from which {service_location} fetches; see kubo=)",
            error.message
        );
        BackendError::new(kind, message)
    }
}

/// A backend that stores blocks with a remote pinning service.
pub struct PinningBackend {
    pub(super) rpc: Rpc,
    pub(super) gateway: Rpc,
    /// RPC client for the staging node, for calls outside the [`Backend`] trait.
    pub(super) staging_rpc: Rpc,
    /// The address of the staging node.
    pub(super) staging_address: Address,
    /// The staging node as a backend, once it has been opened.
    pub(super) staging: OnceCell<Arc<KuboBackend>>,
    pub(super) holders: Holders,
    options: PlaceOptions,
    /// The failure domain.
    domain: String,
    /// Whether the staging node keeps blocks after the service has pinned them.
    pub(super) keeps_staged_blocks: bool,
    /// Whether the service runs on this machine and can reach the staging node over loopback.
    pub(super) is_local_service: bool,
    /// When the staging node last dialed the service's own IPFS nodes (its *delegates*).
    pub(super) last_dial: Mutex<Option<Instant>>,
    put_locks: PutLocks,
}

/// Checks that the service accepts the credentials.
async fn handshake(rpc: &Rpc) -> Result<()> {
    let response = rpc.request(Method::GET, "pins", &[("limit", "1")]).await?;
    response.json::<serde_json::Value>().await.map(drop)
}

impl PinningBackend {
    /// Opens the backend: reads the secrets and checks that the service accepts them. Blocks the
    /// calling thread.
    ///
    /// # Errors
    /// - `Unavailable` if the service or, with `create`, the staging node does not respond.
    /// - `Denied` if the credentials are rejected or a secret cannot be read.
    /// - `Invalid` for bad settings.
    pub(crate) fn open(
        settings: &PinningSettings,
        options: PlaceOptions,
        create: bool,
    ) -> Result<Self> {
        let address = &settings.address;
        let rpc = Rpc::new(address)?;
        let handshake_rpc = rpc.with_new_client(address)?;
        client::block_on_open(rpc.location(), HANDSHAKE_TIMEOUT, move || async move {
            handshake(&handshake_rpc).await
        })?;

        let kubo = settings.kubo().map_err(BackendError::invalid)?;
        let gateway = Rpc::new(&settings.gateway().map_err(BackendError::invalid)?)?;
        let staging_rpc = Rpc::new(&kubo)?;
        let staging = OnceCell::new();
        if create {
            let node =
                Staging::open(&kubo).map_err(|error| Staging::wrap_error(error, rpc.location()))?;
            staging.set(Arc::new(node)).map_err(BackendError::invalid)?;
        }

        Ok(Self {
            domain: options.domain_or(&address.failure_domain()),
            holders: Holders::at_service(&address.folder),
            keeps_staged_blocks: settings.keeps_staged_blocks,
            is_local_service: address.is_loopback(),
            last_dial: Mutex::default(),
            put_locks: PutLocks::default(),
            rpc,
            gateway,
            staging_rpc,
            staging_address: kubo,
            staging,
            options,
        })
    }

    pub(super) fn display_url(&self) -> String {
        self.rpc.location().to_owned()
    }

    fn refuse_writes(&self) -> Result<()> {
        self.options.refuse_writes(self.rpc.location())
    }

    /// Returns the staging node, opening it on the first write so that readers do not need one.
    pub(super) async fn staging(&self) -> Result<&Arc<KuboBackend>> {
        self.staging.get_or_try_init(|| self.open_staging()).await
    }

    async fn open_staging(&self) -> Result<Arc<KuboBackend>> {
        let address = self.staging_address.clone();
        let result = tokio::task::spawn_blocking(move || Staging::open(&address))
            .await
            .map_err(|error| BackendError::new(ErrorKind::Other, error.to_string()))?;
        result.map(Arc::new).map_err(|error| Staging::wrap_error(error, self.rpc.location()))
    }

    /// Requests a raw block from the gateway, which must not fetch it on demand. A block that was
    /// fetched, possibly from the staging node, would not show that the service stores it.
    pub(super) async fn gateway_get(&self, path: &str) -> Result<RpcResponse> {
        let headers = [(ACCEPT, RAW), (CACHE_CONTROL, "only-if-cached")];
        let arguments = [("format", "raw")];
        let body = None;
        self.gateway.exchange(Method::GET, path, &arguments, &headers, body).await
    }
}

#[async_trait]
impl NameStore for PinningBackend {
    fn holders(&self) -> &Holders {
        &self.holders
    }

    async fn name_pins(&self, prefix: &str) -> Result<Vec<NamePin>> {
        let pin_prefix = self.holders.pin_name(prefix);
        // Include pending pins: their holder already encodes the name's target.
        let filter =
            Filter { name: &pin_prefix, matching: "partial", status: "queued,pinning,pinned" };
        let since_unix_epoch = 0;
        let pins = self.list_from(&filter, since_unix_epoch, NAMES_MAX, |_, _| true).await?;
        if pins.len() > NAMES_MAX {
            let message = format!("{} has more than {NAMES_MAX} names", self.rpc.location());
            return Err(BackendError::new(ErrorKind::Invalid, message));
        }

        // A partial match may be anywhere in a pin's name, so check that it is a prefix.
        let names = pins
            .into_iter()
            .filter(|pin| pin.request.name().starts_with(&pin_prefix))
            .filter_map(|pin| self.holders.name_of(pin.request.name(), &pin.holder));
        Ok(names.collect())
    }

    async fn pin_name(&self, pin_name: &str, holder: &Cid, is_listed: bool) -> Result<()> {
        if pin_name.len() > NAME_MAX {
            let message =
                format!("`{pin_name}` exceeds the maximum length of a pin name ({NAME_MAX})");
            return Err(BackendError::new(ErrorKind::Invalid, message));
        }
        if !is_listed {
            let block_len = None;
            self.request_pin(holder, pin_name, block_len).await?;
        }
        // The length is unused, because only the pin of a block records one.
        self.wait_until_pinned(&HashMap::from([(*holder, 0)]), pin_name).await
    }

    async fn unpin(&self, holder: &Cid) -> Result<bool> {
        self.remove_requests(std::slice::from_ref(holder)).await
    }
}

#[async_trait]
impl Backend for PinningBackend {
    fn kind(&self) -> &'static str {
        "pinning"
    }

    fn location(&self) -> String {
        self.display_url()
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            // Ranges are sliced from the whole downloaded block.
            range_reads: false,
            // The service is trusted to keep the data that it reports as pinned.
            durable: true,
            ..self.options.capabilities(&self.domain)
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
        self.list_page(from, limit).await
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

    /// The API does not report usage. `capacity=` is only used for alerts.
    async fn usage(&self) -> Result<Usage> {
        let capacity = self.options.capacity;
        Ok(Usage { used_bytes: None, capacity_bytes: capacity, available_bytes: None })
    }

    async fn probe(&self) -> Result<()> {
        for rpc in [&self.rpc, &self.gateway, &self.staging_rpc] {
            rpc.renew().await?;
        }
        handshake(&self.rpc).await?;

        // Request the empty identity CID, which every gateway serves (Trustless Gateway
        // specification, dedicated probe paths). Staging node failures surface on writes.
        self.gateway_get("ipfs/bafkqaaa").await?.whole(ACKNOWLEDGEMENT_MAX).await?;
        Ok(())
    }
}
