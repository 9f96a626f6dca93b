//! Verifies a pack that a power cut may have torn, before it is indexed. See
//! [`PackStore::put_provisionally`](crate::layout::pack::store::PackStore::put_provisionally).

use crate::backend::Backend;
use crate::error::{BackendError, ErrorKind, Result};
use crate::layout::pack::backend::PackBackend;
use crate::layout::pack::format::PackFormat;
use crate::layout::pack::label::DecodedPack;
use crate::layout::pack::name::key_of;
use crate::layout::pack_layout::PackHealth;

impl PackBackend {
    /// Returns whether the blocks of a pack may count as stored. No block of a torn pack does, or
    /// a file's root could be present without its leaves.
    pub(in crate::layout::pack) async fn is_settled(&self, name: &str, len: u64) -> Result<bool> {
        if !self.pack_store.is_provisional(name).await? {
            return Ok(true);
        }

        // Without its key, an intact pack would look torn.
        let encryption = self.encoding.encryption.as_ref();
        let lacks_key = |key| encryption.is_none_or(|keys| keys.identities(key).is_empty());
        if key_of(name).is_some_and(lacks_key) {
            return Ok(false);
        }

        let is_intact = self.is_whole(name, len).await?;
        if !is_intact {
            tracing::warn!(pack = name, "ignoring a pack whose write was interrupted");
        }
        if !self.capabilities().read_only {
            let health = if is_intact { PackHealth::Intact } else { PackHealth::Damaged };
            self.pack_store.settle(name, health).await?;
        }
        Ok(is_intact)
    }

    /// Returns whether a pack's structure is intact, and every block that its label lists.
    async fn is_whole(&self, name: &str, len: u64) -> Result<bool> {
        match self.verify_structure(&*self.pack_store, name, len).await {
            Err(error) if error.kind == ErrorKind::Corrupt => return Ok(false),
            structure => structure?,
        };
        let Some(DecodedPack { bytes, label }) = self.download(name, len).await? else {
            return Ok(false);
        };

        let format = PackFormat::of(name);
        let hash = move || {
            !label.rows.is_empty()
                && label.rows.iter().all(|row| format.block(&bytes, 0, row).is_some())
        };
        tokio::task::spawn_blocking(hash).await.map_err(|error| {
            BackendError::new(ErrorKind::Other, format!("cannot verify {name}: {error}"))
        })
    }
}
