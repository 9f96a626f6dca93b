//! The state that survives a failover, and the status that predicts one.

use std::fs::{self, File};
use std::io::Write;

use reqwest::Method;
use serde_json::json;

use super::site::{Site, assert_read_only, await_file, write_synced};
use crate::support::{HttpMount, Mounted, Random, World, cannot_run, token, wait_until};

#[test]
fn descriptors_survive_a_re_election() {
    let world = World::mountable();
    let site = Site::start(&world);
    site.init();

    let a = site.mount("a", "master", &[]);
    let mut log = File::create(a.path("log")).unwrap();
    log.write_all(b"unsynced, ").unwrap();
    let epoch = site.status("a")["epoch"].as_u64();
    site.etcd.control(&["del", "/cairn/lab/leader"]).ok();
    wait_until("there is a new epoch", || site.status("a")["epoch"].as_u64() > epoch);
    site.await_states("a", &["leader"]);
    log.write_all(b"and later").and_then(|()| log.sync_all()).unwrap();
    await_file(&site.mount("b", "worker", &[]), "log", "unsynced, and later");
}

#[test]
fn settings_schedules_hooks_and_tokens_survive() {
    let world = World::mountable();
    let site = Site::start(&world);
    site.init();
    let a = site.mount("a", "master", &[]);
    site.mount("b", "worker", &[]).umount().ok();
    let [first, second] = ["a", "b"].map(|node| world.folder(node));

    let own = token(&second, "own", "admin");
    let revoked = token(&first, "revoked", "admin");
    let mut file = File::options().append(true).open(first.dir.join("cairn.toml")).unwrap();
    file.write_all(b"\n[[hooks]]\non = ['cost']\ncommand = ['/bin/true']\n").unwrap();
    let http = HttpMount::of(&second, site.mount("b", "worker", &["--http", "127.0.0.1:0"]));
    let status_for = |token: &str| http.by(token, Method::GET, "/api/nodes", "").status;
    wait_until("the worker has the token", || status_for(&revoked) == 200);
    first.cairn(&["token", "revoke", "revoked"]).ok();

    let kept = token(&first, "kept", "admin");
    first.cairn(&["config", "set", "replication.collect_grace_s=30d", "mount.threads=3"]).ok();
    second.cairn(&["schedule", "add", "daily", "snapshot", "--every", "1d"]).ok();
    let schedule =
        || second.cairn(&["--json", "schedule", "ls"]).ok().json()["schedules"][0].take();
    wait_until("the worker knows of the first run", || schedule()["history"][0].is_object());
    let before = schedule();

    site.fail_over(a);
    assert_eq!([&own, &kept, &revoked].map(|token| status_for(token)), [200, 200, 401]);
    let config = cairnfs_volume::config::Config::load(&second.dir).unwrap().0;
    assert_eq!(config.replication.collect_grace_s, 30 * 86_400);
    assert_ne!(config.mount.threads, 3);
    assert_eq!(config.hooks[0].command, ["/bin/true"]);
    assert_eq!(schedule(), before);

    // A node that was down brings back nothing that was removed meanwhile.
    second.cairn(&["schedule", "rm", "daily"]).ok();
    second.cairn(&["config", "set", "replication.collect_grace_s=1d"]).ok();
    let _a = site.mount("a", "master", &[]);
    wait_until("the master has the changes", || {
        let config = cairnfs_volume::config::Config::load(&first.dir).unwrap().0;
        config.replication.collect_grace_s == 86_400
            && first.cairn(&["--json", "schedule", "ls"]).ok().json()["schedules"] == json!([])
    });
}

#[test]
fn unacknowledged_changes_are_no_conflict() {
    let world = World::mountable();
    let site = Site::start(&world);
    site.init();
    let a = site.mount("a", "master", &[]);
    let b = site.mount("b", "worker", &[]);
    wait_until("the leader has caught up", || a.volume.join("cluster/replicated").exists());
    let data = Random::new(1).bytes(3 << 20);
    let mut open = File::create(a.path("open")).unwrap();
    open.write_all(&data).unwrap();

    // No program is started meanwhile, because it would close the inherited descriptor.
    site.depose_for("b");
    wait_until("the worker writes", || write_synced(&b.path("later"), "later").is_ok());
    await_file(&a, "later", "later");
    assert_read_only(open.write_all(b"x"));
    drop(open);

    let list = || site.cairn("a", &["--json", "conflict", "ls"]).ok().json();
    wait_until("the leader has the leftover", || list()["leftovers"][0].is_object());
    assert_eq!(list()["conflicts"], json!([]));

    wait_until("every node is ok", || site.cairn("b", &["cluster", "status", "--check"]).code == 0);
    site.cairn("b", &["gc", "--run"]).ok();
    let theirs = world.make_dir("theirs");
    site.cairn("b", &["conflict", "show", "--mount", &world.text("theirs")]).ok();
    let kept = fs::read(theirs.join("open"));
    world.cairn_ok(&["umount", &world.text("theirs")]);
    assert!(kept.unwrap() == data);
    site.cairn("b", &["config", "set", "replication.collect_grace_s=1"]).ok();
    wait_until("the leftover has expired", || list()["leftovers"].is_null());
}

#[test]
fn full_leader_hands_over() {
    let world = World::mountable();
    let site = Site::start(&world);
    if !rustix::process::geteuid().is_root() {
        cannot_run("mounting a tmpfs needs root");
    }

    let _disk = Mounted::new(&world, "a", &["-t", "tmpfs", "-o", "size=200m", "tmpfs"]);
    site.init();
    let a = site.mount("a", "master", &[]);
    let b = site.mount("b", "worker", &[]);
    write_synced(&a.path("first"), "first").unwrap();
    site.cairn("a", &["sync"]).ok();

    let mut filler = File::create(world.path("a/filler")).unwrap();
    std::io::copy(&mut std::io::repeat(1), &mut filler).unwrap_err();
    wait_until("the worker leads", || site.status("b")["leader"] == "b");
    write_synced(&b.path("large"), Random::new(1).bytes(3 << 20)).unwrap();
    assert_eq!(fs::read_to_string(b.path("first")).unwrap(), "first");
}

