//! Downloads a block together with the other missing blocks of its pack.
//!
//! When the local store is refilled, files are requested in an order that is unrelated to their
//! packs. Fetching them one by one, with readahead, would download the same ranges many times.

use cairnfs_base::runtime::progress;
use cairnfs_base::telemetry;
use cairnfs_base::types::Cid;

use crate::error::ReplicationError;
use crate::policy::Strategy;
use crate::shared::Shared;

/// The assumed size of one such download, for ranking the backends and checking free space.
const TYPICAL_BYTES: u64 = 4 << 20;

/// Stores `root` and the missing blocks beside it locally, if the best backend has it in a pack.
pub(super) fn fetch_neighbours(shared: &Shared, root: &Cid) -> Result<(), ReplicationError> {
    let fetcher = &shared.fetcher;
    if fetcher.is_here(root)? {
        return Ok(());
    }

    let replicas = shared.replica_locations(root)?;
    let by_cost = replicas.strategy() == Some(Strategy::Cost);
    let sources = shared.registry.sources(TYPICAL_BYTES, &replicas, by_cost);
    let Some(source) = sources.first() else { return Ok(()) };
    let id = &source.id;
    let Some((backend, went_down)) = shared.registry.get_with_cancel(id) else { return Ok(()) };
    let Some(layout) = backend.pack_layout() else { return Ok(()) };
    let Some(pack) = layout.pack_of(root) else { return Ok(()) };

    // Another thread may download the same pack while this one waits for the lock.
    let _lock = fetcher.pack_locks.lock(pack);
    if fetcher.is_here(root)? || !fetcher.has_space_for(TYPICAL_BYTES) {
        return Ok(());
    }

    // A block is skipped if the local index cannot be read. The download of its file reports that.
    let is_missing = |block: &Cid| fetcher.is_here(block).is_ok_and(|is_here| !is_here);
    let blocks = shared.calls.until(went_down).wait(async {
        // Waiting for a slot is not a stall: the downloads that occupy the slots have their own
        // timeouts.
        let slot = progress::paused(source.downloads.admit(TYPICAL_BYTES)).await;
        let blocks = layout.get_neighbours(root, &is_missing).await;
        if blocks.is_ok() {
            slot.complete();
        }
        blocks
    });
    if let Err(ReplicationError::Backend(error)) = &blocks {
        shared.registry.failed(id, error);
    }

    for block in &blocks? {
        if fetcher.local_writer.store_if_intact(block) {
            telemetry::metrics().replication_blocks_fetched.inc();
            shared.registry.count_read(id, block.data.len() as u64);
        }
    }
    Ok(())
}
