//! API errors as RFC 9457 problem details (`application/problem+json`).
//!
//! Every failed request is answered with a [`Problem`]. Its [`ProblemCode`] is stable, so clients
//! can match on it, and decides the HTTP status and the default hint. An [`Error`] of the volume
//! converts to the problem that corresponds to its [`ErrorCode`].

use axum::http::header::{CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use cairnfs_base::types::error::{Error, ErrorCode, PathError};
use serde::Serialize;
use utoipa::ToSchema;

/// Value of the `Retry-After` header, in seconds.
const RETRY_AFTER_S: u64 = 5;

/// Declares each code once: variant, name, status, hint.
macro_rules! codes {
    ($($variant:ident, $name:literal, $status:ident, $hint:literal;)*) => {
        /// The kind of a problem. Clients match on the names, so they must never change.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum ProblemCode {
            $(#[doc = $hint] $variant,)*
        }

        impl ProblemCode {
            /// Every problem code.
            #[cfg(test)]
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// Returns the name used in the `code` field.
            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// Returns the HTTP status for this code.
            #[must_use]
            pub fn status(self) -> StatusCode {
                match self { $(Self::$variant => StatusCode::$status,)* }
            }

            /// Returns the default hint for this code.
            #[must_use]
            pub fn hint(self) -> &'static str {
                match self { $(Self::$variant => $hint,)* }
            }
        }
    };
}

codes! {
    Usage, "usage", BAD_REQUEST, "see /api/openapi.json for the parameters of each request";
    Unauthenticated, "unauthenticated", UNAUTHORIZED, "send `Authorization: Bearer TOKEN` (`cairn token create NAME` creates one), or sign in with `cairn open`";
    Forbidden, "forbidden", FORBIDDEN, "use a token with a higher role: `cairn token create NAME --role ROLE`";
    CrossOrigin, "cross_origin", FORBIDDEN, "a session can make changes only from the dashboard; other clients must send a token";
    NotFound, "not_found", NOT_FOUND, "/api/openapi.json lists the endpoints";
    Method, "method_not_allowed", METHOD_NOT_ALLOWED, "the Allow header lists the supported methods";
    Busy, "busy", CONFLICT, "retry after the conflicting operation has finished";
    Degraded, "degraded", CONFLICT, "GET /api/replication/status shows which backend is unavailable";
    Changed, "precondition_failed", PRECONDITION_FAILED, "fetch the resource again and send its current `ETag`";
    TooLarge, "too_large", PAYLOAD_TOO_LARGE, "send a smaller request";
    MediaType, "unsupported_media_type", UNSUPPORTED_MEDIA_TYPE, "send the Content-Type listed in /api/openapi.json";
    UnknownHost, "unknown_host", MISDIRECTED_REQUEST, "use an IP address or localhost, or add the name to http.hosts in cairn.toml and remount";
    TooMany, "too_many_requests", TOO_MANY_REQUESTS, "send fewer concurrent requests";
    Failed, "failed", INTERNAL_SERVER_ERROR, "see daemon.log in the volume for details";
    Damaged, "damaged", INTERNAL_SERVER_ERROR, "run `cairn fsck` to find the damage and how to repair it";
    Ending, "ending", SERVICE_UNAVAILABLE, "the volume is being unmounted; retry once it is mounted again";
    Timeout, "timeout", GATEWAY_TIMEOUT, "work that has started continues; check again later";
}

/// An error response in RFC 9457 format.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct Problem {
    /// Always `about:blank`; `code` identifies the kind of problem.
    #[serde(rename = "type")]
    kind: &'static str,
    /// HTTP reason phrase.
    title: &'static str,
    /// HTTP status code.
    status: u16,
    /// Description of the error.
    pub detail: String,
    /// Stable, machine-readable error code.
    #[schema(value_type = String, example = "not_found")]
    pub code: ProblemCode,
    /// Suggested next step.
    pub hint: String,
    /// The same error in the format of the Pinning Service API.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(ignore)]
    error: Option<Reason>,
}

/// The `error` object of the IPFS Pinning Service API.
#[derive(Debug, Clone, Serialize)]
struct Reason {
    reason: &'static str,
    details: String,
}

impl Serialize for ProblemCode {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl Problem {
    /// Creates a problem with the default hint for `code`.
    pub fn new(code: ProblemCode, detail: impl Into<String>) -> Self {
        let status = code.status();
        Self {
            kind: "about:blank",
            title: status.canonical_reason().unwrap_or_default(),
            status: status.as_u16(),
            detail: detail.into(),
            code,
            hint: code.hint().to_owned(),
            error: None,
        }
    }

