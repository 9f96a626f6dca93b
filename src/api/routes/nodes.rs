//! Routes for the backends that are Cairn storage nodes, and for the nodes of a cluster.
//!
//! A *storage node* is a `cairn serve` process that holds copies, like any other backend. A node of
//! a *cluster* is a machine that mounts the volume, and one of them is elected to write to it.
//! `/api/nodes` lists both in the shape of a backend.

use axum::extract::State;
use axum::response::Response;
use axum::{Extension, Json};
use cairnfs_base::types::error::Result;
use cairnfs_replication::BackendState;
use cairnfs_volume::protocol::operations::backend::membership::TestBackend;
use cairnfs_volume::protocol::operations::status::cluster::{
    ClusterNode, ClusterStatus, GetCluster, LeaveCluster, Left, NodeState, PromoteNode, Promoted,
};
use cairnfs_volume::protocol::operations::status::report::{ListBackends, VolumeState};
use cairnfs_volume::protocol::operations::status::volume::Location;
use cairnfs_volume::protocol::request::encode;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use utoipa::ToSchema;

use super::backends;
use super::types::ProviderState;
use crate::api::auth::{Caller, Role};
use crate::api::change::ChangeRequest;
use crate::api::error::Problem;
use crate::api::extract::PathParam;
use crate::api::jobs::Job;
use crate::api::provider::Provider;

/// Backend kind of a Cairn storage node.
const STORAGE_NODE_KIND: &str = "cairn";

/// The result of testing a Cairn storage node.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct CheckedNode {
    /// Backend ID of the node.
    pub id: String,
    /// URL of the node.
    pub url: String,
    /// Whether a test block was written, read back and deleted successfully.
    pub answers: bool,
    /// Duration of each step, or the error message.
    pub result: Value,
}

async fn storage_nodes(provider: &Provider) -> Result<Vec<Location>, Problem> {
    let mut locations = provider.call(ListBackends {}).await?;
    locations.retain(|backend| backend.kind == STORAGE_NODE_KIND);
    Ok(locations)
}

/// A storage node, or a node of the cluster. The latter has the `kind` `cluster` and its `role`, and
/// holds no copies.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct ListedNode {
    #[serde(flatten)]
    #[schema(value_type = Location)]
    backend: Value,
    /// What a node of the cluster is doing.
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster_state: Option<NodeState>,
    /// The state that `cairn status` reports on a node of the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    health: Option<VolumeState>,
    /// A node of the cluster shows every write that was acknowledged this many milliseconds ago.
    #[serde(skip_serializing_if = "Option::is_none")]
    lag_ms: Option<u64>,
    /// Epoch of the last leader that a node of the cluster knows.
    #[serde(skip_serializing_if = "Option::is_none")]
    epoch: Option<u64>,
}

/// Describes a storage node as its backend, without the details that are unset and without its
/// privacy.
fn listed_storage_node(location: &Location) -> Result<ListedNode> {
    let mut backend = encode(location)?;
    if let Value::Object(fields) = &mut backend {
        fields.retain(|name, value| match name.as_str() {
            "stop_bytes" | "tier" | "read_mib_ms" | "send_mib_ms" => !value.is_null(),
            "encryption" | "public" => false,
            _ => true,
        });
    }
    Ok(ListedNode { backend, cluster_state: None, health: None, lag_ms: None, epoch: None })
}

/// Describes a node of the cluster as a backend without copies. It is up if its health is known.
fn listed_cluster_node(node: ClusterNode) -> ListedNode {
    let ClusterNode { id, role, state, address, health, epoch, lag_ms, problem, .. } = node;
    let backend = json!({
        "id": id,
        "kind": "cluster",
        "role": role,
        "url": address.map(|address| format!("https://{address}")).unwrap_or_default(),
        "state": if health.is_some() { BackendState::Up } else { BackendState::Down },
        "copies": 0,
        "used_bytes": 0,
        "capacity_bytes": null,
        "alarm_bytes": null,
        "domain": null,
        "draining": false,
        "read_only": false,
        "paused": false,
        "stopped": false,
        "copies_count": false,
        "last_error": problem.unwrap_or_default(),
    });
    ListedNode { backend, cluster_state: Some(state), health, lag_ms, epoch }
}

