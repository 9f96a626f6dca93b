//! Serves the journal of a storage node's store.
//!
//! A volume replicates its write-ahead log by storing segments of it on backends. These handlers
//! let it create, read, list and delete the segments on a node.
//!
//! The journal also holds a cluster's election records, whose names start with [`votes::PREFIX`].
//! These handlers hide them, and refuse changes from a fenced writer.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use axum::{Extension, Json};
use serde::Deserialize;

use super::auth::role::require_role;
use super::error::HttpResult;
use super::state::{Node, SharedNode};
use super::votes;
use crate::peer::wire::{JournalSupport, MAX_CIDS_PER_REQUEST, Role};
use crate::{BackendError, ErrorKind, JournalMode};

/// The longest segment that a writer creates in a store that it opens directly.
const MAX_SEGMENT_BYTES: u64 = 128 << 20;
const MAX_NAME_BYTES: usize = 200;

/// Describes the store's journal for `GET /v1/node`, or returns `None` if the store has none.
pub(super) fn support(node: &Node) -> Option<JournalSupport> {
    // Votes need exclusive creation: storing a file must fail if its name exists.
    let exclusive = node.journal().ok()?.mode() != JournalMode::Overwrite;
    Some(JournalSupport { exclusive, votes: exclusive })
}

/// Rejects a segment name that could lead out of the journal's folder, or that names a vote file.
fn check_name(name: &str) -> Result<(), BackendError> {
    let is_valid = name.len() <= MAX_NAME_BYTES
        && !name.starts_with(votes::PREFIX)
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte));
    if is_valid { Ok(()) } else { Err(BackendError::invalid("invalid segment name")) }
}

/// `GET /v1/journal`: returns the names and lengths of the segments.
pub(super) async fn list(State(node): State<SharedNode>) -> HttpResult {
    let _no_partial_segments = node.segment_writes.write().await;
    let mut segments = node.journal()?.list_segments().await?;
    segments.retain(|(name, _)| !name.starts_with(votes::PREFIX));
    Ok(Json(segments).into_response())
}

#[derive(Deserialize)]
pub(super) struct ReadParams {
    /// The segment's length in bytes, as the listing reported it.
    length: u64,
}

/// `GET /v1/journal/NAME?length=`: returns a segment with its listed length.
pub(super) async fn read(
    State(node): State<SharedNode>,
    Path(name): Path<String>,
    Query(params): Query<ReadParams>,
) -> HttpResult {
    check_name(&name)?;
    // Wait for the writes in progress. A client that repeats a write reads the segment back, and
    // takes its presence to mean that it is durable.
    drop(node.segment_writes.write().await);
    let data = node.journal()?.read_segment(&name, params.length.min(MAX_SEGMENT_BYTES)).await?;
    let data = data.ok_or_else(|| BackendError::new(ErrorKind::NotFound, "no such segment"))?;
    Ok(data.into_response())
}

/// `PUT /v1/journal/NAME`: durably creates a segment. Responds with `false` if it exists.
pub(super) async fn create(
    State(node): State<SharedNode>,
    Extension(role): Extension<Role>,
    Path(name): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> HttpResult {
    require_role(role, Role::Write)?;
    check_name(&name)?;
    let data = node.read_body(body).await?;
    let is_new = votes::unless_fenced(Arc::clone(&node), &headers, async move {
        let _writing = node.segment_writes.read().await;
        node.journal()?.create_segment(&name, data).await
    })
    .await?;
    Ok(Json(is_new).into_response())
}

/// `POST /v1/trim`: deletes the segments that the body names, one per line.
pub(super) async fn trim(
    State(node): State<SharedNode>,
    Extension(role): Extension<Role>,
    headers: HeaderMap,
    body: Body,
) -> HttpResult {
    require_role(role, Role::Admin)?;
    let body = node.read_body(body).await?;
    let names: Vec<String> = String::from_utf8_lossy(&body)
        .lines()
        .take(MAX_CIDS_PER_REQUEST + 1)
        .map(str::to_owned)
        .collect();
    if names.len() > MAX_CIDS_PER_REQUEST {
        return Err(BackendError::invalid(format!(
            "at most {MAX_CIDS_PER_REQUEST} names in a request"
        ))
        .into());
    }

    names.iter().try_for_each(|name| check_name(name))?;
    votes::unless_fenced(Arc::clone(&node), &headers, async move {
        node.journal()?.delete_segments(&names).await
    })
    .await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}
