//! Clusters whose stores vote, on loopback.

use std::fs::{self, File};
use std::io::Write;

use reqwest::Method;
use serde_json::json;

use super::site::{Site, assert_read_only, await_file, write_synced};
use crate::backends::storage_nodes::Node;
use crate::support::{HttpMount, Mount, Mounted, Random, World, cannot_run, token, wait_until};

const IN_SYNC: [&str; 3] = ["in_sync"; 3];

fn three<'w>(site: &Site<'w>) -> [Mount<'w>; 3] {
    let mounts = ["a", "b", "c"].map(|node| site.mount_with_store(node));
    site.await_stores("a", &IN_SYNC);
    mounts
}

/// Returns more data than the journal takes.
fn large(seed: u64) -> Vec<u8> {
    Random::new(seed).bytes(3 << 20)
}

fn kill(site: &Site<'_>, node: &str, mount: Mount<'_>) {
    mount.kill();
    site.revoke(node);
}

#[test]
fn node_that_missed_writes_leads_with_them_although_etcd_forgot() {
    let world = World::mountable();
    let site = Site::start(&world);
    let [a, b, c] = three(&site);
    let reachable =
        || site.cairn("a", &["doctor"]).stdout.matches("reachable from the mount").count();
    assert_eq!(reachable(), 3);

    kill(&site, "c", c);
    wait_until("doctor misses a store", || reachable() == 2);
    write_synced(&a.path("large"), large(1)).unwrap();
    fs::write(a.path("closed"), "data").unwrap();
    site.await_stores("a", &["in_sync", "in_sync", "unreachable"]);
    wait_until("no failover is promised", || {
        site.cairn("a", &["cluster", "status"]).stdout.contains("no node can take over")
    });

    await_file(&b, "closed", "data");
    kill(&site, "a", a);
    site.etcd.control(&["del", "/cairn/lab/in-sync"]).ok();
    wait_until("the cause is named", || {
        site.cairn("b", &["cluster", "status"]).stdout.contains("no majority")
    });
    assert_read_only(fs::write(b.path("refused"), ""));
    await_file(&b, "large", large(1));

    site.depose_for("c");
    let c = site.mount_with_store("c");
    site.await_states("c", &["down", "follower", "leader"]);
    site.await_stores("c", &["unreachable", "in_sync", "in_sync"]);
    write_synced(&c.path("after"), "more").unwrap();
    b.kill();
    c.kill();
    let recovered = world.folder("recovered");
    recovered.cairn(&["recover", "--from", &world.text("c.store")]).ok();
    let (mount, _) = recovered.mount_apart(&["--read-only"]);
    assert!(fs::read(mount.path("large")).unwrap() == large(1));
    assert_eq!(fs::read_to_string(mount.path("closed")).unwrap(), "data");
    assert_eq!(fs::read_to_string(mount.path("after")).unwrap(), "more");
}

#[test]
fn versions_that_only_the_dead_store_has_are_rolled_back() {
    let world = World::mountable();
    let site = Site::start(&world);
    let [a, b, _c] = three(&site);
    site.cairn("a", &["policy", "set", "wait_on=fsync"]).ok();
    write_synced(&a.path("file"), large(1)).unwrap();
    for store in ["b", "c"] {
        site.cairn("a", &["queue", "pause", "--backend", store]).ok();
    }

    for (name, seed) in [("file", 2), ("file", 3), ("new", 4)] {
        let open = File::options().write(true).create(true).truncate(false).open(a.path(name));
        open.unwrap().write_all(&large(seed)).unwrap();
        let cid = world.cairn(&["cid", &a.text(name)]).ok().stdout;
        wait_until("the leader's store has it", || {
            site.cairn("a", &["pin", "ls", "--backend", "a", "--json"])
                .ok()
                .stdout
                .contains(cid.split_whitespace().next().unwrap())
        });
    }

    site.cairn("a", &["snapshot", "create", "early"]).fails(1, &["a failover could undo it"]);
    site.cairn("a", &["snapshot", "rm", "early"]).ok();
    site.cairn("a", &["checkpoint", "--now"]).ok();
    wait_until("the follower has the name", || b.path("new").exists());
    a.kill();
    site.depose_for("b");
    site.revoke("a");
    site.await_states("b", &["down", "leader", "follower"]);
    await_file(&b, "file", large(1));
    assert!(!b.path("new").exists());

    let a = site.mount_with_store("a");
    site.await_stores("b", &IN_SYNC);
    await_file(&a, "file", large(1));
    let kept = || site.cairn("b", &["--json", "conflict", "ls"]).ok().json();
    wait_until("the versions are a leftover", || kept()["leftovers"] != json!([]));
    assert_eq!(kept()["conflicts"], json!([]));
    wait_until("garbage is collected", || {
        site.cairn("b", &["gc", "--run", "--no-grace"]).code == 0
    });
    site.status("b");
    assert!(
        !fs::read_to_string(world.path("c/daemon.log")).unwrap().contains("skipping a manifest")
    );
}

