//! Finds out which blocks of a DAG a backend already has, so that an upload can skip them.
//!
//! The upload walks the DAG and asks about one block at a time. To save round trips, each query to
//! the backend also covers the blocks that the walk will visit next.

use std::collections::{HashMap, HashSet, VecDeque};

use cairnfs_backends::{Backend, Presence};
use cairnfs_base::types::Cid;

use crate::backend::calls::BackendCalls;
use crate::dag_walk::Child;
use crate::error::Result;

/// Number of blocks per presence query. Later blocks are queried while earlier ones upload.
const PRESENCE_BATCH: usize = 128;

/// The presence queries of one walk.
pub(super) struct PresenceQueries<'q> {
    backend: &'q dyn Backend,
    calls: &'q BackendCalls,
    /// A missing leaf of at least this length is *lazy*: it is read from disk only as it is
    /// uploaded.
    min_lazy_bytes: u64,
    /// The children still to query, in the order of the walk.
    upcoming: VecDeque<Child>,
    /// Whether the backend has each block that was queried and has not been visited yet.
    results: HashMap<Cid, bool>,
    /// The leaves that will be read as they are uploaded, with their lengths.
    pub lazy_leaves: HashMap<Cid, u64>,
}

impl<'q> PresenceQueries<'q> {
    pub fn new(backend: &'q dyn Backend, calls: &'q BackendCalls) -> Self {
        Self {
            backend,
            calls,
            min_lazy_bytes: backend.leaves_from().unwrap_or(u64::MAX),
            upcoming: VecDeque::new(),
            results: HashMap::new(),
            lazy_leaves: HashMap::new(),
        }
    }

    /// Notes the children of a node that the walk has loaded. It visits them next.
    pub fn expect_next(&mut self, children: Vec<Child>) {
        for child in children.into_iter().rev() {
            self.upcoming.push_front(child);
        }
    }

    /// Returns whether the backend has the block that the walk visits now, with the right length.
    pub fn is_present(&mut self, id: &Cid) -> Result<bool> {
        if let Some(is_present) = self.results.remove(id) {
            return Ok(is_present);
        }

        // The root is nobody's child, for example, so `upcoming` may not list the block.
        let count = self.upcoming.len().min(PRESENCE_BATCH);
        let mut batch: Vec<Child> = self.upcoming.drain(..count).collect();
        if !batch.iter().any(|child| child.cid == *id) {
            batch.push(Child { cid: *id, len: None });
        }

        self.query(&batch)?;
        Ok(self.results.remove(id).unwrap_or(false))
    }

    /// Queries the backend for a batch of blocks, and stores the results.
    fn query(&mut self, batch: &[Child]) -> Result<()> {
        // Deduplicate: a sparse file's node may link to the same zero leaf a thousand times.
        let mut distinct = HashSet::new();
        let batch: Vec<Child> =
            batch.iter().filter(|child| distinct.insert(child.cid)).copied().collect();

        for (child, presence) in batch.iter().zip(self.request_presences(&batch)?) {
            let is_present = matches!(presence, Presence::Present(len) if child.matches_len(len));
            self.results.insert(child.cid, is_present);

            if let Some(len) = child.len
                && len >= self.min_lazy_bytes
                && presence == Presence::Absent
            {
                self.lazy_leaves.insert(child.cid, len);
            }
        }

        Ok(())
    }

    /// Returns the presence of each block of `batch`, in order. A leaf that is wrongly assumed to
    /// be absent is merely uploaded again.
    fn request_presences(&self, batch: &[Child]) -> Result<Vec<Presence>> {
        let request = |cids: &[Cid]| self.calls.wait(self.backend.presence_for_upload(cids));
        let cids: Vec<Cid> = batch.iter().map(|child| child.cid).collect();
        let are_all_lazy =
            batch.iter().all(|child| child.len.is_some_and(|len| len >= self.min_lazy_bytes));

        // Leaves are uploaded in order, so if both ends of the batch are missing, assume that all
        // of it is.
        if let [first, _, .., last] = cids.as_slice()
            && are_all_lazy
            && request(&[*first, *last])? == [Presence::Absent; 2]
        {
            return Ok(vec![Presence::Absent; cids.len()]);
        }
        request(&cids)
    }
}
