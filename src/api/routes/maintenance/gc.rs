//! The route for garbage collection.
//!
//! Garbage is data that nothing refers to any more. It is kept for a grace period before it is
//! deleted. A request covers one location or all of them.

use axum::extract::State;
use axum::response::Response;
use cairnfs_volume::protocol::operations::gc::{CollectGarbage, GcReport};
use serde::Deserialize;
use utoipa::ToSchema;

use crate::api::change::ChangeRequest;
use crate::api::error::{Problem, usage};
use crate::api::extract::JsonBody;
use crate::api::jobs::Job;
use crate::api::routes::types::ProviderState;

/// Options for garbage collection. The default is a dry run in every location.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct GcRequest {
    /// Collect only on this backend; `local` is the local store.
    backend: Option<String>,
    /// Delete the unreferenced data (default: false).
    run: Option<bool>,
    /// The opposite of `run` (default: true).
    dry_run: Option<bool>,
    /// Also delete data whose grace period has not expired, which empties the trash. Needs `run`.
    #[serde(default)]
    no_grace: bool,
}

/// Report unreferenced data (operator), or delete it with `run` (admin).
#[utoipa::path(post, path = "/api/gc", tag = "maintenance", request_body = GcRequest, responses((status = 200, body = GcReport), (status = 202, body = Job)))]
pub(crate) async fn collect(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(GcRequest { backend, run, dry_run, no_grace }): JsonBody<GcRequest>,
) -> Result<Response, Problem> {
    if run.is_some() && run == dry_run {
        return Err(usage("`run` and `dry_run` contradict each other; send only one"));
    }

    let run = run == Some(true) || dry_run == Some(false);
    let request = CollectGarbage { id: backend, run, no_grace, abandon_whole: false, auth: None };
    change.submit(&provider, request).await
}
