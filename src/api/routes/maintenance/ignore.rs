//! Routes that list and change the ignore rules.

use axum::Json;
use axum::extract::State;
use axum::response::Response;
use cairnfs_volume::protocol::operations::policy::ignore::{
    ChangeIgnoreRules, ChangedIgnoreRules, IgnoreRules, ListIgnoreRules,
};

use crate::api::change::ChangeRequest;
use crate::api::error::Problem;
use crate::api::extract::JsonBody;
use crate::api::jobs::Job;
use crate::api::routes::types::{JsonResult, ProviderState};

/// List the ignore rules, each with its files and bytes.
#[utoipa::path(get, path = "/api/ignore", tag = "ignore", responses((status = 200, body = IgnoreRules)))]
pub(crate) async fn list(State(provider): ProviderState) -> JsonResult<IgnoreRules> {
    provider.call(ListIgnoreRules {}).await.map(Json)
}

/// Add and remove ignore rules (admin).
#[utoipa::path(post, path = "/api/ignore", tag = "ignore", request_body = ChangeIgnoreRules, responses((status = 200, body = ChangedIgnoreRules), (status = 202, body = Job)))]
pub(crate) async fn change(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(request): JsonBody<ChangeIgnoreRules>,
) -> Result<Response, Problem> {
    change.submit(&provider, request).await
}
