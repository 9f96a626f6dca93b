//! Applies middleware to the calls of [`PackLayout`].
//!
//! The middleware sees a read as a `Get`, and maintenance as a `Compact`.

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_base::types::{Block, Cid};

use super::around::{Around, NO_DATA, Wrapped};
use crate::error::{BackendError, ErrorKind, Result};
use crate::layout::pack_layout::{PackHealth, PackLayout};
use crate::layout::second_copies::SecondCopies;
use crate::operation::Operation;

/// The size that the middleware is given for a `get_neighbours` response, which has many blocks.
const NEIGHBOURS_BYTES: u64 = 2 * Block::MAX_LEN as u64;

impl<A> Wrapped<A> {
    fn inner_layout(&self) -> Result<&dyn PackLayout> {
        let unsupported = || BackendError::new(ErrorKind::Unsupported, "the backend has no packs");
        self.inner.pack_layout().ok_or_else(unsupported)
    }
}

#[async_trait]
impl<A: Around> PackLayout for Wrapped<A> {
    fn pack_of(&self, cid: &Cid) -> Option<String> {
        self.inner.pack_layout()?.pack_of(cid)
    }

    fn pack_len(&self, pack: &str) -> Option<u64> {
        self.inner.pack_layout()?.pack_len(pack)
    }

    async fn verify_pack(&self, pack: &str) -> Result<PackHealth> {
        let inner = self.inner_layout()?;
        let len = inner.pack_len(pack).unwrap_or(0);
        let health = self.around.around(Operation::Get, len, &|| inner.verify_pack(pack)).await?;
        self.around.consumed(len);
        Ok(health)
    }

    fn index_only(&self, pack: Option<String>) {
        if let Some(inner) = self.inner.pack_layout() {
            inner.index_only(pack);
        }
    }

    fn trust_listing(&self) {
        if let Some(inner) = self.inner.pack_layout() {
            inner.trust_listing();
        }
    }

    async fn get_with_neighbours(&self, cid: &Cid) -> Result<Bytes> {
        let inner = self.inner_layout()?;
        let attempt = || inner.get_with_neighbours(cid);
        let data = self.around.around(Operation::Get, Block::MAX_LEN as u64, &attempt).await?;
        Ok(self.around.received(data))
    }

    async fn get_neighbours(
        &self,
        cid: &Cid,
        is_wanted: &(dyn for<'c> Fn(&'c Cid) -> bool + Sync),
    ) -> Result<Vec<Block>> {
        let inner = self.inner_layout()?;
        let attempt = || inner.get_neighbours(cid, is_wanted);
        let blocks = self.around.around(Operation::Get, NEIGHBOURS_BYTES, &attempt).await?;
        let received = |Block { cid, data }| Block { cid, data: self.around.received(data) };
        Ok(blocks.into_iter().map(received).collect())
    }

    fn stored_bytes(&self, estimate: u64) -> u64 {
        self.inner.pack_layout().map_or(estimate, |inner| inner.stored_bytes(estimate))
    }

    fn largest_object(&self) -> Option<usize> {
        self.inner.pack_layout()?.largest_object()
    }

    fn needs_maintenance(&self) -> bool {
        !self.around.is_closed()
            && self.inner.pack_layout().is_some_and(PackLayout::needs_maintenance)
    }

    async fn maintain(&self) -> Result<()> {
        let inner = self.inner_layout()?;
        self.around.around(Operation::Compact, NO_DATA, &|| inner.maintain()).await
    }

    async fn repair_head(&self) -> Result<()> {
        let inner = self.inner_layout()?;
        self.around.around(Operation::Compact, NO_DATA, &|| inner.repair_head()).await
    }

    fn second_copies(&self) -> Option<&dyn SecondCopies> {
        self.inner.second_copies().map(|_| self as &dyn SecondCopies)
    }
}
