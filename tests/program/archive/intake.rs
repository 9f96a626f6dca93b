//! Every way into a volume obeys its policy, and fits through its cache.

use std::fs;
use std::os::unix::fs::FileExt;

use super::kubo_interop::first_word;
use crate::resources::full_disk::Disk;
use crate::support::{Random, World, content, wait_until, write_files};

const FILES: usize = 6;
/// The commands that put `set` into the mount, from an archive and from a backup.
const WAYS_IN: [&[&str]; 2] =
    [&["import", "set.car", "mnt/set"], &["backup", "restore", "--from", "usb", "--to", "mnt/set"]];

/// Saves the directory that `fill` creates, as `set.car` and in `usb`. Returns its CID.
fn save_set(world: &World, profile: &str, fill: impl FnOnce(&std::path::Path)) -> String {
    let source = world.folder("source");
    source.cairn(&["init", "--policy", "min=1,target=1", "--profile", profile]).ok();
    let mount = source.mount();
    fs::create_dir(mount.path("plain")).unwrap();
    fill(&mount.path("plain"));

    // Only an imported directory keeps its CID in a volume with another profile.
    world.cairn_ok(&["export", "mnt/plain", "--metadata", "-o", "set.car"]);
    world.cairn_ok(&["import", "set.car", "mnt/set"]);
    world.cairn_ok(&["backup", "create", "mnt/set", "--to", "usb"]);
    let cid = first_word(world.cairn(&["cid", "mnt/set"]));
    mount.umount().ok();
    fs::remove_dir_all(&source.dir).unwrap();
    cid
}

#[test]
fn success_means_that_a_backend_has_the_files() {
    let world = World::mountable();
    let cid = save_set(&world, "unixfs-v0-2015", |top| {
        write_files(top, 0..FILES);
        fs::write(top.join("slow"), Random::new(1).bytes(2 << 20)).unwrap();
    });

    for (n, way) in WAYS_IN.iter().enumerate() {
        let backend = world.backend_url(&format!("b{n}"));
        let slow = format!("{backend}&bandwidth=1MB:1GB");
        let volume = world.volume_on(&[slow], "min=2,target=2,wait_on=fsync,on_degraded=fail");
        let mount = volume.mount();
        world.cairn_ok(way);
        mount.kill();

        fs::remove_dir_all(&volume.dir).unwrap();
        volume.cairn(&["recover", "--from", &backend, "--full"]).ok();
        let mount = volume.mount();
        assert_eq!(first_word(world.cairn(&["cid", "mnt/set"])), cid, "{way:?}");
        let found: Vec<_> = fs::read_dir(mount.path("set"))
            .unwrap()
            .map(|entry| fs::read(entry.unwrap().path()).unwrap())
            .collect();
        assert!((0..FILES).all(|n| found.contains(&content(n))), "{way:?}");
        mount.umount().ok();
        fs::remove_dir_all(&volume.dir).unwrap();
    }
}

#[test]
fn missing_copies_follow_on_degraded() {
    let world = World::mountable();
    save_set(&world, "unixfs-v0-2015", |top| write_files(top, 0..FILES));

    for (rule, code) in [("fail", 4), ("queue", 0)] {
        let volume = world.volume(&[rule], &format!("min=2,target=2,on_degraded={rule}"));
        volume.cairn(&["config", "set", "replication.level_deadline_s=1"]).ok();
        let mount = volume.mount();
        fs::rename(world.path(rule), world.path(&format!("{rule}.gone"))).unwrap();

        world.cairn(WAYS_IN[0]).fails(code, &["cairn sync"]);
        assert_eq!(fs::read_dir(mount.path("set")).unwrap().count(), FILES, "the files stay");
        drop(mount);
        fs::remove_dir_all(&volume.dir).unwrap();
    }
}

