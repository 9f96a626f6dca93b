//! The jobs that the planner can order, and the plan that it returns for a content.

use crate::types::BackendId;

/// An operation on one replica at one location.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Job {
    /// Upload the missing blocks. A DAG node that is present is assumed to have all its
    /// descendants.
    Send,
    /// Check and restore every block of a replica that is known to be corrupt or lost.
    Repair,
    /// Read the replica back, so that it counts or allows other replicas to be released.
    Verify,
    /// Check that all blocks exist and read a sample. Used when the last verification is too old
    /// for a newly written file to rely on.
    Audit,
    /// Release the replica after confirming the ones that remain.
    Release,
}

impl Job {
    /// Returns the name used in human-readable and machine-readable output.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Send => "send",
            Self::Repair => "repair",
            Self::Verify => "verify",
            Self::Audit => "audit",
            Self::Release => "release",
        }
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
