//! The client side of the control socket.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

use serde::Serialize;
use serde_json::Value;

use super::wire::{Extension, Request, Response, VERSION, short_path};
use crate::protocol::failure::{ErrorCode, Failure};
use crate::protocol::handler::ProgressReport;
use crate::protocol::released::command::Command;

/// Sends a command to the volume's daemon. Returns `None` if no daemon is running.
///
/// # Errors
/// Returns the daemon's failure, or `Failed` if the connection breaks.
pub fn connect(
    volume: &Path,
    command: &Command,
    progress: &mut dyn FnMut(ProgressReport),
) -> Option<Result<Value, Failure>> {
    let (_dir, path) = short_path(volume).ok()?;
    let stream = UnixStream::connect(path).ok()?;
    Some(exchange(&stream, command, progress, &mut |_| true))
}

/// Sends a streaming command and passes each value to `item`, until `item` returns `false` or the
/// stream ends. Returns `None` if no daemon is running.
///
/// # Errors
/// The same as [`connect`].
pub fn connect_stream(
    volume: &Path,
    command: &Command,
    item: &mut dyn FnMut(Value) -> bool,
) -> Option<Result<Value, Failure>> {
    let (_dir, path) = short_path(volume).ok()?;
    let stream = UnixStream::connect(path).ok()?;
    Some(exchange(&stream, command, &mut |_| {}, item))
}

/// Sends a request for `Handler::extension`. Returns `None` if no daemon is running.
pub(crate) fn connect_extension(volume: &Path, extension: Value) -> Option<Result<Value, Failure>> {
    let (_dir, path) = short_path(volume).ok()?;
    let stream = UnixStream::connect(path).ok()?;
    Some(exchange(&stream, &Extension { extension }, &mut |_| {}, &mut |_| true))
}

fn exchange(
    mut stream: &UnixStream,
    request: &impl Serialize,
    progress: &mut dyn FnMut(ProgressReport),
    item: &mut dyn FnMut(Value) -> bool,
) -> Result<Value, Failure> {
    let broken = |error: std::io::Error| {
        Failure::new(
            ErrorCode::Failed,
            format!("the daemon went away ({error}); see daemon.log in the volume"),
        )
    };
    let mut line = serde_json::to_vec(&Request { version: VERSION, request })
        .map_err(|e| Failure::new(ErrorCode::Failed, e.to_string()))?;
    line.push(b'\n');
    stream.write_all(&line).map_err(broken)?;
    for line in BufReader::new(stream).lines() {
        let answer: Response = serde_json::from_str(&line.map_err(broken)?).map_err(|e| {
            Failure::new(ErrorCode::Failed, format!("the daemon's answer does not decode: {e}"))
        })?;
        match answer {
            Response::Progress(report) => progress(report),
            Response::Item(value) => {
                if !item(value) {
                    return Ok(Value::Null);
                }
            }
            Response::Ok(value) => return Ok(value),
            Response::Error(failure) => return Err(failure),
        }
    }
    Err(broken(std::io::ErrorKind::UnexpectedEof.into()))
}
