//! Tests of `cairn versions`, `diff`, `restore`, `recover --at` and `trash restore PATH`.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use serde_json::{Value, json};

use crate::support::{Mount, Volume, World, difference, make_tree, snapshot, wait_until};

/// Creates a volume whose restore points are a second apart.
fn volume<'w>(world: &'w World, backends: &[&str]) -> Volume<'w> {
    let volume = world
        .volume(backends, if backends.is_empty() { "min=1,target=1" } else { "min=2,target=2" });
    volume.cairn(&["config", "set", "restore_points.interval_s=1"]).ok();
    volume
}

fn json(volume: &Volume<'_>, words: &[&str]) -> Value {
    volume.cairn(&[&["--json"], words].concat()).ok().json()
}

fn column<'v>(rows: &'v Value, pointer: &str) -> Vec<&'v str> {
    rows.as_array()
        .unwrap()
        .iter()
        .map(|row| row.pointer(pointer).unwrap().as_str().unwrap())
        .collect()
}

fn changes(volume: &Volume<'_>, from: &str) -> Vec<String> {
    let changes = &json(volume, &["diff", from, "now"])["changes"];
    let pairs = column(changes, "/change").into_iter().zip(column(changes, "/path"));
    pairs.map(|(change, path)| format!("{change} {path}")).collect()
}

/// Waits until a restore point has the current tree, and returns its name.
fn settled_point(volume: &Volume<'_>, mount: &Mount<'_>) -> String {
    volume.cairn(&["sync"]).ok();

    // A point that is later than this call also has the directories' final times.
    let marker = format!("{}", fastrand::u64(..));
    rustix::fs::setxattr(
        &mount.at,
        "user.marker",
        marker.as_bytes(),
        rustix::fs::XattrFlags::empty(),
    )
    .unwrap();

    let mut name = String::new();
    wait_until("a restore point has the current tree", || {
        let versions = json(volume, &["versions"]);
        let names = column(&versions["versions"], "/at/name");
        name = names.iter().rev().nth(1).map(|name| (*name).to_owned()).unwrap_or_default();
        !name.is_empty() && changes(volume, &name).is_empty()
    });
    name
}

fn read(mount: &Mount<'_>, path: &str) -> String {
    fs::read_to_string(mount.path(path)).unwrap()
}

#[track_caller]
fn assert_same(a: &Path, b: &Path) {
    assert_eq!(difference(&snapshot(a), &snapshot(b)), [""; 0]);
}

/// Fills `source` outside the mount, and copies it to `tree` in the mount.
fn copy_sample(world: &World, mount: &Mount<'_>) {
    make_tree(&world.path("source"));
    fs::create_dir_all(world.path("source/thesis/drafts")).unwrap();
    for name in ["thesis/one.tex", "thesis/drafts/two.tex", "ledger"] {
        fs::write(world.path("source").join(name), name).unwrap();
    }
    fs::hard_link(world.path("source/ledger"), world.path("source/thesis/ledger")).unwrap();
    world.run_ok("cp", &["-aT", &world.text("source"), &mount.text("tree")]);
}

#[test]
fn new_volumes_keep_restore_points_and_old_ones_do_not() {
    let world = World::new();
    let volume = world.volume(&[], "min=1,target=1");
    assert_eq!(json(&volume, &["versions"])["interval_s"], 300);
    fs::write(volume.dir.join("cairn.toml"), cairnfs_volume::config::TEMPLATE).unwrap();
    assert_eq!(json(&volume, &["versions"])["interval_s"], 0);
    volume
        .cairn(&["restore", "/", "--at", "1h"])
        .fails(3, &["they are off", "restore_points.interval_s"]);
}

#[test]
fn deleted_tree_returns_after_gc_without_a_backend() {
    let world = World::mountable();
    let volume = volume(&world, &[]);
    let mount = volume.mount();
    copy_sample(&world, &mount);
    let before = settled_point(&volume, &mount);
    fs::remove_dir_all(mount.path("tree")).unwrap();
    volume.cairn(&["gc", "--run"]).ok();
    mount.kill();
    let mount = volume.mount();

    // The missing directories above a file return with it.
    world.cairn(&["restore", &mount.text("tree/thesis/drafts/two.tex")]).ok();
    assert_eq!(read(&mount, "tree/thesis/drafts/two.tex"), "thesis/drafts/two.tex");
    volume.cairn(&["restore", "tree"]).fails(2, &["exists, so --at"]);
    let done = json(&volume, &["restore", "tree", "--at", &before]);
    assert_eq!((&done["replaced"], &done["lost_files"]), (&json!(0), &json!(0)), "{done}");
    assert_same(&world.path("source"), &mount.path("tree"));
    volume.cairn(&["fsck", "--deep"]).ok();
}