    /// Adds the `error` object that the Pinning Service API specifies for failures.
    #[must_use]
    pub fn for_pins(self) -> Self {
        let reason = self.code.as_str();
        Self { error: Some(Reason { reason, details: self.detail.clone() }), ..self }
    }

    /// Replaces the default hint.
    #[must_use]
    pub fn hint(self, hint: impl Into<String>) -> Self {
        Self { hint: hint.into(), ..self }
    }
}

/// Returns the problem for invalid input.
pub(crate) fn usage(detail: impl std::fmt::Display) -> Problem {
    Problem::new(ProblemCode::Usage, detail.to_string())
}

/// Returns the problem for a failure that has no more specific [`ErrorCode`].
fn general_failure(failure: Error) -> Problem {
    match failure.condition {
        None => Problem::new(ProblemCode::Failed, failure),
        Some(PathError::NotADirectory | PathError::IsADirectory | PathError::NameTooLong) => {
            usage(failure).hint("check the path; GET /api/tree lists a directory")
        }
        Some(PathError::ReadOnly) => {
            let default_hint =
                "use a path outside .snapshots, on a volume that is mounted read-write";
            Problem::new(ProblemCode::Busy, failure.problem())
                .hint(failure.hint().unwrap_or(default_hint))
        }
        Some(PathError::QuotaExceeded) => Problem::new(ProblemCode::TooLarge, failure)
            .hint("delete files or raise the quota; GET /api/quotas lists the quotas"),
    }
}

impl From<Error> for Problem {
    fn from(failure: Error) -> Self {
        let code = match failure.code {
            ErrorCode::Failed => return general_failure(failure),
            ErrorCode::Usage => ProblemCode::Usage,
            ErrorCode::NotFound => ProblemCode::NotFound,
            ErrorCode::Degraded => ProblemCode::Degraded,
            ErrorCode::Busy => ProblemCode::Busy,
            ErrorCode::Damaged => ProblemCode::Damaged,
            ErrorCode::Changed => ProblemCode::Changed,
            ErrorCode::Denied => ProblemCode::Forbidden,
        };
        // For the other codes, the API's default hint replaces that of the error.
        let keeps_own_hint = matches!(code, ProblemCode::Busy | ProblemCode::Forbidden);
        let hint = match failure.hint() {
            Some(own) if keeps_own_hint => own.to_owned(),
            _ => code.hint().to_owned(),
        };
        Self::new(code, failure).hint(hint)
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let status = self.code.status();
        if status.is_server_error() {
            tracing::warn!(code = self.code.as_str(), detail = %self.detail, "a request failed");
        }

        let is_retryable = matches!(self.code, ProblemCode::TooMany | ProblemCode::Ending);
        // Strings and numbers always serialize.
        let body = serde_json::to_vec(&self).unwrap_or_default();
        let mut response = (status, body).into_response();
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        if status == StatusCode::UNAUTHORIZED {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }

        if is_retryable {
            headers.insert(RETRY_AFTER, HeaderValue::from(RETRY_AFTER_S));
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hint_does_not_turn_a_client_error_into_a_server_error() {
        let error = PathError::ReadOnly.at("heal on a follower").with_hint("run it elsewhere");
        let problem = Problem::from(error);
        assert_eq!((problem.status, problem.hint.as_str()), (409, "run it elsewhere"));
    }

    #[test]
    fn busy_error_keeps_its_own_hint() {
        let error = cairnfs_base::types::error::busy("there is no leader")
            .with_hint("see the cluster's status");
        assert_eq!(Problem::from(error).hint, "see the cluster's status");
    }

    #[test]
    fn problem_codes_are_unique_and_have_hints() {
        let mut names: Vec<&str> = ProblemCode::ALL.iter().map(|code| code.as_str()).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), ProblemCode::ALL.len());

        for code in ProblemCode::ALL {
            assert!(code.status().is_client_error() || code.status().is_server_error());
            assert!(!code.hint().is_empty());
        }

        let body = serde_json::to_value(Problem::new(ProblemCode::NotFound, "no pin")).unwrap();
        assert_eq!((&body["code"], &body["status"]), (&"not_found".into(), &404.into()));
        assert_eq!((&body["type"], &body["title"]), (&"about:blank".into(), &"Not Found".into()));
    }
}
