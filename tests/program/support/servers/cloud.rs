//! Azure Blob Storage and Google Cloud Storage emulators, each on loopback with its own directory.

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::s3::BUCKET;
use crate::support::run::run;
use crate::support::{World, cannot_run, free_port, is_long_run, wait_until};

const ACCOUNT: &str = "cairntest";
/// The account key, in base64. Tests search output for it to detect leaked secrets.
pub const CLOUD_KEY: &str = "Y2Fpcm4tdGVzdC1zZWNyZXQtMDEyMzQ1Njc4OQ==";

/// Creates the container, which Azure stores never do implicitly. The request is signed as
/// specified in Azure's "Authorize with Shared Key".
const MAKE_CONTAINER: &str = r#"
import base64, hashlib, hmac, sys, urllib.request
from email.utils import formatdate
endpoint, account, key, container = sys.argv[1:]
date, version = formatdate(usegmt=True), "2021-08-06"
text = "PUT" + "\n" * 12 + f"x-ms-date:{date}\nx-ms-version:{version}\n"
text += f"/{account}/{account}/{container}\nrestype:container"
mac = hmac.new(base64.b64decode(key), text.encode(), hashlib.sha256).digest()
request = urllib.request.Request(f"{endpoint}/{container}?restype=container", method="PUT")
request.add_header("x-ms-date", date)
request.add_header("x-ms-version", version)
request.add_header("Authorization", f"SharedKey {account}:{base64.b64encode(mac).decode()}")
urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request)
"#;

/// The emulated service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Azurite, Microsoft's emulator: <https://github.com/Azure/Azurite>
    Azure,
    /// <https://github.com/fsouza/fake-gcs-server>
    Google,
}

impl Kind {
    /// The gate has only Azurite, because the other server must be compiled from Go.
    pub fn under_test() -> Vec<Self> {
        [Self::Azure].into_iter().chain(is_long_run().then_some(Self::Google)).collect()
    }
}

/// A running emulator, killed on drop.
pub struct Cloud<'w> {
    world: &'w World,
    kind: Kind,
    port: u16,
    child: Option<Child>,
}

impl<'w> Cloud<'w> {
    /// Starts the emulator.
    pub fn start(world: &'w World, kind: Kind) -> Self {
        let program = Self::program(kind);
        if let Err(error) = Command::new(program).arg("--help").output() {
            cannot_run(&format!("{program} cannot be run: {error} (scripts/setup installs it)"));
        }

        let port = free_port();
        let mut cloud = Self { world, kind, port, child: None };
        let keys = world.path("cloud-key");
        fs::write(&keys, format!("AZURE_STORAGE_ACCOUNT_KEY={CLOUD_KEY}\n")).unwrap();
        fs::set_permissions(&keys, fs::Permissions::from_mode(0o600)).unwrap();
        if kind == Kind::Google {
            world.make_dir(&format!("google/{BUCKET}"));
        }

        cloud.up();
        if kind == Kind::Azure {
            let mut command = world.command("python3");
            let endpoint = format!("http://127.0.0.1:{port}/{ACCOUNT}");
            command.args(["-c", MAKE_CONTAINER, &endpoint, ACCOUNT, CLOUD_KEY, BUCKET]);
            run(command, Duration::from_mins(1)).ok();
        }
        cloud
    }

    fn program(kind: Kind) -> &'static str {
        match kind {
            Kind::Azure => "azurite-blob",
            Kind::Google => "fake-gcs-server",
        }
    }

    /// Starts the process and waits until it accepts connections.
    pub fn up(&mut self) {
        assert!(self.child.is_none(), "the server is already running");
        let port = self.port.to_string();
        let mut command = self.world.command(Self::program(self.kind));
        match self.kind {
            Kind::Azure => {
                command.env("AZURITE_ACCOUNTS", format!("{ACCOUNT}:{CLOUD_KEY}"));
                command.args(["--silent", "--skipApiVersionCheck", "--disableTelemetry"]);
                command.args(["--blobHost", "127.0.0.1", "--blobPort", &port, "--location"]);
                command.arg(self.world.make_dir("azure"));
            }
            Kind::Google => {
                command.args(["-scheme", "http", "-host", "127.0.0.1", "-port", &port]);
                command.args(["-public-host", &format!("127.0.0.1:{port}"), "-log-level", "error"]);
                command.args(["-backend", "filesystem", "-filesystem-root"]);
                command.arg(self.world.make_dir("google"));
            }
        }

        let log = self.world.path("cloud.log");
        let log = fs::File::options().create(true).append(true).open(log).unwrap();
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        self.child = Some(command.spawn().unwrap());
        let port = self.port;
        wait_until("the store listens", || TcpStream::connect(("127.0.0.1", port)).is_ok());
    }

    /// Stops the emulator to simulate an outage.
    pub fn down(&mut self) {
        let mut child = self.child.take().unwrap();
        // Azurite persists its state on SIGTERM.
        let pid = rustix::process::Pid::from_child(&child);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
        child.wait().unwrap();
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns a backend URL for `prefix` in the bucket. Extra settings in `more` start with `&`.
    pub fn url(&self, prefix: &str, more: &str) -> String {
        self.url_by(self.port, prefix, more)
    }

    /// Like [`Self::url`], but connects through `port`.
    pub fn url_by(&self, port: u16, prefix: &str, more: &str) -> String {
        let here = format!("endpoint=http://127.0.0.1:{port}");
        match self.kind {
            Kind::Azure => {
                let keys = self.world.path("cloud-key");
                format!(
                    "azblob://{BUCKET}/{prefix}?{here}/{ACCOUNT}&account={ACCOUNT}&auth=file:{}{more}",
                    keys.display()
                )
            }
            Kind::Google => format!("gcs://{BUCKET}/{prefix}?{here}&anonymous=1{more}"),
        }
    }
}

impl Drop for Cloud<'_> {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().and_then(|()| child.wait().map(drop)).unwrap_or_default();
        }
        if std::thread::panicking() {
            let log = fs::read_to_string(self.world.path("cloud.log")).unwrap_or_default();
            let tail: Vec<&str> = log.lines().rev().take(20).collect();
            eprintln!("{:?}, the last first: {tail:#?}", self.kind);
        }
    }
}
