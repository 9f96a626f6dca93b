//! Builds gateway responses: content and cache headers, ranges and redirects.
//!
//! The gateway serves content that users have supplied. Every file therefore gets a media type that
//! browsers must not override by sniffing, and a policy that keeps its scripts from running.

use std::ops::Range;
use std::time::SystemTime;

use axum::body::Body;
use axum::http::header::{
    ACCEPT_RANGES, CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_LENGTH, CONTENT_RANGE,
    CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, LAST_MODIFIED, LOCATION, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use cairnfs_base::types::path_in_url;

use super::range::{if_range_matches, range_of};
use super::request::invalid;
use crate::ErrorKind;
use crate::node::error::HttpError;

/// `Cache-Control` for immutable content, which may be cached for about a year.
pub(crate) const CACHE_IMMUTABLE: HeaderValue =
    HeaderValue::from_static("public, max-age=29030400, immutable");

/// Like [`CACHE_IMMUTABLE`], for responses that shared caches must not store.
pub(crate) const CACHE_IMMUTABLE_PRIVATE: HeaderValue =
    HeaderValue::from_static("private, max-age=29030400, immutable");

/// Content Security Policy that stops user-supplied pages from running scripts or reading other
/// content on this origin.
const SANDBOX: HeaderValue = HeaderValue::from_static("sandbox");

/// Returns a permanent redirect to `path`.
pub(super) fn redirect(path: &str) -> Response {
    let location = HeaderValue::from_str(path).unwrap_or(HeaderValue::from_static("/"));
    (StatusCode::MOVED_PERMANENTLY, [(LOCATION, location)]).into_response()
}

pub(super) fn header_value(text: &str) -> Result<HeaderValue, HttpError> {
    HeaderValue::from_str(text).map_err(|error| invalid(format!("invalid header value: {error}")))
}

pub(super) fn disposition(is_attachment: bool, file_name: &str) -> Result<HeaderValue, HttpError> {
    header_value(&disposition_text(is_attachment, file_name))
}

/// Returns a `Content-Disposition` for any file name (RFC 6266).
pub fn disposition_text(is_attachment: bool, file_name: &str) -> String {
    let is_safe = |c: char| c == ' ' || c.is_ascii_graphic() && !"\"\\%".contains(c);
    let ascii: String = file_name.chars().map(|c| if is_safe(c) { c } else { '_' }).collect();
    let kind = if is_attachment { "attachment" } else { "inline" };
    if ascii == file_name {
        return format!("{kind}; filename=\"{ascii}\"");
    }
    // The name needs the extended parameter. The ASCII form stays as a fallback for old clients.
    let encoded = path_in_url(file_name.as_bytes()).replace('/', "%2F");
    format!("{kind}; filename=\"{ascii}\"; filename*=UTF-8''{encoded}")
}

/// Sets the headers of a response that is not a deserialized file.
pub(super) fn set_block_headers(
    response: &mut Response,
    file_name: &str,
    media_type: &'static str,
    etag: &str,
) -> Result<(), HttpError> {
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
    headers.insert(ETAG, header_value(etag)?);
    headers.insert(CACHE_CONTROL, CACHE_IMMUTABLE);
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    let is_attachment = true;
    headers.insert(CONTENT_DISPOSITION, disposition(is_attachment, file_name)?);
    Ok(())
}

/// Returns the requested byte range, if any. `Err` holds the 416 response for an unsatisfiable
/// range.
pub(super) fn requested_range(
    headers: &HeaderMap,
    len: u64,
    etag: &str,
) -> Result<Option<Range<u64>>, Response> {
    if !if_range_matches(headers, etag) {
        return Ok(None);
    }

    range_of(headers, len).map_err(|()| {
        let message = format!("range not satisfiable: the size is {len} bytes");
        let status = StatusCode::RANGE_NOT_SATISFIABLE;
        let mut response = HttpError::new(status, ErrorKind::Invalid, message).into_response();
        if let Ok(value) = HeaderValue::from_str(&format!("bytes */{len}")) {
            response.headers_mut().insert(CONTENT_RANGE, value);
        }
        response
    })
}

/// Builds the response for `len` bytes of content, honouring `Range`. `body` produces the selected
/// bytes.
pub(super) fn ranged_response(
    headers: &HeaderMap,
    len: u64,
    etag: &str,
    body: impl FnOnce(Range<u64>) -> Body,
) -> Response {
    let requested = match requested_range(headers, len, etag) {
        Ok(requested) => requested,
        Err(unsatisfiable) => return unsatisfiable,
    };
    let status = if requested.is_some() { StatusCode::PARTIAL_CONTENT } else { StatusCode::OK };
    let range = requested.unwrap_or(0..len);
    debug_assert!(range.start <= range.end && range.end <= len, "the range is outside the content");
    let content_range = format!("bytes {}-{}/{len}", range.start, range.end.saturating_sub(1));
    let content_length = range.end - range.start;

    let mut response = (status, body(range)).into_response();
    let response_headers = response.headers_mut();
    response_headers.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    response_headers.insert(CONTENT_LENGTH, HeaderValue::from(content_length));
    if status == StatusCode::PARTIAL_CONTENT
        && let Ok(content_range) = HeaderValue::from_str(&content_range)
    {
        response_headers.insert(CONTENT_RANGE, content_range);
    }
    response
}

/// Guesses the media type from the file name's extension.
fn content_type(name: &[u8]) -> HeaderValue {
    let name = String::from_utf8_lossy(name);
    let kind = mime_guess::from_path(&*name).first_or_octet_stream();
    let text =
        if kind.type_() == "text" { format!("{kind}; charset=utf-8") } else { kind.to_string() };
    HeaderValue::from_str(&text).unwrap_or(HeaderValue::from_static("application/octet-stream"))
}

/// Sets the content type, security and validator headers of a file response.
pub(super) fn set_file_headers(
    response: &mut Response,
    name: &[u8],
    etag: &str,
    modified: Option<SystemTime>,
) {
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, content_type(name));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(CONTENT_SECURITY_POLICY, SANDBOX);
    if let Ok(etag) = HeaderValue::from_str(etag) {
        headers.insert(ETAG, etag);
    }

    if let Some(time) = modified
        && let Ok(date) = HeaderValue::from_str(&httpdate::fmt_http_date(time))
    {
        headers.insert(LAST_MODIFIED, date);
    }
}
