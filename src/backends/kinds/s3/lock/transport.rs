//! Signs requests, after adding the retention headers to uploads.
//!
//! With `lock=`, every upload asks S3 Object Lock to retain the object until a date. opendal has no
//! options for that, and the headers must be covered by the signature. Requests are therefore
//! signed here instead of by opendal.

use std::time::{Duration, SystemTime};

use cairnfs_base::runtime::progress::unless_stalled;
use http::header::{CONTENT_LENGTH, HOST};
use http::{HeaderMap, HeaderValue, Method, Request, Response};
use opendal::raw::percent_encode_path;
use opendal::{
    Buffer, Error, ErrorKind, HttpBody, HttpTransport, HttpTransporter, OperationContext, Operator,
    Result,
};
use reqsign_aws_v4::{Credential, RequestSigner};
use reqsign_core::{Context, OsEnv, Signer};

use crate::kinds::object::error::element;
use crate::kinds::object::transport::Transport;
use crate::kinds::object::transport::checksums::{CONTENT_MD5, set_md5};
use crate::kinds::object_lock::retain_until;
use crate::kinds::s3::credentials::Credentials;
use crate::marker::{MARKER, SECOND_MARKER};

/// How long a request may go without progress.
const STALL_TIMEOUT: Duration = Duration::from_mins(2);
/// The folder of *scratch objects*: temporary objects whose uploads are not locked by default.
pub(super) const SCRATCH_FOLDER: &str = "tmp/";

/// The values of `lock=` and `lock_mode=`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Lock {
    pub period: Duration,
    pub mode: &'static str,
}

/// Returns whether the URL path `path` names a scratch object.
///
/// The backend's prefix may itself contain a folder named `tmp`, so only the object's parent folder
/// is checked. The marker files, which identify the backend, are directly in the prefix. They are
/// excluded by name, in case the prefix ends in `tmp`.
fn is_scratch(path: &str) -> bool {
    let folder = path.rsplit_once('/').map_or("", |(folder, _)| folder);
    let is_marker = [MARKER, SECOND_MARKER].iter().any(|name| path.ends_with(name));
    folder.ends_with("/tmp") && !is_marker
}

fn format_date(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string()
}

/// Returns the error for a request that could not be built.
pub(super) fn request_build_error(cause: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::new(ErrorKind::Unexpected, "cannot build or sign the request").set_source(cause)
}

/// Awaits `request`, and fails once it has made no progress for [`STALL_TIMEOUT`].
pub(super) async fn with_stall_timeout<T>(request: impl Future<Output = Result<T>>) -> Result<T> {
    let timed_out = || Err(Error::new(ErrorKind::Unexpected, "the request timed out"));
    unless_stalled(STALL_TIMEOUT, None, request).await.unwrap_or_else(timed_out)
}

/// A transport that signs each request, and locks the objects that it uploads.
#[derive(Clone)]
pub(crate) struct LockingTransport {
    pub(super) inner: Transport,
    signer: Signer<Credential>,
    pub(super) lock: Lock,
    /// The URL of the backend's prefix, with a slash at its end.
    root: String,
}

impl LockingTransport {
    pub(in crate::kinds::s3) fn new(
        inner: Transport,
        credentials: Credentials,
        region: &str,
        lock: Lock,
        root: String,
    ) -> Self {
        let context = Context::new().with_env(OsEnv);
        let context = context.with_http_send(HttpTransporter::new(inner.clone()));
        let signer = Signer::new(context, credentials, RequestSigner::new("s3", region));
        Self { inner, signer, lock, root }
    }

    /// Returns `operator`, which must not sign, with its requests sent through this transport.
    pub fn serve(&self, operator: Operator) -> Operator {
        let transporter = HttpTransporter::new(self.clone());
        operator.with_context(OperationContext::new().with_http_transport(transporter))
    }

