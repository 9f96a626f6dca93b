//! [`SftpBackend`]: opens a remote directory and implements [`Backend`] on it.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use uuid::Uuid;

use super::connection::{Connection, ConnectionPool};
use super::error::explain;
use super::root::{RemoteDir, check_extensions, open_or_create};
use super::settings::SftpSettings;
use crate::backends::backend::{Backend, Capabilities, Layout, ListPage, Presence, Usage};
use crate::backends::capacity;
use crate::backends::capacity::{Counted, Counter};
use crate::backends::error::BackendError;
use crate::backends::http::client;
use crate::backends::journal::JournalStore;
use crate::backends::settings::PlaceOptions;
use crate::types::{Block, Cid};

/// A backend that stores blocks in a directory on an SFTP server.
pub(crate) struct SftpBackend {
    pub(super) remote: Arc<RemoteDir>,
    options: PlaceOptions,
    domain: String,
}

impl SftpBackend {
    /// Opens the backend. With `create`, initializes it if the directory is missing or empty.
    /// Blocks the calling thread until about `deadline`.
    ///
    /// # Errors
    /// Returns `Unavailable` if the server is unreachable, or if the backend does not exist and may
    /// not be created; `Denied` if the server refuses access; `Unsupported` for a server without
    /// fsync or for a newer format; and `Invalid` if the directory contains unrelated files.
    pub fn open(
        settings: SftpSettings,
        options: PlaceOptions,
        create: bool,
        deadline: Duration,
    ) -> Result<Self, BackendError> {
        let (at, root) = (settings.shown(), settings.folder().to_owned());
        let domain = options.domain_or(&settings.failure_domain());
        let counter = Counter::new(options.capacity);
        let (first, name, folder) = (settings.clone(), at.clone(), root.clone());
        let writable = !options.read_only;
        // Connections are tied to the runtime that created them, so do not use the pool here.
        let probe = move || async move {
            let link = Connection::connect(&first).await;
            let link = Arc::new(link.map_err(|failure| explain(&name, "reach", failure))?);
            if writable {
                check_extensions(&link, &name, first.durable)?;
            }
            open_or_create(&link, (&name, &folder), create, writable).await
        };
        let id = client::block_on_open(&at, deadline, probe)?;
        let remote = RemoteDir::new(ConnectionPool::new(settings), (at, root), id, counter);
        Ok(Self { remote: Arc::new(remote), options, domain })
    }

    /// Returns the ID in the backend's marker.
    pub fn place_id(&self) -> Uuid {
        self.remote.id
    }

    /// Returns the pack store, which holds small blocks in shared files.
    pub fn packs(&self) -> Arc<super::packs::Packs> {
        Arc::new(super::packs::Packs(Arc::clone(&self.remote)))
    }

    pub(super) fn refuse_writes(&self) -> Result<(), BackendError> {
        self.options.refuse_writes(&self.remote.at)
    }
}

impl Counted for RemoteDir {
    fn counter(&self) -> &Counter {
        &self.counter
    }

    fn at(&self) -> &str {
        &self.at
    }

    fn key(cid: &Cid) -> String {
        super::blocks::key_of(cid)
    }

    async fn page(&self, from: Option<&str>, limit: usize) -> Result<ListPage, BackendError> {
        self.list(from, limit).await
    }

    async fn length_of(&self, cid: &Cid) -> Result<Option<u64>, BackendError> {
        let found = self.length_at(cid).await;
        found.map_err(|failure| self.fail("check for blocks in", failure))
    }
}

#[async_trait]
impl Backend for SftpBackend {
    fn kind(&self) -> &'static str {
        "sftp"
    }

    fn location(&self) -> String {
        self.remote.at.clone()
    }

    fn id(&self) -> Option<Uuid> {
        Some(self.remote.id)
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            layout: Layout::Blocks,
            range_reads: true,
            list: true,
            delete: true,
            verifies: false,
            durable: true,
            read_only: self.options.read_only,
            failure_domain: self.domain.clone(),
            parallel_puts: 8,
        }
    }

    fn journal(&self) -> Option<&dyn JournalStore> {
        Some(self)
    }

    async fn put(&self, block: &Block) -> Result<(), BackendError> {
        self.put_many(std::slice::from_ref(block)).await
    }

    async fn put_many(&self, blocks: &[Block]) -> Result<(), BackendError> {
        self.refuse_writes()?;
        self.remote.put_all(blocks).await
    }

    async fn get(&self, cid: &Cid, range: Option<Range<u64>>) -> Result<Bytes, BackendError> {
        self.remote.get(cid, range).await
    }

    async fn presence(&self, cids: &[Cid]) -> Result<Vec<Presence>, BackendError> {
        self.remote.presence(cids).await
    }

    async fn delete(&self, cid: &Cid) -> Result<(), BackendError> {
        self.delete_many(std::slice::from_ref(cid)).await
    }

    async fn delete_many(&self, cids: &[Cid]) -> Result<(), BackendError> {
        self.refuse_writes()?;
        self.remote.delete_all(cids).await
    }

    async fn list(&self, from: Option<&str>, limit: usize) -> Result<ListPage, BackendError> {
        self.remote.list(from, limit).await
    }

    async fn put_name(&self, name: &str, cid: &Cid) -> Result<(), BackendError> {
        self.refuse_writes()?;
        self.remote.put_name(name, cid).await
    }

    async fn names(&self, prefix: &str) -> Result<Vec<(String, Cid)>, BackendError> {
        let found = self.remote.names(prefix).await?;
        self.remote.check().await?;
        Ok(found)
    }

    async fn delete_name(&self, name: &str) -> Result<(), BackendError> {
        self.refuse_writes()?;
        self.remote.delete_name(name).await
    }

    async fn usage(&self) -> Result<Usage, BackendError> {
        self.remote.check().await?;
        let root = &self.remote.root;
        let probe = |link: Arc<Connection>| async move { link.disk(root).await };
        let disk = self.remote.links.on(probe).await;
        let disk = disk.map_err(|f| self.remote.fail("query the free space of", f))?;
        let (size, free) = disk.map(|disk| (disk.capacity, disk.available)).unzip();
        Ok(capacity::usage(&self.remote, self.options.capacity, size, free))
    }

    async fn probe(&self) -> Result<(), BackendError> {
        self.remote.check().await?;
        if self.options.read_only {
            return Ok(());
        }
        let tmp = &self.remote.path("tmp");
        // Dropping the returned `Temporary` deletes the probe file.
        let write =
            |link: Arc<Connection>| async move { link.write(tmp, b"probe\n").await.map(drop) };
        match self.remote.links.on(write).await {
            Ok(()) => Ok(()),
            Err(failure) => Err(self.remote.explain_write("write in", failure, 0).await),
        }
    }
}
