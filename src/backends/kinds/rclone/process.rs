//! Runs and supervises `rclone rcd`, the daemon that serves rclone's remote control API.
//!
//! Whoever reaches its API can use every remote and run programs. It therefore listens only on a
//! Unix socket in a directory of mode 0700, and gets a random password through its environment.

use std::convert::Infallible;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStderr, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_base::runtime::{Worker, progress};
use cairnfs_base::types::Secret;
use parking_lot::Mutex;
use reqwest::{Client, Method, RequestBuilder};
use tempfile::TempDir;
use uuid::Uuid;

use crate::error::{BackendError, ErrorKind, Result};
use crate::http::client::{self, printable_excerpt};
use crate::kinds::kubo::{Release, is_too_old};

/// The oldest supported version of rclone. Earlier ones lack Unix sockets, or write files in place.
const MIN_VERSION: Release = Release { major: 1, minor: 63 };
const START_DEADLINE: Duration = Duration::from_secs(25);
const START_POLL: Duration = Duration::from_millis(20);
/// The minimum time between two starts.
const RESTART_DELAY: Duration = Duration::from_secs(1);
const INPUT_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Less input than this in one interval may be just a call from Cairn.
const MIN_INPUT_BYTES: u64 = 2 << 10;
const LOG_LINE_MAX: u64 = 4096;
const USER: &str = "cairn";
const SOCKET: &str = "socket";

/// Prefixes of the `RCLONE_*` environment variables that rclone inherits. The others are removed,
/// because they could redirect, filter or skip uploads.
const INHERITED_VARIABLES: [&str; 3] =
    ["RCLONE_CONFIG", "RCLONE_PASSWORD_COMMAND", "RCLONE_CA_CERT"];
/// Options for particular types of remote. They are passed as environment variables, because rclone
/// rejects a flag that it does not know.
const REMOTE_OPTIONS: [(&str, &str); 7] = [
    ("RCLONE_B2_HARD_DELETE", "true"),
    ("RCLONE_DRIVE_SKIP_GDOCS", "true"),
    ("RCLONE_DRIVE_STOP_ON_DOWNLOAD_LIMIT", "true"),
    ("RCLONE_DRIVE_STOP_ON_UPLOAD_LIMIT", "true"),
    ("RCLONE_DRIVE_USE_TRASH", "false"),
    ("RCLONE_JOTTACLOUD_HARD_DELETE", "true"),
    ("RCLONE_MEGA_HARD_DELETE", "true"),
];
/// A shell script that kills rclone (`$1`) and removes its directory (`$2`) if Cairn is killed. Its
/// `read` returns when Cairn's end of the pipe closes.
const WATCHDOG: &str = r#"read -r _; kill "$1"; rm -rf -- "$2""#;

/// The rclone program and its configuration file.
#[derive(Debug, Clone)]
pub(super) struct Launcher {
    pub program: PathBuf,
    pub config: Option<PathBuf>,
}

impl Launcher {
    /// Returns a command that runs rclone with a controlled environment.
    pub fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            let is_inherited = INHERITED_VARIABLES.iter().any(|prefix| text.starts_with(prefix));
            if text.starts_with("RCLONE_") && !is_inherited {
                command.env_remove(&name);
            }
        }

        command.envs(REMOTE_OPTIONS).arg("--ask-password=false").stdin(Stdio::null());
        if let Some(config) = &self.config {
            command.arg("--config").arg(config);
        }

        // A relative path on a local remote must not depend on where Cairn was started.
        let home = std::env::home_dir().filter(|home| home.is_dir());
        command.current_dir(home.unwrap_or_else(|| "/".into()));
        command
    }

    pub fn spawn_error(&self, error: &io::Error) -> BackendError {
        let message = format!(
            "cannot run {}: {error}; install rclone {}.{} or newer, or set program=",
            self.program.display(),
            MIN_VERSION.major,
            MIN_VERSION.minor
        );
        BackendError::new(ErrorKind::Unavailable, message)
    }

    /// Fails if rclone reports a version older than [`MIN_VERSION`].
    async fn check_version(&self) -> Result<()> {
        let mut command = tokio::process::Command::from(self.command());
        let output = command.arg("version").kill_on_drop(true).output().await;
        let output = output.map_err(|error| self.spawn_error(&error))?;
        let text = String::from_utf8_lossy(&output.stdout);
        let version = text.lines().next().and_then(|line| line.strip_prefix("rclone v"));
        if let Some(version) = version
            && is_too_old(version, MIN_VERSION)
        {
            let message = format!(
                "rclone {} is too old: install {}.{} or newer from rclone.org or conda-forge, \
                 and set program= if it is not first in the PATH",
                printable_excerpt(version),
                MIN_VERSION.major,
                MIN_VERSION.minor
            );
            return Err(BackendError::new(ErrorKind::Unsupported, message));
        }
        Ok(())
    }
}

/// A child process that is killed on drop.
struct KillOnDrop {
    process: Child,
}

impl KillOnDrop {
    fn spawn(command: &mut Command) -> io::Result<Self> {
        Ok(Self { process: command.spawn()? })
    }
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        if let Err(error) = self.process.kill().and_then(|()| self.process.wait()) {
            tracing::debug!(%error, "cannot stop a child process");
        }
    }
}

/// One `rclone rcd` process. The watchdog is declared first so that it is killed first, and never
/// signals a process ID that has been reused.
pub(super) struct Server {
    _watchdog: KillOnDrop,
    child: Mutex<KillOnDrop>,
    dir: TempDir,
    client: Client,
    password: Secret,
    last_log_line: Arc<Mutex<String>>,
    started: Instant,
}

