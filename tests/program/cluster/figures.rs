//! Measures the cluster figures of `reference/scale.md`. `scripts/soak cluster` runs it.

use std::fs::{self, File};
use std::io::Write;
use std::time::{Duration, Instant};

use super::hosts::summary;
use super::site::{Site, pause, write_synced};
use crate::backends::storage_nodes::Node;
use crate::support::{Mount, PATIENCE, Proxy, Random, World};

const APPENDS: u64 = 200;

/// Returns the times from the acknowledgement of a write until the follower shows it.
fn visibility(writer: &Mount<'_>, follower: &Mount<'_>) -> Vec<Duration> {
    let mut random = Random::new(1);
    let measure = |round: usize| {
        pause(random.below(500));
        let data = random.bytes(if round.is_multiple_of(4) { 4 << 20 } else { 4096 });
        write_synced(&writer.path("seen"), &data).unwrap();
        let start = Instant::now();
        while !fs::read(follower.path("seen")).is_ok_and(|found| found == data) {
            assert!(start.elapsed() < PATIENCE);
            pause(2);
        }
        start.elapsed()
    };
    (0..40).map(measure).collect()
}

#[test]
#[ignore = "measures; scripts/soak cluster"]
fn followers_see_writes_soon_and_add_no_request_to_an_acknowledgement() {
    let world = World::mountable();
    let mut site = Site::start(&world);
    let proxy = Proxy::counting(site.s3.port());
    site.backend = site.s3.url_by(proxy.port(), "lab", "&id=s3");
    site.init();
    world.folder("a").set(&["checkpoint.delta_interval_s=3600"]);
    let leader = site.mount("a", "master", &[]);
    site.backend = site.s3.url("lab", "&id=s3");

    let mut log = File::create(leader.path("log")).unwrap();
    let mut append = |followers: usize| {
        site.cairn("a", &["sync"]).ok();
        let mut times = Vec::new();
        let traffic = proxy.measure(|| {
            for _ in 0..APPENDS {
                let start = Instant::now();
                log.write_all(&[7; 100]).and_then(|()| log.sync_all()).unwrap();
                times.push(start.elapsed());
            }
        });

        println!(
            "{followers} workers: {} requests for {APPENDS} fsyncs of {}",
            traffic.requests,
            summary(times)
        );
        assert!(traffic.requests < APPENDS * 5 / 4);
    };

    append(0);
    let worker = site.mount("b", "worker", &[]);
    println!("visible in a cluster after {}", summary(visibility(&leader, &worker)));
    let (follower, _) = world.folder("alone").mount_apart(&["--follow", &site.backend]);
    println!("visible with --follow after {}", summary(visibility(&leader, &follower)));
    drop(follower);

    let _others: Vec<_> =
        (2..=8).map(|number| site.mount(&format!("b{number}"), "worker", &[])).collect();
    append(8);
}

#[test]
#[ignore = "measures; scripts/soak cluster"]
fn three_stores_show_writes_soon() {
    let world = World::mountable();
    let site = Site::start(&world);
    let [a, b, _c] = ["a", "b", "c"].map(|node| site.mount_with_store(node));
    site.await_stores("a", &["in_sync"; 3]);
    println!("visible with --store after {}", summary(visibility(&a, &b)));
}

#[test]
#[ignore = "measures; scripts/soak cluster"]
fn commit_is_one_request_to_each_voter() {
    let world = World::mountable();
    let mut site = Site::start(&world);
    let [x, y, z] = ["x", "y", "z"].map(|name| Node::start(&world, name));
    let store = Proxy::counting(x.port);
    site.backend = x.url_by(store.port());
    let leader = site.mount(
        "a",
        "master",
        &["--backend", &y.url_by(y.port), "--backend", &z.url_by(z.port)],
    );

    site.await_stores("a", &["in_sync"; 3]);
    let revision =
        || site.etcd.control(&["get", "/", "-w", "json"]).ok().json()["header"]["revision"].clone();
    let before = revision();
    let mut log = File::create(leader.path("log")).unwrap();
    let start = Instant::now();
    let traffic = store.measure(|| {
        for _ in 0..APPENDS {
            log.write_all(&[7; 4096]).and_then(|()| log.sync_all()).unwrap();
        }
    });

    println!(
        "{} requests to a voter, with heartbeats, for {APPENDS} fsyncs in {:.1?}",
        traffic.requests,
        start.elapsed()
    );
    assert!(traffic.requests < APPENDS * 3 / 2);
    assert_eq!(revision(), before);
}
