//! `cairn cluster`: shows the nodes of a cluster, hands over its leadership and removes nodes.
//!
//! A cluster is a set of mounts of one volume that elect a single writer through etcd. Each
//! election starts a new epoch. The subcommands are requests to the local node, except for `certs`,
//! which has a module of its own.

use cairnfs_base::types::error::{Error, ErrorCode, Result, usage};
use cairnfs_base::types::printable;
use cairnfs_volume::follow::cluster::RememberedCluster;
use cairnfs_volume::identity::Lock;
use cairnfs_volume::protocol::operations::status::cluster::{
    ClusterStatus, GetCluster, LeaveCluster, Left, NodeState, PromoteNode,
};
use cairnfs_volume::protocol::operations::status::report::VolumeState;
use cairnfs_volume::protocol::operations::status::safety::lag_text;
use clap::Subcommand;

use crate::cli::args::target::MountOrVolume;
use crate::cli::client::Target;
use crate::cli::output::{Output, or_dash};
use crate::cli::table::Table;
use crate::daemon::cluster::url::ClusterUrl;

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterVerb {
    /// Write each machine's certificates, etcd settings and mount command.
    ///
    /// Only the holders of these files can then reach etcd, and with it the cluster. Run it again
    /// with a new host to add a machine, or with --renew before the certificates expire.
    Certs(super::certs::Certs),
    /// Show the role, health, lag and epoch of each node.
    #[command(after_help = "\
            Examples:\n  \
            cairn cluster status /srv/data\n  \
            cairn cluster status /srv/data --check     (for monitoring)")]
    Status {
        #[command(flatten)]
        target: MountOrVolume,
        /// Exit with 4 unless there is a leader, every node is ok, and every master and worker can lead.
        #[arg(long)]
        check: bool,
    },
    /// Make a node the leader, without losing a write.
    ///
    /// The current leader stops accepting writes and uploads all of its changes first. Its files that
    /// are open for writing fail with EROFS from then on, unless the mount has writes=forward.
    #[command(after_help = "\
            Examples:\n  \
            cairn cluster promote /srv/data\n  \
            cairn cluster promote /srv/data --node b")]
    Promote {
        #[command(flatten)]
        target: MountOrVolume,
        /// The node to promote [default: this one].
        #[arg(long, value_name = "NAME")]
        node: Option<String>,
        /// Lead although a backend, or most of the voting stores, are unreachable. Writes that only
        /// they have become a conflict when they return.
        #[arg(long)]
        force: bool,
    },
    /// Remove a node from the cluster.
    ///
    /// A leader hands over to another node first. The node's mount stays, as a read-only follower of
    /// the backends other than the nodes' stores. A node that is down is only removed from the list.
    /// Its --store is removed from the volume. An unmounted volume only forgets its cluster, so that
    /// it no longer rejoins.
    #[command(after_help = "\
            Examples:\n  \
            cairn cluster leave /srv/data\n  \
            cairn cluster leave /srv/data --node old-server")]
    Leave {
        #[command(flatten)]
        target: MountOrVolume,
        /// The node to remove [default: this one].
        #[arg(long, value_name = "NAME")]
        node: Option<String>,
    },
}

fn select_volume(target: MountOrVolume) -> Result<Target> {
    Target::of_volume_or_path(target.mountpoint, target.volume)
}

pub(crate) fn cluster(verb: ClusterVerb, output: &Output) -> Result<()> {
    match verb {
        ClusterVerb::Certs(request) => super::certs::certs(&request, output),
        ClusterVerb::Status { target, check } => {
            let status = print_status(&select_volume(target)?, output)?;
            match first_problem(&status) {
                Some(problem) if check => Err(Error::new(ErrorCode::Degraded, problem)),
                _ => Ok(()),
            }
        }
        ClusterVerb::Promote { target, node, force } => {
            output.report(&select_volume(target)?.call(&PromoteNode { node, force }, output)?)
        }
        ClusterVerb::Leave { target, node } => leave(&select_volume(target)?, node, output),
    }
}

/// Prints the status of the cluster and returns it. Fails if the volume is not in one.
fn print_status(target: &Target, output: &Output) -> Result<ClusterStatus> {
    let Some(status) = target.call(&GetCluster {}, output)? else {
        return Err(usage(
            "the volume is not mounted in a cluster; `cairn status` shows a follower's lag",
        ));
    };
    output.lines(&status, &describe(&status));
    Ok(status)
}

