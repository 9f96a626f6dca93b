//! Maps object store failures to backend errors, each with a hint for the operator.
//!
//! Requests are built by the opendal library and sent by Cairn's own HTTP client, the *transport*.
//! The transport records a [`Failure`] as the source of an opendal error. [`explain`] recovers it
//! and classifies it by the store's error code and HTTP status.

use std::error::Error as StdError;

use reqwest::header::HeaderMap;

use crate::error::{BackendError, ErrorKind};
use crate::http::client;
use crate::http::client::{TransportFailure, printable_excerpt};

/// S3's error code for an object that must be restored before it can be read.
pub(super) const ARCHIVED: &str = "InvalidObjectState";
/// The delay after a 429 response that names none.
const THROTTLED_DELAY_MS: u64 = 1000;

/// The HTTP statuses that callers compare with the result of [`status_of`].
pub(crate) mod http_status {
    pub(crate) const BAD_REQUEST: u16 = 400;
    pub(crate) const FORBIDDEN: u16 = 403;
    pub(crate) const NOT_FOUND: u16 = 404;
    pub(crate) const METHOD_NOT_ALLOWED: u16 = 405;
    pub(crate) const CONFLICT: u16 = 409;
    pub(crate) const PRECONDITION_FAILED: u16 = 412;
    pub(crate) const RANGE_NOT_SATISFIABLE: u16 = 416;
    pub(crate) const TOO_MANY_REQUESTS: u16 = 429;
    pub(crate) const NOT_IMPLEMENTED: u16 = 501;
}

/// The way in which a request failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The store returned an error: the HTTP status and the store's error code (such as
    /// `AccessDenied`), which is often empty.
    Status(u16, String),
    /// No response was received.
    NoResponse(TransportFailure),
    /// The response body was truncated.
    Short,
    /// The response body exceeds the size limit.
    TooLong,
    /// The store has accepted an upload, but reports another checksum.
    Mismatch,
}

/// A failed request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub(crate) struct Failure {
    pub cause: Cause,
    /// The message from the store or the operating system, on one line and without secrets.
    pub text: String,
    /// How long to wait before a retry, if the store asked for a delay or responded with 429.
    pub retry_after_ms: Option<u64>,
}

/// The kind of a failure, with advice for the operator.
#[derive(Clone, Copy)]
struct Diagnosis {
    kind: ErrorKind,
    hint: &'static str,
}

impl Diagnosis {
    fn new(kind: ErrorKind, hint: &'static str) -> Self {
        Self { kind, hint }
    }
}

fn source_chain<'e>(
    error: &'e (dyn StdError + 'static),
) -> impl Iterator<Item = &'e (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |error: &&'e (dyn StdError + 'static)| (**error).source())
}

impl Failure {
    pub fn new(cause: Cause, text: &str) -> Self {
        Self { cause, text: printable_excerpt(text), retry_after_ms: None }
    }

    /// Converts an error from sending the request or receiving the response headers.
    pub fn of_sending(error: reqwest::Error) -> Self {
        let (transport, text) = TransportFailure::of(error);
        Self { cause: Cause::NoResponse(transport), text, retry_after_ms: None }
    }

    /// Converts an error from reading the response body.
    pub fn of_reading(error: reqwest::Error) -> Self {
        let (transport, text) = TransportFailure::of(error);
        let cause = if transport == TransportFailure::Late {
            Cause::NoResponse(transport)
        } else {
            Cause::Short
        };
        Self { cause, text, retry_after_ms: None }
    }

    /// Parses an error response. `body` may be XML, JSON or empty.
    pub fn of_status(status: u16, body: &[u8], headers: &HeaderMap) -> Self {
        let body = String::from_utf8_lossy(body);
        // Azure sends its error code in a header, even if the response has no body.
        let code = element(&body, "Code").or_else(|| header_text(headers, "x-ms-error-code"));

        let mut code = code.unwrap_or_default();
        let mut text = element(&body, "Message").or_else(|| gcs_message(&body)).unwrap_or_default();
        // Garage and Backblaze B2 report an exhausted quota as a missing permission.
        let mentions_quota =
            text.contains("quota is reached") || text.contains("storage cap exceeded");
        if status == http_status::FORBIDDEN && mentions_quota {
            "QuotaExceeded".clone_into(&mut code);
        }

        if let Some(region) = header_text(headers, "x-amz-bucket-region") {
            text = format!("{text} (the bucket is in region {region})");
        }

        // Keep the first line only: Azure appends details that are meant for its support staff.
        let first_line = text.trim().lines().next().unwrap_or_default();
        let mut failure = Self::new(Cause::Status(status, printable_excerpt(&code)), first_line);
        failure.retry_after_ms = client::retry_after_ms(headers);
        if status == http_status::TOO_MANY_REQUESTS {
            failure.retry_after_ms.get_or_insert(THROTTLED_DELAY_MS);
        }
        failure
    }

