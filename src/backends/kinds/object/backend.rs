//! [`ObjectBackend`]: implements [`Backend`] with one object per block.
//!
//! Every kind that looks like an object store shares this backend, and differs only in the
//! [`Store`] that it supplies. The operations themselves are methods of [`Bucket`]. This file adds
//! the checks around them: that the backend is writable, and that its marker is still in place.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_base::types::{Block, Cid};
use futures_util::FutureExt;
use uuid::Uuid;

use super::bucket::{Bucket, open_or_create};
use super::capacity;
use super::capacity::UsageCounter;
use super::conditions::ignores_conditions;
use super::store::{CONCURRENCY, Store};
use crate::backend::{Backend, Capabilities, ListPage, ObjectService, Presence, Trial, Usage};
use crate::error::Result;
use crate::http::client;
use crate::journal::JournalStore;
use crate::layout::pack::{Limits, PackBackend};
use crate::notice::Notice;
use crate::operation::Operation;
use crate::settings::PlaceOptions;
use crate::wrap::around::Around;
use crate::wrap::retry::Retry;

/// The number of concurrent puts to a store whose objects are files on a disk.
const FILESYSTEM_PARALLEL_PUTS: usize = 8;

/// A backend that stores blocks in an object store.
pub(crate) struct ObjectBackend {
    pub(super) bucket: Arc<Bucket>,
    pub(super) options: PlaceOptions,
}

/// The facts that opening learns from the store.
struct Handshake {
    /// The ID in the marker.
    id: Uuid,
    /// Whether the store was found to ignore the preconditions of writes.
    ignores_conditions: bool,
}

impl ObjectBackend {
    /// Opens the backend. With `create`, initializes it if the prefix is empty. Blocks the calling
    /// thread until about `deadline`.
    ///
    /// # Errors
    /// Returns `Unavailable` if the bucket is missing, or if the backend does not exist and may not
    /// be created; `Unsupported` for a newer format; and `Invalid` if the prefix contains unrelated
    /// objects. Other errors are mapped from the store's response.
    pub fn open(
        make_store: impl Fn() -> Result<Store> + Send + 'static,
        options: PlaceOptions,
        create: bool,
        deadline: Duration,
    ) -> Result<Self> {
        let writable = !options.read_only;
        let store = make_store()?;
        // Connections are tied to the runtime that created them, so opening uses a separate store.
        let handshake = move || async move {
            let store = make_store()?;
            let attempt = || open_or_create(&store, create && writable).boxed();
            let id = Retry::default().around(Operation::Probe, 0, &attempt).await?;
            let ignores_conditions = writable && ignores_conditions(&store).await;
            Ok(Handshake { id, ignores_conditions })
        };

        let Handshake { id, ignores_conditions } =
            client::block_on_open(&store.description.location, deadline, handshake)?;
        let backend = Self::new(store, id, options);
        if ignores_conditions {
            backend.bucket.disable_conditions();
        }
        Ok(backend)
    }

    /// Uses a store whose marker has the ID `id`.
    pub fn new(store: Store, id: Uuid, options: PlaceOptions) -> Self {
        Self {
            bucket: Arc::new(Bucket::new(store, id, UsageCounter::new(options.capacity))),
            options,
        }
    }

    /// Adds the pack layout, which groups blocks into shared objects.
    pub fn with_packs(self, limits: Limits, cache_dir: Option<&Path>) -> Result<PackBackend> {
        let packs = Arc::new(super::packs::Packs { bucket: Arc::clone(&self.bucket) });
        let id = self.bucket.id;
        PackBackend::new(self.kind(), Arc::new(self), packs, id, limits, cache_dir)
    }

    pub(super) fn refuse_writes(&self) -> Result<()> {
        self.options.refuse_writes(&self.bucket.store.description.location)
    }
}

