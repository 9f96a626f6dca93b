//! The server side of the control socket, with one thread per connection.
//!
//! Each thread reads one request and passes it to the [`Handler`]. It forwards progress reports or
//! stream items while the request runs, and then sends the result.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_base::runtime::{Worker, if_exists};
use cairnfs_base::types::error::{Result, usage};
use rustix::io::Errno;
use rustix::net::RecvFlags;
use serde_json::Value;
use tokio::sync::Semaphore;

use super::wire::{Envelope, Response, ShortPath, VERSION, short_path};
use crate::protocol::handler::Handler;
use crate::protocol::request::Message;

/// Maximum number of concurrent connections. Further ones are closed immediately.
const MAX_CONNECTIONS: usize = 32;

/// Maximum length of a request line, in bytes.
const MAX_REQUEST_BYTES: u64 = 1 << 20;

/// A client that sends nothing for this long is disconnected.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// A client that reads nothing for this long is disconnected.
const WRITE_TIMEOUT: Duration = Duration::from_mins(1);

/// Minimum interval between progress reports, so that a slow terminal does not slow the work.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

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

    let connections = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    Worker::new("cairn-control").run(move || {
        for stream in listener.incoming() {
            let Ok(stream) = stream else { continue };
            let Ok(permit) = Arc::clone(&connections).try_acquire_owned() else { continue };

            let handler = Arc::clone(&handler);
            let spawn_result = Worker::new("cairn-command").run(move || {
                if let Err(error) = serve_connection(&stream, handler.as_ref()) {
                    tracing::debug!(%error, "a control client disconnected");
                }
                drop(permit);
            });
            if let Err(error) = spawn_result {
                tracing::warn!(%error, "cannot start a thread for a command");
            }
        }
    })
}

fn send(mut stream: &UnixStream, response: &Response) -> std::io::Result<()> {
    let mut line = serde_json::to_vec(response)?;
    line.push(b'\n');
    stream.write_all(&line)
}

/// Reads one request from a client, executes it, and sends the response.
pub(super) fn serve_connection(stream: &UnixStream, handler: &dyn Handler) -> std::io::Result<()> {
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    stream.set_write_timeout(Some(WRITE_TIMEOUT))?;
    let mut line = String::new();
    BufReader::new(stream).take(MAX_REQUEST_BYTES).read_line(&mut line)?;

    match parse_request(&line).and_then(|message| execute(stream, handler, &message)) {
        Ok(value) => send(stream, &Response::Ok(value)),
        Err(failure) => send(stream, &Response::Error(failure)),
    }
}

fn parse_request(line: &str) -> Result<Message> {
    let envelope: Envelope = serde_json::from_str(line)
        .map_err(|error| usage(format!("cannot decode the request: {error}")))?;
    if envelope.version != VERSION {
        return Err(usage(format!(
            "protocol mismatch: the daemon uses version {VERSION} and the client uses {}; use \
             the same cairn version for both",
            envelope.version
        )));
    }
    Message::from_wire(envelope.request)
}

/// Executes a request, and meanwhile sends its stream items or its progress to the client.
fn execute(stream: &UnixStream, handler: &dyn Handler, message: &Message) -> Result<Value> {
    // The handler returns `None` if the operation is not a stream. A stream with no new item passes
    // `None` to the callback, which lets it notice that the client has disconnected.
    let stream_result = handler.call_stream(message, &mut |value| match value {
        Some(value) => send(stream, &Response::Item(value)).is_ok(),
        None => is_client_connected(stream),
    });
    if let Some(result) = stream_result {
        return result;
    }

    let client_pid = rustix::net::sockopt::socket_peercred(stream)
        .map_or(0, |peer| peer.pid.as_raw_nonzero().get());
    let mut reported_at = Instant::now();
    handler.call(message, client_pid, &mut |report| {
        if reported_at.elapsed() >= PROGRESS_INTERVAL {
            reported_at = Instant::now();
            if let Err(error) = send(stream, &Response::Progress(report)) {
                tracing::trace!(%error, "cannot send progress to the client");
            }
        }
    })
}

/// Returns whether the client's end of the connection is still open.
fn is_client_connected(stream: &UnixStream) -> bool {
    let mut byte = [0u8; 1];
    match rustix::net::recv(stream, &mut byte, RecvFlags::PEEK | RecvFlags::DONTWAIT) {
        // Receiving zero bytes means end of file.
        Ok((_, received_bytes)) => received_bytes > 0,
        Err(errno) => !matches!(errno, Errno::CONNRESET | Errno::PIPE),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use cairnfs_base::types::error::Error;

    use super::*;
    use crate::protocol::handler::ProgressReport;
    use crate::protocol::released::command::Command;
    use crate::protocol::socket::client::connect;

    #[derive(Default)]
    struct PanickingHandler {
        calls: AtomicUsize,
    }

    impl Handler for PanickingHandler {
        fn call(
            &self,
            _: &Message,
            _: i32,
            _: &mut dyn FnMut(ProgressReport),
        ) -> Result<Value, Error> {
            self.calls.fetch_add(1, Ordering::SeqCst);
            panic!("a planted fault");
        }
    }

    #[test]
    fn command_that_panics_frees_its_connection() {
        let dir = tempfile::tempdir().unwrap();
        let handler = Arc::new(PanickingHandler::default());
        serve(dir.path(), Arc::clone(&handler) as Arc<dyn Handler>).unwrap();

        for _ in 0..=MAX_CONNECTIONS {
            assert!(connect(dir.path(), &Command::Status, &mut |_| {}).unwrap().is_err());
        }
        assert!(handler.calls.load(Ordering::SeqCst) > MAX_CONNECTIONS);
    }
}
