//! Tests that neither history nor a drill takes the space of new files.

use std::fs;

use super::full_disk::{Disk, MIB, volume_at};
use crate::support::{Mount, PATIENCE, Random, Volume, World, find_stored, run, wait_until};

/// About the space that a volume leaves free on a small disk.
const RESERVE_BYTES: u64 = 80 << 20;
const VIDEO_BYTES: usize = 12 * MIB;

fn video(number: u64) -> Vec<u8> {
    Random::new(number + 1).bytes(VIDEO_BYTES)
}

/// Writes six videos, takes the snapshots `a` and `b`, and deletes all videos but the first.
fn delete_saved_videos(volume: &Volume<'_>, mount: &Mount<'_>) {
    for number in 0..6 {
        fs::write(mount.path(&format!("old-{number}")), video(number)).unwrap();
    }
    for name in ["a", "b"] {
        volume.cairn(&["snapshot", "create", name]).ok();
    }
    for number in 1..6 {
        fs::remove_file(mount.path(&format!("old-{number}"))).unwrap();
    }
}

#[test]
fn history_gives_way_and_still_restores() {
    let world = World::mountable();
    let disk = Disk::new(&world, "disk", 320);
    let volume = volume_at(
        &world,
        disk.at.join("volume"),
        &["--policy=min=2,target=2", "--backend", &world.backend_url("b")],
    );
    let mount = volume.mount();
    delete_saved_videos(&volume, &mount);
    disk.fill(RESERVE_BYTES + 2 * VIDEO_BYTES as u64);
    for number in 10..14 {
        fs::write(mount.path(&format!("new-{number}")), video(number)).unwrap();
    }

    let history = volume.status()["history"]["bytes"].take();
    assert!(history["local"].as_u64().unwrap_or(0) < 4 * VIDEO_BYTES as u64, "{history}");
    assert!(history["b"].as_u64().unwrap() >= 5 * VIDEO_BYTES as u64, "{history}");
    volume.cairn(&["sync"]).ok();
    wait_until("the check passes", || volume.cairn(&["status", "--check"]).code == 0);
    mount.umount().ok();
    volume.cairn(&["fsck"]).ok();

    // A restored file is a present one again, and gets its local copy back.
    fs::remove_file(disk.at.join("ballast")).unwrap();
    let mount = volume.mount();
    world.cairn_ok(&["restore", &mount.text(""), "--at", "a", "--delete"]);
    volume.cairn(&["heal", "--wait"]).ok();
    fs::rename(world.path("b"), world.path("away")).unwrap();
    for number in 0..6 {
        assert!(fs::read(mount.path(&format!("old-{number}"))).unwrap() == video(number));
    }
    fs::rename(world.path("away"), world.path("b")).unwrap();
}

#[test]
fn last_replica_is_read_back_before_the_local_one_leaves() {
    let world = World::mountable();
    let disk = Disk::new(&world, "disk", 320);
    let volume = volume_at(
        &world,
        disk.at.join("volume"),
        &["--policy=min=2,target=2", "--backend", &world.backend_url("b")],
    );
    let mount = volume.mount();
    delete_saved_videos(&volume, &mount);
    volume.cairn(&["heal", "--wait"]).ok();
    for number in 1..6 {
        find_stored(&world.path("b"), &video(number)[..4096]).unwrap().flip(100);
    }

    disk.fill(RESERVE_BYTES + 2 * VIDEO_BYTES as u64);
    for number in 10..14 {
        fs::write(mount.path(&format!("new-{number}")), video(number)).unwrap();
    }
    for number in 1..6 {
        assert!(
            fs::read(mount.path(&format!(".snapshots/a/old-{number}"))).unwrap() == video(number)
        );
    }
}

#[test]
fn history_without_another_copy_stays_and_the_advice_frees_it() {
    let world = World::mountable();
    let disk = Disk::new(&world, "disk", 320);
    let volume = volume_at(&world, disk.at.join("volume"), &["--policy", "min=1,target=1"]);
    let mount = volume.mount();
    delete_saved_videos(&volume, &mount);
    disk.fill(RESERVE_BYTES + 2 * VIDEO_BYTES as u64);
    fs::write(mount.path("new"), Random::new(9).bytes(40 * MIB)).unwrap_err();
    fs::remove_file(mount.path("new")).unwrap();
    world.cairn_ok(&["restore", &mount.text("old-5"), "--at", "a", "--to", "back"]);
    assert!(fs::read(world.path("back")).unwrap() == video(5));

    let status = volume.cairn(&["status"]).ok().stdout;
    let status = status.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(status.contains("history 60.0 MiB here"), "{status}");
    let advice = status.split('`').find(|text| text.starts_with("cairn snapshot rm ")).unwrap();
    world.cairn_ok(&advice.split(' ').skip(1).collect::<Vec<_>>());
    fs::write(mount.path("new"), Random::new(9).bytes(40 * MIB)).unwrap();
}

#[test]
fn drill_of_a_large_backup_fits_on_a_small_disk() {
    let world = World::mountable();
    let scratch = Disk::new(&world, "scratch", 8);
    let volume = world.volume(&[], "min=1,target=1");
    let mount = volume.mount();
    for number in 0..3 {
        fs::write(mount.path(&number.to_string()), video(number)).unwrap();
    }
    volume.cairn(&["backup", "create", "/", "--to", "target"]).ok();

    let mut drill = world.command(env!("CARGO_BIN_EXE_cairn"));
    drill.args(["--json", "backup", "drill", &mount.text("")]).env("TMPDIR", &scratch.at);
    assert_eq!(run(drill, PATIENCE).ok().json()["bytes"], 3 * VIDEO_BYTES);
}
