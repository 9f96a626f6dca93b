//! Routes for the backends that are Cairn storage nodes.

use axum::extract::State;
use axum::response::Response;
use axum::{Extension, Json};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use super::backends;
use super::types::ProviderState;
use crate::api::auth::{Caller, Role};
use crate::api::change::ChangeRequest;
use crate::api::error::Problem;
use crate::api::extract::PathParam;
use crate::api::jobs::Job;
use crate::api::provider::Provider;
use crate::protocol::operations::backend::membership::TestBackend;
use crate::protocol::operations::status::report::{Backend, ListBackends};
use crate::protocol::request::encode;

/// Backend kind of a Cairn storage node.
const KIND: &str = "cairn";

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

async fn nodes(provider: &Provider) -> Result<Vec<Backend>, Problem> {
    let all = provider.call(ListBackends {}).await?;
    Ok(all.into_iter().filter(|backend| backend.kind == KIND).map(Backend::from).collect())
}

/// List the Cairn storage nodes (`cairn serve`) that are backends of this volume.
#[utoipa::path(get, path = "/api/nodes", tag = "nodes", responses((status = 200, body = Vec<Backend>)))]
pub(super) async fn list(State(provider): ProviderState) -> Result<Json<Vec<Backend>>, Problem> {
    nodes(&provider).await.map(Json)
}

/// Test every node by writing, reading and deleting a block (operator).
#[utoipa::path(get, path = "/api/nodes/check", tag = "nodes", responses((status = 200, body = Vec<CheckedNode>)))]
pub(super) async fn check(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
) -> Result<Json<Vec<CheckedNode>>, Problem> {
    caller.need(Role::Operator)?;
    let checks = nodes(&provider).await?.into_iter().map(|node| async {
        let Backend { id, url, .. } = node;
        let request = TestBackend { url: url.clone(), make: false };
        let response = provider.call(request).await;
        let (answers, result) = match response.and_then(|times| Ok(encode(&times)?)) {
            Ok(times) => (true, times),
            Err(problem) => (false, problem.detail.into()),
        };
        CheckedNode { id, url, answers, result }
    });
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
