//! The storage below an encrypted backend. It only ever receives ciphertext.
//!
//! An encrypted backend keeps its blocks in packs. Most kinds of backend store packs and names
//! directly. On IPFS, both go through a [`UnixfsStore`].

use std::any::Any;
use std::sync::Arc;

use cairnfs_base::types::Cid;
use uuid::Uuid;

use super::unixfs::UnixfsStore;
use crate::backend::Backend;
use crate::error::Result;
use crate::layout::pack::{self, PackBackend, PackStore};

/// The parts of an unencrypted backend on which encryption and compression are built.
pub(super) struct Storage {
    /// Holds the names and the journal, and the blocks of an earlier unencrypted layout.
    pub base: Arc<dyn Backend>,
    pub packs: Arc<dyn PackStore>,
    /// The target size of a pack, in bytes.
    pub pack_size: usize,
    /// The backend's ID, or the nil UUID if it has none.
    pub id: Uuid,
    /// Set if packs are files on IPFS. Then the blocks of `base` are ciphertext.
    pub ipfs: Option<Arc<UnixfsStore>>,
}

impl Storage {
    /// Returns the storage of an unencrypted backend, or `None` if it cannot hold packs.
    pub fn of(plain: &Arc<dyn Backend>, is_on_ipfs: bool) -> Option<Self> {
        let id = plain.id().unwrap_or_default();
        if is_on_ipfs {
            let base = Arc::clone(plain);
            let store = Arc::new(UnixfsStore::new(Arc::clone(plain)));
            let packs = Arc::clone(&store) as Arc<dyn PackStore>;
            return Some(Self { base, packs, pack_size: pack::BYTES, id, ipfs: Some(store) });
        }

        // The downcast fails for a wrapped layout, whose middleware must not be bypassed.
        let layout: &dyn Any = plain.pack_layout()?;
        let (base, packs, pack_size) = layout.downcast_ref::<PackBackend>()?.storage();
        Some(Self { base, packs, pack_size, id, ipfs: None })
    }

    pub async fn put_name(&self, name: &str, value: &Cid) -> Result<()> {
        match &self.ipfs {
            Some(ipfs) => ipfs.put_value(name, value).await,
            None => self.base.put_name(name, value).await,
        }
    }

    pub async fn names(&self, prefix: &str) -> Result<Vec<(String, Cid)>> {
        match &self.ipfs {
            Some(ipfs) => ipfs.values(prefix).await,
            None => self.base.names(prefix).await,
        }
    }

    pub async fn delete_name(&self, name: &str) -> Result<()> {
        match &self.ipfs {
            Some(ipfs) => ipfs.remove(name).await,
            None => self.base.delete_name(name).await,
        }
    }

    /// Returns whether the storage has no name, no pack and no block.
    pub async fn is_empty(&self) -> Result<bool> {
        Ok(self.base.names("").await?.is_empty()
            && self.packs.list("", 1).await?.is_empty()
            && self.base.list(None, 1).await?.blocks.is_empty())
    }
}
