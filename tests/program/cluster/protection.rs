//! Backups, copies and repairs that must go on whichever node leads.

use std::fs;
use std::io::Write;

use serde_json::{Value, json};

use super::site::{Site, await_file, write_synced};
use crate::support::{Mount, Random, World, find_stored, wait_until};

const IN_SYNC: [&str; 3] = ["in_sync"; 3];

fn three<'w>(site: &Site<'w>) -> [Mount<'w>; 3] {
    let mounts = ["a", "b", "c"].map(|node| site.mount_with_store(node));
    site.await_stores("a", &IN_SYNC);
    mounts
}

/// Returns why the second node cannot lead, or nothing.
fn obstacle_of_b(site: &Site<'_>) -> String {
    site.status("b")["nodes"][1]["obstacle"].as_str().unwrap_or_default().to_owned()
}

fn alarm_subjects(world: &World, node: &str) -> Vec<Value> {
    let status = world.folder(node).status();
    status["alarms"].as_array().unwrap().iter().map(|alarm| alarm["subject"].clone()).collect()
}

#[test]
fn node_runs_its_own_schedule_under_another_leader() {
    let world = World::mountable();
    let site = Site::start(&world);
    site.init();
    let a = site.mount("a", "master", &[]);
    let b = site.mount("b", "worker", &[]);
    let usb = world.text("usb");
    let is_saved = |name: &str| {
        let listed = world.cairn(&["backup", "files", "--from", &usb]);
        listed.code == 0 && listed.stdout.contains(name)
    };

    write_synced(&a.path("first"), "1").unwrap();
    site.cairn("a", &["schedule", "add", "usb", "backup", "--every", "1d", "--to", &usb]).ok();
    wait_until("the first backup has ended", || {
        site.cairn("a", &["--json", "schedule", "ls"]).ok().json()["schedules"][0]["history"][0]
            .is_object()
    });

    site.cairn("b", &["cluster", "promote"]).ok();
    write_synced(&b.path("second"), "2").unwrap();
    await_file(&a, "second", "2");
    site.cairn("a", &["schedule", "run", "usb"]).ok();
    assert!(is_saved("second"));
    site.cairn("b", &["schedule", "run", "usb"]).fails(3, &["node \"a\""]);

    let often = ["schedule", "add", "usb", "backup", "--every", "2s", "--to", &usb, "--replace"];
    site.cairn("a", &often).ok();
    write_synced(&b.path("third"), "3").unwrap();
    wait_until("the follower has made a backup", || is_saved("third"));
}

#[test]
fn overdue_schedule_of_an_absent_node_is_reported_until_it_leaves() {
    let world = World::mountable();
    let site = Site::start(&world);
    site.init();
    site.cairn("a", &["config", "set", "events.alarm_after_s=0"]).ok();
    let _a = site.mount("a", "master", &[]);
    site.mount("b", "worker", &[]).umount().ok();

    // Its last run was long ago, and its disk is missing.
    let usb = world.text("missing/usb");
    let mut config = fs::File::options().append(true).open(world.path("b/cairn.toml")).unwrap();
    write!(
        config,
        "\n[[schedules]]\nname = 'usb'\ntask = 'verify'\nevery = '1d'\ntarget = '{usb}'\n"
    )
    .unwrap();
    let long_ago = json!({ "seconds": 1_600_000_000, "nanoseconds": 0 });
    let record = json!({ "subject": format!("verify / {usb}"), "since": long_ago });
    let log = json!({ "format": 1, "schedules": { "usb": record } });
    fs::write(world.path("b/schedules.json"), log.to_string()).unwrap();

    let b = site.mount("b", "worker", &[]);
    let is_reported = || alarm_subjects(&world, "a").contains(&json!("schedule:usb@b"));
    wait_until("the leader reports the schedule", is_reported);
    b.umount().ok();
    site.await_states("a", &["leader", "down"]);
    assert!(is_reported());

    site.cairn("a", &["cluster", "leave", "--node", "b"]).ok();
    wait_until("the alarm has ended", || !is_reported());
}

