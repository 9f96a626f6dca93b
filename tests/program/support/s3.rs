//! Third-party S3 servers, each on loopback with its own directory.

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use super::{World, free_port, skip, wait_until};

pub const BUCKET: &str = "bucket";
const KEY: &str = "cairn-test-key";
/// The secret access key. Tests search output for it to detect leaked secrets.
pub const SECRET: &str = "cairn-test-secret-0123456789";

/// The S3 server software to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum S3Implementation {
    /// <https://github.com/s3s-project/s3s>
    S3sFs,
    /// <https://github.com/versity/versitygw>
    VersityGw,
}

impl S3Implementation {
    /// The gate uses one server. `scripts/soak long` sets `CAIRN_LONG` and uses both.
    pub fn under_test() -> Vec<Self> {
        let second = std::env::var_os("CAIRN_LONG").map(|_| Self::S3sFs);
        [Self::VersityGw].into_iter().chain(second).collect()
    }

    /// Returns the longest backend name that the server can store. s3s-fs encodes a key as one
    /// base64 file name, which fails for keys of 160 bytes or more. Volumes use names of about 90
    /// bytes.
    pub fn longest_name(self) -> usize {
        match self {
            Self::S3sFs => 120,
            Self::VersityGw => 200,
        }
    }

    fn program(self) -> &'static str {
        match self {
            Self::S3sFs => "s3s-fs",
            Self::VersityGw => "versitygw",
        }
    }
}

/// A running S3 server, killed on drop.
pub struct S3Server {
    software: S3Implementation,
    dir: PathBuf,
    port: u16,
    child: Option<Child>,
    /// Certificate and key files for HTTPS.
    tls: Option<(PathBuf, PathBuf)>,
}

impl S3Server {
    /// Starts the server, or returns `None` if it is not installed (a failure in CI).
    pub fn start(world: &World, software: S3Implementation, test: &str) -> Option<Self> {
        Self::start_with(world, software, test, None)
    }

    pub fn start_with(
        world: &World,
        software: S3Implementation,
        test: &str,
        tls: Option<(PathBuf, PathBuf)>,
    ) -> Option<Self> {
        let program = software.program();
        let found = Command::new(program).arg("--help").output();
        if let Err(error) = found {
            skip(test, &format!("{program} cannot be run: {error} (scripts/test installs it)"));
            return None;
        }
        let dir = world.make_dir(program);
        fs::create_dir_all(dir.join("data").join(BUCKET)).unwrap();
        let keys = dir.join("keys");
        fs::write(&keys, format!("AWS_ACCESS_KEY_ID={KEY}\nAWS_SECRET_ACCESS_KEY={SECRET}\n"))
            .unwrap();
        fs::set_permissions(&keys, fs::Permissions::from_mode(0o600)).unwrap();
        let port = free_port();
        let mut store = Self { software, dir, port, child: None, tls };
        store.restart();
        Some(store)
    }

    /// Restarts the server after [`Self::kill`], with the same data and address.
    pub fn restart(&mut self) {
        assert!(self.child.is_none(), "the server is already running");
        let (data, port) = (self.dir.join("data"), self.port);
        let mut command = Command::new(self.software.program());
        match self.software {
            S3Implementation::S3sFs => {
                command.args(["--host", "127.0.0.1", "--port", &port.to_string()]);
                command.args(["--access-key", KEY, "--secret-key", SECRET]).arg(data);
            }
            S3Implementation::VersityGw => {
                command.env("ROOT_ACCESS_KEY", KEY).env("ROOT_SECRET_KEY", SECRET);
                command.args(["--port", &format!("127.0.0.1:{port}"), "--quiet"]);
                if let Some((cert, key)) = &self.tls {
                    command.arg("--cert").arg(cert).arg("--key").arg(key);
                }
                command.arg("posix").arg(data);
            }
        }
        let log = fs::File::options().create(true).append(true).open(self.dir.join("log")).unwrap();
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        self.child = Some(command.spawn().unwrap());
        wait_until("the store listens", || TcpStream::connect(("127.0.0.1", port)).is_ok());
    }

    /// Starts a second server on a snapshot of this server's current data.
    pub fn start_copy(&self) -> Self {
        let dir = self.dir.join("as-it-was");
        fs::create_dir(&dir).unwrap();
        // Use -a to preserve the xattrs in which the server keeps object metadata.
        let from = [self.dir.join("data"), self.keys()];
        let copied = Command::new("cp").arg("-a").args(from).arg(&dir).status().unwrap();
        assert!(copied.success());
        let port = free_port();
        let mut store = Self { software: self.software, dir, port, child: None, tls: None };
        store.restart();
        store
    }

    /// Kills the server without a clean shutdown.
    pub fn kill(&mut self) {
        let mut child = self.child.take().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Returns a backend URL for `prefix` in the bucket. Extra settings in `more` start with `&`.
    pub fn url(&self, prefix: &str, more: &str) -> String {
        self.url_by(self.port, prefix, more)
    }

    /// Like [`Self::url`], but connects through `port`.
    pub fn url_by(&self, port: u16, prefix: &str, more: &str) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        format!(
            "s3://{BUCKET}/{prefix}?endpoint={scheme}://127.0.0.1:{port}&auth=file:{}{more}",
            self.keys().display()
        )
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    pub fn keys(&self) -> PathBuf {
        self.dir.join("keys")
    }

    pub fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    pub fn software(&self) -> S3Implementation {
        self.software
    }

    /// Creates and returns the directory that stores the objects under `prefix`.
    pub fn folder(&self, prefix: &str) -> PathBuf {
        let folder = self.dir.join("data").join(BUCKET).join(prefix);
        fs::create_dir_all(&folder).unwrap();
        folder
    }

    /// Returns the files that the server stores under `prefix`.
    pub fn files(&self, prefix: &str) -> Vec<PathBuf> {
        let mut found = Vec::new();
        walk(&self.dir.join("data").join(BUCKET).join(prefix), &mut found);
        found
    }
}

fn walk(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).into_iter().flatten().map(Result::unwrap) {
        let path = entry.path();
        if path.is_dir() {
            walk(&path, found);
        } else {
            found.push(path);
        }
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = fs::read_to_string(self.dir.join("log")).unwrap_or_default();
            let from = log.len().saturating_sub(4000);
            eprintln!("{:?}:\n{}", self.software, log.get(from..).unwrap_or(&log));
        }
        if self.child.is_some() {
            self.kill();
        }
    }
}
