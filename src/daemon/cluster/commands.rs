//! `cairn cluster status`, `promote` and `leave`.
//!
//! Any node can run these commands. It reads the cluster's state from etcd, and sends requests to
//! the nodes that are concerned.
//!
//! A *successor* is a node that could take over from the leader.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_base::types::error::{Result, busy, not_found, usage};
use cairnfs_base::types::printable;
use cairnfs_volume::protocol::operations::status::cluster::{
    ClusterNode, ClusterRole, ClusterStatus, ClusterStore, LeaveCluster, Left, NodeState,
    PromoteNode, Promoted,
};
use futures_util::future::join_all;

use super::directory::{Successor, View};
use super::node::Node;
use super::peer::client::Peer;
use super::peer::messages::{PeerRequest, Reply};
use super::stores;

/// Timeout for asking a node for its entry in the status.
const STATE_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for asking a node whether it could lead. It checks its backends before it responds.
pub(super) const CANDIDATE_TIMEOUT: Duration = Duration::from_secs(15);
/// Covers a handover, and the wait for the successor.
const LEAVE_TIMEOUT: Duration = Duration::from_mins(3);
/// The time that a successor may take to be elected. Its takeover of the backends may take longer,
/// since that fails by itself if a backend stops responding.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The node that a command is for.
struct TargetNode {
    id: String,
    /// A current view that lists the node.
    view: Arc<View>,
}

impl Node {
    /// Asks the node `id` for its entry in the status. If it is not running or does not respond,
    /// the entry reports it as down or unreachable.
    async fn describe(&self, id: &str, role: ClusterRole) -> ClusterNode {
        let Some(peer) = self.peer(id) else {
            return ClusterNode::silent(id, role, NodeState::Down, None);
        };
        let node = peer.call(&PeerRequest::State, STATE_TIMEOUT).await.unwrap_or_else(|failure| {
            ClusterNode::silent(id, role, NodeState::Unreachable, Some(failure.to_string()))
        });
        ClusterNode { address: Some(peer.member.address.to_string()), ..node }
    }

    /// Returns the state of the cluster and of each of its nodes.
    pub(crate) fn status(&self) -> ClusterStatus {
        let view = self.view();
        let mut roles = view.nodes.clone();
        roles.insert(self.id.clone(), self.options.role);

        let mut nodes =
            self.bridge.block_on(join_all(roles.iter().map(|(id, role)| self.describe(id, *role))));
        let has_lease = self.valid_lease().is_some();
        // A node that reports itself as the leader of an older epoch has been replaced. For an
        // unreachable node, the view decides, but only while this node is in contact with etcd.
        let is_leader = |node: &&ClusterNode| match node.state {
            NodeState::Leader => node.epoch >= Some(view.epoch),
            NodeState::Unreachable => has_lease && view.is_led_by(&node.id),
            _ => false,
        };

        let leader = nodes.iter().find(is_leader).map(|node| node.id.clone());
        let stores = self.take_stores(&mut nodes);

        ClusterStatus {
            stores,
            warnings: self.warnings(),
            name: self.options.url.name.clone(),
            node: self.id.clone(),
            leader,
            epoch: view.epoch,
            etcd_error: if has_lease { None } else { self.lease_error.lock().clone() },
            nodes,
        }
    }

    /// Removes the list of stores from the report of each node, and returns the one to show: the
    /// leader's, or else this node's own.
    fn take_stores(&self, nodes: &mut [ClusterNode]) -> Vec<ClusterStore> {
        let mut stores = Vec::new();
        for node in nodes {
            let reported = std::mem::take(&mut node.stores);
            if node.state == NodeState::Leader || (node.id == self.id && stores.is_empty()) {
                stores = reported;
            }
        }
        stores
    }

    /// Like [`Node::status`], but the possible successors first check their backends. An idle node
    /// would otherwise notice an outage only at its next probe.
    pub(crate) fn checked_status(&self) -> ClusterStatus {
        let mut status = self.status();
        let check = async |node: &mut ClusterNode| {
            let request = PeerRequest::CheckCandidate { force: false };
            if node.state == NodeState::Follower
                && node.can_lead
                && let Some(peer) = self.peer(&node.id)
                && let Ok(Reply::Error(error)) = peer.request(&request, Some(STATE_TIMEOUT)).await
            {
                node.can_lead = false;
                node.obstacle = Some(error.one_line());
            }
        };
        self.bridge.block_on(join_all(status.nodes.iter_mut().map(check)));
        status
    }