    /// Returns whether the same request may succeed at once. A delay that the store asks for is
    /// left to the caller.
    pub fn is_transient(&self) -> bool {
        match self.cause {
            Cause::Status(500 | 502..=504, _) => {
                self.retry_after_ms.is_none() && self.kind() != ErrorKind::Full
            }
            Cause::NoResponse(TransportFailure::Broken) | Cause::Short => true,
            _ => false,
        }
    }

    /// Returns whether a server that has too many connections could fail in this way.
    pub fn may_be_connection_limit(&self) -> bool {
        match self.cause {
            Cause::Status(429 | 503, _) => self.retry_after_ms.is_none(),
            Cause::NoResponse(TransportFailure::Refused | TransportFailure::Broken) => true,
            _ => false,
        }
    }

    /// Returns whether the store has rejected a request, and names Object Lock as the reason.
    pub fn is_about_object_lock(&self) -> bool {
        matches!(self.cause, Cause::Status(400, _))
            && self.text.replace(' ', "").contains("ObjectLock")
    }

    /// Returns whether the object is in cold storage, and must be restored before it can be read.
    pub fn is_archived(&self) -> bool {
        let Cause::Status(_, code) = &self.cause else { return false };
        matches!(code.as_str(), ARCHIVED | "BlobArchived" | "BlobBeingRehydrated")
    }

    /// Wraps the failure in an opendal error. opendal uses the error's kind, and [`failure_of`]
    /// recovers its source.
    pub fn into_library(self) -> opendal::Error {
        use opendal::ErrorKind as Kind;

        let kind = match &self.cause {
            Cause::Status(401 | 403, _) => Kind::PermissionDenied,
            Cause::Status(404, code) if is_about_the_object(code) => Kind::NotFound,
            Cause::Status(304 | 412, _) => Kind::ConditionNotMatch,
            Cause::Status(416, _) => Kind::RangeNotSatisfied,
            Cause::Status(429 | 503, _) => Kind::RateLimited,
            _ => Kind::Unexpected,
        };
        opendal::Error::new(kind, self.text.clone()).set_source(self)
    }

    /// Returns the message, after the HTTP status and the store's error code if there are any.
    fn describe(&self) -> String {
        let Cause::Status(status, code) = &self.cause else { return self.text.clone() };
        let status = format!("HTTP {status}");
        let parts = [status.as_str(), code, &self.text];
        parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(" ")
    }

    /// Returns the error kind and the hint for the store at `location`.
    fn classify(&self, location: &str) -> Diagnosis {
        if let Cause::Status(status, _) = self.cause
            && location.starts_with("webdav")
            && let Some(diagnosis) = diagnose_webdav_status(status)
        {
            return diagnosis;
        }
        Diagnosis::new(self.kind(), self.hint())
    }

    /// Returns the corresponding backend error kind.
    fn kind(&self) -> ErrorKind {
        match &self.cause {
            // GCS has no error code for a checksum mismatch, and names it only in the message.
            Cause::Status(400, _) if self.text.contains("MD5 hash") => ErrorKind::Corrupt,
            Cause::Status(status, code) => diagnose_response(*status, code).kind,
            Cause::NoResponse(transport) => transport.kind(),
            Cause::Short | Cause::TooLong | Cause::Mismatch => ErrorKind::Corrupt,
        }
    }

    fn hint(&self) -> &'static str {
        match &self.cause {
            _ if self.is_about_object_lock() => "lock= needs a bucket with Object Lock enabled",
            Cause::Status(status, code) => diagnose_response(*status, code).hint,
            Cause::NoResponse(TransportFailure::Refused) => {
                "nothing is listening: check that the store is running and that the endpoint is \
                 correct"
            }
            Cause::NoResponse(transport) => transport.hint(),
            Cause::Short => "the response was truncated; retrying and verifying the copy",
            Cause::Mismatch => "the data was corrupted in transit; retrying",
            Cause::TooLong => "not an object store response: check the endpoint",
        }
    }
}

