//! [`KuboBackend`]: checks the Kubo node and implements [`Backend`] over its RPC.
//!
//! Cairn never pins a block directly, so that its pins stay apart from the user's own. It pins a
//! holder, which links either to one block or to an inventory. Names, the backend's mutable
//! pointers to CIDs, are stored as named pins.
//!
//! This file opens the backend and dispatches calls. `store` writes and deletes blocks, and
//! `shared_pins` tracks the inventories.

use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_base::types::{Block, Cid};
use quick_cache::sync::Cache;
use serde::Deserialize;
use serde_json::Value;

use super::error::is_not_pinned;
use super::inventory_index::InventoryIndex;
use crate::backend::{Backend, Capabilities, Layout, ListPage, Presence, Usage};
use crate::check;
use crate::error::{BackendError, ErrorKind, Result};
use crate::http::address::Address;
use crate::http::client;
use crate::http::rpc::Rpc;
use crate::ipfs::admission::{FreeSpace, PutLocks};
use crate::ipfs::holder::{Holders, NamePin, index_key};
use crate::ipfs::listing::{Listings, NameStore, Pin, Pinned, Pins};
use crate::leaves::Leaves;
use crate::operation::may_use_reserve;
use crate::settings::PlaceOptions;

/// Oldest supported Kubo version.
pub(super) const MIN_VERSION: Release = Release { major: 0, minor: 40 };
/// The first Kubo version whose pin listing may be read slowly. Earlier versions lock the pin set
/// until the whole listing has been read.
const SNAPSHOT_LISTING_VERSION: Release = Release { major: 0, minor: 41 };
/// Size limit of a listing that is read at once: about two million pins.
const BUFFERED_LISTING_MAX: usize = 512 << 20;

/// Size limit of a response that only acknowledges a command, in bytes.
pub(super) const ACKNOWLEDGEMENT_MAX: usize = 1 << 16;
/// The smallest leaf (a block of file data) that is streamed, in bytes.
const STREAMED_LEAF_MIN: u64 = 256 << 10;

/// Timeout for the initial version and configuration check.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(4);

/// Cursor prefix for the part of a listing that covers blocks pinned through inventories.
const INVENTORY_CURSOR: &str = "+";

/// Maximum number of entries in the cache of absent blocks.
const ABSENT_CACHE_SIZE: usize = 16_384;

/// Capacities of this many bytes or more mean "unlimited", which Kubo reports as a huge number.
const NO_LIMIT: u64 = 1 << 62;

/// The response to `version`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Version {
    pub(super) version: String,
}

/// The response to `repo/stat`, in bytes.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Size {
    repo_size: u64,
    storage_max: u64,
}

/// The response to `config`, which reads one key of the node's configuration.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Setting {
    pub(super) value: Value,
}

/// A backend that stores blocks in a Kubo node.
pub struct KuboBackend {
    pub(super) rpc: Rpc,
    /// Derives the CIDs of the holders, which are specific to the folder in the URL.
    pub(super) holders: Holders,
    pub(super) inventories: InventoryIndex,
    options: PlaceOptions,
    failure_domain: String,
    /// Whether stored blocks are expected to survive a crash, and so count as copies.
    pub(super) durable: bool,
    listings: Listings,
    /// Whether the node is older than [`SNAPSHOT_LISTING_VERSION`].
    locks_while_listing: bool,
    free_space: FreeSpace,
    /// Serializes puts of the same block, because creating a pin twice briefly removes it.
    put_locks: PutLocks,
    /// Negative cache: blocks that Kubo did not have, with the time of the check.
    pub(super) absent_cache: Cache<Cid, Instant>,
    /// Set once the token is found to allow `dag/import` but not `dag/put`.
    is_streaming_denied: AtomicBool,
}

/// The major and minor version of a program. Older releases compare as less.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Release {
    pub major: u64,
    pub minor: u64,
}

impl Release {
    /// Parses the first two numbers of a version such as `0.42.0-dev`.
    fn parse(version: &str) -> Option<Self> {
        let mut parts = version.split(['.', '-']);
        let major = parts.next()?.parse().ok()?;
        let minor = parts.next()?.parse().ok()?;
        Some(Self { major, minor })
    }
}

/// Returns whether `version` is older than `oldest`. A version that does not parse is accepted.
pub(crate) fn is_too_old(version: &str, oldest: Release) -> bool {
    Release::parse(version).is_some_and(|release| release < oldest)
}

