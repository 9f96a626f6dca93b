//! Receives uploads, either as a raw request body or as a multipart form (RFC 7578).
//!
//! The body arrives asynchronously, but the volume is written with blocking calls. A bounded
//! channel connects the two, so a slow disk slows the client down. The end of the body is sent
//! explicitly, which lets the writer discard an upload whose connection has broken.

use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::HeaderMap;
use axum::http::header::CONTENT_TYPE;
use cairnfs_base::types::error::{Error, ErrorCode, Result};
use cairnfs_base::types::{Name, printable};
use cairnfs_volume::protocol::handler::{Expected, Upload, Written};
use cairnfs_volume::protocol::operations::info::Info;
use cairnfs_volume::protocol::request::decode;
use futures_util::{Stream, StreamExt as _};
use multer::{Field, Multipart};
use tokio::sync::mpsc;

use super::auth::Access;
use super::error::{Problem, ProblemCode, usage};
use super::provider::Provider;

/// Number of body chunks buffered ahead of the writer.
const BUFFERED_CHUNKS: usize = 4;
/// Idle time after which the client is considered disconnected.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);

/// A message from the connection to the writer of an upload.
pub(super) enum BodyEvent {
    Data(Bytes),
    /// The body is complete. If the channel closes without this, the body was truncated.
    End,
}

/// Returns the error for a truncated body.
fn truncated_body() -> Error {
    Error::new(ErrorCode::Usage, "the request body is incomplete; it was discarded")
}

/// Writes all chunks to `upload` and finishes it. Fails if the body is truncated.
pub(super) fn write_all(
    mut upload: Box<dyn Upload>,
    chunks: &mut mpsc::Receiver<BodyEvent>,
) -> Result<Written> {
    loop {
        match chunks.blocking_recv() {
            Some(BodyEvent::Data(data)) => upload.write(&data)?,
            Some(BodyEvent::End) => return upload.finish(),
            None => return Err(truncated_body()),
        }
    }
}

/// Feeds a body to `write`, which runs on a blocking thread, and returns its result.
pub(super) async fn receive<T: Send + 'static, E>(
    provider: &Provider,
    mut chunks: impl Stream<Item = Result<Bytes, E>> + Unpin,
    write: impl FnOnce(&mut mpsc::Receiver<BodyEvent>) -> Result<T> + Send + 'static,
) -> Result<T, Problem> {
    let _permit = provider.transfers()?;
    let (sender, mut receiver) = mpsc::channel::<BodyEvent>(BUFFERED_CHUNKS);
    let writer = tokio::task::spawn_blocking(move || write(&mut receiver));

    loop {
        let event = match tokio::time::timeout(IDLE_TIMEOUT, chunks.next()).await {
            Ok(Some(Ok(chunk))) => BodyEvent::Data(chunk),
            Ok(None) => BodyEvent::End,
            // The connection has broken or stalled, so the end marker is not sent.
            Ok(Some(Err(_))) | Err(_) => break,
        };
        let is_last = matches!(event, BodyEvent::End);
        // A closed channel means that the writer failed; its result carries the error.
        if sender.send(event).await.is_err() || is_last {
            break;
        }
    }

    // If the body broke off, the writer now sees a closed channel and discards the upload.
    drop(sender);
    match writer.await {
        Ok(result) => result.map_err(Problem::from),
        Err(join_error) => Err(Problem::new(ProblemCode::Failed, join_error.to_string())),
    }
}

/// Returns a part's file name without the directories that some clients prepend (RFC 7578, 4.2), or
/// `None` if no file was chosen.
fn base_name(field: &Field<'_>) -> Option<Vec<u8>> {
    let name = field.file_name()?.rsplit(['/', '\\']).next()?;
    if name.is_empty() { None } else { Some(name.as_bytes().to_vec()) }
}

/// Returns the string that separates the parts of a multipart form.
fn boundary(headers: &HeaderMap) -> Result<String, Problem> {
    let content_type = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    multer::parse_boundary(content_type.unwrap_or_default()).map_err(|_| {
        let text = "Content-Type must be multipart/form-data with a boundary";
        Problem::new(ProblemCode::MediaType, text).hint("curl -F file=@NAME; or PUT a single file")
    })
}

/// A part of a form that holds a file.
struct FilePart {
    name: Name,
    part: Field<'static>,
}

/// Waits for the next file of a form, or returns `None` at its end. Fails on any other field.
async fn next_file(parts: &mut Multipart<'static>) -> Result<Option<FilePart>, Problem> {
    loop {
        let part = match tokio::time::timeout(IDLE_TIMEOUT, parts.next_field()).await {
            Ok(Ok(Some(part))) => part,
            Ok(Ok(None)) => return Ok(None),
            Ok(Err(error)) => return Err(usage(format!("invalid form: {error}"))),
            Err(_) => return Err(truncated_body().into()),
        };
        if part.file_name().is_none() {
            let field = printable(part.name().unwrap_or_default());
            return Err(usage(format!("unknown field `{field}`: the form accepts only files"))
                .hint("give each part a `filename`, and send options in the query string"));
        }

        // A browser sends an empty file name for an input in which no file was chosen.
        let Some(name) = base_name(&part) else { continue };
        let name = Name::new(name).map_err(|error| usage(format!("bad `filename`: {error}")))?;
        return Ok(Some(FilePart { name, part }));
    }
}

/// Appends the names of the files that were `added` before `problem` ended the upload.
fn mention_added_files(added: &[Info], mut problem: Problem) -> Problem {
    let names: Vec<&str> = added.iter().map(|info| info.path.as_str()).collect();
    if !names.is_empty() {
        problem.detail = format!("{}; already added: {}", problem.detail, names.join(", "));
    }
    problem
}

/// Writes the files of a multipart form to a directory, in order and each atomically. Returns the
/// `cairn info` response for each.
///
/// # Errors
/// Returns `MediaType` if the body is not a multipart form. Otherwise returns the error of the
/// first rejected file, along with the names of the files already added.
pub(super) async fn form(
    provider: &Provider,
    directory: &[u8],
    access: &Access,
    expected: &Expected,
    headers: &HeaderMap,
    body: Body,
) -> Result<Vec<Info>, Problem> {
    let mut parts = Multipart::new(body.into_data_stream(), boundary(headers)?);
    let mut added: Vec<Info> = Vec::new();
    loop {
        let FilePart { name, part } = match next_file(&mut parts).await {
            Ok(Some(file)) => file,
            Ok(None) => break,
            Err(problem) => return Err(mention_added_files(&added, problem)),
        };

        let mut path = directory.to_vec();
        if !path.is_empty() && !path.ends_with(b"/") {
            path.push(b'/');
        }
        path.extend(name.as_bytes());

        let handler = provider.handler();
        let expected = expected.clone();
        let access = access.clone();
        let transfer = receive(provider, part, move |chunks| {
            write_all(handler.upload(&path, expected, &access)?, chunks)
        });
        match transfer.await {
            Ok(written) => added.push(decode(written.info)?),
            Err(problem) => return Err(mention_added_files(&added, problem)),
        }
    }

    if added.is_empty() {
        let problem = Problem::new(ProblemCode::Usage, "the form has no file");
        return Err(problem.hint("select a file; each part needs a `filename`"));
    }
    Ok(added)
}
