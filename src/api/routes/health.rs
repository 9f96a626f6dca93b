//! Routes for liveness, readiness, health, metrics and the version.

use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use cairnfs_volume::protocol::operations::status::history::GetStats;
use cairnfs_volume::protocol::operations::status::report::{GetStatus, Health};
use cairnfs_volume::protocol::operations::status::safety::HealthReport;
use cairnfs_volume::protocol::operations::status::volume::VolumeStatus;
use serde::Serialize;
use utoipa::ToSchema;

use super::types::{JsonResult, ProviderState};
use crate::api::auth::Caller;
use crate::api::error::{Problem, ProblemCode};
use crate::version::{COMMIT, VERSION};

/// Check that the daemon is running.
#[utoipa::path(get, path = "/healthz", tag = "about", security(()), responses((status = 200, body = String)))]
pub(super) async fn healthz() -> &'static str {
    "ok\n"
}

/// Check that the volume responds to commands.
#[utoipa::path(get, path = "/readyz", tag = "about", security(()), responses((status = 200, body = String)))]
pub(super) async fn readyz(State(provider): ProviderState) -> Result<&'static str, Problem> {
    if let Err(problem) = provider.call(GetStatus {}).await {
        // The caller is unauthenticated, so the cause is only logged.
        tracing::warn!(detail = %problem.detail, "the volume is not ready");
        return Err(Problem::new(ProblemCode::Ending, "the volume is not responding"));
    }
    Ok("ready\n")
}

/// Get metrics in the Prometheus text format.
#[utoipa::path(get, path = "/metrics", tag = "about", responses((status = 200, body = String, content_type = "application/openmetrics-text")))]
pub(super) async fn metrics(State(provider): ProviderState) -> Result<Response, Problem> {
    let text = provider.call(GetStats {}).await?.text;
    let content_type = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    Ok(([(CONTENT_TYPE, content_type)], text).into_response())
}

/// Get the volume's health state, a one-sentence summary and the active alarms.
#[utoipa::path(get, path = "/api/health", tag = "about", responses((status = 200, body = HealthReport)))]
pub(super) async fn health(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
) -> JsonResult<HealthReport> {
    let VolumeStatus { state, summary, next_step, alarms, .. } =
        provider.call_as(&caller, GetStatus {}).await?;
    Ok(Json(HealthReport { health: Health { state, summary, alarms }, next_step }))
}

/// The program's name and version.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct DaemonVersion {
    /// Always `cairn`.
    name: &'static str,
    /// The version, such as `0.2.0`.
    version: &'static str,
    /// The abbreviated Git commit of the source, or `unknown`.
    commit: &'static str,
}

/// Get the daemon's version.
#[utoipa::path(get, path = "/api/version", tag = "about", responses((status = 200, body = DaemonVersion)))]
pub(super) async fn version() -> Json<DaemonVersion> {
    Json(DaemonVersion { name: "cairn", version: VERSION, commit: COMMIT })
}
