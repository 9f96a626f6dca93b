//! The jobs that the planner can order, and the plan that it returns for a content.

use crate::types::BackendId;

/// One piece of work at one place.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Job {
    /// Bring what is missing there; a node that is there holds what is below it.
    Send,
    /// A copy there is known to be bad or gone: look at every block.
    Repair,
    /// Read the copy there back: it counts, or others may go, once it is proven.
    Verify,
    /// Ask whether all of the copy is there, and read some of it: its last proof is
    /// too old to stand for a content that is asked for anew.
    Audit,
    /// Give the copy there up, after a look at those that stay.
    Release,
}

impl Job {
    /// As users and programs read it.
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

/// What is to be done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Plan {
    /// Nothing: the target is reached, or every place that is configured has it.
    Satisfied,
    /// This, now. The local store is named `local`.
    Act(Vec<(BackendId, Job)>),
    /// Nothing now, for this reason: something else must come first.
    Stuck(String),
}
