//! Routes that report the replication status, the pins and the queue.
//!
//! The *queue* holds the pins whose replication is pending.

use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use cairnfs_base::types::ByteSize;
use cairnfs_volume::protocol::operations::pins::{
    GetPinStatus, ListPins, ListedPin, PinListing, What,
};
use cairnfs_volume::protocol::operations::queue::{ListQueue, QueueListing};
use cairnfs_volume::protocol::operations::status::report::GetStatus;
use cairnfs_volume::protocol::operations::status::volume::VolumeStatus;
use cairnfs_volume::protocol::request::encode;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::types::{JsonResult, ProviderState, page_size};
use crate::api::auth::Caller;
use crate::api::error::{Problem, ProblemCode};
use crate::api::extract::{PathParam, QueryParams, VolumePath, time_parameter};

/// Parses the optional query parameter `name` as a time, in seconds since the Unix epoch.
fn unix_seconds(name: &str, text: Option<String>) -> Result<Option<i64>, Problem> {
    Ok(time_parameter(name, text.as_deref())?.map(|time| time.seconds))
}

/// Get the volume's status: copies, queue, backends, checkpoint and alarms.
#[utoipa::path(get, path = "/api/replication/status", tag = "replication", responses((status = 200, body = VolumeStatus)))]
pub(super) async fn status(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
) -> Result<Response, Problem> {
    // The status for a token that is bound to a user depends on that user, so it is not cached.
    if caller.user.is_some() {
        return Ok(Json(provider.call_as(&caller, GetStatus {}).await?).into_response());
    }

    let handler = provider.handler();
    let activity = || handler.seen();
    let cached = provider.status_cache.get(&activity, async || {
        let status = provider.call(GetStatus {}).await?;
        Ok(encode(&status)?.to_string().into())
    });
    Ok(([(CONTENT_TYPE, "application/json")], cached.await?).into_response())
}

/// Filters for listing pins.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct PinsParams {
    /// State of the pin (`below_min`, `below_target`, `at_target`, `over_max`) or of one of its
    /// copies (`wanted`, `queued`, `sending`, `claimed`, `verified`, `stale`, `corrupt`, `lost`,
    /// `draining`, `blocked`).
    state: Option<String>,
    /// Only pins with a copy on this backend. A copy state in `state` then applies to that copy.
    backend: Option<String>,
    /// Only files at or under this path, relative to the volume root.
    path: Option<String>,
    /// Only CIDs with this prefix.
    cid: Option<String>,
    /// Minimum content size, such as `4096` or `10MiB`.
    #[param(value_type = Option<String>)]
    min_size: Option<ByteSize>,
    /// Maximum content size.
    #[param(value_type = Option<String>)]
    max_size: Option<ByteSize>,
    /// Only content added within this period (`7d`) or since this time (RFC 3339).
    since: Option<String>,
    /// Only content older than this period (`30d`) or added by this time (RFC 3339).
    until: Option<String>,
    /// Sort by `size` (largest first) or `age` (oldest first). Scans all matching pins, and cannot
    /// be combined with `path`.
    sort: Option<String>,
    /// Maximum number of pins: 1 to 1000 (default: 100).
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<u16>,
    /// Cursor: `next` of the previous page.
    after: Option<String>,
}

/// List pins (the content of files) and their copies.
#[utoipa::path(get, path = "/api/replication/pins", tag = "replication", params(PinsParams), responses((status = 200, body = PinListing)))]
pub(super) async fn pins(
    State(provider): ProviderState,
    VolumePath(path): VolumePath,
    QueryParams(params): QueryParams<PinsParams>,
) -> JsonResult<PinListing> {
    // `VolumePath` supplies the same parameter as bytes, which need not be UTF-8.
    let path = if params.path.is_some() { path } else { None };
    let prefix = match (path, params.cid) {
        (Some(_), Some(_)) => {
            return Err(Problem::new(ProblemCode::Usage, "path and cid are mutually exclusive"));
        }
        (Some(path), None) => Some(What::Path(path)),
        (None, cid) => cid.map(What::Cid),
    };

    let request = ListPins {
        state: params.state,
        backend: params.backend,
        prefix,
        min_size: params.min_size.map(|ByteSize(bytes)| bytes),
        max_size: params.max_size.map(|ByteSize(bytes)| bytes),
        since_s: unix_seconds("since", params.since)?,
        until_s: unix_seconds("until", params.until)?,
        sort: params.sort,
        limit: page_size(params.limit)?,
        after: params.after,
    };
    provider.call(request).await.map(Json)
}

/// The pins that were requested.
#[derive(Serialize, ToSchema)]
pub(super) struct PinsOf {
    pins: Vec<ListedPin>,
}

/// Get the copies of a pin and the reason any are missing.
#[utoipa::path(get, path = "/api/replication/pins/{cid}/status", tag = "replication", params(("cid" = String, Path, description = "Root CID of the pin")), responses((status = 200, body = PinsOf)))]
pub(super) async fn pin_status(
    State(provider): ProviderState,
    PathParam(cid): PathParam,
) -> JsonResult<PinsOf> {
    let request = GetPinStatus { of: vec![What::Cid(cid)] };
    Ok(Json(PinsOf { pins: Vec::from_iter(provider.call(request).await?.into_stored()) }))
}

/// Pagination of the replication queue.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct QueueParams {
    /// Maximum number of entries: 1 to 1000 (default: 100).
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<u16>,
    /// Cursor: `next` of the previous page.
    after: Option<String>,
}

/// List pending replication, highest risk first.
#[utoipa::path(get, path = "/api/replication/queue", tag = "replication", params(QueueParams), responses((status = 200, body = QueueListing)))]
pub(super) async fn queue(
    State(provider): ProviderState,
    QueryParams(params): QueryParams<QueueParams>,
) -> JsonResult<QueueListing> {
    let request = ListQueue { limit: page_size(params.limit)?, after: params.after };
    provider.call(request).await.map(Json)
}
