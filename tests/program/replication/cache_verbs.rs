//! `cairn cache warm`, `keep`, `drop` and `ls`.

use std::fs;

use super::cache::{blocks_taken, bytes, cache, until_settled};
use crate::support::{Mount, World, wait_until};

const MIB: u64 = 1 << 20;

fn write_folder(mount: &Mount<'_>, name: &str, seeds: std::ops::Range<u64>) {
    fs::create_dir_all(mount.path(name)).unwrap();
    for seed in seeds {
        fs::write(mount.path(&format!("{name}/{seed}")), bytes(seed, 4 << 20)).unwrap();
    }
}

fn assert_reads(mount: &Mount<'_>, name: &str, seeds: std::ops::Range<u64>) {
    for seed in seeds {
        assert!(fs::read(mount.path(&format!("{name}/{seed}"))).unwrap() == bytes(seed, 4 << 20));
    }
}

#[test]
fn kept_folder_is_readable_offline_until_it_is_dropped() {
    let world = World::mountable();
    let volume = cache(&world, &["b"], "min=1,target=1", "64MiB");
    let mount = volume.mount();
    write_folder(&mount, "thesis", 0..4);
    write_folder(&mount, "films", 10..40);
    mount.umount().ok();
    fs::remove_dir_all(&volume.dir).unwrap();
    world.recover("b", "volume");

    let mount = volume.mount_with(&["--local-role", "cache", "--cache-size", "64MiB"]);
    let cache =
        |verb: &str, name: &str| world.cairn(&["cache", verb, &world.text(&format!("mnt/{name}"))]);
    cache("keep", "films").fails(1, &["films has 120", "the cache has room for"]);
    assert!(cache("keep", "thesis").ok().stdout.contains("/thesis is kept on this disk: 4 files"));

    cache("drop", "thesis/0").fails(2, &["is kept as a part of /thesis"]);
    fs::rename(mount.path("thesis"), mount.path("book")).unwrap();
    write_folder(&mount, "book", 4..5);
    until_settled(&volume);
    assert_reads(&mount, "films", 10..40);
    assert_eq!(cache("ls", "").ok().stdout.matches("/book").count(), 1);
    mount.umount().ok();

    fs::rename(world.path("b"), world.path("away")).unwrap();
    let mount = volume.mount_with(&["--read-only"]);
    assert_reads(&mount, "book", 0..5);
    mount.umount().ok();
    fs::rename(world.path("away"), world.path("b")).unwrap();

    let mount = volume.mount();
    wait_until("everything is evicted", || {
        let has_left_data = cache("drop", "").code != 0;
        !has_left_data && blocks_taken(&volume) < 12 * MIB
    });
    assert!(cache("ls", "").ok().stderr.contains("nothing is kept"));
    mount.umount().ok();
    volume.cairn(&["cache", "warm", "/book"]).ok();
    assert!(blocks_taken(&volume) >= 20 * MIB);
    assert_reads(&volume.mount(), "book", 0..5);
}

#[test]
fn drop_leaves_data_that_no_backend_has() {
    let world = World::mountable();
    let volume = cache(&world, &["b"], "min=1,target=1,wait_on=fsync", "64MiB");
    let mount = volume.mount();
    volume.cairn(&["queue", "pause"]).ok();
    write_folder(&mount, "new", 0..1);
    world.cairn_ok(&["cid", &mount.text("new/0")]);
    world.cairn(&["cache", "drop", &mount.text("new")]).fails(5, &["1 file has data here"]);
    assert!(blocks_taken(&volume) >= 4 * MIB);
    volume.cairn(&["queue", "resume"]).ok();

    // A small file is in the pack that is still open.
    fs::write(mount.path("new/small"), bytes(7, 10_000)).unwrap();
    volume.cairn(&["sync"]).ok();
    wait_until("both files are evicted", || {
        world.cairn(&["cache", "drop", &mount.text("new")]).code == 0
    });
    assert!(fs::read(mount.path("new/small")).unwrap() == bytes(7, 10_000));
}

#[test]
fn replica_has_nothing_to_keep_or_drop() {
    let world = World::mountable();
    let mount = world.mount_new_volume(&[]);
    for verb in ["keep", "drop"] {
        world.cairn(&["cache", verb, &mount.text("")]).fails(2, &["the local store is a replica"]);
    }
    world.cairn(&["cache", "warm", &mount.text("missing")]).fails(3, &["missing"]);
}

#[test]
fn interrupted_keep_stops_within_a_file_and_is_listed_as_incomplete() {
    let world = World::mountable();
    let volume = cache(&world, &["b"], "min=1,target=1", "256MiB");
    let mount = volume.mount();
    let data = bytes(1, 128 << 20);
    fs::write(mount.path("film"), &data).unwrap();
    std::os::unix::fs::symlink("film", mount.path("link")).unwrap();
    mount.umount().ok();
    fs::remove_dir_all(&volume.dir).unwrap();
    world.recover("b", "volume");
    volume.cairn(&["backend", "set", "b", "bandwidth=off:1MiB"]).ok();
    let mount = volume.mount_with(&["--local-role", "cache", "--cache-size", "256MiB"]);
    volume.cairn(&["cache", "keep", "/link"]).fails(2, &["symbolic link"]);

    let mut command = world.command(env!("CARGO_BIN_EXE_cairn"));
    let mut keep = command.args(["cache", "keep", &mount.text("film")]).spawn().unwrap();
    let before = blocks_taken(&volume);
    let missing_files = || {
        let listed = volume.cairn(&["--json", "cache", "ls"]).ok().json();
        listed["kept"][0]["missing_files"].as_u64()
    };
    wait_until("the download has begun", || {
        missing_files().is_some() && blocks_taken(&volume) > before + 2 * MIB
    });
    keep.kill().unwrap();
    keep.wait().unwrap();

    // An unmount waits for running commands.
    mount.umount().ok();
    assert!(blocks_taken(&volume) < 64 * MIB);
    assert_eq!(missing_files(), Some(1));
    assert!(volume.cairn(&["cache", "ls"]).ok().stderr.contains("cannot be read offline yet"));
    volume.cairn(&["backend", "set", "b", "bandwidth="]).ok();
    volume.cairn(&["cache", "keep", "/film"]).ok();
    assert_eq!(missing_files(), Some(0));
    assert!(fs::read(volume.mount().path("film")).unwrap() == data);
}
