//! Disks that come and go: ejecting, absence, rotation and replacement.

use std::fs;

use serde_json::Value;

use super::evidence::as_root;
use crate::support::{IDENTITY, Mounted, Random, Volume, World, all_read, wait_until, write_files};

const TWO_COPIES: &str = "min=2,target=2";

fn removable(world: &World) -> String {
    world.backend_url("usb") + "&removable=1"
}

/// Makes alarms and the loss of an ordinary backend immediate, and a wait for a disk a hang.
fn configure(volume: &Volume<'_>) {
    volume.probe_often();
    volume.set(&[
        "replication.grace_s=1",
        "replication.retry_interval_s=1",
        "replication.level_deadline_s=600",
        "events.alarm_after_s=1",
    ]);
}

fn rename(world: &World, from: &str, to: &str) {
    fs::rename(world.path(from), world.path(to)).unwrap();
}

fn eject(volume: &Volume<'_>, disk: &str) -> Value {
    volume.cairn(&["--json", "backend", "eject", disk]).ok().json()
}

fn await_ok(volume: &Volume<'_>) {
    wait_until("the state is ok", || volume.status()["state"] == "ok");
}

/// Returns the status once an ordinary backend would have been presumed lost, with an alarm.
fn status_after_grace(volume: &Volume<'_>) -> Value {
    let away_s = || volume.status()["safety"]["unplugged"][0]["away_s"].as_u64();
    wait_until("the disk is unplugged", || away_s().is_some());
    let start = away_s().unwrap();
    wait_until("the grace period has passed", || away_s() >= Some(start + 3));
    volume.status()
}

/// Returns whether an alarm is active, apart from those about the test machine's free space.
fn has_alarm(status: &Value) -> bool {
    status["alarms"].as_array().unwrap().iter().any(|one| one["alarm"] != "capacity")
}

/// Mounts the directory `disk` at `usb`. Like a real disk, it cannot be unmounted while in use.
fn plug(world: &World, disk: &str) -> Mounted {
    world.make_dir(disk);
    Mounted::new(world, "usb", &["--bind", disk])
}

fn unplug(world: &World, disk: Mounted) {
    // A probe that looks for the disk uses it for an instant.
    wait_until("the disk is unmounted", || world.run("umount", &["usb"]).code == 0);
    drop(disk);
}

fn assert_recovers(world: &World, from: &str, keys: &[&str], files: usize) {
    let recovered = world.folder(&format!("recovered-{files}"));
    recovered.cairn(&[&["recover", "--from", from], keys].concat()).ok();
    all_read(&recovered.mount_apart(&["--read-only"]).0.at, files);
}

#[test]
fn laptop_works_without_its_only_disk() {
    let world = World::mountable();
    let volume = world.volume_on(&[removable(&world)], TWO_COPIES);
    configure(&volume);
    let mount = volume.mount();
    write_files(&mount.at, 0..8);
    assert_eq!(eject(&volume, "usb")["complete"], true);
    rename(&world, "usb", "drawer");
    all_read(&mount.at, 8);
    volume.cairn(&["checkpoint", "--now"]).ok();
    assert_eq!(status_after_grace(&volume)["state"], "ok");
    assert_recovers(&world, "drawer", &[], 8);

    fs::create_dir(mount.path("unsynced")).unwrap();
    assert_eq!(volume.status()["state"], "at_risk");
    write_files(&mount.at, 8..10);
    let status = status_after_grace(&volume);
    assert!(status["summary"].as_str().unwrap().contains("only on this machine"), "{status}");
    assert!(!has_alarm(&status), "{status}");
    mount.umount().ok();

    let mount = volume.mount();
    assert_eq!(volume.status()["state"], "at_risk");
    rename(&world, "drawer", "usb");
    await_ok(&volume);
    mount.kill();
    assert_recovers(&world, "usb", &[], 10);
}

#[test]
fn strict_policy_fails_at_once_until_the_ejection_is_undone() {
    let world = World::mountable();
    let volume = world.volume_on(&[removable(&world)], "min=2,target=2,on_degraded=fail");
    configure(&volume);
    let mount = volume.mount();
    eject(&volume, "usb");
    status_after_grace(&volume);
    mount.try_write(0).unwrap_err();
    volume.cairn(&["backend", "eject", "usb", "--undo"]).ok();
    mount.try_write(1).unwrap();
}

#[test]
fn sync_and_umount_find_a_disk_before_the_next_probe() {
    let world = World::mountable();
    let volume = world.volume_on(&[removable(&world)], TWO_COPIES);
    volume.set(&["replication.retry_interval_s=300"]);
    rename(&world, "usb", "drawer");
    let mount = volume.mount();
    write_files(&mount.at, 0..2);
    rename(&world, "drawer", "usb");
    volume.cairn(&["sync"]).ok();

    rename(&world, "usb", "drawer");
    write_files(&mount.at, 2..4);
    rename(&world, "drawer", "usb");
    mount.umount().ok();
    assert_recovers(&world, "usb", &[], 4);
}

