//! The unit of work in a per-backend queue.

use crate::replication::machine::planning::job::Job;
use crate::types::Cid;

/// One content and its work at one place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Task {
    /// The content.
    pub root: Cid,
    /// Bytes that it takes at most.
    pub bytes: u64,
    /// What is to be done.
    pub job: Job,
}
