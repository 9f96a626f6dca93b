//! Routes for liveness, readiness, health, metrics and the version.

use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use serde_json::{Value, json};

use super::types::{JsonResult, ProviderState};
use crate::api::auth::Caller;
use crate::api::error::{Problem, ProblemCode};
use crate::protocol::operations::status::report::Health;
use crate::protocol::released::command::Command;

/// Check that the daemon is running.
#[utoipa::path(get, path = "/healthz", tag = "about", security(()), responses((status = 200, body = String)))]
pub(super) async fn healthz() -> &'static str {
    "ok\n"
}

/// Check that the volume responds to commands.
#[utoipa::path(get, path = "/readyz", tag = "about", security(()), responses((status = 200, body = String)))]
pub(super) async fn readyz(State(provider): ProviderState) -> Result<&'static str, Problem> {
    // The caller is unauthenticated, so the cause is only logged.
    let ready = provider.value(Command::Status).await;
    ready.map(|_| "ready\n").map_err(|problem| {
        tracing::warn!(detail = %problem.detail, "the volume is not ready");
        Problem::new(ProblemCode::Ending, "the volume does not answer")
    })
}

/// Get metrics in the Prometheus text format.
#[utoipa::path(get, path = "/metrics", tag = "about", responses((status = 200, body = String, content_type = "application/openmetrics-text")))]
pub(super) async fn metrics(State(provider): ProviderState) -> Result<Response, Problem> {
    let value = provider.value(Command::Stats).await?;
    let text = value["text"].as_str().unwrap_or_default().to_owned();
    let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    Ok(([(CONTENT_TYPE, kind)], text).into_response())
}

/// Get the volume's health state, a one-sentence summary and the active alarms.
#[utoipa::path(get, path = "/api/health", tag = "about", responses((status = 200, body = Health)))]
pub(super) async fn health(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
) -> JsonResult {
    let mut status = provider.value_for(&caller, Command::Status).await?;
    let [state, summary, alarms] = ["state", "summary", "alarms"].map(|part| status[part].take());
    Ok(Json(json!({ "state": state, "summary": summary, "alarms": alarms })))
}

/// Get the daemon's version.
#[utoipa::path(get, path = "/api/version", tag = "about", responses((status = 200, body = Value)))]
pub(super) async fn version() -> Json<Value> {
    Json(json!({ "name": "cairn", "version": env!("CARGO_PKG_VERSION") }))
}
