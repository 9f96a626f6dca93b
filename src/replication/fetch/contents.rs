//! Downloads entire files into the local store.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;

use bytes::Bytes;
use cairnfs_base::content::{ContentError, parse_node, walk_post_order};
use cairnfs_base::runtime::{Cancel, Worker};
use cairnfs_base::types::Cid;

use super::neighbours::fetch_neighbours;
use super::prefetch::DagPrefetcher;
use crate::dag_walk;
use crate::error::{ReplicationError, Result};
use crate::shared::Shared;

/// Number of files that one worker downloads concurrently, since each small file costs a round
/// trip.
const MAX_CONCURRENT_CONTENTS: usize = 8;

/// The number of queued files from which a download also fetches the missing blocks that are stored
/// next to the file's root.
const MIN_FILES_FOR_PACKS: u64 = 16;

/// Downloads files concurrently. Returns the block count of each, in the order of `roots`. Once
/// `cancel` fires, the unfinished downloads fail with `ShuttingDown`.
pub(crate) fn fetch_each(shared: &Arc<Shared>, roots: &[Cid], cancel: &Cancel) -> Vec<Result<u64>> {
    let batch = Arc::new(Batch {
        roots: roots.to_vec(),
        next_index: AtomicUsize::new(0),
        cancel: cancel.clone(),
    });

    // The calling thread downloads too, so one thread fewer is started.
    let mut threads = Vec::new();
    for _ in 1..roots.len().min(MAX_CONCURRENT_CONTENTS) {
        let batch = Arc::clone(&batch);
        let shared = Arc::clone(shared);
        match Worker::new("cairn-fetch").spawn(move || batch.fetch_remaining(&shared)) {
            Ok(thread) => threads.push(thread),
            Err(error) => {
                tracing::warn!(%error, "cannot start a download thread; continuing with fewer");
            }
        }
    }

    let mut results = batch.fetch_remaining(shared);
    // Join all threads before propagating the panic of one.
    let joined: Vec<_> = threads.into_iter().map(JoinHandle::join).collect();
    for fetched in joined {
        results.extend(fetched.unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
    }
    results.sort_by_key(|download| download.index);
    results.into_iter().map(|download| download.blocks).collect()
}

/// The result of downloading one file of a batch.
struct Download {
    /// The position of the file's root in the batch.
    index: usize,
    /// The number of blocks in the file.
    blocks: Result<u64>,
}

/// A list of files that several threads download together.
struct Batch {
    roots: Vec<Cid>,
    /// Index of the first root that no thread has taken.
    next_index: AtomicUsize,
    cancel: Cancel,
}

impl Batch {
    /// Downloads roots until none is left.
    fn fetch_remaining(&self, shared: &Shared) -> Vec<Download> {
        // When a local replica is refilled with many files, most blocks of each pack (an object
        // that holds many blocks) will be needed. Downloading them together saves requests.
        let files = shared.namespace.stats().queued.max(self.roots.len() as u64);
        let downloads_packs = files >= MIN_FILES_FOR_PACKS && !shared.registry.is_local_cache();
        let mut results = Vec::new();
        loop {
            let index = self.next_index.fetch_add(1, Ordering::Relaxed);
            let Some(root) = self.roots.get(index) else { return results };
            if downloads_packs
                && !self.cancel.is_cancelled()
                && let Err(error) = fetch_neighbours(shared, root)
            {
                tracing::debug!(
                    %error,
                    cid = %root,
                    "cannot download a pack; downloading single blocks"
                );
            }
            results.push(Download { index, blocks: fetch_file(shared, root, &self.cancel) });
        }
    }
}

/// Downloads every block of a file and makes it durable in the local store. Returns the number of
/// blocks.
fn fetch_file(shared: &Shared, root: &Cid, cancel: &Cancel) -> Result<u64> {
    let is_stopped = || shared.is_stopped() || cancel.is_cancelled();
    let mut block_count = 0;
    let mut failure = None;
    let mut prefetcher = DagPrefetcher::new(&shared.fetcher, shared.replica_locations(root)?);
    let mut load = |id: &Cid| -> Result<Bytes> {
        let data = shared.fetcher.refill(&prefetcher.wanted(id))?;
        let node = parse_node(id, &data)?;
        prefetcher.loaded(id, &node)?;
        Ok(data)
    };

    let walked = walk_post_order(
        root,
        &mut |_| Ok(!is_stopped()),
        &mut |id| {
            load(id).map_err(|error| {
                failure = Some(error);
                ContentError::Missing(*id)
            })
        },
        &mut |_, _| {
            block_count += 1;
            Ok(())
        },
    );

    if is_stopped() {
        return Err(ReplicationError::ShuttingDown);
    }

    dag_walk::outcome(failure, walked)?;
    shared.fetcher.local_writer.flush()?;
    Ok(block_count)
}
