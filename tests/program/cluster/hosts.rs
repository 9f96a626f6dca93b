//! Three nodes and three etcd members on hosts of a [`Network`], with clients on every node.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::etcd::{Process, member_arguments};
use super::history::History;
use super::network::{Network, address};
use super::site::{pause, write_synced};
use crate::support::{IDENTITY, Run, World, detach, run, wait_until};

pub const NODES: Range<usize> = 0..3;

/// Each status is a process and a request to every node, which must not starve them.
const POLL_MS: usize = 150;

pub struct Cluster<'w> {
    pub world: &'w World,
    pub etcd: BTreeMap<usize, Process>,
    etcd_hosts: Range<usize>,
    /// Returns the further arguments with which a node is mounted.
    arguments: fn(&World, usize) -> [String; 4],
    pub network: Network<'w>,
}

/// Ends the clients and the daemons, even if the test panics.
struct Running<'r, 'w>(Cluster<'w>, &'r History);

impl Drop for Running<'_, '_> {
    fn drop(&mut self) {
        self.1.stop.trigger();
        self.0.stop();
    }
}

pub fn summary(mut times: Vec<Duration>) -> String {
    times.sort();
    format!("{:.1?} (median), {:.1?} (most)", times[times.len() / 2], times[times.len() - 1])
}

impl<'w> Cluster<'w> {
    pub fn start(
        world: &'w World,
        network: Network<'w>,
        etcd_hosts: Range<usize>,
        arguments: fn(&World, usize) -> [String; 4],
    ) -> Self {
        world.trust_network();
        let mut cluster = Self {
            world,
            etcd: BTreeMap::new(),
            etcd_hosts: etcd_hosts.clone(),
            arguments,
            network,
        };
        etcd_hosts.for_each(|host| cluster.start_etcd(host, "new"));
        cluster.await_etcd();
        cluster
    }

    pub fn await_etcd(&self) {
        wait_until("etcd is healthy", || self.etcdctl(&["endpoint", "health"]).code == 0);
    }

    pub fn list(&self, each: impl Fn(usize) -> String) -> String {
        self.etcd_hosts.clone().map(each).collect::<Vec<_>>().join(",")
    }

    pub fn mount(&self, node: usize) {
        let at = self.world.make_dir(&format!("n{node}.mnt"));
        let url = format!("etcd://{}/lab?node=n{node}", self.list(address));
        let more = (self.arguments)(self.world, node);
        self.cairn(
            node,
            &[
                ["mount", at.to_str().unwrap(), "--cluster", &url],
                more.each_ref().map(String::as_str),
            ]
            .concat(),
        )
        .ok();
    }

    pub fn start_etcd(&mut self, host: usize, state: &str) {
        let mut command = self.network.command(host, "etcd");
        let url = |host, port| format!("http://{}:{port}", address(host));
        let all = self.list(|host| format!("e{host}={}", url(host, 2380)));
        member_arguments(
            &mut command,
            &format!("e{host}"),
            &url(host, 2379),
            &url(host, 2380),
            &all,
        );
        command.args(["--initial-cluster-state", state, "--pre-vote"]);
        self.etcd.insert(host, Process::start(self.world, command, &format!("e{host}.log")));
    }

    pub fn etcdctl(&self, words: &[&str]) -> Run {
        let mut command = self.network.command(self.etcd_hosts.start, "etcdctl");
        command
            .args(["--endpoints", &self.list(|host| format!("{}:2379", address(host)))])
            .args(words);
        run(command, Duration::from_mins(1))
    }

    pub fn folder(&self, node: usize) -> PathBuf {
        self.world.path(&format!("n{node}"))
    }

    pub fn mountpoint(&self, node: usize) -> PathBuf {
        self.folder(node).with_extension("mnt")
    }

