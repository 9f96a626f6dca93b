//! An etcd server on loopback.

use std::fs;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::support::{Run, World, free_port, require_programs, run, wait_until};

pub fn require_etcd() {
    require_programs(&["etcd", "etcdctl"]);
}

/// A child process that is killed on drop.
pub struct Process(Child);

impl Process {
    pub fn id(&self) -> u32 {
        self.0.id()
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }

    pub fn start(world: &World, mut command: Command, log: &str) -> Self {
        let log = fs::File::options().create(true).append(true).open(world.path(log)).unwrap();
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        Self(command.spawn().unwrap())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait().map(drop)).unwrap_or_default();
    }
}

/// Adds the arguments of a member. Only processes are killed here, so it need not sync its files.
pub fn member_arguments(command: &mut Command, name: &str, client: &str, peer: &str, all: &str) {
    command.args(["--name", name, "--data-dir", &format!("{name}.etcd"), "--unsafe-no-fsync"]);
    command.args(["--listen-client-urls", client, "--advertise-client-urls", client]);
    command.args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]);
    command.args(["--initial-cluster", all]);
}

/// A cluster of one member.
pub struct Etcd<'w> {
    world: &'w World,
    pub port: u16,
    peer_port: u16,
    /// Further arguments of the server and of etcdctl, which are empty without TLS.
    tls: [Vec<String>; 2],
    process: Option<Process>,
}

impl<'w> Etcd<'w> {
    /// Starts the member. Its peer port is always open, so the world then trusts the network.
    pub fn start(world: &'w World, tls: [Vec<String>; 2]) -> Self {
        world.trust_network();
        let mut etcd =
            Self { world, port: free_port(), peer_port: free_port(), tls, process: None };
        etcd.restart();
        etcd
    }

    fn endpoint(&self) -> String {
        format!("http{}://127.0.0.1:{}", if self.tls[0].is_empty() { "" } else { "s" }, self.port)
    }

    pub fn restart(&mut self) {
        let mut command = self.world.command("etcd");
        let peer = format!("http://127.0.0.1:{}", self.peer_port);
        member_arguments(&mut command, "only", &self.endpoint(), &peer, &format!("only={peer}"));
        command.args(&self.tls[0]);
        self.process = Some(Process::start(self.world, command, "etcd.log"));
        wait_until("etcd is healthy", || self.control(&["endpoint", "health"]).code == 0);
    }

    /// Replaces the member's data with a snapshot.
    pub fn restore(&mut self, snapshot: &str) {
        self.kill();
        fs::remove_dir_all(self.world.path("only.etcd")).unwrap();
        let peer = format!("http://127.0.0.1:{}", self.peer_port);
        let words = [
            "snapshot",
            "restore",
            snapshot,
            "--name=only",
            &format!("--initial-cluster=only={peer}"),
            &format!("--initial-advertise-peer-urls={peer}"),
        ];
        self.world.run_ok("etcdctl", &words);
        self.restart();
    }

    pub fn kill(&mut self) {
        self.process = None;
    }

    pub fn control(&self, words: &[&str]) -> Run {
        let mut command = self.world.command("etcdctl");
        command.args(["--endpoints", &self.endpoint(), "--command-timeout", "30s"]);
        command.args(&self.tls[1]).args(words);
        run(command, Duration::from_mins(1))
    }
}
