//! Tests that schedules, hooks and tokens survive a recovery, and run only if they can be trusted.

use std::fs;

use reqwest::Method;

use crate::support::{HttpMount, IDENTITY, Volume, World, token, wait_until};

fn add_hook(volume: &Volume<'_>, command: &[&str]) {
    let path = volume.dir.join("cairn.toml");
    let hook = format!("[[hooks]]\non = [\"backend_down\"]\ncommand = {command:?}\n");
    fs::write(&path, format!("{}\n{hook}", fs::read_to_string(&path).unwrap())).unwrap();
}

/// Adds a schedule and a token under a mount, and loses the machine at once. Returns the token.
fn protect_and_crash(volume: &Volume<'_>) -> String {
    let mount = volume.mount();
    mount.try_write(1).unwrap();
    volume.cairn(&["sync"]).ok();
    volume.cairn(&["schedule", "add", "nightly", "snapshot", "--every", "1d"]).ok();
    let secret = token(volume, "monitor", "viewer");
    mount.kill();
    secret
}

fn schedules(volume: &Volume<'_>) -> String {
    volume.cairn(&["--json", "schedule", "ls"]).ok().stdout
}

fn warnings(volume: &Volume<'_>) -> String {
    volume.status()["safety"]["warnings"].to_string()
}

#[test]
fn unauthenticated_ones_are_disabled_until_confirmed() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=2,target=3");
    volume.set(&["events.alarm_after_s=0"]);
    volume.probe_often();
    let script = format!("#!/bin/sh\ncat >>{}\n", world.text("alarms"));
    fs::write(world.path("notify"), script).unwrap();
    world.run_ok("chmod", &["+x", "notify"]);
    add_hook(&volume, &[&world.text("notify")]);
    let secret = protect_and_crash(&volume);

    // They also survive a second recovery before anyone has confirmed them.
    let (first, run) = world.recover("b", "first");
    assert!(run.stderr.contains("cairn config confirm"), "{run:?}");
    first.mount().umount().ok();
    let (volume, _) = world.recover("b", "second");
    let http = HttpMount::new(&volume);
    let status_with_token = || http.by(&secret, Method::GET, "/api/health", "").status;
    assert!(warnings(&volume).contains("1 schedule, 1 hook, 1 token"), "{}", warnings(&volume));
    let shown = volume.cairn(&["config", "confirm", "--dry-run"]).ok().stdout;
    assert!(shown.contains(&world.text("notify")), "{shown}");
    fs::rename(world.path("c"), world.path("away")).unwrap();
    wait_until("the alarm is raised", || volume.alarm("c").is_some());
    assert_eq!(status_with_token(), 401);
    assert!(!schedules(&volume).contains("nightly") && !world.path("alarms").exists());

    volume.cairn(&["config", "confirm"]).ok();
    assert_ne!(status_with_token(), 401);
    assert!(schedules(&volume).contains("nightly") && !warnings(&volume).contains("confirm"));
    wait_until("the hook gets the active alarm", || {
        fs::read_to_string(world.path("alarms")).is_ok_and(|text| text.contains("backend_down"))
    });
}

#[test]
fn only_a_passphrase_authenticates_them() {
    let world = World::mountable();
    let url = world.backend_url("b") + "&encrypt=1";
    let volume = world.encrypted_volume(&[world.backend_url("b")], "min=2,target=2");
    fs::write(world.path("passphrase"), "correct horse battery staple").unwrap();
    world.run_ok("chmod", &["600", "passphrase"]);
    volume.cairn(&["key", "add", "--passphrase-file", "passphrase"]).ok();
    add_hook(&volume, &["/bin/echo", "argument"]);
    protect_and_crash(&volume);

    let trusted = world.folder("trusted");
    trusted.cairn(&["recover", "--from", &url, "--passphrase-file", "passphrase"]).ok();
    assert!(schedules(&trusted).contains("nightly") && !warnings(&trusted).contains("confirm"));
    assert!(trusted.cairn(&["token", "ls"]).ok().stdout.contains("monitor"));
    assert!(fs::read_to_string(trusted.dir.join("cairn.toml")).unwrap().contains("argument"));

    let doubtful = world.folder("doubtful");
    doubtful.cairn(&["recover", "--from", &url, "--identity", IDENTITY]).ok();
    assert!(warnings(&doubtful).contains("confirm"));
    doubtful.cairn(&["config", "confirm", "--discard"]).ok();
    assert!(!schedules(&doubtful).contains("nightly") && !warnings(&doubtful).contains("confirm"));
}
