//! The HTTP transport that opendal uses to reach a store.
//!
//! Using Cairn's own client preserves details that opendal drops: the HTTP status with the store's
//! error code, the `Retry-After` delay, and the reason a connection failed. A request that meets a
//! server error or a broken connection is sent again, so that it does not fail the many other
//! requests of the same backend call. Responses are buffered in memory, up to a size limit.

pub(crate) mod checksums;
mod concurrency;
mod pool;
mod servers;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairnfs_base::runtime::progress::{self, Transfer};
use cairnfs_base::runtime::{TransferWindow, buffers};
use cairnfs_base::types::error::Result;
use futures_util::stream;
use http::StatusCode;
use http::request::Parts;
use opendal::{Buffer, HttpBody, HttpTransport, HttpTransporter, OperationContext, Operator};
use reqwest::header::HeaderMap;
use reqwest::{Client, Method, Url};

use self::checksums::{CONTENT_MD5, Checksums};
use self::pool::{Connections, Pool};
use super::error::{ARCHIVED, Cause, Failure};
use crate::http::client::TransportFailure;
use crate::notice::{Notices, Topic};
use crate::pacing::{Priority, admit_download, admit_request};

/// The maximum number of attempts per request. If a server fails one attempt in 20, about one
/// request in three million fails all five.
const MAX_ATTEMPTS: u32 = 5;
/// The longest pause before the second attempt. It doubles for each further one.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
/// The time within which the uploads in flight should end. Further bulk uploads have to wait.
const UPLOAD_WINDOW_TIME: Duration = Duration::from_secs(10);
/// An upload that is smaller than this never waits for other uploads.
const BULK_BYTES: u64 = 256 << 10;
/// Maximum response size: that of the largest range of a pack. Blocks and listing pages are
/// smaller.
const RESPONSE_MAX: usize = super::packs::READ_PART_BYTES as usize;
/// Maximum size of a `PROPFIND` response, which lists a whole directory. Enough for 100,000 files.
const PROPFIND_RESPONSE_MAX: usize = 64 << 20;
/// Maximum size of an error response body that is read.
const ERROR_BODY_MAX: usize = 64 << 10;

/// An HTTP client that limits the number of in-flight requests.
#[derive(Clone)]
pub(crate) struct Transport {
    pool: Arc<Pool>,
    /// Limits the bytes of the uploads in flight. See [`UPLOAD_WINDOW_TIME`].
    uploads: Arc<TransferWindow>,
    pub checksums: Arc<Checksums>,
    pub notices: Arc<Notices>,
}

impl Transport {
    /// Creates the client, with the CA certificates in `ca` if given.
    ///
    /// # Errors
    /// Returns a message if the certificates cannot be loaded.
    pub fn open(ca: Option<&Path>, is_loopback: bool) -> Result<Self> {
        Ok(Self {
            pool: Arc::new(Pool::open(ca, is_loopback)?),
            uploads: TransferWindow::new(UPLOAD_WINDOW_TIME),
            checksums: Arc::default(),
            notices: Arc::default(),
        })
    }

    /// Returns `operator` configured to send its requests through this transport.
    pub fn serve(&self, operator: Operator) -> Operator {
        let transporter = HttpTransporter::new(self.clone());
        operator.with_context(OperationContext::new().with_http_transport(transporter))
    }

    /// Sends a request with its checksums, and applies the corrections for particular servers.
    async fn send(&self, request: http::Request<Buffer>) -> Result<http::Response<Bytes>, Failure> {
        let (mut parts, body) = request.into_parts();
        let body = body.to_bytes();
        let has_two_checksums = self.checksums.add_to(&mut parts, &body);
        let mut response = self.send_with_retries(&parts, &body).await;
        // Some stores accept only one checksum. If the request succeeds without the MD5, later
        // requests omit it.
        if has_two_checksums && response.as_ref().is_err_and(Checksums::may_refuse_both) {
            parts.headers.remove(CONTENT_MD5);
            response = self.send_with_retries(&parts, &body).await;
            if response.is_ok() {
                self.checksums.record_refusal_of_both();
            }
        }

        let mut response = response?;
        self.checksums.observe(&parts, &body, &response)?;
        if parts.method == Method::PUT {
            let host = parts.uri.host().unwrap_or_default();
            servers::observe_upload(host, response.headers(), &self.notices);
        } else if is_batch_deletion(&parts) {
            *response.body_mut() = servers::check_batch_deletion(response.body().clone())?;
            response.headers_mut().remove(http::header::CONTENT_LENGTH);
        }
        Ok(response)
    }

