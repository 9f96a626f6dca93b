//! Gives the encoded packs of earlier releases a second copy of their header and frame table.
//!
//! An encoded pack has a table at its start that locates its frames. Current packs can also be
//! opened from their end. Those of earlier releases cannot, so damage to their start would lose all
//! of their blocks, and rewriting them would upload the whole backend again. Such a pack therefore
//! gets a *spare start* if it has many blocks: a separate object with a copy of its first stored
//! bytes. Without encryption, the copy is only the table, followed by a checksum.

use bytes::Bytes;

use crate::error::{ErrorKind, Result};
use crate::layout::pack::backend::PackBackend;
use crate::layout::pack::name::{is_encoded, spare_name};

/// A pack with at most this many blocks gets no spare start, because few files depend on it.
const FEW_BLOCKS: usize = 20;

impl PackBackend {
    /// Returns the name of the spare start that a pack may have.
    pub(in crate::layout::pack) fn spare_of(&self, pack: &str) -> Option<String> {
        // A count of zero means that the number of blocks is unknown: the index could not read the
        // pack, or the pack was retired before it was indexed.
        let has_few_blocks = (1..=FEW_BLOCKS).contains(&self.index.rows(pack));
        (is_encoded(pack) && !has_few_blocks).then(|| spare_name(pack))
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
