//! Conditional and range requests (RFC 9110, sections 13 and 14).
//!
//! A client asks for a part of a response with `Range`. To learn whether its cached copy is
//! current, it sends that copy's modification time or its *entity tag*, the value of the `ETag`
//! header. The section numbers below refer to the RFC.

use std::ops::Range;
use std::time::SystemTime;

use axum::http::HeaderMap;
use axum::http::header::{IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_RANGE, RANGE};

/// Returns the value of a header, or `None` if it is absent or not printable ASCII.
fn header_text(headers: &HeaderMap, name: axum::http::HeaderName) -> Option<&str> {
    headers.get(name).and_then(|value| value.to_str().ok())
}

/// Parses the first byte range. Further ranges and other units are ignored (sections 14.2 and
/// 15.3.7). Returns `Err` if the range is unsatisfiable.
pub(super) fn range_of(headers: &HeaderMap, len: u64) -> Result<Option<Range<u64>>, ()> {
    match parse_first_range(headers, len) {
        Some(range) if range.is_empty() => Err(()),
        range => Ok(range),
    }
}

/// Returns the first requested range, limited to `len` bytes, which may leave it empty. Returns
/// `None` if the `Range` header is absent or invalid.
fn parse_first_range(headers: &HeaderMap, len: u64) -> Option<Range<u64>> {
    let ranges = header_text(headers, RANGE)?.strip_prefix("bytes=")?;
    let (first, last) = ranges.split(',').next()?.split_once('-')?;
    let first = first.trim();
    let last = last.trim();

    // `-N` requests the last N bytes.
    if first.is_empty() {
        let suffix_len: u64 = last.parse().ok()?;
        return Some(len.saturating_sub(suffix_len)..len);
    }

    // `N-` requests everything from N on, and `N-M` includes byte M.
    let start: u64 = first.parse().ok()?;
    if last.is_empty() {
        return Some(start..len);
    }
    let end = last.parse::<u64>().ok()?.saturating_add(1);
    (start < end).then_some(start..end.min(len))
}

/// Returns whether `If-Range` (13.1.5) permits a partial response. A date never matches, which is
/// safe because a full response is always valid.
pub(super) fn if_range_matches(headers: &HeaderMap, tag: &str) -> bool {
    header_text(headers, IF_RANGE).is_none_or(|client_tag| client_tag.trim() == tag)
}

/// Returns whether the client's cached copy is current, by entity tag (13.1.2) or otherwise by
/// modification time (13.1.3).
pub(super) fn is_not_modified(
    headers: &HeaderMap,
    tag: &str,
    modified: Option<SystemTime>,
) -> bool {
    let without_weak_marker = |tag: &str| tag.trim().trim_start_matches("W/").to_owned();
    if let Some(cached_tags) = header_text(headers, IF_NONE_MATCH) {
        return cached_tags.trim() == "*"
            || cached_tags
                .split(',')
                .any(|candidate| without_weak_marker(candidate) == without_weak_marker(tag));
    }

    let since = header_text(headers, IF_MODIFIED_SINCE)
        .and_then(|text| httpdate::parse_http_date(text).ok());

    // HTTP dates have a resolution of one second.
    let unix_seconds =
        |time: SystemTime| time.duration_since(SystemTime::UNIX_EPOCH).map(|d| d.as_secs());
    match (since.map(unix_seconds), modified.map(unix_seconds)) {
        (Some(Ok(since)), Some(Ok(modified))) => modified <= since,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use axum::http::{HeaderName, HeaderValue};

    use super::*;

    fn headers_with(name: HeaderName, text: &str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(name, HeaderValue::from_str(text).unwrap());
        headers
    }

    #[test]
    fn range_is_clamped_to_content_length() {
        for (text, expected) in [
            ("bytes=0-9", Ok(Some(0..10))),
            ("bytes=90-", Ok(Some(90..100))),
            ("bytes=-5", Ok(Some(95..100))),
            ("bytes=-500", Ok(Some(0..100))),
            ("bytes=99-500", Ok(Some(99..100))),
            ("bytes=100-", Err(())),
            ("bytes=-0", Err(())),
            ("bytes=0-1,5-6", Ok(Some(0..2))),
            ("bytes=9-1", Ok(None)),
            ("bytes=a-b", Ok(None)),
            ("bytes=-", Ok(None)),
            ("items=0-1", Ok(None)),
        ] {
            assert_eq!(range_of(&headers_with(RANGE, text), 100), expected, "{text}");
        }
        assert_eq!(range_of(&HeaderMap::new(), 100), Ok(None));
    }

    #[test]
    fn conditional_request_prefers_etag_over_date() {
        let modified = SystemTime::UNIX_EPOCH + Duration::from_millis(1_000_500);
        let is_cached = |headers: &HeaderMap| is_not_modified(headers, "\"a\"", Some(modified));
        for (text, expected) in [
            ("\"a\"", true),
            ("W/\"a\"", true),
            ("\"b\", \"a\"", true),
            ("*", true),
            ("\"b\"", false),
        ] {
            assert_eq!(is_cached(&headers_with(IF_NONE_MATCH, text)), expected, "{text}");
        }

        for (seconds, expected) in [(999, false), (1000, true), (1001, true)] {
            let date =
                httpdate::fmt_http_date(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds));
            assert_eq!(is_cached(&headers_with(IF_MODIFIED_SINCE, &date)), expected, "{seconds}");
        }

        // The entity tag takes precedence over the date.
        let mut both = headers_with(IF_NONE_MATCH, "\"b\"");
        let later = httpdate::fmt_http_date(modified + Duration::from_hours(1));
        both.insert(IF_MODIFIED_SINCE, HeaderValue::from_str(&later).unwrap());
        assert!(!is_cached(&both) && !is_cached(&HeaderMap::new()));
        assert!(
            if_range_matches(&HeaderMap::new(), "\"a\"")
                && if_range_matches(&headers_with(IF_RANGE, "\"a\""), "\"a\"")
        );
        assert!(!if_range_matches(&headers_with(IF_RANGE, "\"b\""), "\"a\""));
    }
}
