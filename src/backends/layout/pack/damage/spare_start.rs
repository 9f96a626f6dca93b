//! Gives the encoded packs of earlier releases a second copy of their header and frame table.
//!
//! An encoded pack has a table at its start that locates its frames. Current packs can also be
//! opened from their end. Those of earlier releases cannot, so damage to their start would lose all
//! of their blocks, and rewriting them would upload the whole backend again. Such a pack therefore
//! gets a *spare start* if it has many blocks: a separate object with a copy of its first stored
//! bytes. Without encryption, the copy is only the table, followed by a checksum.

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::error::{ErrorKind, Result};
use crate::layout::pack::backend::{CONCURRENCY, PackBackend};
use crate::layout::pack::name::{is_encoded, spare_name, split_folder};

/// A pack with at most this many blocks gets no spare start, because few files depend on it.
const FEW_BLOCKS: usize = 20;

impl PackBackend {
    /// Returns the name of the spare start that a pack may have.
    fn spare_of(&self, pack: &str) -> Option<String> {
        // A count of zero means that the number of blocks is unknown: the index could not read the
        // pack, or the pack was retired before it was indexed.
        let has_few_blocks = (1..=FEW_BLOCKS).contains(&self.index.rows(pack));
        // The earlier releases used no subfolders.
        let (folder, _) = split_folder(pack);
        (is_encoded(pack) && !has_few_blocks && folder == 0).then(|| spare_name(pack))
    }

    /// Returns the names of the spare starts that exist for `packs`.
    pub(in crate::layout::pack) async fn stored_spares(
        &self,
        packs: &[String],
    ) -> Result<Vec<String>> {
        let if_stored = |spare: String| async move {
            Result::<_>::Ok(self.pack_store.length(&spare).await?.map(|_| spare))
        };
        let requests: Vec<_> =
            packs.iter().filter_map(|pack| self.spare_of(pack)).map(if_stored).collect();
        let spares: Vec<_> = stream::iter(requests).buffered(CONCURRENCY).try_collect().await?;
        Ok(spares.into_iter().flatten().collect())
    }

    /// Stores the verified `start` of a pack, unless its spare is intact or the store is full.
    pub(super) async fn keep_spare_start(&self, pack: &str, start: Bytes) -> Result<()> {
        let Some(spare) = self.spare_of(pack) else { return Ok(()) };
        match self.pack_store.read(&spare, None).await {
            Ok(Some(stored)) if stored == start => return Ok(()),
            Err(error) if error.kind != ErrorKind::Corrupt => return Err(error),
            // The spare is missing, different or corrupt, so it is written again.
            _ => {}
        }

        // A compaction that deleted the pack now would leave the spare behind.
        let _compacting = self.compacting.lock().await;
        if self.index.length(pack).is_none() {
            return Ok(());
        }
        match self.pack_store.put(&spare, start).await {
            Err(error) if error.kind == ErrorKind::Full => {
                tracing::warn!(%error, pack, "the pack's header has only one copy");
                Ok(())
            }
            stored => stored,
        }
    }
}