    /// Sends a request, and repeats it after transient failures. A conditional write can therefore
    /// fail because its own earlier attempt succeeded, which callers must allow for.
    async fn send_with_retries(
        &self,
        parts: &Parts,
        body: &Bytes,
    ) -> Result<http::Response<Bytes>, Failure> {
        let mut avoids_pool = false;
        for attempt in 1..MAX_ATTEMPTS {
            let connections = self.pool.current();
            let client = if avoids_pool { connections.unpooled() } else { &connections.client };
            let failure = match self.send_once(&connections, client, parts, body).await {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            };
            avoids_pool = false;
            if failure.may_be_connection_limit() && self.pool.join_other(&connections, &parts.uri) {
                continue;
            }
            if !should_retry(&failure, &connections) {
                return Err(failure);
            }
            tracing::debug!(%failure, attempt, "repeating a request");

            // A server may close the connection after a response without announcing it (MinIO and
            // s3s-fs do so when they reject a request before reading the body), and the next
            // request is then lost. Other connections in the pool may be in the same state.
            if attempt == 1 && failure.cause == Cause::NoResponse(TransportFailure::Broken) {
                avoids_pool = true;
                continue;
            }
            tokio::time::sleep(pause_after(attempt)).await;
        }

        let connections = self.pool.current();
        self.send_once(&connections, &connections.client, parts, body).await
    }

    /// Sends a request once, after waiting for the upload window, the request rate and the
    /// concurrency limit.
    async fn send_once(
        &self,
        connections: &Arc<Connections>,
        client: &Client,
        parts: &Parts,
        body: &Bytes,
    ) -> Result<http::Response<Bytes>, Failure> {
        let unsent_failure =
            |text: String| Failure::new(Cause::NoResponse(TransportFailure::Unsent), &text);
        let url = Url::parse(&parts.uri.to_string())
            .map_err(|error| unsent_failure(error.to_string()))?;
        let body = checksums::body_to_send(body);
        let request = client.request(parts.method.clone(), url).headers(parts.headers.clone());
        let request = if body.is_empty() { request } else { request.body(body.clone()) };

        let priority = Priority::current();
        let bytes = body.len() as u64;
        let slot = if priority == Priority::Bulk && bytes >= BULK_BYTES {
            // This wait does not count towards the caller's timeout, because the uploads in flight
            // have timeouts of their own.
            progress::paused(self.uploads.admit(bytes)).await
        } else {
            self.uploads.admit_now(bytes)
        };
        admit_request().await;

        let concurrency = &connections.concurrency;
        let _permit = match priority {
            Priority::Urgent => None,
            _ => Some(
                concurrency.acquire().await.map_err(|error| unsent_failure(error.to_string()))?,
            ),
        };

        let response = connections.queues.send(request).await.map_err(Failure::of_sending);
        match &response {
            Ok(response) if !is_overload(response.status()) => {
                connections.record_response(&parts.uri);
            }
            _ => concurrency.record_refusal(),
        }

        let response = response?;
        let status = response.status();
        if !status.is_server_error() && status != StatusCode::TOO_MANY_REQUESTS {
            progress::report();
            slot.complete();
        }

        buffer_response(&parts.method, response).await
    }
}

