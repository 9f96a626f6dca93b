//! Three machines, each with a mount, its store and an etcd member, under seeded faults.
//!
//! `CAIRN_FAULTS` sets the number of faults. The default has each kind once.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::etcd::require_etcd;
use super::history::History;
use super::hosts::{Cluster, NODES, summary};
use super::network::{Network, address};
use super::site::pause;
use crate::support::{PATIENCE, Random, World, run, seed, wait_until};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    /// The machine loses its power, so nothing answers at its address.
    Kill,
    Freeze,
    Slow,
    Partition,
    /// It returns with empty disks.
    Wipe,
    /// While it is down, etcd returns to a snapshot from before the last fault.
    RestoreEtcd,
    /// The encrypted backend beside the stores is replaced.
    ReplaceBackend,
    RotateKeys,
}

/// Each fault, and whether it hits the leader's machine. Every second pass hits the other kind.
const FAULTS: [(Fault, bool); 8] = [
    (Fault::Kill, true),
    (Fault::Freeze, false),
    (Fault::Slow, false),
    (Fault::Partition, true),
    (Fault::Wipe, true),
    (Fault::RestoreEtcd, false),
    (Fault::ReplaceBackend, true),
    (Fault::RotateKeys, false),
];

fn archive_url(world: &World, number: usize) -> String {
    format!(
        "file://{}?id=archive{number}&domain=archive{number}&complete=1",
        world.text(&format!("archive{number}"))
    )
}

fn peer_url(host: usize) -> String {
    format!("http://{}:2380", address(host))
}

struct Machines<'m, 'w> {
    cluster: &'m mut Cluster<'w>,
    history: &'m History,
    random: Random,
    archive: usize,
}

impl Machines<'_, '_> {
    /// Waits until the cluster has healed by itself. Returns the leader.
    fn settle(&self) -> usize {
        let cluster = &self.cluster;
        cluster.await_etcd();
        wait_until("every store is in sync", || {
            let status =
                cluster.cairn(cluster.settle(), &["--json", "cluster", "status"]).ok().json();
            status["stores"]
                .as_array()
                .unwrap()
                .iter()
                .map(|store| &store["state"])
                .eq(&["in_sync"; 3])
        });

        let leader = cluster.settle();
        let status = cluster.cairn(leader, &["--json", "status"]).ok().json();
        assert_eq!(status["safety"]["conflicts"], serde_json::json!([]));
        self.await_write(None);
        leader
    }

    fn await_write(&self, except: Option<usize>) {
        let now = Instant::now();
        wait_until("a write is acknowledged", || self.history.first_after(now, except).is_some());
    }

    fn signal(&self, host: usize, signal: Signal) {
        self.cluster.etcd[&host].signal(signal);
        self.cluster.signal(host, signal).unwrap();
    }

    fn save_etcd(&self) {
        wait_until("etcd has saved a snapshot", || {
            let mut command = self.cluster.network.command(0, "etcdctl");
            command.args([
                "--endpoints",
                &format!("{}:2379", address(0)),
                "snapshot",
                "save",
                "etcd.db",
            ]);
            run(command, PATIENCE).code == 0
        });
    }

    fn restore_etcd(&mut self) {
        let cluster = &mut *self.cluster;
        cluster.etcd.clear();
        let all = cluster.list(|host| format!("e{host}={}", peer_url(host)));
        for host in NODES {
            fs::remove_dir_all(cluster.world.path(&format!("e{host}.etcd"))).unwrap();
            let words = format!(
                "snapshot restore etcd.db --name e{host} --initial-cluster {all} --initial-advertise-peer-urls {}",
                peer_url(host)
            );
            cluster.world.run_ok("etcdctl", &words.split(' ').collect::<Vec<_>>());
            cluster.start_etcd(host, "new");
        }
    }

    /// Empties a machine's disks, and registers its new etcd member.
    fn wipe(&self, host: usize) {
        let cluster = &self.cluster;
        for name in [format!("n{host}"), format!("n{host}.store"), format!("e{host}.etcd")] {
            fs::remove_dir_all(cluster.world.path(&name)).unwrap();
        }

        let url = peer_url(host);
        wait_until("etcd expects a new member", || {
            let listed = cluster.etcdctl(&["member", "list"]);
            match listed.stdout.lines().find(|line| line.contains(&url)) {
                Some(line) if line.contains("unstarted") => return true,
                Some(line) => {
                    cluster.etcdctl(&["member", "remove", line.split(',').next().unwrap()])
                }
                None => {
                    cluster.etcdctl(&["member", "add", &format!("e{host}"), "--peer-urls", &url])
                }
            };

            false
        });
    }

