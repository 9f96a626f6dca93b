//! The commands of `src/docs/guide/cluster.md`, on machines that have their own network, name, `/etc`
//! and disks. A script stands in for systemd, and starts etcd as Debian's unit does.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use crate::cluster::etcd::{Process, require_etcd};
use crate::cluster::network::{Network, address};
use crate::cluster::site::pause;
use crate::support::{PATIENCE, Run, World, installed, run, wait_until};

const GUIDE: &str = include_str!("../../../../src/docs/guide/cluster.md");
const NAMES: [&str; 4] = ["a", "b", "c", "d"];
pub const FOUNDERS: std::ops::Range<usize> = 0..3;
/// The machine that is a stranger until it is added.
pub const FOURTH: usize = 3;

/// The first process of a machine. A copy of another test's mount would keep that mount alive.
const BOOT: &str = r#"
findmnt -rno TARGET | grep /cairn-test- | sort -r | xargs -r -n 1 umount -cil || true
hostname "$0"
for top in /mnt /srv /var/lib; do mount -t tmpfs -o mode=755 tmpfs "$top"; done
mkdir /mnt/upper /mnt/work /mnt/disk
mount -t overlay -o lowerdir=/etc,upperdir=/mnt/upper,workdir=/mnt/work overlay /etc
mount -t tmpfs -o mode=755 tmpfs /mnt/disk
install -d -o etcd -g etcd /var/lib/etcd
touch "$0/booted"
while true; do sleep 1000 & wait; done
"#;

/// Only processes are killed here, so etcd need not sync its files.
const SYSTEMCTL: &str = r#"#!/bin/sh
[ "$*" = "--no-block restart etcd" ] || [ "$*" = "stop etcd" ] || exit 2
[ ! -e etcd.pid ] || { kill -9 "$(cat etcd.pid)"; while kill -0 "$(cat etcd.pid)"; do sleep 0.1; done; } 2>/dev/null
[ "$1" != stop ] || exec rm -f etcd.pid
set -a
. /etc/default/etcd
setpriv --reuid etcd --regid etcd --init-groups etcd --unsafe-no-fsync >>etcd.log 2>&1 </dev/null &
echo $! >etcd.pid
"#;

/// Returns the block of commands in the guide that contains `text`, with this network's addresses.
pub fn step(text: &str) -> String {
    let mut blocks = GUIDE.split("```sh\n").skip(1).map(|rest| rest.split_once("```").unwrap().0);
    let block = blocks.find(|block| block.contains(text));
    block.unwrap_or_else(|| panic!("no `{text}` in the guide")).replace("10.0.0.", "10.77.0.")
}

pub struct Lab<'w> {
    world: &'w World,
    machines: Vec<Process>,
    network: Network<'w>,
}

impl<'w> Lab<'w> {
    /// `programs` is the directory with etcd and etcdctl.
    pub fn boot(world: &'w World, programs: &Path) -> Self {
        let network = Network::create(world, NAMES.len());
        fs::set_permissions(world.path(""), fs::Permissions::from_mode(0o755)).unwrap();
        fs::write(world.path("systemctl"), SYSTEMCTL).unwrap();
        let [server, client] = ["etcd", "etcdctl"].map(|name| programs.join(name));
        let [server, client] = [&server, &client].map(|path| path.to_str().unwrap());
        let cairn = env!("CARGO_BIN_EXE_cairn");
        world.run_ok("install", &["-D", "-t", "bin", "systemctl", cairn, server, client]);

        let mut lab = Self { world, machines: Vec::new(), network };
        lab.machines = (0..NAMES.len()).map(|host| lab.start_machine(host)).collect();
        lab
    }

    fn start_machine(&self, host: usize) -> Process {
        let name = NAMES[host];
        let home = self.world.make_dir(name);
        let mut command = self.network.command(host, "unshare");
        command.args(["--mount", "--uts", "--pid", "--kill-child", "--mount-proc"]);
        command.args(["bash", "-ec", BOOT, name]);
        let process = Process::start(self.world, command, &format!("{name}.log"));
        wait_until("the machine has booted", || home.join("booted").exists());
        process
    }

    /// Replaces a machine with a blank one of the same name and address.
    pub fn wipe(&mut self, host: usize) {
        fs::remove_dir_all(self.world.path(NAMES[host])).unwrap();
        self.machines[host] = self.start_machine(host);
        self.await_success(host, "! ss -Hltn | grep .");
    }

    /// Runs a script as root, in the machine's home directory.
    #[must_use = "check the exit code"]
    pub fn on(&self, host: usize, script: &str) -> Run {
        self.on_within(host, script, PATIENCE)
    }