#[async_trait]
impl Backend for ObjectBackend {
    fn kind(&self) -> &'static str {
        self.bucket.store.description.kind
    }

    fn location(&self) -> String {
        self.bucket.store.description.location.clone()
    }

    fn id(&self) -> Option<Uuid> {
        Some(self.bucket.id)
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            durable: self.bucket.store.durable,
            parallel_puts: if self.bucket.store.is_filesystem {
                FILESYSTEM_PARALLEL_PUTS
            } else {
                CONCURRENCY
            },
            ..self.options.capabilities(&self.bucket.store.description.domain)
        }
    }

    fn journal(&self) -> Option<&dyn JournalStore> {
        // A blockchain transaction is too slow and costly for a journal write.
        (!self.bucket.store.is_on_chain).then_some(self)
    }

    async fn put(&self, block: &Block) -> Result<()> {
        self.put_many(std::slice::from_ref(block)).await
    }

    async fn put_many(&self, blocks: &[Block]) -> Result<()> {
        self.refuse_writes()?;
        self.bucket.put_all(blocks).await
    }

    async fn get(&self, cid: &Cid, range: Option<Range<u64>>) -> Result<Bytes> {
        self.bucket.get(cid, range).await
    }

    async fn presence(&self, cids: &[Cid]) -> Result<Vec<Presence>> {
        self.bucket.presence(cids).await
    }

    async fn delete(&self, cid: &Cid) -> Result<()> {
        self.delete_many(std::slice::from_ref(cid)).await
    }

    async fn delete_many(&self, cids: &[Cid]) -> Result<()> {
        self.refuse_writes()?;
        self.bucket.check_marker_if_filesystem().await?;
        self.bucket.delete_all(cids).await
    }

    async fn list(&self, from: Option<&str>, limit: usize) -> Result<ListPage> {
        let page = self.bucket.list(from, limit).await?;
        // A bucket that was emptied or recreated must not pass for one that has no blocks.
        self.bucket.check().await?;
        Ok(page)
    }

    async fn put_name(&self, name: &str, cid: &Cid) -> Result<()> {
        self.refuse_writes()?;
        self.bucket.check_marker_if_filesystem().await?;
        self.bucket.put_name(name, cid).await
    }

    async fn names(&self, prefix: &str) -> Result<Vec<(String, Cid)>> {
        let names = self.bucket.names(prefix).await?;
        self.bucket.check().await?;
        Ok(names)
    }

    async fn delete_name(&self, name: &str) -> Result<()> {
        self.refuse_writes()?;
        self.bucket.check_marker_if_filesystem().await?;
        self.bucket.delete_name(name).await
    }

    async fn usage(&self) -> Result<Usage> {
        self.bucket.check().await?;
        let space = self.bucket.space().await?;
        Ok(capacity::usage(&self.bucket, self.options.capacity, space))
    }

    async fn probe(&self) -> Result<()> {
        let store = &self.bucket.store;
        if let Some(extension) = &store.extension {
            extension.probe().await?;
        }

        self.bucket.check().await?;
        if self.options.read_only || store.is_on_chain {
            Ok(())
        } else {
            self.bucket.write_probe().await
        }
    }

    async fn presence_for_upload(&self, cids: &[Cid]) -> Result<Vec<Presence>> {
        let presences = self.bucket.presence_without_marker_check(cids).await?;
        self.bucket.check_marker_if_filesystem().await?;
        Ok(presences)
    }

    fn object_service(&self) -> Option<&dyn ObjectService> {
        Some(self)
    }
}

#[async_trait]
impl ObjectService for ObjectBackend {
    fn confirms_checksums(&self) -> bool {
        self.bucket.store.checksums.are_confirmed()
    }

    fn notices(&self) -> Vec<Notice> {
        self.bucket.store.notices.all()
    }

    fn locked_until(&self) -> Option<SystemTime> {
        self.bucket.store.extension.as_ref()?.locked_until()
    }

    async fn run_trial(&self, trial: Trial) -> Result<bool> {
        self.refuse_writes()?;
        self.bucket.run_trial(trial).await
    }
}
