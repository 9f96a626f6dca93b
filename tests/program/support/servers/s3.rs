//! Third-party S3 servers, each on loopback with its own directory.

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::support::{PATIENCE, World, free_port, is_long_run, require_programs, run, wait_until};

pub const BUCKET: &str = "bucket";
const KEY: &str = "cairn-test-key";
/// The secret access key. Tests search output for it to detect leaked secrets.
pub const SECRET: &str = "cairn-test-secret-0123456789";

/// The directory beside a server's data that holds its certificate, if it speaks HTTPS.
const CERTIFICATES: &str = "certificates";

/// The S3 server software to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum S3Implementation {
    /// <https://github.com/minio/minio>
    Minio,
    /// <https://github.com/s3s-project/s3s>
    S3sFs,
    /// <https://github.com/versity/versitygw>
    VersityGw,
}

impl S3Implementation {
    /// The server for tests that need just one: the packaged one in the gate, if it is installed.
    pub fn primary() -> Self {
        let prefers_compiled = is_long_run() && Self::VersityGw.is_on_path();
        if !prefers_compiled && Self::Minio.is_on_path() { Self::Minio } else { Self::VersityGw }
    }

    /// The servers for tests of the S3 backend itself. The long run has the two compiled ones.
    pub fn under_test() -> Vec<Self> {
        [Self::primary()].into_iter().chain(is_long_run().then_some(Self::S3sFs)).collect()
    }

    /// Returns the longest backend name that the server can store. s3s-fs encodes a key as one
    /// base64 file name, which fails for keys of 160 bytes or more. Volumes use names of about 90
    /// bytes.
    pub fn longest_name(self) -> usize {
        match self {
            Self::S3sFs => 120,
            Self::Minio | Self::VersityGw => 200,
        }
    }

    pub fn program(self) -> &'static str {
        match self {
            Self::Minio => "minio",
            Self::S3sFs => "s3s-fs",
            Self::VersityGw => "versitygw",
        }
    }

    fn is_on_path(self) -> bool {
        crate::support::is_on_path(self.program())
    }

    /// Makes `command`, which runs [`Self::program`], serve the buckets in the directory `data`.
    pub fn configure(self, command: &mut Command, data: &Path, host: &str, port: u16) {
        let address = format!("{host}:{port}");
        match self {
            Self::Minio => {
                command.envs([("MINIO_ROOT_USER", KEY), ("MINIO_ROOT_PASSWORD", SECRET)]);
                command.envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off")]);
                command.env("MINIO_CI_CD", "1");
                command.args(["server", "--quiet", "--address", &address, "--certs-dir"]);
                command.arg(data.with_file_name(CERTIFICATES));
            }
            Self::S3sFs => {
                command.args(["--host", host, "--port", &port.to_string()]);
                command.args(["--access-key", KEY, "--secret-key", SECRET]);
            }
            Self::VersityGw => {
                command.env("ROOT_ACCESS_KEY", KEY).env("ROOT_SECRET_KEY", SECRET);
                command.args(["--port", &address, "--quiet"]);
                let certificates = data.with_file_name(CERTIFICATES);
                if certificates.exists() {
                    command.arg("--cert").arg(certificates.join("public.crt"));
                    command.arg("--key").arg(certificates.join("private.key"));
                }
                command.arg("posix");
            }
        }
        command.arg(data);
    }

    /// Returns whether the server at `endpoint`, which accepts connections, is ready for requests.
    pub fn is_ready(self, mut curl: Command, endpoint: &str) -> bool {
        curl.args(["-skf", "--noproxy", "*", &format!("{endpoint}/minio/health/cluster")]);
        self != Self::Minio || run(curl, PATIENCE).code == 0
    }
}

/// Writes the servers' credentials as a backend's `auth=file:`.
pub fn write_keys(path: &Path) {
    fs::write(path, format!("AWS_ACCESS_KEY_ID={KEY}\nAWS_SECRET_ACCESS_KEY={SECRET}\n")).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap();
}

/// A running S3 server, killed on drop.
pub struct S3Server {
    software: S3Implementation,
    dir: PathBuf,
    port: u16,
    child: Option<Child>,
    is_tls: bool,
}

impl S3Server {
    /// Starts the primary server.
    pub fn start(world: &World) -> Self {
        Self::start_with(world, S3Implementation::primary(), None)
    }

    /// Like [`Self::start`]. `tls` has the certificate and the key for HTTPS.
    pub fn start_with(
        world: &World,
        software: S3Implementation,
        tls: Option<(PathBuf, PathBuf)>,
    ) -> Self {
        require_programs(&[software.program()]);
        let dir = world.make_dir(software.program());
        fs::create_dir_all(dir.join("data").join(BUCKET)).unwrap();
        write_keys(&dir.join("keys"));
        if let Some((cert, key)) = &tls {
            fs::create_dir(dir.join(CERTIFICATES)).unwrap();
            fs::copy(cert, dir.join(CERTIFICATES).join("public.crt")).unwrap();
            fs::copy(key, dir.join(CERTIFICATES).join("private.key")).unwrap();
        }

        let port = free_port();
        let mut store = Self { software, dir, port, child: None, is_tls: tls.is_some() };
        store.restart();
        store
    }

