//! Applies middleware to the calls of [`SecondCopies`], by which one backend stores some of its
//! data twice and repairs a damaged copy from the other.
//!
//! [`Operation`] has no variants for these calls, so each is presented as the most similar one.

use async_trait::async_trait;
use cairnfs_base::types::{Block, Cid};

use super::around::{Around, Wrapped};
use crate::error::{BackendError, ErrorKind, Result};
use crate::layout::second_copies::{Copies, SecondCopies};
use crate::operation::Operation;

impl<A> Wrapped<A> {
    fn inner_copies(&self) -> Result<&dyn SecondCopies> {
        let unsupported = || BackendError::new(ErrorKind::Unsupported, "it keeps no second copies");
        self.inner.second_copies().ok_or_else(unsupported)
    }
}

#[async_trait]
impl<A: Around> SecondCopies for Wrapped<A> {
    fn wants_second_copy(&self, cid: &Cid) -> bool {
        self.inner.second_copies().is_some_and(|inner| inner.wants_second_copy(cid))
    }

    async fn put_second_copies(&self, blocks: &[Block]) -> Result<()> {
        let inner = self.inner_copies()?;
        let bytes = blocks.iter().map(|block| block.data.len() as u64).sum();
        let cids: Vec<Cid> = blocks.iter().map(|block| block.cid).collect();
        self.around.before(&cids).await?;
        self.around.around(Operation::PutMany, bytes, &|| inner.put_second_copies(blocks)).await
    }

    async fn read_copies(&self, cid: &Cid) -> Result<Copies> {
        let inner = self.inner_copies()?;
        let attempt = || inner.read_copies(cid);
        let copies = self.around.around(Operation::Get, Block::MAX_LEN as u64, &attempt).await?;
        Ok(Copies { intact: copies.intact.map(|data| self.around.received(data)), ..copies })
    }

    async fn repair_copies(&self, block: &Block) -> Result<()> {
        let inner = self.inner_copies()?;
        let bytes = block.data.len() as u64;
        self.around.before(std::slice::from_ref(&block.cid)).await?;
        self.around.around(Operation::Put, bytes, &|| inner.repair_copies(block)).await
    }

    async fn repair_marker(&self) -> Result<bool> {
        let inner = self.inner_copies()?;
        self.around.around(Operation::PutName, 0, &|| inner.repair_marker()).await
    }

    async fn packs_after(&self, after: &str, limit: usize) -> Result<Vec<String>> {
        let inner = self.inner_copies()?;
        self.around.around(Operation::Compact, 0, &|| inner.packs_after(after, limit)).await
    }

    async fn repair_structure(&self, pack: &str) -> Result<bool> {
        let inner = self.inner_copies()?;
        self.around.around(Operation::Compact, 0, &|| inner.repair_structure(pack)).await
    }
}
