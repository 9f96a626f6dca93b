//! [`KuboBackend`]: checks the Kubo node and implements [`Backend`] over its RPC.

use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use quick_cache::sync::Cache;
use serde::Deserialize;
use serde_json::Value;

use super::error::is_not_pinned;
use super::inventory_index::InventoryIndex;
use crate::backends::backend::{Backend, Capabilities, Layout, ListPage, Presence, Usage};
use crate::backends::check;
use crate::backends::error::{BackendError, ErrorKind};
use crate::backends::http::address::Address;
use crate::backends::http::client;
use crate::backends::http::rpc::Rpc;
use crate::backends::ipfs::admission::{FreeSpace, PutLocks};
use crate::backends::ipfs::holder::{Holders, NamePin, index_key};
use crate::backends::ipfs::listing::{Listings, NameStore, Pin, Pinned, Pins};
use crate::backends::leaves::Leaves;
use crate::backends::settings::PlaceOptions;
use crate::types::{Block, Cid};

/// The oldest Kubo: before it, a listing kept its pins locked while it was read.
pub(super) const MIN_VERSION: (u64, u64) = (0, 41);

/// What it takes to be asked who it is.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(4);

/// Begins the cursor of a listing among blocks that others share a pin with.
const INVENTORY_CURSOR: &str = "+";

/// Blocks that are known to be absent at most.
const ABSENT_CACHE_SIZE: usize = 16_384;

