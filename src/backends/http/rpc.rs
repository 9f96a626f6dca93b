//! A streaming HTTP client for the Kubo RPC API and similar services.
//!
//! Kubo is the reference IPFS node. All its calls use POST. A 200 response can still end in an
//! error, reported in the `X-Stream-Error` trailer or in a line of the body. A truncated body is a
//! transport error. Dropping a future closes its connection.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use cairnfs_base::runtime::SecretSource;
use cairnfs_base::runtime::progress::Transfer;
use cairnfs_base::types::Secret;
use cairnfs_base::types::error::Result;
use http_body::Body as _;
use parking_lot::RwLock;
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use reqwest::{Body, Client, Method, Response, StatusCode, Url};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::address::Address;
use super::error::ErrorHints;
use super::multipart::ChunkedBody;
use super::rejections::{Login, PAUSE_NOTE};
use super::send_queues::SendQueues;
use super::{client, error, multipart};
use crate::error::{BackendError, ErrorKind};
use crate::pacing::{admit_download, admit_request};

/// Maximum size in bytes of a response line, and of any response other than a block.
const LINE_MAX: usize = 1 << 20;
/// The slowest transfer that a request's timeout allows.
const MIN_BYTES_PER_SECOND: u64 = 32 << 10;

/// A client for one server.
pub(crate) struct Rpc {
    hints: &'static ErrorHints,
    client: Client,
    queues: SendQueues,
    base: Url,
    /// The server's address for messages.
    location: String,
    /// Where the secret is read from (`auth=`).
    secret_source: Option<SecretSource>,
    /// Header that carries the secret verbatim, in place of `Authorization`.
    key_header: Option<HeaderName>,
    secret: RwLock<Option<HeaderValue>>,
    /// Set when the server rejects the secret, so that `renew` reloads it.
    is_secret_rejected: AtomicBool,
    /// The limit for each request, including its response body.
    timeout: Option<Duration>,
}

fn invalid(message: String) -> BackendError {
    BackendError::new(ErrorKind::Invalid, message)
}

/// Returns the arguments of a Kubo command, followed by `offline=true`.
fn with_offline_flag<'a>(arguments: &[(&'a str, &'a str)]) -> Vec<(&'a str, &'a str)> {
    [arguments, &[("offline", "true")]].concat()
}

/// Builds the header value from `bearer:TOKEN`, `basic:USER:PASSWORD` or a bare token. With
/// `is_verbatim`, the secret is used unchanged instead.
fn secret_header_value(secret: &Secret, is_verbatim: bool) -> Result<HeaderValue> {
    if is_verbatim {
        client::secret_header(secret.expose().trim())
    } else {
        client::authorization(secret)
    }
}

/// Reads the secret from `source`, if there is one, and builds its header value. May block.
fn load_secret(
    source: Option<&SecretSource>,
    is_verbatim: bool,
    location: &str,
) -> Result<Option<HeaderValue>, BackendError> {
    let Some(source) = source else { return Ok(None) };
    let secret = source.read_token().and_then(|secret| secret_header_value(&secret, is_verbatim));
    secret.map(Some).map_err(|reason| {
        BackendError::new(
            ErrorKind::Denied,
            format!("{location}: cannot load the auth= credentials: {reason}"),
        )
    })
}

impl Rpc {
    /// Creates a client without sending a request. Blocks while reading the secret from a file or
    /// program.
    ///
    /// # Errors
    /// `Denied` if the secret cannot be read; `Invalid` for bad certificates.
    pub fn new(address: &Address) -> Result<Self, BackendError> {
        let location = address.shown();
        let secret = load_secret(address.auth.as_ref(), address.key_header().is_some(), &location)?;
        if secret.is_some() && address.is_unencrypted() {
            tracing::warn!(backend = %location, "the auth= credentials are sent unencrypted; use TLS (+https)");
        }
        Self::with_secret(address, secret)
    }

    /// Returns a client with the same secret and a separate connection pool.
    ///
    /// # Errors
    /// `Invalid` for bad certificates.
    pub fn with_new_client(&self, address: &Address) -> Result<Self, BackendError> {
        Self::with_secret(address, self.secret.read().clone())
    }

