//! The harness for end-to-end tests.
//!
//! Each test gets a [`World`], a temporary home directory in which it runs the `cairn` binary,
//! creates a [`Volume`] and mounts it. Mounts and servers are cleaned up on drop, even if the test
//! panics.

mod chromium;
mod commands;
mod crash_model;
mod http_mount;
mod numbered_files;
mod operator;
mod oracle;
mod port;
mod process;
mod proxy;
mod receiver;
mod requirements;
mod run;
mod servers;
mod stored;
pub mod tree;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

pub use self::chromium::{Chromium, VIEWPORTS};
pub use self::commands::{IDENTITY, Mounted};
pub use self::crash_model::Random;
pub use self::http_mount::{HttpMount, HttpResponse, token};
pub use self::numbered_files::{all_read, content, write_files};
pub use self::operator::has_block_of;
pub use self::oracle::{Ack, Stop, Writer};
pub use self::port::free_port;
pub use self::process::Process;
pub use self::proxy::{Proxy, open_with_retries};
pub use self::receiver::Receiver;
pub use self::requirements::{
    cannot_run, faketime_library, installed, is_on_path, require_fuse, require_programs,
};
pub use self::run::{Run, run};
pub use self::servers::cloud::{CLOUD_KEY, Cloud, Kind as CloudKind};
pub use self::servers::cluster::ClusterPeer;
pub use self::servers::kubo::KuboDaemon;
pub use self::servers::pinata::{Behaviour, FakePinata, JWT, is_public};
pub use self::servers::proftpd::Proftpd;
pub use self::servers::s3::{S3Implementation, S3Server, SECRET, write_keys as write_s3_keys};
pub use self::servers::sshd::Sshd;
pub use self::servers::tls::TlsFront;
pub use self::servers::webdav::{DAV_SECRET, DavKind, DavServer};
pub use self::stored::{data_bytes, data_files, find_stored};
pub use self::tree::{Entry, difference, make_tree, snapshot};

/// A temporary home directory that holds everything a test creates.
pub struct World {
    dir: tempfile::TempDir,
    /// Whether commands run with `access.trust_network`.
    trusts_network: AtomicBool,
}

/// Returns an HTTP client for loopback servers, which ignores proxy settings.
pub fn http_client() -> reqwest::Client {
    // The provider is process-wide, so every call after the first fails harmlessly.
    drop(rustls::crypto::ring::default_provider().install_default());
    reqwest::Client::builder().no_proxy().build().unwrap()
}

impl World {
    /// Creates a world for a test that does not mount.
    pub fn new() -> Self {
        let dir = tempfile::Builder::new().prefix("cairn-test-").tempdir().unwrap();
        Self { dir, trusts_network: AtomicBool::new(false) }
    }

    /// Creates a world for a test that mounts.
    pub fn mountable() -> Self {
        require_fuse();
        Self::new()
    }

    /// Declares the network trusted for all later commands, as a cluster on an open etcd requires.
    pub fn trust_network(&self) {
        self.trusts_network.store(true, Ordering::Relaxed);
    }

    /// Leaves it to the settings of each volume again whether it trusts the network.
    pub fn distrust_network(&self) {
        self.trusts_network.store(false, Ordering::Relaxed);
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Creates the directory `name` if necessary and returns its path.
    pub fn make_dir(&self, name: &str) -> PathBuf {
        let path = self.path(name);
        match fs::create_dir_all(&path) {
            // A dead mountpoint is recognized as a directory only while its attributes are cached.
            Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {}
            made => made.unwrap(),
        }
        path
    }

    /// Returns a command that runs `program` in this home directory, and inherits no `CAIRN_*`
    /// variable.
    pub fn command(&self, program: &str) -> Command {
        requirements::assert_allowed_in_tier(program);

        let mut command = Command::new(program);
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("CAIRN_") {
                command.env_remove(name);
            }
        }

        if self.trusts_network.load(Ordering::Relaxed) {
            command.env("CAIRN_ACCESS_TRUST_NETWORK", "true");
        }

        command
            .env("HOME", self.dir.path())
            .env_remove("XDG_DATA_HOME")
            .env_remove("XDG_CONFIG_HOME")
            .env_remove("XDG_STATE_HOME")
            // A developer's service manager and desktop must notice nothing.
            .env_remove("XDG_RUNTIME_DIR")
            .env_remove("DBUS_SESSION_BUS_ADDRESS")
            .current_dir(self.dir.path());
        command
    }

