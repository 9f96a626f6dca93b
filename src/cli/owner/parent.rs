//! Root's side of a command that runs as a volume's owner. It starts the child process, and relays
//! its input, its output and a request to stop.
//!
//! The owner can control the child, so it gets neither root's terminal nor more than a few harmless
//! variables of root's environment. Its output passes through pipes, and control characters are
//! replaced before they reach a terminal.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Component, Path};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use cairnfs_base::runtime::{Worker, program_path};
use cairnfs_base::types::error::{Result, failed};
use cairnfs_volume::owner::user_name;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, Signal, kill_process};

use super::{TERMINAL_VARIABLE, USER_VARIABLE, WITHHELD_VARIABLE};
use crate::cli::exit::termination_flag;
use crate::cli::output::{is_interactive, print_stderr, shown};

/// The child's `PATH`, in place of root's.
const SEARCH_PATH: &str = "/usr/local/bin:/usr/bin:/bin";
/// The variables that only change how the command reads and prints.
const HARMLESS_VARIABLES: [&str; 6] =
    ["CAIRN_LOG_FORMAT", "CAIRN_LOG_LEVEL", "LANG", "LC_ALL", "NO_COLOR", "TZ"];
/// The longest wait for output before checking again for an exit or a request to stop.
const POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };
/// The default capacity of a pipe.
const CHUNK_BYTES: usize = 64 << 10;
/// The maximum rounds of copying after the child has exited. Another process may have inherited the
/// child's pipes, and never stop writing.
const MAX_ROUNDS_AFTER_EXIT: u32 = 64;

/// Runs the command `arguments` as the user `owner`, on the volume in `dir`. Returns its exit code.
pub(super) fn run_as(owner: u32, dir: &Path, arguments: &[OsString]) -> Result<i32> {
    let run_error = |error| failed(format!("cannot run this as {}: {error}", user_name(owner)));
    let terminated = termination_flag()?;
    let mut child = start(owner, dir, arguments).map_err(run_error)?;
    let status = relay(&mut child, &terminated).map_err(run_error)?;

    // A general failure, a usage error or "not found" (1 to 3) may be due to the change of user.
    // The other codes describe the state of the volume.
    if matches!(status.code(), Some(1..=3)) {
        print_stderr(format_args!(
            "cairn: this ran as {}, who owns {}, without root's environment and terminal",
            user_name(owner),
            shown(dir)
        ));
    }
    // Shells report a death by a signal as 128 plus its number.
    Ok(status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1))
}

/// Starts this program again with a clean environment, which tells it to become `owner`.
fn start(owner: u32, dir: &Path, arguments: &[OsString]) -> io::Result<Child> {
    let mut command = Command::new(program_path()?);
    let working_directory = std::env::current_dir().unwrap_or_else(|_| "/".into());
    command.arg0("cairn").args(
        arguments
            .iter()
            .skip(1)
            .map(|argument| resolve_leading_parents(argument, &working_directory)),
    );

    command.env_clear().env("PATH", SEARCH_PATH).env(USER_VARIABLE, owner.to_string());
    command.env("CAIRN_VOLUME", std::path::absolute(dir)?);
    for name in HARMLESS_VARIABLES {
        if let Some(value) = std::env::var_os(name) {
            command.env(name, value);
        }
    }

    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let withheld: Vec<String> = names.filter(|name| name.starts_with("CAIRN_")).collect();
    command.env(WITHHELD_VARIABLE, withheld.join(" "));
    if let Some(user) = nix::unistd::User::from_uid(owner.into())? {
        command.env("HOME", user.dir).env("USER", &user.name).env("LOGNAME", user.name);
    }
    if is_interactive() {
        command.env(TERMINAL_VARIABLE, "1");
    }

    // Input is forwarded only if an argument names it. Otherwise it may be the rest of the script
    // that root is running.
    let reads_input =
        arguments.iter().any(|argument| is_stdin_argument(argument)) && !io::stdin().is_terminal();
    command.stdin(if reads_input { Stdio::piped() } else { Stdio::null() });
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    if let Some(mut input) = child.stdin.take() {
        // The child reports input that ends early.
        Worker::new("cairn-stdin")
            .run(move || drop(io::copy(&mut io::stdin().lock(), &mut input)))?;
    }
    Ok(child)
}

/// Returns whether an argument stands for standard input.
fn is_stdin_argument(argument: &OsStr) -> bool {
    argument == "-" || argument.as_bytes().ends_with(b"/dev/stdin")
}

/// Resolves a path such as `../file` in `argument`, since the user may be unable to enter the
/// working directory. The path can be the value of `--option=`.
fn resolve_leading_parents(argument: &OsStr, working_directory: &Path) -> OsString {
    let bytes = argument.as_bytes();
    let value_start = match bytes.iter().position(|byte| *byte == b'=') {
        Some(separator) if bytes.starts_with(b"--") => separator + 1,
        _ => 0,
    };
    let (option, value) = bytes.split_at(value_start);
    let path = Path::new(OsStr::from_bytes(value));
    let levels = path.components().take_while(|part| *part == Component::ParentDir).count();
    if levels == 0 {
        return argument.to_owned();
    }

    let mut resolved =
        working_directory.ancestors().nth(levels).unwrap_or(Path::new("/")).to_owned();
    resolved.extend(path.components().skip(levels));
    let mut argument = OsStr::from_bytes(option).to_owned();
    argument.push(resolved);
    argument
}

