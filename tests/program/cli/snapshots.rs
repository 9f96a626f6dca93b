//! Tests that `cairn snapshot` preserves a directory regardless of later changes.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rustix::io::Errno;

use crate::support::{World, difference, make_tree, run, snapshot, wait_until};

fn copy(from: &Path, to: &Path) {
    let mut command = Command::new("cp");
    command.arg("-aT").arg(from).arg(to);
    run(command, Duration::from_mins(2)).ok();
}

#[test]
fn snapshot_survives_removal_gc_and_disk_loss() {
    let world = World::mountable();
    make_tree(&world.path("source"));
    fs::write(world.path("source/letter"), b"as it was").unwrap();
    let original = snapshot(&world.path("source"));
    let volume = world.volume(&["b", "c"], "min=2,target=3,max=3");
    let mount = volume.mount();
    copy(&world.path("source"), &mount.path("tree"));
    let all = mount.text("");
    let made = world.cairn(&["--json", "snapshot", "create", "monday", "--path", &all]).ok().json();
    assert_eq!((&made["name"], &made["path"]), (&"monday".into(), &"/".into()), "{made}");
    let same = |at: &Path| assert_eq!(difference(&original, &snapshot(at)), [""; 0], "{at:?}");
    let kept = mount.path(".snapshots/monday/tree");
    same(&kept);

    // A snapshot is read-only and hidden from programs that copy the tree.
    let refused = [
        File::create(kept.join("new")).map(drop),
        fs::remove_dir_all(&kept),
        fs::rename(&kept, mount.path("moved")),
        fs::remove_dir(mount.path(".snapshots/monday")),
        fs::create_dir(mount.path(".snapshots/tuesday")),
    ];
    for refused in refused {
        let errno = refused.unwrap_err().raw_os_error();
        assert_eq!(errno, Some(Errno::ROFS.raw_os_error()));
    }

    let names: Vec<_> = fs::read_dir(&mount.at).unwrap().map(|e| e.unwrap().file_name()).collect();
    assert_eq!(names, ["tree"]);
    same(&kept);

    // Delete all files and collect garbage without a grace period.
    fs::remove_dir_all(mount.path("tree")).unwrap();
    wait_until("all replicas are verified", || volume.is_settled());
    volume.cairn(&["gc", "--run", "--no-grace"]).ok();
    same(&kept);
    mount.umount().ok();
    volume.cairn(&["fsck", "--deep"]).ok();
    fs::remove_dir_all(&volume.dir).unwrap();
    volume.cairn(&["recover", "--from", &world.backend_url("c")]).ok();
    let mount = volume.mount();
    same(&kept);

    // Restore the snapshot, or part of it, next to the current files.
    let restore =
        |words: &[&str]| world.cairn(&[&["snapshot", "restore", "monday"], words].concat());
    restore(&["tree", "--to", &mount.text("back")]).ok();
    same(&mount.path("back"));
    restore(&["tree", "--to", &mount.text("back")]).fails(2, &["already exists"]);
    restore(&["tree/nothing", "--to", &mount.text("x")]).fails(3, &["nothing in `monday`"]);
    fs::write(mount.path("back/added"), b"it is a tree like any").unwrap();

    let snapshot = |words: &[&str]| volume.cairn(&[&["snapshot"], words].concat());
    snapshot(&["create", "monday"]).fails(2, &["`monday` already"]);
    snapshot(&["create", ".x"]).fails(2, &["does not start with a dot"]);
    snapshot(&["show", "sunday"]).fails(3, &["no snapshot `sunday`", "snapshot ls"]);
    assert!(snapshot(&["ls"]).ok().stdout.contains("monday"));
    let open = File::open(kept.join("letter")).unwrap();
    snapshot(&["rm", "monday"]).fails(5, &["has an open file"]);
    drop(open);
    wait_until("the snapshot can be removed", || snapshot(&["rm", "monday"]).code == 0);
    assert!(!mount.path(".snapshots/monday").exists());
    fs::remove_dir_all(mount.path("back")).unwrap();
    assert_eq!(volume.status()["pins"]["total"], 0);
    mount.umount().ok();
    volume.cairn(&["fsck"]).ok();
}