    /// Runs `cairn` with the given arguments.
    #[must_use = "check the exit code"]
    pub fn cairn<S: AsRef<std::ffi::OsStr>>(&self, words: &[S]) -> Run {
        let mut command = self.command(env!("CARGO_BIN_EXE_cairn"));
        command.args(words);
        run(command, Duration::from_mins(2))
    }

    /// Creates a volume with directory backends, each in its own failure domain.
    pub fn volume(&self, backends: &[&str], policy: &str) -> Volume<'_> {
        let urls: Vec<String> = backends.iter().map(|name| self.backend_url(name)).collect();
        self.volume_on(&urls, policy)
    }

    /// Creates a volume with the given backend URLs.
    pub fn volume_on(&self, urls: &[String], policy: &str) -> Volume<'_> {
        let volume = Volume { world: self, dir: self.path("volume") };
        let mut words = vec![
            "init".to_owned(),
            "--volume".into(),
            volume.text(),
            "--policy".into(),
            policy.into(),
        ];
        for url in urls {
            words.extend(["--backend".to_owned(), url.clone()]);
        }

        self.cairn(&words).ok();
        volume
    }

    /// The URL of a directory backend whose failure domain is its own name.
    pub fn backend_url(&self, name: &str) -> String {
        format!("file://{}?domain={name}", self.path(name).display())
    }

    /// Like [`Self::backend_url`], for an archive backend. `form` is `car` or `parquet`.
    pub fn archives_url(&self, form: &str, name: &str) -> String {
        format!("{form}://{}?domain={name}", self.path(name).display())
    }
}

/// A volume directory.
pub struct Volume<'w> {
    pub world: &'w World,
    pub dir: PathBuf,
}

impl<'w> Volume<'w> {
    pub fn text(&self) -> String {
        self.dir.to_str().unwrap().to_owned()
    }

    /// Runs `cairn WORDS.. --volume DIR`.
    #[must_use = "check the exit code"]
    pub fn cairn(&self, words: &[&str]) -> Run {
        let mut all: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
        all.extend(["--volume".to_owned(), self.text()]);
        self.world.cairn(&all)
    }

    /// Sets the probe interval to one second, so that outages are detected even without writes.
    pub fn probe_often(&self) {
        let path = self.dir.join("cairn.toml");
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(text.contains("probe_interval_s = 300\n"));
        let text = text.replace("probe_interval_s = 300\n", "probe_interval_s = 1\n");
        std::fs::write(&path, text).unwrap();
    }

    pub fn status(&self) -> serde_json::Value {
        self.cairn(&["--json", "status"]).ok().json()
    }

    pub fn mount(&self) -> Mount<'w> {
        self.mount_with(&[])
    }

    /// Takes ownership of a mount that was created by other means at the default mountpoint.
    pub fn mounted(&self) -> Mount<'w> {
        let at = self.world.make_dir("mnt");
        Mount { world: self.world, volume: self.dir.clone(), at, mounted: true }
    }

    pub fn mount_with(&self, words: &[&str]) -> Mount<'w> {
        let at = self.world.make_dir("mnt");
        let mut all = vec!["mount", at.to_str().unwrap()];
        all.extend_from_slice(words);
        self.cairn(&all).ok();
        Mount { world: self.world, volume: self.dir.clone(), at, mounted: true }
    }
}

/// A mounted volume, unmounted on drop even if the test panics.
pub struct Mount<'w> {
    pub world: &'w World,
    pub volume: PathBuf,
    pub at: PathBuf,
    mounted: bool,
}

