//! Routes that list, show and delete jobs.

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};

use super::types::ProviderState;
use crate::api::auth::Caller;
use crate::api::error::Problem;
use crate::api::extract::PathParam;
use crate::api::jobs::Job;

/// List up to 256 jobs submitted since the daemon started, newest first.
#[utoipa::path(get, path = "/api/jobs", tag = "jobs", responses((status = 200, body = Vec<Job>)))]
pub(super) async fn list(State(provider): ProviderState) -> Json<Vec<Job>> {
    Json(provider.jobs.list())
}

/// Get the progress or result of a job.
#[utoipa::path(get, path = "/api/jobs/{id}", tag = "jobs", params(("id" = String, Path, description = "Job ID")), responses((status = 200, body = Job)))]
pub(super) async fn show(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
    PathParam(id): PathParam,
) -> Result<Json<Job>, Problem> {
    provider.jobs.get_for(&caller, &id).map(Json)
}

/// Delete the record of a finished job (operator).
#[utoipa::path(delete, path = "/api/jobs/{id}", tag = "jobs", params(("id" = String, Path, description = "Job ID")), responses((status = 204)))]
pub(super) async fn forget(
    State(provider): ProviderState,
    PathParam(id): PathParam,
) -> Result<StatusCode, Problem> {
    provider.jobs.forget(&id).map(|()| StatusCode::NO_CONTENT)
}