/// Runs a command whose response is only an acknowledgement.
pub(super) async fn execute(rpc: &Rpc, command: &str, arguments: &[(&str, &str)]) -> Result<()> {
    rpc.command(command, arguments).await?.whole(ACKNOWLEDGEMENT_MAX).await?;
    Ok(())
}

/// Like [`execute`], for a command on an existing pin. Returns `false` if there is no such pin.
pub(super) async fn execute_on_pin(
    rpc: &Rpc,
    command: &str,
    arguments: &[(&str, &str)],
) -> Result<bool> {
    match rpc.command(command, arguments).await {
        Ok(response) => response.whole(ACKNOWLEDGEMENT_MAX).await.map(|_| true),
        Err(error) if is_not_pinned(&error) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Returns whether a `Datastore.Spec` flushes acknowledged blocks to disk, that is, whether it has
/// no flatfs with `"sync": false`.
pub(super) fn is_durable(spec: &Value) -> bool {
    match spec {
        Value::Object(map) => {
            let may_lose_writes = map.get("type").is_some_and(|kind| kind == "flatfs")
                && map.get("sync") == Some(&Value::Bool(false));
            !may_lose_writes && map.values().all(is_durable)
        }
        Value::Array(list) => list.iter().all(is_durable),
        _ => true,
    }
}

/// The properties that a node reports in the handshake.
struct NodeInfo {
    version: String,
    /// Whether the node flushes a block to disk before it acknowledges the write.
    flushes_writes: bool,
}

/// Checks the node's version, and reads its datastore settings.
async fn handshake(rpc: &Rpc) -> Result<NodeInfo> {
    let Version { version } = rpc.call_json("version", &[]).await?;
    if is_too_old(&version, MIN_VERSION) {
        let message = format!(
            "{} is Kubo {version}: {}.{} or newer is needed",
            rpc.location(),
            MIN_VERSION.major,
            MIN_VERSION.minor
        );
        return Err(BackendError::new(ErrorKind::Unsupported, message));
    }

    Ok(NodeInfo { version, flushes_writes: flushes(rpc).await })
}

/// Returns whether the node's datastore is configured so that blocks survive a crash. Assumes so if
/// the configuration cannot be read, for example because the token does not allow it.
pub(crate) async fn flushes(rpc: &Rpc) -> bool {
    match rpc.call_json::<Setting>("config", &[("arg", "Datastore.Spec")]).await {
        Ok(setting) => is_durable(&setting.value),
        Err(error) => {
            tracing::debug!(%error, "cannot read Kubo's datastore settings; assuming durable");
            true
        }
    }
}

impl KuboBackend {
    /// Opens the backend: reads the secret and checks the Kubo version. Blocks the calling thread.
    /// The inventory index is stored in `dir`.
    ///
    /// # Errors
    /// - `Unavailable` if Kubo does not respond.
    /// - `Denied` if Kubo rejects the credentials or the secret cannot be read.
    /// - `Unsupported` if Kubo is too old.
    /// - `Invalid` for bad settings or, with `create`, if Kubo does not flush acknowledged writes.
    pub(crate) fn open(
        address: &Address,
        options: PlaceOptions,
        create: bool,
        dir: Option<&Path>,
    ) -> Result<Self> {
        let rpc = Rpc::new(address)?;
        let handshake_rpc = rpc.with_new_client(address)?;
        let connect = move || async move { handshake(&handshake_rpc).await };
        let node = client::block_on_open(rpc.location(), HANDSHAKE_TIMEOUT, connect)?;
        let durable = node.flushes_writes || address.durable;
        if !durable {
            let message = format!(
                "{}: its flatfs has `sync: false`, Kubo's default, so a power failure may lose \
                 acknowledged writes. Stop Kubo and run: ipfs config --json Datastore.Spec \
                 \"$(ipfs config Datastore.Spec | sed 's/\"sync\": false/\"sync\": true/')\". Or \
                 set durable=1 in the URL to count its copies anyway",
                rpc.location()
            );
            if create {
                return Err(BackendError::new(ErrorKind::Invalid, message));
            }
            tracing::warn!("{message}; its replicas are not counted");
        }

        let detected_domain = match super::repository::find(address, &rpc)? {
            Some(repository) => repository.failure_domain(),
            None => address.failure_domain(),
        };
        let failure_domain = options.domain_or(&detected_domain);
        Ok(Self {
            holders: Holders::new(&address.folder),
            inventories: InventoryIndex::open(&address.folder, dir)?,
            rpc,
            options,
            failure_domain,
            durable,
            listings: Listings::default(),
            locks_while_listing: is_too_old(&node.version, SNAPSHOT_LISTING_VERSION),
            free_space: FreeSpace::default(),
            put_locks: PutLocks::default(),
            absent_cache: Cache::new(ABSENT_CACHE_SIZE),
            is_streaming_denied: AtomicBool::new(false),
        })
    }

    fn refuse_writes(&self) -> Result<()> {
        self.options.refuse_writes(self.rpc.location())
    }

    /// Replaces the pin of holder `from` with a pin of `to`. Returns `false` if `from` was not
    /// pinned.
    pub(super) async fn move_pin(&self, from: &Cid, to: &Cid) -> Result<bool> {
        let from = from.to_string();
        let to = to.to_string();
        let arguments = [
            ("arg", from.as_str()),
            ("arg", to.as_str()),
            ("unpin", "true"),
            ("fast-provide-root", "false"),
            ("fast-provide-dag", "false"),
        ];
        execute_on_pin(&self.rpc, "pin/update", &arguments).await
    }

    /// Fails with `Full` if `bytes` exceed the free space. Kubo does not enforce `StorageMax`
    /// itself.
    pub(super) async fn refuse_beyond_capacity(&self, bytes: u64) -> Result<()> {
        if may_use_reserve() || self.free_space.take(bytes) {
            return Ok(());
        }

        // The cached estimate may be out of date, so query the node before refusing.
        let usage = self.refresh_usage().await?;
        if self.free_space.take(bytes) {
            return Ok(());
        }

        let message = format!(
            "{} has {} of {} bytes left: raise Datastore.StorageMax there (or capacity= in its \
             URL), or run `ipfs repo gc`",
            self.rpc.location(),
            usage.available_bytes.unwrap_or_default(),
            usage.capacity_bytes.unwrap_or_default()
        );
        Err(BackendError::new(ErrorKind::Full, message))
    }

    /// Queries the node's free space, and updates the cached estimate that admits uploads.
    async fn refresh_usage(&self) -> Result<Usage> {
        let stat: Size = self.rpc.call_json("repo/stat", &[("size-only", "true")]).await?;
        let max = self.options.capacity.unwrap_or(stat.storage_max);
        let capacity = (max < NO_LIMIT).then_some(max);
        let available = capacity.map(|capacity| capacity.saturating_sub(stat.repo_size));
        self.free_space.set(available.unwrap_or(NO_LIMIT));
        // The repo may also hold the user's own data, so Cairn's share comes from the replica
        // records instead.
        Ok(Usage { used_bytes: None, capacity_bytes: capacity, available_bytes: available })
    }
}

#[async_trait]
impl Pinned for KuboBackend {
    fn display_url(&self) -> &str {
        self.rpc.location()
    }

    fn order(&self, id: &Cid) -> Vec<u8> {
        index_key(id)
    }

    async fn pins(&self) -> Result<Pins> {
        let arguments = [("type", "recursive"), ("stream", "true")];
        let listing = self.rpc.command("pin/ls", &arguments).await?;
        if self.locks_while_listing {
            return listing.buffered(BUFFERED_LISTING_MAX).await.map(Pins);
        }
        Ok(Pins(listing))
    }
}

#[async_trait]
impl NameStore for KuboBackend {
    fn holders(&self) -> &Holders {
        &self.holders
    }

    async fn name_pins(&self, prefix: &str) -> Result<Vec<NamePin>> {
        let filter = self.holders.pin_name(prefix);
        // Kubo matches the filter anywhere in a name; `as_name` drops matches that are not
        // prefixes.
        let arguments =
            [("type", "direct"), ("stream", "true"), ("names", "true"), ("name", filter.as_str())];
        let mut response = self.rpc.command("pin/ls", &arguments).await?;
        let mut name_pins = Vec::new();
        while let Some(pin) = response.line::<Pin>().await? {
            name_pins.extend(pin.as_name(&self.holders, &filter));
        }
        Ok(name_pins)
    }

    async fn pin_name(&self, pin_name: &str, holder: &Cid, is_listed: bool) -> Result<()> {
        if is_listed {
            return Ok(());
        }

        let holder = holder.to_string();
        let arguments = [
            ("arg", holder.as_str()),
            ("recursive", "false"),
            ("name", pin_name),
            ("fast-provide-root", "false"),
            ("fast-provide-dag", "false"),
        ];
        execute(&self.rpc, "pin/add", &arguments).await
    }

    async fn unpin(&self, holder: &Cid) -> Result<bool> {
        let argument = holder.to_string();
        execute_on_pin(&self.rpc, "pin/rm", &[("arg", &argument)]).await
    }
}

#[async_trait]
impl Backend for KuboBackend {
    fn kind(&self) -> &'static str {
        "kubo"
    }

    fn location(&self) -> String {
        self.rpc.location().to_owned()
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            layout: Layout::Batches,
            // Ranges are sliced from the whole downloaded block.
            range_reads: false,
            durable: self.durable,
            // Kubo creates pins one at a time, but writes the blocks of other puts meanwhile.
            parallel_puts: 4,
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

    /// Streaming does not help smaller leaves, whose cost is dominated by the flush.
    fn leaves_from(&self) -> Option<u64> {
        (!self.is_streaming_denied.load(Ordering::Relaxed)).then_some(STREAMED_LEAF_MIN)
    }

    async fn put_leaves(&self, leaves: &Leaves) -> Result<()> {
        self.refuse_writes()?;
        let cids = leaves.rows().iter().map(|(id, _)| *id).collect();
        let put_guard = self.put_locks.lock_cids(cids).await;
        match self.put_streamed(leaves).await {
            // Streaming needs `dag/put`, which the token may not allow. Fall back to ordinary puts,
            // which take the locks themselves, and stop streaming if those succeed.
            Err(error) if error.kind == ErrorKind::Denied => {
                drop(put_guard);
                leaves.put_by_parts(self).await?;
                self.is_streaming_denied.store(true, Ordering::Relaxed);
                Ok(())
            }
            result => result,
        }
    }

    async fn get(&self, cid: &Cid, range: Option<Range<u64>>) -> Result<Bytes> {
        check::slice(cid, range, self.rpc.bytes(cid).await?)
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

    /// Lists individually pinned blocks first, then the blocks pinned through inventories.
    async fn list(&self, from: Option<&str>, limit: usize) -> Result<ListPage> {
        if from.is_none() || self.inventories.is_stale() {
            self.refresh_inventories().await?;
        }

        // Filtering can empty a page, in which case the loop continues with the next one.
        let mut cursor = from.map(str::to_owned);
        loop {
            if let Some(cursor) = &cursor
                && let Some(after) = cursor.strip_prefix(INVENTORY_CURSOR)
            {
                let mut page = self.inventories.page(after, limit)?;
                page.next = page.next.map(|next| format!("{INVENTORY_CURSOR}{next}"));
                return Ok(page);
            }

            let mut page = self.listings.page(self, cursor.as_deref(), limit).await?;
            // A block that an inventory lists too appears in the second part only.
            let mut only_individual = Vec::with_capacity(page.blocks.len());
            for (cid, len) in page.blocks {
                if !self.inventories.has(&cid)? {
                    only_individual.push((cid, len));
                }
            }

            page.blocks = only_individual;
            if page.next.is_none() {
                page.next = Some(INVENTORY_CURSOR.to_owned());
            }

            if !page.blocks.is_empty() {
                return Ok(page);
            }
            cursor = page.next;
        }
    }

    async fn put_name(&self, name: &str, cid: &Cid) -> Result<()> {
        self.refuse_writes()?;
        crate::ipfs::names::point(self, name, cid).await
    }

    async fn names(&self, prefix: &str) -> Result<Vec<(String, Cid)>> {
        crate::ipfs::names::all(self, prefix).await
    }

    async fn delete_name(&self, name: &str) -> Result<()> {
        self.refuse_writes()?;
        crate::ipfs::names::forget(self, name).await
    }

    async fn usage(&self) -> Result<Usage> {
        self.refresh_usage().await
    }

    async fn probe(&self) -> Result<()> {
        self.listings.forget_old();
        self.rpc.renew().await?;
        self.rpc.call_json::<Version>("version", &[]).await?;
        Ok(())
    }
}