#[test]
fn status_names_a_worker_that_cannot_meet_the_policy() {
    let world = World::mountable();
    let site = Site::start(&world);
    site.cairn("a", &["init", "--backend", &site.backend, "--policy", "min=2,target=2"]).ok();
    site.cairn("a", &["config", "set", "events.alarm_after_s=1"]).ok();
    let _a = site.mount("a", "master", &[]);
    let b = site.mount("b", "worker", &[]);
    wait_until("the leader raises an alarm", || world.folder("a").alarm("no_successor").is_some());
    let shown = site.cairn("b", &["cluster", "status", "--check"]);
    assert!(shown.code == 4 && shown.stdout.contains("--local-role replica"), "{shown:?}");

    b.umount().ok();
    let _b = site.mount("b", "worker", &["--local-role", "replica"]);
    wait_until("the alarm is cleared", || world.folder("a").alarm("no_successor").is_none());
    assert_eq!(site.status("b")["nodes"][1]["can_lead"], true);
}

#[test]
fn survivors_name_etcd_and_raise_an_alarm() {
    let world = World::mountable();
    let mut site = Site::start(&world);
    site.settings.clear();
    site.init();
    site.cairn("a", &["config", "set", "events.alarm_after_s=1"]).ok();

    let a = site.mount("a", "master", &[]);
    let _b = site.mount("b", "leecher", &[]);
    wait_until("the master writes", || {
        write_synced(&a.path("file"), "data").is_ok()
            && site.cairn("a", &["sync"]).code == 0
            && world.folder("a").status()["state"] == "ok"
    });

    site.etcd.kill();
    for node in ["a", "b"] {
        wait_until("there is an alarm", || world.folder(node).alarm("no_leader").is_some());
    }

    wait_until("the standby names etcd", || {
        world.folder("a").status()["summary"].as_str().unwrap().contains("etcd is unreachable")
    });
    assert!(!site.cairn("a", &["status"]).stdout.contains("1 below min"));
}

#[test]
fn appends_leave_the_leaders_pages_in_place() {
    let world = World::mountable();
    let site = Site::start(&world);
    site.init();
    let a = site.mount("a", "master", &[]);
    let mut log = File::options().append(true).create(true).open(a.path("log")).unwrap();
    log.write_all(&[1; 10_000]).and_then(|()| log.write_all(&[1])).unwrap();

    let cached = || world.run_ok("fincore", &["--noheadings", "--output", "PAGES", &a.text("log")]);
    for len in 10_002..10_010 {
        fs::read(a.path("log")).unwrap();
        let before = log.metadata().unwrap().modified().unwrap();
        log.write_all(&[1]).unwrap();
        let after = log.metadata().unwrap();
        assert!(after.len() == len && after.modified().unwrap() > before);
        // A page that is loaded again during an append would show zeros in its place.
        assert_ne!(cached().trim(), "0");
    }
}

#[test]
fn follower_passes_a_base_without_comparing_its_tree() {
    let world = World::mountable();
    let site = Site::start(&world);
    site.init();
    world.folder("a").set(&["checkpoint.delta_interval_s=3600"]);
    let a = site.mount("a", "master", &[]);
    let b = site.mount("b", "worker", &[]);
    write_synced(&a.path("old"), "data").unwrap();
    write_synced(&a.path("deleted"), "data").unwrap();

    // A forwarded command returns when this node has its result.
    site.cairn("b", &["checkpoint", "--now"]).ok();
    let comparisons = || {
        fs::read_to_string(world.path("b/daemon.log"))
            .unwrap()
            .matches("comparing the tree")
            .count()
    };

    let before = comparisons();
    fs::rename(a.path("old"), a.path("new")).unwrap();
    fs::remove_file(a.path("deleted")).unwrap();
    site.cairn("b", &["checkpoint", "--base"]).ok();
    await_file(&b, "new", "data");
    assert!(!b.path("old").exists() && !b.path("deleted").exists());
    assert_eq!(comparisons(), before);
    site.fail_over(a);
    site.cairn("b", &["fsck", "--deep"]).ok();
}

#[test]
fn worker_keeps_the_rule_and_the_mark_of_a_saved_file() {
    let world = World::mountable();
    let mut site = Site::start(&world);
    site.backend = world.backend_url("shared");
    site.init();
    let a = site.mount("a", "master", &[]);
    write_synced(&a.path("thesis"), "first").unwrap();
    world.cairn(&["policy", "set", "max=7", &a.text("thesis")]).ok();
    write_synced(&a.path("ready"), "ready").unwrap();

    let b = site.join("b");
    await_file(&b, "ready", "ready");
    world.cairn(&["cache", "keep", &b.text("thesis")]).ok();
    write_synced(&a.path("new"), "second").unwrap();
    fs::rename(a.path("new"), a.path("thesis")).unwrap();
    write_synced(&a.path("ready"), "saved").unwrap();

    site.fail_over(a);
    await_file(&b, "thesis", "second");
    wait_until("the new leader has the rule", || {
        world.cairn(&["policy", "show", &b.text("thesis")]).stdout.contains("max=7")
    });
    assert!(site.cairn("b", &["cache", "ls"]).ok().stdout.contains("/thesis"));
}
