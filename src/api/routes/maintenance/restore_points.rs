//! Routes that list, compare and restore the earlier states of files.
//!
//! An earlier state comes from a snapshot or from a restore point.

use axum::Json;
use axum::extract::State;
use axum::response::Response;
use cairnfs_archive::backup::keys::Credentials;
use cairnfs_volume::protocol::operations::restore_points::{
    CompareTrees, Differences, ListVersions, RestorePath, RestoredPath, Versions,
};
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};

use crate::api::change::ChangeRequest;
use crate::api::error::Problem;
use crate::api::extract::{JsonBody, QueryParams, VolumePath};
use crate::api::jobs::Job;
use crate::api::routes::types::{JsonResult, ProviderState};

/// Number of paths that a comparison lists unless the request has a `limit`.
const DEFAULT_DIFF_LIMIT: u32 = 1000;

/// List the versions of a path in the restore points and snapshots, oldest first.
#[utoipa::path(get, path = "/api/versions", tag = "snapshots", params(("path" = Option<String>, Query, description = "Path from the volume root; need not exist any more (default: the root)")), responses((status = 200, body = Versions)))]
pub(crate) async fn versions(
    State(provider): ProviderState,
    VolumePath(path): VolumePath,
) -> JsonResult<Versions> {
    provider
        .call(ListVersions { path: path.unwrap_or_default(), ..ListVersions::default() })
        .await
        .map(Json)
}

/// The two states to compare.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct DiffParams {
    /// A time, or the name of a restore point or snapshot.
    from: String,
    /// The same for the later side (default: now).
    to: Option<String>,
    /// Maximum number of paths to list: up to 200,000 (default: 1,000).
    limit: Option<u32>,
}

/// List the paths that differ between two moments.
#[utoipa::path(get, path = "/api/diff", tag = "snapshots", params(DiffParams, ("path" = Option<String>, Query, description = "Compare only this path (default: the root)")), responses((status = 200, body = Differences)))]
pub(crate) async fn diff(
    State(provider): ProviderState,
    VolumePath(path): VolumePath,
    QueryParams(DiffParams { from, to, limit }): QueryParams<DiffParams>,
) -> JsonResult<Differences> {
    let to = to.unwrap_or_else(|| "now".into());
    let path = path.unwrap_or_default();
    let limit = limit.unwrap_or(DEFAULT_DIFF_LIMIT);
    provider
        .call(CompareTrees { from, to, path, limit, keys: Credentials::default() })
        .await
        .map(Json)
}

/// The path to restore.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RestorePathRequest {
    /// Path from the volume root.
    path: String,
    /// A time, or the name of a state from the versions (default: the last that has a deleted path).
    at: Option<String>,
    /// A new path to restore to. Without it, files that differ are replaced.
    to: Option<String>,
    /// Without `to`, also delete the files that did not exist then.
    #[serde(default)]
    delete: bool,
    /// Without `to`, keep those files. A restore that replaces others needs this or `delete`.
    #[serde(default)]
    keep_newer: bool,
    /// Without `to`, bring back only what no longer exists.
    #[serde(default)]
    only_deleted: bool,
}

/// Restore a path as it was at an earlier time (admin).
#[utoipa::path(post, path = "/api/restore", tag = "snapshots", request_body = RestorePathRequest, responses((status = 200, body = RestoredPath), (status = 202, body = Job)))]
pub(crate) async fn restore(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(body): JsonBody<RestorePathRequest>,
) -> Result<Response, Problem> {
    let RestorePathRequest { path, at, to, delete, keep_newer, only_deleted } = body;
    let path = path.into_bytes();
    let to = to.map(String::into_bytes);
    let request =
        RestorePath { path, at, to, delete, keep_newer, only_deleted, ..RestorePath::default() };
    change.submit(&provider, request).await
}