#[test]
fn restore_in_place_undoes_ransomware_and_can_be_undone() {
    let world = World::mountable();
    let volume = volume(&world, &["b"]);
    let mount = volume.mount();
    copy_sample(&world, &mount);
    let before = settled_point(&volume, &mount);
    let path = |name: &str| mount.path("tree").join(name);
    fs::write(path("ledger"), "encrypted").unwrap();
    fs::rename(path("thesis/one.tex"), path("thesis/one.locked")).unwrap();
    fs::remove_dir_all(path("thesis/drafts")).unwrap();
    fs::write(path("thesis/drafts"), "now a file").unwrap();
    fs::set_permissions(path("thesis"), fs::Permissions::from_mode(0o711)).unwrap();

    let expected = [
        "modified /tree/ledger",
        "attributes /tree/thesis/",
        "modified /tree/thesis/drafts",
        "removed /tree/thesis/drafts/two.tex",
        "modified /tree/thesis/ledger",
        "added /tree/thesis/one.locked",
        "removed /tree/thesis/one.tex",
    ];
    assert_eq!(changes(&volume, &before), expected);

    // Reading fills the kernel's caches, which the restore must not leave stale.
    let damaged = snapshot(&mount.path("tree"));

    // Only the restore point keeps the old contents from this collection.
    volume.cairn(&["sync"]).ok();
    volume.cairn(&["config", "set", "replication.collect_grace_s=0"]).ok();
    (0..2).for_each(|_| drop(volume.cairn(&["gc", "--run"]).ok()));

    volume.cairn(&["restore", "tree", "--at", &before]).fails(2, &["one.locked"]);
    let first = json(&volume, &["restore", "tree", "--at", &before, "--keep-newer"]);
    assert_eq!((&first["replaced"], &first["kept"]), (&json!(3), &json!(1)), "{first}");
    assert_eq!(changes(&volume, &before), ["added /tree/thesis/one.locked"]);
    assert_eq!(json(&volume, &["restore", "tree", "--at", &before, "--delete"])["removed"], 1);
    assert_same(&world.path("source"), &mount.path("tree"));

    volume.cairn(&["restore", "tree", "--at", first["undo"].as_str().unwrap(), "--delete"]).ok();
    assert_eq!(difference(&damaged, &snapshot(&mount.path("tree"))), [""; 0]);
    volume.cairn(&["restore", "tree", "--at", &before, "--to", "copy"]).ok();
    assert_same(&world.path("source"), &mount.path("copy"));
    wait_until("the restored files have their copies", || volume.status()["state"] == "ok");
    volume.cairn(&["fsck", "--deep"]).ok();
}

#[test]
fn versions_lists_each_state_once_and_times_select_them() {
    let world = World::mountable();
    let volume = volume(&world, &["b"]);
    let mount = volume.mount();
    for text in ["1", "22"] {
        fs::write(mount.path("file"), text).unwrap();
        settled_point(&volume, &mount);
        settled_point(&volume, &mount);
    }

    fs::remove_file(mount.path("file")).unwrap();
    let mut versions = json(&volume, &["versions", "file"])["versions"].take();
    // A point may fall between the truncation and the write.
    versions.as_array_mut().unwrap().retain(|version| version["size"] != 0);
    assert_eq!(column(&versions, "/kind"), ["file", "file", "deleted"]);

    let names = column(&versions, "/at/name");
    let times = column(&versions, "/at/time");
    for (time, text) in times.iter().zip(["1", "22"]) {
        volume.cairn(&["restore", "file", "--at", time, "--to", text]).ok();
        assert_eq!(read(&mount, text), text);
    }

    volume
        .cairn(&["restore", "file", "--at", "2001-01-01"])
        .fails(3, &["no restore point from", "the oldest is"]);
    volume
        .cairn(&["restore", "file", "--at", "auto-999"])
        .fails(3, &["no restore point or snapshot"]);
    volume.cairn(&["restore", "other", "--at", names[0]]).fails(3, &["did not exist"]);
    volume.cairn(&["restore", "file", "--at", names[0], "--to", "1"]).fails(2, &["already exists"]);
    volume.cairn(&["versions", "other"]).fails(3, &["in no restore point"]);

    volume.cairn(&["snapshot", "hold", names[0]]).ok();
    volume.cairn(&["snapshot", "rm", names[0]]).fails(2, &["is held"]);
    for name in ["1", "22"] {
        fs::remove_file(mount.path(name)).unwrap();
    }
    let collected = json(&volume, &["gc", "--run", "--no-grace"]);
    assert!(collected["removed_restore_points"].as_u64() > Some(0), "{collected}");
    volume
        .cairn(&["restore", "file", "--at", names[1]])
        .fails(3, &["no restore point or snapshot"]);
    volume.cairn(&["snapshot", "restore", names[0], "file", "--to", "held"]).ok();
    assert_eq!(read(&mount, "held"), "1");
    volume.cairn(&["fsck"]).ok();
}

