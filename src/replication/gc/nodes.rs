//! Reads the DAG nodes that a garbage collection pass follows to find the blocks of each file.
//!
//! The mark phase reads nodes one after another, which is slow if each must be downloaded. The root
//! nodes that the local store lacks are therefore downloaded beforehand, many at a time.

use cairnfs_backends::ErrorKind;
use cairnfs_base::content::{inline_block, parse_node};
use cairnfs_base::runtime::on_threads;
use cairnfs_base::types::{Cid, cid};
use parking_lot::Mutex;

use crate::checkpoint::transfer::Source;
use crate::error::ReplicationError;
use crate::shared::Shared;

/// Number of content records that are read at a time.
const RECORDS_PER_PAGE: usize = 1000;
/// Concurrent downloads.
pub(super) const CONCURRENCY: usize = 16;

/// Reads nodes from the local store, or else from the backend that is collected.
pub(super) struct NodeReader<'r> {
    pub shared: &'r Shared,
    pub source: Source<'r>,
}

impl NodeReader<'_> {
    /// Returns a node's non-inline children. A node that is missing or corrupt on the backend has
    /// none, since nothing can be reached through it.
    pub fn links(&self, id: &Cid) -> Result<Vec<Cid>, ReplicationError> {
        let data = match self.shared.fetcher.here(id)? {
            Some(data) => data,
            None => match self.source.block(id) {
                Ok(data) => data,
                Err(ReplicationError::Backend(error))
                    if matches!(error.kind, ErrorKind::NotFound | ErrorKind::Corrupt) =>
                {
                    return Ok(Vec::new());
                }
                Err(error) => return Err(error),
            },
        };
        let links = parse_node(id, &data).map(|node| node.children()).unwrap_or_default();
        Ok(links.into_iter().filter(|child| inline_block(child).is_none()).collect())
    }
}

/// Downloads the root nodes of all files into the local store. After a recovery, a local store that
/// is a cache has none of them, and the mark phase would download them one at a time.
pub(super) fn fetch_missing_roots(shared: &Shared) -> Result<(), ReplicationError> {
    let mut after = None;
    loop {
        let page = shared.namespace.contents_page(after.as_ref(), RECORDS_PER_PAGE)?;
        let Some((last, _)) = page.last() else { return Ok(()) };
        after = Some(*last);

        let mut missing = Vec::new();
        for (root, record) in &page {
            // Only a DAG-PB root has links to follow.
            let may_be_missing = root.codec() == cid::DAG_PB
                && record.refs > 0
                && !record.is_here()
                && !record.is_lost();
            if may_be_missing && !shared.fetcher.is_here(root)? {
                missing.push(*root);
            }
        }

        if !missing.is_empty() && !fetch_concurrently(shared, missing) {
            return Ok(());
        }
        if shared.is_stopped() {
            return Err(ReplicationError::ShuttingDown);
        }
    }
}

/// Downloads `roots` concurrently. Stops and returns false once one cannot be fetched or stored,
/// which leaves the rest to the mark.
fn fetch_concurrently(shared: &Shared, roots: Vec<Cid>) -> bool {
    let threads = roots.len().min(CONCURRENCY);
    // A failure sets this to `None`, which stops all threads.
    let queue = Mutex::new(Some(roots));
    let next_root = || queue.lock().as_mut().and_then(Vec::pop);
    let fetcher = &shared.fetcher;
    on_threads(threads, || {
        while let Some(root) = next_root() {
            let is_stored = fetcher.block(&root).and_then(|_| fetcher.is_here(&root));
            if !matches!(is_stored, Ok(true)) {
                *queue.lock() = None;
            }
        }
    });

    queue.into_inner().is_some()
}
