//! Three nodes, three etcd members and S3 on separate hosts, under seeded faults.
//!
//! `CAIRN_FAILOVERS` sets the number of failovers. The default has each kind of fault once.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::etcd::{Process, is_installed, member_arguments};
use super::history::History;
use super::network::{Network, address};
use super::site::{pause, write_synced};
use crate::support::{
    Random, Run, S3Implementation, World, detach, run, seed, wait_until, write_s3_keys,
};

const NODES: std::ops::Range<usize> = 0..3;
const ETCD: std::ops::Range<usize> = 3..6;
const S3: usize = 6;

/// What happens to the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Kill,
    /// It is stopped until another node has taken over.
    Stop,
    Isolate,
    /// etcd ends its lease while it cannot learn of that. Only the backend can stop its writes.
    RevokeUnnoticed,
    CutFromBackend,
    KillWithEtcdMember,
    /// A follower is killed and restarted, and then promoted.
    Promote,
}

const FAULTS: [Fault; 7] = [
    Fault::Kill,
    Fault::Stop,
    Fault::Isolate,
    Fault::RevokeUnnoticed,
    Fault::CutFromBackend,
    Fault::KillWithEtcdMember,
    Fault::Promote,
];

struct Cluster<'w> {
    world: &'w World,
    etcd: BTreeMap<usize, Process>,
    _s3: Process,
    network: Network<'w>,
}

fn list(each: impl Fn(usize) -> String) -> String {
    ETCD.map(each).collect::<Vec<_>>().join(",")
}

impl<'w> Cluster<'w> {
    fn start(world: &'w World, network: Network<'w>) -> Self {
        write_s3_keys(&world.path("keys"));
        world.make_dir("s3/bucket");
        let software = S3Implementation::primary();
        let mut s3 = network.command(S3, software.program());
        software.configure(&mut s3, &world.path("s3"), "", 7070);
        let mut cluster = Self {
            world,
            etcd: BTreeMap::new(),
            _s3: Process::start(world, s3, "s3.log"),
            network,
        };
        ETCD.for_each(|host| cluster.start_etcd(host));
        wait_until("etcd is healthy", || cluster.etcdctl(&["endpoint", "health"]).code == 0);
        wait_until("S3 is ready", || {
            software.is_ready(cluster.network.command(S3, "curl"), "http://127.0.0.1:7070")
        });
        let init = [
            "init",
            "--backend",
            &cluster.backend(),
            "--policy",
            "min=1,target=1",
            "--local-role",
            "cache",
        ];
        wait_until("S3 has the volume", || cluster.cairn(0, &init).code == 0);
        NODES.for_each(|node| cluster.mount(node));
        cluster
    }

    fn start_etcd(&mut self, host: usize) {
        let mut command = self.network.command(host, "etcd");
        let url = |host, port| format!("http://{}:{port}", address(host));
        let all = list(|host| format!("e{host}={}", url(host, 2380)));
        member_arguments(
            &mut command,
            &format!("e{host}"),
            &url(host, 2379),
            &url(host, 2380),
            &all,
        );
        self.etcd.insert(host, Process::start(self.world, command, &format!("e{host}.log")));
    }

    fn etcdctl(&self, words: &[&str]) -> Run {
        let mut command = self.network.command(ETCD.start, "etcdctl");
        command.args(["--endpoints", &list(|host| format!("{}:2379", address(host)))]).args(words);
        run(command, Duration::from_mins(1))
    }

    fn backend(&self) -> String {
        format!(
            "s3://bucket/lab?endpoint=http://{}:7070&auth=file:{}",
            address(S3),
            self.world.text("keys")
        )
    }

    fn folder(&self, node: usize) -> PathBuf {
        self.world.path(&format!("n{node}"))
    }

    fn mountpoint(&self, node: usize) -> PathBuf {
        self.folder(node).with_extension("mnt")
    }

    fn cairn(&self, node: usize, words: &[&str]) -> Run {
        let mut command = self.network.command(node, env!("CARGO_BIN_EXE_cairn"));
        command.args(words).arg("--volume").arg(self.folder(node));
        run(command, Duration::from_mins(2))
    }

    fn mount(&self, node: usize) {
        let at = self.world.make_dir(&format!("n{node}.mnt"));
        let url = format!("etcd://{}/lab?node=n{node}", list(address));
        let role = if node == 0 { "master" } else { "worker" };
        let words = [
            "mount",
            at.to_str().unwrap(),
            "--cluster",
            &url,
            "--role",
            role,
            "--backend",
            &self.backend(),
        ];
        self.cairn(node, &words).ok();
    }

    fn signal(&self, node: usize, signal: Signal) -> Option<()> {
        let lock = fs::read_to_string(self.folder(node).join("lock")).ok()?;
        kill_process(Pid::from_raw(lock.split_whitespace().next()?.parse().ok()?)?, signal).ok()
    }

    fn kill(&self, node: usize) {
        self.signal(node, Signal::KILL).unwrap();
        let lock = fs::File::open(self.folder(node).join("lock")).unwrap();
        wait_until("the daemon is gone", || {
            rustix::fs::flock(&lock, rustix::fs::FlockOperation::NonBlockingLockShared).is_ok()
        });
        detach(&self.mountpoint(node));
    }

