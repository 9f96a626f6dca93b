//! Maps failures of Pinata's APIs and gateway to [`BackendError`]s with hints.
//!
//! Pinata responds with `{"error": {"code": .., "message": ..}}` or `{"error": TEXT}`;
//! docs.pinata.cloud does not list the possible errors. The HTTP status determines the error kind,
//! except that keywords in the text can indicate a plan or quota limit. The text is passed on to
//! the user.

use reqwest::StatusCode;
use serde_json::Value;

use crate::error::{BackendError, ErrorKind};
use crate::http::client::printable_excerpt;
use crate::http::error::{ErrorHints, HttpStatus, of_gateway_status, of_message, of_status};

/// Error hints for the Files API.
pub(super) static API_HINTS: ErrorHints = ErrorHints {
    server: "Pinata's API",
    message: of_message,
    response: of_response,
    refused: "nothing is listening: check api=",
    denied: "access denied: supply an API key that can read and write files (org:files:read, \
         org:files:write) with auth=file:/path",
    other: "not a Files API: set api= to the base URL of the `files` endpoint",
    redirected: "unexpected redirect: set api= to the final address",
    long: "the request was rejected as too large: check for a proxy",
    bad_gateway: "a proxy cannot reach it",
};

/// Error hints for the upload API.
pub(super) static UPLOAD_HINTS: ErrorHints = ErrorHints {
    server: "Pinata's uploads",
    refused: "nothing is listening: check uploads=",
    other: "not an upload API: set uploads= to the base URL of the `files` endpoint",
    redirected: "unexpected redirect: set uploads= to the final address",
    long: "the archive is too large: check that this is Pinata's upload API and that no proxy \
         limits it",
    ..API_HINTS
};

/// Error hints for the gateway.
pub(super) static GATEWAY_HINTS: ErrorHints = ErrorHints {
    server: "a gateway",
    message: of_message,
    response: |location, status, retry_after_ms, _body| {
        of_gateway_status(&GATEWAY_HINTS, location, status, retry_after_ms)
    },
    refused: "nothing is listening: check gateway=",
    denied: "the gateway denied access: check that it belongs to the account; if it has a gateway \
         key, set gateway_auth=file:/path",
    other: "not a gateway: set gateway= to one that serves /ipfs/",
    redirected: "unexpected redirect from the gateway: set gateway= to the final address",
    long: "a proxy rejected the request as too large",
    bad_gateway: "a proxy cannot reach the gateway",
};

/// Returns whether the gateway rejected the requested content, as opposed to the credentials (401).
pub(super) fn is_refused(error: &BackendError) -> bool {
    error.source_as() == Some(&HttpStatus(StatusCode::FORBIDDEN))
}

/// Extracts the error text from a response body. Returns `None` if it is not in Pinata's format.
fn error_text(body: &[u8]) -> Option<String> {
    let value: Value = serde_json::from_slice(body).ok()?;
    let error = value.get("error")?;
    if let Some(text) = error.as_str() {
        return Some(text.to_owned());
    }

    let parts: Vec<&str> = ["reason", "message", "details"]
        .into_iter()
        .filter_map(|key| error.get(key)?.as_str())
        .collect();
    Some(parts.join(": "))
}

/// Converts an unsuccessful response of the API to an error.
fn of_response(
    location: &str,
    status: StatusCode,
    retry_after_ms: Option<u64>,
    body: &[u8],
) -> BackendError {
    let mut error = of_status(&API_HINTS, location, status, retry_after_ms);
    let Some(text) = error_text(body) else { return error };
    let lowercase = text.to_ascii_lowercase();
    let mentions_quota =
        ["limit", "quota", "storage", "exceed"].iter().any(|word| lowercase.contains(word));
    let mentions_plan =
        ["plan", "paid", "upgrade", "feature"].iter().any(|word| lowercase.contains(word));
    let is_out_of_space =
        status == StatusCode::PAYMENT_REQUIRED || (status.is_client_error() && mentions_quota);

    let advice = match status {
        StatusCode::NOT_FOUND => {
            // The body has Pinata's error format, so the file is missing rather than the endpoint.
            error.kind = ErrorKind::NotFound;
            ""
        }
        // The text of a rate limit may say "limit", but it does not mean that the account is full.
        StatusCode::TOO_MANY_REQUESTS => return error,
        _ if status.is_client_error() && mentions_plan => {
            error.kind = ErrorKind::Denied;
            "; archives (CAR) require a paid plan"
        }
        _ if is_out_of_space => {
            error.kind = ErrorKind::Full;
            "; the account is out of space"
        }
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
            "; supply an API key that can read and write files with auth=file:/path"
        }
        _ => "",
    };
    error.message = format!("{location} answered {status}: {}{advice}", printable_excerpt(&text));
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http_status_maps_to_hint() {
        for (status, body, kind, hint) in [
            (301, "", ErrorKind::Invalid, "api="),
            (400, r#"{"error":{"code":400,"message":"bad car"}}"#, ErrorKind::Invalid, "bad car"),
            (401, "", ErrorKind::Denied, "auth=file:"),
            (401, r#"{"error":"Not Authorized"}"#, ErrorKind::Denied, "auth=file:"),
            (402, r#"{"error":{"message":"pay"}}"#, ErrorKind::Full, "out of space"),
            (403, r#"{"error":{"reason":"PAID_FEATURE_ONLY"}}"#, ErrorKind::Denied, "plan"),
            (403, r#"{"error":{"message":"storage exceeded"}}"#, ErrorKind::Full, "out of space"),
            (404, "<html>", ErrorKind::Invalid, "api="),
            (404, r#"{"error":{"message":"no file"}}"#, ErrorKind::NotFound, "no file"),
            (413, "", ErrorKind::Invalid, "proxy"),
            (429, r#"{"error":{"message":"limit"}}"#, ErrorKind::Throttled, "requests="),
            (500, r#"{"error":{"message":"oops"}}"#, ErrorKind::Other, "oops"),
            (502, "", ErrorKind::Unavailable, "proxy"),
            (503, "", ErrorKind::Throttled, "overloaded"),
            (504, "", ErrorKind::Timeout, "proxy"),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            let error = of_response("h", status, Some(7000), body.as_bytes());
            assert_eq!(error.kind, kind, "{status} {body}");
            assert!(error.message.contains(hint), "{error}");
            let has_retry_after = matches!(kind, ErrorKind::Throttled | ErrorKind::Unavailable);
            assert_eq!(error.retry_after_ms, has_retry_after.then_some(7000), "{status}");
        }

        let gone = |status| {
            (GATEWAY_HINTS.response)("h", StatusCode::from_u16(status).unwrap(), None, b"")
        };
        assert!([404, 410, 412].iter().all(|status| gone(*status).kind == ErrorKind::NotFound));
        assert!(gone(403).message.contains("gateway_auth="));
        assert!(is_refused(&gone(403)) && !is_refused(&gone(401)) && !is_refused(&gone(404)));
    }
}
