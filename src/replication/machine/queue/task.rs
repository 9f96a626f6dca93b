//! Defines the unit of work in a per-backend queue.

use cairnfs_base::types::Cid;

use crate::machine::planning::job::Job;

/// A job for one content (a file's data). The queue that holds the task determines where it runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Task {
    /// Root CID of the content.
    pub root: Cid,
    /// Upper bound on the bytes to transfer.
    pub bytes: u64,
    /// Kind of job.
    pub job: Job,
}
