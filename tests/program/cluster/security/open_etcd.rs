//! A cluster whose etcd admits anyone.

use std::fs::{self, File};
use std::io::Write;

use crate::cluster::etcd::{Process, require_etcd};
use crate::cluster::site::{Site, await_file, write_synced};
use crate::support::{Volume, World, free_port, token, wait_until};

const OPEN: &str = "etcd is open";

fn add_hook(volume: &Volume<'_>, program: &str) {
    let mut file = File::options().append(true).open(volume.dir.join("cairn.toml")).unwrap();
    write!(file, "\n[[hooks]]\non = ['cost']\ncommand = ['{program}']\n").unwrap();
}

/// Returns the hooks, tokens and schedules that are enabled.
fn enabled(volume: &Volume<'_>) -> String {
    let config = fs::read_to_string(volume.dir.join("cairn.toml")).unwrap();
    config + &volume.cairn(&["token", "ls"]).ok().stdout
}

fn waiting(volume: &Volume<'_>) -> String {
    volume.cairn(&["config", "confirm", "--dry-run"]).ok().stdout
}

#[test]
fn new_cluster_on_an_open_etcd_needs_a_trusted_network() {
    let world = World::mountable();
    let site = Site::start_untrusted(&world);
    let volume = world.folder("a");
    world.make_dir("at");
    let store = world.text("a.store");
    let mount = ["mount", &world.text("at"), "--store", &store, "--cluster"];
    let found = |url: &str| volume.cairn(&[&mount[..], &[url]].concat());
    let stored_keys = |prefix: &str| site.etcd.control(&["get", "--prefix", prefix]).ok().stdout;

    found(&site.url("a")).fails(2, &[OPEN, "cairn cluster certs", "--trust-network"]);
    assert!(!volume.dir.exists() && !world.path("a.store").exists());
    assert_eq!(stored_keys("/cairn/").trim(), "");
    volume.cairn(&["mount", &world.text("at"), "--trust-network"]).fails(2, &["needs --cluster"]);

    let words = ["--cluster", &site.url("a"), "--store", &store, "--trust-network"];
    let (mounted, run) = volume.mount_apart(&words);
    assert!(!run.stderr.contains(OPEN), "{run:?}");
    site.await_states("a", &["leader"]);
    mounted.umount().ok();

    // The volume keeps the declaration.
    let (mounted, run) = volume.mount_apart(&[]);
    assert!(!run.stderr.contains(OPEN), "{run:?}");
    assert!(!volume.conditions().contains(&"open_cluster".into()));
    volume.set(&["access.trust_network=false"]);
    mounted.umount().ok();

    // A former member does not create another cluster either, but restores its own.
    found(&site.url("a").replace("/lab", "/other")).fails(2, &[OPEN]);
    assert_eq!(stored_keys("/cairn/other/").trim(), "");
    site.etcd.control(&["del", "--prefix", "/cairn/"]).ok();
    let (_mounted, run) = volume.mount_apart(&[]);
    assert!(run.stderr.contains(OPEN), "{run:?}");
}

#[test]
fn open_cluster_runs_and_says_so() {
    let world = World::mountable();
    let site = Site::start_untrusted(&world);
    site.init();
    let a = site.found_untrusted();
    let volume = world.folder("b");
    let (b, run) = volume.mount_apart(&["--cluster", &site.url("b"), "--backend", &site.backend]);
    assert!(run.stderr.contains(OPEN), "{run:?}");
    site.await_states("a", &["leader", "follower"]);
    write_synced(&a.path("file"), "data").unwrap();

    wait_until("nothing else is wrong", || volume.conditions() == ["open_cluster"]);
    for words in [&["status"][..], &["doctor"], &["cluster", "status"]] {
        let run = volume.cairn(words);
        assert!(format!("{}{}", run.stdout, run.stderr).contains(OPEN), "{run:?}");
    }
    assert_eq!(volume.cairn(&["status", "--check"]).code, 4);
    assert_eq!(volume.cairn(&["cluster", "status", "--check"]).code, 4);
    // A stranger could otherwise plant a setuid program for a local account.
    let options = world.run_ok("findmnt", &["-no", "OPTIONS", "b.mnt"]);
    assert!(options.contains("nosuid,nodev"), "{options}");

    // The condition holds up neither a sync, nor an unmount, nor a failover.
    site.cairn("a", &["sync"]).ok();
    a.umount().ok();
    site.await_states("b", &["down", "leader"]);
    write_synced(&b.path("later"), "data").unwrap();

    assert!(volume.status()["next_step"].to_string().contains("access.trust_network=true"));
    volume.set(&["access.trust_network=true"]);
    wait_until("the node is ok", || volume.cairn(&["status", "--check"]).code == 0);
}

