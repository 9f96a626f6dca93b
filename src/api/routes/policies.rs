//! Routes that list, explain, set and remove replication policies.
//!
//! The volume has a default policy, which a file or a directory tree can override, either directly
//! or with a *named* policy.

use axum::extract::State;
use axum::response::Response;
use axum::{Extension, Json};
use cairnfs_volume::protocol::operations::policy::{
    DefinePolicy, ExplainPolicy, ListPolicies, Policies, PolicyExplanation, RemovePolicy,
    RemovedPolicy, SetPolicy,
};
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};

use super::types::{JsonResult, ProviderState};
use crate::api::action::IntoAction;
use crate::api::auth::Caller;
use crate::api::change::ChangeRequest;
use crate::api::error::{Problem, ProblemCode};
use crate::api::extract::{JsonBody, QueryParams, VolumePath};
use crate::api::jobs::Job;

/// List the volume's policy and the named policies.
#[utoipa::path(get, path = "/api/policies", tag = "policies", responses((status = 200, body = Policies)))]
pub(super) async fn policies(State(provider): ProviderState) -> JsonResult<Policies> {
    provider.call(ListPolicies {}).await.map(Json)
}

/// The path to explain.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct ExplainParams {
    /// Path relative to the volume root.
    #[serde(rename = "path")]
    _path: String,
}

/// Explain where each rule originates, where the copies are, and why any are missing.
#[utoipa::path(get, path = "/api/policies/explain", tag = "policies", params(ExplainParams), responses((status = 200, body = PolicyExplanation)))]
pub(super) async fn explain(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
    QueryParams(_): QueryParams<ExplainParams>,
    VolumePath(path): VolumePath,
) -> JsonResult<PolicyExplanation> {
    let path = path.unwrap_or_default();
    provider.call_as(&caller, ExplainPolicy { path }).await.map(Json)
}

/// A policy and its scope.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = PolicyGiven)]
pub(super) struct SetPolicyRequest {
    /// Named policy to create or update.
    name: Option<String>,
    /// File or directory tree to set the policy on, relative to the volume root.
    path: Option<String>,
    /// Policy parts, such as `min=2,target=3`. With `path`, this may also be a policy name followed
    /// by overrides, or empty to inherit. Without `name` and `path`, the parts update the volume's
    /// policy.
    text: String,
    /// Report the effect without changing anything. Applies only to the volume's policy.
    #[serde(default)]
    dry_run: bool,
}

/// Set the volume's policy, a path's policy or a named policy (admin).
#[utoipa::path(put, path = "/api/policies", tag = "policies", request_body = SetPolicyRequest, responses((status = 200, body = Value), (status = 202, body = Job)))]
pub(super) async fn set(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(body): JsonBody<SetPolicyRequest>,
) -> Result<Response, Problem> {
    let SetPolicyRequest { name, path, text, dry_run } = body;
    let action = match (name, path) {
        (Some(_), Some(_)) => {
            return Err(Problem::new(ProblemCode::Usage, "name and path are mutually exclusive"));
        }
        (Some(_), None) if dry_run => {
            let text = "a dry run is supported only for changes to the volume policy";
            return Err(Problem::new(ProblemCode::Usage, text));
        }
        (Some(name), None) => DefinePolicy { name, text }.into_action()?,
        (None, path) => {
            SetPolicy { path: path.map(String::into_bytes), text, dry_run }.into_action()?
        }
    };
    change.submit(&provider, action).await
}

/// Selects a named policy.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct PolicyNameParams {
    /// Policy name.
    name: String,
}

/// Remove a named policy; fails if it is in use (admin).
#[utoipa::path(delete, path = "/api/policies", tag = "policies", params(PolicyNameParams), responses((status = 200, body = RemovedPolicy), (status = 202, body = Job)))]
pub(super) async fn remove(
    State(provider): ProviderState,
    change: ChangeRequest,
    QueryParams(PolicyNameParams { name }): QueryParams<PolicyNameParams>,
) -> Result<Response, Problem> {
    change.submit(&provider, RemovePolicy { name }).await
}