/// Returns the value of the header `name`, if it is present and is valid text.
fn header_text(headers: &HeaderMap, name: &str) -> Option<String> {
    let text = headers.get(name)?.to_str().ok()?;
    Some(text.to_owned())
}

/// Returns the text of the first element called `name` in a small XML document.
pub(crate) fn element(text: &str, name: &str) -> Option<String> {
    let (_, rest) = text.split_once(&format!("<{name}>"))?;
    let (inner, _) = rest.split_once(&format!("</{name}>"))?;
    let plain = inner.replace("&lt;", "<").replace("&gt;", ">").replace("&quot;", "\"");
    Some(plain.replace("&apos;", "'").replace("&amp;", "&"))
}

/// Extracts the message from a GCS error body (see "HTTP status and error codes for JSON").
fn gcs_message(text: &str) -> Option<String> {
    let value: serde_json::Value = serde_json::from_str(text).ok()?;
    value.get("error")?.get("message")?.as_str().map(str::to_owned)
}

/// Returns whether a 404 with this error code means that the object is missing. A response to HEAD
/// has no code.
fn is_about_the_object(code: &str) -> bool {
    matches!(
        code,
        "" | "NoSuchKey" | "NotFound" | "NoSuchObject" | "NoSuchVersion" | "BlobNotFound"
    )
}

/// Diagnoses the error codes that only Azure uses.
fn diagnose_azure_code(code: &str) -> Option<Diagnosis> {
    use ErrorKind::{Corrupt, Denied, Throttled, Timeout, Unavailable};

    Some(match code {
        "ContainerNotFound" | "ContainerBeingDeleted" => Diagnosis::new(
            Unavailable,
            "no such container: create it, or correct the name or account=",
        ),
        "AuthenticationFailed" | "AuthorizationFailure" | "InvalidAuthenticationInfo" => {
            Diagnosis::new(
                Denied,
                "the key does not match the account, the token has expired, or this network is \
                 blocked: check the key and the account's network rules",
            )
        }
        "AccountIsDisabled" | "ResourceNotFound" => Diagnosis::new(
            Unavailable,
            "the account does not exist or is disabled: correct account= or endpoint=",
        ),
        "BlobArchived" | "BlobBeingRehydrated" => Diagnosis::new(
            Unavailable,
            "the object is in the archive tier: rehydrate it before reading",
        ),
        "Md5Mismatch" | "Crc64Mismatch" => {
            Diagnosis::new(Corrupt, "the data was corrupted in transit; retrying")
        }
        "ServerBusy" => Diagnosis::new(Throttled, "rate limited: set requests= or parallel="),
        "OperationTimedOut" => Diagnosis::new(Timeout, "the store timed out; retrying"),
        _ => return None,
    })
}

/// Diagnoses the S3 error codes whose meaning does not depend on the HTTP status.
fn diagnose_s3_code(code: &str) -> Option<Diagnosis> {
    use ErrorKind::{Corrupt, Denied, Invalid, Unavailable};

    Some(match code {
        "NoSuchBucket" => Diagnosis::new(
            Unavailable,
            "no such bucket: create it, or correct the name or the endpoint",
        ),
        "InvalidAccessKeyId"
        | "NotSignedUp"
        | "UnrecognizedClientException"
        | "XAdminUserNotFound" => {
            Diagnosis::new(Denied, "unknown access key: check the credentials")
        }
        "SignatureDoesNotMatch" => Diagnosis::new(
            Denied,
            "the secret key is wrong, or a proxy modifies requests: check both",
        ),
        "ExpiredToken" | "InvalidToken" | "TokenRefreshRequired" | "ExpiredTokenException" => {
            Diagnosis::new(
                Denied,
                "the session token has expired: get a new one, then run `cairn backend recover`",
            )
        }
        "RequestTimeTooSkewed" => {
            Diagnosis::new(Denied, "this machine's clock is wrong: set it (NTP)")
        }
        "AuthorizationHeaderMalformed"
        | "PermanentRedirect"
        | "TemporaryRedirect"
        | "IllegalLocationConstraintException" => Diagnosis::new(
            Invalid,
            "the bucket is in another region: set region= and endpoint= to match",
        ),
        "InvalidStorageClass" => {
            Diagnosis::new(Invalid, "unsupported storage class: change storage_class=")
        }
        "BadDigest"
        | "XAmzContentChecksumMismatch"
        | "XAmzContentSHA256Mismatch"
        | "InvalidDigest"
        | "IncompleteBody" => {
            Diagnosis::new(Corrupt, "the data was corrupted in transit; retrying")
        }
        _ => return None,
    })
}