#[test]
fn port_that_asks_for_no_certificate_is_noticed() {
    require_etcd();
    for unprotected in ["ETCD", "ETCD_PEER"] {
        let world = World::mountable();
        let [client, peer] = [free_port(), free_port()];
        let host = format!("a=127.0.0.1:{client}:{peer}");
        world.cairn_ok(&["cluster", "certs", "--in-place", &host]);
        let mut command = world.command("sh");
        let start = format!(
            ". cairn-certs/a/etcd.env; unset {unprotected}_CLIENT_CERT_AUTH \
             {unprotected}_TRUSTED_CA_FILE; SSL_CERT_FILE=cairn-certs/a/ca.pem; exec etcd"
        );
        command.args(["-ac", &start]);
        let _etcd = Process::start(&world, command, "etcd.log");
        wait_until("etcd is healthy", || {
            world.run("sh", &["cairn-certs/a/etcdctl.sh", "endpoint", "health"]).code == 0
        });

        let volume = world.volume(&["b"], "");
        world.make_dir("mnt");
        let program = concat!("CAIRN=", env!("CARGO_BIN_EXE_cairn"));
        let mount = [program, "sh", "cairn-certs/a/mount.sh", "mnt", "--volume", "volume"];
        let port = if unprotected == "ETCD" { client } else { peer };
        let reason = format!("127.0.0.1:{port} accepts anyone");
        world.run("env", &mount).fails(2, &[&reason]);

        world.run("env", &[&mount[..], &["--trust-network"]].concat()).ok();
        let _mount = volume.mounted();
        volume.set(&["access.trust_network=false"]);
        wait_until("the status names the port", || {
            volume.status()["summary"].to_string().contains(&reason)
        });
    }
}

#[test]
fn hooks_tokens_and_schedules_of_a_stranger_wait_for_the_owner() {
    let world = World::mountable();
    let site = Site::start_untrusted(&world);
    site.init();
    let a = site.found_untrusted();
    let _b = site.mount("b", "worker", &[]);
    let guest = site.mount("guest", "worker", &[]);
    let [first, second, stranger] = ["a", "b", "guest"].map(|node| world.folder(node));
    let items = ["/bin/planted-hook", "planted-token", "planted-schedule"];

    add_hook(&stranger, items[0]);
    token(&stranger, items[1], "admin");
    stranger.cairn(&["schedule", "add", items[2], "snapshot", "--every", "1d"]).ok();
    for node in [&first, &second] {
        wait_until("all three wait", || items.iter().all(|item| waiting(node).contains(item)));
        assert!(!enabled(node).contains("planted"));
        assert!(node.cairn(&["status"]).stdout.contains("cairn config confirm"));
    }
    assert!(first.cairn(&["events"]).ok().stdout.contains("waits for confirmation"));

    // What was discarded does not return, although its node still offers it.
    second.cairn(&["config", "confirm", "--discard"]).ok();
    token(&stranger, "later-token", "viewer");
    wait_until("the next token waits", || waiting(&second).contains("later-token"));
    assert!(!waiting(&second).contains("planted"));

    // Neither its departure nor a remount enables them.
    guest.umount().ok();
    a.umount().ok();
    let _a = site.mount("a", "master", &[]);
    assert!(!enabled(&first).contains("planted"));

    first.cairn(&["config", "confirm"]).ok();
    assert!(items.iter().all(|item| enabled(&first).contains(item)), "{}", enabled(&first));
    assert!(!enabled(&second).contains("planted"));

    // A revocation takes rights away, and needs no confirmation.
    second.cairn(&["config", "confirm"]).ok();
    assert!(enabled(&second).contains("later-token"));
    first.cairn(&["token", "revoke", "later-token"]).ok();
    wait_until("the revocation has spread", || !enabled(&second).contains("later-token"));
}

#[test]
fn strangers_source_of_credentials_waits_for_the_owner() {
    let world = World::mountable();
    let site = Site::start_untrusted(&world);
    site.init();
    let a = site.found_untrusted();
    let guest = site.mount("guest", "leecher", &[]);
    let leader = world.folder("a");
    let script = format!("#!/bin/sh\ntouch {}\necho basic:ann:word\n", world.text("ran"));
    world.run_ok("sh", &["-c", r#"printf %s "$0" >password; chmod +x password"#, &script]);
    let source = format!("auth=command:{}", world.text("password"));

    let url = format!("webdav://127.0.0.1:{}/x?durable=1&{source}", free_port());
    site.cairn("guest", &["backend", "add", &url]).fails(1, &["waits for confirmation"]);
    site.cairn("guest", &["backend", "replace", "bucket", &url])
        .fails(1, &["waits for confirmation"]);
    assert!(waiting(&leader).contains(&source) && !enabled(&leader).contains("webdav://127"));
    leader.cairn(&["config", "confirm", "--discard"]).ok();
    assert!(!world.path("ran").exists());

    // A copy of the keys is a new source too.
    world.run_ok("cp", &["-p", site.s3.keys().to_str().unwrap(), "copied.keys"]);
    let url = site.s3.url("second", "&id=second");
    let url = url.replace(site.s3.keys().to_str().unwrap(), &world.text("copied.keys"));
    site.cairn("guest", &["backend", "add", &url]).fails(1, &["config confirm"]);
    leader.cairn(&["config", "confirm"]).ok();
    assert!(enabled(&leader).contains("copied.keys"));
    write_synced(&a.path("file"), "data").unwrap();
    await_file(&guest, "file", "data");
}