    fn with_secret(address: &Address, secret: Option<HeaderValue>) -> Result<Self, BackendError> {
        let location = address.shown();
        let base = Url::parse(&address.base())
            .map_err(|error| invalid(format!("{location} is not a valid address: {error}")))?;
        let queues = SendQueues::default();
        let client = client::client(address.ca.as_deref(), address.is_loopback(), &queues)
            .map_err(|reason| invalid(format!("{location}: {reason}")))?;
        let secret_source = address.auth.clone();
        let secret = RwLock::new(secret);

        let key_header = address.key_header().map(HeaderName::from_static);
        let hints = address.error_hints();
        let is_secret_rejected = AtomicBool::new(false);
        Ok(Self {
            hints,
            client,
            queues,
            base,
            location,
            secret_source,
            key_header,
            secret,
            is_secret_rejected,
            timeout: None,
        })
    }

    /// Sets a timeout for each request. This suits a service whose operations have a far longer
    /// deadline than a single request should take.
    #[cfg_attr(not(feature = "filecoin"), expect(dead_code))]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self }
    }

    /// Returns the address for display, without secrets.
    pub fn location(&self) -> &str {
        &self.location
    }

    /// Returns the base URL of the API.
    pub fn base(&self) -> &Url {
        &self.base
    }

    /// Reloads the secret if the server rejected it, so that rotated credentials take effect
    /// without reopening the backend.
    pub async fn renew(&self) -> Result<(), BackendError> {
        let Some(source) = &self.secret_source else { return Ok(()) };
        if !self.is_secret_rejected.load(Ordering::Acquire) {
            return Ok(());
        }

        let source = source.clone();
        let location = self.location.clone();
        let is_verbatim = self.key_header.is_some();
        let reload = move || load_secret(Some(&source), is_verbatim, &location);
        let reloaded = tokio::task::spawn_blocking(reload)
            .await
            .map_err(|cause| BackendError::new(ErrorKind::Other, cause.to_string()))?;
        *self.secret.write() = reloaded?;
        self.is_secret_rejected.store(false, Ordering::Release);
        Ok(())
    }

    /// Sends a Kubo command with `offline=true`, so that Kubo never fetches from the IPFS network.
    pub async fn command(
        &self,
        path: &str,
        arguments: &[(&str, &str)],
    ) -> Result<RpcResponse, BackendError> {
        self.request(Method::POST, path, &with_offline_flag(arguments)).await
    }

    /// Like [`Self::command`], with a multipart form as the body.
    pub async fn command_with_form(
        &self,
        path: &str,
        arguments: &[(&str, &str)],
        form: ChunkedBody,
    ) -> Result<RpcResponse, BackendError> {
        self.post_form(path, &with_offline_flag(arguments), form).await
    }

    /// Sends a request with exactly the given arguments and no body.
    pub async fn request(
        &self,
        method: Method,
        path: &str,
        arguments: &[(&str, &str)],
    ) -> Result<RpcResponse, BackendError> {
        let body = None;
        self.exchange(method, path, arguments, &[], body).await
    }

    /// Sends a POST request with a multipart form as the body.
    pub async fn post_form(
        &self,
        path: &str,
        arguments: &[(&str, &str)],
        form: ChunkedBody,
    ) -> Result<RpcResponse, BackendError> {
        let body = (multipart::CONTENT_TYPE, Body::wrap(form));
        self.exchange(Method::POST, path, arguments, &[], Some(body)).await
    }

    /// Sends a POST request with a JSON body.
    pub async fn post_json<T: Serialize + Sync>(
        &self,
        path: &str,
        value: &T,
    ) -> Result<RpcResponse, BackendError> {
        let text = serde_json::to_vec(value).map_err(|error| invalid(error.to_string()))?;
        let body = ("application/json", Body::from(text));
        self.exchange(Method::POST, path, &[], &[], Some(body)).await
    }

    /// Sends a request with extra headers and an optional `(content type, body)`.
    pub async fn exchange(
        &self,
        method: Method,
        path: &str,
        arguments: &[(&str, &str)],
        headers: &[(HeaderName, &str)],
        body: Option<(&'static str, Body)>,
    ) -> Result<RpcResponse, BackendError> {
        let data_bytes = 0;
        self.transfer(data_bytes, method, path, arguments, headers, body).await
    }

    /// Like [`Self::exchange`], and extends the timeout for `bytes` of data in either direction.
    pub async fn transfer(
        &self,
        bytes: usize,
        method: Method,
        path: &str,
        arguments: &[(&str, &str)],
        headers: &[(HeaderName, &str)],
        body: Option<(&'static str, Body)>,
    ) -> Result<RpcResponse, BackendError> {
        let mut url = self.base.join(path).map_err(|error| {
            invalid(format!("{}: invalid request path {path}: {error}", self.location))
        })?;
        if !arguments.is_empty() {
            url.query_pairs_mut().extend_pairs(arguments);
        }

        let secret = self.secret.read().clone();
        let login = secret.as_ref().and_then(|secret| self.login(secret));
        if login.is_some_and(Login::is_paused) {
            self.is_secret_rejected.store(true, Ordering::Release);
            return Err(self.paused_login_error());
        }

        let mut request = self.client.request(method, url);
        if let Some(secret) = secret {
            request = request.header(self.key_header.clone().unwrap_or(AUTHORIZATION), secret);
        }

        for (name, value) in headers {
            request = request.header(name, *value);
        }

        if let Some((content_type, body)) = body {
            request = request.header(CONTENT_TYPE, content_type).body(body);
        }

        if let Some(timeout) = self.timeout {
            let transfer_time = Duration::from_secs(bytes as u64 / MIN_BYTES_PER_SECOND);
            request = request.timeout(timeout + transfer_time);
        }

        admit_request().await;
        let response = self
            .queues
            .send(request)
            .await
            .map_err(|cause| error::of_transport(self.hints, &self.location, cause))?;
        let status = response.status();
        match login {
            Some(login) if status == StatusCode::UNAUTHORIZED => login.note_rejection(),
            Some(login) if status.is_success() => login.note_acceptance(),
            _ => {}
        }

        self.check_status(response).await
    }

    /// Returns the error for a request that is withheld because its password was rejected.
    fn paused_login_error(&self) -> BackendError {
        let mut error = (self.hints.response)(&self.location, StatusCode::UNAUTHORIZED, None, b"");
        error.message = format!("{} {PAUSE_NOTE}", error.message);
        error
    }

    /// Passes on a successful response, and converts any other to an error.
    async fn check_status(&self, response: Response) -> Result<RpcResponse, BackendError> {
        let status = response.status();
        let retry_after_ms = client::retry_after_ms(response.headers());
        let reply = RpcResponse {
            hints: self.hints,
            status,
            headers: response.headers().clone(),
            body: response.into(),
            location: self.location.clone(),
            buffer: BytesMut::new(),
        };
        if status.is_success() {
            return Ok(reply);
        }

        if matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
            self.is_secret_rejected.store(true, Ordering::Release);
        }

        // Report the status even if the error body cannot be read.
        let body = reply.whole(LINE_MAX).await.unwrap_or_default();
        Err((self.hints.response)(&self.location, status, retry_after_ms, &body))
    }

    /// Returns the login whose rejections are tracked, if `secret` is a password. Tokens are not
    /// tracked: a service may refuse one for a single path, and does not block the client for that.
    fn login(&self, secret: &HeaderValue) -> Option<Login> {
        let is_password = secret.as_bytes().starts_with(b"Basic ");
        is_password.then(|| Login::new(self.base.as_str(), secret.as_bytes()))
    }

    /// Sends a Kubo request and parses the response as one JSON value.
    pub async fn call_json<T: DeserializeOwned>(
        &self,
        path: &str,
        arguments: &[(&str, &str)],
    ) -> Result<T, BackendError> {
        self.command(path, arguments).await?.json().await
    }
}