/// Reads the response to a `method` request into memory, or converts it to a failure.
async fn buffer_response(
    method: &Method,
    response: reqwest::Response,
) -> Result<http::Response<Bytes>, Failure> {
    let status = response.status();
    let headers = response.headers().clone();
    let is_error = status.is_client_error()
        || status.is_server_error()
        || (status.is_redirection() && status != StatusCode::NOT_MODIFIED);
    if is_error {
        // The status is enough if the error body cannot be read.
        let message = read_body(response, ERROR_BODY_MAX).await.unwrap_or_default();
        return Err(Failure::of_status(status.as_u16(), &message, &headers));
    }

    let is_head = method == Method::HEAD;
    if is_head && describes_archived_object(&headers) {
        let cause = Cause::Status(403, ARCHIVED.into());
        return Err(Failure::new(cause, "the object is archived"));
    }

    let max = if method == "PROPFIND" { PROPFIND_RESPONSE_MAX } else { RESPONSE_MAX };
    let data = if is_head { Bytes::new() } else { read_body(response, max).await? };
    let mut buffered = http::Response::new(data);
    *buffered.status_mut() = status;
    *buffered.headers_mut() = headers;
    Ok(buffered)
}

/// Returns the pause after the failed `attempt`, which counts from 1. Its upper bound doubles with
/// each attempt. The pause is random, from half of that bound up to the bound, to spread retries.
fn pause_after(attempt: u32) -> Duration {
    let longest = FIRST_PAUSE * (1 << (attempt - 1));
    longest.mul_f64(fastrand::f64().midpoint(1.0))
}

/// Returns whether `request` is S3's `DeleteObjects`.
fn is_batch_deletion(request: &Parts) -> bool {
    request.uri.query().is_some_and(|query| query.trim_end_matches('=') == "delete")
}

/// Returns whether a request is worth repeating. A refused connection is, but only if the cause may
/// be the server's connection limit.
fn should_retry(failure: &Failure, connections: &Connections) -> bool {
    match failure.cause {
        Cause::NoResponse(TransportFailure::Refused) => connections.concurrency.may_be_at_limit(),
        _ => failure.is_transient(),
    }
}

/// Returns whether a server refuses a request with `status` because it has too many.
fn is_overload(status: StatusCode) -> bool {
    status == StatusCode::TOO_MANY_REQUESTS || status == StatusCode::SERVICE_UNAVAILABLE
}

fn header<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    headers.get(name)?.to_str().ok()
}

/// Returns whether the response to a HEAD request describes an object that cannot be read until it
/// is restored.
fn describes_archived_object(headers: &HeaderMap) -> bool {
    let restore = header(headers, "x-amz-restore");
    let is_restored = restore.is_some_and(|state| state.contains("ongoing-request=\"false\""));
    let is_cold =
        matches!(header(headers, "x-amz-storage-class"), Some("GLACIER" | "DEEP_ARCHIVE"));
    (is_cold && !is_restored)
        || headers.contains_key("x-amz-archive-status")
        || header(headers, "x-ms-access-tier") == Some("Archive")
}

/// Reads the whole body. Fails if it exceeds `max` bytes.
pub(crate) async fn read_body(
    mut response: reqwest::Response,
    max: usize,
) -> Result<Bytes, Failure> {
    let too_long =
        || Failure::new(Cause::TooLong, &format!("the response is longer than {max} bytes"));
    let content_length = response.content_length();
    if content_length.is_some_and(|content_length| content_length > max as u64) {
        return Err(too_long());
    }

    let mut data = buffers::Buffer::with_capacity(0);
    let mut transfer = Transfer::begin();
    loop {
        let chunk = response.chunk().await.map_err(Failure::of_reading)?;
        let Some(chunk) = chunk else { return Ok(data.freeze()) };
        transfer.received(chunk.len());
        admit_download(chunk.len()).await;
        // A body that arrives in one chunk needs no copy.
        if data.is_empty() && content_length == Some(chunk.len() as u64) {
            return Ok(chunk);
        }
        if data.len() + chunk.len() > max {
            return Err(too_long());
        }

        if data.is_empty() {
            data = buffers::Buffer::with_capacity(content_length.unwrap_or(0) as usize);
        }
        data.extend_from_slice(&chunk);
    }
}