#[test]
fn recovery_goes_back_in_time_without_writing_to_the_backend() {
    let world = World::mountable();
    let volume = volume(&world, &["b"]);
    let mount = volume.mount();
    copy_sample(&world, &mount);
    let before = settled_point(&volume, &mount);
    fs::remove_dir_all(mount.path("tree/thesis")).unwrap();
    fs::write(mount.path("tree/ledger"), "encrypted").unwrap();
    fs::write(mount.path("tree/note"), "pay").unwrap();
    mount.umount().ok();
    fs::remove_dir_all(&volume.dir).unwrap();

    let url = world.backend_url("b");
    let stored = snapshot(&world.path("b"));
    let too_early = Volume { world: &world, dir: world.path("too-early") };
    too_early
        .cairn(&["recover", "--from", &url, "--at", "2001-01-01"])
        .fails(3, &["was recovered, but"]);
    let report = json(&volume, &["recover", "--from", &url, "--at", &before]);
    assert_eq!(report["restored"]["removed"], 1, "{report}");
    assert_eq!(difference(&stored, &snapshot(&world.path("b"))), [""; 0]);
    let mount = volume.mount();
    assert_same(&world.path("source"), &mount.path("tree"));
    wait_until("the restored files have their copies", || volume.status()["state"] == "ok");
    volume.cairn(&["fsck", "--deep"]).ok();
}

#[test]
fn restore_reports_content_that_is_no_longer_stored() {
    let world = World::mountable();
    let volume = volume(&world, &["b"]);
    let mount = volume.mount();
    for name in ["lost", "kept"] {
        fs::write(mount.path(name), name).unwrap();
    }
    let before = settled_point(&volume, &mount);
    fs::write(mount.path("lost"), "newer").unwrap();
    volume.cairn(&["sync"]).ok();
    volume.cairn(&["gc", "--run", "--backend", "local"]).ok();
    volume.cairn(&["backend", "remove", "b", "--force"]).ok();
    fs::remove_file(mount.path("kept")).unwrap();

    let versions = json(&volume, &["versions", "lost"]);
    assert!(versions["versions"].as_array().unwrap().iter().any(|one| one["restorable"] == false));
    volume.cairn(&["restore", "/", "--at", &before]).fails(6, &["no longer stored", "/lost"]);
    assert_eq!((read(&mount, "lost"), read(&mount, "kept")), ("newer".into(), "kept".into()));
}

#[test]
fn trash_restores_by_path_also_after_the_checkpoints_are_gone() {
    let world = World::mountable();
    let volume = volume(&world, &["b"]);
    let mount = volume.mount();
    fs::create_dir_all(mount.path("thesis/drafts")).unwrap();
    for name in ["thesis/one.tex", "thesis/drafts/two.tex", "ledger.db"] {
        fs::write(mount.path(name), name).unwrap();
        fs::set_permissions(mount.path(name), fs::Permissions::from_mode(0o640)).unwrap();
    }

    settled_point(&volume, &mount);
    fs::remove_dir_all(mount.path("thesis")).unwrap();
    fs::write(mount.path("ledger.db"), "encrypted").unwrap();
    for round in 0..12 {
        fs::write(mount.path(&format!("later-{round}")), "").unwrap();
        volume.cairn(&["checkpoint", "--base"]).ok();
    }

    let trash = json(&volume, &["trash", "ls"]);
    let mut paths = column(&trash["contents"], "/path");
    paths.sort_unstable();
    assert_eq!(paths, ["/ledger.db", "/thesis/drafts/two.tex", "/thesis/one.tex"]);

    world.cairn(&["trash", "restore", &mount.text("thesis")]).ok();
    assert_eq!(read(&mount, "thesis/drafts/two.tex"), "thesis/drafts/two.tex");
    assert_eq!(fs::metadata(mount.path("thesis/one.tex")).unwrap().mode() & 0o777, 0o640);
    volume.cairn(&["trash", "restore", "ledger.db"]).fails(2, &["exists and is not replaced"]);
    volume.cairn(&["trash", "restore", "ledger.db", "ledger.old"]).ok();
    assert_eq!(read(&mount, "ledger.old"), "ledger.db");
    volume.cairn(&["trash", "restore", "never"]).fails(3, &["no file whose last known path"]);
}

#[test]
fn golden_restore_points_are_recovered() {
    let world = World::mountable();
    let golden =
        concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/golden/restore-points-1.tar.gz");
    world.run_ok("tar", &["-xzf", golden, "-C", &world.text("")]);
    let volume = Volume { world: &world, dir: world.path("volume") };
    volume.cairn(&["recover", "--from", &format!("file://{}?id=b", world.text("backend"))]).ok();
    volume.cairn(&["fsck"]).ok();
    let expected = ["modified /changed", "removed /dir/", "removed /dir/deleted", "added /new"];
    assert_eq!(changes(&volume, "daily-1"), expected);

    volume.cairn(&["restore", "/", "--at", "daily-1", "--to", "old"]).ok();
    let mount = volume.mount();
    assert_eq!(read(&mount, "old/changed") + &read(&mount, "old/dir/deleted"), "first\ndeleted\n");
}
