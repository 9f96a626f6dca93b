//! Tests of garbage collection on backends. Unreferenced data is deleted after a grace period and
//! can be restored until then.

use std::fs;
use std::io::Write;
use std::process::Stdio;

use serde_json::Value;

use crate::support::{Volume, World, data_bytes, wait_until};

fn bytes(seed: u64, len: usize) -> Vec<u8> {
    let mut random = fastrand::Rng::with_seed(seed);
    std::iter::repeat_with(|| random.u8(..)).take(len).collect()
}

fn gc(volume: &Volume<'_>, words: &[&str]) -> Vec<Value> {
    let value = volume.cairn(&[&["--json", "gc"], words].concat()).ok().json();
    value["places"].as_array().unwrap().clone()
}

fn settled(volume: &Volume<'_>) {
    wait_until("all replicas are verified", || {
        let status = volume.status();
        status["queue"]["pending"] == 0 && status["pins"]["unverified"] == 0
    });
}

#[test]
fn removed_files_are_restorable_until_grace_period_ends() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=2,target=3,max=3");
    // Only the grace period is to keep the removed files.
    volume.disable_burst_points();
    let mount = volume.mount();
    let kept = bytes(1, 3 << 20);
    let gone = bytes(2, 6 << 20);
    let back = bytes(3, 2 << 20);
    for (name, data) in [("kept", &kept), ("gone", &gone), ("back", &back)] {
        fs::write(mount.path(name), data).unwrap();
    }

    settled(&volume);
    let cid = |name: &str| {
        let value = world.cairn(&["--json", "info", &mount.text(name)]).ok().json();
        value["cid"].as_str().unwrap().to_owned()
    };
    let root = cid("back");
    let other = cid("gone");
    let before = data_bytes(&world.path("b"));
    assert!(before >= 11 << 20);

    for name in ["gone", "back"] {
        fs::remove_file(mount.path(name)).unwrap();
    }

    // Neither a dry run nor the first pass deletes anything.
    let plain = volume.cairn(&["gc"]).ok();
    assert!(plain.stdout.contains("b: ") && plain.stdout.contains("unreferenced"), "{plain:?}");

    for words in [&[][..], &["--run"]] {
        let places = gc(&volume, words);
        assert_eq!(places.len(), 3, "{places:?}");
        for place in &places[1..] {
            assert!(place["dead_bytes"].as_u64().unwrap() >= 8 << 20, "{place}");
            assert_eq!(place["due_blocks"], 0, "{place}");
            assert_eq!(place["deleted_blocks"], 0, "{place}");
        }
    }
    assert!(data_bytes(&world.path("b")) >= before);

    // The local store has dropped the data, so it is restored from the backends.
    let trash = volume.cairn(&["--json", "trash", "ls"]).ok().json();
    let list = trash["contents"].as_array().unwrap();
    let names: Vec<&str> = list.iter().map(|content| content["cid"].as_str().unwrap()).collect();
    assert!(names.contains(&root.as_str()) && names.contains(&other.as_str()), "{trash}");
    world.cairn(&["trash", "restore", &root, &mount.text("back")]).ok();
    assert!(fs::read(mount.path("back")).unwrap() == back);

    let again = world.cairn(&["trash", "restore", &root, &mount.text("back")]);
    again.fails(2, &["already exists"]);
    let unknown = "bafkreigh2akiscaildcqabsyg3dfr6chu3fgpregiymsck7e7aqa4s52zy";
    world
        .cairn(&["trash", "restore", unknown, &mount.text("new")])
        .fails(3, &["is unknown or was already collected", "cairn trash ls"]);
    volume.cairn(&["gc", "--no-grace"]).fails(2, &["--run"]);
    volume.cairn(&["gc", "--backend", "nowhere"]).fails(3, &["there is no backend `nowhere`"]);
    settled(&volume);

    let places = gc(&volume, &["--run", "--no-grace"]);
    for place in &places[1..] {
        assert!(place["deleted_bytes"].as_u64().unwrap() >= 6 << 20, "{place}");
    }

    for id in ["b", "c"] {
        let left = data_bytes(&world.path(id));
        // Expect 5 MiB of live data plus a little metadata.
        assert!((5 << 20..11 << 19).contains(&left), "{id}: {before} to {left}");
    }

    world.cairn(&["trash", "restore", &other, &mount.text("gone")]).fails(3, &["is unknown"]);
    let events = volume.cairn(&["--json", "events", "--kind", "block_collected"]).ok().stdout;
    assert!(events.contains("unreferenced blocks"), "{events}");
    mount.umount().ok();
    let mount = volume.mount_with(&["--read-only"]);
    volume.cairn(&["gc", "--run"]).fails(2, &["read-only"]);
    volume.cairn(&["gc"]).ok();
    mount.umount().ok();
    volume.cairn(&["fsck", "--deep"]).ok();

    // After losing the local disk, the remaining files are recovered intact.
    fs::remove_dir_all(&volume.dir).unwrap();
    let from = world.backend_url("c");
    let folder = volume.dir.to_str().unwrap();
    world.cairn(&["recover", "--from", &from, "--volume", folder]).ok();
    let mount = volume.mount();
    assert!(fs::read(mount.path("kept")).unwrap() == kept);
    assert!(fs::read(mount.path("back")).unwrap() == back);
    mount.umount().ok();
}

