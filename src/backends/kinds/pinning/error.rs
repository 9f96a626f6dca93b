//! Maps failures of a pinning service and its gateway to [`BackendError`]s with hints.
//!
//! A service responds with `{"error": {"reason": .., "details": ..}}` (Pinning Service API 1.0.0,
//! Failure). The HTTP status determines the error kind, except that `reason` can indicate an
//! exhausted quota. The text is passed on to the user.

use reqwest::StatusCode;
use serde::Deserialize;

use crate::error::{BackendError, ErrorKind};
use crate::http::client::printable_excerpt;
use crate::http::error::{ErrorHints, of_gateway_status, of_message, of_status};

/// Error hints for the Pinning Service API.
pub(super) static HINTS: ErrorHints = ErrorHints {
    server: "a pinning service",
    message: of_message,
    response: of_response,
    refused: "nothing is listening: check the host and port",
    denied: "access denied: supply your account's token with auth=file:/path",
    other: "not a Pinning Service API: use the base URL of the `pins` endpoint",
    redirected: "unexpected redirect: use the final address (pinning+https:// for TLS)",
    long: "a proxy rejected the request body as too large: raise its limit",
    bad_gateway: "a proxy cannot reach it",
};

/// Error hints for the gateway.
pub(super) static GATEWAY_HINTS: ErrorHints = ErrorHints {
    server: "a gateway",
    message: of_message,
    response: |location, status, retry_after_ms, _body| {
        of_gateway_status(&GATEWAY_HINTS, location, status, retry_after_ms)
    },
    refused: "nothing is listening: check gateway=",
    denied: "the gateway denied access: set gateway= to one that serves blocks without \
         authentication",
    other: "not a gateway: set gateway= to one that serves /ipfs/",
    redirected: "unexpected redirect from the gateway: set gateway= to the final address",
    long: "a proxy rejected the request body as too large: raise its limit",
    bad_gateway: "a proxy cannot reach the gateway",
};

#[derive(Debug, Deserialize)]
struct ErrorBody {
    error: Reason,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Reason {
    reason: String,
    details: String,
}

/// Converts an unsuccessful response of the API to an error.
fn of_response(
    location: &str,
    status: StatusCode,
    retry_after_ms: Option<u64>,
    body: &[u8],
) -> BackendError {
    let mut error = of_status(&HINTS, location, status, retry_after_ms);
    let Ok(ErrorBody { error: Reason { reason, details } }) = serde_json::from_slice(body) else {
        return error;
    };

    let quota_words = ["INSUFFICIENT_FUNDS", "QUOTA", "LIMIT", "FULL"];
    let mentions_quota =
        status.is_client_error() && quota_words.iter().any(|word| reason.contains(word));
    error.kind = match status {
        // The body has the API's error format, so this 404 is not from an unrelated server.
        StatusCode::NOT_FOUND => ErrorKind::NotFound,
        // The reason of a rate limit may say "LIMIT", but it does not mean that the account is
        // full.
        StatusCode::TOO_MANY_REQUESTS => error.kind,
        _ if mentions_quota => ErrorKind::Full,
        StatusCode::BAD_REQUEST | StatusCode::CONFLICT => ErrorKind::Invalid,
        _ => error.kind,
    };

    let reported = if details.is_empty() { reason } else { format!("{reason}: {details}") };
    let advice = if mentions_quota && error.kind == ErrorKind::Full {
        "; the account is out of space"
    } else if error.kind == ErrorKind::Denied {
        "; supply your account's token with auth=file:/path"
    } else {
        ""
    };
    error.message =
        format!("{location} answered {status}: {}{advice}", printable_excerpt(&reported));
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_status_maps_to_hint() {
        for (status, kind, hint) in [
            (301, ErrorKind::Invalid, "pinning+https://"),
            (400, ErrorKind::Invalid, "request"),
            (401, ErrorKind::Denied, "auth=file:"),
            (403, ErrorKind::Denied, "auth=file:"),
            (404, ErrorKind::Invalid, "`pins` endpoint"),
            (408, ErrorKind::Timeout, "proxy"),
            (429, ErrorKind::Throttled, "requests="),
            (500, ErrorKind::Other, "failed"),
            (502, ErrorKind::Unavailable, "proxy"),
            (503, ErrorKind::Throttled, "overloaded"),
            (504, ErrorKind::Timeout, "proxy"),
            (507, ErrorKind::Full, "out of space"),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            let error = of_response("h", status, Some(7000), b"<html>");
            assert_eq!(error.kind, kind, "{status}");
            assert!(error.message.contains(hint), "{error}");
            let has_retry_after = matches!(kind, ErrorKind::Throttled | ErrorKind::Unavailable);
            assert_eq!(error.retry_after_ms, has_retry_after.then_some(7000), "{status}");
        }
    }

    #[test]
    fn service_error_details_are_reported() {
        for (status, reason, kind, hint) in [
            (400, "BAD_REQUEST", ErrorKind::Invalid, "more"),
            (401, "UNAUTHORIZED", ErrorKind::Denied, "auth=file:"),
            (404, "NOT_FOUND", ErrorKind::NotFound, "more"),
            (409, "INSUFFICIENT_FUNDS", ErrorKind::Full, "account"),
            (409, "SOMETHING_ELSE", ErrorKind::Invalid, "more"),
            (422, "PIN_QUOTA_EXCEEDED", ErrorKind::Full, "account"),
            (429, "RATE_LIMIT", ErrorKind::Throttled, "more"),
            (500, "INTERNAL_SERVER_ERROR", ErrorKind::Other, "more"),
        ] {
            let body = format!(r#"{{"error":{{"reason":"{reason}","details":"more"}}}}"#);
            let status = StatusCode::from_u16(status).unwrap();
            let error = of_response("h", status, Some(7000), body.as_bytes());
            assert_eq!(error.kind, kind, "{status} {reason}");
            assert!(error.message.contains(reason) && error.message.contains(hint), "{error}");
            assert_eq!(error.retry_after_ms, (status == 429).then_some(7000));
        }

        let gone = |status| {
            (GATEWAY_HINTS.response)("h", StatusCode::from_u16(status).unwrap(), None, b"").kind
        };
        assert!([404, 410, 412].iter().all(|status| gone(*status) == ErrorKind::NotFound));
        assert_eq!(gone(403), ErrorKind::Denied);
    }
}
