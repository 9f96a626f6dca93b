//! Adds to a node's status that anyone can join its cluster.
//!
//! That makes the state `degraded`, but says nothing about the copies of the files. Like the faults
//! of backups, it is therefore no part of the safety assessment, on which `sync` and the elections
//! rely.

use cairnfs_base::types::Suggestion;
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::operations::status::cluster::ClusterStatus;
use cairnfs_volume::protocol::operations::status::report::VolumeState;
use cairnfs_volume::protocol::operations::status::safety::{Condition, ConditionKind, Safety};

use super::summary::Verdict;

/// Makes the state at least `degraded` if the volume is in a cluster whose etcd is open, and the
/// owner has not declared the network trusted.
pub fn add_open_cluster(volume: &Volume, verdict: &mut Verdict, safety: &mut Safety) {
    let Some(reason) = volume.registry.peers().and_then(|peers| peers.open_reason()) else {
        return;
    };

    let problem = format!("The cluster's {}.", ClusterStatus::open_etcd_problem(&reason));
    if verdict.state == VolumeState::Ok {
        verdict.state = VolumeState::Degraded;
        verdict.summary.clone_from(&problem);
    } else {
        verdict.summary = format!("{} {problem}", verdict.summary);
    }

    let remedy = format!(
        "Secure etcd with {} or, if you trust everyone who reaches it, run {} on each node.",
        Suggestion::cairn("cluster certs HOST..."),
        Suggestion::cairn("config set access.trust_network=true").on(&volume.dir)
    );
    verdict.awaits_disk = false;
    verdict.next_step = Some(match verdict.next_step.take() {
        Some(step) => format!("{step} {remedy}"),
        None => remedy,
    });
    safety.conditions.push(Condition { kind: ConditionKind::OpenCluster, detail: problem });
}