#[test]
fn wiped_store_has_no_vote_and_force_ends_the_voting() {
    let world = World::mountable();
    let site = Site::start(&world);
    let [a, b, c] = three(&site);
    write_synced(&a.path("file"), large(1)).unwrap();
    kill(&site, "c", c);
    kill(&site, "a", a);
    fs::remove_dir_all(world.path("c.store")).unwrap();

    let _c = site.mount_with_store("c");
    site.cairn("b", &["cluster", "promote"]).fails(4, &["no majority"]);
    wait_until("the wiped store counts for nothing", || {
        let status = site.cairn("b", &["--json", "status"]).json();
        let mut backends = status["safety"]["backends"].as_array().unwrap().iter();
        backends.any(|one| one["id"] == "c" && one["files"] == 0 && one["complete"] == false)
    });

    site.cairn("b", &["cluster", "promote", "--force"]).ok();
    write_synced(&b.path("after"), "more").unwrap();
    site.cairn("b", &["cluster", "leave", "--node", "a"]).ok();
    let d = site.mount_with_store("d");
    site.await_stores("b", &IN_SYNC);
    b.kill();
    d.kill();
    let recovered = world.folder("recovered");
    recovered.cairn(&["recover", "--from", &world.text("c.store")]).ok();
    await_file(&recovered.mount_apart(&["--read-only"]).0, "file", large(1));
}

#[test]
fn nothing_is_acknowledged_or_shown_without_a_majority() {
    let world = World::mountable();
    let mut site = Site::start(&world);
    let stores = ["x", "y", "z"].map(|name| Node::start(&world, name));
    let urls: Vec<_> = stores.iter().map(|store| store.url_by(store.port)).collect();
    site.backend.clone_from(&urls[0]);
    let more = ["--backend", &urls[1], "--backend", &urls[2]];
    let a = site.mount("a", "master", &more);
    site.await_stores("a", &IN_SYNC);
    let b = site.mount("b", "leecher", &more);
    write_synced(&a.path("before"), "old").unwrap();
    await_file(&b, "before", "old");
    site.cairn("a", &["policy", "set", "exclude=z"]).fails(2, &["voting store"]);

    let [_kept, others @ ..] = stores;
    drop(others);
    assert!(write_synced(&a.path("refused"), "new").is_err());
    site.await_states("a", &["standby", "follower"]);
    assert!(!b.path("refused").exists());
    assert_eq!(fs::read_to_string(b.path("before")).unwrap(), "old");
    assert_eq!(site.status("b")["leader"], json!(null));
}

#[test]
fn full_store_returns_once_it_has_space() {
    let world = World::mountable();
    let site = Site::start(&world);
    if !rustix::process::geteuid().is_root() {
        cannot_run("mounting a tmpfs needs root");
    }

    let _disk = Mounted::new(&world, "c.store", &["-t", "tmpfs", "-o", "size=12m", "tmpfs"]);
    let [a, _b, _c] = three(&site);
    (0..6).for_each(|seed| write_synced(&a.path(&format!("f{seed}")), large(seed)).unwrap());
    site.await_stores("a", &["in_sync", "in_sync", "behind"]);
    world.run_ok("mount", &["-o", "remount,size=2g", &world.text("c.store")]);
    site.await_stores("a", &IN_SYNC);
}

