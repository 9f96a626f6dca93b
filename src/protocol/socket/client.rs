//! The client side of the control socket.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

use serde_json::Value;

use super::wire::{Envelope, Response, VERSION, short_path};
use crate::protocol::handler::ProgressReport;
use crate::protocol::released::command::Command;
use crate::protocol::request::{Message, encode};
use crate::types::error::{Failure, Result, failed};

/// Sends a command to the volume's daemon. Returns `None` if no daemon is running.
///
/// # Errors
/// Returns the daemon's failure, or `Failed` if the connection breaks.
pub fn connect(
    volume: &Path,
    command: &Command,
    progress: &mut dyn FnMut(ProgressReport),
) -> Option<Result<Value, Failure>> {
    let stream = open(volume)?;
    let result =
        encode(command).and_then(|request| exchange(&stream, request, progress, &mut |_| true));
    Some(result.map_err(Failure::from))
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
    let stream = open(volume)?;
    let result = encode(command).and_then(|request| exchange(&stream, request, &mut |_| {}, item));
    Some(result.map_err(Failure::from))
}

/// Sends a request to the volume's daemon. Returns `None` if no daemon is running. The response is
/// `null` if `item` ends a stream.
pub(crate) fn send(
    volume: &Path,
    message: &Message,
    progress: &mut dyn FnMut(ProgressReport),
    item: &mut dyn FnMut(Value) -> bool,
) -> Option<Result<Value>> {
    Some(exchange(&open(volume)?, message.to_wire(), progress, item))
}

fn open(volume: &Path) -> Option<UnixStream> {
    let (_dir, path) = short_path(volume).ok()?;
    UnixStream::connect(path).ok()
}

fn exchange(
    mut stream: &UnixStream,
    request: Value,
    progress: &mut dyn FnMut(ProgressReport),
    item: &mut dyn FnMut(Value) -> bool,
) -> Result<Value> {
    let broken = |error: std::io::Error| {
        failed(format!("lost the connection to the daemon ({error}); see daemon.log in the volume"))
    };
    let mut line = serde_json::to_vec(&Envelope { version: VERSION, request }).map_err(failed)?;
    line.push(b'\n');
    stream.write_all(&line).map_err(broken)?;
    for line in BufReader::new(stream).lines() {
        let response: Response = serde_json::from_str(&line.map_err(broken)?)
            .map_err(|e| failed(format!("cannot decode the daemon's response: {e}")))?;
        match response {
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
