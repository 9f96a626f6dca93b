//! Tracks the progress of the sweep, which periodically checks the replicas of every content
//! against the policy. It finds the work that no write has queued, such as after a change of the
//! backends or of the policy.

use cairnfs_base::types::{Cid, Timestamp};

use super::unread::UnreadReplicas;

/// State of the sweep, which runs page by page between other work.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// Whether a sweep was requested since the last one started.
    pub(super) wanted: bool,
    pub(super) running: bool,
    /// The last content that the running sweep has visited.
    pub(super) after: Option<Cid>,
    /// What the running sweep has found for the scrub.
    pub(super) unread: UnreadReplicas,
    /// End time of the last sweep.
    pub(super) ended: Option<Timestamp>,
}
