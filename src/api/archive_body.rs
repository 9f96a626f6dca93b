//! Streams the archive or file that a request writes as an HTTP response body.
//!
//! The daemon writes its output to a file descriptor. A download gives it the write end of a pipe,
//! and a blocking task forwards the read end through a bounded channel, so a slow client slows the
//! writer.

use std::io::{PipeReader, Read};
use std::os::fd::AsRawFd;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use cairnfs_backends::node::disposition_text;
use cairnfs_volume::protocol::operations::archive::{Export, MetadataLayout};
use cairnfs_volume::protocol::request::IntoMessage;
use futures_util::stream::unfold;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::JoinHandle;

use super::error::{Problem, ProblemCode};
use super::provider::Provider;

/// Chunk size in bytes, and the number of chunks buffered for a slow client.
const CHUNK_BYTES: usize = 128 << 10;
const BUFFERED_CHUNKS: usize = 4;
/// A response starts after this time even without data, because the request would time out.
const FIRST_CHUNK_WAIT: Duration = Duration::from_secs(45);

fn failed(error: &dyn std::fmt::Display) -> Problem {
    Problem::new(ProblemCode::Failed, error.to_string())
}

/// Sends what is written to the pipe in chunks, until it ends or fails.
fn forward_chunks(mut pipe: PipeReader, sender: &mpsc::Sender<std::io::Result<Bytes>>) {
    loop {
        let mut chunk = vec![0; CHUNK_BYTES];
        let chunk = match pipe.read(&mut chunk) {
            Ok(0) => return,
            Ok(len) => {
                chunk.truncate(len);
                Ok(chunk.into())
            }
            Err(error) => Err(error),
        };

        let is_last = chunk.is_err();
        // If the client disconnected, closing the pipe stops the request.
        if sender.blocking_send(chunk).is_err() || is_last {
            return;
        }
    }
}

/// A request that is writing to the pipe.
struct RunningRequest {
    task: JoinHandle<cairnfs_base::types::error::Result<serde_json::Value>>,
    /// Counts the download against the limit on transfers until it ends.
    permit: OwnedSemaphorePermit,
}

/// The state of a response body that is being streamed.
struct Download {
    chunks: mpsc::Receiver<std::io::Result<Bytes>>,
    /// `None` once the request's failure has been sent.
    request: Option<RunningRequest>,
}

impl Download {
    /// Returns the next item of the body and the new state, as [`unfold`] expects. The last item is
    /// an error if the request has failed.
    async fn next_chunk(mut self) -> Option<(std::io::Result<Bytes>, Self)> {
        if let Some(chunk) = self.chunks.recv().await {
            return Some((chunk, self));
        }

        let RunningRequest { task, permit: _permit } = self.request.take()?;
        let error = match task.await {
            Ok(Ok(_)) => return None,
            Ok(Err(failure)) => failure.to_string(),
            Err(join_error) => join_error.to_string(),
        };
        tracing::warn!(%error, "a download failed; aborting the HTTP response");
        Some((Err(std::io::Error::other(error)), self))
    }
}

/// Returns the name under which a path in the volume is downloaded, without any extension.
pub(crate) fn download_name(path: &[u8]) -> String {
    let name = path.rsplit(|byte| *byte == b'/').find(|name| !name.is_empty());
    String::from_utf8_lossy(name.unwrap_or(b"volume")).into_owned()
}

/// Responds with the CAR archive of a file or directory, under the name of that.
pub(crate) async fn export_path(
    provider: &Provider,
    path: Vec<u8>,
    layout: MetadataLayout,
    version: Option<u8>,
) -> Result<Response, Problem> {
    archive(provider, &download_name(&path), |fd| Export::new(path, fd, layout, version)).await
}

/// [`download`] for a CAR archive.
pub(crate) async fn archive<R: IntoMessage>(
    provider: &Provider,
    name: &str,
    request: impl FnOnce(i32) -> R,
) -> Result<Response, Problem> {
    download(provider, &format!("{name}.car"), "application/vnd.ipld.car", request).await
}

/// Runs `request` with the write end of a pipe and streams its output.
///
/// A failure before the first byte is returned as a [`Problem`]. A later failure aborts the
/// connection, so the client cannot mistake a truncated archive for a complete one.
pub(crate) async fn download<R: IntoMessage>(
    provider: &Provider,
    file_name: &str,
    media_type: &'static str,
    request: impl FnOnce(i32) -> R,
) -> Result<Response, Problem> {
    let permit = provider.transfers()?;
    let (reader, writer) = std::io::pipe().map_err(|error| failed(&error))?;
    let message = request(writer.as_raw_fd()).into_message()?;
    let handler = provider.handler();
    let pid = i32::try_from(std::process::id()).map_err(|error| failed(&error))?;
    let request_task = tokio::task::spawn_blocking(move || {
        // Keep the write end open until the request has reopened it.
        let writer = writer;
        let result = handler.call(&message, pid, &mut |_| {});
        drop(writer);
        result
    });

    let (sender, mut receiver) = mpsc::channel::<std::io::Result<Bytes>>(BUFFERED_CHUNKS);
    tokio::task::spawn_blocking(move || forward_chunks(reader, &sender));

    let is_attachment = true;
    let disposition = disposition_text(is_attachment, file_name);
    let headers = [
        (CONTENT_TYPE, HeaderValue::from_static(media_type)),
        (CONTENT_DISPOSITION, HeaderValue::from_str(&disposition).map_err(|error| failed(&error))?),
    ];

    let first_chunk = match tokio::time::timeout(FIRST_CHUNK_WAIT, receiver.recv()).await {
        Ok(Some(chunk)) => Some(chunk),
        // The pipe closed without data, so a failure can still become an error response.
        Ok(None) => {
            request_task.await.map_err(|join_error| failed(&join_error))??;
            return Ok((headers, Body::empty()).into_response());
        }
        Err(_timed_out) => None,
    };

    let request = Some(RunningRequest { task: request_task, permit });
    let later_chunks = unfold(Download { chunks: receiver, request }, Download::next_chunk);
    let body =
        futures_util::StreamExt::chain(futures_util::stream::iter(first_chunk), later_chunks);
    Ok((StatusCode::OK, headers, Body::from_stream(body)).into_response())
}