#[test]
fn file_larger_than_the_disk_of_a_cache_comes_in() {
    const MIBS: u32 = 170;
    let filler = Random::new(1).bytes(1 << 18);
    let world = World::mountable();
    let cid = save_set(&world, "unixfs-v0-2015", |top| {
        let file = fs::File::create(top.join("large")).unwrap();
        let mut data = filler.clone();
        for n in 0..MIBS * 4 {
            data[..4].copy_from_slice(&n.to_le_bytes());
            file.write_all_at(&data, u64::from(n) << 18).unwrap();
        }
    });

    let disk = Disk::new(&world, "disk", 200);
    for (n, way) in WAYS_IN.iter().enumerate() {
        let backend = format!("--backend={}", world.backend_url(&format!("b{n}")));
        let volume = world.folder("disk/volume");
        let cache = ["--local-role=cache", "--cache-size=32MiB", "--policy=min=1,target=1"];
        volume.cairn(&[&["init", &backend], &cache[..]].concat()).ok();
        let mount = volume.mount();
        assert!(disk.free() < u64::from(MIBS) << 20);

        world.cairn_ok(way);
        fs::write(mount.path("next"), &filler).unwrap();
        mount.umount().ok();
        volume.cairn(&["gc", "--run", "--no-grace"]).ok();

        // The export verifies each block that it reads from the backend.
        let exported = volume.cairn(&["--json", "export", "set", "-o", "/dev/null"]).ok().json();
        assert_eq!(exported["cid"], cid, "{way:?}");
        volume.cairn(&["fsck"]).ok();
        fs::remove_dir_all(&volume.dir).unwrap();
    }
}

#[test]
fn holes_are_neither_read_nor_written() {
    const SIZE: u64 = 512 << 30;
    let world = World::mountable();
    save_set(&world, "unixfs-v1-2025", |top| {
        let file = fs::File::create(top.join("image")).unwrap();
        file.set_len(SIZE).unwrap();
        file.write_all_at(b"middle", SIZE / 2).unwrap();
    });
    let _mount = world.volume(&["b"], "min=2,target=2").mount();

    // Any of these would exceed its deadline if it visited the zeros.
    world.cairn_ok(&["backup", "drill", "--from", "usb", "--scratch", "."]);
    world.cairn_ok(&["backup", "restore", "--from", "usb", "--to", "restored"]);
    world.cairn_ok(&["backup", "restore", "--from", "usb", "--to", "mnt/restored"]);
    world.cairn_ok(&["car", "extract", "set.car", "--to", "extracted"]);
    world.cairn_ok(&["import", "set.car", "mnt/imported"]);
    for top in ["restored", "mnt/restored", "extracted", "mnt/imported"] {
        let file = fs::File::open(world.path(top).join("image")).unwrap();
        let mut found = [1; 8];
        file.read_exact_at(&mut found, SIZE / 2 - 1).unwrap();
        assert_eq!((file.metadata().unwrap().len(), &found), (SIZE, b"\0middle\0"), "{top}");
    }

    // A byte in a hole is still a difference.
    let file = fs::File::options().write(true).open(world.path("restored/image")).unwrap();
    for offset in [SIZE / 4, SIZE - 1] {
        file.write_all_at(b"x", offset).unwrap();
        world
            .cairn(&["backup", "restore", "--from", "usb", "--to", "restored"])
            .fails(1, &["differs"]);
        file.write_all_at(b"\0", offset).unwrap();
    }
    world.cairn_ok(&["backup", "restore", "--from", "usb", "--to", "restored"]);
}

#[test]
fn exclude_file_takes_full_paths() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1");
    let mount = volume.mount();
    for name in ["full", "home", "variable", "kept"] {
        fs::write(mount.path(name), name).unwrap();
    }
    let lines = format!("{}\r~/mnt/home\r$HOME/mnt/variable\r~/other\r", mount.text("full"));
    fs::write(world.path("excludes"), lines).unwrap();

    let created =
        world.cairn(&["backup", "create", "mnt", "--to", "usb", "--exclude-file", "excludes"]);
    assert!(created.ok().stderr.contains("`~/other`"));
    volume
        .cairn(&[
            "schedule",
            "add",
            "daily",
            "backup",
            "--every",
            "1d",
            "--to",
            &world.text("nas"),
            "--exclude-file",
            "excludes",
        ])
        .ok();

    wait_until("the schedule has run", || {
        world.cairn(&["backup", "ls", "--from", "nas"]).stdout.contains("schedule daily")
    });
    for target in ["usb", "nas"] {
        let files = world.cairn_ok(&["backup", "files", "--from", target]);
        assert!(files.lines().count() == 1 && files.contains("kept"), "{target}: {files}");
    }
}