#[test]
fn stream_uploads_early_and_crash_leftovers_are_collected() {
    let world = World::mountable();
    let shared = format!("{}&collect=0", world.backend_url("shared"));
    let volume = world.volume_on(&[world.backend_url("b"), shared], "min=3,target=3,level=ALL");
    // A point would upload the rest of the paused stream, and a timed flush would let it survive.
    volume.disable_burst_points();
    volume.set(&["commit.interval_s=3600"]);
    let mount = volume.mount();
    let lying = |id: &str| data_bytes(&world.path(id)) >> 20;

    // Write from another process, because every fork by another test would close the file.
    let begin = |name: &str, data: &[u8]| {
        let mut writer = world.command("dd");
        writer.args(["bs=1M", "status=none", &format!("of={}", mount.text(name))]);
        let mut writer = writer.stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        writer.stdin.as_mut().unwrap().write_all(data).unwrap();
        writer
    };

    let kept = bytes(1, 40 << 20);
    let mut writer = begin("kept", &kept);
    wait_until("a batch of leaves is uploaded", || lying("b") == 32);
    assert_eq!(lying("shared"), 0, "leaves here would never be collected");
    assert!(writer.wait().unwrap().success());
    assert_eq!((lying("b"), lying("shared")), (40, 40));

    let mut writer = begin("cut", &bytes(2, 40 << 20));
    wait_until("a batch of the next file's leaves is uploaded", || lying("b") == 72);
    mount.kill();
    assert!(!writer.wait().unwrap().success());

    let mount = volume.mount();
    settled(&volume);
    gc(&volume, &["--run", "--no-grace"]);
    assert_eq!(lying("b"), 40);

    mount.umount().ok();
    fs::remove_dir_all(&volume.dir).unwrap();
    world.cairn(&["recover", "--from", &world.backend_url("b"), "--volume", &volume.text()]).ok();
    fs::remove_dir_all(world.path("shared")).unwrap();
    let mount = volume.mount();
    assert!(fs::read(mount.path("kept")).unwrap() == kept);
    mount.umount().ok();
}

#[test]
fn automatic_gc_skips_shared_folder() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2,max=2");
    // A point would keep the removed files for an hour.
    volume.disable_burst_points();
    let settings = volume.dir.join("cairn.toml");
    let text = fs::read_to_string(&settings).unwrap();
    let text = text.replace("collect_interval_s = 86400", "collect_interval_s = 1");
    fs::write(&settings, text.replace("collect_grace_s = 86400", "collect_grace_s = 1")).unwrap();

    let mount = volume.mount();
    fs::write(mount.path("gone"), bytes(1, 4 << 20)).unwrap();
    fs::write(mount.path("kept"), bytes(2, 1 << 20)).unwrap();
    settled(&volume);
    fs::remove_file(mount.path("gone")).unwrap();
    let place = world.path("b");
    wait_until("the orphaned blocks are collected", || data_bytes(&place) < 3 << 20);
    assert!(fs::read(mount.path("kept")).unwrap() == bytes(2, 1 << 20));

    // Nothing is collected once another volume shares the backend.
    let other = world.path("other");
    let url = world.backend_url("b");
    let folder = other.to_str().unwrap();
    world.cairn(&["init", "--volume", folder, "--backend", &url]).ok();
    world.cairn(&["checkpoint", "--now", "--volume", folder]).ok();
    fs::remove_file(mount.path("kept")).unwrap();
    let refused = volume.cairn(&["gc", "--backend", "b", "--run"]);
    refused.fails(1, &["also stores data there", "its own folder or bucket"]);
    assert!(data_bytes(&place) >= 1 << 20);

    wait_until("the aborted GC pass is logged as an event", || {
        let events = volume.cairn(&["events", "--kind", "collection_aborted"]).ok().stdout;
        events.contains("also stores data there")
    });
    mount.umount().ok();
}

#[test]
fn overdue_collections_do_not_need_a_long_mount() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let path = volume.dir.join("volume.json");
    let mut identity: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    let created = identity["created"]["seconds"].as_i64().unwrap();
    identity["created"]["seconds"] = (created - 8 * 86_400).into();
    fs::write(path, identity.to_string()).unwrap();

    let mount = volume.mount();
    wait_until("the backend is scanned", || {
        // An idle mount checks its schedules less often.
        fs::write(mount.path("file"), "text").unwrap();
        volume.dir.join("collect/b.condemned").exists()
    });
    wait_until("the local store is collected", || {
        volume.cairn(&["stats"]).ok().stdout.contains("cairn_store_collections_total 1")
    });
}

#[test]
fn new_restore_point_does_not_fail_gc() {
    const ROUNDS: u32 = 14;
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1,max=1");
    let mount = volume.mount();
    // These make the survey before a pass long enough for a point to begin during it.
    for number in 0..2000 {
        fs::write(mount.path(&format!("kept-{number}")), number.to_string()).unwrap();
    }
    let collect = || volume.cairn(&["gc", "--backend", "local", "--run"]).ok();
    collect();
    let start = std::time::Instant::now();
    collect();
    let duration = start.elapsed();

    // A removal after several new files begins a point, in each round at a later step of the command.
    for round in 0..ROUNDS {
        for name in ["a", "b", "c"] {
            fs::write(mount.path(&format!("{name}-{round}")), name).unwrap();
        }
        std::thread::scope(|scope| {
            scope.spawn(collect);
            std::thread::park_timeout(duration * round / ROUNDS);
            fs::remove_file(mount.path(&format!("a-{round}"))).unwrap();
        });
    }
}