    /// Returns the headers that lock an uploaded object until `until`.
    fn lock_headers(&self, until: SystemTime) -> Result<HeaderMap> {
        let mut headers = HeaderMap::new();
        let until = HeaderValue::try_from(format_date(until)).map_err(request_build_error)?;
        headers.insert("x-amz-object-lock-retain-until-date", until);
        headers.insert("x-amz-object-lock-mode", HeaderValue::from_static(self.lock.mode));
        Ok(headers)
    }

    /// Sends a request for the object `key`, and reads the whole response.
    async fn send(
        &self,
        method: Method,
        key: &str,
        query: &str,
        headers: HeaderMap,
        body: String,
    ) -> Result<Response<Buffer>> {
        let url = format!("{}{}{query}", self.root, percent_encode_path(key));
        let request = Request::builder().method(method).uri(url).header(CONTENT_LENGTH, body.len());
        let mut request = request.body(Buffer::from(body)).map_err(request_build_error)?;
        request.headers_mut().extend(headers);
        with_stall_timeout(Box::pin(async {
            let (parts, mut body) = self.fetch(request).await?.into_parts();
            Ok(Response::from_parts(parts, body.to_buffer().await?))
        }))
        .await
    }

    /// Writes a scratch object with a lock of its own. Returns its version, if the store names one.
    pub(super) async fn put_locked(
        &self,
        key: &str,
        text: &str,
        until: SystemTime,
    ) -> Result<Option<String>> {
        let response =
            self.send(Method::PUT, key, "", self.lock_headers(until)?, text.into()).await?;
        let version = response.headers().get("x-amz-version-id");
        Ok(version.and_then(|id| id.to_str().ok()).map(str::to_owned))
    }

    /// Sets the end of the lock of an existing object (`PutObjectRetention`).
    pub(super) async fn set_retention(&self, key: &str, until: SystemTime) -> Result<()> {
        let body = format!(
            "<Retention xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"><Mode>{}</Mode>\
             <RetainUntilDate>{}</RetainUntilDate></Retention>",
            self.lock.mode,
            format_date(until)
        );
        self.send(Method::PUT, key, "?retention", HeaderMap::new(), body).await.map(drop)
    }

    /// Returns the end of an object's lock, if the response has one.
    pub(super) async fn retention(&self, key: &str) -> Result<Option<SystemTime>> {
        let response =
            self.send(Method::GET, key, "?retention", HeaderMap::new(), String::new()).await?;
        let xml = response.body().to_vec();
        let until = element(&String::from_utf8_lossy(&xml), "RetainUntilDate");
        Ok(until.and_then(|text| humantime::parse_rfc3339(&text).ok()))
    }

    /// Deletes one version permanently. A store must reject this while the version is locked.
    pub(super) async fn delete_version(&self, key: &str, version: &str) -> Result<()> {
        let query = format!("?versionId={}", percent_encode_path(version));
        self.send(Method::DELETE, key, &query, HeaderMap::new(), String::new()).await.map(drop)
    }
}

impl HttpTransport for LockingTransport {
    async fn fetch(&self, request: Request<Buffer>) -> Result<Response<HttpBody>> {
        let (mut parts, body) = request.into_parts();
        if parts.method == Method::PUT {
            // S3 requires a checksum on requests that set a retention date.
            if !parts.headers.contains_key("x-amz-checksum-crc32c") {
                set_md5(&mut parts, CONTENT_MD5, "", &body.to_bytes());
            }

            // A PUT with a query, such as `?retention`, is not an upload.
            if parts.uri.query().is_none() && !is_scratch(parts.uri.path()) {
                let until = retain_until(SystemTime::now(), self.lock.period);
                parts.headers.extend(self.lock_headers(until)?);
            }
        }

        let expires_in = None;
        self.signer.sign(&mut parts, expires_in).await.map_err(request_build_error)?;
        parts.headers.remove(HOST);
        self.inner.fetch(Request::from_parts(parts, body)).await
    }
}
