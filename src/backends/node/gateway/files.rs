//! Serves the live file tree at `GET /files/PATH`.
//!
//! Unlike `/ipfs`, these URLs name mutable content, so clients are told to revalidate each
//! response. The methods of a [`Tree`] do blocking I/O, so they run on the blocking thread pool.
//! The exception is the fast path, [`Tree::quick`].

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, LazyLock};

use axum::Extension;
use axum::body::Bytes;
use axum::extract::{Query, State};
use axum::http::header::{CACHE_CONTROL, ETAG, IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_RANGE, RANGE};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri};
use axum::response::IntoResponse;
use cairnfs_base::types::path_in_url;
use tokio::sync::{Semaphore, mpsc};

use super::listing;
use super::listing::{Line, Page};
use super::range::is_not_modified;
use super::request::{
    OfferedFormats, ResponseFormat, invalid, parse_scope, path_after, response_format, wants_dups,
};
use super::response::{ranged_response, redirect, set_file_headers};
use super::state::{Gateway, SharedGateway};
use super::tree::{Found, Opened, Tree};
use super::trustless;
use super::unixfs::{body_of, wants_json};
use crate::node::auth::role::require_role;
use crate::node::error::{HttpError, HttpResult};
use crate::peer::wire::Role;
use crate::{BackendError, ErrorKind};

/// Number of directory entries per page.
const PAGE_SIZE: usize = 1000;
/// Size of one read, in bytes.
const CHUNK_BYTES: usize = 128 << 10;
/// Number of chunks buffered for a slow client.
const BUFFERED_CHUNKS: usize = 8;

/// Range and conditional headers, with which a response may not need the whole file.
const RANGE_AND_CONDITION_HEADERS: [HeaderName; 4] =
    [RANGE, IF_RANGE, IF_NONE_MATCH, IF_MODIFIED_SINCE];

/// Permits for [`Tree::quick`], which blocks a runtime worker. At most half of the [`workers`] can
/// be blocked at a time.
static INLINE_READ_PERMITS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(workers() / 2));

/// Returns the number of worker threads for a runtime that serves files.
pub(crate) fn workers() -> usize {
    2 * std::thread::available_parallelism().map_or(2, usize::from)
}

/// The result of resolving a path.
struct Lookup {
    found: Found,
    /// The bytes of a small file, if they were read along with the lookup.
    content: Option<Bytes>,
}

/// Resolves a path. With `reads_small_file`, also returns the content of a file that fits in one
/// chunk. Handing the work to the blocking pool costs more than the lookup and the read together,
/// so they run on this thread if a permit is free and [`Tree::quick`] can do them.
async fn look_up(
    tree: &Arc<dyn Tree>,
    path: &[u8],
    reads_small_file: bool,
) -> Result<Lookup, BackendError> {
    let max_bytes = if reads_small_file { CHUNK_BYTES } else { 0 };
    if let Ok(_permit) = INLINE_READ_PERMITS.try_acquire()
        && let Some((found, content)) = tree.quick(path, max_bytes)
    {
        return Ok(Lookup { found, content });
    }

    let path = path.to_vec();
    let tree = Arc::clone(tree);
    run_blocking(move || {
        let found = tree.find(&path)?;
        let is_small = reads_small_file && !found.is_directory && found.size <= CHUNK_BYTES as u64;
        if !is_small {
            return Ok(Lookup { found, content: None });
        }

        let data = tree.open(&found)?.read(0, found.size as usize)?;
        Ok(Lookup { found, content: Some(data) })
    })
    .await
}

/// Runs `work` on the blocking thread pool.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, BackendError> + Send + 'static,
) -> Result<T, BackendError> {
    let result = tokio::task::spawn_blocking(work).await;
    result.unwrap_or_else(|error| Err(BackendError::new(ErrorKind::Other, error.to_string())))
}

/// Serves `GET` and `HEAD /files/PATH`: a file, a directory listing, or with `?format=` its DAG.
pub(super) async fn get(
    State(gateway): State<SharedGateway>,
    Extension(role): Extension<Role>,
    Query(query): Query<HashMap<String, String>>,
    headers: HeaderMap,
    uri: Uri,
) -> HttpResult {
    require_role(role, Role::Read)?;
    let Some(tree) = gateway.tree.clone() else {
        return Err(invalid("this gateway does not serve a file tree"));
    };
    let path = path_after(&uri, "/files/");
    let format = match query.get("format").map(String::as_str) {
        Some("json") => ResponseFormat::Plain,
        _ => response_format(&query, &headers, OfferedFormats::All)?,
    };

    let needs_whole_file = format == ResponseFormat::Plain
        && RANGE_AND_CONDITION_HEADERS.iter().all(|name| !headers.contains_key(name));
    let Lookup { found, content } = look_up(&tree, &path, needs_whole_file).await?;
    if format != ResponseFormat::Plain {
        return respond_with_dag(&gateway, tree, found, format, &query, &headers).await;
    }

    if found.is_directory {
        let is_json =
            wants_json(&headers) || query.get("format").is_some_and(|format| format == "json");
        if !path.is_empty() && path.last() != Some(&b'/') && !is_json {
            // Relative links in the listing need the trailing slash.
            return Ok(redirect(&format!("/files/{}/", path_in_url(&path))));
        }

        let after = listing_cookie(&query)?;
        return respond_with_listing(tree, path, after, is_json).await;
    }

    respond_with_file(tree, &path, found, content, &headers).await
}

/// Parses `after=`, the position at which a listing continues. The start is 0.
fn listing_cookie(query: &HashMap<String, String>) -> Result<u64, HttpError> {
    let Some(text) = query.get("after") else { return Ok(0) };
    text.parse().map_err(|_| invalid("invalid after=; use the `next` value of the previous page"))
}

