//! Routes that list and change the ignore rules.

use axum::Json;
use axum::extract::State;
use axum::response::Response;
use cairnfs_volume::protocol::operations::policy::ignore::{
    ChangeIgnoreRules, ChangedIgnoreRules, IgnoreRules, ListIgnoreRules,
};
use serde::Deserialize;
use utoipa::ToSchema;

use crate::api::auth::Role;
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

/// The patterns to add and to remove, in the syntax of gitignore(5).
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct ChangeIgnoreRulesRequest {
    /// Patterns to add.
    add: Vec<String>,
    /// Patterns to remove.
    remove: Vec<String>,
    /// Directory of the rules, relative to the volume root (default: the whole volume).
    folder: Option<String>,
    /// Allow a change that ends the protection of existing files (default: false).
    confirmed: bool,
    /// Only report what would change (default: false).
    dry_run: bool,
}

/// Add and remove ignore rules (admin).
#[utoipa::path(post, path = "/api/ignore", tag = "ignore", request_body = ChangeIgnoreRulesRequest, responses((status = 200, body = ChangedIgnoreRules), (status = 202, body = Job)))]
pub(crate) async fn change(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(body): JsonBody<ChangeIgnoreRulesRequest>,
) -> Result<Response, Problem> {
    let ChangeIgnoreRulesRequest { add, remove, folder, confirmed, dry_run } = body;
    let folder = folder.map(String::into_bytes);
    let request = ChangeIgnoreRules { folder, add, remove, confirmed, dry_run };
    change.submit(&provider, Role::Admin, "change the ignore rules", request).await
}
