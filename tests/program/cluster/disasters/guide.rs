//! The steps of "After a disaster" in `src/docs/guide/cluster.md`, as they are printed.

use std::path::Path;

use crate::cluster::etcd::require_etcd;
use crate::cluster::security::guide::{FOUNDERS, FOURTH, Lab, step};
use crate::support::World;

const MOUNT: &str = "--store /mnt/disk/lab";
const SURVIVOR: usize = 2;

/// Starts the guide's cluster, with a file that is too large for the journal.
fn start(world: &World) -> Lab<'_> {
    require_etcd();
    let lab = Lab::boot(world, Path::new("/usr/bin"));
    lab.start_secure_cluster();
    world.run_ok("sh", &["-ec", "head -c 3M /dev/urandom >large"]);
    lab.await_success(0, "dd if=../large of=/srv/lab/large bs=1M conv=fsync");
    lab
}

/// Asserts that three stores vote, and that `hosts` have the old file and a new one.
fn assert_restored(lab: &Lab<'_>, hosts: [usize; 3]) {
    lab.await_stores(3);
    lab.write("after");
    for host in hosts {
        lab.await_success(host, "cmp ../large /srv/lab/large; grep after /srv/lab/after");
    }
    lab.await_success(hosts[0], "cairn cluster status --check /srv/lab");
}

fn crash_mount(lab: &Lab<'_>, host: usize) {
    let lock = "/var/lib/cairn/lab/lock";
    let script =
        format!("read -r pid _ <{lock} || true; kill -9 $pid; flock {lock} umount -cl /srv/lab");
    lab.on(host, &script).ok();
}

#[test]
fn lost_machine_is_replaced() {
    let world = World::mountable();
    let mut lab = start(&world);
    lab.wipe(1);

    lab.on(0, &step("certs --remove b")).ok();
    lab.await_success(0, &step("member remove"));
    lab.await_success(0, &step("member add"));
    lab.hand_over(FOURTH);
    lab.on(FOURTH, &step("/etc/default/etcd")).ok();
    lab.await_success(FOURTH, &step("endpoint health"));
    lab.on(FOURTH, &step(MOUNT)).ok();
    lab.await_success(0, &step("cluster leave"));

    assert_restored(&lab, [0, 2, FOURTH]);
}

fn lose_two_machines(keeps_folder: bool) {
    let world = World::mountable();
    let mut lab = start(&world);
    lab.wipe(0);
    lab.wipe(1);

    lab.on(SURVIVOR, &step("systemctl stop etcd")).ok();
    lab.start_secure_etcd();
    if keeps_folder {
        lab.on(SURVIVOR, &step(MOUNT)).ok();
    } else {
        lab.on(SURVIVOR, "rm -r /var/lib/cairn/lab").ok();
        lab.on(SURVIVOR, &step("cairn recover")).ok();
    }
    lab.on(SURVIVOR, &step("promote --force")).ok();
    for host in [0, 1] {
        lab.on(host, &step(MOUNT)).ok();
    }

    assert_restored(&lab, [0, 1, SURVIVOR]);
}

#[test]
fn last_machine_becomes_three() {
    lose_two_machines(true);
}

#[test]
fn last_store_becomes_three() {
    lose_two_machines(false);
}

#[test]
fn lost_etcd_is_replaced() {
    let world = World::mountable();
    let lab = start(&world);
    for host in FOUNDERS {
        lab.on(host, "systemctl stop etcd; rm -r /var/lib/etcd/*").ok();
    }

    FOUNDERS.for_each(|host| drop(lab.on(host, &step("systemctl stop etcd")).ok()));
    lab.on(0, "mv cairn-certs old-certs").ok();
    lab.start_secure_cluster();

    assert_restored(&lab, [0, 1, 2]);
}

#[test]
fn conflict_is_resolved() {
    let world = World::mountable();
    let lab = start(&world);
    let rejoin = step("# rejoins");
    crash_mount(&lab, SURVIVOR);
    lab.await_success(0, "tac ../large | dd of=/srv/lab/report.txt bs=1M conv=fsync");
    crash_mount(&lab, 0);
    crash_mount(&lab, 1);
    lab.on(SURVIVOR, &rejoin).ok();
    lab.await_success(SURVIVOR, "cairn cluster promote --force /srv/lab");
    lab.await_success(SURVIVOR, "echo mine | dd of=/srv/lab/forced conv=fsync");
    for host in [0, 1] {
        lab.on(host, &rejoin).ok();
    }

    lab.on(0, "findmnt -no OPTIONS /srv/lab | grep nosuid,nodev").ok();
    lab.await_stores(3);
    lab.await_success(SURVIVOR, "cairn conflict ls /srv/lab | grep readable");

    lab.on(SURVIVOR, &step("--mount /mnt/theirs")).ok();
    lab.on(SURVIVOR, "tac ../large | cmp - report.txt").ok();
    lab.on(SURVIVOR, &step("--keep theirs")).ok();

    for host in FOUNDERS {
        lab.await_success(host, "tac ../large | cmp - /srv/lab/report.txt; ! ls /srv/lab/forced");
    }
    assert_restored(&lab, [0, 1, 2]);
}
