//! Kubo daemons for backend and interoperability tests.

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::support::run::{Run, run};
use crate::support::{World, cannot_run, free_port, wait_until};

/// A Kubo daemon on loopback with its own repository, offline by default. It keeps its ports across
/// restarts.
pub struct KuboDaemon<'w> {
    world: &'w World,
    repo: PathBuf,
    port: u16,
    gateway: u16,
    /// Whether the daemon connects to other daemons on loopback.
    online: bool,
    program: String,
    daemon: Option<Child>,
}

impl<'w> KuboDaemon<'w> {
    /// Starts an offline daemon.
    pub fn start(world: &'w World) -> Self {
        Self::start_as(world, "kubo-daemon", false)
    }

    /// Like [`Self::start`], with the repository in the directory `name`.
    pub fn start_as(world: &'w World, name: &str, online: bool) -> Self {
        if Command::new("ipfs").arg("version").output().is_err() {
            cannot_run("ipfs (Kubo) is not in the PATH");
        }
        Self::start_program(world, "ipfs".into(), name, online)
    }

    /// Like [`Self::start`], with the oldest supported version.
    pub fn start_oldest(world: &'w World) -> Self {
        let program = crate::support::installed("tools/old-kubo/bin/ipfs");
        Self::start_program(world, program.to_str().unwrap().into(), "kubo-daemon", false)
    }

    fn start_program(world: &'w World, program: String, name: &str, online: bool) -> Self {
        let port = free_port();
        let gateway = free_port();
        let repo = world.path(name);
        let mut kubo = Self { world, repo, port, gateway, online, program, daemon: None };
        kubo.init();
        kubo.up();
        kubo
    }

    fn init(&self) {
        self.ipfs(&["init", "--empty-repo", "--profile=test,unixfs-v1-2025"]).ok();
        let api = format!("/ip4/127.0.0.1/tcp/{}", self.port);
        self.ipfs(&["config", "Addresses.API", &api]).ok();
        let gateway = format!("/ip4/127.0.0.1/tcp/{}", self.gateway);
        self.ipfs(&["config", "Addresses.Gateway", &gateway]).ok();

        // Enable synchronous writes, as the backend's message recommends.
        let spec = self.ipfs(&["config", "Datastore.Spec"]).ok().stdout;
        let spec = spec.replace("\"sync\": false", "\"sync\": true");
        self.ipfs(&["config", "--json", "Datastore.Spec", &spec]).ok();
        // Disable routing so that the daemon contacts only explicitly connected peers.
        self.ipfs(&["config", "Routing.Type", "none"]).ok();
    }

    /// Runs `ipfs WORDS` on this repository, through the daemon if it is running.
    #[must_use = "check the exit code"]
    pub fn ipfs(&self, words: &[&str]) -> Run {
        let mut command = self.world.command(&self.program);
        command.env("IPFS_PATH", &self.repo).args(words);
        run(command, Duration::from_mins(1))
    }

    /// Starts the daemon and waits until it is ready. Its API port opens earlier, before the gateway
    /// does and before the file `api` tells the `ipfs` command to use the daemon.
    pub fn up(&mut self) {
        assert!(self.daemon.is_none(), "the daemon is already running");
        let log = fs::File::options().append(true).create(true).open(self.world.path("kubo.log"));
        let log = log.unwrap();
        let mut command = self.world.command(&self.program);
        command
            .env("IPFS_PATH", &self.repo)
            .env("IPFS_TELEMETRY", "off")
            .arg("daemon")
            .args((!self.online).then_some("--offline"))
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log);

        let starts = || {
            let log = fs::read(self.world.path("kubo.log")).unwrap();
            String::from_utf8_lossy(&log).matches("Daemon is ready").count()
        };
        let earlier = starts();
        self.daemon = Some(command.spawn().unwrap());
        wait_until("Kubo is ready", || starts() > earlier);
    }

    /// Kills the daemon without a clean shutdown.
    pub fn kill(&mut self) {
        let mut daemon = self.daemon.take().unwrap();
        daemon.kill().unwrap();
        daemon.wait().unwrap();
    }

    /// Simulates data loss by restarting at the same address with an empty repository.
    pub fn lose_repo(&mut self) {
        self.kill();
        fs::remove_dir_all(&self.repo).unwrap();
        self.init();
        self.up();
    }

    /// Returns the repository directory.
    pub fn repo(&self) -> &std::path::Path {
        &self.repo
    }

    /// Returns the flatfs file that stores `block`.
    pub fn file_of(&self, block: &cairnfs_base::types::Block) -> PathBuf {
        let found: Vec<_> = fs::read_dir(self.repo.join("blocks"))
            .unwrap()
            .map(|shard| shard.unwrap().path())
            .filter(|shard| shard.is_dir())
            .flat_map(|shard| fs::read_dir(shard).unwrap().map(|file| file.unwrap().path()))
            .filter(|path| fs::read(path).is_ok_and(|bytes| bytes == block.data))
            .collect();
        assert_eq!(found.len(), 1, "{found:?}");
        found[0].clone()
    }

    /// Like [`Self::url`], for a backend that stands for a node with a disk of its own, and
    /// may get plaintext.
    pub fn separate_url(&self, folder: &str) -> String {
        format!("{}?domain=kubo&public=1", self.url(folder))
    }

    /// Returns a backend URL for `folder`. The backend shares its disk with the test's volumes.
    pub fn url(&self, folder: &str) -> String {
        format!("ipfs://127.0.0.1:{}/{folder}", self.port)
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the base URL of the gateway.
    pub fn gateway(&self) -> String {
        format!("http://127.0.0.1:{}", self.gateway)
    }

    /// Runs Kubo's garbage collection.
    pub fn gc(&self) {
        self.ipfs(&["repo", "gc", "--quiet"]).ok();
    }

    /// Returns whether the block is stored locally.
    pub fn has(&self, cid: &str) -> bool {
        self.ipfs(&["--offline", "block", "stat", cid]).code == 0
    }
}

impl Drop for KuboDaemon<'_> {
    fn drop(&mut self) {
        if self.daemon.is_some() {
            self.kill();
        }
        if std::thread::panicking() {
            let log = fs::read_to_string(self.world.path("kubo.log")).unwrap_or_default();
            eprintln!("kubo.log:\n{log}");
        }
    }
}
