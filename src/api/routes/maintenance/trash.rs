//! Routes that list and restore deleted files.

use axum::Json;
use axum::extract::State;
use axum::response::Response;
use cairnfs_volume::protocol::operations::gc::{ListTrash, RestoreTrash, RestoredFile, TrashPage};
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};

use crate::api::change::ChangeRequest;
use crate::api::error::Problem;
use crate::api::extract::{JsonBody, PathParam, QueryParams};
use crate::api::jobs::Job;
use crate::api::routes::types::{JsonResult, ProviderState, page_size};

/// Pagination of the trash.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct TrashParams {
    /// Maximum number of entries: 1 to 1000 (default: 100).
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<u16>,
    /// Cursor: `next` of the previous page.
    after: Option<String>,
}

/// List the content of deleted and overwritten files that can still be restored.
#[utoipa::path(get, path = "/api/trash", tag = "trash", params(TrashParams), responses((status = 200, body = TrashPage)))]
pub(crate) async fn list(
    State(provider): ProviderState,
    QueryParams(TrashParams { limit, after }): QueryParams<TrashParams>,
) -> JsonResult<TrashPage> {
    provider.call(ListTrash { after, limit: page_size(limit)?.into() }).await.map(Json)
}

/// The destination of a restored file.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RestoreTrashRequest {
    /// Destination relative to the volume root; must not exist.
    to: String,
}

/// Restore deleted content as a new file with mode 0600 (admin).
#[utoipa::path(post, path = "/api/trash/{cid}/restore", tag = "trash", params(("cid" = String, Path, description = "Root CID of the content")), request_body = RestoreTrashRequest, responses((status = 200, body = RestoredFile), (status = 202, body = Job)))]
pub(crate) async fn restore(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(cid): PathParam,
    JsonBody(RestoreTrashRequest { to }): JsonBody<RestoreTrashRequest>,
) -> Result<Response, Problem> {
    let request = RestoreTrash { cid, path: to.into_bytes() };
    change.submit(&provider, request).await
}
