//! Serves JSON and CBOR blocks as they are. The gateway converts nothing between codecs.

use axum::body::{Body, Bytes};
use axum::http::header::{ACCEPT, CONTENT_DISPOSITION, ETAG};
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use cairnfs_base::content::ipld;
use cairnfs_base::types::Cid;

use super::dag::Resolved;
use super::listing::{self, Line, Page};
use super::range::is_not_modified;
use super::request::{ENCODINGS, Encoding};
use super::response::{disposition, header_value, ranged_response, set_block_headers};
use crate::ErrorKind;
use crate::node::error::{HttpError, HttpResult};

/// The most links that the page of a block shows.
const MAX_LISTED_LINKS: usize = 10_000;

/// Responds with the block at the end of a path, in the `requested` encoding or else its own.
pub(super) fn respond(
    path: Resolved,
    requested: Option<Encoding>,
    headers: &HeaderMap,
) -> HttpResult {
    let Resolved { cid: id, data, .. } = path;
    let accept = headers.get(ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if requested.is_none() && accept.contains("text/html") {
        return links_page(&id, &data);
    }

    let native_encoding =
        ENCODINGS.into_iter().find(|encoding| encoding.codecs.first() == Some(&id.codec()));
    let encoding = requested.or(native_encoding);
    let Some(encoding) = encoding.filter(|encoding| encoding.codecs.contains(&id.codec())) else {
        let message =
            format!("block {id} is not in that encoding; request ?format=raw or ?format=car");
        return Err(HttpError::new(StatusCode::NOT_ACCEPTABLE, ErrorKind::Unsupported, message));
    };

    let etag = format!("\"{id}.{}\"", encoding.name);
    if is_not_modified(headers, &etag, None) {
        return Ok((StatusCode::NOT_MODIFIED, [(ETAG, etag)]).into_response());
    }

    let mut response = ranged_response(headers, data.len() as u64, &etag, |range| {
        Body::from(data.slice(range.start as usize..range.end as usize))
    });
    if response.status().is_success() {
        let extension = encoding.name.trim_start_matches("dag-");
        let file_name = format!("{id}.{extension}");
        set_block_headers(&mut response, &file_name, encoding.media_type, &etag)?;
        let is_attachment = extension != "json";
        response.headers_mut().insert(CONTENT_DISPOSITION, disposition(is_attachment, &file_name)?);
    }

    Ok(response)
}

/// Responds to a browser with an HTML page that lists the links of a block.
fn links_page(id: &Cid, data: &Bytes) -> HttpResult {
    let links = ipld::children(id, data).unwrap_or_default().into_iter().take(MAX_LISTED_LINKS);
    let lines = links.map(|link| Line::of_link(&link.cid)).collect();
    let page = Page { path: &format!("/ipfs/{id}"), cid: None, lines, next: None };
    let mut response = listing::html(&page);
    response.headers_mut().insert(ETAG, header_value(&format!("\"DagIndex-1_CID-{id}\""))?);
    Ok(response)
}