/// Responds with the current root block, or a CAR, of the file or directory `found`.
async fn respond_with_dag(
    gateway: &Gateway,
    tree: Arc<dyn Tree>,
    found: Found,
    format: ResponseFormat,
    query: &HashMap<String, String>,
    headers: &HeaderMap,
) -> HttpResult {
    // Keeps the blocks of the file's current version from being removed after its CID is taken.
    let hold = gateway.source.hold();
    let scope = parse_scope(query)?;
    let root = run_blocking(move || tree.cid(&found)).await?;
    let dups = wants_dups(query, headers);
    let result =
        trustless::respond(&gateway.source, root.into(), &[], format, scope, dups, headers).await;
    drop(hold);

    let mut response = result?.response;
    // The content at a path is mutable, unlike a CID.
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    Ok(response)
}

/// Responds with the bytes of a file. `content` holds them if [`look_up`] has read them already.
async fn respond_with_file(
    tree: Arc<dyn Tree>,
    path: &[u8],
    found: Found,
    content: Option<Bytes>,
    headers: &HeaderMap,
) -> HttpResult {
    let etag = found.tag();
    if is_not_modified(headers, &etag, Some(found.modified)) {
        return Ok((StatusCode::NOT_MODIFIED, [(ETAG, etag)]).into_response());
    }

    let len = found.size;
    let modified = found.modified;

    // The file may have changed between the lookup and the read.
    let content = content.filter(|data| data.len() as u64 == len);
    let mut response = if let Some(data) = content {
        ranged_response(headers, len, &etag, |_| data.into())
    } else {
        let file = run_blocking(move || tree.open(&found)).await?;
        ranged_response(headers, len, &etag, |range| body_of(stream_range(file, range)))
    };

    if response.status().is_success() {
        let name = path.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
        set_file_headers(&mut response, name, &etag, Some(modified));
        // Clients must revalidate on every use.
        response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    }
    Ok(response)
}

/// Consecutive chunks of a file.
struct ChunkBatch {
    chunks: Vec<Bytes>,
    /// The error that has stopped the read after `chunks`.
    error: Option<BackendError>,
}

/// Reads up to `max_chunks` chunks of `range`.
fn read_chunks(file: &dyn Opened, range: Range<u64>, max_chunks: usize) -> ChunkBatch {
    let mut offset = range.start;
    let mut chunks = Vec::with_capacity(max_chunks);
    while offset < range.end && chunks.len() < max_chunks {
        match file.read(offset, CHUNK_BYTES.min((range.end - offset) as usize)) {
            // The file was truncated concurrently, so abort the response.
            Ok(chunk) if chunk.is_empty() => {
                let error =
                    BackendError::new(ErrorKind::Other, "the file was truncated during the read");
                return ChunkBatch { chunks, error: Some(error) };
            }
            Ok(chunk) => {
                offset += chunk.len() as u64;
                chunks.push(chunk);
            }
            Err(error) => return ChunkBatch { chunks, error: Some(error) },
        }
    }

    ChunkBatch { chunks, error: None }
}

/// Streams a range of a file, reading only as fast as the client receives.
fn stream_range(
    file: Arc<dyn Opened>,
    range: Range<u64>,
) -> mpsc::Receiver<Result<Bytes, BackendError>> {
    let (sender, receiver) = mpsc::channel(BUFFERED_CHUNKS);
    tokio::spawn(async move {
        let mut offset = range.start;
        let mut max_chunks = 1;
        while offset < range.end {
            // A thread handoff costs as much as reading a chunk, so reads are batched. The first
            // batch is one chunk to keep latency low.
            let Ok(permits) = sender.reserve_many(max_chunks).await else { break };
            let file = Arc::clone(&file);
            let end = range.end;
            let read = run_blocking(move || Ok(read_chunks(&*file, offset..end, max_chunks))).await;
            let ChunkBatch { chunks, error } =
                read.unwrap_or_else(|error| ChunkBatch { chunks: Vec::new(), error: Some(error) });
            offset += chunks.iter().map(|chunk| chunk.len() as u64).sum::<u64>();

            let has_failed = error.is_some();
            let results = chunks.into_iter().map(Ok).chain(error.map(Err));
            for (permit, chunk) in permits.zip(results) {
                permit.send(chunk);
            }
            if has_failed {
                break;
            }
            max_chunks = (max_chunks * 2).min(BUFFERED_CHUNKS / 2);
        }
    });
    receiver
}

/// Responds with one page of a directory's entries, starting after the cookie `after`. A cookie is
/// an opaque position in the directory, as in `readdir`.
async fn respond_with_listing(
    tree: Arc<dyn Tree>,
    path: Vec<u8>,
    after: u64,
    is_json: bool,
) -> HttpResult {
    let directory = path.clone();
    let entries = run_blocking(move || tree.list(&directory, after, PAGE_SIZE)).await?;
    let is_full = entries.len() >= PAGE_SIZE;
    let next = if is_full { entries.last().map(|last| last.cookie) } else { None };

    let lines = entries.into_iter().filter_map(|entry| {
        let found = entry.found?;
        let modified = humantime::format_rfc3339_seconds(found.modified).to_string();
        Some(Line {
            name: entry.name,
            is_directory: found.is_directory,
            size: (!found.is_directory).then_some(found.size),
            modified: Some(modified),
            cid: None,
        })
    });

    let display_path = format!("/files/{}", String::from_utf8_lossy(&path));
    let next = next.map(|cookie| format!("after={cookie}"));
    let page = Page { path: &display_path, cid: None, lines: lines.collect(), next };
    let mut response = if is_json { listing::json(&page) } else { listing::html(&page) };
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    Ok(response)
}
