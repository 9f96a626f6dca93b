//! The server side of the control socket, with one thread per connection.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use super::wire::{Envelope, Response, ShortPath, VERSION, short_path};
use crate::protocol::handler::Handler;
use crate::protocol::request::Message;
use crate::runtime::{Worker, if_exists};
use crate::types::error::usage;

/// Maximum number of concurrent connections. Further ones are closed immediately.
const MAX_CONNECTIONS: usize = 32;

/// Maximum length of a request line, in bytes.
const MAX_REQUEST: u64 = 1 << 20;

/// A client that sends nothing for this long is disconnected.
const READ_DEADLINE: Duration = Duration::from_secs(10);

/// A client that reads nothing for this long is disconnected.
const WRITE_DEADLINE: Duration = Duration::from_mins(1);

/// Creates the control socket and serves commands on a background thread until the process exits.
///
/// # Errors
/// Fails if the socket or the thread cannot be created.
pub fn serve(volume: &Path, handler: Arc<dyn Handler>) -> std::io::Result<()> {
    let socket = volume.join("control.sock");
    if_exists(std::fs::remove_file(&socket))?;
    let ShortPath { directory: _directory, path } = short_path(volume)?;
    let listener = UnixListener::bind(&path)?;
    std::fs::set_permissions(&socket, std::fs::Permissions::from_mode(0o600))?;

    let open = Arc::new(AtomicUsize::new(0));
    Worker::new("cairn-control").run(move || {
        for stream in listener.incoming() {
            let Ok(stream) = stream else { continue };
            if open.fetch_add(1, Ordering::AcqRel) >= MAX_CONNECTIONS {
                open.fetch_sub(1, Ordering::AcqRel);
                continue;
            }

            let handler = Arc::clone(&handler);
            let open = Arc::clone(&open);
            let counted = Arc::clone(&open);
            let started = Worker::new("cairn-command").run(move || {
                if let Err(error) = serve_connection(&stream, handler.as_ref()) {
                    tracing::debug!(%error, "a control client disconnected");
                }
                counted.fetch_sub(1, Ordering::AcqRel);
            });
            if started.is_err() {
                open.fetch_sub(1, Ordering::AcqRel);
            }
        }
    })
}

fn send(mut stream: &UnixStream, response: &Response) -> std::io::Result<()> {
    let mut line = serde_json::to_vec(response)?;
    line.push(b'\n');
    stream.write_all(&line)
}

pub(super) fn serve_connection(stream: &UnixStream, handler: &dyn Handler) -> std::io::Result<()> {
    stream.set_read_timeout(Some(READ_DEADLINE))?;
    stream.set_write_timeout(Some(WRITE_DEADLINE))?;
    let mut line = String::new();
    BufReader::new(stream).take(MAX_REQUEST).read_line(&mut line)?;
    let request: Envelope = match serde_json::from_str(&line) {
        Ok(request) => request,
        Err(error) => {
            let failure = usage(format!("cannot decode the request: {error}"));
            return send(stream, &Response::Error(failure));
        }
    };

    if request.version != VERSION {
        let text = format!(
            "protocol mismatch: the daemon uses version {VERSION} and the client uses {}; use \
             the same cairn version for both",
            request.version
        );
        return send(stream, &Response::Error(usage(text)));
    }

    let message = match Message::from_wire(request.request) {
        Ok(message) => message,
        Err(failure) => return send(stream, &Response::Error(failure)),
    };
    let streamed = handler.call_stream(&message, &mut |value| match value {
        Some(value) => send(stream, &Response::Item(value)).is_ok(),
        None => has_reader(stream),
    });
    match streamed {
        Some(Ok(value)) => return send(stream, &Response::Ok(value)),
        Some(Err(failure)) => return send(stream, &Response::Error(failure)),
        None => {}
    }

    let client = rustix::net::sockopt::socket_peercred(stream)
        .map_or(0, |peer| peer.pid.as_raw_nonzero().get());
    let mut reported_at = std::time::Instant::now();
    let result = handler.call(&message, client, &mut |report| {
        // Send at most five reports a second, so that a slow terminal does not slow the work.
        if reported_at.elapsed() >= Duration::from_millis(200) {
            reported_at = std::time::Instant::now();
            if let Err(error) = send(stream, &Response::Progress(report)) {
                tracing::trace!(%error, "cannot send progress to the client");
            }
        }
    });

    match result {
        Ok(value) => send(stream, &Response::Ok(value)),
        Err(failure) => send(stream, &Response::Error(failure)),
    }
}

/// Returns whether the client's end of the connection is still open.
fn has_reader(stream: &UnixStream) -> bool {
    use rustix::net::RecvFlags;
    let mut byte = [0u8; 1];
    let peeked = rustix::net::recv(stream, &mut byte, RecvFlags::PEEK | RecvFlags::DONTWAIT);
    !matches!(peeked, Ok((_, 0)) | Err(rustix::io::Errno::CONNRESET | rustix::io::Errno::PIPE))
}
