//! Streams the CAR archive that a command writes as an HTTP response body.

use std::io::Read;
use std::os::fd::AsRawFd;

use axum::body::{Body, Bytes};
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use futures_util::stream::unfold;
use tokio::sync::mpsc;

use super::error::{Problem, ProblemCode};
use super::provider::Provider;
use crate::protocol::released::command::Command;

/// Chunk size in bytes, and the number of chunks buffered for a slow client.
const CHUNK_BYTES: usize = 128 << 10;
const BUFFERED_CHUNKS: usize = 4;

fn failed(error: &dyn std::fmt::Display) -> Problem {
    Problem::new(ProblemCode::Failed, error.to_string())
}

/// Runs `command` with the write end of a pipe and streams its output.
///
/// A failure before the first byte is returned as a [`Problem`]. A later failure aborts the
/// connection, so the client cannot mistake a truncated archive for a complete one.
pub(crate) async fn archive(
    provider: &Provider,
    name: &str,
    command: impl FnOnce(i32) -> Command,
) -> Result<Response, Problem> {
    let turn = provider.transfers()?;
    let (mut from, to) = std::io::pipe().map_err(|error| failed(&error))?;
    let (command, handler) = (command(to.as_raw_fd()), provider.handler());
    let me = i32::try_from(std::process::id()).map_err(|error| failed(&error))?;
    let writing = tokio::task::spawn_blocking(move || {
        // Keep the write end open until the command has reopened it.
        let to = to;
        let written = handler.handle(command, me, &mut |_| {});
        drop(to);
        written
    });
    let (sender, mut receiver) = mpsc::channel::<std::io::Result<Bytes>>(BUFFERED_CHUNKS);
    tokio::task::spawn_blocking(move || {
        loop {
            let mut piece = vec![0; CHUNK_BYTES];
            let piece = match from.read(&mut piece) {
                Ok(0) => return,
                Ok(len) => {
                    piece.truncate(len);
                    Ok(piece.into())
                }
                Err(error) => Err(error),
            };
            let is_last = piece.is_err();
            // If the client disconnected, closing the pipe stops the command.
            if sender.blocking_send(piece).is_err() || is_last {
                return;
            }
        }
    });
    let Some(first) = receiver.recv().await else {
        let written = writing.await.map_err(|cut| failed(&cut))?;
        return Err(written.err().map_or_else(|| failed(&"nothing was written"), Problem::from));
    };
    let rest = unfold((receiver, Some((writing, turn))), |(mut receiver, writing)| async move {
        if let Some(piece) = receiver.recv().await {
            return Some((piece, (receiver, writing)));
        }
        let (writing, _permit) = writing?;
        let error = match writing.await {
            Ok(Ok(_)) => return None,
            Ok(Err(failure)) => failure.to_string(),
            Err(cut) => cut.to_string(),
        };
        tracing::warn!(%error, "archive export failed; aborting the HTTP response");
        Some((Err(std::io::Error::other(error)), (receiver, None)))
    });
    let body = futures_util::StreamExt::chain(futures_util::stream::iter([first]), rest);
    let file = format!("attachment; filename=\"{name}.car\"");
    let headers = [
        (CONTENT_TYPE, HeaderValue::from_static("application/vnd.ipld.car")),
        (CONTENT_DISPOSITION, HeaderValue::from_str(&file).map_err(|error| failed(&error))?),
    ];
    Ok((StatusCode::OK, headers, Body::from_stream(body)).into_response())
}
