use axum::extract::State;
use axum::response::Response;
use axum::{Extension, Json};
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};

use super::types::{Answer, Shared};
use crate::api::auth::{Caller, Role};
use crate::api::change::Asker;
use crate::api::error::{Problem, ProblemCode};
use crate::api::extract::{Asked, Given, PathAsked};
use crate::api::jobs::Job;
use crate::protocol::policy::{Explanation, Policies};
use crate::protocol::released::command::Command;

/// The volume's policy, and those that have a name.
#[utoipa::path(get, path = "/api/policies", tag = "policies", responses((status = 200, body = Policies)))]
pub(super) async fn policies(State(provider): Shared) -> Answer {
    provider.value(Command::PolicyList).await.map(Json)
}

/// Of what.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct Explained {
    /// From the volume's root.
    #[serde(rename = "path")]
    _path: String,
}

/// Which rule comes from where, where copies are, and what is missing and why.
#[utoipa::path(get, path = "/api/policies/explain", tag = "policies", params(Explained), responses((status = 200, body = Explanation)))]
pub(super) async fn explain(
    State(provider): Shared,
    Extension(caller): Extension<Caller>,
    Asked(_): Asked<Explained>,
    PathAsked(path): PathAsked,
) -> Answer {
    let path = path.unwrap_or_default();
    provider.value_for(&caller, Command::PolicyExplain { path }).await.map(Json)
}
/// A policy that is to hold.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct PolicyGiven {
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
#[utoipa::path(put, path = "/api/policies", tag = "policies", request_body = PolicyGiven, responses((status = 200, body = Value), (status = 202, body = Job)))]
pub(super) async fn set(
    State(provider): Shared,
    asker: Asker,
    Given(given): Given<PolicyGiven>,
) -> Result<Response, Problem> {
    let PolicyGiven { name, path, text, dry_run } = given;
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
    asker.change(&provider, Role::Admin, ("set a policy", command)).await
}

/// Of a policy.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct PolicyNamed {
    /// Its name.
    name: String,
}

/// Remove a named policy; refused while it is used (admin).
#[utoipa::path(delete, path = "/api/policies", tag = "policies", params(PolicyNamed), responses((status = 200, body = Value), (status = 202, body = Job)))]
pub(super) async fn remove(
    State(provider): Shared,
    asker: Asker,
    Asked(PolicyNamed { name }): Asked<PolicyNamed>,
) -> Result<Response, Problem> {
    asker.change(&provider, Role::Admin, ("remove a policy", Command::PolicyRemove { name })).await
}