/// Diagnoses an error response. The store's error code generally takes precedence over the HTTP
/// status.
fn diagnose_response(status: u16, code: &str) -> Diagnosis {
    use ErrorKind::{
        Denied, Full, Invalid, NotFound, Other, Throttled, Timeout, Unavailable, Unsupported,
    };

    if let Some(diagnosis) = diagnose_azure_code(code).or_else(|| diagnose_s3_code(code)) {
        return diagnosis;
    }

    match (status, code) {
        (
            _,
            "QuotaExceeded"
            | "XMinioStorageFull"
            | "XMinioAdminBucketQuotaExceeded"
            | "InsufficientCapacity"
            | "TooManyBuckets",
        )
        | (507, _) => Diagnosis::new(Full, "the store is full: free space there, or add a backend"),
        (_, "SlowDown" | "TooManyRequests" | "RequestLimitExceeded" | "Throttling")
        | (429 | 503, _) => Diagnosis::new(Throttled, "rate limited: set requests= or parallel="),
        (_, "NotImplemented") | (405 | 501, _) => Diagnosis::new(
            Unsupported,
            "the store does not support this request: try conditional=0 or checksum=none",
        ),
        (_, "InvalidObjectState") => Diagnosis::new(
            Unavailable,
            "the object is archived: restore it, and use another storage class",
        ),
        (401 | 403, _) => Diagnosis::new(
            Denied,
            "access denied: check the credentials, the bucket policy and sse=",
        ),
        // The missing resource is something other than the requested object.
        (404, _) if !is_about_the_object(code) => {
            Diagnosis::new(Unavailable, "check the endpoint, the bucket and the credentials")
        }
        (404 | 410, _) => Diagnosis::new(NotFound, "not found"),
        (408, _) | (_, "RequestTimeout") => {
            Diagnosis::new(Timeout, "the store timed out waiting for the request")
        }
        (409, _) => Diagnosis::new(Other, "another writer is modifying the object; retrying"),
        (412, _) => Diagnosis::new(Other, "another writer modified the object; retrying"),
        (416, _) => Diagnosis::new(Invalid, "the object is shorter than the requested range"),
        (300..=399, _) => Diagnosis::new(
            Invalid,
            "unexpected redirect: set endpoint= and region= to the bucket's location",
        ),
        (413, _) | (_, "EntityTooLarge") => Diagnosis::new(
            Invalid,
            "the request is too large: raise the limit of the server or its proxy to 17 MiB, or \
             lower pack_size=",
        ),
        (400..=499, _) => {
            Diagnosis::new(Invalid, "the store rejected the request: check the settings in the URL")
        }
        _ => Diagnosis::new(Other, "server error; retrying"),
    }
}

/// Returns the [`Failure`] in the source chain of an opendal error, if any.
pub(crate) fn failure_of(error: &opendal::Error) -> Option<&Failure> {
    source_chain(error).find_map(|cause| cause.downcast_ref::<Failure>())
}

/// Returns the HTTP status of the store's error response, if there was one.
pub(crate) fn status_of(error: &opendal::Error) -> Option<u16> {
    match failure_of(error)?.cause {
        Cause::Status(status, _) => Some(status),
        _ => None,
    }
}

/// Returns whether a create-only write failed because the object exists. A 409 counts only with
/// Azure's `BlobAlreadyExists`; on S3 it signals a concurrent write.
pub(crate) fn already_exists(error: &opendal::Error) -> bool {
    failure_of(error).is_some_and(|failure| match &failure.cause {
        Cause::Status(412, _) => true,
        Cause::Status(409, code) => code == "BlobAlreadyExists",
        _ => false,
    })
}

/// Returns whether the status is one with which stores reject a feature that they lack.
pub(super) fn may_be_unsupported(error: &opendal::Error) -> bool {
    use http_status::{BAD_REQUEST, METHOD_NOT_ALLOWED, NOT_IMPLEMENTED};

    matches!(status_of(error), Some(BAD_REQUEST | METHOD_NOT_ALLOWED | NOT_IMPLEMENTED))
}

