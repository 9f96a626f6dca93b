//! Tests that the state, and so all monitoring, reports the faults of schedules and backups.

use std::fs;

use reqwest::Method;
use serde_json::Value;

use crate::support::{HttpMount, Volume, World, token, wait_until};

const DAY_S: i64 = 86_400;

fn new_volume(world: &World) -> Volume<'_> {
    world.volume(&["b"], "min=2,target=2")
}

/// Adds the daily backup schedule `usb`.
fn schedule_backups(volume: &Volume<'_>, target: &str) {
    let add = ["schedule", "add", "usb", "backup", "--every", "1d", "--replace", "--to", target];
    volume.cairn(&add).ok();
}

fn schedule(volume: &Volume<'_>) -> Value {
    volume.cairn(&["--json", "schedule", "history", "usb"]).ok().json()
}

fn runs(volume: &Volume<'_>) -> usize {
    schedule(volume)["history"].as_array().unwrap().len()
}

fn wait_for_runs(volume: &Volume<'_>, count: usize) {
    wait_until("the schedule has run", || {
        runs(volume) >= count && schedule(volume)["running"].is_null()
    });
}

/// Returns the kinds of the conditions that concern schedules and backups.
fn faults(volume: &Volume<'_>) -> Vec<String> {
    let conditions = volume.status()["safety"]["conditions"].take();
    let kinds = conditions.as_array().unwrap().iter().map(|entry| entry["kind"].as_str().unwrap());
    let is_fault = |kind: &&str| kind.starts_with("schedule_") || kind.starts_with("backup_");
    kinds.filter(is_fault).map(str::to_owned).collect()
}

fn wait_for_ok(volume: &Volume<'_>) {
    wait_until("the check passes", || volume.cairn(&["status", "--check"]).code == 0);
}