#[test]
fn leader_is_elected_again_when_etcd_returns_to_its_earlier_term() {
    let world = World::mountable();
    let mut site = Site::start(&world);
    let [a, _b, c] = three(&site);
    site.etcd.control(&["snapshot", "save", "etcd.db"]).ok();
    let first = site.status("a")["epoch"].clone();
    let leads_anew = |site: &Site<'_>| {
        let status = site.status("a");
        status["epoch"] != first && status["leader"] == "a"
    };

    // An expiring lease must not bring the restored revision up to that of the election.
    for _ in 0..10 {
        site.etcd.control(&["put", "/other", "value"]).ok();
    }

    site.depose_for("a");
    wait_until("it is elected under the same lease", || leads_anew(&site));
    site.await_stores("a", &IN_SYNC);
    site.etcd.restore("etcd.db");
    c.kill();
    wait_until("writes continue without the store", || {
        write_synced(&a.path("file"), "data").is_ok()
    });
}

#[test]
fn write_through_one_follower_is_seen_by_a_strong_read_on_the_other() {
    let world = World::mountable();
    let site = Site::start(&world);
    let _a = site.mount_with_store("a");
    site.await_states("a", &["leader"]);
    let nodes = ["b", "c"].map(|node| {
        let volume = world.folder(node);
        let store = world.text(&format!("{node}.store"));
        let (mount, _) = volume.mount_apart(&[
            "--cluster",
            &site.url(node),
            "--store",
            &store,
            "--http",
            "127.0.0.1:0",
        ]);
        let http = HttpMount::of(&volume, mount);

        // The nodes offer each other their tokens, and each client creates one of this name.
        volume.cairn(&["token", "rm", "viewer"]).ok();
        (http, token(&volume, node, "admin"))
    });

    site.await_stores("a", &IN_SYNC);
    for round in 0..12 {
        let path = format!("/api/files/f{round}");
        let text = round.to_string().repeat(if round % 3 == 0 { 1 << 21 } else { 1 });
        let (writer, secret) = &nodes[round % 2];
        assert_eq!(writer.by(secret, Method::PUT, &path, &text).status, 201);
        let (reader, secret) = &nodes[1 - round % 2];
        let bearer = format!("Bearer {secret}");
        let headers = [("authorization", bearer.as_str()), ("cairn-consistency", "latest")];
        assert!(reader.ask(Method::GET, &path, &headers, "").body == text, "round {round}");
    }
}

#[test]
fn wiped_machine_rejoins_before_its_lease_has_expired() {
    let world = World::mountable();
    let mut site = Site::start(&world);
    let a = site.mount_with_store("a");
    let _b = site.mount_with_store("b");
    site.settings = "&lease=15".to_owned();

    let c = site.mount_with_store("c");
    site.await_stores("a", &IN_SYNC);
    write_synced(&a.path("file"), large(1)).unwrap();
    c.kill();
    for name in ["c", "c.store"] {
        fs::remove_dir_all(world.path(name)).unwrap();
    }

    let c = site.mount_with_store("c");
    await_file(&c, "file", large(1));
    site.await_stores("c", &IN_SYNC);
}

#[test]
fn follower_without_a_voters_token_is_no_successor() {
    let world = World::mountable();
    let mut site = Site::start(&world);
    let stores = ["x", "y", "z"].map(|name| Node::start(&world, name));
    let urls: Vec<_> = stores.iter().map(|store| store.url_by(store.port)).collect();
    site.backend.clone_from(&urls[0]);

    let _a = site.mount("a", "master", &["--backend", &urls[1], "--backend", &urls[2]]);
    site.await_stores("a", &IN_SYNC);
    let _b = site.mount("b", "worker", &["--backend", &urls[1]]);
    wait_until("the store is named", || {
        let follower = &site.status("a")["nodes"][1];
        follower["can_lead"] == false
            && follower["obstacle"].as_str().is_some_and(|text| text.contains("--backend URL"))
    });
}

#[test]
fn backend_that_had_every_file_keeps_getting_them_in_a_cluster() {
    let world = World::mountable();
    let site = Site::start(&world);
    let offsite = world.backend_url("offsite");
    site.cairn("a", &["init", "--backend", &offsite, "--local-role", "cache"]).ok();
    let mounts = three(&site);

    for number in 0..10 {
        write_synced(&mounts[0].path(&number.to_string()), number.to_string().repeat(1000))
            .unwrap();
    }
    wait_until("every backend has every file", || {
        let status = world.folder("a").status();
        let backends = status["safety"]["backends"].as_array().unwrap();
        backends.len() == 4 && backends.iter().all(|backend| backend["complete"] == true)
    });
}
