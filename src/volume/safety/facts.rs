//! The inputs of the verdict on a volume's safety. They are plain values, so that the rules in
//! `verdict` perform no I/O and can be tested without a volume.
//!
//! A copy of a file is good unless it is known to be corrupt or lost. A good copy is trusted unless
//! its backend has become suspect since the copy was last verified. A removable disk counts as
//! *unplugged* only while it has been absent for no longer than its option `max_away=` allows.

use cairnfs_backends::Withheld;
use cairnfs_base::types::{BackendId, Timestamp};

use crate::protocol::operations::status::safety::Following;

/// The state of a volume at one moment. The default is an empty volume without backends.
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
#[derive(Debug, Clone, Default)]
pub(super) struct SafetyFacts {
    /// The facts about each backend. The local store is not among them.
    pub backends: Vec<BackendFacts>,
    /// A description of the damage to the local metadata, if any was found.
    pub metadata_damage: Option<String>,

    // The files.
    /// The volume has a file, or a directory besides its root.
    pub has_content: bool,
    /// The number of files, including those that only snapshots keep.
    pub total_files: u64,
    /// Whether snapshots make `total_files` larger than the number of files in the present tree.
    pub includes_snapshot_files: bool,
    /// Files without a good copy in a reachable location, or whose latest changes in the journal
    /// have not been found yet.
    pub unreadable_files: u64,
    /// Files with a good copy neither in a reachable location nor on an unplugged disk.
    pub lost_files: u64,
    /// Files whose uncommitted data is damaged on this disk.
    pub damaged_files: u64,
    /// Files that would be lost with the volume's disk: they have no trusted copy on a backend that
    /// is on another device and is not past the grace period. Unpinned files are left out.
    pub local_only_files: u64,
    /// Files that have no such copy because they are unpinned.
    pub unpinned_files: u64,
    /// Files that need a copy on another host, and have none that counts.
    pub on_machine_files: u64,
    /// The bytes that those copies would occupy.
    pub on_machine_bytes: u64,
    /// Open files that need copies, and whose changes are still uncommitted after twice the sum of
    /// the commit and replication intervals.
    pub overdue_files: u64,
    /// Files with changes in a backend's journal that this mount has not applied.
    pub unreplayed_files: u64,
    /// The error that prevented counting `unreplayed_files`.
    pub journal_error: Option<String>,

    // Replication and recovery.
    /// Some syncs were acknowledged from the local disk alone, and no checkpoint has them yet.
    /// Also set until the files of a directory that is no longer ignored have been queued.
    pub has_local_syncs: bool,
    /// Some backend on another host is meant to hold files.
    pub has_off_machine_destination: bool,
    /// The backends that get nothing new until their owner decides whether they may publish.
    pub withheld: Vec<Withheld>,
    /// Some removable disk is unplugged.
    pub has_unplugged_disk: bool,
    /// After a recovery, the search for each file's blocks on the backends has not ended.
    pub is_block_check_pending: bool,

    // Other machines.
    /// The number of unresolved conflicts: histories of this volume that have diverged from ours.
    pub conflicts: u64,
    /// Why this mount may no longer acknowledge writes, if another writer has replaced it.
    pub fence_reason: Option<String>,
    /// Present if this mount shows the changes of another machine.
    pub following: Option<Following>,
    /// This node of a cluster is neither the leader nor a follower.
    pub is_standby: bool,
    /// Why no node of the cluster is known to accept writes.
    pub leader_problem: Option<String>,
    /// A backend that has changes which this mount lacks.
    pub backend_with_newer_changes: Option<BackendId>,
    /// A backend whose checkpoint has not been compared with the local history yet, or for which
    /// [`BackendFacts::is_being_checked`] is set.
    pub unchecked_backend: Option<BackendId>,
}

/// The state of one backend at one moment.
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
#[derive(Debug, Clone)]
pub(super) struct BackendFacts {
    pub id: BackendId,
    /// The backend holds replicas on another device than the volume folder.
    pub is_remote: bool,
    /// The backend holds replicas on another host.
    pub is_off_machine: bool,
    /// The backend has been unreachable for longer than the grace period.
    pub is_past_grace_period: bool,
    /// The backend is a removable disk that is unplugged.
    pub is_unplugged: bool,
    /// The backend's checkpoint and journal have every acknowledged change.
    pub has_every_change: bool,
    /// The backend has no checkpoint yet, and this mount can store one there.
    pub lacks_first_checkpoint: bool,
    /// The records of the backend's copies may be wrong. Either it has returned after the grace
    /// period and its contents are not verified yet, or damage was found and is not recorded yet.
    pub is_being_checked: bool,
    /// The backend is a voter whose store has been replaced by an empty one.
    pub is_wiped: bool,
    /// The backend is a voter outside the in-sync set.
    pub is_out_of_sync: bool,
    /// The number of files of which the backend has no trusted copy.
    pub missing_files: u64,
    /// The number of those that are lost, or that their own rules keep off the backend.
    pub omitted_files: u64,
    /// When the *recovery check* last passed. It tests whether a recovery could start from the
    /// backend without this machine.
    pub recovery_checked: Option<Timestamp>,
    /// Why the last recovery check failed.
    pub recovery_problem: Option<String>,
    /// The time of the newest restore point of which the backend has all data.
    pub last_complete_restore_point: Option<Timestamp>,
}