/// One output stream of the child.
struct Stream {
    pipe: File,
    output: Box<dyn Write>,
    /// `None` unless the output is a terminal.
    filter: Option<TerminalFilter>,
}

impl Stream {
    fn new(pipe: impl Into<OwnedFd>, output: impl Write + IsTerminal + 'static) -> Self {
        let filter = output.is_terminal().then(TerminalFilter::default);
        Self { pipe: pipe.into().into(), output: Box::new(output), filter }
    }

    /// Copies what is in the pipe. Returns false once either side has closed the stream.
    fn copy(&mut self, buffer: &mut [u8]) -> io::Result<bool> {
        let len = self.pipe.read(buffer)?;
        let bytes = &mut buffer[..len];
        if let Some(filter) = &mut self.filter {
            filter.clean(bytes);
        }
        match self.output.write_all(bytes).and_then(|()| self.output.flush()) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
            written => written.map(|()| len > 0),
        }
    }
}

/// Replaces control characters, with which output could make a terminal type or hide text.
#[derive(Default)]
struct TerminalFilter {
    /// The last byte seen, because a character can be split between two reads.
    previous: u8,
}

impl TerminalFilter {
    fn clean(&mut self, bytes: &mut [u8]) {
        for byte in bytes {
            // In UTF-8, the C1 control characters U+0080 to U+009F are 0xc2 and a second byte.
            let is_c1 = self.previous == 0xc2 && (0x80..=0x9f).contains(byte);
            self.previous = *byte;
            if is_c1 || byte.is_ascii_control() && !matches!(byte, b'\n' | b'\t') {
                *byte = b'?';
            }
        }
    }
}

/// Copies the child's output until it exits, and sends it SIGTERM once `terminated` is set.
fn relay(child: &mut Child, terminated: &AtomicBool) -> io::Result<ExitStatus> {
    let stdout = child.stdout.take().map(|pipe| Stream::new(pipe, io::stdout()));
    let stderr = child.stderr.take().map(|pipe| Stream::new(pipe, io::stderr()));
    let mut streams: Vec<Stream> = stdout.into_iter().chain(stderr).collect();
    let mut buffer = vec![0; CHUNK_BYTES];

    let mut is_stopping = false;
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if !is_stopping && terminated.load(Ordering::Acquire) {
            is_stopping = true;
            kill_process(Pid::from_child(child), Signal::TERM)?;
        }
        copy_ready(&mut streams, &mut buffer)?;
    };

    for _ in 0..MAX_ROUNDS_AFTER_EXIT {
        if streams.is_empty() || !copy_ready(&mut streams, &mut buffer)? {
            break;
        }
    }
    Ok(status)
}

/// Waits briefly for output, copies it, and drops the streams that have ended. Returns whether
/// a stream was ready, or a signal interrupted the wait.
fn copy_ready(streams: &mut Vec<Stream>, buffer: &mut [u8]) -> io::Result<bool> {
    let mut poll_fds: Vec<_> =
        streams.iter().map(|stream| PollFd::new(&stream.pipe, PollFlags::IN)).collect();
    match poll(&mut poll_fds, Some(&POLL_INTERVAL)) {
        Err(rustix::io::Errno::INTR) => return Ok(true),
        polled => polled?,
    };
    let ready: Vec<bool> = poll_fds.iter().map(|fd| !fd.revents().is_empty()).collect();

    // Backwards, so that a removal shifts no stream that is still to be copied.
    for (index, is_ready) in ready.iter().enumerate().rev() {
        if *is_ready && !streams[index].copy(buffer)? {
            streams.remove(index);
        }
    }
    Ok(ready.contains(&true))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_leading_parents_are_resolved() {
        let resolve =
            |argument: &str| resolve_leading_parents(argument.as_ref(), Path::new("/var/admin"));
        assert_eq!(resolve("../../srv/a"), "/srv/a");
        assert_eq!(resolve("--to=../../../srv"), "--to=/srv");
        for argument in ["a/../b", "..name", "--exclude=a=../b", "x=../y", ""] {
            assert_eq!(resolve(argument), argument);
        }
    }

    #[test]
    fn terminal_gets_no_control_characters() {
        let mut filter = TerminalFilter::default();
        let mut bytes = "a\tä€\x1b[2J\r\u{9b}\n".as_bytes().to_vec();
        bytes.chunks_mut(1).for_each(|chunk| filter.clean(chunk));
        assert_eq!(String::from_utf8_lossy(&bytes), "a\tä€?[2J?\u{fffd}?\n");
    }
}
