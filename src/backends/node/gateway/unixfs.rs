//! Serves deserialized files and directories from a DAG (the path gateway specification).
//!
//! `UnixFS` is the format in which IPFS stores files and directories as blocks. A file is a tree of
//! nodes, in which each link declares how many bytes of the file lie below it. A large directory is
//! split into the shards of a HAMT.
//!
//! A file is streamed block by block, and subtrees before the requested range are skipped without
//! being loaded. A directory is served as its `index.html` if it has one, and otherwise as a
//! listing of limited length.

use std::ops::Range;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::http::header::{CACHE_CONTROL, ETAG};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use cairnfs_base::content::{DirectoryEntry, Link, Node, unescape_name};
use cairnfs_base::types::{Cid, path_in_url};
use tokio::sync::mpsc;

use super::dag::{Resolved, check_pending, decode_node, find_entry, load_block};
use super::listing;
use super::listing::{Line, Page};
use super::range::is_not_modified;
use super::response::{CACHE_IMMUTABLE, ranged_response, redirect, set_file_headers};
use crate::node::error::{HttpError, HttpResult};
use crate::node::source::Source;
use crate::{BackendError, ErrorKind};

/// Number of chunks buffered for a slow client.
pub(super) const BUFFERED_CHUNKS: usize = 2;
/// Maximum number of entries in a directory listing.
const MAX_LISTED_ENTRIES: usize = 10_000;
/// Maximum number of HAMT shards read for one listing.
const MAX_SHARDS: usize = 100_000;
/// File that is served in place of its directory's listing.
const INDEX: &str = "index.html";

/// Responds with the file or directory at the end of `path`. `filename` replaces the last name as
/// the source of the media type.
pub(super) async fn respond(
    source: &Arc<dyn Source>,
    Resolved { cid: id, data, .. }: Resolved,
    path: &str,
    filename: Option<&str>,
    headers: &HeaderMap,
) -> HttpResult {
    let mut name = filename.or(path.rsplit('/').next()).unwrap_or_default();
    let mut root = decode_node(&id, &data)?;
    if matches!(root, Node::Directory { .. } | Node::Shard { .. }) {
        if !path.ends_with('/') {
            // Relative links in the listing need the trailing slash.
            return Ok(redirect(&format!("/ipfs/{}/", path_in_url(path.as_bytes()))));
        }

        let Some(index) = find_entry(&**source, id, data, INDEX, &mut Vec::new()).await? else {
            return respond_with_listing(&**source, root, &id, path, headers).await;
        };
        root = decode_node(&index, &load_block(&**source, &index).await?)?;
        name = INDEX;
    }

    // The name only selects the media type. Without an extension, JSON is recognized by its
    // content.
    if !name.contains('.') && is_json(&root) {
        name = "file.json";
    }

    let etag = format!("\"{id}\"");
    if is_not_modified(headers, &etag, None) {
        return Ok((StatusCode::NOT_MODIFIED, [(ETAG, etag)]).into_response());
    }

    let len = match &root {
        Node::Raw(data) => data.len() as u64,
        Node::File { size, .. } => *size,
        Node::Symlink { target, .. } => target.len() as u64,
        Node::Directory { .. } | Node::Shard { .. } => {
            return Err(HttpError::from(unsupported_entry()));
        }
    };

    let source = Arc::clone(source);
    let mut response =
        ranged_response(headers, len, &etag, |range| stream_file(source, id, root, range));

    if response.status().is_success() {
        set_file_headers(&mut response, name.as_bytes(), &etag, None);
        response.headers_mut().insert(CACHE_CONTROL, CACHE_IMMUTABLE);
    }
    Ok(response)
}

/// Responds with the listing of the directory `id`, whose root node is `root`.
async fn respond_with_listing(
    source: &dyn Source,
    root: Node,
    id: &Cid,
    path: &str,
    headers: &HeaderMap,
) -> HttpResult {
    let format = if wants_json(headers) { "json" } else { "html" };
    let etag = format!("\"DirIndex-{format}1_CID-{id}\"");
    if is_not_modified(headers, &etag, None) {
        return Ok((StatusCode::NOT_MODIFIED, [(ETAG, etag)]).into_response());
    }

    let listed = list_entries(source, root).await?;
    Ok(([(ETAG, etag)], render_listing(path, id, listed, headers)).into_response())
}

/// Returns a body that a new task fills with a range of the file `root`. An error aborts the body.
fn stream_file(source: Arc<dyn Source>, id: Cid, root: Node, range: Range<u64>) -> Body {
    let (sender, receiver) = mpsc::channel(BUFFERED_CHUNKS);
    tokio::spawn(async move {
        let _hold = source.hold();
        if let Err(error) = send_range(&*source, root, range, &sender).await {
            tracing::debug!(%error, %id, "cannot stream the file; aborting the response");
            // The client may have disconnected.
            drop(sender.send(Err(error)).await);
        }
    });
    body_of(receiver)
}

/// Returns whether a file of one block is a JSON object or array.
fn is_json(file: &Node) -> bool {
    let (Node::Raw(data) | Node::File { data, .. }) = file else { return false };
    matches!(data.trim_ascii_start().first(), Some(b'{' | b'['))
        && serde_json::from_slice::<serde::de::IgnoredAny>(data).is_ok()
}

/// Returns the error for a node that is not of the kind that its parent or the request implies.
fn unsupported_entry() -> BackendError {
    BackendError::new(ErrorKind::Unsupported, "the entry is neither a file nor a directory")
}

/// Converts a channel of chunks to a streaming body.
pub(super) fn body_of(receiver: mpsc::Receiver<Result<Bytes, BackendError>>) -> Body {
    Body::from_stream(futures_util::stream::unfold(receiver, |mut receiver| async move {
        let chunk = receiver.recv().await?;
        Some((chunk, receiver))
    }))
}

