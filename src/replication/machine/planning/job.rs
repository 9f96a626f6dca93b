//! The jobs that the planner can order, and the plan that it returns for a content.

use cairnfs_base::types::BackendId;
use cairnfs_base::types::macros::named_enum;

named_enum! {
    /// An operation on one replica at one location.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
    pub enum Job {
        /// Upload the missing blocks. A DAG node that is present is assumed to have all its
        /// descendants.
        Send = "send",
        /// Check and restore every block of a replica that is known to be corrupt or lost.
        Repair = "repair",
        /// Read the replica back, so that it counts or allows other replicas to be released.
        Verify = "verify",
        /// Check that all blocks exist and read a sample. Used when the last verification is too
        /// old for a newly written file to rely on.
        Audit = "audit",
        /// Stop keeping the replica, after confirming the ones that remain. Garbage collection
        /// deletes its blocks later.
        Release = "release",
    }
}

/// The planner's decision for one content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Plan {
    /// No work is needed: the target is met, or every configured location has a replica.
    Satisfied,
    /// Run these jobs now. The local store has the ID `local`.
    Act(Vec<(BackendId, Job)>),
    /// Work is needed but is blocked for the given reason.
    Stuck(String),
}
