//! The [`Around`] middleware trait, and [`Wrapped`], which applies it to every call of a backend.
//!
//! Retries, deadlines, rate limits and fault injection all need to intercept each backend call.
//! Instead of implementing the whole [`Backend`] trait, each implements [`Around::around`], which
//! receives the kind of operation and a closure that starts one attempt. [`Wrapped`] routes the
//! calls that may perform I/O through that method, and forwards the others directly.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_base::types::{Block, Cid};
use futures_util::future::BoxFuture;
use uuid::Uuid;

use crate::backend::{Backend, Capabilities, ListPage, ObjectService, Presence, Usage};
use crate::error::Result;
use crate::journal::JournalStore;
use crate::layout::pack_layout::PackLayout;
use crate::leaves::Leaves;
use crate::operation::Operation;

/// The size of a call that transfers no block data.
pub(super) const NO_DATA: u64 = 0;

/// Starts one attempt of the wrapped call.
pub type Attempt<'a, T> = &'a (dyn Fn() -> BoxFuture<'a, Result<T>> + Send + Sync);

/// Middleware that intercepts every backend call.
#[async_trait]
pub trait Around: Send + Sync + 'static {
    /// Runs `attempt` zero or more times. `bytes` is the size of a write, or the maximum size of a
    /// `get` response.
    async fn around<T: Send + 'static>(
        &self,
        operation: Operation,
        bytes: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T>;

    /// Runs before a call that stores `cids` or checks their presence. An error aborts the call
    /// before it reaches the backend.
    async fn before(&self, cids: &[Cid]) -> Result<()> {
        let _ = cids;
        Ok(())
    }

    /// Returns whether a single call may upload an unbounded amount of data.
    fn takes_long_calls(&self) -> bool {
        true
    }

    /// Observes that a call has read this many bytes, whether or not it returns them.
    fn consumed(&self, _bytes: u64) {}

    /// Observes the data returned by `get`. Fault injection may alter it.
    fn received(&self, bytes: Bytes) -> Bytes {
        self.consumed(bytes.len() as u64);
        bytes
    }

    /// Observes a listing page. Fault injection may alter it.
    fn listed(&self, page: ListPage) -> ListPage {
        page
    }

    /// Returns whether all writes are blocked, including those made by a probe.
    fn is_closed(&self) -> bool {
        false
    }
}

/// A backend with middleware applied to every call.
pub struct Wrapped<A> {
    pub(super) inner: Arc<dyn Backend>,
    pub(super) around: A,
}

impl<A: Around> Wrapped<A> {
    /// Wraps `inner`.
    pub fn new(inner: Arc<dyn Backend>, around: A) -> Self {
        Self { inner, around }
    }

    /// Returns the middleware.
    pub fn around(&self) -> &A {
        &self.around
    }
}

#[async_trait]
impl<A: Around> Backend for Wrapped<A> {
    fn kind(&self) -> &'static str {
        self.inner.kind()
    }

    fn location(&self) -> String {
        self.inner.location()
    }

    fn id(&self) -> Option<Uuid> {
        self.inner.id()
    }

    fn capabilities(&self) -> Capabilities {
        let inner = self.inner.capabilities();
        Capabilities { read_only: inner.read_only || self.around.is_closed(), ..inner }
    }

    fn journal(&self) -> Option<&dyn JournalStore> {
        self.inner.journal().map(|_| self as &dyn JournalStore)
    }

    fn pack_layout(&self) -> Option<&dyn PackLayout> {
        self.inner.pack_layout().map(|_| self as &dyn PackLayout)
    }

    fn object_service(&self) -> Option<&dyn ObjectService> {
        self.inner.object_service()
    }

    async fn put(&self, block: &Block) -> Result<()> {
        let bytes = block.data.len() as u64;
        self.around.before(std::slice::from_ref(&block.cid)).await?;
        self.around.around(Operation::Put, bytes, &|| self.inner.put(block)).await
    }

    async fn put_many(&self, blocks: &[Block]) -> Result<()> {
        let bytes = blocks.iter().map(|block| block.data.len() as u64).sum();
        let cids: Vec<Cid> = blocks.iter().map(|block| block.cid).collect();
        self.around.before(&cids).await?;
        self.around.around(Operation::PutMany, bytes, &|| self.inner.put_many(blocks)).await
    }

    fn leaves_from(&self) -> Option<u64> {
        let min_len = self.inner.leaves_from()?;
        self.around.takes_long_calls().then_some(min_len)
    }

    async fn put_leaves(&self, leaves: &Leaves) -> Result<()> {
        let trailer = leaves.pending_trailer().iter().map(|block| block.cid);
        let cids: Vec<Cid> = leaves.rows().iter().map(|(id, _)| *id).chain(trailer).collect();
        self.around.before(&cids).await?;
        let bytes = leaves.bytes();
        self.around.around(Operation::PutMany, bytes, &|| self.inner.put_leaves(leaves)).await
    }

    async fn get(&self, cid: &Cid, range: Option<Range<u64>>) -> Result<Bytes> {
        let max_bytes = range
            .as_ref()
            .map_or(Block::MAX_LEN as u64, |range| range.end.saturating_sub(range.start));
        let attempt = || self.inner.get(cid, range.clone());
        let data = self.around.around(Operation::Get, max_bytes, &attempt).await?;
        Ok(self.around.received(data))
    }

    async fn presence(&self, cids: &[Cid]) -> Result<Vec<Presence>> {
        self.around.before(cids).await?;
        self.around.around(Operation::Presence, NO_DATA, &|| self.inner.presence(cids)).await
    }

    async fn delete(&self, cid: &Cid) -> Result<()> {
        self.around.around(Operation::Delete, NO_DATA, &|| self.inner.delete(cid)).await
    }

    async fn delete_many(&self, cids: &[Cid]) -> Result<()> {
        self.around.around(Operation::DeleteMany, NO_DATA, &|| self.inner.delete_many(cids)).await
    }

    async fn list(&self, from: Option<&str>, limit: usize) -> Result<ListPage> {
        let attempt = || self.inner.list(from, limit);
        let page = self.around.around(Operation::List, NO_DATA, &attempt).await?;
        Ok(self.around.listed(page))
    }

    async fn put_name(&self, name: &str, cid: &Cid) -> Result<()> {
        self.around.around(Operation::PutName, NO_DATA, &|| self.inner.put_name(name, cid)).await
    }

    async fn names(&self, prefix: &str) -> Result<Vec<(String, Cid)>> {
        self.around.around(Operation::Names, NO_DATA, &|| self.inner.names(prefix)).await
    }

    async fn delete_name(&self, name: &str) -> Result<()> {
        self.around.around(Operation::DeleteName, NO_DATA, &|| self.inner.delete_name(name)).await
    }

    async fn usage(&self) -> Result<Usage> {
        self.around.around(Operation::Usage, NO_DATA, &|| self.inner.usage()).await
    }

    async fn probe(&self) -> Result<()> {
        // A probe may write, so a backend that is closed to writes is checked with a read instead.
        if self.around.is_closed() {
            return self.usage().await.map(drop);
        }
        self.around.around(Operation::Probe, NO_DATA, &|| self.inner.probe()).await
    }

    async fn compact(&self) -> Result<bool> {
        self.around.around(Operation::Compact, NO_DATA, &|| self.inner.compact()).await
    }

    async fn presence_for_upload(&self, cids: &[Cid]) -> Result<Vec<Presence>> {
        self.around.before(cids).await?;
        self.around
            .around(Operation::Presence, NO_DATA, &|| self.inner.presence_for_upload(cids))
            .await
    }
}
