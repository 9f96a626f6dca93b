//! Routes that list, create, restore and delete snapshots.

use axum::Json;
use axum::extract::State;
use axum::response::Response;
use cairnfs_volume::protocol::operations::snapshot::{
    CreateSnapshot, ListSnapshots, RemoveSnapshot, RemovedSnapshot, RestoreSnapshot, RestoredTree,
    ShowSnapshot, Snapshot, SnapshotDetails, Snapshots,
};
use serde::Deserialize;
use utoipa::ToSchema;

use crate::api::change::ChangeRequest;
use crate::api::error::Problem;
use crate::api::extract::{JsonBody, PathParam};
use crate::api::jobs::Job;
use crate::api::routes::types::{JsonResult, ProviderState};

/// List the snapshots, oldest first.
#[utoipa::path(get, path = "/api/snapshots", tag = "snapshots", responses((status = 200, body = Snapshots)))]
pub(crate) async fn list(State(provider): ProviderState) -> JsonResult<Snapshots> {
    provider.call(ListSnapshots {}).await.map(Json)
}

/// Create a read-only snapshot of a directory (admin).
#[utoipa::path(post, path = "/api/snapshots", tag = "snapshots", request_body = CreateSnapshot, responses((status = 200, body = Snapshot), (status = 202, body = Job)))]
pub(crate) async fn create(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(request): JsonBody<CreateSnapshot>,
) -> Result<Response, Problem> {
    change.submit(&provider, request).await
}

/// Get a snapshot, with the size of the data that only it retains.
#[utoipa::path(get, path = "/api/snapshots/{name}", tag = "snapshots", params(("name" = String, Path, description = "Snapshot name")), responses((status = 200, body = SnapshotDetails)))]
pub(crate) async fn show(
    State(provider): ProviderState,
    PathParam(name): PathParam,
) -> JsonResult<SnapshotDetails> {
    provider.call(ShowSnapshot { name }).await.map(Json)
}

/// Delete a snapshot (admin).
#[utoipa::path(delete, path = "/api/snapshots/{name}", tag = "snapshots", params(("name" = String, Path, description = "Snapshot name")), responses((status = 200, body = RemovedSnapshot), (status = 202, body = Job)))]
pub(crate) async fn remove(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(name): PathParam,
) -> Result<Response, Problem> {
    change.submit(&provider, RemoveSnapshot { name }).await
}

/// The part of a snapshot to restore, and its destination.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RestoreSnapshotRequest {
    /// File or directory relative to the snapshot's root (default: everything).
    #[serde(default)]
    path: String,
    /// Destination relative to the volume root; must not exist.
    to: String,
}

/// Copy a file or directory from a snapshot to a new path (admin).
#[utoipa::path(post, path = "/api/snapshots/{name}/restore", tag = "snapshots", params(("name" = String, Path, description = "Snapshot name")), request_body = RestoreSnapshotRequest, responses((status = 200, body = RestoredTree), (status = 202, body = Job)))]
pub(crate) async fn restore(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(name): PathParam,
    JsonBody(RestoreSnapshotRequest { path, to }): JsonBody<RestoreSnapshotRequest>,
) -> Result<Response, Problem> {
    let request = RestoreSnapshot { name, path: path.into_bytes(), to: to.into_bytes() };
    change.submit(&provider, request).await
}
