//! The inputs of the verdict on a volume's safety. They are plain values, so that the rules in
//! `verdict` perform no I/O and can be tested without a volume.
//!
//! A backend has the metadata as a *checkpoint*, and the changes since then in its *journal*. In a
//! cluster, a *voter* is a node's own disk, and the *in-sync set* are the voters that have every
//! acknowledged write.

use crate::protocol::operations::status::safety::Following;
use crate::types::{BackendId, Timestamp};

/// The state of a volume at one moment. The default is an empty volume without backends.
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
#[derive(Debug, Clone, Default)]
pub(super) struct SafetyFacts {
    /// The facts about each backend. The local store is not among them.
    pub backends: Vec<BackendFacts>,
    pub metadata_damage: Option<String>,
    pub has_content: bool,
    /// The number of files, including those that only snapshots keep.
    pub total_files: u64,
    /// Whether snapshots make `total_files` larger than the number of files in the present tree.
    pub counts_versions: bool,
    /// Files without a good copy in a reachable location.
    pub unreadable_files: u64,
    /// Unreadable files that no unplugged disk has either.
    pub lost_files: u64,
    /// Files with damaged data that only the journal of a backend can repair.
    pub damaged_files: u64,
    /// Files without a trusted copy on a backend that protects them.
    pub local_only_files: u64,
    /// Open files whose changes should have been committed long ago.
    pub overdue_files: u64,
    /// Files with newer changes in a backend's journal.
    pub unreplayed_files: u64,
    /// The error that prevented counting `unreplayed_files`.
    pub journal_error: Option<String>,
    /// Some syncs were acknowledged from the local disk alone, and no checkpoint has them yet.
    pub has_local_syncs: bool,
    /// Some removable disk is unplugged, and not overdue.
    pub awaits_a_disk: bool,
    pub is_block_check_pending: bool,
    pub conflicts: u64,
    /// Why this mount may no longer acknowledge writes, if another writer has replaced it.
    pub fence_reason: Option<String>,
    /// Present if this mount shows the changes of another machine.
    pub following: Option<Following>,
    /// This node of a cluster is neither the leader nor a follower.
    pub is_standby: bool,
    pub leader_problem: Option<String>,
    /// A backend that has changes which this mount lacks.
    pub ahead: Option<BackendId>,
    /// A backend that has not been compared with the volume yet.
    pub unchecked: Option<BackendId>,
}

/// The state of one backend at one moment.
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
#[derive(Debug, Clone)]
pub(super) struct BackendFacts {
    pub id: BackendId,
    /// The backend holds replicas on another device than the volume folder.
    pub is_remote: bool,
    /// The backend has been unreachable for longer than the grace period.
    pub is_given_up: bool,
    pub is_unplugged: bool,
    /// The backend's checkpoint and journal have every acknowledged change.
    pub has_every_change: bool,
    pub lacks_first_checkpoint: bool,
    /// The records of the backend's copies may be wrong, because its check has not ended or has
    /// found damage that is not recorded yet.
    pub is_being_checked: bool,
    /// The backend is a voter whose store has been replaced by an empty one.
    pub is_wiped: bool,
    /// The backend is a voter outside the in-sync set.
    pub is_out_of_sync: bool,
    /// The number of files of which the backend has no trusted copy.
    pub lacking_files: u64,
    /// When a check last found that a recovery could start from the backend.
    pub recovery_checked: Option<Timestamp>,
    /// Why the last recovery check failed.
    pub recovery_problem: Option<String>,
    /// The time of the backend's whole point: the last restore point of which it has all data.
    pub whole_as_of: Option<Timestamp>,
}
