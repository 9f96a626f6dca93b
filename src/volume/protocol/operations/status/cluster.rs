//! `cairn cluster`: the nodes of a cluster, and changes of its leader and members.
//!
//! A [`ClusterStatus`] is the view of the one node that was asked. That node queries the others, so
//! the report can lack the details of a node that did not respond.

use cairnfs_base::types::macros::named_enum;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::report::VolumeState;
use crate::protocol::request::request;

named_enum! {
    /// A node's role in its cluster.
    #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
    #[serde(rename_all = "snake_case")]
    pub enum ClusterRole {
        /// A worker that is preferred in elections.
        Master = "master",
        /// Stores journal records, serves blocks to its peers and can be elected.
        #[default]
        Worker = "worker",
        /// Only reads.
        Leecher = "leecher",
    }
}

impl std::str::FromStr for ClusterRole {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        [Self::Master, Self::Worker, Self::Leecher]
            .into_iter()
            .find(|role| role.as_str().eq_ignore_ascii_case(text.trim()))
            .ok_or_else(|| "the role must be master, worker or leecher".to_owned())
    }
}

named_enum! {
    /// A node's current state.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
    #[serde(rename_all = "snake_case")]
    pub enum NodeState {
        /// It accepts writes.
        Leader = "leader",
        /// It applies the leader's changes.
        Follower = "follower",
        /// It was the leader, and waits to be elected again or for another leader's first
        /// checkpoint.
        Standby = "standby",
        /// It holds a lease, but did not respond to the node that was asked.
        Unreachable = "unreachable",
        /// It holds no lease.
        Down = "down",
    }
}

/// The state of a store that votes in elections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum StoreState {
    /// It has every acknowledged write.
    InSync,
    /// It votes, and the leader is copying the writes that it has missed.
    Behind,
    /// It is new or was wiped, and votes once the leader has filled it.
    Joining,
    /// It does not respond.
    Unreachable,
}

/// A store that votes in elections, or is about to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterStore {
    /// Its backend id.
    pub backend: String,
    pub state: StoreState,
    /// The reason why it is not in sync.
    pub problem: Option<String>,
}

impl ClusterStore {
    /// Describes the state of the store and its cause, or returns `None` if it is in sync.
    pub fn remark(&self) -> Option<String> {
        let state = match self.state {
            StoreState::InSync => return None,
            StoreState::Behind if self.problem.is_some() => "is behind",
            StoreState::Behind => "is catching up",
            StoreState::Joining => "votes once it is filled",
            StoreState::Unreachable => "is unreachable",
        };
        let cause = self.problem.as_ref().map(|problem| format!(" ({problem})"));
        Some(format!("\"{}\" {state}{}", self.backend, cause.unwrap_or_default()))
    }
}

/// One node of a cluster. The optional fields are null for a node that did not respond.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterNode {
    /// The node's name.
    pub id: String,
    pub role: ClusterRole,
    pub state: NodeState,
    /// Where the other nodes reach it.
    pub address: Option<String>,
    /// The state that `cairn status` reports on the node.
    pub health: Option<VolumeState>,
    /// Epoch of the last leader that the node knows.
    pub epoch: Option<u64>,
    /// The node shows every write that was acknowledged this many milliseconds ago.
    pub lag_ms: Option<u64>,
    /// Why the node is not healthy, cannot be elected or did not respond.
    pub problem: Option<String>,
    /// Whether it could accept writes as the leader.
    pub can_lead: bool,
    /// Why a master or worker that has responded could not.
    pub obstacle: Option<String>,
    /// Its view of the stores, which only the nodes exchange.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(ignore)]
    pub stores: Vec<ClusterStore>,
}

impl ClusterNode {
    /// Returns `can_lead` as "yes" or "no".
    pub fn can_lead_text(&self) -> &'static str {
        if self.can_lead { "yes" } else { "no" }
    }

    /// Returns the node's problem, if any, followed by the reason why it cannot lead, if any.
    pub fn remarks(&self) -> impl Iterator<Item = String> {
        let verb = if self.state == NodeState::Leader { "write" } else { "take over" };
        let obstacle = self.obstacle.as_ref().map(|cause| format!("cannot {verb}: {cause}"));
        self.problem.clone().into_iter().chain(obstacle)
    }

    /// Describes a node that did not respond.
    pub fn silent(id: &str, role: ClusterRole, state: NodeState, problem: Option<String>) -> Self {
        Self {
            id: id.to_owned(),
            role,
            state,
            address: None,
            health: None,
            epoch: None,
            lag_ms: None,
            problem,
            can_lead: false,
            obstacle: None,
            stores: Vec::new(),
        }
    }
}

