//! Merges concurrent reads of adjacent leaves in a pack into one range request.
//!
//! The leaves of a file lie side by side in their pack. A sequential reader's readahead requests
//! several leaves at once. Only requested bytes are fetched, so a random read still costs one leaf.

use std::ops::Range;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::store::PackReader;
use crate::error::BackendError;

/// The limit for a merged request: four leaves of 1 MiB with their framing. With larger requests,
/// too few would be in flight at once.
pub(crate) const MAX_REQUEST_BYTES: u64 = (4 << 20) + MAX_GAP;
/// Ranges this close count as adjacent: a header separates the blocks of a pack.
const MAX_GAP: u64 = 4 << 10;
/// The time for which a read waits for its neighbours.
const BATCHING_DELAY: Duration = Duration::from_millis(1);

/// A range request. Any of its readers may send it, so cancelling one does not affect the others.
struct Request {
    range: Range<u64>,
    data: OnceCell<Option<Bytes>>,
}

/// A caller's read, which waits briefly to be assigned to a [`Request`].
struct PendingRead {
    pack: String,
    range: Range<u64>,
    request: OnceLock<Arc<Request>>,
}

/// Collects the reads that have no request yet, and merges adjacent ones. The backend's concurrency
/// limit bounds their number.
#[derive(Default)]
pub(super) struct ReadCoalescer {
    pending: Mutex<Vec<Weak<PendingRead>>>,
}

impl ReadCoalescer {
    /// Like [`PackReader::read_content`].
    pub async fn read(
        &self,
        store: &dyn PackReader,
        pack: &str,
        range: Range<u64>,
    ) -> Result<Option<Bytes>, BackendError> {
        let read = Arc::new(PendingRead {
            pack: pack.to_owned(),
            range: range.clone(),
            request: OnceLock::new(),
        });
        self.pending.lock().push(Arc::downgrade(&read));
        tokio::time::sleep(BATCHING_DELAY).await;
        self.assign_requests();

        // A read that was merged with no other needs no shared request.
        let Some(request) = read.request.get().filter(|request| request.range != range) else {
            return store.read_content(pack, range).await;
        };
        debug_assert!(
            request.range.start <= range.start && range.end <= request.range.end,
            "a merged request does not cover one of its reads"
        );
        let send = || store.read_content(pack, request.range.clone());
        let Ok(data) = request.data.get_or_try_init(send).await else {
            // The failure may be in a neighbour's range.
            return store.read_content(pack, range).await;
        };

        let Some(data) = data else { return Ok(None) };
        let index_of = |offset: u64| ((offset - request.range.start) as usize).min(data.len());
        Ok(Some(data.slice(index_of(range.start)..index_of(range.end))))
    }

    /// Groups all pending reads into requests.
    fn assign_requests(&self) {
        let mut pending = self.pending.lock();
        let mut reads: Vec<_> = pending.drain(..).filter_map(|read| read.upgrade()).collect();
        reads.sort_by(|a, b| (&a.pack, a.range.start).cmp(&(&b.pack, b.range.start)));

        let mut rest = reads.as_slice();
        while let Some(first) = rest.first() {
            let mut range = first.range.clone();
            let mut count = 1;
            while let Some(next) = rest.get(count)
                && next.pack == first.pack
                && next.range.start <= range.end + MAX_GAP
                && next.range.end <= range.start + MAX_REQUEST_BYTES
            {
                range.end = range.end.max(next.range.end);
                count += 1;
            }

            let request = Arc::new(Request { range, data: OnceCell::new() });
            for read in &rest[..count] {
                read.request.get_or_init(|| Arc::clone(&request));
            }
            rest = &rest[count..];
        }
    }
}
