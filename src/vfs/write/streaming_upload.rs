//! Streaming upload: sends the leaves of a sequential write to backends before the file is
//! committed. See `src/docs/design/writes.md`.
//!
//! Leaves are uploaded in runs. A leaf is *retained* in memory for its upload if the budget allows,
//! and is otherwise read again from the staging file.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use cairnfs_backends::{BackendError, ErrorKind, Leaves, Source};
use cairnfs_base::content::Link;
use cairnfs_base::types::{Checksum, Cid};
use cairnfs_store::LeafReader;

/// Leaves per upload run. By default, a run fills one pack.
pub(crate) const RUN_LEAVES: usize = 16;

/// Counts the hashed leaves that stay in memory until they are uploaded.
#[derive(Default)]
pub struct RetainedLeaves(Arc<AtomicU64>);

/// The bytes of a leaf as they were hashed. They count towards [`RetainedLeaves`] until this is
/// dropped.
pub struct RetainedLeaf {
    data: Bytes,
    total: Arc<AtomicU64>,
}

impl RetainedLeaves {
    pub fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Keeps `data`, unless all retained leaves would then exceed `limit` bytes.
    pub fn retain(&self, data: Bytes, limit: u64) -> Option<RetainedLeaf> {
        let add = |total: u64| {
            let new_total = total + data.len() as u64;
            (new_total <= limit).then_some(new_total)
        };
        self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).ok()?;
        Some(RetainedLeaf { data, total: Arc::clone(&self.0) })
    }
}

impl Drop for RetainedLeaf {
    fn drop(&mut self) {
        let len = self.data.len() as u64;
        let previous_total = self.total.fetch_sub(len, Ordering::Relaxed);
        debug_assert!(previous_total >= len, "more leaves are released than were retained");
    }
}

/// A leaf in a staging file, where a writer may change it at any time.
pub(crate) struct StagedLeaf {
    pub index: u64,
    pub link: Link,
    pub reader: LeafReader,
    /// Detects a change to a leaf that was not retained, and is therefore read again for its
    /// upload.
    pub checksum: Checksum,
    pub retained: Option<RetainedLeaf>,
}

/// Up to [`RUN_LEAVES`] leaves that are uploaded together.
#[derive(Default)]
struct LeafRun {
    by_cid: HashMap<Cid, StagedLeaf>,
}

impl LeafRun {
    /// Returns the CID and size of each leaf. They are in file order, so that neighbours are stored
    /// together on the backend.
    fn sizes_by_cid(&self) -> Vec<(Cid, u64)> {
        let mut leaves: Vec<&StagedLeaf> = self.by_cid.values().collect();
        leaves.sort_by_key(|leaf| leaf.index);
        leaves.iter().map(|leaf| (leaf.link.cid, leaf.link.size)).collect()
    }
}

impl Source for LeafRun {
    fn read(&self, id: &Cid) -> Result<Bytes, BackendError> {
        let invalid =
            |reason: String| BackendError::new(ErrorKind::Invalid, format!("{id}: {reason}"));
        let leaf = self
            .by_cid
            .get(id)
            .ok_or_else(|| invalid("the block was not written during this mount".into()))?;
        if let Some(retained) = &leaf.retained {
            return Ok(retained.data.clone());
        }

        let bytes = leaf.reader.read().map_err(|error| invalid(error.to_string()))?;
        if Checksum::of(&bytes) != leaf.checksum {
            return Err(invalid("the block changed after it was hashed".into()));
        }
        Ok(bytes)
    }
}

/// A run that was handed to the replicator.
struct SubmittedRun {
    /// The replicator's view of `run`. Dropping it cancels the uploads that have not started.
    leaves: Arc<Leaves>,
    run: Arc<LeafRun>,
    /// The run was sent to every backend that will get the file, so none needs to read it later.
    reaches_all_backends: bool,
}

/// The streaming upload of one staging file. Dropping it cancels the uploads that have not started.
/// Their leaves are then uploaded after the commit.
#[derive(Default)]
pub(crate) struct StreamingUpload {
    current_run: LeafRun,
    /// The submitted runs whose uploads have not ended.
    submitted: Vec<SubmittedRun>,
    has_submitted: bool,
}

impl StreamingUpload {
    /// Returns the final `leaves` of a file that is being committed, for an upload of their own.
    /// Returns `None` if a run has been submitted, or if they would fill one.
    pub fn finish(mut self, leaves: Vec<StagedLeaf>) -> Option<Leaves> {
        if self.has_submitted || leaves.len() >= RUN_LEAVES {
            return None;
        }

        let mut run = LeafRun::default();
        for mut leaf in leaves {
            let hashed_earlier = self.current_run.by_cid.remove(&leaf.link.cid);
            leaf.retained = hashed_earlier.and_then(|earlier| earlier.retained);
            run.by_cid.insert(leaf.link.cid, leaf);
        }
        Some(Leaves::new(run.sizes_by_cid(), Arc::new(run)))
    }

    /// Adds a leaf, and passes the run to `send` once it is full. `send` starts its uploads, and
    /// returns whether no backend will need to read the run later.
    ///
    /// Returns the leaves whose uploads have ended and that will not be read again, so that the
    /// caller can evict them from the page cache.
    pub fn add(
        &mut self,
        leaf: StagedLeaf,
        send: impl FnOnce(&Arc<Leaves>) -> bool,
    ) -> Vec<LeafReader> {
        debug_assert!(self.current_run.by_cid.len() < RUN_LEAVES, "a full run was not submitted");

        self.current_run.by_cid.insert(leaf.link.cid, leaf);
        if self.current_run.by_cid.len() == RUN_LEAVES {
            let run = Arc::new(std::mem::take(&mut self.current_run));
            let leaves = Arc::new(Leaves::new(run.sizes_by_cid(), Arc::clone(&run) as _));
            let reaches_all_backends = send(&leaves);
            self.submitted.push(SubmittedRun { leaves, run, reaches_all_backends });
            self.has_submitted = true;
        }

        // The uploads of a run hold weak references to its leaves until they end.
        let has_ended = |submitted: &mut SubmittedRun| Arc::weak_count(&submitted.leaves) == 0;
        let mut evictable = Vec::new();
        for ended in self.submitted.extract_if(.., has_ended) {
            if ended.reaches_all_backends {
                evictable.extend(ended.run.by_cid.values().map(|leaf| leaf.reader.clone()));
            }
        }
        evictable
    }
}