/// Returns whether the store responded with 429 and asked for at most a second's delay.
pub(super) fn is_briefly_throttled(error: &opendal::Error) -> bool {
    let delay = failure_of(error).and_then(|failure| failure.retry_after_ms);
    status_of(error) == Some(http_status::TOO_MANY_REQUESTS) && delay <= Some(THROTTLED_DELAY_MS)
}

pub(crate) fn is_archived(error: &opendal::Error) -> bool {
    failure_of(error).is_some_and(Failure::is_archived)
}

/// Returns whether the connection closed before a response arrived, leaving the outcome unknown.
pub(crate) fn is_broken(error: &opendal::Error) -> bool {
    failure_of(error)
        .is_some_and(|failure| failure.cause == Cause::NoResponse(TransportFailure::Broken))
}

/// Converts an opendal error to a backend error of the form `cannot ACTION LOCATION: cause; hint`.
pub(crate) fn explain(location: &str, action: &str, error: opendal::Error) -> BackendError {
    if let Some(cause) = source_chain(&error).find_map(|cause| cause.downcast_ref::<BackendError>())
    {
        return cause.duplicate().after(&format!("cannot {action} {location}"));
    }

    let failure = failure_of(&error);
    let text = match failure {
        Some(failure) => failure.describe(),
        None => printable_excerpt(error.message()),
    };
    let Diagnosis { kind, hint } = match failure {
        Some(failure) => failure.classify(location),
        None => classify_library_error(location, &error),
    };

    let mut explained =
        BackendError::new(kind, format!("cannot {action} {location}: {text}; {hint}"));
    // Keep only our own `Failure` as the source: opendal's error text may include headers.
    if let Some(failure) = failure {
        explained = explained.caused_by(failure.clone());
    }
    explained.retry_after_ms = failure.and_then(|failure| failure.retry_after_ms);
    explained
}

/// Like [`diagnose_library_error`], with a hint about credentials that suits the store at
/// `location`.
fn classify_library_error(location: &str, error: &opendal::Error) -> Diagnosis {
    let diagnosis = diagnose_library_error(error);

    // Signing errors read the same for every store, so choose the hint by URL scheme.
    if diagnosis.kind == ErrorKind::Denied
        && let Some(&(_, hint)) =
            MISSING_CREDENTIALS_HINTS.iter().find(|(scheme, _)| location.starts_with(scheme))
    {
        return Diagnosis { hint, ..diagnosis };
    }
    diagnosis
}

/// Hints for missing credentials by URL scheme, for stores other than S3.
const MISSING_CREDENTIALS_HINTS: [(&str, &str); 2] = [
    (
        "azblob:",
        "no credentials: write auth=file:PATH (of mode 0600) in the URL, with the line \
         AZURE_STORAGE_ACCOUNT_KEY=... or AZURE_STORAGE_SAS_TOKEN=..., or set one of them in the \
         environment",
    ),
    (
        "gcs:",
        "no credentials: use auth=file:PATH (of mode 0600) to supply a service account key, or \
         set GOOGLE_APPLICATION_CREDENTIALS",
    ),
];

/// Turns `NotFound` from a write into a retryable error.
///
/// The only resource that a write can miss is the upload itself. If the final response of a
/// multi-request upload is lost, GCS has already closed the session and returns 404 or 410. The
/// upload must then be restarted (see "Resumable uploads").
pub(crate) fn of_write(error: BackendError) -> BackendError {
    if error.kind != ErrorKind::NotFound {
        return error;
    }
    let message = format!("{}: the store aborted the upload", error.message);
    BackendError { kind: ErrorKind::Unavailable, message, ..error }
}

