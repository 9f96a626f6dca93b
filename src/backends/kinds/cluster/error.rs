//! Maps failures of the IPFS Cluster REST API to [`BackendError`]s with hints.
//!
//! The API reports most failures as HTTP 500 with `{"code": .., "message": ..}`, so errors are
//! classified by their message text. The patterns match v1.1.6. Errors from a peer's Kubo node are
//! relayed in the same format.

use reqwest::StatusCode;
use serde::Deserialize;

use crate::error::{BackendError, ErrorKind};
use crate::http::client::printable_excerpt;
use crate::http::error::{ErrorHints, of_status};

pub(super) static HINTS: ErrorHints = ErrorHints {
    server: "an IPFS Cluster",
    message: of_message,
    response: of_response,
    refused: "nothing is listening: start `ipfs-cluster-service daemon`, or use the address in its \
         restapi.http_listen_multiaddress",
    denied: "access denied: supply a user from its restapi.basic_auth_credentials, or a token from \
         its /token, with auth=file:/path",
    other: "not an IPFS Cluster REST API: use the port of restapi.http_listen_multiaddress (9094)",
    redirected: "unexpected redirect: use the final address (ipfs-cluster+https:// for TLS)",
    long: "a proxy rejects request bodies of 3 MiB: raise its limit (client_max_body_size)",
    bad_gateway: "a proxy cannot reach it: start `ipfs-cluster-service daemon`",
};

#[derive(Debug, Deserialize)]
struct ErrorBody {
    message: String,
}

/// Returns whether `error` means that the pin being queried or removed does not exist.
pub(super) fn is_not_pinned(error: &BackendError) -> bool {
    error.kind == ErrorKind::NotFound && error.message.contains("pinset")
}

/// Classifies an error message from the cluster or from a peer's Kubo node.
pub(super) fn of_message(location: &str, text: &str) -> BackendError {
    let mentions = |pattern: &str| text.contains(pattern);
    let (kind, hint) = if mentions("not part of the pinset") {
        (ErrorKind::NotFound, "")
    } else if mentions("not enough peers") || mentions("not enough allocations") {
        (
            ErrorKind::Unavailable,
            ": too few peers are online or have free space: check `ipfs-cluster-ctl health \
             alerts`, or lower replication_min=",
        )
    } else if mentions("no space left on device") || mentions("disk quota exceeded") {
        (ErrorKind::Full, ": free space on that disk, or run `ipfs-cluster-ctl ipfs gc`")
    } else if mentions("follower") {
        (ErrorKind::ReadOnly, ": use a peer that has write access")
    } else if mentions("unpinning is disallowed") {
        (ErrorKind::Denied, ": set ipfs_connector.ipfshttp.unpin_disable to false there")
    } else if mentions("replication factor") {
        (ErrorKind::Invalid, ": check replication_min= and replication_max=")
    } else if mentions("all destinations") || mentions("failed to put blocks") {
        (
            ErrorKind::Unavailable,
            ": no peer's Kubo node accepted the block: check that they are running",
        )
    } else if mentions("connection refused") || mentions("no such host") || mentions("dial backoff")
    {
        (ErrorKind::Unavailable, ": a peer or its Kubo node is not running")
    } else if mentions("deadline exceeded") || mentions("i/o timeout") || mentions("timed out") {
        (ErrorKind::Timeout, "")
    } else if mentions("read-only file system") {
        (ErrorKind::ReadOnly, ": a disk there is mounted read-only")
    } else if mentions("permission denied") {
        (ErrorKind::Denied, ": check the owner of its files")
    } else if mentions("too many open files") {
        (ErrorKind::Throttled, ": raise its open file limit")
    } else if mentions("context canceled") || mentions("shutting down") || mentions("shutdown") {
        (ErrorKind::Unavailable, ": it seems to be shutting down")
    } else {
        (ErrorKind::Other, "")
    };
    BackendError::new(kind, format!("{location} reported: {}{hint}", printable_excerpt(text)))
}