impl Server {
    fn spawn(launcher: &Launcher) -> io::Result<Self> {
        let private = std::fs::Permissions::from_mode(0o700);
        let dir =
            tempfile::Builder::new().prefix("cairn-rclone-").permissions(private).tempdir()?;
        let socket = dir.path().join(SOCKET);
        let client = client::unix_client(&socket).map_err(io::Error::other)?;
        let password = Secret::new(Uuid::new_v4().simple().to_string());
        let mut command = launcher.command();
        command
            .args(["rcd", "--rc-serve", "--rc-addr"])
            .arg(format!("unix://{}", socket.display()));

        // Few retries are enough, because Cairn retries too. `--ignore-times` uploads a file even
        // if its size and time match, which a repair relies on.
        command.args(["--low-level-retries=3", "--ignore-times", "--multi-thread-streams=0"]);
        command.env("RCLONE_RC_USER", USER).env("RCLONE_RC_PASS", password.expose());

        // Ctrl-C on a foreground mount must not kill rclone while the mount is still writing.
        command.process_group(0).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = KillOnDrop::spawn(&mut command)?;
        let watchdog = spawn_watchdog(child.process.id(), dir.path())?;

        let last_log_line = Arc::<Mutex<String>>::default();
        if let Some(log) = child.process.stderr.take() {
            let last_line = Arc::clone(&last_log_line);
            Worker::new("cairn-rclone").run(move || forward_log(log, &last_line))?;
        }

        let child = Mutex::new(child);
        let started = Instant::now();
        Ok(Self { _watchdog: watchdog, child, dir, client, password, last_log_line, started })
    }

    pub fn pid(&self) -> u32 {
        self.child.lock().process.id()
    }

    /// Returns the private directory, in which uploads are staged.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn request(&self, method: Method, path: &str) -> RequestBuilder {
        let request = self.client.request(method, format!("http://localhost/{path}"));
        request.basic_auth(USER, Some(self.password.expose()))
    }

    /// Reports progress while rclone receives data, until the future is dropped.
    pub async fn report_input(&self) -> Infallible {
        let path = format!("/proc/{}/io", self.pid());
        let mut previous: Option<u64> = None;
        loop {
            tokio::time::sleep(INPUT_SAMPLE_INTERVAL).await;
            // Without these counters, a call has only its usual deadline.
            let counters = tokio::fs::read_to_string(&path).await.unwrap_or_default();
            let current =
                counters.lines().find_map(|line| line.strip_prefix("rchar: ")?.parse().ok());
            if previous.zip(current).is_some_and(|(from, to)| to >= from + MIN_INPUT_BYTES) {
                progress::report();
            }
            previous = current;
        }
    }

    fn has_exited(&self) -> bool {
        !matches!(self.child.lock().process.try_wait(), Ok(None))
    }

    fn is_listening(&self) -> bool {
        !self.has_exited() && self.dir.path().join(SOCKET).exists()
    }
}

/// Starts the [`WATCHDOG`] script for the rclone process `pid` and its directory `dir`.
fn spawn_watchdog(pid: u32, dir: &Path) -> io::Result<KillOnDrop> {
    let mut watchdog = Command::new("/bin/sh");
    watchdog.args(["-c", WATCHDOG, "cairn-rclone", &pid.to_string()]).arg(dir);
    watchdog.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    KillOnDrop::spawn(watchdog.current_dir("/"))
}

/// Logs each line that rclone writes, and keeps the latest one in `last_line` for error messages.
fn forward_log(log: ChildStderr, last_line: &Mutex<String>) {
    let mut log = BufReader::new(log);
    let mut line = Vec::new();
    while log.by_ref().take(LOG_LINE_MAX).read_until(b'\n', &mut line).is_ok_and(|len| len > 0) {
        let text = printable_excerpt(&String::from_utf8_lossy(&line));
        tracing::debug!(text, "rclone");
        *last_line.lock() = text;
        line.clear();
    }
}

/// Starts the server on demand, and again after it has exited.
pub(super) struct Supervisor {
    pub launcher: Launcher,
    current: tokio::sync::Mutex<Option<Arc<Server>>>,
}

impl Supervisor {
    pub async fn new(launcher: Launcher) -> Result<Self> {
        launcher.check_version().await?;
        Ok(Self { launcher, current: tokio::sync::Mutex::default() })
    }

    /// Returns a server that accepts connections, starting one if necessary.
    pub async fn server(&self) -> Result<Arc<Server>> {
        let mut current = self.current.lock().await;
        if let Some(server) = &*current {
            if server.is_listening() {
                return Ok(Arc::clone(server));
            }
            tracing::warn!(last = *server.last_log_line.lock(), "rclone has ended; restarting it");
            tokio::time::sleep(RESTART_DELAY.saturating_sub(server.started.elapsed())).await;
        }

        let server =
            Server::spawn(&self.launcher).map_err(|error| self.launcher.spawn_error(&error))?;
        let server = current.insert(Arc::new(server));
        while tokio::net::UnixStream::connect(server.dir().join(SOCKET)).await.is_err() {
            let has_failed = server.has_exited() || server.started.elapsed() > START_DEADLINE;
            // Sleep before reporting a failure too, so that the last log line has time to arrive.
            tokio::time::sleep(START_POLL).await;
            if has_failed {
                let message = format!("rclone did not start: {}", server.last_log_line.lock());
                return Err(BackendError::new(ErrorKind::Unavailable, message));
            }
        }

        Ok(Arc::clone(server))
    }

    /// Kills a server that has stopped responding, so that the next call starts another.
    pub fn kill(server: &Server) {
        if let Err(error) = server.child.lock().process.kill() {
            tracing::warn!(%error, "cannot kill rclone");
        }
    }
}