/// Returns the kind and hint for an error that opendal raised itself, or whose source it dropped.
fn diagnose_library_error(error: &opendal::Error) -> Diagnosis {
    use opendal::ErrorKind as Kind;

    match error.kind() {
        Kind::NotFound => Diagnosis::new(ErrorKind::NotFound, "not found"),
        Kind::PermissionDenied => Diagnosis::new(ErrorKind::Denied, "check the credentials"),
        Kind::RateLimited => Diagnosis::new(ErrorKind::Throttled, "rate limited"),
        Kind::ConfigInvalid | Kind::IsADirectory | Kind::NotADirectory => {
            Diagnosis::new(ErrorKind::Invalid, "check the settings in the URL")
        }
        Kind::Unsupported => {
            Diagnosis::new(ErrorKind::Unsupported, "the store does not support this request")
        }
        Kind::ConditionNotMatch | Kind::AlreadyExists => {
            Diagnosis::new(ErrorKind::Other, "another writer modified the object; retrying")
        }
        Kind::RangeNotSatisfied => {
            Diagnosis::new(ErrorKind::Invalid, "the object is shorter than the requested range")
        }
        _ if error.message().contains("sign") => Diagnosis::new(
            ErrorKind::Denied,
            "no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or write profile= \
             or auth=file: (of mode 0600) in the URL. A profile with sso_session is read only \
             through a credential_process, such as `aws configure export-credentials`",
        ),
        _ => {
            Diagnosis::new(ErrorKind::Corrupt, "the response does not match the request; retrying")
        }
    }
}