    /// Applies a fault and ends it. Returns how long writes paused while it lasted.
    fn apply(&mut self, fault: Fault, host: usize) -> Duration {
        let start = Instant::now();
        let mut absent = Some(host);
        match fault {
            Fault::Kill | Fault::Wipe | Fault::RestoreEtcd => {
                self.cluster.network.partition(host, NODES);
                self.cluster.etcd.remove(&host);
                self.cluster.kill(host);
            }
            // A child process would hang on the files that it inherits, so none starts meanwhile.
            Fault::Freeze => self.signal(host, Signal::STOP),
            Fault::Partition => self.cluster.network.partition(host, NODES),
            Fault::Slow => {
                self.cluster.network.set_slow(host, true);
                pause(5000);
                absent = None;
            }
            Fault::ReplaceBackend => {
                let old = format!("archive{}", self.archive);
                self.archive += 1;
                let new = archive_url(self.cluster.world, self.archive) + "&encrypt=1";
                self.cluster.cairn(host, &["backend", "replace", &old, &new, "--wait"]).ok();
                absent = None;
            }
            Fault::RotateKeys => {
                self.cluster.cairn(host, &["key", "rotate"]).ok();
                absent = None;
            }
        }

        self.await_write(absent);
        pause(500 + self.random.below(1500));
        let longest = self.history.longest_pause(start);
        match fault {
            Fault::Freeze => self.signal(host, Signal::CONT),
            Fault::Slow => self.cluster.network.set_slow(host, false),
            _ => self.cluster.network.heal(),
        }

        match fault {
            Fault::Kill => self.cluster.start_etcd(host, "existing"),
            Fault::Wipe => {
                self.wipe(host);
                self.cluster.start_etcd(host, "existing");
            }
            Fault::RestoreEtcd => self.restore_etcd(),
            _ => return longest,
        }

        self.cluster.await_etcd();
        self.cluster.mount(host);
        longest
    }

    fn inject(&mut self, faults: usize) {
        let mut deck = Vec::new();
        let mut pauses = BTreeMap::<_, Vec<Duration>>::new();
        for round in 0..faults {
            let leader = self.settle();
            if deck.is_empty() {
                deck.extend(FAULTS);
            }

            let (fault, hits_leader) = deck.swap_remove(self.random.below(deck.len()));
            if fault != Fault::RestoreEtcd || round == 0 {
                self.save_etcd();
            }

            let hits_leader = hits_leader == (round / FAULTS.len()).is_multiple_of(2);
            let host = if hits_leader { leader } else { (leader + 1 + self.random.below(2)) % 3 };
            pause(self.random.below(1000));
            eprintln!("seed {}, fault {round}: {fault:?} of n{host} while n{leader} leads", seed());
            let longest = self.apply(fault, host);
            eprintln!("writes paused for {longest:.1?}");
            pauses
                .entry((fault, if hits_leader { "the leader" } else { "another node" }))
                .or_default()
                .push(longest);
            self.history.check_observations();
        }

        self.settle();
        for ((fault, victim), times) in pauses {
            println!(
                "{fault:?} of {victim}: {} times, writes paused for {}",
                times.len(),
                summary(times)
            );
        }
    }
}

#[test]
fn any_machine_may_fail() {
    require_etcd();
    let world = World::mountable();
    let network = Network::create(&world, NODES.end);
    let faults = std::env::var("CAIRN_FAULTS").map_or(FAULTS.len(), |text| text.parse().unwrap());
    world.init_encrypted("n0", &[archive_url(&world, 0)], "min=2,target=3");

    let cluster = Cluster::start(&world, network, NODES, |world, node| {
        ["--local-role", "cache", "--store", &world.text(&format!("n{node}.store"))]
            .map(str::to_owned)
    });
    cluster.under_writes(|cluster, history| {
        Machines { cluster, history, random: Random::new(seed()), archive: 0 }.inject(faults);
    });
}
