//! The HTTP API of a storage node.
//!
//! A node exposes one backend to other machines. Each handler parses the request and calls the
//! backend, and those that write or delete first check the caller's role. Deletions and changes of
//! names (the mutable pointers to CIDs) go through [`votes::unless_fenced`], which refuses a
//! cluster node that is no longer the leader. Block reads are served by the gateway routes.

use std::collections::HashSet;
use std::sync::Arc;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Path, Query, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use axum::response::Response;
use axum::routing::{get, post, put};
use axum::{Extension, Json};
use cairnfs_base::content::car::{CarError, CarReader};
use cairnfs_base::types::{Block, Cid};
use serde::Deserialize;

use super::auth::role::require_role;
use super::error::{HttpError, HttpResult};
use super::gateway::state::Gateway;
use super::source::StoreSource;
use super::state::SharedNode;
use super::{gateway, journal, votes};
use crate::peer::wire::{
    About, Description, FORMAT, MAX_CIDS_PER_REQUEST, Page, Role, Stored, presence_text,
};
use crate::{BackendError, ErrorKind, check};

/// Default number of blocks per page.
const PAGE_SIZE: usize = 1000;

fn invalid(message: String) -> HttpError {
    BackendError::new(ErrorKind::Invalid, message).into()
}

/// `GET /health`: probes the store for monitoring. Needs no token.
pub(super) async fn health(State(node): State<SharedNode>) -> HttpResult {
    node.backend.probe().await?;
    Ok(text_response("ok\n".to_owned()))
}

/// Responds with 404 for an unknown path.
pub(super) async fn not_found() -> HttpError {
    let message = "no such endpoint; see docs/reference/node.md for the API";
    HttpError::new(StatusCode::NOT_FOUND, ErrorKind::Unsupported, message)
}

/// `GET /v1/node`: returns the protocol version, store ID, caller's role and capabilities.
pub(super) async fn about(
    State(node): State<SharedNode>,
    Extension(role): Extension<Role>,
) -> Json<Description> {
    let capabilities = node.backend.capabilities();
    let about = About { format: FORMAT, store: node.store, role, capabilities };
    Json(Description { about, journal: journal::support(&node) })
}

/// Parses a CAR and verifies each block against its CID.
fn parse_blocks(car: &[u8]) -> Result<Vec<Block>, HttpError> {
    let invalid_car = |error: CarError| -> HttpError {
        BackendError::new(ErrorKind::Corrupt, format!("invalid CAR in the request: {error}")).into()
    };
    let mut reader = CarReader::new(car).map_err(invalid_car)?;
    let mut blocks = Vec::new();
    while let Some(section) = reader.next_section().map_err(invalid_car)? {
        blocks.push(Block { cid: section.cid, data: section.data });
    }
    Ok(blocks)
}

/// `POST /v1/blocks`: stores the blocks of a CAR. All are durable when the response is sent.
pub(super) async fn put_blocks(
    State(node): State<SharedNode>,
    Extension(role): Extension<Role>,
    body: Body,
) -> HttpResult {
    require_role(role, Role::Write)?;
    let car = node.read_body(body).await?;
    // Hashing the blocks would stall other requests on this thread.
    let parsed = tokio::task::spawn_blocking(move || parse_blocks(&car)).await;
    let blocks =
        parsed.map_err(|error| BackendError::new(ErrorKind::Other, error.to_string()))??;
    node.backend.put_many(&blocks).await?;
    Ok(Json(Stored { store: node.store, blocks: blocks.len() }).into_response())
}

/// Parses one CID per line.
fn parse_cids(body: &Bytes) -> Result<Vec<Cid>, HttpError> {
    let text = std::str::from_utf8(body).map_err(|error| invalid(error.to_string()))?;
    let mut cids = Vec::new();
    for line in text.lines() {
        if cids.len() == MAX_CIDS_PER_REQUEST {
            return Err(invalid(format!("at most {MAX_CIDS_PER_REQUEST} CIDs in a request")));
        }
        let cid = line.trim().parse();
        cids.push(cid.map_err(|error| invalid(format!("`{}`: {error}", line.escape_debug())))?);
    }
    Ok(cids)
}

/// `POST /v1/has`: reports the presence of each CID, one per line.
pub(super) async fn has(State(node): State<SharedNode>, body: Body) -> HttpResult {
    let cids = parse_cids(&node.read_body(body).await?)?;
    let presences = node.backend.presence(&cids).await?;
    let lines = presences.into_iter().map(|presence| presence_text(presence) + "\n");
    Ok(text_response(lines.collect()))
}

