//! [`ObjectBackend`]: implements [`Backend`] with one object per block.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use async_trait::async_trait;
use bytes::Bytes;
use uuid::Uuid;

use super::bucket::{Place, settle};
use super::listing::Paused;
use super::names::Known;
use super::store::{AT_ONCE, OPEN_DEADLINE, Store};
use crate::backends::backend::{Backend, Capabilities, Layout, ListPage, Presence, Usage};
use crate::backends::capacity;
use crate::backends::capacity::Counter;
use crate::backends::error::BackendError;
use crate::backends::http::client;
use crate::backends::settings::PlaceOptions;
use crate::types::{Block, Cid};

/// An object store that stores blocks.
pub(crate) struct ObjectBackend {
    pub(super) place: Arc<Place>,
    pub(super) options: PlaceOptions,
}

impl ObjectBackend {
    /// Opens the place; `create` makes it where nothing is under its prefix. Blocks its
    /// thread for at most ten seconds.
    ///
    /// # Errors
    /// `Unavailable` when there is no place and none may be made, or no bucket;
    /// `Unsupported` for a newer format; `Invalid` for a prefix with other things in it;
    /// by what the store says otherwise.
    pub fn open(
        make: impl Fn() -> Result<Store, BackendError> + Send + 'static,
        options: PlaceOptions,
        create: bool,
    ) -> Result<Self, BackendError> {
        let writable = !options.read_only;
        let store = make()?;
        // Connections end with the runtime that they were made in: a store of its own.
        let settle = move || async move { settle(&make()?, create && writable).await };
        let id = client::at_opening(&store.about.location, OPEN_DEADLINE, settle)?;
        let conditional = AtomicBool::new(store.conditional);
        let counter = Counter::new(options.capacity);
        let (known, paused) = (Known::default(), Paused::default());
        let place = Place { store, id, conditional, known, paused, counter };
        Ok(Self { place: Arc::new(place), options })
    }

    /// Of the place's marker.
    pub fn id(&self) -> Uuid {
        self.place.id
    }

    /// Where small blocks share objects.
    pub fn packs(&self) -> Arc<super::packs::Packs> {
        Arc::new(super::packs::Packs(Arc::clone(&self.place)))
    }

    fn refuse_writes(&self) -> Result<(), BackendError> {
        self.options.refuse_writes(&self.place.store.about.location)
    }
}

#[async_trait]
impl Backend for ObjectBackend {
    fn kind(&self) -> &'static str {
        self.place.store.about.kind
    }

    fn location(&self) -> String {
        self.place.store.about.location.clone()
    }

    fn id(&self) -> Option<Uuid> {
        Some(self.place.id)
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            layout: Layout::Blocks,
            range_reads: true,
            list: true,
            delete: true,
            // It compares a checksum of the bytes that came, not their CID.
            verifies: false,
            durable: self.place.store.durable,
            read_only: self.options.read_only,
            failure_domain: self.options.domain_or(&self.place.store.about.domain),
            parallel_puts: AT_ONCE,
        }
    }

    async fn put(&self, block: &Block) -> Result<(), BackendError> {
        self.put_many(std::slice::from_ref(block)).await
    }

    async fn put_many(&self, blocks: &[Block]) -> Result<(), BackendError> {
        self.refuse_writes()?;
        self.place.put_all(blocks).await
    }

    async fn get(&self, cid: &Cid, range: Option<Range<u64>>) -> Result<Bytes, BackendError> {
        self.place.get(cid, range).await
    }

    async fn presence(&self, cids: &[Cid]) -> Result<Vec<Presence>, BackendError> {
        self.place.presence(cids).await
    }

    async fn delete(&self, cid: &Cid) -> Result<(), BackendError> {
        self.delete_many(std::slice::from_ref(cid)).await
    }

    async fn delete_many(&self, cids: &[Cid]) -> Result<(), BackendError> {
        self.refuse_writes()?;
        self.place.delete_all(cids).await
    }

    async fn list(&self, from: Option<&str>, limit: usize) -> Result<ListPage, BackendError> {
        let page = self.place.list(from, limit).await?;
        self.place.check().await?;
        Ok(page)
    }

    async fn put_name(&self, name: &str, cid: &Cid) -> Result<(), BackendError> {
        self.refuse_writes()?;
        self.place.put_name(name, cid).await
    }

    async fn names(&self, prefix: &str) -> Result<Vec<(String, Cid)>, BackendError> {
        let found = self.place.names(prefix).await?;
        self.place.check().await?;
        Ok(found)
    }

    async fn delete_name(&self, name: &str) -> Result<(), BackendError> {
        self.refuse_writes()?;
        self.place.delete_name(name).await
    }

    async fn usage(&self) -> Result<Usage, BackendError> {
        self.place.check().await?;
        let (size, free) = self.place.room().await?;
        let Some(capacity) = self.options.capacity else {
            // Others use it, too: what is ours is known from the records.
            return Ok(Usage { used_bytes: None, capacity_bytes: size, available_bytes: free });
        };
        capacity::start(&self.place);
        let used = self.place.counter.known();
        let least = |limit: u64, there: Option<u64>| there.map_or(limit, |bytes| limit.min(bytes));
        let left = used.map(|used| least(capacity.saturating_sub(used), free));
        let capacity_bytes = Some(least(capacity, size));
        Ok(Usage { used_bytes: used, capacity_bytes, available_bytes: left })
    }

    async fn probe(&self) -> Result<(), BackendError> {
        self.place.check().await?;
        if self.options.read_only { Ok(()) } else { self.place.try_write().await }
    }
}
