//! Maps HTTP statuses and transport failures to backend errors.
//!
//! The status or failure determines the [`ErrorKind`]. The message ends with a hint. Each kind of
//! server supplies its own in [`ErrorHints`].

use reqwest::StatusCode;

use super::client::{TransportFailure, causes, printable_excerpt};
use crate::error::{BackendError, ErrorKind};

/// Error mapping and hints for one kind of server. Each function takes the backend's address as its
/// first argument.
#[derive(Debug)]
pub struct ErrorHints {
    /// Name of the server in messages, such as `a Kubo`.
    pub server: &'static str,
    /// Maps an error message from a response body, a streamed line or a trailer.
    pub message: fn(&str, &str) -> BackendError,
    /// Maps an unsuccessful response, given its status, retry delay in milliseconds and body.
    pub response: fn(&str, StatusCode, Option<u64>, &[u8]) -> BackendError,
    /// Hint for a refused connection.
    pub refused: &'static str,
    /// Hint for rejected credentials (401, 403).
    pub denied: &'static str,
    /// Hint for a response from a different kind of service (404, 405).
    pub other: &'static str,
    /// Hint for a redirect (3xx).
    pub redirected: &'static str,
    /// Hint for a request body that exceeds a proxy's limit (413).
    pub long: &'static str,
    /// Hint for a proxy that cannot reach the server (502).
    pub bad_gateway: &'static str,
}

/// The source of an error that a response's status determined.
#[derive(Debug, PartialEq, thiserror::Error)]
#[error("HTTP {0}")]
pub(crate) struct HttpStatus(pub StatusCode);

/// Returns whether `error` reports a missing block.
pub(crate) fn is_absent(error: &BackendError) -> bool {
    error.kind == ErrorKind::NotFound
}

/// Maps an HTTP status to an error without inspecting the body.
pub(crate) fn of_status(
    hints: &ErrorHints,
    location: &str,
    status: StatusCode,
    retry_after_ms: Option<u64>,
) -> BackendError {
    let (kind, hint) = match status.as_u16() {
        401 | 403 => (ErrorKind::Denied, hints.denied),
        404 | 405 => (ErrorKind::Invalid, hints.other),
        300..=399 => (ErrorKind::Invalid, hints.redirected),
        408 | 504 => (ErrorKind::Timeout, "the server or a proxy timed out"),
        413 => (ErrorKind::Invalid, hints.long),
        429 => (ErrorKind::Throttled, "rate limited: set requests= or parallel="),
        502 => (ErrorKind::Unavailable, hints.bad_gateway),
        503 => (ErrorKind::Throttled, "the server is overloaded"),
        507 => (ErrorKind::Full, "the server is out of space"),
        400..=499 => (ErrorKind::Invalid, "the server rejected the request"),
        _ => (ErrorKind::Other, "it failed"),
    };

    let mut error = BackendError::new(kind, format!("{location} answered {status}: {hint}"));
    if matches!(kind, ErrorKind::Throttled | ErrorKind::Unavailable) {
        error.retry_after_ms = retry_after_ms;
    }
    error.caused_by(HttpStatus(status))
}

/// Maps a request that produced no complete response.
pub(crate) fn of_transport(
    hints: &ErrorHints,
    location: &str,
    error: reqwest::Error,
) -> BackendError {
    // If reading the request body failed locally, report that error.
    let body_error =
        causes(&error).into_iter().find_map(|cause| cause.downcast_ref::<BackendError>());
    if let Some(body_error) = body_error {
        return body_error.duplicate();
    }

    let (failure, text) = TransportFailure::of(error);
    let hint = match failure {
        TransportFailure::Refused => hints.refused,
        _ => failure.hint(),
    };
    BackendError::new(failure.kind(), format!("{location}: {text}; {hint}"))
}

/// Wraps an error message from a server whose messages do not reveal the kind of failure.
pub(crate) fn of_message(location: &str, text: &str) -> BackendError {
    BackendError::new(ErrorKind::Other, format!("{location} reported: {}", printable_excerpt(text)))
}

/// Maps the status of an IPFS gateway.
///
/// A gateway reports a missing block as 404, 410 or 412. It uses 412 when the request forbids
/// fetching from other peers (Path Gateway specification, `Cache-Control: only-if-cached`).
pub(crate) fn of_gateway_status(
    hints: &ErrorHints,
    location: &str,
    status: StatusCode,
    retry_after_ms: Option<u64>,
) -> BackendError {
    if matches!(status.as_u16(), 404 | 410 | 412) {
        return BackendError::new(ErrorKind::NotFound, format!("{location} answered {status}"));
    }
    of_status(hints, location, status, retry_after_ms)
}