/// `POST /v1/delete`: deletes the listed blocks.
pub(super) async fn delete(
    State(node): State<SharedNode>,
    headers: HeaderMap,
    Extension(role): Extension<Role>,
    body: Body,
) -> HttpResult {
    require_role(role, Role::Admin)?;
    let cids = parse_cids(&node.read_body(body).await?)?;
    let distinct: HashSet<&Cid> = cids.iter().collect();
    let cids: Vec<Cid> = distinct.into_iter().copied().collect();
    votes::unless_fenced(Arc::clone(&node), &headers, async move {
        node.backend.delete_many(&cids).await
    })
    .await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// Pagination of a block listing.
#[derive(Deserialize)]
pub(super) struct ListParams {
    /// The `next` value of the previous page.
    from: Option<String>,
    limit: Option<usize>,
}

/// `GET /v1/blocks`: returns a page of CIDs and block lengths.
pub(super) async fn list(
    State(node): State<SharedNode>,
    Query(params): Query<ListParams>,
) -> HttpResult {
    let limit = params.limit.unwrap_or(PAGE_SIZE).clamp(1, MAX_CIDS_PER_REQUEST);
    let page = node.backend.list(params.from.as_deref(), limit).await?;
    let blocks = page.blocks.into_iter().map(|(cid, len)| (cid.to_string(), len)).collect();
    Ok(Json(Page { blocks, next: page.next }).into_response())
}

/// Prefix filter of a name listing.
#[derive(Deserialize)]
pub(super) struct NamesParams {
    #[serde(default)]
    prefix: String,
}

/// `GET /v1/names`: returns the matching names and their CIDs.
pub(super) async fn names(
    State(node): State<SharedNode>,
    Query(params): Query<NamesParams>,
) -> HttpResult {
    let names = node.backend.names(&params.prefix).await?;
    let names: Vec<_> = names.into_iter().map(|(name, cid)| (name, cid.to_string())).collect();
    Ok(Json(names).into_response())
}

/// `PUT /v1/names/NAME`: points the name at the CID in the body.
pub(super) async fn put_name(
    State(node): State<SharedNode>,
    headers: HeaderMap,
    Extension(role): Extension<Role>,
    Path(name): Path<String>,
    body: Body,
) -> HttpResult {
    require_role(role, Role::Write)?;
    check::name(&name)?;
    let cids = parse_cids(&node.read_body(body).await?)?;
    let [cid] = cids[..] else {
        return Err(invalid("the request body must contain exactly one CID".to_owned()));
    };
    votes::unless_fenced(Arc::clone(&node), &headers, async move {
        node.backend.put_name(&name, &cid).await
    })
    .await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// `DELETE /v1/names/NAME`: removes the name.
pub(super) async fn delete_name(
    State(node): State<SharedNode>,
    headers: HeaderMap,
    Extension(role): Extension<Role>,
    Path(name): Path<String>,
) -> HttpResult {
    require_role(role, Role::Admin)?;
    check::name(&name)?;
    votes::unless_fenced(Arc::clone(&node), &headers, async move {
        node.backend.delete_name(&name).await
    })
    .await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// `GET /v1/usage`: returns the store's space usage.
pub(super) async fn usage(State(node): State<SharedNode>) -> HttpResult {
    Ok(Json(node.backend.usage().await?).into_response())
}

/// `POST /v1/probe`: runs the store's health probe.
pub(super) async fn probe(
    State(node): State<SharedNode>,
    Extension(role): Extension<Role>,
) -> HttpResult {
    require_role(role, Role::Write)?;
    node.backend.probe().await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// `POST /v1/compact`: runs one compaction step and returns whether more work remains.
pub(super) async fn compact(
    State(node): State<SharedNode>,
    Extension(role): Extension<Role>,
) -> Result<Json<bool>, HttpError> {
    require_role(role, Role::Admin)?;
    Ok(Json(node.backend.compact().await?))
}

/// Returns the node's router, including the gateway routes for block reads.
pub(super) fn router(node: SharedNode) -> Router {
    let source = Arc::new(StoreSource(Arc::clone(&node.backend)));
    Router::new()
        .route("/health", get(health))
        .route("/v1/node", get(about))
        .route("/v1/blocks", get(list).post(put_blocks))
        .route("/v1/has", post(has))
        .route("/v1/delete", post(delete))
        .route("/v1/names", get(names))
        .route("/v1/names/{*name}", put(put_name).delete(delete_name))
        .route("/v1/journal", get(journal::list))
        .route("/v1/journal/{name}", get(journal::read).put(journal::create))
        .route("/v1/trim", post(journal::trim))
        .route("/v1/votes", post(votes::advance))
        .route("/v1/votes/{volume}", get(votes::read))
        .route("/v1/usage", get(usage))
        .route("/v1/probe", post(probe))
        .route("/v1/compact", post(compact))
        .with_state(node)
        .merge(gateway::routes::router(Gateway { source, tree: None }))
}

/// Builds a plain text response.
fn text_response(body: String) -> Response {
    ([(CONTENT_TYPE, "text/plain; charset=utf-8")], body).into_response()
}
