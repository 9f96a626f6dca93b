//! Routes that list, explain, set and remove replication policies.

use axum::extract::State;
use axum::response::Response;
use axum::{Extension, Json};
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};

use super::types::{JsonResult, ProviderState};
use crate::api::auth::{Caller, Role};
use crate::api::change::ChangeRequest;
use crate::api::error::{Problem, ProblemCode};
use crate::api::extract::{JsonBody, QueryParams, VolumePath};
use crate::api::jobs::Job;
use crate::protocol::policy::{Explanation, Policies};
use crate::protocol::released::command::Command;

/// The volume's policy, and those that have a name.
#[utoipa::path(get, path = "/api/policies", tag = "policies", responses((status = 200, body = Policies)))]
pub(super) async fn policies(State(provider): ProviderState) -> JsonResult {
    provider.value(Command::PolicyList).await.map(Json)
}

/// Of what.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct ExplainParams {
    /// From the volume's root.
    #[serde(rename = "path")]
    _path: String,
}

/// Which rule comes from where, where copies are, and what is missing and why.
#[utoipa::path(get, path = "/api/policies/explain", tag = "policies", params(ExplainParams), responses((status = 200, body = Explanation)))]
pub(super) async fn explain(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
    QueryParams(_): QueryParams<ExplainParams>,
    VolumePath(path): VolumePath,
) -> JsonResult {
    let path = path.unwrap_or_default();
    provider.value_for(&caller, Command::PolicyExplain { path }).await.map(Json)
}
/// A policy that is to hold.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = PolicyGiven)]
pub(super) struct SetPolicyRequest {
    /// Makes or changes this named policy.
    name: Option<String>,
    /// Sets it for a file or all below a directory; from the volume's root.
    path: Option<String>,
    /// Parts, as `min=2,target=3`; for a path also a name with parts after it, and empty
    /// inherits again. Without name and path, parts of the volume's own policy.
    text: String,
    /// Only says what would change; of the volume's own alone.
    #[serde(default)]
    dry_run: bool,
}

/// Set the policy of the volume, of a path, or one with a name (admin).
#[utoipa::path(put, path = "/api/policies", tag = "policies", request_body = SetPolicyRequest, responses((status = 200, body = Value), (status = 202, body = Job)))]
pub(super) async fn set(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(given): JsonBody<SetPolicyRequest>,
) -> Result<Response, Problem> {
    let SetPolicyRequest { name, path, text, dry_run } = given;
    let command = match (name, path) {
        (Some(_), Some(_)) => {
            return Err(Problem::new(ProblemCode::Usage, "name and path exclude each other"));
        }
        (Some(_), None) if dry_run => {
            let text = "only what changes the volume's own policy can be looked at before";
            return Err(Problem::new(ProblemCode::Usage, text));
        }
        (Some(name), None) => Command::PolicyDefine { name, text },
        (None, path) => Command::PolicySet { path: path.map(String::into_bytes), text, dry_run },
    };
    change.submit(&provider, Role::Admin, ("set a policy", command)).await
}

/// Of a policy.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct PolicyNameParams {
    /// Its name.
    name: String,
}

/// Remove a named policy; refused while it is used (admin).
#[utoipa::path(delete, path = "/api/policies", tag = "policies", params(PolicyNameParams), responses((status = 200, body = Value), (status = 202, body = Job)))]
pub(super) async fn remove(
    State(provider): ProviderState,
    change: ChangeRequest,
    QueryParams(PolicyNameParams { name }): QueryParams<PolicyNameParams>,
) -> Result<Response, Problem> {
    change.submit(&provider, Role::Admin, ("remove a policy", Command::PolicyRemove { name })).await
}
