//! Three nodes, three etcd members and S3 on separate hosts, under seeded faults.
//!
//! `CAIRN_FAILOVERS` sets the number of failovers. The default has each kind of fault once.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;

use super::etcd::{Process, require_etcd};
use super::history::History;
use super::hosts::{Cluster, summary};
use super::network::{Network, address};
use super::site::pause;
use crate::support::{Random, S3Implementation, World, seed, wait_until, write_s3_keys};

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

fn backend(world: &World) -> String {
    format!("s3://bucket/lab?endpoint=http://{}:7070&auth=file:{}", address(S3), world.text("keys"))
}

fn start<'w>(world: &'w World, network: Network<'w>) -> (Cluster<'w>, Process) {
    write_s3_keys(&world.path("keys"));
    world.make_dir("s3/bucket");
    let software = S3Implementation::primary();
    let mut s3 = network.command(S3, software.program());
    software.configure(&mut s3, &world.path("s3"), "", 7070);

    let s3 = Process::start(world, s3, "s3.log");
    let cluster = Cluster::start(world, network, ETCD, |world, node| {
        ["--role", if node == 0 { "master" } else { "worker" }, "--backend", &backend(world)]
            .map(str::to_owned)
    });
    wait_until("S3 is ready", || {
        software.is_ready(cluster.network.command(S3, "curl"), "http://127.0.0.1:7070")
    });

    let init = [
        "init",
        "--backend",
        &backend(world),
        "--policy",
        "min=1,target=1",
        "--local-role",
        "cache",
    ];
    wait_until("S3 has the volume", || cluster.cairn(0, &init).code == 0);
    (cluster, s3)
}

impl Cluster<'_> {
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
        let member = ETCD.start + random.below(3);
        let follower = (leader + 1 + random.below(2)) % 3;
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
                self.start_etcd(member, "new");
            }
            Fault::Promote => {}
        }

        took
    }
}

fn inject(cluster: &mut Cluster<'_>, history: &History, failovers: usize) {
    let mut random = Random::new(seed());
    let mut deck = Vec::new();
    let mut times = BTreeMap::<Fault, Vec<Duration>>::new();
    let mut conflicts = 0;
    for round in 0..failovers {
        let leader = cluster.settle();
        let settled = Instant::now();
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

    for (fault, times) in times {
        println!("{fault:?}: {} times, writable after {}", times.len(), summary(times));
    }
    println!("{conflicts} conflicts were kept and resolved");
}

#[test]
fn failovers_keep_one_writer_and_every_acknowledged_write() {
    require_etcd();
    let world = World::mountable();
    crate::support::require_programs(&[S3Implementation::primary().program()]);
    let network = Network::create(&world, S3 + 1);
    let failovers =
        std::env::var("CAIRN_FAILOVERS").map_or(FAULTS.len(), |text| text.parse().unwrap());
    let (cluster, _s3) = start(&world, network);
    cluster.under_writes(|cluster, history| inject(cluster, history, failovers));
}
