//! The responses of the trustless gateway specification: a raw block, or a DAG as a CAR archive.
//!
//! They are called trustless because the client receives the blocks themselves, and can verify each
//! against its CID. The deserialized files that browsers get are served by `unixfs`.

use std::ops::Range;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::http::header::{ACCEPT_RANGES, ETAG};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use cairnfs_base::content::{Node, inline_block, parse_node};
use cairnfs_base::types::{Cid, WideCid};
use xxhash_rust::xxh3::xxh3_64;

use super::car::{self, Selection};
use super::dag::{load_block, resolve};
use super::range::{if_range_matches, is_not_modified};
use super::request::{DagScope, EntityBytes, ResponseFormat, Scope, invalid};
use super::response::{ranged_response, requested_range, set_block_headers};
use crate::node::error::{HttpError, HttpResult};
use crate::node::source::Source;
use crate::peer::wire::RAW;

/// The response to a request for a path in a DAG.
pub(super) struct PathResponse {
    pub response: Response,
    /// The CIDs along the path, starting with the root.
    pub roots: Vec<Cid>,
}

/// Responds to a request for the path `names` below `root`: with its block if `format` is
/// [`ResponseFormat::Raw`], and otherwise with a CAR. `dag_scope` and `dups` apply only to a CAR.
pub(super) async fn respond(
    source: &Arc<dyn Source>,
    root: WideCid,
    names: &[&str],
    format: ResponseFormat,
    dag_scope: DagScope,
    dups: bool,
    headers: &HeaderMap,
) -> Result<PathResponse, HttpError> {
    if format == ResponseFormat::Raw {
        respond_with_block(&**source, root, names, headers).await
    } else {
        respond_with_car(source, root, names, dag_scope, dups, headers).await
    }
}

fn not_modified(etag: &str) -> Response {
    (StatusCode::NOT_MODIFIED, [(ETAG, etag)]).into_response()
}

/// Responds with the bytes of the one block at the end of the path.
async fn respond_with_block(
    source: &dyn Source,
    root: WideCid,
    names: &[&str],
    headers: &HeaderMap,
) -> Result<PathResponse, HttpError> {
    // Resolving a path reads its last block in full. An empty path skips that, so that a range
    // request for a CID reads only the range.
    let roots = match names {
        [] => vec![root.narrow()],
        _ => resolve(source, root, names).await?.roots,
    };
    let id = roots.last().copied().unwrap_or_default();
    let etag = format!("\"{id}.raw\"");
    if is_not_modified(headers, &etag, None) {
        return Ok(PathResponse { response: not_modified(&etag), roots });
    }

    let mut response = block_or_range(source, &id, headers, &etag).await?;
    set_block_headers(&mut response, &format!("{id}.bin"), RAW, &etag)?;
    Ok(PathResponse { response, roots })
}

/// Responds with a CAR that holds the blocks along the path, and as much of the DAG at its end as
/// `dag_scope` selects. With `dups`, a block is repeated for each link to it.
async fn respond_with_car(
    source: &Arc<dyn Source>,
    root: WideCid,
    names: &[&str],
    dag_scope: DagScope,
    dups: bool,
    headers: &HeaderMap,
) -> Result<PathResponse, HttpError> {
    let etag = car_etag(root, names, dag_scope, dups);
    if is_not_modified(headers, &etag, None) {
        return Ok(PathResponse { response: not_modified(&etag), roots: vec![root.narrow()] });
    }

    let path = resolve(&**source, root, names).await?;
    let id = path.cid;
    let roots = path.roots.clone();
    let bytes = match dag_scope.entity_bytes {
        Some(entity_bytes) => file_range(entity_bytes, &id, &path.data)?,
        None => None,
    };
    let wants_no_bytes = bytes.as_ref().is_some_and(Range::is_empty);
    let scope = if wants_no_bytes { Scope::Block } else { dag_scope.scope };

    // Without a path, keep the root as the client wrote it, which may be a long inline CID.
    let car_root = if names.is_empty() { root } else { id.into() };
    let mut response = car::respond(source, car_root, path, Selection { scope, bytes, dups });

    let media_type = if dups {
        "application/vnd.ipld.car; version=1; order=dfs; dups=y"
    } else {
        "application/vnd.ipld.car; version=1; order=dfs; dups=n"
    };
    set_block_headers(&mut response, &format!("{id}.car"), media_type, &etag)?;
    response.headers_mut().insert(ACCEPT_RANGES, HeaderValue::from_static("none"));
    Ok(PathResponse { response, roots })
}

/// Returns the entity tag of a CAR. It is weak because different CARs can encode the same DAG.
fn car_etag(root: WideCid, names: &[&str], dag_scope: DagScope, dups: bool) -> String {
    let DagScope { scope, entity_bytes } = dag_scope;
    let path_hash = xxh3_64(names.join("/").as_bytes());
    let range_suffix = match entity_bytes {
        Some(EntityBytes { from, to: Some(to) }) => format!(".{from}:{to}"),
        Some(EntityBytes { from, to: None }) => format!(".{from}:*"),
        None => String::new(),
    };
    let dups_suffix = if dups { ".dups" } else { "" };
    format!("W/\"{root}.{path_hash:x}.car.{scope:?}{range_suffix}{dups_suffix}\"")
}

/// Converts `entity_bytes` to offsets in the file whose root block is `data`. Returns `None` for a
/// node that is not a file, to which the parameter does not apply.
fn file_range(
    entity_bytes: EntityBytes,
    id: &Cid,
    data: &Bytes,
) -> Result<Option<Range<u64>>, HttpError> {
    let len = match parse_node(id, data) {
        Ok(Node::Raw(data)) => data.len() as u64,
        Ok(Node::File { size, .. }) => size,
        _ => return Ok(None),
    };
    let out_of_range =
        || invalid(format!("entity-bytes is out of range: the file has {len} bytes"));
    entity_bytes.resolve(len).map(Some).ok_or_else(out_of_range)
}

/// Responds with a block, or with the requested range of it.
async fn block_or_range(
    source: &dyn Source,
    id: &Cid,
    headers: &HeaderMap,
    etag: &str,
) -> HttpResult {
    let wants_range =
        headers.contains_key(axum::http::header::RANGE) && if_range_matches(headers, etag);
    if !wants_range || inline_block(id).is_some() {
        let mut response = load_block(source, id).await?.into_response();
        response.headers_mut().insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
        return Ok(response);
    }

    let len = source.len(id).await?;
    let data = match requested_range(headers, len, etag) {
        Ok(Some(range)) => source.part(id, range).await?,
        Ok(None) => load_block(source, id).await?,
        Err(unsatisfiable) => return Ok(unsatisfiable),
    };
    Ok(ranged_response(headers, len, etag, |_| Body::from(data)))
}