fn parse_json<T: DeserializeOwned>(
    hints: &ErrorHints,
    location: &str,
    text: &[u8],
) -> Result<T, BackendError> {
    serde_json::from_slice(text).map_err(|error| {
        let message =
            format!("{location} sent a response that is not valid for {} ({error})", hints.server);
        BackendError::new(ErrorKind::Other, message)
    })
}

/// A streaming response.
pub(crate) struct RpcResponse {
    hints: &'static ErrorHints,
    pub status: StatusCode,
    headers: HeaderMap,
    body: Body,
    location: String,
    /// Bytes that were received but not yet parsed as lines.
    buffer: BytesMut,
}

impl RpcResponse {
    /// Returns a response header, if it is present and valid text.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Returns the next chunk of the body, or `None` once the stream has ended without an error.
    pub async fn piece(&mut self) -> Result<Option<Bytes>, BackendError> {
        loop {
            let body = &mut self.body;
            let frame = match poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await {
                None => return Ok(None),
                Some(frame) => {
                    frame.map_err(|cause| error::of_transport(self.hints, &self.location, cause))?
                }
            };

            match frame.into_data() {
                Ok(data) => {
                    admit_download(data.len()).await;
                    return Ok(Some(data));
                }
                Err(frame) => {
                    self.check_trailers(&frame.into_trailers().unwrap_or_default())?;
                }
            }
        }
    }