    #[must_use = "check the exit code"]
    pub fn on_within(&self, host: usize, script: &str, deadline: Duration) -> Run {
        let id = self.machines[host].id();
        let home = self.world.path(NAMES[host]);
        let mut command = self.world.command("nsenter");
        command.args([&format!("--target={id}"), "--mount", "--uts", "--net"]);
        command.arg(format!("--pid=/proc/{id}/ns/pid_for_children"));
        command.args(["sh", "-ec", &format!("cd; {script}")]).env_clear().env("HOME", home);
        command.env("PATH", format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", self.world.text("bin")));
        run(command, deadline)
    }

    pub fn await_success(&self, host: usize, script: &str) {
        wait_until(script, || self.on(host, script).code == 0);
    }

    /// Copies a machine's folder from the first machine, where `cairn cluster certs` runs.
    pub fn hand_over(&self, host: usize) {
        let name = NAMES[host];
        let script = format!("rm -rf {name}/lab; cp -a a/cairn-certs/{name} {name}/lab");
        self.world.run_ok("sh", &["-ec", &script]);
    }

    pub fn start_secure_etcd(&self) {
        self.on(0, &step("certs --name lab")).ok();
        for host in FOUNDERS {
            self.hand_over(host);
            self.on(host, &step("/etc/default/etcd")).ok();
        }
        self.await_success(0, &step("endpoint health"));
    }

    /// Starts etcd as the guide of release 95125673 showed, and returns its script for mounting.
    pub fn start_open_etcd(&self) -> String {
        let peers = FOUNDERS.map(|host| format!("{}=http://{}:2380", NAMES[host], address(host)));
        let peers = peers.collect::<Vec<_>>().join(",");
        for host in FOUNDERS {
            let settings = format!(
                "ETCD_NAME={}\nETCD_DATA_DIR=/var/lib/etcd/lab\n\
             ETCD_INITIAL_ADVERTISE_PEER_URLS=http://{1}:2380\n\
             ETCD_ADVERTISE_CLIENT_URLS=http://{1}:2379\n\
             ETCD_LISTEN_PEER_URLS=http://0.0.0.0:2380\n\
             ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379\nETCD_INITIAL_CLUSTER={peers}\n",
                NAMES[host],
                address(host)
            );
            let start =
                format!("echo '{settings}' >/etc/default/etcd; systemctl --no-block restart etcd");
            self.on(host, &start).ok();
        }

        self.await_success(0, "etcdctl endpoint health");
        let url = format!("etcd://{}/lab", FOUNDERS.map(address).collect::<Vec<_>>().join(","));
        format!(
            "mkdir -p /srv/lab /var/lib/cairn
         cairn mount /srv/lab --volume /var/lib/cairn/lab --cluster {url} --store /mnt/disk/lab"
        )
    }

    pub fn start_secure_cluster(&self) {
        self.start_secure_etcd();
        for host in FOUNDERS {
            let mounted = self.on(host, &step("--store /mnt/disk/lab")).ok();
            assert!(!mounted.stderr.contains("is open"), "{mounted:?}");
        }
        self.await_stores(3);
    }

    /// Mounts as step 3 of the guide does, with further `options`.
    pub fn mount(&self, host: usize, options: &str) {
        let store = "--store /mnt/disk/lab";
        self.on(host, &step(store).replace(store, &format!("{store} {options}"))).ok();
    }

    /// Waits until one founder leads, the others follow, and all stores vote. Returns the leader.
    pub fn await_leader(&self) -> usize {
        let mut leader = None;
        wait_until("one machine leads, and the others follow", || {
            // Each status is a process and a request to every node, which must not starve them.
            pause(150);
            let status = self.on(FOUNDERS.end - 1, "cairn --json cluster status /srv/lab");
            let status = status.ok().json();
            let states = |list: &str| -> Vec<Value> {
                status[list]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .map(|one| one["state"].clone())
                    .collect()
            };

            let nodes = states("nodes");
            leader = nodes.iter().position(|state| state == "leader");
            let followers = nodes.iter().filter(|state| *state == "follower").count();
            leader.is_some() && followers == 2 && states("stores") == ["in_sync"; 3]
        });
        leader.unwrap()
    }

    pub fn await_stores(&self, count: usize) {
        let check = format!("cairn cluster status /srv/lab | grep 'in sync: {count} of {count}'");
        self.await_success(0, &check);
    }

    /// Writes a file on whichever machine leads.
    pub fn write(&self, name: &str) {
        let script = format!("echo {name} | dd of=/srv/lab/{name} conv=fsync");
        wait_until("a machine takes a write", || {
            FOUNDERS.into_iter().any(|host| self.on(host, &script).code == 0)
        });
    }

    fn warnings(&self, host: usize) -> String {
        let status: Value = self.on(host, "cairn --json status /srv/lab").ok().json();
        format!("{} {}", status["safety"]["warnings"], status["safety"]["conditions"])
    }

    /// Asserts that the fourth machine reaches no port of etcd, even with certificates of its own.
    fn assert_stranger_is_kept_out(&self) {
        let members = FOUNDERS.map(|host| format!("{}={}", NAMES[host], address(host)));
        let members = members.collect::<Vec<_>>().join(" ");
        self.on(FOURTH, &format!("cairn cluster certs --dir own --name lab {members}")).ok();
        let first = address(0);
        let identity = "--cert own/a/etcd.pem --key own/a/etcd.key";
        let status = |host: usize, more: &str, url: &str| {
            self.on(
                host,
                &format!("curl -sk --http1.1 -m 20 -o /dev/null -w '%{{http_code}}' {more} {url}"),
            )
            .stdout
        };

        for port in [2379, 2380] {
            let url = |scheme: &str| format!("{scheme}://{first}:{port}/version");
            assert_eq!(status(1, "--cert lab/etcd.pem --key lab/etcd.key", &url("https")), "200");
            for (scheme, more) in [("http", ""), ("https", ""), ("https", identity)] {
                assert_ne!(status(FOURTH, more, &url(scheme)), "200", "{scheme} {port} {more}");
            }
        }

        let own = "&cert=$PWD/own/a/node.pem&key=$PWD/own/a/node.key";
        for more in ["", own] {
            let url = format!("etcd+https://{first}/lab?ca=$PWD/../a/lab/ca.pem{more}");
            let join = format!("mkdir -p guest; cairn mount guest --volume v --cluster \"{url}\"");
            self.on(FOURTH, &join).fails(5, &["etcd is unreachable"]);
        }
    }
}

fn follow_the_guide(programs: &Path) {
    let world = World::mountable();
    let lab = Lab::boot(&world, programs);
    lab.start_secure_cluster();
    lab.write("first");
    assert!(!lab.warnings(0).contains("etcd") && !lab.warnings(0).contains("certificate"));
    lab.on(1, "findmnt -no OPTIONS /srv/lab | grep nosuid,nodev").ok();
    assert_eq!(lab.on(0, "find cairn-certs -perm /077").ok().stdout, "");
    lab.assert_stranger_is_kept_out();

    // Members trust each other.
    lab.on(1, "cairn token create shared /srv/lab").ok();
    lab.await_success(2, "cairn token ls /srv/lab | grep shared");

    lab.on(0, &step("certs d=")).ok();
    lab.await_success(0, &step("member add"));
    lab.hand_over(FOURTH);
    lab.on(FOURTH, &step("/etc/default/etcd")).ok();
    lab.await_success(FOURTH, &step("endpoint health"));
    lab.on(FOURTH, &step("--store /mnt/disk/lab")).ok();
    lab.await_success(FOURTH, "grep first /srv/lab/first");

    let renew = |more: &str| {
        lab.on(0, &format!("{} {more}", step("--renew").trim_end())).ok();
        for host in 0..NAMES.len() {
            lab.hand_over(host);
            lab.on(host, step("/etc/default/etcd").lines().next().unwrap()).ok();
        }
    };
    renew("--valid-for 30d");
    assert!(lab.warnings(2).contains("node.pem expires at"), "{}", lab.warnings(2));
    renew("");
    assert!(!lab.warnings(2).contains("expires"));

    // Neither etcd nor a mount needs a restart for that.
    let served = format!(
        "openssl s_client -connect {}:2379 -cert lab/node.pem -key lab/node.key </dev/null \
         2>/dev/null | openssl x509 | cmp - lab/etcd.pem",
        address(0)
    );
    lab.on(0, &served).ok();
    lab.write("second");
    lab.await_success(FOURTH, "grep second /srv/lab/second");
}

/// Starts from a cluster that is set up as the guide of release 95125673 showed.
fn secure_an_open_cluster(programs: &Path) {
    let world = World::mountable();
    let lab = Lab::boot(&world, programs);
    let mount = lab.start_open_etcd();
    lab.on(0, &format!("{mount} --trust-network")).ok();
    lab.on(0, "cairn config set access.trust_network=false --volume /var/lib/cairn/lab").ok();
    FOUNDERS.skip(1).for_each(|host| drop(lab.on(host, &mount).ok()));
    lab.await_stores(3);
    lab.write("before");
    assert!(lab.warnings(0).contains("etcd is open"));
    lab.on(1, "cairn token create doubtful /srv/lab").ok();
    lab.await_success(2, "cairn config confirm --dry-run /srv/lab | grep doubtful");

    FOUNDERS.for_each(|host| drop(lab.on(host, &step("cairn umount")).ok()));
    lab.start_secure_cluster();
    lab.write("after");
    for host in FOUNDERS {
        lab.await_success(host, "grep before /srv/lab/before; grep after /srv/lab/after");
        assert!(!lab.warnings(host).contains("etcd is open"));
    }
    lab.assert_stranger_is_kept_out();

    // What arrived while etcd was open still waits.
    assert!(lab.on(2, &step("config confirm")).ok().stdout.contains("doubtful"));
    assert!(!lab.on(2, "cairn token ls /srv/lab").ok().stdout.contains("doubtful"));
}

#[test]
fn guide_works_with_debians_etcd() {
    require_etcd();
    follow_the_guide(Path::new("/usr/bin"));
}

#[test]
fn guide_works_with_conda_forges_etcd() {
    follow_the_guide(&installed("tools/etcd/bin"));
}

#[test]
fn open_cluster_is_secured_with_debians_etcd() {
    require_etcd();
    secure_an_open_cluster(Path::new("/usr/bin"));
}

#[test]
fn open_cluster_is_secured_with_conda_forges_etcd() {
    secure_an_open_cluster(&installed("tools/etcd/bin"));
}