/// Removes `node` from the cluster, or this node if none is named.
fn leave(target: &Target, node: Option<String>, output: &Output) -> Result<()> {
    if node.is_none()
        && !Lock::is_held(target.volume())
        && let Some(cluster) = RememberedCluster::load(target.volume())?
    {
        return forget(target, &cluster, output);
    }

    output.report(&target.call(&LeaveCluster { node }, output)?)
}

/// Makes an unmounted volume forget its cluster, which may be gone.
fn forget(target: &Target, cluster: &RememberedCluster, output: &Output) -> Result<()> {
    let url: ClusterUrl = cluster.url.parse().map_err(usage)?;
    let node = url.node_name()?;
    RememberedCluster::forget(target.volume())?;

    let text = format!(
        "The volume no longer rejoins cluster \"{}\". If that still runs, remove this node on one \
         of the others: cairn cluster leave --node {node}",
        url.name
    );
    output.sentence(&Left { node, is_mounted: false, had_store: false }, &text);
    Ok(())
}

/// Returns the most fundamental reason for `--check` to fail, if there is any.
fn first_problem(status: &ClusterStatus) -> Option<String> {
    if let Some(error) = &status.etcd_error {
        return Some(error.clone());
    }
    if status.leader.is_none() {
        return Some("the cluster has no leader".to_owned());
    }

    if let Some(node) = status.nodes.iter().find(|node| node.health != Some(VolumeState::Ok)) {
        let state = node.health.map_or(node.state.as_str(), VolumeState::as_str);
        return Some(format!("node \"{}\" is {state}", printable(&node.id)));
    }
    for store in &status.stores {
        if let Some(remark) = store.remark() {
            return Some(printable(&format!("store {remark}")));
        }
    }

    status.nodes.iter().find_map(|node| {
        let obstacle = node.obstacle.as_ref()?;
        Some(printable(&format!("node \"{}\" cannot lead: {obstacle}", node.id)))
    })
}

/// Returns the text of `cairn cluster status`: a summary, the table of nodes, and any problems.
fn describe(status: &ClusterStatus) -> Vec<String> {
    let name = printable(&status.name);
    let mut lines = vec![match &status.leader {
        Some(leader) => {
            format!(
                "Cluster \"{name}\" is led by \"{}\", in epoch {}.",
                printable(leader),
                status.epoch
            )
        }
        None => format!("Cluster \"{name}\" has no leader, so no node can write."),
    }];

    if let Some(error) = &status.etcd_error {
        lines.push(format!("This node holds no lease: {error}."));
    }
    lines.extend(status.stores_sentence().map(|text| printable(&text)));
    lines.extend(status.failover_sentence().map(|text| printable(&text)));

    lines.push(String::new());
    lines.extend(node_table(status).lines());

    let mut problems = Vec::new();
    for node in &status.nodes {
        for remark in node.remarks() {
            problems.push(printable(&format!("{}: {remark}", node.id)));
        }
    }
    for warning in &status.warnings {
        problems.push(format!("warning: {}", printable(warning)));
    }

    if !problems.is_empty() {
        lines.push(String::new());
        lines.extend(problems);
    }
    lines
}

fn node_table(status: &ClusterStatus) -> Table {
    let mut table =
        Table::new(&["NODE", "ROLE", "STATE", "HEALTH", "LAG", "EPOCH", "ADDRESS", "CAN LEAD"])
            .right_align(&[4, 5]);
    for node in &status.nodes {
        let suffix = if node.id == status.node { " (this)" } else { "" };
        let lag_ms = if node.state == NodeState::Leader { None } else { node.lag_ms };
        table.row(vec![
            format!("{}{suffix}", printable(&node.id)),
            node.role.as_str().to_owned(),
            node.state.as_str().to_owned(),
            or_dash(node.health.map(VolumeState::as_str)),
            or_dash(lag_ms.map(lag_text)),
            or_dash(node.epoch),
            or_dash(node.address.as_ref()),
            node.can_lead_text().to_owned(),
        ]);
    }

    table
}