    /// Restarts the server after [`Self::kill`], with the same data and address.
    pub fn restart(&mut self) {
        assert!(self.child.is_none(), "the server is already running");
        let mut command = Command::new(self.software.program());
        self.software.configure(&mut command, &self.dir.join("data"), "127.0.0.1", self.port);

        let log = fs::File::options().create(true).append(true).open(self.dir.join("log")).unwrap();
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        let endpoint = self.endpoint();
        let child = self.child.insert(command.spawn().unwrap());
        wait_until("the store is ready", || {
            assert_eq!(child.try_wait().unwrap(), None, "the server at {endpoint} exited");
            TcpStream::connect(("127.0.0.1", self.port)).is_ok()
                && self.software.is_ready(Command::new("curl"), &endpoint)
        });
    }

    /// Starts a second server with a copy of this server's current objects.
    pub fn start_copy(&self) -> Self {
        let dir = self.dir.join("as-it-was");
        fs::create_dir_all(dir.join("data").join(BUCKET)).unwrap();
        write_keys(&dir.join("keys"));
        let port = free_port();
        let mut store = Self { software: self.software, dir, port, child: None, is_tls: false };
        store.restart();
        store.upload(&self.download(""), "");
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
        format!(
            "s3://{BUCKET}/{prefix}?endpoint={}&auth=file:{}{more}",
            self.endpoint_at(port),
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
        self.endpoint_at(self.port)
    }

    fn endpoint_at(&self, port: u16) -> String {
        format!("{}://127.0.0.1:{port}", if self.is_tls { "https" } else { "http" })
    }

    pub fn software(&self) -> S3Implementation {
        self.software
    }

    /// Runs `rclone WORDS`, in which `s3:` is this server.
    fn rclone(&self, words: &[&str]) -> String {
        let mut command = Command::new("rclone");
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
        let endpoint = self.endpoint();
        let settings = [
            ("TYPE", "s3"),
            ("PROVIDER", "Other"),
            ("ENDPOINT", &endpoint),
            ("ACCESS_KEY_ID", KEY),
            ("SECRET_ACCESS_KEY", SECRET),
            ("NO_CHECK_BUCKET", "true"),
        ];
        command.envs(settings.map(|(key, value)| (format!("RCLONE_CONFIG_S3_{key}"), value)));

        // It misreads the empty delimiter of rclone's recursive listing, and returns no objects.
        if self.software == S3Implementation::S3sFs {
            command.arg("--disable=ListR");
        }

        // Without checksums, because not every server's ETag is an MD5.
        command
            .args(["--config=/dev/null", "--use-server-modtime", "--ignore-checksum"])
            .args(words);
        run(command, PATIENCE).ok().stdout
    }

    /// Returns the key and the size of each object under `prefix`, sorted by key.
    pub fn objects(&self, prefix: &str) -> Vec<(String, u64)> {
        let bucket = format!("s3:{BUCKET}");
        let listing = self.rclone(&["lsf", "-R", "--fast-list", "--files-only", "-Fsp", &bucket]);
        let rows = listing.lines().map(|line| line.split_once(';').unwrap());
        let rows = rows.filter(|(_, key)| Path::new(key).starts_with(prefix));
        let mut found: Vec<_> =
            rows.map(|(size, key)| (key.to_owned(), size.parse().unwrap())).collect();
        found.sort();
        found
    }

    /// Returns the text of an object.
    pub fn read(&self, key: &str) -> String {
        self.rclone(&["cat", &format!("s3:{BUCKET}/{key}")])
    }

    /// Copies the objects under `prefix` into a new directory, and returns it.
    pub fn download(&self, prefix: &str) -> PathBuf {
        let folder = tempfile::tempdir_in(&self.dir).unwrap().keep();
        self.rclone(&["copy", &format!("s3:{BUCKET}/{prefix}"), folder.to_str().unwrap()]);
        folder
    }

    /// Copies a file to the key `to`, or the files of a directory below it.
    pub fn upload(&self, from: &Path, to: &str) {
        let to = format!("s3:{BUCKET}/{to}");
        self.rclone(&["copyto", "--ignore-times", from.to_str().unwrap(), &to]);
    }

    /// Deletes the object with this key, or the objects below it.
    pub fn delete(&self, key: &str) {
        // Given the key as its path, rclone sends a HEAD, which s3s-fs fails for a directory.
        let [object, below] = ["", "/**"].map(|rest| format!("--include=/{key}{rest}"));
        self.rclone(&["delete", &format!("s3:{BUCKET}"), &object, &below]);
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
