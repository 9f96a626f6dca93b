//! A mountpoint remembers its volume, and the files beneath it are reported.

use std::fs;

use crate::support::{Volume, World, wait_until};

#[test]
fn mountpoint_remembers_its_volume() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1");
    world.cairn(&["mount", "mnt", "--remembered"]).fails(2, &["remembers no volume"]);
    volume.cairn(&["mount", "mnt", "--mkdir"]).ok();
    fs::write(world.path("mnt/file"), b"kept").unwrap();
    volume.mounted().umount().ok();
    let shows_the_file = |words: &[&str]| {
        world.cairn(words).ok();
        let mount = volume.mounted();
        assert_eq!(fs::read(mount.path("file")).unwrap(), b"kept");
        mount.umount().ok();
    };
    shows_the_file(&["mount", "mnt"]);

    let default = Volume { world: &world, dir: world.path(".local/share/cairn/default") };
    fs::rename(&volume.dir, world.path("unplugged")).unwrap();
    world.cairn(&["mount", "mnt"]).fails(3, &["which is missing"]);
    assert!(!default.dir.exists());
    fs::rename(world.path("unplugged"), &volume.dir).unwrap();

    world.cairn(&["init"]).ok();
    shows_the_file(&["mount", "mnt"]);
    shows_the_file(&["mount", "mnt", "--remembered"]);

    // The default volume does not stand in for one whose disk is unplugged.
    fs::rename(&volume.dir, world.path("unplugged")).unwrap();
    world.cairn(&["mount", "mnt"]).fails(3, &["which is missing"]);
    world.cairn(&["mount", "mnt", "-o", "create"]).fails(3, &["--volume DIR"]);
}

#[test]
fn mount_that_cannot_serve_fails() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1");
    let mount =
        format!("{} mount mnt --mkdir --volume {}", env!("CARGO_BIN_EXE_cairn"), volume.text());
    let mount_under = |limit: &str| world.run("sh", &["-c", &format!("ulimit {limit} && {mount}")]);

    volume.set(&["mount.threads=1000000"]);
    mount_under("-v 8000000").fails(1, &["mount.threads"]);
    volume.set(&["mount.threads=1000"]);
    mount_under("-v 8000000").fails(1, &["mount.threads", "memory"]);
    mount_under("-n 900").fails(1, &["mount.threads", "open files"]);
    assert_eq!(fs::read_dir(world.path("mnt")).unwrap().count(), 0);
}

#[test]
fn hidden_files_are_reported_and_the_advice_takes_them_in() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount();
    fs::write(mount.path("report"), b"in the volume").unwrap();
    mount.umount().ok();
    fs::write(world.path("mnt/report"), b"written while it was stopped").unwrap();
    fs::write(world.make_dir("mnt/new").join("other"), b"other").unwrap();

    let mount = volume.mount_with(&["-o", "nonempty"]);
    wait_until("the state is ok", || volume.status()["state"] == "ok");
    assert!(volume.cairn(&["status"]).ok().stdout.contains("hides 2 files"));
    mount.umount().ok();

    let mount = volume.mount();
    let mut status = volume.status();
    wait_until("the hidden files are the verdict", || {
        status = volume.status();
        status["summary"].as_str().unwrap().contains("hides 2 files")
    });
    assert_eq!(status["state"], "degraded");
    assert!(volume.cairn(&["doctor"]).stdout.contains("hides 2 files"));

    for command in status["next_step"].as_str().unwrap().split('`').skip(1).step_by(2) {
        let mut words: Vec<&str> = command.split(' ').skip(1).collect();
        words.extend((words[0] == "adopt").then_some("--yes"));
        world.cairn(&words).ok();
    }
    assert!(!volume.cairn(&["status"]).ok().stdout.contains("hides"));

    let read = |name| fs::read_to_string(mount.path(name)).unwrap();
    assert_eq!(read("report"), "in the volume");
    assert_eq!(read("report.cairn-conflict-1"), "written while it was stopped");
    assert_eq!(read("new/other"), "other");
}

#[test]
fn mount_says_when_its_backends_cannot_meet_the_policy() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "");
    let note = volume.cairn(&["mount", "mnt", "--mkdir"]).ok().stderr;
    let _mount = volume.mounted();
    assert!(note.contains("`cairn policy set min=2,target=2 --volume"), "{note}");
}