/// Loads a part of a file, and checks that it has the size that `link` declares.
async fn load_part(source: &dyn Source, link: &Link) -> Result<Node, BackendError> {
    let Link { cid: id, size, .. } = *link;
    let part = decode_node(&id, &load_block(source, &id).await?)?;
    match &part {
        Node::Raw(data) if data.len() as u64 == size => Ok(part),
        Node::File { size: actual, .. } if *actual == size => Ok(part),
        _ => {
            let message =
                format!("block {id} does not have the {size} bytes that its parent declares");
            Err(BackendError::new(ErrorKind::Corrupt, message))
        }
    }
}

/// Passes a range of the file `root` to `sender`, block by block. Fails with `Corrupt` if the
/// blocks do not have the sizes that their parents declare.
pub(super) async fn send_range(
    source: &dyn Source,
    root: Node,
    range: Range<u64>,
    sender: &mpsc::Sender<Result<Bytes, BackendError>>,
) -> Result<(), BackendError> {
    let disconnected = || BackendError::new(ErrorKind::Unavailable, "the client disconnected");
    let mut remaining = range.end - range.start;

    // `offset` is the file offset of the next node, which is on top of the stack.
    let mut offset = 0;
    let mut stack: Vec<Link> = Vec::new();
    let mut unvisited_root = Some(root);
    while remaining > 0 {
        let current = if let Some(root) = unvisited_root.take() {
            root
        } else {
            let Some(link) = stack.pop() else { break };
            // Skip the parts before the range. Skip empty parts too, because a few blocks can
            // expand to an unbounded number of them.
            if link.size == 0 || offset + link.size <= range.start {
                offset += link.size;
                continue;
            }
            load_part(source, &link).await?
        };

        let data = match current {
            Node::Raw(data) | Node::Symlink { target: data, .. } => data,
            Node::File { data, links, .. } => {
                stack.extend(links.into_iter().rev());
                check_pending(stack.len())?;
                data
            }
            Node::Directory { .. } | Node::Shard { .. } => return Err(unsupported_entry()),
        };

        // Send the part of the node's own data that lies within the range.
        let end = offset + data.len() as u64;
        let from = range.start.clamp(offset, end);
        let to = range.end.clamp(from, end);
        if from < to {
            debug_assert!(to - from <= remaining, "more bytes are sent than the range has");
            remaining -= to - from;
            let chunk = data.slice((from - offset) as usize..(to - offset) as usize);
            sender.send(Ok(chunk)).await.map_err(|_| disconnected())?;
        }
        offset = end;
    }

    if remaining == 0 {
        return Ok(());
    }

    let message = format!("the file is {remaining} bytes shorter than its node declares");
    Err(BackendError::new(ErrorKind::Corrupt, message))
}

/// The entries of a directory that a listing shows.
struct ListedEntries {
    entries: Vec<DirectoryEntry>,
    /// Reading has stopped at a limit, so the directory may have more entries.
    is_truncated: bool,
}

/// Reads the entries of a flat or sharded directory.
async fn list_entries(source: &dyn Source, root: Node) -> Result<ListedEntries, BackendError> {
    let mut collected = Vec::new();
    let mut pending_shards = Vec::new();
    let mut shards_read = 0;
    let mut unvisited_root = Some(root);
    loop {
        let current = if let Some(root) = unvisited_root.take() {
            root
        } else {
            let Some(id): Option<Cid> = pending_shards.pop() else { break };
            shards_read += 1;
            if shards_read > MAX_SHARDS || collected.len() >= MAX_LISTED_ENTRIES {
                return Ok(ListedEntries { entries: collected, is_truncated: true });
            }
            decode_node(&id, &load_block(source, &id).await?)?
        };

        match current {
            Node::Directory { entries, .. } => collected.extend(entries),
            Node::Shard { entries, shards, .. } => {
                collected.extend(entries);
                pending_shards.extend(shards.into_iter().map(|shard| shard.cid));
                check_pending(pending_shards.len())?;
            }
            _ => return Err(unsupported_entry()),
        }
    }

    let is_truncated = collected.len() > MAX_LISTED_ENTRIES;
    collected.sort_by(|a, b| a.name.cmp(&b.name));
    collected.truncate(MAX_LISTED_ENTRIES);
    Ok(ListedEntries { entries: collected, is_truncated })
}

/// Renders a directory's entries as JSON if the client accepts that, and otherwise as HTML.
fn render_listing(path: &str, id: &Cid, listed: ListedEntries, headers: &HeaderMap) -> Response {
    let ListedEntries { entries, is_truncated } = listed;
    let lines = entries.into_iter().map(|entry| Line {
        name: unescape_name(&entry.name),
        is_directory: false,
        // Cumulative size of the entry's DAG, as recorded in the link.
        size: Some(entry.link.tsize),
        modified: None,
        cid: Some(entry.link.cid.to_string()),
    });

    let mut lines: Vec<Line> = lines.collect();
    if is_truncated {
        let name = b"(listing truncated; request a CAR for all entries)".to_vec();
        lines.push(Line { name, is_directory: false, size: None, modified: None, cid: None });
    }

    let path = format!("/ipfs/{path}");
    let page = Page { path: &path, cid: Some(id.to_string()), lines, next: None };
    if wants_json(headers) { listing::json(&page) } else { listing::html(&page) }
}

/// Returns whether the client accepts JSON. Browsers do not list it when navigating.
pub(super) fn wants_json(headers: &HeaderMap) -> bool {
    let accept = headers.get(axum::http::header::ACCEPT).and_then(|value| value.to_str().ok());
    accept.is_some_and(|accept| accept.contains("application/json"))
}
