//! Streaming upload: sends the leaves of a sequential write to backends before the file is
//! committed (decision 0034).

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use crate::backends::{BackendError, ErrorKind, Leaves, Source};
use crate::store::LeafReader;
use crate::types::Cid;

/// Leaves per upload run. The leaves of a run share their syncs at a backend.
pub(crate) const RUN_LEAVES: usize = 32;

/// A leaf in a staging file, where a writer may change it at any time.
pub(crate) struct StagedLeaf {
    reader: LeafReader,
    /// Checksum of the bytes that were hashed. Recomputing the CID for each backend would cost more
    /// than the upload.
    checksum: u64,
}

impl StagedLeaf {
    pub fn new(reader: LeafReader, hashed: &[u8]) -> Self {
        Self { reader, checksum: xxh3_64(hashed) }
    }
}

#[derive(Default)]
struct LeafRun {
    rows: Vec<(Cid, u64)>,
    staged: HashMap<Cid, StagedLeaf>,
}

impl Source for LeafRun {
    fn read(&self, id: &Cid) -> Result<Bytes, BackendError> {
        let invalid = |why: String| BackendError::new(ErrorKind::Invalid, format!("{id}: {why}"));
        let leaf = self
            .staged
            .get(id)
            .ok_or_else(|| invalid("the block was not written during this mount".into()))?;
        let bytes = leaf.reader.read().map_err(|error| invalid(error.to_string()))?;
        let same = xxh3_64(&bytes) == leaf.checksum;
        same.then_some(bytes).ok_or_else(|| invalid("the block changed after it was hashed".into()))
    }
}

/// A run that was handed to the replicator.
struct SubmittedRun {
    leaves: Arc<Leaves>,
    run: Arc<LeafRun>,
    /// Set if no backend will need to read the run later.
    to_all: bool,
}

/// The streaming upload of one staging. Dropping it leaves the uploads that have not started to the
/// commit.
#[derive(Default)]
pub(crate) struct StreamingUpload {
    next: LeafRun,
    submitted: Vec<SubmittedRun>,
}

impl StreamingUpload {
    /// Adds a leaf and passes each full run to `send`, which behaves like
    /// [`crate::replication::Replicator::send_early`]. Returns the leaves that will not be read
    /// again.
    pub fn add(
        &mut self,
        row: (Cid, u64),
        leaf: StagedLeaf,
        send: impl FnOnce(&Arc<Leaves>) -> bool,
    ) -> Vec<LeafReader> {
        if self.next.staged.insert(row.0, leaf).is_none() {
            self.next.rows.push(row);
        }
        if self.next.rows.len() == RUN_LEAVES {
            let run = Arc::new(std::mem::take(&mut self.next));
            let leaves = Arc::new(Leaves::new(run.rows.clone(), Arc::clone(&run) as _));
            self.submitted.push(SubmittedRun { to_all: send(&leaves), leaves, run });
        }
        let mut uncacheable = Vec::new();
        for ended in
            self.submitted.extract_if(.., |submitted| Arc::weak_count(&submitted.leaves) == 0)
        {
            if ended.to_all {
                uncacheable.extend(ended.run.staged.values().map(|leaf| leaf.reader.clone()));
            }
        }
        uncacheable
    }
}