/// List the Cairn storage nodes (`cairn serve`) that are backends of this volume, and the nodes of
/// its cluster.
#[utoipa::path(get, path = "/api/nodes", tag = "nodes", responses((status = 200, body = Vec<ListedNode>)))]
pub(super) async fn list(State(provider): ProviderState) -> Result<Json<Vec<ListedNode>>, Problem> {
    let locations = storage_nodes(&provider).await?;
    let mut nodes = locations.iter().map(listed_storage_node).collect::<Result<Vec<_>>>()?;
    if let Some(cluster) = provider.call(GetCluster {}).await? {
        nodes.extend(cluster.nodes.into_iter().map(listed_cluster_node));
    }
    Ok(Json(nodes))
}

/// Show the cluster's leader, epoch and nodes. Null if the volume is not mounted in a cluster.
#[utoipa::path(get, path = "/api/cluster", tag = "nodes", responses((status = 200, body = Option<ClusterStatus>)))]
pub(super) async fn cluster(
    State(provider): ProviderState,
) -> Result<Json<Option<ClusterStatus>>, Problem> {
    provider.call(GetCluster {}).await.map(Json)
}

/// Make a node the cluster's leader, after the current one has uploaded all changes (admin).
#[utoipa::path(post, path = "/api/cluster/nodes/{id}/promote", tag = "nodes", params(("id" = String, Path, description = "Node name")), responses((status = 200, body = Promoted), (status = 202, body = Job)))]
pub(super) async fn promote(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(id): PathParam,
) -> Result<Response, Problem> {
    let request = PromoteNode { node: Some(id), force: false };
    change.submit(&provider, request).await
}

/// Remove a node from the cluster. A leader hands over first (admin).
#[utoipa::path(delete, path = "/api/cluster/nodes/{id}", tag = "nodes", params(("id" = String, Path, description = "Node name")), responses((status = 200, body = Left), (status = 202, body = Job)))]
pub(super) async fn leave(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(id): PathParam,
) -> Result<Response, Problem> {
    change.submit(&provider, LeaveCluster { node: Some(id) }).await
}

/// Tests one storage node. A failure is part of the result, so that it does not hide the others.
async fn check_node(provider: &Provider, node: Location) -> CheckedNode {
    let Location { id, url, .. } = node;
    let request = TestBackend { url: url.clone(), make: false };
    let response = provider.call(request).await;
    match response.and_then(|report| Ok(encode(&report)?)) {
        Ok(report) => CheckedNode { id, url, answers: true, result: report },
        Err(problem) => CheckedNode { id, url, answers: false, result: problem.detail.into() },
    }
}

/// Test every node by writing, reading and deleting a block (operator).
#[utoipa::path(get, path = "/api/nodes/check", tag = "nodes", responses((status = 200, body = Vec<CheckedNode>)))]
pub(super) async fn check(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
) -> Result<Json<Vec<CheckedNode>>, Problem> {
    caller.need(Role::Operator)?;
    let nodes = storage_nodes(&provider).await?;
    let checks = nodes.into_iter().map(|node| check_node(&provider, node));
    Ok(Json(join_all(checks).await))
}

/// Return a node to service: probe it now, clear its failures and verify its copies (operator).
#[utoipa::path(post, path = "/api/nodes/{id}/recover", tag = "nodes", params(("id" = String, Path, description = "Node ID")), responses((status = 200, body = Value), (status = 202, body = Job)))]
pub(super) async fn recover(
    state: ProviderState,
    change: ChangeRequest,
    id: PathParam,
) -> Result<Response, Problem> {
    backends::recover(state, change, id).await
}
