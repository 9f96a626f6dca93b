//! Responses of the trustless gateway specification: a raw block, or a DAG as a CAR.

use std::ops::Range;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::http::header::{ACCEPT_RANGES, ETAG};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::IntoResponse;

use super::dag::{block, resolve};
use super::range::{if_range_matches, is_not_modified};
use super::request::{EntityBytes, ResponseFormat, Scope, invalid};
use super::response::{ranged_response, requested_range, set_block_headers};
use crate::backends::peer::wire::RAW;
use crate::content::{Node, inline_block, parse_node};
use crate::node::error::{HttpError, HttpResult};
use crate::node::source::Source;
use crate::types::Cid;

/// Responds with the raw block or the CAR of the path `names` under `root`.
pub(super) async fn dag(
    source: &Arc<dyn Source>,
    root: Cid,
    names: &[&str],
    (form, (mut scope, part), dups): (ResponseFormat, (Scope, Option<EntityBytes>), bool),
    headers: &HeaderMap,
) -> HttpResult {
    if form == ResponseFormat::Raw {
        let id = if names.is_empty() {
            root
        } else {
            resolve(&**source, root, names).await?.last().map_or(root, |(id, _)| *id)
        };
        let tag = format!("\"{id}.raw\"");
        if is_not_modified(headers, &tag, None) {
            return Ok((StatusCode::NOT_MODIFIED, [(ETAG, tag)]).into_response());
        }
        let mut response = raw(&**source, &id, headers, &tag).await?;
        set_block_headers(&mut response, &format!("{id}.bin"), (RAW, &tag))?;
        return Ok(response);
    }
    // The entity tag is weak because different CARs can encode the same DAG.
    let of_part = part.map_or_else(String::new, |part| {
        format!(".{}:{}", part.from, part.to.map_or("*".to_owned(), |to| to.to_string()))
    });
    let tag = format!(
        "W/\"{root}.{}.car.{scope:?}{of_part}{}\"",
        names.len(),
        if dups { ".dups" } else { "" }
    );
    if names.is_empty() && is_not_modified(headers, &tag, None) {
        return Ok((StatusCode::NOT_MODIFIED, [(ETAG, tag)]).into_response());
    }
    let chain = resolve(&**source, root, names).await?;
    let id = chain.last().map_or(root, |(id, _)| *id);
    let bytes = match (part, chain.last()) {
        (Some(part), Some((id, data))) => bytes_of(part, id, data)?,
        _ => None,
    };
    if bytes.as_ref().is_some_and(Range::is_empty) {
        scope = Scope::Block;
    }
    let mut response = super::car::car(source, root, chain, (scope, bytes, dups))?;
    let kind = if dups {
        "application/vnd.ipld.car; version=1; order=dfs; dups=y"
    } else {
        "application/vnd.ipld.car; version=1; order=dfs; dups=n"
    };
    set_block_headers(&mut response, &format!("{id}.car"), (kind, &tag))?;
    response.headers_mut().insert(ACCEPT_RANGES, HeaderValue::from_static("none"));
    Ok(response)
}

/// Resolves `entity-bytes` against a file. Returns `None` for other nodes, which are sent whole.
fn bytes_of(part: EntityBytes, id: &Cid, data: &Bytes) -> Result<Option<Range<u64>>, HttpError> {
    let len = match parse_node(id, data) {
        Ok(Node::Raw(data)) => data.len() as u64,
        Ok(Node::File { size, .. }) => size,
        _ => return Ok(None),
    };
    let beyond = || invalid(format!("entity-bytes is out of range: the file has {len} bytes"));
    part.of(len).map(Some).ok_or_else(beyond)
}

/// Responds with a block, or with the requested range of it.
async fn raw(source: &dyn Source, id: &Cid, headers: &HeaderMap, tag: &str) -> HttpResult {
    let wants_part =
        headers.contains_key(axum::http::header::RANGE) && if_range_matches(headers, tag);
    if !wants_part || inline_block(id).is_some() {
        let mut response = block(source, id).await?.into_response();
        response.headers_mut().insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
        return Ok(response);
    }
    let len = source.len(id).await?;
    let part = match requested_range(headers, len, tag) {
        Ok(Some(range)) => source.part(id, range).await?,
        Ok(None) => block(source, id).await?,
        Err(refused) => return Ok(refused),
    };
    Ok(ranged_response(headers, (len, tag), |_| Body::from(part)))
}