/// Returns the error kind and hint for statuses whose meaning in `WebDAV` differs from object
/// stores.
fn diagnose_webdav_status(status: u16) -> Option<Diagnosis> {
    Some(match status {
        300..=399 => Diagnosis::new(
            ErrorKind::Invalid,
            "unexpected redirect: use the final address (webdavs:// for TLS)",
        ),
        401 => Diagnosis::new(
            ErrorKind::Denied,
            "authentication failed: check the auth= credentials (some servers require an app \
             password)",
        ),
        403 => Diagnosis::new(
            ErrorKind::Denied,
            "check the folder's owner and permissions on the server",
        ),
        // rclone returns 405 for any failed write.
        405 => Diagnosis::new(
            ErrorKind::Other,
            "check that WebDAV is enabled for this folder, that it is writable and that its disk \
             is not full",
        ),
        413 => Diagnosis::new(
            ErrorKind::Invalid,
            "the request is too large: raise the server's limit (nginx: client_max_body_size) to \
             twice pack_size=, by default 16 MiB, or lower pack_size=",
        ),
        423 => Diagnosis::new(ErrorKind::Other, "locked by another client; retrying"),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reported(status: u16, body: &str) -> BackendError {
        let failure = Failure::of_status(status, body.as_bytes(), &HeaderMap::new());
        explain("s3://b at h", "read a block in", failure.into_library())
    }

    #[test]
    fn aborted_upload_is_retryable() {
        let failed = |kind| of_write(BackendError::new(kind, "HTTP 404"));
        assert!(!failed(ErrorKind::Denied).is_temporary());
        let aborted = failed(ErrorKind::NotFound);
        assert!(aborted.is_temporary() && aborted.message.contains("aborted the upload"));
    }

    fn xml(code: &str) -> String {
        format!(
            "<?xml version=\"1.0\"?><Error><Code>{code}</Code><Message>it &lt;said&gt; so</Message></Error>"
        )
    }

    #[test]
    fn http_status_maps_to_kind_and_hint() {
        use ErrorKind::{
            Corrupt, Denied, Full, Invalid, NotFound, Other, Throttled, Timeout, Unavailable,
            Unsupported,
        };

        for (status, code, kind, hint) in [
            (301, "PermanentRedirect", Invalid, "region="),
            (307, "", Invalid, "endpoint="),
            (400, "", Invalid, "settings"),
            (400, "AuthorizationHeaderMalformed", Invalid, "region="),
            (400, "BadDigest", Corrupt, "corrupted in transit"),
            (400, "ExpiredToken", Denied, "expired"),
            (400, "InvalidStorageClass", Invalid, "storage_class="),
            (400, "RequestTimeout", Timeout, "timed out"),
            (401, "", Denied, "credentials"),
            (403, "", Denied, "credentials"),
            (403, "AccessDenied", Denied, "policy"),
            (403, "InvalidAccessKeyId", Denied, "access key"),
            (403, "InvalidObjectState", Unavailable, "archive"),
            (403, "QuotaExceeded", Full, "add a backend"),
            (403, "RequestTimeTooSkewed", Denied, "clock"),
            (403, "SignatureDoesNotMatch", Denied, "secret key"),
            (404, "", NotFound, "not found"),
            (404, "NoSuchKey", NotFound, "not found"),
            (404, "NoSuchBucket", Unavailable, "create it"),
            (404, "XAdminUserNotFound", Denied, "access key"),
            (404, "NoSuchTenant", Unavailable, "credentials"),
            (405, "MethodNotAllowed", Unsupported, "does not support"),
            (408, "", Timeout, "timed out"),
            (409, "ConditionalRequestConflict", Other, "retrying"),
            (412, "PreconditionFailed", Other, "modified the object"),
            (416, "InvalidRange", Invalid, "shorter"),
            (429, "", Throttled, "requests="),
            (500, "InternalError", Other, "server error"),
            (501, "NotImplemented", Unsupported, "conditional=0"),
            (502, "", Other, "server error"),
            (503, "", Throttled, "requests="),
            (503, "SlowDown", Throttled, "requests="),
            (504, "", Other, "server error"),
            (507, "", Full, "add a backend"),
            (403, "AuthenticationFailed", Denied, "account's network rules"),
            (404, "BlobNotFound", NotFound, "not found"),
            (404, "ContainerNotFound", Unavailable, "no such container"),
            (404, "ResourceNotFound", Unavailable, "account="),
            (409, "BlobArchived", Unavailable, "archive tier"),
            (400, "Md5Mismatch", Corrupt, "corrupted in transit"),
            (503, "ServerBusy", Throttled, "requests="),
            (500, "OperationTimedOut", Timeout, "retrying"),
        ] {
            let error = reported(status, &xml(code));
            assert_eq!(error.kind, kind, "{status} {code}: {error}");
            assert!(error.message.contains(hint), "{status} {code}: {error}");
            assert!(error.message.contains(&status.to_string()), "{error}");
            assert!(error.message.contains("it <said> so"), "{error}");
            assert!(error.message.starts_with("cannot read a block in s3://b at h: "), "{error}");
            // A body that is not XML and has no error code still yields a one-line message.
            assert_eq!(reported(status, "<html>no").message.lines().count(), 1);
        }
    }

    #[test]
    fn exhausted_quota_is_full() {
        for (status, code, message) in [
            (403, "AccessDenied", "Forbidden: Bucket size quota is reached, maximum total size"),
            (403, "AccessDenied", "Cannot upload files, storage cap exceeded."),
            (400, "XMinioAdminBucketQuotaExceeded", "Bucket quota exceeded"),
        ] {
            let body = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
            assert_eq!(reported(status, &body).kind, ErrorKind::Full, "{message}");
        }
    }

    #[test]
    fn throttled_request_waits_a_second_by_default() {
        assert_eq!(reported(429, "").retry_after_ms, Some(1000));
    }

    #[test]
    fn transport_failure_maps_to_kind_and_hint() {
        use ErrorKind::{Corrupt, Invalid, Other, Timeout, Unavailable};

        for (cause, kind, hint) in [
            (Cause::NoResponse(TransportFailure::Refused), Unavailable, "running"),
            (Cause::NoResponse(TransportFailure::Name), Unavailable, "DNS"),
            (Cause::NoResponse(TransportFailure::Tls), Unavailable, "ca="),
            (Cause::NoResponse(TransportFailure::Plain), Unavailable, "does not speak TLS"),
            (Cause::NoResponse(TransportFailure::Late), Timeout, "network"),
            (Cause::NoResponse(TransportFailure::Broken), Other, "retrying"),
            (Cause::Short, Corrupt, "truncated; retrying"),
            (Cause::TooLong, Corrupt, "endpoint"),
            (Cause::NoResponse(TransportFailure::Unsent), Invalid, "settings"),
        ] {
            let failure = Failure::new(cause.clone(), "system's\nword");
            let error = explain("p", "reach", failure.into_library());
            assert_eq!(error.kind, kind, "{cause:?}");
            assert!(error.message.contains(hint), "{error}");
            assert_eq!(error.message.lines().count(), 1, "{error}");
        }
    }

    #[test]
    fn opendal_errors_map_to_kinds() {
        use opendal::ErrorKind as Kind;
        let of = |kind, text: &str| explain("p", "reach", opendal::Error::new(kind, text));
        let signing = of(Kind::Unexpected, "signing http request");
        assert_eq!(signing.kind, ErrorKind::Denied);
        assert!(signing.message.contains("auth=file:"), "{signing}");
        assert_eq!(of(Kind::NotFound, "x").kind, ErrorKind::NotFound);
        assert_eq!(of(Kind::ConfigInvalid, "x").kind, ErrorKind::Invalid);
        assert_eq!(of(Kind::Unexpected, "too little data").kind, ErrorKind::Corrupt);
    }
}
