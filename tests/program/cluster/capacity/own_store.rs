//! The bytes that a node's reads take from the network, on the guide's three machines.

use std::path::Path;

use crate::cluster::etcd::require_etcd;
use crate::cluster::security::guide::{FOUNDERS, Lab};
use crate::support::World;

const SIZE: usize = 32 * (512 << 10) + 3 * (20 << 20);

/// Returns the bytes that a machine's network interface has received, including etcd's.
fn received(lab: &Lab<'_>, host: usize) -> usize {
    let table = lab.on(host, "cat /proc/self/net/dev").ok().stdout;
    table.split_once("eth0:").unwrap().1.split_whitespace().next().unwrap().parse().unwrap()
}

#[test]
fn node_reads_sealed_files_from_its_own_store() {
    require_etcd();
    let world = World::mountable();
    let lab = Lab::boot(&world, Path::new("/usr/bin"));
    lab.start_secure_etcd();
    FOUNDERS.for_each(|host| lab.mount(host, "--cache-size 64MiB"));
    let leader = lab.await_leader();
    let reader = (leader + 1) % FOUNDERS.len();

    // They exceed the cache, so the second round downloads them again.
    let write = "mkdir ../files; cd ../files
        for name in $(seq 32); do head -c 512K /dev/urandom >small-$name; done
        for name in $(seq 3); do head -c 20M /dev/urandom >large-$name; done
        cp -r . /srv/lab/files; cairn sync /srv/lab; echo >/srv/lab/marker";
    lab.on(leader, write).ok();
    lab.await_success(reader, "test -e /srv/lab/marker");

    let before = received(&lab, reader);
    lab.on(reader, "for _ in 1 2; do diff -r ../files /srv/lab/files; done").ok();
    let crossed = received(&lab, reader) - before;

    println!("{crossed} bytes crossed the network while files of {SIZE} bytes were read twice");
    assert!(crossed < SIZE / 20);
}
