//! Decides which machine runs a request that reaches a follower or a cluster's node.

use crate::admin::dispatch::writes;
use crate::admin::schedule::manage::is_bound_to_machine;
use crate::protocol::operations::schedule::RunSchedule;
use crate::protocol::request::{Message, Request};
use crate::types::error::Result;
use crate::volume::Volume;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Placement {
    /// It reads the tree, or concerns this machine.
    Here,
    /// It changes the volume.
    Leader,
    /// It changes nothing, but only the writer has the state that it reads.
    LeaderIfAny,
    /// It needs the writer, and uses files of the client's machine, so it cannot be forwarded.
    OnlyOnLeader,
}

pub(super) fn placement(message: &Message) -> Placement {
    match message.name() {
        "import" | "backup_import" | "backup_graft" | "conflict.checkout" | "schedule_run" => {
            Placement::OnlyOnLeader
        }
        "edit_files" | "requests.add" | "requests.add_all" | "requests.remove" => Placement::Leader,
        // A backup folder belongs to one machine.
        name if name.starts_with("backup_") => Placement::Here,
        _ if writes(message) => Placement::Leader,
        "requests.list"
        | "requests.get"
        | "queue.list"
        | "conflict.compare"
        | "conflict.list"
        | "trash_list"
        | "key_states"
        | "gc"
        | "fsck"
        | "migrate"
        | "backend_rebalance"
        | "backend_drain_preview"
        | "backend_import"
        | "pin.unpin"
        | "policy_set" => Placement::LeaderIfAny,
        _ => Placement::Here,
    }
}

/// Returns whether a request runs a schedule whose target is a directory of one machine. Whatever
/// [`placement`] says, it stays here.
pub(super) fn runs_local_schedule(volume: &Volume, message: &Message) -> Result<bool> {
    if message.name() != RunSchedule::NAME {
        return Ok(false);
    }
    is_bound_to_machine(volume, &message.decode::<RunSchedule>()?.name)
}

/// Returns whether a request lists the CIDs in the tree, or copies file data by them.
pub(super) fn exports_files(message: &Message) -> bool {
    matches!(
        message.name(),
        "export" | "export_pieces" | "backup_create" | "backup_export" | "inventory"
    )
}

/// Returns whether a request changes files or snapshots, which a failover must then keep.
pub(super) fn changes_tree(message: &Message) -> bool {
    let groups = [
        "snapshot.",
        "quota_",
        "trash_restore",
        "restore",
        "edit_files",
        "import",
        "backup_import",
    ];
    groups.iter().any(|group| message.name().starts_with(group))
}

/// Returns whether a request may leave names whose data is only on this machine.
pub(super) fn adds_contents(message: &Message) -> bool {
    matches!(message.name(), "import" | "backup_import" | "snapshot.create")
}

/// Returns whether a request describes files, which a mount with `writes=forward` shows as the
/// leader has them.
pub(super) fn describes_file(message: &Message) -> bool {
    matches!(
        message.name(),
        "cid"
            | "info"
            | "versions"
            | "pin.list"
            | "pin.status"
            | "quota_show"
            | "quota_list"
            | "policy_show"
            | "policy_explain"
    )
}