    /// Fails if the trailers of the body report an error.
    fn check_trailers(&self, trailers: &HeaderMap) -> Result<(), BackendError> {
        // IPFS Cluster sends an empty trailer value before the actual error.
        let mut values = trailers.get_all("x-stream-error").iter();
        let Some(value) = values.find(|value| !value.is_empty()) else { return Ok(()) };
        let text = String::from_utf8_lossy(value.as_bytes());
        Err((self.hints.message)(&self.location, &text))
    }

    /// Reads the whole body.
    ///
    /// # Errors
    /// `Corrupt` if it exceeds `max` bytes.
    pub async fn whole(mut self, max: usize) -> Result<Bytes, BackendError> {
        let mut body = BytesMut::new();
        let mut transfer = Transfer::begin();
        while let Some(piece) = self.piece().await? {
            // The first piece does not count as progress. Otherwise a call that polls the server
            // forever, with short responses, would never time out.
            if !body.is_empty() {
                transfer.received(piece.len());
            }
            if body.len() + piece.len() > max {
                let message = format!("{} sent a response of more than {max} bytes", self.location);
                return Err(BackendError::new(ErrorKind::Corrupt, message));
            }
            body.extend_from_slice(&piece);
        }

        Ok(body.freeze())
    }

    /// Reads the rest of the body into memory, for [`Self::line`] to parse later.
    ///
    /// # Errors
    /// `Corrupt` if it exceeds `max` bytes.
    pub async fn buffered(self, max: usize) -> Result<Self, BackendError> {
        let hints = self.hints;
        let status = self.status;
        let location = self.location.clone();
        let headers = self.headers.clone();
        let buffer = self.whole(max).await?.into();
        Ok(Self { hints, status, headers, body: Body::default(), location, buffer })
    }

    /// Parses the whole body as one JSON value.
    pub async fn json<T: DeserializeOwned>(self) -> Result<T, BackendError> {
        self.json_of(LINE_MAX).await
    }

    /// Parses a body of at most `max` bytes as one JSON value.
    pub async fn json_of<T: DeserializeOwned>(self, max: usize) -> Result<T, BackendError> {
        let hints = self.hints;
        let location = self.location.clone();
        parse_json(hints, &location, &self.whole(max).await?)
    }

    /// Parses the next non-blank line as JSON. Returns `None` at the end of the body.
    pub async fn line<T: DeserializeOwned>(&mut self) -> Result<Option<T>, BackendError> {
        // The length of the buffer's prefix that is known to have no newline.
        let mut searched_bytes = 0;
        loop {
            let newline = self.buffer[searched_bytes..].iter().position(|byte| *byte == b'\n');
            if let Some(end) = newline {
                let line = self.buffer.split_to(searched_bytes + end);
                self.buffer.advance(1);
                if line.iter().all(u8::is_ascii_whitespace) {
                    searched_bytes = 0;
                    continue;
                }
                return parse_json(self.hints, &self.location, &line).map(Some);
            }

            searched_bytes = self.buffer.len();
            if searched_bytes > LINE_MAX {
                let message = format!("{} sent an unterminated response line", self.location);
                return Err(BackendError::new(ErrorKind::Other, message));
            }

            match self.piece().await? {
                Some(piece) => self.buffer.extend_from_slice(&piece),
                None if self.buffer.is_empty() => return Ok(None),
                None => {
                    return parse_json(self.hints, &self.location, &self.buffer.split()).map(Some);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_becomes_authorization_header() {
        for (secret, expected) in [
            ("bearer:abc", "Bearer abc"),
            ("basic:user:pass:word", "Basic dXNlcjpwYXNzOndvcmQ="),
            ("basic:u:p", "Basic dTpw"),
            ("abc\n", "Bearer abc"),
        ] {
            let value = secret_header_value(&Secret::new(secret.into()), false).unwrap();
            assert_eq!(value.to_str().unwrap(), expected);
            assert!(value.is_sensitive());
        }

        for bad in ["basic:user", "a\nb"] {
            assert!(secret_header_value(&Secret::new(bad.into()), false).is_err(), "{bad:?}");
        }

        let key = secret_header_value(&Secret::new("basic:user\n".into()), true).unwrap();
        assert_eq!(key.to_str().unwrap(), "basic:user");
    }
}
