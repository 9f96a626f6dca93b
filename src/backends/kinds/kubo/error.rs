//! Maps Kubo RPC failures to [`BackendError`]s with hints.
//!
//! Kubo reports almost every failure as HTTP 500 with
//! `{"Message": .., "Code": .., "Type": "error"}`, so errors are classified by their message text.
//! The patterns match Kubo v0.41.0.

use reqwest::StatusCode;
use serde::Deserialize;

use crate::error::{BackendError, ErrorKind};
use crate::http::client::printable_excerpt;
use crate::http::error::{ErrorHints, of_status};

/// Error hints for the Kubo RPC.
pub(crate) static HINTS: ErrorHints = ErrorHints {
    server: "a Kubo",
    message: of_message,
    response: of_response,
    refused: "nothing is listening: start `ipfs daemon`, or use the address in its Addresses.API",
    denied: "access denied: use auth=file:/path to supply the secret of an API.Authorizations \
         entry whose AllowedPaths include /api/v0, or version, block, dag, pin and repo/stat",
    other: "not a Kubo RPC API: use the port of Addresses.API (5001), not the gateway port",
    redirected: "unexpected redirect: use the final address (ipfs+https:// for TLS)",
    long: "a proxy rejects request bodies of 8 MiB: raise its limit (client_max_body_size)",
    bad_gateway: "a proxy cannot reach Kubo: start `ipfs daemon`",
};

/// The body of a Kubo error response.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ErrorBody {
    pub(crate) message: String,
}

fn reports_missing_block(text: &str) -> bool {
    text.contains("ipld: could not find") || text.contains("block was not found locally")
}

fn reports_missing_pin(text: &str) -> bool {
    text.contains("not pinned") || text.contains("was not recursively pinned")
}

/// Returns whether `error` means that the pin being queried, removed or replaced does not exist.
pub(crate) fn is_not_pinned(error: &BackendError) -> bool {
    error.kind == ErrorKind::NotFound && reports_missing_pin(&error.message)
}

/// Classifies a Kubo error message taken from a response body, a streamed line or a trailer.
pub(crate) fn of_message(location: &str, text: &str) -> BackendError {
    let mentions = |pattern: &str| text.contains(pattern);
    let (kind, advice) = if reports_missing_block(text) || reports_missing_pin(text) {
        (ErrorKind::NotFound, "")
    } else if mentions("no space left on device") || mentions("disk quota exceeded") {
        (ErrorKind::Full, ": free space on the disk of its repo, or run `ipfs repo gc` there")
    } else if mentions("read-only file system") {
        (ErrorKind::ReadOnly, ": the disk of its repo is mounted read-only")
    } else if mentions("permission denied") {
        (ErrorKind::Denied, ": Kubo cannot write to its repo; check the owner of its files")
    } else if mentions("block in storage has different hash")
        || mentions("mismatch in content integrity")
    {
        (ErrorKind::Corrupt, ": its repo is damaged; `ipfs repo verify` lists the affected blocks")
    } else if mentions("deadline exceeded") {
        (ErrorKind::Timeout, "")
    } else if mentions("too many open files") {
        (ErrorKind::Throttled, ": raise the daemon's open file limit (IPFS_FD_MAX)")
    } else if mentions("closed") || mentions("shutting down") || mentions("context canceled") {
        (ErrorKind::Unavailable, ": it seems to be shutting down")
    } else {
        (ErrorKind::Other, "")
    };
    BackendError::new(kind, format!("{location} reported: {}{advice}", printable_excerpt(text)))
}

/// Converts a non-200 response to an error.
pub(crate) fn of_response(
    location: &str,
    status: StatusCode,
    retry_after_ms: Option<u64>,
    body: &[u8],
) -> BackendError {
    if let Ok(ErrorBody { message }) = serde_json::from_slice(body)
        && (status == StatusCode::INTERNAL_SERVER_ERROR || status == StatusCode::BAD_REQUEST)
    {
        let mut error = of_message(location, &message);
        if status == StatusCode::BAD_REQUEST && error.kind == ErrorKind::Other {
            error.kind = ErrorKind::Invalid;
        }
        return error;
    }

    of_status(&HINTS, location, status, retry_after_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classifies_kubo_error_messages() {
        for (text, kind) in [
            (
                "block was not found locally (offline): ipld: could not find bafy",
                ErrorKind::NotFound,
            ),
            ("path 'bafy' is not pinned", ErrorKind::NotFound),
            ("not pinned or pinned indirectly", ErrorKind::NotFound),
            ("'from' cid was not recursively pinned already", ErrorKind::NotFound),
            ("write /x: no space left on device", ErrorKind::Full),
            ("open /x: read-only file system", ErrorKind::ReadOnly),
            ("open /x: permission denied", ErrorKind::Denied),
            ("block in storage has different hash than requested", ErrorKind::Corrupt),
            ("mismatch in content integrity, expected: a, got: b", ErrorKind::Corrupt),
            ("context deadline exceeded", ErrorKind::Timeout),
            ("open /x: too many open files", ErrorKind::Throttled),
            ("leveldb: closed", ErrorKind::Unavailable),
            ("something new", ErrorKind::Other),
        ] {
            let error = of_message("ipfs://h", text);
            assert_eq!(error.kind, kind, "{text}");
            assert!(error.message.starts_with("ipfs://h reported: "), "{error}");
            let body = format!(r#"{{"Message":"{text}","Code":0,"Type":"error"}}"#);
            let reported =
                of_response("ipfs://h", StatusCode::INTERNAL_SERVER_ERROR, None, body.as_bytes());
            assert_eq!(reported.kind, kind, "{text}");
        }

        assert!(is_not_pinned(&of_message("h", "path 'x' is not pinned")));
        assert!(!is_not_pinned(&of_message("h", "ipld: could not find x")));
        let long = of_message("h", &"x\n".repeat(1000));
        assert!(long.message.len() < 400 && !long.message.contains('\n'));
    }

    #[test]
    fn http_status_maps_to_hint() {
        for (status, kind, hint) in [
            (301, ErrorKind::Invalid, "ipfs+https://"),
            (400, ErrorKind::Invalid, "request"),
            (401, ErrorKind::Denied, "auth=file:"),
            (403, ErrorKind::Denied, "API.Authorizations"),
            (404, ErrorKind::Invalid, "Addresses.API"),
            (405, ErrorKind::Invalid, "gateway"),
            (408, ErrorKind::Timeout, "proxy"),
            (413, ErrorKind::Invalid, "client_max_body_size"),
            (429, ErrorKind::Throttled, "requests="),
            (500, ErrorKind::Other, "failed"),
            (502, ErrorKind::Unavailable, "ipfs daemon"),
            (503, ErrorKind::Throttled, "overloaded"),
            (504, ErrorKind::Timeout, "proxy"),
            (507, ErrorKind::Full, "out of space"),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            let error = of_response("ipfs://h", status, Some(7000), b"<html>");
            assert_eq!(error.kind, kind, "{status}");
            assert!(error.message.contains(hint), "{error}");
            let has_retry_after = matches!(kind, ErrorKind::Throttled | ErrorKind::Unavailable);
            assert_eq!(error.retry_after_ms, has_retry_after.then_some(7000), "{status}");
        }

        let body = br#"{"Message":"argument \"cid\" is required","Code":1,"Type":"error"}"#;
        let error = of_response("h", StatusCode::BAD_REQUEST, None, body);
        assert_eq!(error.kind, ErrorKind::Invalid);
    }
}