    pub fn cairn(&self, node: usize, words: &[&str]) -> Run {
        let mut command = self.network.command(node, env!("CARGO_BIN_EXE_cairn"));
        command.env(
            "CAIRN_PASSPHRASE_COMMAND",
            format!("grep ^AGE-SECRET {}", self.world.text(IDENTITY)),
        );
        command.args(words).arg("--volume").arg(self.folder(node));
        // `--wait` takes longer as the volume grows, and fails by itself when it stalls.
        run(command, Duration::from_mins(if words.contains(&"--wait") { 30 } else { 2 }))
    }

    pub fn signal(&self, node: usize, signal: Signal) -> Option<()> {
        let lock = fs::read_to_string(self.folder(node).join("lock")).ok()?;
        kill_process(Pid::from_raw(lock.split_whitespace().next()?.parse().ok()?)?, signal).ok()
    }

    pub fn kill(&self, node: usize) {
        self.signal(node, Signal::KILL).unwrap();
        let lock = fs::File::open(self.folder(node).join("lock")).unwrap();
        wait_until("the daemon is gone", || {
            rustix::fs::flock(&lock, rustix::fs::FlockOperation::NonBlockingLockShared).is_ok()
        });
        detach(&self.mountpoint(node));
    }

    /// Waits until one node leads and the others follow. Returns the leader.
    pub fn settle(&self) -> usize {
        let mut leader = None;
        wait_until("one node leads and the others follow", || {
            pause(POLL_MS);
            let status = self.cairn(0, &["--json", "cluster", "status"]).ok().json();
            let nodes = status["nodes"].as_array().unwrap();
            let is_current = |node: &&Value| {
                node["state"] == "follower" && node["lag_ms"].as_u64().is_some_and(|ms| ms < 5000)
            };
            leader = nodes.iter().position(|node| node["state"] == "leader");
            leader.is_some() && nodes.iter().filter(is_current).count() == NODES.len() - 1
        });
        leader.unwrap()
    }

    /// Stops the daemons, which also releases every client that waits for one.
    pub fn stop(&self) {
        for node in NODES {
            self.signal(node, Signal::KILL);
        }

        for node in NODES {
            detach(&self.mountpoint(node));
            if std::thread::panicking() {
                let log =
                    fs::read_to_string(self.folder(node).join("daemon.log")).unwrap_or_default();
                let lines: Vec<&str> = log.lines().collect();
                eprintln!("n{node}:\n{}", lines[lines.len().saturating_sub(60)..].join("\n"));
            }
        }
    }

    /// Mounts the nodes, runs `inject` while clients use them, and checks every acknowledged write.
    pub fn under_writes(self, inject: impl FnOnce(&mut Self, &History)) {
        let history = &History::default();
        std::thread::scope(|scope| {
            let mut running = Running(self, history);
            let cluster = &mut running.0;
            NODES.for_each(|node| cluster.mount(node));
            wait_until("the log exists", || {
                History::create_log(&cluster.mountpoint(cluster.settle())).is_ok()
            });

            let mut clients = Vec::new();
            for node in NODES {
                let writes = cluster.mountpoint(node);
                let reads = cluster.mountpoint(node);
                clients.push(scope.spawn(move || history.write(node, &writes)));
                clients.push(scope.spawn(move || history.read(node, &reads)));
            }

            inject(cluster, history);
            cluster.settle();
            history.stop.trigger();
            clients.into_iter().for_each(|client| client.join().unwrap());
            history.check_observations();
            let end = |node| cluster.mountpoint(node).join("end");
            wait_until("the leader writes", || write_synced(&end(cluster.settle()), "end").is_ok());

            for node in NODES {
                wait_until("the node has the last write", || {
                    fs::read(end(node)).is_ok_and(|data| data == b"end")
                });
                let (writes, reads) = history.check_contents(&cluster.mountpoint(node));
                println!(
                    "n{node} has all {writes} acknowledged writes; the clients made {reads} reads"
                );
            }

            let leader = cluster.settle();
            cluster.cairn(leader, &["fsck", "--deep"]).ok();
        });
    }
}
