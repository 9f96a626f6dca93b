//! Decides which machine runs a request that reaches a follower or a cluster's node.
//!
//! Only one mount of a volume writes: in a cluster, the leader. The others have a read-only copy of
//! the tree, so they run some requests themselves and forward the rest. This file classifies
//! requests by their operation names; `handler` does the routing.

use cairnfs_admin::dispatch::writes;
use cairnfs_admin::schedule::manage::is_bound_to_machine;
use cairnfs_base::types::error::Result;
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::operations::schedule::RunSchedule;
use cairnfs_volume::protocol::request::{Message, Request};

/// The machine on which a request runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Placement {
    /// The request runs on the mount that received it, because it only reads the tree or concerns
    /// this machine.
    Here,
    /// The request changes the volume, so a node forwards it to the leader. A follower outside a
    /// cluster refuses it.
    Leader,
    /// The request changes nothing, but reads state that only the writer has. A node forwards it to
    /// the leader. A follower outside a cluster runs it itself.
    LeaderIfAny,
    /// The request needs both the writer and files of the client's machine. It cannot be forwarded,
    /// so every mount but the writer refuses it.
    OnlyOnLeader,
}

/// Requests that need the writer, and also files or descriptors of the client's machine.
const NEED_CLIENT_FILES: &[&str] =
    &["import", "backup_import", "backup_graft", "conflict.checkout", "schedule_run"];

/// Requests that change the volume, but that the daemon runs itself. [`writes`] knows only the
/// operations of the `admin` layer.
const DAEMON_WRITES: &[&str] =
    &["edit_files", "requests.add", "requests.add_all", "requests.remove"];

/// Requests that read state which only the writer has. Several of them, such as `gc`, change the
/// volume unless they are dry runs, and then count as writes.
const READ_WRITER_STATE: &[&str] = &[
    "requests.list",
    "requests.get",
    "queue.list",
    "conflict.compare",
    "conflict.list",
    "trash_list",
    "key_states",
    "gc",
    "fsck",
    "migrate",
    "backend_rebalance",
    "backend_drain_preview",
    "backend_import",
    "pin.unpin",
    "policy_set",
];

/// Returns where a request must run. The rules go from the most specific to the most general, and
/// the first that matches applies.
pub(super) fn placement(message: &Message) -> Placement {
    let name = message.name();
    if NEED_CLIENT_FILES.contains(&name) {
        return Placement::OnlyOnLeader;
    }

    // A backup folder belongs to one machine. The backup requests that restore into the volume
    // were handled above.
    if name.starts_with("backup_") {
        return Placement::Here;
    }

    if DAEMON_WRITES.contains(&name) || writes(message) {
        return Placement::Leader;
    }

    if READ_WRITER_STATE.contains(&name) { Placement::LeaderIfAny } else { Placement::Here }
}

/// Returns whether the leader accepts a request from another node. Besides the requests that run on
/// the leader, it accepts those that describe files. It also accepts `backend_list`, because the
/// list of backends in etcd can be out of date.
pub(super) fn may_be_forwarded(message: &Message) -> bool {
    matches!(placement(message), Placement::Leader | Placement::LeaderIfAny)
        || describes_file(message)
        || message.name() == "backend_list"
}

/// Returns whether a request runs a schedule whose target is a directory of one machine. Such a
/// request is never forwarded, whatever [`placement`] returns.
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
        "export"
            | "export_pieces"
            | "export_publication"
            | "backup_create"
            | "backup_export"
            | "inventory"
    )
}

/// Returns whether a request changes files or snapshots, which a failover must then keep.
pub(super) fn changes_tree(message: &Message) -> bool {
    let prefixes = [
        "snapshot.",
        "quota_",
        "trash_restore",
        "restore",
        "edit_files",
        "import",
        "backup_import",
    ];
    prefixes.iter().any(|prefix| message.name().starts_with(prefix))
}

/// Returns whether a request may create files whose data is not on any backend yet.
pub(super) fn adds_contents(message: &Message) -> bool {
    matches!(message.name(), "import" | "backup_import" | "snapshot.create")
}

/// Returns whether a request describes files. A mount with `writes=forward` shows the leader's
/// tree, so it forwards these requests to get matching results.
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
            | "policy_preview"
    )
}

/// Returns whether a request must be answered while a new leader waits for the mounts' unsynced
/// writes. These requests read no files, and serve to watch, repair or stop a node.
pub(super) fn runs_during_failover(message: &Message) -> bool {
    let name = message.name();
    ["cluster_", "key_", "token."].iter().any(|prefix| name.starts_with(prefix))
        || matches!(
            name,
            "status"
                | "stats"
                | "events"
                | "settings"
                | "schedule_list"
                | "backend_list"
                | "backend_recover"
                | "open"
                | "remount"
                | "umount"
        )
}