#[test]
fn disk_that_cannot_catch_up_needs_force() {
    let world = World::mountable();
    let volume = world.volume_on(&[removable(&world)], TWO_COPIES);
    let mount = volume.mount();
    volume.cairn(&["queue", "pause", "--backend", "usb"]).ok();
    write_files(&mount.at, 7..8);
    volume.cairn(&["backend", "eject", "usb"]).fails(4, &["lacks 1 file", "paused", "--force"]);
    let forced = volume.cairn(&["backend", "eject", "usb", "--force"]).ok();
    assert!(forced.stdout.contains("It lacks 1 file"), "{forced:?}");
}

#[test]
fn only_an_overdue_or_failing_disk_raises_an_alarm() {
    let world = World::mountable();
    let volume = world.volume_on(&[world.backend_url("nas"), removable(&world)], TWO_COPIES);
    configure(&volume);
    rename(&world, "usb", "safe");
    let mount = volume.mount();
    assert!(!has_alarm(&status_after_grace(&volume)));
    write_files(&mount.at, 0..8);
    await_ok(&volume);

    volume.cairn(&["backend", "set", "usb", "max_away=1s"]).ok();
    wait_until("the disk is overdue", || volume.alarm("usb").is_some());
    assert_ne!(volume.status()["state"], "ok");
    volume.cairn(&["backend", "set", "usb", "max_away=30d"]).ok();
    wait_until("the alarm has ended", || volume.alarm("usb").is_none());
    await_ok(&volume);

    for marker in ["safe/cairn-backend.json", "safe/cairn-backend-2.json"] {
        fs::write(world.path(marker), "damaged").unwrap();
    }
    rename(&world, "safe", "usb");
    wait_until("the fault is reported", || volume.alarm("usb").is_some());
}

#[test]
fn cache_and_gc_go_on_without_the_disk() {
    let world = World::mountable();
    let volume = world.volume_on(&[world.backend_url("nas"), removable(&world)], "min=1,target=2");
    let mount = volume.mount_with(&["--local-role", "cache", "--cache-size", "64MiB"]);
    write_files(&mount.at, 0..8);
    eject(&volume, "usb");
    wait_until("every copy is verified", || volume.is_settled());
    rename(&world, "usb", "drawer");
    wait_until("the large file is evicted", || {
        let dropped = world.cairn(&["--json", "cache", "drop", &mount.text("f7")]);
        dropped.code == 0 && dropped.json()["remaining_files"] == 0
    });
    volume.cairn(&["gc", "--run"]).ok();
    all_read(&mount.at, 8);
}

#[test]
fn encrypted_disks_take_turns_at_one_path() {
    let world = as_root();
    let path = world.text("usb/cairn");
    let disk = plug(&world, "a");
    let volume = world.encrypted_volume(&[format!("{path}?removable=1&domain=a")], TWO_COPIES);
    let mount = volume.mount();
    write_files(&mount.at, 0..3);
    assert_eq!(eject(&volume, "./usb")["id"], "usb");
    unplug(&world, disk);

    let disk = plug(&world, "b");
    volume.cairn(&["backend", "add", &format!("{path}?domain=b")]).ok();
    write_files(&mount.at, 3..6);
    assert_eq!(eject(&volume, "./usb")["id"], "usb-2");
    world.run("grep", &["-rq", "age-encryption", "b"]).ok();
    assert_recovers(&world, &path, &["--identity", IDENTITY], 6);
    unplug(&world, disk);

    let _disk = plug(&world, "a");
    write_files(&mount.at, 6..8);
    assert_eq!(eject(&volume, "./usb")["complete"], true);
    await_ok(&volume);
    assert_recovers(&world, &path, &["--identity", IDENTITY], 8);
    assert!(!volume.cairn(&["events"]).ok().stdout.contains("do not count"));
}

#[test]
fn blank_disk_replaces_a_lost_one() {
    let world = as_root();
    let lost = plug(&world, "lost");
    let volume = world.volume(&["usb"], TWO_COPIES);
    let mount = volume.mount();
    write_files(&mount.at, 0..8);
    eject(&volume, "usb");
    unplug(&world, lost);
    let replace = ["backend", "replace", "usb", "./usb", "--wait"];
    volume.cairn(&replace).fails(2, &["no disk is mounted"]);
    assert_eq!(fs::read_dir(world.path("usb")).unwrap().count(), 0);

    let _blank = plug(&world, "blank");
    volume.cairn(&replace).ok();
    await_ok(&volume);
    assert_recovers(&world, "usb", &[], 8);
}

#[test]
fn backups_stay_incremental_after_a_swap() {
    let world = World::mountable();
    let mount = world.mount_new_volume(&[]);
    fs::write(mount.path("file"), Random::new(1).bytes(100_000)).unwrap();
    world.run_ok("age-keygen", &["-o", IDENTITY]);

    let key = world.run_ok("age-keygen", &["-y", IDENTITY]);
    let new_blocks_on = |disk: &str| {
        world.make_dir(disk);
        rename(&world, disk, "usb");
        let words =
            ["--json", "backup", "create", "mnt", "--to", "usb", "--encrypt-to", key.trim()];
        let created = world.cairn(&words).ok().json();
        rename(&world, "usb", disk);
        created["new_blocks"].as_u64().unwrap()
    };
    assert_eq!(
        ["one", "two", "one", "two"].map(|disk| new_blocks_on(disk) > 0),
        [true, true, false, false]
    );
    world.cairn(&["backup", "verify", "--from", "two", "--identity", IDENTITY]).ok();
}
