//! The bytes that a node's reads take from the network.

use std::fs;

use crate::cluster::etcd::require_etcd;
use crate::cluster::hosts::{Cluster, NODES};
use crate::cluster::network::Network;
use crate::cluster::site::write_synced;
use crate::support::{PATIENCE, Random, World, run, wait_until};

const READER: usize = 2;

/// Ends the daemons, even if the test panics.
struct Running<'w>(Cluster<'w>);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.stop();
    }
}

/// Returns the bytes that a host's network interface has received.
fn received(cluster: &Cluster<'_>, host: usize) -> usize {
    let mut command = cluster.network.command(host, "cat");
    command.arg("/proc/self/net/dev");
    let table = run(command, PATIENCE).ok().stdout;
    table.split_once("eth0:").unwrap().1.split_whitespace().next().unwrap().parse().unwrap()
}

#[test]
fn node_reads_sealed_files_from_its_own_store() {
    require_etcd();
    let world = World::mountable();
    let network = Network::create(&world, NODES.end);
    let Running(cluster) = &Running(Cluster::start(&world, network, 0..1, |world, node| {
        ["--cache-size", "64MiB", "--store", &world.text(&format!("n{node}.store"))]
            .map(str::to_owned)
    }));
    NODES.for_each(|node| cluster.mount(node));
    wait_until("the stores vote", || {
        cluster.cairn(0, &["cluster", "status"]).stdout.contains("in sync: 3 of 3")
    });

    // They exceed the cache, so the second round downloads them again.
    let mut random = Random::new(1);
    let sizes = [512 << 10; 32].into_iter().chain([20 << 20; 3]);
    let files: Vec<Vec<u8>> = sizes.map(|size| random.bytes(size)).collect();
    let path = |node: usize, name: usize| cluster.mountpoint(node).join(name.to_string());
    for (name, data) in files.iter().enumerate() {
        write_synced(&path(0, name), data).unwrap();
    }
    cluster.cairn(0, &["sync"]).ok();
    write_synced(&path(0, files.len()), "marker").unwrap();
    wait_until("the reader has every name", || path(READER, files.len()).exists());

    let before = received(cluster, READER);
    for (name, data) in files.iter().enumerate().chain(files.iter().enumerate()) {
        assert!(fs::read(path(READER, name)).unwrap() == *data, "{name}");
    }
    let crossed = received(cluster, READER) - before;

    let size: usize = files.iter().map(Vec::len).sum();
    println!("{crossed} bytes crossed the network while files of {size} bytes were read twice");
    assert!(crossed < size / 20);
}