/// Kubo's word for no limit, and what nobody reaches.
const NO_LIMIT: u64 = 1 << 62;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Version {
    pub(super) version: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Size {
    repo_size: u64,
    storage_max: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Setting {
    pub(super) value: Value,
}

/// A Kubo that stores blocks.
pub struct KuboBackend {
    pub(super) rpc: Rpc,
    pub(super) holders: Holders,
    pub(super) inventories: InventoryIndex,
    options: PlaceOptions,
    domain: String,
    pub(super) durable: bool,
    listings: Listings,
    room: FreeSpace,
    /// A pin that is made twice at a time is away for a moment.
    put_locks: PutLocks,
    /// Blocks that did not lie there, and when.
    pub(super) absent: Cache<Cid, Instant>,
    /// Its token allows `dag/import` and no `dag/put`.
    imports_only: AtomicBool,
}

/// Whether a version is before `oldest`.
pub(crate) fn is_too_old(version: &str, oldest: (u64, u64)) -> bool {
    let mut parts = version.split(['.', '-']).map(str::parse::<u64>);
    let number = |part: Option<Result<u64, _>>| part.and_then(Result::ok);
    match (number(parts.next()), number(parts.next())) {
        (Some(major), Some(minor)) => (major, minor) < oldest,
        // What calls itself otherwise is taken at its word.
        _ => false,
    }
}

/// Whether blocks that were acknowledged are on the disk: `"sync": false` of a flatfs.
pub(super) fn is_durable(spec: &Value) -> bool {
    match spec {
        Value::Object(map) => {
            let loses = map.get("type").is_some_and(|kind| kind == "flatfs")
                && map.get("sync") == Some(&Value::Bool(false));
            !loses && map.values().all(is_durable)
        }
        Value::Array(list) => list.iter().all(is_durable),
        _ => true,
    }
}

/// Whether its blocks survive a crash. A token that may not ask is no reason to doubt.
async fn handshake(rpc: &Rpc) -> Result<bool, BackendError> {
    let Version { version } = rpc.ask("version", &[]).await?;
    if is_too_old(&version, MIN_VERSION) {
        let message = format!(
            "{} is Kubo {version}: {}.{} or newer is needed",
            rpc.at(),
            MIN_VERSION.0,
            MIN_VERSION.1
        );
        return Err(BackendError::new(ErrorKind::Unsupported, message));
    }
    super::privacy::check(rpc).await;
    Ok(flushes(rpc).await)
}

/// Whether its datastore is set so that blocks survive a crash, as far as it tells.
pub(crate) async fn flushes(rpc: &Rpc) -> bool {
    match rpc.ask::<Setting>("config", &[("arg", "Datastore.Spec")]).await {
        Ok(setting) => is_durable(&setting.value),
        Err(error) => {
            tracing::debug!(%error, "the datastore's settings cannot be asked for");
            true
        }
    }
}

impl KuboBackend {
    /// Opens it: reads the secret, and asks it for its version. Blocks. `dir`: where what is
    /// known of its pins is kept.
    ///
    /// # Errors
    /// `Unavailable` when it does not answer; `Denied` by it, or without the
    /// secret; `Unsupported` for an old version; `Invalid` settings, also its own: with
    /// `create` one that does not flush what it acknowledges.
    pub(crate) fn open(
        address: &Address,
        options: PlaceOptions,
        create: bool,
        dir: Option<&Path>,
    ) -> Result<Self, BackendError> {
        let rpc = Rpc::new(address)?;
        let again = rpc.with_new_client(address)?;
        let flushes = client::block_on_open(rpc.at(), HANDSHAKE_TIMEOUT, move || async move {
            handshake(&again).await
        })?;
        let durable = flushes || address.durable;
        if !durable {
            let message = format!(
                "{}: its flatfs has `sync: false`, Kubo's default, so a power cut may take what it \
                 acknowledged. With Kubo stopped: ipfs config --json Datastore.Spec \"$(ipfs config \
                 Datastore.Spec | sed 's/\"sync\": false/\"sync\": true/')\". Or write durable=1 in \
                 the URL if its copies are to count all the same",
                rpc.at()
            );
            if create {
                return Err(BackendError::new(ErrorKind::Invalid, message));
            }
            tracing::warn!("{message}: they do not count now");
        }
        let domain = options.domain_or(&address.failure_domain());
        Ok(Self {
            holders: Holders::new(&address.folder),
            inventories: InventoryIndex::open(&address.folder, dir)?,
            rpc,
            options,
            domain,
            durable,
            listings: Listings::default(),
            room: FreeSpace::default(),
            put_locks: PutLocks::default(),
            absent: Cache::new(ABSENT_CACHE_SIZE),
            imports_only: AtomicBool::new(false),
        })
    }

    fn refuse_writes(&self) -> Result<(), BackendError> {
        self.options.refuse_writes(self.rpc.at())
    }

    /// Pins one holder in the place of another, which goes; false when that was not pinned.
    pub(super) async fn move_pin(&self, from: &Cid, to: &Cid) -> Result<bool, BackendError> {
        let (from, to) = (from.to_string(), to.to_string());
        let arguments = [
            ("arg", from.as_str()),
            ("arg", to.as_str()),
            ("unpin", "true"),
            ("fast-provide-root", "false"),
            ("fast-provide-dag", "false"),
        ];
        match self.rpc.send("pin/update", &arguments, None).await {
            Ok(answer) => answer.whole(1 << 16).await.map(|_| true),
            Err(error) if is_not_pinned(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Kubo itself stores above its `StorageMax`; we do not.
    pub(super) async fn refuse_beyond_capacity(&self, bytes: u64) -> Result<(), BackendError> {
        if self.room.take(bytes) {
            return Ok(());
        }
        let usage = self.space().await?;
        if self.room.take(bytes) {
            return Ok(());
        }
        let message = format!(
            "{} has {} of {} bytes left: raise Datastore.StorageMax there (or capacity= in its \
             URL), or run `ipfs repo gc`",
            self.rpc.at(),
            usage.available_bytes.unwrap_or_default(),
            usage.capacity_bytes.unwrap_or_default()
        );
        Err(BackendError::new(ErrorKind::Full, message))
    }

    async fn space(&self) -> Result<Usage, BackendError> {
        let size: Size = self.rpc.ask("repo/stat", &[("size-only", "true")]).await?;
        let most = self.options.capacity.unwrap_or(size.storage_max);
        let capacity = (most < NO_LIMIT).then_some(most);
        let left = capacity.map(|capacity| capacity.saturating_sub(size.repo_size));
        self.room.found(left.unwrap_or(NO_LIMIT));
        // The repo is its user's, too: what of it is ours is known from the records.
        Ok(Usage { used_bytes: None, capacity_bytes: capacity, available_bytes: left })
    }
}

#[async_trait]
impl Pinned for KuboBackend {
    fn at(&self) -> &str {
        self.rpc.at()
    }

    fn order(&self, id: &Cid) -> Vec<u8> {
        index_key(id)
    }

    async fn pins(&self) -> Result<Pins, BackendError> {
        let arguments = [("type", "recursive"), ("stream", "true")];
        Ok(Pins(self.rpc.send("pin/ls", &arguments, None).await?))
    }
}

#[async_trait]
impl NameStore for KuboBackend {
    fn holders(&self) -> &Holders {
        &self.holders
    }

    async fn name_pins(&self, prefix: &str) -> Result<Vec<NamePin>, BackendError> {
        let filter = self.holders.pin_name(prefix);
        // Kubo finds it anywhere in a name; what else it finds is left out here.
        let arguments =
            [("type", "direct"), ("stream", "true"), ("names", "true"), ("name", filter.as_str())];
        let mut answer = self.rpc.send("pin/ls", &arguments, None).await?;
        let mut found = Vec::new();
        while let Some(pin) = answer.line::<Pin>().await? {
            found.extend(pin.as_name(&self.holders, &filter));
        }
        Ok(found)
    }

    async fn pin_name(
        &self,
        pin_name: &str,
        holder: &Cid,
        is_listed: bool,
    ) -> Result<(), BackendError> {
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
        self.rpc.send("pin/add", &arguments, None).await?.whole(1 << 16).await.map(drop)
    }

    async fn unpin(&self, holder: &Cid) -> Result<bool, BackendError> {
        let argument = holder.to_string();
        match self.rpc.send("pin/rm", &[("arg", &argument)], None).await {
            Ok(answer) => answer.whole(1 << 16).await.map(|_| true),
            Err(error) if is_not_pinned(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

#[async_trait]
impl Backend for KuboBackend {
    fn kind(&self) -> &'static str {
        "kubo"
    }

    fn location(&self) -> String {
        self.rpc.at().to_owned()
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            layout: Layout::Batches,
            // A range is cut out of the block that came.
            range_reads: false,
            list: true,
            delete: true,
            verifies: false,
            durable: self.durable,
            read_only: self.options.read_only,
            failure_domain: self.domain.clone(),
            // Its pins are made one at a time; the blocks of others are written meanwhile.
            parallel_puts: 4,
        }
    }

    async fn put(&self, block: &Block) -> Result<(), BackendError> {
        self.put_many(std::slice::from_ref(block)).await
    }

    async fn put_many(&self, blocks: &[Block]) -> Result<(), BackendError> {
        self.refuse_writes()?;
        let _alone = self.put_locks.lock_blocks(blocks).await;
        self.put_all(blocks).await
    }

    /// Smaller ones cost their flush, however they come.
    fn leaves_from(&self) -> Option<u64> {
        (!self.imports_only.load(Ordering::Relaxed)).then_some(256 << 10)
    }

    async fn put_leaves(&self, leaves: &Leaves) -> Result<(), BackendError> {
        self.refuse_writes()?;
        let turn =
            self.put_locks.lock_cids(leaves.rows().iter().map(|(id, _)| *id).collect()).await;
        match self.put_streamed(leaves).await {
            Err(error) if error.kind == ErrorKind::Denied => {
                drop(turn);
                leaves.put_by_parts(self).await?;
                self.imports_only.store(true, Ordering::Relaxed);
                Ok(())
            }
            put => put,
        }
    }

    async fn get(&self, cid: &Cid, range: Option<Range<u64>>) -> Result<Bytes, BackendError> {
        let bytes = self.rpc.bytes(cid).await?;
        let range = check::range(cid, range, bytes.len() as u64)?;
        Ok(bytes.slice(range.start as usize..range.end as usize))
    }

    async fn presence(&self, cids: &[Cid]) -> Result<Vec<Presence>, BackendError> {
        self.check_block(cids).await
    }

    async fn delete(&self, cid: &Cid) -> Result<(), BackendError> {
        self.delete_many(std::slice::from_ref(cid)).await
    }

    async fn delete_many(&self, cids: &[Cid]) -> Result<(), BackendError> {
        self.refuse_writes()?;
        self.delete_all(cids).await
    }

    /// First those that have a pin for themselves, then all others.
    async fn list(&self, from: Option<&str>, limit: usize) -> Result<ListPage, BackendError> {
        if from.is_none() || self.inventories.is_stale() {
            self.refresh().await?;
        }
        let mut from = from.map(str::to_owned);
        loop {
            if let Some(after) =
                from.as_deref().and_then(|from| from.strip_prefix(INVENTORY_CURSOR))
            {
                let mut page = self.inventories.page(after, limit)?;
                page.next = page.next.map(|next| format!("{INVENTORY_CURSOR}{next}"));
                return Ok(page);
            }
            let mut page = self.listings.page(self, from.as_deref(), limit).await?;
            let mut lock_cids = Vec::with_capacity(page.blocks.len());
            for block in page.blocks {
                if !self.inventories.has(&block.0)? {
                    lock_cids.push(block);
                }
            }
            page.blocks = lock_cids;
            if page.next.is_none() {
                page.next = Some(INVENTORY_CURSOR.to_owned());
            }
            if !page.blocks.is_empty() {
                return Ok(page);
            }
            from = page.next;
        }
    }

    async fn put_name(&self, name: &str, cid: &Cid) -> Result<(), BackendError> {
        self.refuse_writes()?;
        crate::backends::ipfs::names::point(self, name, cid).await
    }

    async fn names(&self, prefix: &str) -> Result<Vec<(String, Cid)>, BackendError> {
        crate::backends::ipfs::names::all(self, prefix).await
    }

    async fn delete_name(&self, name: &str) -> Result<(), BackendError> {
        self.refuse_writes()?;
        crate::backends::ipfs::names::forget(self, name).await
    }

    async fn usage(&self) -> Result<Usage, BackendError> {
        self.space().await
    }

    async fn probe(&self) -> Result<(), BackendError> {
        self.listings.forget_old();
        self.rpc.renew().await?;
        self.rpc.ask::<Version>("version", &[]).await?;
        super::privacy::check(&self.rpc).await;
        Ok(())
    }
}
