//! Downloads whole contents into the local store.

use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

use super::prefetch::DagPrefetcher;
use crate::content::{ContentError, parse_node, walk_post_order};
use crate::replication::error::ReplicationError;
use crate::replication::shared::Shared;
use crate::types::Cid;

/// Contents that are brought here at a time by one worker: small ones are a round trip
/// each.
const MAX_CONCURRENT_CONTENTS: usize = 8;

/// Brings contents here, some at a time; in their order, how many blocks each has.
pub(crate) fn fetch_each(shared: &Shared, roots: &[Cid]) -> Vec<Result<u64, ReplicationError>> {
    let (next, results) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    let work = || {
        while let Some((n, root)) = {
            let n = next.fetch_add(1, Ordering::Relaxed);
            roots.get(n).map(|root| (n, root))
        } {
            let result = fetch_all(shared, root);
            results.lock().push((n, result));
        }
    };
    std::thread::scope(|scope| {
        for _ in 1..roots.len().min(MAX_CONCURRENT_CONTENTS) {
            let helper = std::thread::Builder::new().name("cairn-fetch".into());
            if let Err(error) = helper.spawn_scoped(scope, work) {
                tracing::warn!(%error, "contents are brought by fewer threads");
            }
        }
        work();
    });
    let mut results = results.into_inner();
    results.sort_by_key(|(n, _)| *n);
    results.into_iter().map(|(_, result)| result).collect()
}

/// Brings every block of a content into the local store, where it is durable then; how
/// many.
pub(crate) fn fetch_all(shared: &Shared, root: &Cid) -> Result<u64, ReplicationError> {
    let (mut count, mut failure) = (0, None);
    let mut prefetcher = DagPrefetcher::new(&shared.fetcher, shared.whereabouts(root)?);
    let walked = walk_post_order(
        root,
        &mut |_| Ok(!shared.is_stopped()),
        &mut |id| {
            let loaded = shared.fetcher.wanted(&prefetcher.wanted(id)).and_then(|data| {
                let node = parse_node(id, &data);
                prefetcher.loaded(id, &node.map_err(ReplicationError::Content)?)?;
                Ok(data)
            });
            loaded.map_err(|error| {
                failure = Some(error);
                ContentError::Missing(*id)
            })
        },
        &mut |_, _| {
            count += 1;
            Ok(())
        },
    );
    if shared.is_stopped() {
        return Err(ReplicationError::ShuttingDown);
    }
    match (failure, walked) {
        (Some(error), _) => Err(error),
        (None, Err(error)) => Err(ReplicationError::Io(std::io::Error::other(error))),
        (None, Ok(())) => shared.fetcher.local_writer.settle().map(|()| count),
    }
}
