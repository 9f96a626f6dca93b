//! The error response of a storage node or gateway.

use axum::Json;
use axum::http::header::{RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};

use crate::peer::wire;
use crate::peer::wire::ErrorBody;
use crate::{BackendError, ErrorKind};

/// Default value of the `Retry-After` header, in seconds.
const RETRY_AFTER_S: u64 = 5;

/// The result of a request handler.
pub(super) type HttpResult = Result<Response, HttpError>;

/// A backend error with its HTTP status.
#[derive(Debug)]
pub(super) struct HttpError {
    pub(super) status: StatusCode,
    pub(super) error: BackendError,
}

impl From<BackendError> for HttpError {
    fn from(error: BackendError) -> Self {
        let status = StatusCode::from_u16(wire::status_of(error.kind));
        Self { status: status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR), error }
    }
}

impl HttpError {
    pub(super) fn new(status: StatusCode, kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { status, error: BackendError::new(kind, message) }
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        let Self { status, error } = self;
        if status.is_server_error() {
            tracing::warn!(%error, kind = error.kind.as_str(), "a request failed");
        }

        let body = ErrorBody { kind: error.kind.as_str().to_owned(), message: error.message };
        let mut response = (status, Json(body)).into_response();
        let headers = response.headers_mut();
        if status == StatusCode::UNAUTHORIZED {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }

        if matches!(error.kind, ErrorKind::Throttled) {
            let wait = error.retry_after_ms.map_or(RETRY_AFTER_S, |ms| ms.div_ceil(1000));
            headers.insert(RETRY_AFTER, HeaderValue::from(wait));
        }
        response
    }
}
