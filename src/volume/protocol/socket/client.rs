//! The client side of the control socket.
//!
//! A connection carries one request, as a line of JSON. The daemon answers with lines of progress
//! or stream items, and then the result. A request may take any time, so silence is not an error.
//! Instead, the client then probes over a second connection whether the daemon is hung.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use cairnfs_base::types::error::{Error, Failure, Result, failed};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use serde_json::Value;

use super::wire::{Envelope, Response, ShortPath, VERSION, short_path};
use crate::protocol::handler::ProgressReport;
use crate::protocol::progress_label::waiting_label;
use crate::protocol::released::command::Command;
use crate::protocol::request::{Message, encode};

/// After this much silence, the client probes the daemon. The probe has the same timeout.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// How long to wait when the daemon's accept queue or the socket's send buffer is full.
const SEND_TIMEOUT: Duration = Duration::from_mins(1);

/// Sends a command to the volume's daemon. Returns `None` if no daemon is running.
///
/// # Errors
/// Returns the daemon's failure, or `Failed` if the connection breaks.
pub fn connect(
    volume: &Path,
    command: &Command,
    progress: &mut dyn FnMut(ProgressReport),
) -> Option<Result<Value, Failure>> {
    let connection = Connection::open(volume, Duration::MAX)?;
    let result =
        encode(command).and_then(|request| connection.exchange(request, progress, &mut |_| true));
    Some(result.map_err(Failure::from))
}

/// Sends a request to the volume's daemon. Returns `None` if no daemon is running. The response is
/// `null` if `item` ends a stream.
pub fn send(
    volume: &Path,
    message: &Message,
    progress: &mut dyn FnMut(ProgressReport),
    item: &mut dyn FnMut(Value) -> bool,
) -> Option<Result<Value>> {
    send_within(volume, message, Duration::MAX, progress, item)
}

/// Like [`send`], and fails once the daemon has been hung for `hang_timeout`. A daemon that is only
/// busy with the request is not hung, however long that takes.
pub fn send_within(
    volume: &Path,
    message: &Message,
    hang_timeout: Duration,
    progress: &mut dyn FnMut(ProgressReport),
    item: &mut dyn FnMut(Value) -> bool,
) -> Option<Result<Value>> {
    Some(Connection::open(volume, hang_timeout)?.exchange(message.to_wire(), progress, item))
}

fn connection_lost(error: std::io::Error) -> Error {
    failed(format!("lost the connection to the daemon ({error}); see daemon.log in the volume"))
}

/// A connection to the daemon, used for one request.
struct Connection<'c> {
    /// The volume's directory, needed to open a second connection for a probe.
    volume: &'c Path,
    stream: UnixStream,
    /// How long the daemon may be hung before the request fails.
    hang_timeout: Duration,
}

impl<'c> Connection<'c> {
    /// Connects to the volume's control socket. Returns `None` on any failure.
    fn open(volume: &'c Path, hang_timeout: Duration) -> Option<Self> {
        let ShortPath { directory: _directory, path } = short_path(volume).ok()?;
        let flags = SocketFlags::CLOEXEC;
        let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None);
        let socket = socket.ok()?;

        set_socket_timeout(&socket, Timeout::Send, Some(SEND_TIMEOUT)).ok()?;
        set_socket_timeout(&socket, Timeout::Recv, Some(PROBE_INTERVAL)).ok()?;
        rustix::net::connect(&socket, &SocketAddrUnix::new(path).ok()?).ok()?;
        Some(Self { volume, stream: socket.into(), hang_timeout })
    }

    /// Sends `request`, and passes progress reports and stream items to the callbacks until the
    /// result arrives. Returns `null` as soon as `item` returns `false`.
    fn exchange(
        &self,
        request: Value,
        progress: &mut dyn FnMut(ProgressReport),
        item: &mut dyn FnMut(Value) -> bool,
    ) -> Result<Value> {
        let mut line =
            serde_json::to_vec(&Envelope { version: VERSION, request }).map_err(failed)?;
        line.push(b'\n');
        (&self.stream).write_all(&line).map_err(connection_lost)?;

        let mut reader = BufReader::new(&self.stream);
        loop {
            let response_line = self.read_line(&mut reader, progress)?;
            let response: Response = serde_json::from_slice(&response_line)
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
    }

    /// Waits for the next line. While the daemon is hung, reports that through `progress`, and
    /// fails once it has lasted for `hang_timeout`.
    fn read_line(
        &self,
        reader: &mut impl BufRead,
        progress: &mut dyn FnMut(ProgressReport),
    ) -> Result<Vec<u8>> {
        let mut line = Vec::new();
        // The timeouts are added up instead of reading a clock, so that time in which the machine
        // was suspended does not count. With a hung daemon, each iteration waits for two timeouts:
        // one in the read and one in the probe.
        let mut hung_for = Duration::ZERO;
        loop {
            match reader.read_until(b'\n', &mut line) {
                Ok(_) if line.is_empty() => {
                    return Err(connection_lost(ErrorKind::UnexpectedEof.into()));
                }
                Ok(_) => return Ok(line),
                Err(error) if error.kind() != ErrorKind::WouldBlock => {
                    return Err(connection_lost(error));
                }
                Err(_) if self.is_hung() => hung_for += 2 * PROBE_INTERVAL,
                Err(_) => hung_for = Duration::ZERO,
            }

            if hung_for >= self.hang_timeout {
                let seconds = hung_for.as_secs();
                let problem =
                    format!("{} has not responded for {seconds} s", self.describe_daemon());
                return Err(failed(problem).with_hint(
                    "if it was stopped, continue it with `kill -CONT`; otherwise end it with \
                     `kill -9`, and mount again",
                ));
            }
            if !hung_for.is_zero() {
                let what = waiting_label(&format!("{} does not respond", self.describe_daemon()));
                progress(ProgressReport { what, done: 0, total: None });
            }
        }
    }

    /// Returns whether the daemon fails to answer an empty request, which a running daemon of any
    /// release refuses at once.
    fn is_hung(&self) -> bool {
        // A daemon that is closing has removed its socket, and finishes the running commands.
        let Some(mut probe) = Self::open(self.volume, self.hang_timeout) else { return false };
        let response = probe.stream.write_all(b"\n").and_then(|()| probe.stream.read(&mut [0]));
        response.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }

    fn describe_daemon(&self) -> String {
        match rustix::net::sockopt::socket_peercred(&self.stream) {
            Ok(peer) => format!("the daemon (process {})", peer.pid.as_raw_nonzero()),
            Err(_) => "the daemon".to_owned(),
        }
    }
}
