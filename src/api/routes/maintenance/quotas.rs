//! Routes that list, set and remove directory quotas.
//!
//! The `*Params` types only validate and document the query. The handlers take the path from
//! [`VolumePath`], because it need not be UTF-8.

use axum::Json;
use axum::extract::State;
use axum::response::Response;
use cairnfs_volume::protocol::operations::quota::{
    ListQuotas, Quota, Quotas, RemoveQuota, RemovedQuota, SetQuota,
};
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};

use crate::api::change::ChangeRequest;
use crate::api::error::Problem;
use crate::api::extract::{JsonBody, QueryParams, VolumePath};
use crate::api::jobs::Job;
use crate::api::quantity::{Quantity, within_int64};
use crate::api::routes::types::{JsonResult, ProviderState};

/// The subtree whose quotas are listed.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct ListQuotasParams {
    /// Directory relative to the volume root (default: the root).
    #[serde(rename = "path")]
    _path: Option<String>,
}

/// List the quotas at and below a directory, with their usage.
#[utoipa::path(get, path = "/api/quotas", tag = "quotas", params(ListQuotasParams), responses((status = 200, body = Quotas)))]
pub(crate) async fn list(
    State(provider): ProviderState,
    QueryParams(_): QueryParams<ListQuotasParams>,
    VolumePath(path): VolumePath,
) -> JsonResult<Quotas> {
    provider.call(ListQuotas { path: path.unwrap_or_default() }).await.map(Json)
}

/// A directory and its limits. An omitted limit stays unchanged, and 0 removes it.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct SetQuotaRequest {
    /// Directory relative to the volume root.
    path: String,
    /// Limit of the total file size, in bytes or with a unit.
    size: Option<Quantity>,
    /// Limit of the number of files and directories.
    inodes: Option<u64>,
}

/// Set the quota of a directory (admin).
#[utoipa::path(put, path = "/api/quotas", tag = "quotas", request_body = SetQuotaRequest, responses((status = 200, body = Quota), (status = 202, body = Job)))]
pub(crate) async fn set(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(SetQuotaRequest { path, size, inodes }): JsonBody<SetQuotaRequest>,
) -> Result<Response, Problem> {
    let bytes = size.map(|size| size.bytes("size")).transpose()?;
    let inodes = inodes.map(|count| within_int64("inodes", count)).transpose()?;
    let request = SetQuota { path: path.into_bytes(), bytes, inodes };
    change.submit(&provider, request).await
}

/// The directory whose quota is removed.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct RemoveQuotaParams {
    /// Directory relative to the volume root.
    #[serde(rename = "path")]
    _path: String,
}

/// Remove the quota of a directory (admin).
#[utoipa::path(delete, path = "/api/quotas", tag = "quotas", params(RemoveQuotaParams), responses((status = 200, body = RemovedQuota), (status = 202, body = Job)))]
pub(crate) async fn remove(
    State(provider): ProviderState,
    change: ChangeRequest,
    QueryParams(_): QueryParams<RemoveQuotaParams>,
    VolumePath(path): VolumePath,
) -> Result<Response, Problem> {
    let request = RemoveQuota { path: path.unwrap_or_default() };
    change.submit(&provider, request).await
}