#[test]
fn store_from_an_old_image_is_filled_before_it_counts() {
    let world = World::mountable();
    let site = Site::start(&world);
    let [a, _b, c] = three(&site);
    c.umount().ok();
    world.make_dir("image");
    world.run_ok("cp", &["-a", "c", "c.store", "image"]);
    let c = site.mount_with_store("c");
    site.await_stores("a", &IN_SYNC);

    let data = Random::new(1).bytes(3 << 20);
    write_synced(&a.path("later"), &data).unwrap();
    site.cairn("a", &["sync"]).ok();
    c.kill();
    site.revoke("c");
    write_synced(&a.path("probe"), "x").unwrap();
    site.cairn("b", &["cluster", "promote"]).ok();
    for name in ["c", "c.store"] {
        fs::remove_dir_all(world.path(name)).unwrap();
        fs::rename(world.path("image").join(name), world.path(name)).unwrap();
    }

    let _c = site.mount_with_store("c");
    site.await_stores("b", &IN_SYNC);
    assert!(find_stored(&world.path("c.store"), &data[..4096]).is_some());
}

#[test]
fn backend_from_an_old_image_is_repaired_by_the_next_leader() {
    let world = World::mountable();
    let mut site = Site::start(&world);
    site.backend = world.backend_url("main");
    site.init();
    let a = site.mount("a", "master", &[]);
    site.cairn("a", &["backend", "add", &world.backend_url("disk")]).ok();
    site.cairn("a", &["policy", "set", "min=2,target=2"]).ok();
    site.join("b").umount().ok();
    a.umount().ok();
    world.run_ok("cp", &["-a", "disk", "image"]);

    let a = site.mount("a", "master", &[]);
    let data = Random::new(1).bytes(3 << 20);
    write_synced(&a.path("later"), &data).unwrap();
    site.cairn("a", &["sync"]).ok();
    a.umount().ok();
    fs::remove_dir_all(world.path("disk")).unwrap();
    fs::rename(world.path("image"), world.path("disk")).unwrap();

    let _b = site.join("b");
    wait_until("the disk has the file again", || {
        find_stored(&world.path("disk"), &data[..4096]).is_some()
    });
}

#[test]
fn credentials_reach_the_other_nodes_within_the_rules_of_trust() {
    let world = World::mountable();
    let site = Site::start_untrusted(&world);
    let store = world.text("a.store");
    let founder = ["--cluster", &site.url("a"), "--store", &store, "--trust-network"];
    let _a = world.folder("a").mount_apart(&founder);
    let _others = ["b", "c"].map(|node| site.mount_with_store(node));
    site.await_stores("a", &IN_SYNC);
    world.folder("c").set(&["access.trust_network=true"]);
    let keys = site.s3.keys().display().to_string();
    let has_keys = |node: &str| {
        fs::read_to_string(world.path(node).join("cairn.toml")).unwrap().contains("auth=")
    };
    site.cairn("a", &["backend", "add", &site.s3.url("offsite", "&complete=1&id=offsite")]).ok();

    wait_until("the trusting node has the source", || has_keys("c"));
    wait_until("the other node says what it lacks", || {
        obstacle_of_b(&site).contains("cairn config confirm")
    });
    assert!(!has_keys("b"));
    let stored = site.etcd.control(&["get", "--prefix", "/cairn/"]).ok().stdout;
    assert!(!stored.contains("auth="), "{stored}");
    let waiting = site.cairn("b", &["config", "confirm", "--dry-run"]).ok().stdout;
    assert!(waiting.contains("offsite") && waiting.contains("auth="), "{waiting}");

    // A source that does not work here is not adopted until it does.
    fs::rename(&keys, world.path("aside")).unwrap();
    site.cairn("b", &["config", "confirm"]).ok();
    assert!(!has_keys("b") && obstacle_of_b(&site).contains("offsite"));
    fs::rename(world.path("aside"), &keys).unwrap();
    wait_until("the node has the source", || has_keys("b"));
    wait_until("the node can lead", || obstacle_of_b(&site).is_empty());

    site.cairn("b", &["cluster", "promote"]).ok();
    world.folder("b").set(&["access.trust_network=true"]);
    wait_until("the new leader is ok", || world.folder("b").status()["state"] == "ok");
}

