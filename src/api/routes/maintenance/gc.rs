//! The route for garbage collection.
//!
//! Garbage is data that nothing refers to any more. It is kept for a grace period before it is
//! deleted. A request covers one location or all of them.

use axum::extract::State;
use axum::response::Response;
use cairnfs_volume::protocol::operations::gc::CollectGarbage;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::api::auth::Role;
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

/// The result of garbage collection.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct GcResult {
    /// Whether the request only reported what it would delete.
    dry_run: bool,
    /// The grace period that applied, in seconds.
    grace_s: u64,
    /// One entry per location.
    places: Vec<GcLocation>,
    /// Present if a location could not be scanned, or if garbage is left for another request.
    unfinished: Option<String>,
}

/// The result in one location: either `error` or the counters. A backend and the local store each
/// have further counters, as in `cairn gc --json`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct GcLocation {
    /// Backend ID, or `local`.
    backend: String,
    /// The reason that the pass failed.
    error: Option<String>,
    /// Number of unreferenced blocks.
    dead_blocks: Option<u64>,
    /// Size of the unreferenced blocks, in bytes.
    dead_bytes: Option<u64>,
    /// Number of unreferenced blocks whose grace period has expired.
    due_blocks: Option<u64>,
    /// Size of the blocks whose grace period has expired, in bytes.
    due_bytes: Option<u64>,
    /// Number of blocks deleted.
    deleted_blocks: Option<u64>,
    /// Bytes deleted.
    deleted_bytes: Option<u64>,
    /// Whether there is more garbage than one pass can handle.
    more: Option<bool>,
}

/// Report unreferenced data (operator), or delete it with `run` (admin).
#[utoipa::path(post, path = "/api/gc", tag = "maintenance", request_body = GcRequest, responses((status = 200, body = GcResult), (status = 202, body = Job)))]
pub(crate) async fn collect(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(GcRequest { backend, run, dry_run, no_grace }): JsonBody<GcRequest>,
) -> Result<Response, Problem> {
    if run.is_some() && run == dry_run {
        return Err(usage("`run` and `dry_run` contradict each other; send only one"));
    }

    let run = run == Some(true) || dry_run == Some(false);
    if no_grace && !run {
        return Err(usage("`no_grace` requires `\"run\": true`"));
    }

    let (role, description) =
        if run { (Role::Admin, "collect garbage") } else { (Role::Operator, "find garbage") };
    let request = CollectGarbage { id: backend, run, no_grace, abandon_whole: false, auth: None };
    change.submit(&provider, role, description, request).await
}