    /// Waits until one node leads and the others follow. Returns the leader.
    fn settle(&self) -> usize {
        let mut leader = None;
        wait_until("one node leads and the others follow", || {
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

    /// Discards the changes that former leaders had not replicated. Returns their number.
    fn resolve_conflicts(&self, leader: usize) -> usize {
        let status = self.cairn(leader, &["--json", "status"]).ok().json();
        let resolve = |conflict: &&Value| {
            let words =
                ["conflict", "resolve", "--keep", "mine", "--id", conflict["id"].as_str().unwrap()];
            self.cairn(leader, &words).code == 0
        };
        status["safety"]["conflicts"].as_array().unwrap().iter().filter(resolve).count()
    }

    /// Applies a fault until another node acknowledges a write, and returns how long that took.
    fn fail_over(
        &mut self,
        fault: Fault,
        leader: usize,
        history: &History,
        random: &mut Random,
    ) -> Duration {
        let (member, follower) = (ETCD.start + random.below(3), (leader + 1 + random.below(2)) % 3);
        let mut start = Instant::now();
        match fault {
            Fault::Kill => self.kill(leader),
            // A child process would hang on the files that it inherits, so none starts meanwhile.
            Fault::Stop => self.signal(leader, Signal::STOP).unwrap(),
            Fault::Isolate => self.network.partition(leader, 0..=S3),
            Fault::RevokeUnnoticed => {
                let key =
                    self.etcdctl(&["get", &format!("/cairn/lab/members/n{leader}"), "-w", "json"]);
                self.network.partition(leader, ETCD);
                let lease = key.ok().json()["kvs"][0]["lease"].as_i64().unwrap_or(0);
                self.etcdctl(&["lease", "revoke", &format!("{lease:x}")]);
            }
            Fault::CutFromBackend => self.network.partition(leader, [S3]),
            Fault::KillWithEtcdMember => {
                self.etcd.remove(&member);
                self.kill(leader);
            }
            Fault::Promote => {
                self.kill(follower);
                self.mount(follower);
                start = Instant::now();
                wait_until("a follower is promoted", || {
                    self.cairn(follower, &["cluster", "promote"]).code == 0
                });
            }
        }
        wait_until("another node acknowledges", || {
            history.first_after(start, Some(leader)).is_some()
        });
        let took = history.first_after(start, Some(leader)).unwrap().end - start;
        // Let the former leader go on for a moment before it learns the truth.
        pause(500 + random.below(1000));
        match fault {
            Fault::Stop => self.signal(leader, Signal::CONT).unwrap(),
            Fault::Isolate | Fault::RevokeUnnoticed | Fault::CutFromBackend => self.network.heal(),
            Fault::Kill => self.mount(leader),
            Fault::KillWithEtcdMember => {
                self.mount(leader);
                self.start_etcd(member);
            }
            Fault::Promote => {}
        }
        took
    }

    /// Stops the daemons, which also releases every client that waits for one.
    fn stop(&self) {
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
}

/// Ends the clients and the daemons, even if the test panics.
struct Running<'r, 'w>(Cluster<'w>, &'r History);

impl Drop for Running<'_, '_> {
    fn drop(&mut self) {
        self.1.stop.trigger();
        self.0.stop();
    }
}

fn inject(cluster: &mut Cluster<'_>, history: &History, failovers: usize) {
    let (mut random, mut deck) = (Random::new(seed()), Vec::new());
    let (mut times, mut conflicts) = (BTreeMap::<Fault, Vec<Duration>>::new(), 0);
    for round in 0..failovers {
        let (leader, settled) = (cluster.settle(), Instant::now());
        conflicts += cluster.resolve_conflicts(leader);
        wait_until("the leader acknowledges", || history.first_after(settled, None).is_some());
        pause(200 + random.below(800));
        if deck.is_empty() {
            deck.extend(FAULTS);
        }
        let fault = deck.swap_remove(random.below(deck.len()));
        eprintln!("seed {}, failover {round}: {fault:?} of n{leader}", seed());
        times.entry(fault).or_default().push(cluster.fail_over(
            fault,
            leader,
            history,
            &mut random,
        ));
        history.check_observations();
    }
    for (fault, mut times) in times {
        times.sort();
        let (median, most) = (times[times.len() / 2], times[times.len() - 1]);
        println!(
            "{fault:?}: {} times, writable after {median:.1?} (median), {most:.1?} (most)",
            times.len()
        );
    }
    println!("{conflicts} conflicts were kept and resolved");
}

#[test]
fn failovers_keep_one_writer_and_every_acknowledged_write() {
    let test = "faults::failovers";
    let Some(world) = World::mountable(test).filter(|_| is_installed(test)) else { return };
    if !S3Implementation::primary().is_installed(test) {
        return;
    }
    let Some(network) = Network::create(&world, S3 + 1, test) else { return };
    let failovers =
        std::env::var("CAIRN_FAILOVERS").map_or(FAULTS.len(), |text| text.parse().unwrap());
    let history = &History::default();
    std::thread::scope(|scope| {
        let mut running = Running(Cluster::start(&world, network), history);
        let cluster = &mut running.0;
        wait_until("the log exists", || {
            History::create_log(&cluster.mountpoint(cluster.settle())).is_ok()
        });
        let mut clients = Vec::new();
        for node in NODES {
            let (writes, reads) = (cluster.mountpoint(node), cluster.mountpoint(node));
            clients.push(scope.spawn(move || history.write(node, &writes)));
            clients.push(scope.spawn(move || history.read(node, &reads)));
        }
        inject(cluster, history, failovers);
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