/// Converts an unsuccessful response to an error.
fn of_response(
    location: &str,
    status: StatusCode,
    retry_after_ms: Option<u64>,
    body: &[u8],
) -> BackendError {
    if let Ok(ErrorBody { message }) = serde_json::from_slice(body) {
        let message_error = of_message(location, &message);
        // The message takes precedence over the status for 500, which says nothing, and for 400 and
        // 404 if the message was recognized.
        let prefers_message = match status {
            StatusCode::INTERNAL_SERVER_ERROR => true,
            StatusCode::BAD_REQUEST => message_error.kind != ErrorKind::Other,
            StatusCode::NOT_FOUND => message_error.kind == ErrorKind::NotFound,
            _ => false,
        };
        if prefers_message {
            return message_error;
        }
        if status == StatusCode::BAD_REQUEST {
            return BackendError::new(ErrorKind::Invalid, message_error.message);
        }
    }

    of_status(&HINTS, location, status, retry_after_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classifies_cluster_error_messages() {
        for (text, kind) in [
            ("pin is not part of the pinset", ErrorKind::NotFound),
            ("not enough peers to allocate CID. Needed at least: 2.", ErrorKind::Unavailable),
            ("write /x: no space left on device", ErrorKind::Full),
            ("this peer is configured to be in follower mode", ErrorKind::ReadOnly),
            ("ipfs unpinning is disallowed by configuration on this peer", ErrorKind::Denied),
            ("cluster.replication_factor_min: replication factor", ErrorKind::Invalid),
            ("dial tcp 127.0.0.1:5001: connect: connection refused", ErrorKind::Unavailable),
            ("context deadline exceeded", ErrorKind::Timeout),
            ("open /x: read-only file system", ErrorKind::ReadOnly),
            ("open /x: permission denied", ErrorKind::Denied),
            ("accept: too many open files", ErrorKind::Throttled),
            ("something new", ErrorKind::Other),
        ] {
            let error = of_message("h", text);
            assert_eq!(error.kind, kind, "{text}");
            assert!(error.message.starts_with("h reported: "), "{error}");
            let body = format!(r#"{{"code":500,"message":"{text}"}}"#);
            let reported =
                of_response("h", StatusCode::INTERNAL_SERVER_ERROR, None, body.as_bytes());
            assert_eq!(reported.kind, kind, "{text}");
        }

        assert!(is_not_pinned(&of_message("h", "pin is not part of the pinset")));
        let long = of_message("h", &"x\n".repeat(1000));
        assert!(long.message.len() < 400 && !long.message.contains('\n'));
    }

    #[test]
    fn cluster_status_maps_to_hint() {
        for (status, kind, hint) in [
            (301, ErrorKind::Invalid, "ipfs-cluster+https://"),
            (400, ErrorKind::Invalid, "something"),
            (401, ErrorKind::Denied, "basic_auth_credentials"),
            (403, ErrorKind::Denied, "auth=file:"),
            (404, ErrorKind::Invalid, "9094"),
            (405, ErrorKind::Invalid, "9094"),
            (408, ErrorKind::Timeout, "proxy"),
            (413, ErrorKind::Invalid, "client_max_body_size"),
            (418, ErrorKind::Invalid, "request"),
            (429, ErrorKind::Throttled, "requests="),
            (500, ErrorKind::Other, "something"),
            (502, ErrorKind::Unavailable, "daemon"),
            (503, ErrorKind::Throttled, "overloaded"),
            (504, ErrorKind::Timeout, "proxy"),
            (507, ErrorKind::Full, "out of space"),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            let error =
                of_response("h", status, Some(7000), br#"{"code":1,"message":"something"}"#);
            assert_eq!(error.kind, kind, "{status}");
            assert!(error.message.contains(hint), "{error}");
            let has_retry_after = matches!(kind, ErrorKind::Throttled | ErrorKind::Unavailable);
            assert_eq!(error.retry_after_ms, has_retry_after.then_some(7000), "{status}");
        }

        let gone = br#"{"code":404,"message":"pin is not part of the pinset"}"#;
        assert!(is_not_pinned(&of_response("h", StatusCode::NOT_FOUND, None, gone)));
        assert_eq!(
            of_response("h", StatusCode::BAD_GATEWAY, None, b"<html>").kind,
            ErrorKind::Unavailable
        );
    }
}
