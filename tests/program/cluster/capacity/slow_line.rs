//! A large copy through a leader whose one line carries the uploads to both other stores.

use std::path::Path;
use std::time::Duration;

use crate::cluster::etcd::require_etcd;
use crate::cluster::security::guide::{FOUNDERS, Lab};
use crate::support::World;

#[test]
#[ignore = "takes three minutes on an idle machine; in scripts/soak machines"]
fn large_copy_drops_no_store() {
    require_etcd();
    let world = World::mountable();
    let lab = Lab::boot(&world, Path::new("/usr/bin"));
    lab.start_secure_etcd();
    FOUNDERS.for_each(|host| lab.mount(host, ""));
    let leader = lab.await_leader();

    let list_changes = "grep 'in-sync set has changed' /var/lib/cairn/lab/daemon.log";
    let before = lab.on(leader, list_changes).ok().stdout;
    let copy = "tc qdisc add dev eth0 root tbf rate 40mbit burst 64k latency 200ms
        head -c 330M /dev/urandom >../large; cp ../large /srv/lab/large";
    lab.on_within(leader, copy, Duration::from_mins(10)).ok();

    let log = lab.on(leader, "cat /var/lib/cairn/lab/daemon.log").ok().stdout;
    assert_eq!(lab.on(leader, list_changes).ok().stdout, before, "{log}");
    FOUNDERS.for_each(|host| lab.await_success(host, "cmp ../large /srv/lab/large"));
}
