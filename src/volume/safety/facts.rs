//! The inputs of the verdict on a volume's safety, as plain values.

use crate::protocol::operations::status::safety::Following;
use crate::types::{BackendId, Timestamp};

/// The default is an empty volume without backends.
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
#[derive(Debug, Clone, Default)]
pub(super) struct SafetyFacts {
    /// Without the local store.
    pub backends: Vec<BackendFacts>,
    pub metadata_damage: Option<String>,
    pub has_content: bool,
    /// Includes the files that only snapshots keep.
    pub total_files: u64,
    /// Snapshots make that more than the files of the present tree.
    pub counts_versions: bool,
    /// Files without a good copy in a reachable location.
    pub unreadable_files: u64,
    /// Those of them that no unplugged disk has either.
    pub lost_files: u64,
    /// Files with damaged data that only the journal of a backend can repair.
    pub damaged_files: u64,
    /// Files without a trusted copy on a backend that protects them.
    pub local_only_files: u64,
    /// Open files whose changes should have been committed long ago.
    pub overdue_files: u64,
    /// Files with newer changes in a backend's journal.
    pub unreplayed_files: u64,
    /// Why those could not be counted.
    pub journal_error: Option<String>,
    /// Some syncs were acknowledged from the local disk alone, and no checkpoint has them yet.
    pub has_local_syncs: bool,
    /// Some removable disk is unplugged, and not overdue.
    pub awaits_a_disk: bool,
    pub is_block_check_pending: bool,
    pub conflicts: u64,
    pub fence_reason: Option<String>,
    pub following: Option<Following>,
    /// This node of a cluster is neither the leader nor a follower.
    pub is_standby: bool,
    pub leader_problem: Option<String>,
    /// A backend that has changes which this mount lacks.
    pub ahead: Option<BackendId>,
    /// A backend that has not been compared with the volume yet.
    pub unchecked: Option<BackendId>,
}

#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
#[derive(Debug, Clone)]
pub(super) struct BackendFacts {
    pub id: BackendId,
    /// It holds replicas on another device than the volume folder.
    pub is_remote: bool,
    /// It has been unreachable for longer than the grace period.
    pub is_given_up: bool,
    pub is_unplugged: bool,
    /// Its checkpoint and journal have every acknowledged change.
    pub has_every_change: bool,
    pub lacks_first_checkpoint: bool,
    /// The records of its copies may be wrong, until its check has ended.
    pub is_being_checked: bool,
    /// It is a voter, whose store has been replaced by an empty one.
    pub is_wiped: bool,
    /// It is a voter outside the in-sync set.
    pub is_out_of_sync: bool,
    /// Files of which it has no trusted copy.
    pub lacking_files: u64,
    /// When a check last found that a recovery could start from it.
    pub recovery_checked: Option<Timestamp>,
    /// Why the last such check failed.
    pub recovery_problem: Option<String>,
    /// The moment of its whole point.
    pub whole_as_of: Option<Timestamp>,
}
