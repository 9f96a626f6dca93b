//! The block source of a gateway, and its access policy.
//!
//! The `/ipfs` routes read every block through a [`Source`], so the same handlers serve a volume
//! and a storage node's store. A [`CidPolicy`] can give other users a restricted source instead.

use std::any::Any;
use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use axum::body::Bytes;
use cairnfs_base::types::{Cid, cid};

use crate::{Backend, BackendError, ErrorKind, Presence};

/// Provides blocks by CID. It is never called with an identity CID, which contains its own data.
#[async_trait]
pub trait Source: Send + Sync + 'static {
    /// Returns a whole block, verified against its CID.
    ///
    /// # Errors
    /// Returns `NotFound` for a missing block and `Corrupt` for a damaged one. Also fails if the
    /// block is temporarily unreadable.
    async fn whole(&self, id: &Cid) -> Result<Bytes, BackendError>;

    /// Returns the length of a block in bytes.
    ///
    /// # Errors
    /// Fails like [`Source::whole`].
    async fn len(&self, id: &Cid) -> Result<u64, BackendError> {
        Ok(self.whole(id).await?.len() as u64)
    }

    /// Returns a byte range of a block. `range` must be within the block.
    ///
    /// # Errors
    /// Fails like [`Source::whole`].
    async fn part(&self, id: &Cid, range: Range<u64>) -> Result<Bytes, BackendError> {
        let data = self.whole(id).await?;
        Ok(data.slice(range.start as usize..range.end as usize))
    }

    /// Returns a guard that keeps existing blocks from being removed until it is dropped.
    fn hold(&self) -> Option<Box<dyn Any + Send>> {
        None
    }
}

/// Decides which CIDs users other than the server's own may fetch.
#[async_trait]
pub trait CidPolicy: Send + Sync + 'static {
    /// Returns the source for `root` and everything that it links to.
    ///
    /// # Errors
    /// Returns `NotFound` if the CID is absent or private.
    async fn admit(self: Arc<Self>, root: Cid) -> Result<Arc<dyn Source>, BackendError>;
}

/// A [`Source`] backed by a storage node's store.
pub(super) struct StoreSource(pub Arc<dyn Backend>);

#[async_trait]
impl Source for StoreSource {
    async fn whole(&self, id: &Cid) -> Result<Bytes, BackendError> {
        let data = self.0.get(id, None).await?;
        if cid::verify(id, &data) == cid::Verdict::Match {
            return Ok(data);
        }
        let message = format!("block {id} in {} is damaged", self.0.location());
        Err(BackendError::new(ErrorKind::Corrupt, message))
    }

    async fn len(&self, id: &Cid) -> Result<u64, BackendError> {
        let (kind, message) = match self.0.presence(&[*id]).await?.first() {
            Some(Presence::Present(len)) => return Ok(*len),
            Some(Presence::Unknown) => {
                (ErrorKind::Unavailable, format!("cannot determine whether block {id} exists"))
            }
            Some(Presence::Absent) | None => {
                (ErrorKind::NotFound, format!("{} has no block {id}", self.0.location()))
            }
        };
        Err(BackendError::new(kind, message))
    }

    async fn part(&self, id: &Cid, range: Range<u64>) -> Result<Bytes, BackendError> {
        self.0.get(id, Some(range)).await
    }
}