    /// If this node leads, records whether no other node could replace it.
    pub(super) fn check_successors(&self) {
        let view = self.view();
        let is_other_electable =
            |(id, role): (&String, &ClusterRole)| *id != self.id && *role != ClusterRole::Leecher;
        let lacks_successor = self.leading_epoch().is_some()
            && view.nodes.iter().any(is_other_electable)
            && self.status().successors().is_empty();
        let problem = "No other node could take over from the leader";
        *self.successor_problem.lock() = lacks_successor.then(|| problem.to_owned());
    }

    /// Looks up the node that a command names, which is this one by default.
    fn resolve(&self, node: Option<String>) -> Result<TargetNode> {
        let view = self.bridge.block_on(self.refresh())?;
        let id = node.unwrap_or(self.id.clone());
        if view.nodes.contains_key(&id) {
            return Ok(TargetNode { id, view });
        }

        let names: Vec<&str> = view.nodes.keys().map(String::as_str).collect();
        Err(not_found(format!(
            "the cluster has no node `{}`; its nodes: {}",
            printable(&id),
            names.join(", ")
        )))
    }

    /// Makes the requested node the leader, and waits until it accepts writes.
    pub(crate) fn promote(&self, request: PromoteNode) -> Result<Promoted> {
        let TargetNode { id, view } = self.resolve(request.node)?;
        let down = || busy(format!("node \"{id}\" is down; mount it first"));
        let peer = self.peer(&id).ok_or_else(down)?;
        if peer.member.role == ClusterRole::Leecher {
            return Err(usage(format!(
                "node \"{id}\" is a leecher and cannot lead; mount it with --role worker"
            )));
        }

        if !view.is_led_by(&id) {
            let check = PeerRequest::CheckCandidate { force: request.force };
            let checked = self.bridge.block_on(peer.call::<()>(&check, CANDIDATE_TIMEOUT));
            checked.map_err(|error| error.after(&format!("node \"{id}\" cannot lead")))?;
            let successor = Successor { node: id, force: request.force };
            // Without a leader, the next election is reserved directly in etcd. That fails if a
            // leader has been elected meanwhile, which must then hand over.
            let is_reserved = view.leader.is_none()
                && self.bridge.block_on(self.directory.vacate(&view, Some(&successor)))?;
            if !is_reserved {
                self.send_to_leader(&PeerRequest::HandOver(successor))?;
            }
        }

        self.await_leader(&peer)
    }

    /// Waits until `peer` accepts writes.
    pub(super) fn await_leader(&self, peer: &Peer) -> Result<Promoted> {
        let start = Instant::now();
        loop {
            let node = self.bridge.block_on(self.describe(&peer.id, peer.member.role));
            if node.state == NodeState::Leader
                && let Some(epoch) = node.epoch
            {
                return Ok(Promoted { leader: node.id, epoch });
            }

            let is_taking_over = self.valid_lease().is_some()
                && self.view().is_led_by(&peer.id)
                && node.state != NodeState::Unreachable;
            if start.elapsed() >= PROMOTION_TIMEOUT && !is_taking_over {
                let cause = node.problem.map(|text| format!(": {text}")).unwrap_or_default();
                let problem = format!("node \"{}\" has not become the leader{cause}", peer.id);
                return Err(busy(problem).with_hint("see `cairn cluster status`"));
            }
            self.pause(POLL_INTERVAL)?;
        }
    }

    /// Removes a node, and its store if it has one, from the cluster.
    pub(crate) fn remove(&self, request: LeaveCluster) -> Result<Left> {
        let TargetNode { id, .. } = self.resolve(request.node)?;
        let had_store = stores::remove(self, &id)?;
        let peer = self.peer(&id);
        if let Some(peer) = &peer {
            self.bridge.block_on(peer.call::<()>(&PeerRequest::Leave, LEAVE_TIMEOUT))?;
        }

        if !self.bridge.block_on(self.directory.forget(&id))? {
            return Err(busy(format!("node \"{id}\" has joined again")));
        }
        self.bridge.block_on(self.refresh())?;
        Ok(Left { node: id, is_mounted: peer.is_some(), had_store })
    }
}