impl Mount<'_> {
    pub fn path(&self, name: &str) -> PathBuf {
        self.at.join(name)
    }

    pub fn text(&self, name: &str) -> String {
        self.path(name).to_str().unwrap().to_owned()
    }

    /// Returns the daemon's process ID from the volume's lock file.
    pub fn pid(&self) -> rustix::process::Pid {
        let text = fs::read_to_string(self.volume.join("lock")).unwrap();
        let pid = text.split_whitespace().next().unwrap();
        rustix::process::Pid::from_raw(pid.parse().unwrap()).unwrap()
    }

    /// Runs `cairn umount`.
    #[must_use = "check the exit code"]
    pub fn umount(mut self) -> Run {
        self.mounted = false;
        self.world.cairn(&[Path::new("umount"), &self.at])
    }

    /// Kills the daemon and detaches the dead mount.
    pub fn kill(self) {
        rustix::process::kill_process(self.pid(), rustix::process::Signal::KILL).unwrap();
        self.kill_leftovers();
    }

    /// Waits for an already killed daemon to exit, then detaches the dead mount.
    pub fn kill_leftovers(mut self) {
        self.mounted = false;
        // Other threads can outlive the main thread. The lock is released once all have exited.
        let lock = fs::File::open(self.volume.join("lock")).unwrap();
        wait_until("the daemon is gone", || {
            rustix::fs::flock(&lock, rustix::fs::FlockOperation::NonBlockingLockShared).is_ok()
        });
        drop(lock);
        detach(&self.at);
    }

    /// Skips the unmount on drop, for a mount that was removed by other means.
    pub fn forget(mut self) {
        self.mounted = false;
    }
}

impl Drop for Mount<'_> {
    fn drop(&mut self) {
        if !self.mounted {
            return;
        }

        let ended = self.world.cairn(&[Path::new("umount"), Path::new("--force"), &self.at]);
        if ended.code != 0 {
            eprintln!("umount of a test: {ended:?}");
            detach(&self.at);
        }

        if std::thread::panicking() {
            eprintln!(
                "daemon.log:\n{}",
                fs::read_to_string(self.volume.join("daemon.log")).unwrap_or_default()
            );
        }
    }
}

/// Lazily unmounts `at`, whether or not its daemon is running.
pub fn detach(at: &Path) {
    let program = if rustix::process::geteuid().is_root() { "umount" } else { "fusermount3" };
    let flags: &[&str] = if program == "umount" { &["-l"] } else { &["-u", "-z"] };
    // Ignore failures: the path may already be unmounted.
    drop(Command::new(program).args(flags).arg(at).output());
}

/// How long a test waits for a condition before it reports a hang. This is no bound on speed.
pub const PATIENCE: Duration = Duration::from_mins(2);

/// Polls until the condition holds. Most conditions start a program, so a long wait checks less often,
/// and leaves the processors to the work that it waits for.
#[track_caller]
pub fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let (_keep, never) = std::sync::mpsc::channel::<()>();
    let start = Instant::now();
    loop {
        let check = Instant::now();
        if holds() {
            return;
        }
        assert!(start.elapsed() < PATIENCE, "timed out waiting until {what}");

        let pause = (check.elapsed() * 4).min(start.elapsed() / 8);
        let pause = pause.clamp(Duration::from_millis(20), Duration::from_millis(500));
        never.recv_timeout(pause).unwrap_or(());
    }
}

/// Returns whether this is `scripts/soak long`, which has more servers and larger inputs.
pub fn is_long_run() -> bool {
    std::env::var_os("CAIRN_LONG").is_some()
}

/// Returns the size of an input: `in_gate`, or `in_long_run` in `scripts/soak long`.
pub fn sized<T>(in_gate: T, in_long_run: T) -> T {
    if is_long_run() { in_long_run } else { in_gate }
}

/// Returns the seed for randomised tests: `CAIRN_SEED`, or 1. `scripts/soak seeds` varies it.
pub fn seed() -> u64 {
    std::env::var("CAIRN_SEED").map_or(1, |seed| seed.parse().unwrap())
}