/// Asserts that the check fails with the condition `kind`, and returns the text of the status.
#[track_caller]
fn assert_degraded(volume: &Volume<'_>, kind: &str) -> String {
    assert_eq!(faults(volume), [kind]);
    wait_until("nothing else is wrong", || volume.status()["safety"]["backups_only"] == true);
    assert_eq!(volume.status()["state"], "degraded");

    let check = volume.cairn(&["status", "--check"]);
    assert_eq!(check.code, 4, "{check:?}");
    check.stdout.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Moves the history of the schedules of an unmounted volume into the past.
fn let_days_pass(volume: &Volume<'_>, days: i64) {
    let path = volume.dir.join("schedules.json");
    let mut log: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    for record in log["schedules"].as_object_mut().unwrap().values_mut() {
        for key in ["since", "succeeded", "target_seen"] {
            if let Some(seconds) = record[key]["seconds"].as_i64() {
                record[key]["seconds"] = (seconds - days * DAY_S).into();
            }
        }
    }
    fs::write(path, log.to_string()).unwrap();
}

fn damage_file_data(world: &World, target: &str) {
    for entry in fs::read_dir(world.path(target).join("parts")).unwrap() {
        let path = entry.unwrap().path();
        if path.to_str().unwrap().contains("-data.") {
            fs::write(path, "rot").unwrap();
        }
    }
}

#[test]
fn failed_schedule_degrades_every_report_but_no_command() {
    let world = World::mountable();
    let volume = new_volume(&world);
    let secret = token(&volume, "monitor", "viewer");
    let http = HttpMount::new(&volume);
    schedule_backups(&volume, &world.text("usb"));
    wait_for_runs(&volume, 1);
    wait_for_ok(&volume);

    fs::rename(world.path("usb"), world.path("unplugged")).unwrap();
    volume.cairn(&["schedule", "run", "usb"]).fails(3, &["no longer holds backups"]);
    let shown = assert_degraded(&volume, "schedule_failed");
    assert!(shown.contains("\"usb\" has failed") && shown.contains("schedule run usb"), "{shown}");
    assert_eq!(http.by(&secret, Method::GET, "/api/health", "").json()["state"], "degraded");
    assert!(volume.cairn(&["stats"]).ok().stdout.contains("cairn_replication_state 1"));

    volume.cairn(&["sync"]).ok();
    volume.cairn(&["umount"]).ok();
    assert_degraded(&volume, "schedule_failed");

    fs::rename(world.path("unplugged"), world.path("usb")).unwrap();
    volume.cairn(&["schedule", "run", "usb"]).ok();
    wait_for_ok(&volume);
}

#[test]
fn overdue_schedule_degrades_unless_it_is_catching_up() {
    let world = World::mountable();
    let volume = new_volume(&world);
    volume.set(&["events.alarm_after_s=0"]);
    schedule_backups(&volume, &world.text("usb"));
    volume.cairn(&["schedule", "run", "usb"]).ok();
    let_days_pass(&volume, 7);
    assert!(assert_degraded(&volume, "schedule_overdue").contains("Mount the volume"));

    let mount = volume.mount();
    wait_until("the missed run is made up", || {
        assert!(faults(&volume).is_empty());
        runs(&volume) == 2
    });
    mount.umount().ok();
    assert!(!volume.cairn(&["events"]).ok().stdout.contains("schedule:usb"));
}

#[test]
fn schedule_that_a_recovery_disabled_degrades_until_it_is_settled() {
    let world = World::mountable();
    let volume = new_volume(&world);
    schedule_backups(&volume, &world.text("usb"));
    let mount = volume.mount();
    fs::write(mount.path("file"), "content").unwrap();
    mount.umount().ok();

    let (recovered, _) = world.recover("b", "recovered");
    let _mount = recovered.mount();
    assert!(assert_degraded(&recovered, "schedule_disabled").contains("cairn config confirm"));
    recovered.cairn(&["config", "confirm", "--discard"]).ok();
    wait_for_ok(&recovered);
}

#[test]
fn damaged_backup_degrades_until_it_is_repaired_or_removed() {
    let world = World::mountable();
    let volume = new_volume(&world);
    let target = world.text("usb");
    let create = || volume.cairn(&["--json", "backup", "create", "/", "--to", &target]).ok().json();
    let mount = volume.mount();
    fs::write(mount.path("private-name"), "content").unwrap();
    create();

    // The volume still has the data, so the next backup repairs this one.
    damage_file_data(&world, "usb");
    world.cairn(&["backup", "verify", "--from", &target]).fails(6, &[]);
    mount.umount().ok();
    let mount = volume.mount();
    let shown = assert_degraded(&volume, "backup_damaged");
    assert!(shown.contains(&target) && !shown.contains("private-name"), "{shown}");
    create();
    assert!(faults(&volume).is_empty());

    // Only the removal of the backups ends damage to data that the volume no longer has.
    fs::write(mount.path("private-name"), "other content").unwrap();
    mount.umount().ok();
    damage_file_data(&world, "usb");
    world.cairn(&["backup", "restore", "--from", &target, "--to", "out"]).fails(6, &[]);
    assert_degraded(&volume, "backup_damaged");
    create();
    assert_degraded(&volume, "backup_damaged");
    world.cairn_ok(&["backup", "prune", "--from", &target, "--keep-last", "1"]);
    wait_for_ok(&volume);

    damage_file_data(&world, "usb");
    world.cairn(&["backup", "drill", "--from", &target]).fails(6, &[]);
    fs::remove_dir_all(&target).unwrap();
    assert_degraded(&volume, "backup_damaged");
    world.cairn_ok(&["backup", "verify", "--from", &target, "--dismiss"]);
    wait_for_ok(&volume);
}

#[test]
fn next_backup_learns_of_damage_that_was_found_elsewhere() {
    let world = World::mountable();
    let volume = new_volume(&world);
    let target = world.text("usb");
    let mount = volume.mount();
    fs::write(mount.path("file"), "content").unwrap();
    volume.cairn(&["backup", "create", "/", "--to", &target]).ok();
    fs::remove_file(mount.path("file")).unwrap();

    damage_file_data(&world, "usb");
    world.cairn(&["backup", "verify", "--from", &target]).fails(6, &[]);
    fs::remove_dir_all(volume.dir.join("backup-log")).unwrap();
    assert!(faults(&volume).is_empty());

    volume.cairn(&["backup", "create", "/", "--to", &target]).ok();
    assert_degraded(&volume, "backup_damaged");
}

#[test]
fn repair_clears_the_failure_of_a_verification() {
    let world = World::mountable();
    let volume = new_volume(&world);
    let target = world.text("usb");
    let mount = volume.mount();
    fs::write(mount.path("file"), "content").unwrap();
    volume.cairn(&["backup", "create", "/", "--to", &target]).ok();
    volume.cairn(&["schedule", "add", "check", "verify", "--every", "7d", "--from", &target]).ok();

    damage_file_data(&world, "usb");
    volume.cairn(&["schedule", "run", "check"]).fails(6, &[]);
    assert_eq!(faults(&volume), ["backup_damaged", "schedule_failed"]);

    volume.cairn(&["backup", "create", "/", "--to", &target]).ok();
    world.cairn_ok(&["backup", "prune", "--from", &target]);
    wait_for_ok(&volume);
}

#[test]
fn removable_target_may_be_away_for_its_days() {
    let world = World::mountable();
    let volume = new_volume(&world);
    let target = world.text("usb");
    schedule_backups(&volume, &target);
    volume.cairn(&["schedule", "add", "check", "verify", "--every", "1d", "--from", &target]).ok();
    volume.cairn(&["schedule", "run", "usb"]).ok();

    // An unplugged disk leaves an empty directory. Declaring it removable ends the failure.
    fs::rename(&target, world.path("unplugged")).unwrap();
    fs::create_dir(&target).unwrap();
    volume.cairn(&["schedule", "run", "usb"]).fails(3, &[]);
    schedule_backups(&volume, &format!("{target}?removable=1&max_away=10d"));
    volume.cairn(&["schedule", "run", "usb"]).fails(3, &["not plugged in"]);

    let_days_pass(&volume, 9);
    let mount = volume.mount();
    fs::write(mount.path("file"), "content").unwrap();
    wait_for_ok(&volume);
    assert!(volume.status()["safety"]["notes"].to_string().contains("has been away since"));
    mount.umount().ok();
    assert!(faults(&volume).is_empty());

    let_days_pass(&volume, 2);
    let _mount = volume.mount();
    assert_eq!(faults(&volume), ["schedule_overdue"; 2]);
    assert_eq!(volume.cairn(&["status", "--check"]).code, 4);
    assert_eq!((runs(&volume), fs::read_dir(&target).unwrap().count()), (2, 0));

    fs::rename(world.path("unplugged"), &target).unwrap();
    wait_for_runs(&volume, 3);
    assert_eq!(schedule(&volume)["history"][2]["result"], "ok");
    wait_for_ok(&volume);
}

#[test]
fn first_backup_waits_for_its_removable_disk() {
    let world = World::mountable();
    let volume = new_volume(&world);
    let _mount = volume.mount();
    let target = format!("{}?removable=1", world.text("disk/backups"));
    let add = ["schedule", "add", "usb", "backup", "--every", "1d", "--to"];
    volume
        .cairn(&[&add[..], &[&format!("{target}&max_away=soon")]].concat())
        .fails(2, &["max_away"]);
    let not_removable = target.replace("removable=1", "max_away=1d");
    volume.cairn(&[&add[..], &[&not_removable]].concat()).fails(2, &["add removable=1"]);
    schedule_backups(&volume, &target);
    wait_for_ok(&volume);

    world.make_dir("disk");
    wait_for_runs(&volume, 1);
    assert_eq!(schedule(&volume)["history"][0]["result"], "ok");
}

#[test]
fn size_alarm_leaves_the_state_ok() {
    let world = World::mountable();
    let volume = new_volume(&world);
    volume.set(&["events.alarm_after_s=0", "capacity.alarm_bytes=1KiB"]);
    let mount = volume.mount();
    fs::write(mount.path("file"), vec![1; 4096]).unwrap();

    wait_until("the alarm is raised", || volume.alarm("volume").is_some());
    wait_for_ok(&volume);
}
