//! Responses of the trustless gateway specification: a raw block, or a DAG as a CAR.

use std::ops::Range;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::http::header::{ACCEPT_RANGES, ETAG};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use xxhash_rust::xxh3::xxh3_64;

use super::car::{Selection, car};
use super::dag::{block, resolve};
use super::range::{if_range_matches, is_not_modified};
use super::request::{DagScope, EntityBytes, ResponseFormat, Scope, invalid};
use super::response::{ranged_response, requested_range, set_block_headers};
use crate::backends::peer::wire::RAW;
use crate::content::{Node, inline_block, parse_node};
use crate::node::error::{HttpError, HttpResult};
use crate::node::source::Source;
use crate::types::{Cid, WideCid};

/// Responds with the raw block or the CAR of the path `names` under `root`. Also returns the CIDs
/// along the path.
pub(super) async fn dag(
    source: &Arc<dyn Source>,
    root: WideCid,
    names: &[&str],
    format: ResponseFormat,
    DagScope { mut scope, part }: DagScope,
    dups: bool,
    headers: &HeaderMap,
) -> Result<(Response, Vec<Cid>), HttpError> {
    let not_modified = |tag: &str| (StatusCode::NOT_MODIFIED, [(ETAG, tag)]).into_response();
    if format == ResponseFormat::Raw {
        // A range of a single block needs no more than that range.
        let roots = match names {
            [] => vec![root.narrow()],
            _ => resolve(&**source, root, names).await?.roots,
        };
        let id = roots.last().copied().unwrap_or_default();
        let tag = format!("\"{id}.raw\"");
        if is_not_modified(headers, &tag, None) {
            return Ok((not_modified(&tag), roots));
        }

        let mut response = raw(&**source, &id, headers, &tag).await?;
        set_block_headers(&mut response, &format!("{id}.bin"), RAW, &tag)?;
        return Ok((response, roots));
    }

    // The entity tag is weak because different CARs can encode the same DAG.
    let part_tag = part.map_or_else(String::new, |part| {
        format!(".{}:{}", part.from, part.to.map_or("*".to_owned(), |to| to.to_string()))
    });
    let path_hash = xxh3_64(names.join("/").as_bytes());
    let tag = format!(
        "W/\"{root}.{path_hash:x}.car.{scope:?}{part_tag}{}\"",
        if dups { ".dups" } else { "" }
    );
    if is_not_modified(headers, &tag, None) {
        return Ok((not_modified(&tag), vec![root.narrow()]));
    }

    let path = resolve(&**source, root, names).await?;
    let id = path.cid;
    let roots = path.roots.clone();
    let bytes = match part {
        Some(part) => bytes_of(part, &id, &path.data)?,
        None => None,
    };
    if bytes.as_ref().is_some_and(Range::is_empty) {
        scope = Scope::Block;
    }

    let car_root = if names.is_empty() { root } else { id.into() };
    let mut response = car(source, car_root, path, Selection { scope, bytes, dups });

    let kind = if dups {
        "application/vnd.ipld.car; version=1; order=dfs; dups=y"
    } else {
        "application/vnd.ipld.car; version=1; order=dfs; dups=n"
    };
    set_block_headers(&mut response, &format!("{id}.car"), kind, &tag)?;
    response.headers_mut().insert(ACCEPT_RANGES, HeaderValue::from_static("none"));
    Ok((response, roots))
}

/// Resolves `entity-bytes` against a file. Returns `None` for other nodes, which are sent whole.
fn bytes_of(part: EntityBytes, id: &Cid, data: &Bytes) -> Result<Option<Range<u64>>, HttpError> {
    let len = match parse_node(id, data) {
        Ok(Node::Raw(data)) => data.len() as u64,
        Ok(Node::File { size, .. }) => size,
        _ => return Ok(None),
    };
    let out_of_range =
        || invalid(format!("entity-bytes is out of range: the file has {len} bytes"));
    part.of(len).map(Some).ok_or_else(out_of_range)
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
    Ok(ranged_response(headers, len, tag, |_| Body::from(part)))
}