impl HttpTransport for Transport {
    async fn fetch(
        &self,
        request: http::Request<Buffer>,
    ) -> opendal::Result<http::Response<HttpBody>> {
        let is_head = request.method() == Method::HEAD;
        let uri = request.uri().clone();
        let response = self.send(request).await;
        if response.as_ref().is_err_and(Failure::is_archived) {
            let text = "objects have moved to an archive tier and cannot be read, so their copies \
                        do not count";
            self.notices.raise(Topic::Archived, text);
        }

        let response = response.map_err(Failure::into_library)?;
        let (mut parts, data) = response.into_parts();
        // opendal reads the request URI from the response extensions.
        parts.extensions.insert(uri);
        let size = (!is_head).then_some(data.len() as u64);
        if let Some(size) = size {
            // opendal requires `Content-Length`, even for a chunked response.
            parts.headers.entry(http::header::CONTENT_LENGTH).or_insert_with(|| size.into());
        }

        let body = HttpBody::new(stream::iter([Ok(Buffer::from(data))]), size);
        Ok(http::Response::from_parts(parts, body))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// Starts a server that sends one of `responses` per connection, and returns its URL. With
    /// `abort`, each connection ends with a reset.
    async fn serve_in_order(responses: Vec<&'static [u8]>, abort: bool) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            for response in responses {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = vec![0; 4096];
                assert_ne!(stream.read(&mut request).await.unwrap(), 0);
                stream.write_all(response).await.unwrap();
                stream.flush().await.unwrap();
                if abort {
                    stream.set_zero_linger().unwrap();
                }
            }
        });
        format!("http://{address}/b/key")
    }

    /// Serves the same response to every attempt.
    async fn serve_always(response: &'static [u8], abort: bool) -> String {
        serve_in_order(vec![response; MAX_ATTEMPTS as usize], abort).await
    }

    async fn fetch_body(url: &str) -> Result<Bytes, Failure> {
        let transport = Transport::open(None, true).unwrap();
        let request = http::Request::get(url).body(Buffer::new()).unwrap();
        transport.send(request).await.map(http::Response::into_body)
    }

    async fn failure_cause(url: &str) -> Cause {
        fetch_body(url).await.unwrap_err().cause
    }

    #[tokio::test]
    async fn incomplete_responses_are_reported() {
        let whole = serve_always(b"HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nwhole", false).await;
        assert_eq!(fetch_body(&whole).await.unwrap(), "whole");
        let chunks = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nch\r\n4\r\nunks\r\n0\r\n\r\n";
        assert_eq!(fetch_body(&serve_always(chunks, false).await).await.unwrap(), "chunks");

        let short =
            serve_always(b"HTTP/1.1 200 OK\r\ncontent-length: 50\r\n\r\nshort", false).await;
        assert_eq!(failure_cause(&short).await, Cause::Short);
        let reset = serve_always(b"HTTP/1.1 200 OK\r\ncontent-length: 50\r\n\r\nshort", true).await;
        assert_eq!(failure_cause(&reset).await, Cause::Short);

        let long =
            serve_always(b"HTTP/1.1 200 OK\r\ncontent-length: 99999999999\r\n\r\n", false).await;
        assert_eq!(failure_cause(&long).await, Cause::TooLong);
        assert_eq!(
            failure_cause(&serve_always(b"", false).await).await,
            Cause::NoResponse(TransportFailure::Broken)
        );
        assert_eq!(
            failure_cause(&serve_always(b"SSH-2.0-OpenSSH\r\n", false).await).await,
            Cause::NoResponse(TransportFailure::Broken)
        );
    }

    #[tokio::test]
    async fn request_is_repeated_after_passing_failures() {
        let whole = b"HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nwhole".as_slice();
        let error = b"HTTP/1.1 500 no\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
        let busy = b"HTTP/1.1 503 no\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
        let short = b"HTTP/1.1 200 OK\r\ncontent-length: 50\r\n\r\nshort";
        let url = serve_in_order(vec![b"", error, busy, short, whole], false).await;
        assert_eq!(fetch_body(&url).await.unwrap(), "whole");

        let never = serve_in_order(vec![b"", b"", b"", b"", b"", whole], false).await;
        assert_eq!(failure_cause(&never).await, Cause::NoResponse(TransportFailure::Broken));
        let full = b"HTTP/1.1 507 no\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
        let url = serve_in_order(vec![full, whole], false).await;
        assert_eq!(failure_cause(&url).await, Cause::Status(507, String::new()));
    }

    #[tokio::test]
    async fn resent_request_avoids_pooled_connections() {
        const WHOLE: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nwhole";
        const POOLED: usize = 4;

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/b/key", listener.local_addr().unwrap());

        // Each connection serves one request, and closes when the next arrives.
        let together = Arc::new(tokio::sync::Barrier::new(POOLED));
        tokio::spawn(async move {
            for number in 0..=POOLED {
                let (mut stream, _) = listener.accept().await.unwrap();
                let together = Arc::clone(&together);
                tokio::spawn(async move {
                    let mut request = vec![0; 4096];
                    assert_ne!(stream.read(&mut request).await.unwrap(), 0);
                    if number < POOLED {
                        together.wait().await;
                    }
                    stream.write_all(WHOLE).await.unwrap();
                    drop(stream.read(&mut request).await);
                });
            }
        });

        let transport = Transport::open(None, true).unwrap();
        let get = || transport.send(http::Request::get(&url).body(Buffer::new()).unwrap());
        futures_util::future::try_join_all((0..POOLED).map(|_| get())).await.unwrap();
        assert_eq!(get().await.unwrap().into_body(), "whole");
    }

    #[tokio::test]
    async fn error_response_keeps_status_code_and_retry_after() {
        let message = b"HTTP/1.1 503 no\r\nretry-after: 2\r\ncontent-length: 79\r\n\r\n\
            <Error><Code>SlowDown</Code><Message>Reduce your request rate</Message></Error>";
        let failure = fetch_body(&serve_always(message, false).await).await.unwrap_err();
        assert_eq!(failure.cause, Cause::Status(503, "SlowDown".into()));
        assert_eq!(failure.retry_after_ms, Some(2_000));
        assert_eq!(failure.text, "Reduce your request rate");

        // Redirects are not followed, because that would send the signature to another host.
        let moved = b"HTTP/1.1 307 no\r\nlocation: http://127.0.0.1:1/\r\nx-amz-bucket-region: r\r\ncontent-length: 0\r\n\r\n";
        let failure = fetch_body(&serve_always(moved, false).await).await.unwrap_err();
        assert_eq!(failure.cause, Cause::Status(307, String::new()));
        assert!(failure.text.contains("region r"), "{failure}");

        // The status is still reported if the error body is truncated.
        let cut = b"HTTP/1.1 403 no\r\ncontent-length: 100\r\n\r\n<Error>";
        let failure = fetch_body(&serve_always(cut, false).await).await.unwrap_err();
        assert_eq!(failure.cause, Cause::Status(403, String::new()));
    }

    #[tokio::test]
    async fn connection_failure_reports_cause() {
        let free = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let nobody = free.local_addr().unwrap();
        drop(free);
        assert_eq!(
            failure_cause(&format!("http://{nobody}/b")).await,
            Cause::NoResponse(TransportFailure::Refused)
        );

        // A DNS label longer than 63 bytes cannot be encoded, so the resolver sends no query.
        let unresolvable = format!("http://{}.invalid/b", "a".repeat(70));
        assert_eq!(failure_cause(&unresolvable).await, Cause::NoResponse(TransportFailure::Name));

        let plain = serve_always(b"HTTP/1.1 400 no\r\ncontent-length: 0\r\n\r\n", false).await;
        assert_eq!(
            failure_cause(&plain.replace("http:", "https:")).await,
            Cause::NoResponse(TransportFailure::Plain)
        );
    }
}