#[test]
fn leader_repairs_the_damage_that_a_follower_finds() {
    let world = World::mountable();
    let mut site = Site::start(&world);
    site.backend = world.backend_url("disk");

    // The local replica of the leader has the good copy.
    site.cairn("a", &["init", "--backend", &site.backend, "--policy", "min=1,target=2"]).ok();
    let a = site.mount("a", "master", &[]);
    let files = [1, 2].map(|seed| Random::new(seed).bytes(3 << 20));
    fs::create_dir(a.path("saved")).unwrap();
    write_synced(&a.path("read"), &files[0]).unwrap();
    write_synced(&a.path("saved/file"), &files[1]).unwrap();
    site.cairn("a", &["sync"]).ok();
    wait_until("the leader has verified its copies", || {
        world.folder("a").status()["pins"]["unverified"] == 0
    });
    let b = site.join("b");
    let find = |data: &[u8]| find_stored(&world.path("disk"), &data[..4096]);

    find(&files[0]).unwrap().flip(100);
    await_file(&b, "read", &files[0]);
    wait_until("the replica is repaired", || find(&files[0]).is_some());

    // A backup reads blocks without knowing their files. It may find no good copy yet.
    find(&files[1]).unwrap().flip(100);
    site.cairn("b", &["backup", "create", &b.text("saved"), "--to", &world.text("usb")]);
    wait_until("the block is repaired", || find(&files[1]).is_some());
}

#[test]
fn no_takeover_is_promised_while_etcd_is_out_of_space() {
    let world = World::mountable();
    let site = Site::start(&world);
    site.init();
    let _a = site.mount("a", "master", &[]);
    let _b = site.mount("b", "worker", &[]);

    let url = format!("http://127.0.0.1:{}/v3/maintenance/alarm", site.etcd.port);
    let alarm = json!({ "action": "ACTIVATE", "memberID": "1", "alarm": "NOSPACE" }).to_string();
    world.run_ok("curl", &["-fsS", "--noproxy", "*", "-d", &alarm, &url]);
    wait_until("the node cannot lead", || obstacle_of_b(&site).contains("NOSPACE"));
    assert!(site.cairn("a", &["cluster", "status"]).stdout.contains("no node can take over"));

    site.etcd.control(&["alarm", "disarm"]).ok();
    wait_until("the node can lead again", || obstacle_of_b(&site).is_empty());
}

#[test]
fn cluster_and_ignore_rules_exclude_each_other() {
    let world = World::mountable();
    let site = Site::start(&world);
    site.init();
    site.cairn("a", &["ignore", "add", "build/"]).ok();
    let mountpoint = world.text("refused");
    fs::create_dir(&mountpoint).unwrap();

    let refused = site.cairn("a", &["mount", &mountpoint, "--cluster", &site.url("a")]);
    assert!(refused.code == 2 && refused.stderr.contains("ignore rules"), "{refused:?}");
    // The volume has not become a member.
    site.cairn("a", &["ignore", "add", "*.part"]).ok();

    site.cairn("a", &["ignore", "rm", "build/", "*.part"]).ok();
    let _a = site.mount("a", "master", &[]);
    let refused = site.cairn("a", &["ignore", "add", "build/"]);
    assert!(refused.code == 2 && refused.stderr.contains("a cluster cannot"), "{refused:?}");
}