/// A cluster, as one of its nodes sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterStatus {
    /// The cluster's name.
    pub name: String,
    /// The node that was asked.
    pub node: String,
    /// The node that accepts writes, if any.
    pub leader: Option<String>,
    /// Epoch of the last election.
    pub epoch: u64,
    /// Why the node that was asked holds no lease. The list of nodes may then be out of date.
    pub etcd_error: Option<String>,
    /// All nodes that have joined and not left, by name.
    pub nodes: Vec<ClusterNode>,
    /// The voting stores, as the leader sees them or else the node that was asked.
    #[serde(default)]
    pub stores: Vec<ClusterStore>,
    /// Warnings about expiring certificates, on the node that was asked.
    #[serde(default)]
    pub warnings: Vec<String>,
}

impl ClusterStatus {
    const REMEDY_SEPARATOR: &str = "; ";

    /// Returns an entry of `warnings`. Each entry is a single string in the API, so the remedy is
    /// appended after a semicolon, and must not contain one itself.
    pub fn warning(problem: &str, remedy: &str) -> String {
        format!("{problem}{}{remedy}", Self::REMEDY_SEPARATOR)
    }

    /// Describes the danger of an etcd that anyone can use, for the given reason.
    pub fn open_etcd_problem(reason: &str) -> String {
        format!(
            "etcd is open ({reason}), so any machine or account that reaches it can read and \
             change every file"
        )
    }

    /// Returns the problem and the remedy of a [`Self::warning`].
    pub fn split_warning(warning: &str) -> Option<(&str, &str)> {
        warning.rsplit_once(Self::REMEDY_SEPARATOR)
    }

    /// Returns the names of the nodes that could replace the leader.
    pub fn successors(&self) -> Vec<&str> {
        let mut successors = Vec::new();
        for node in &self.nodes {
            let is_leader = Some(&node.id) == self.leader.as_ref();
            if !is_leader && node.can_lead {
                successors.push(node.id.as_str());
            }
        }
        successors
    }

    /// Returns a sentence about the voting stores, if there are any.
    pub fn stores_sentence(&self) -> Option<String> {
        let remarks: Vec<_> = self.stores.iter().filter_map(ClusterStore::remark).collect();
        let total = self.stores.len();
        if total == 0 {
            return None;
        }

        let in_sync = total - remarks.len();
        let mut parts = vec![format!("Voting stores in sync: {in_sync} of {total}")];
        parts.extend(remarks);
        Some(parts.join("; ") + ".")
    }

    /// Returns a sentence that says whether a failover would work, if there is a leader.
    pub fn failover_sentence(&self) -> Option<String> {
        self.leader.as_ref()?;

        let successors = self.successors();
        if successors.is_empty() {
            return Some("If the leader fails now, no node can take over.".to_owned());
        }
        let names = successors.join("\" or \"");
        Some(format!("If the leader fails now, \"{names}\" can take over."))
    }
}

/// Asks every node of the cluster for its state. The response is `None` outside a cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetCluster {}

request!(GetCluster, "cluster_status", Option<ClusterStatus>, read_only);

/// Makes a node the leader, after the current one has uploaded all of its changes.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PromoteNode {
    /// `None` for the node that is asked.
    pub node: Option<String>,
    /// Lead even if some backends are unreachable.
    pub force: bool,
}

request!(PromoteNode, "cluster_promote", Promoted, read_only);

/// The result of a promotion.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Promoted {
    /// The new leader.
    pub leader: String,
    /// Its epoch.
    pub epoch: u64,
}

/// Removes a node from the cluster. A leader hands over first.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LeaveCluster {
    /// `None` for the node that is asked.
    pub node: Option<String>,
}

request!(LeaveCluster, "cluster_leave", Left, read_only);

/// The result of removing a node.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Left {
    /// The node that has left.
    pub node: String,
    /// Whether it is still mounted, as a read-only follower.
    pub is_mounted: bool,
    /// Whether its store was removed from the volume. Its mount then gets no more changes.
    #[serde(default)]
    pub had_store: bool,
}

/// Waits until the mount shows every write that was acknowledged before the request.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AwaitLatest {}

request!(AwaitLatest, "await_latest", (), read_only);
