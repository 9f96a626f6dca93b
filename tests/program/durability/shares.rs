//! Tests that no backend stops getting every file unnoticed, and that no disk counts twice.

use std::fs;
use std::path::PathBuf;

use crate::support::{Mount, Volume, World, cannot_run, detach, require_programs, wait_until};

fn write_files(mount: &Mount<'_>) {
    for number in 0..20 {
        fs::write(mount.path(&format!("file {number}")), format!("{number:1000}")).unwrap();
    }
}

fn await_all_complete(volume: &Volume<'_>, count: usize) {
    wait_until("every backend is complete", || {
        let status = volume.status();
        let backends = status["safety"]["backends"].as_array().unwrap();
        backends.iter().filter(|backend| backend["complete"] == true).count() == count
    });
}

#[test]
fn backends_of_an_adopted_folder_are_complete_unless_the_user_objects() {
    let world = World::mountable();
    fs::write(world.make_dir("photos").join("old"), "old").unwrap();
    let volume = world.folder("volume");
    let disk = world.backend_url("disk");
    volume.cairn(&["adopt", &world.text("photos"), "--backend", &disk, "--yes"]).ok();
    let mount = Mount::adopted(&volume, world.path("photos"));
    let added = volume.cairn(&["backend", "add", &world.backend_url("bucket")]).ok();
    assert!(!added.stderr.contains("every file"), "{added:?}");
    write_files(&mount);
    await_all_complete(&volume, 2);
    mount.umount().ok();

    // The rule belongs to the volume, so a recovery brings it back.
    let (recovered, _) = world.recover("bucket", "recovered");
    let (mount, _) = recovered.mount_apart(&[]);
    recovered.cairn(&["backend", "add", &world.backend_url("third")]).ok();
    let share = format!("{}&complete=0", world.backend_url("share"));
    assert!(recovered.cairn(&["backend", "add", &share]).ok().stderr.contains("every file"));
    fs::write(mount.path("new"), "new").unwrap();
    await_all_complete(&recovered, 3);
    assert_eq!(recovered.status()["safety"]["notes"], serde_json::Value::Null);
}

#[test]
fn each_command_that_makes_a_share_says_so() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount();
    write_files(&mount);
    let warns = |words: &[&str]| volume.cairn(words).ok().stderr.contains("complete=1");

    assert!(warns(&["backend", "add", &world.backend_url("c")]));
    let status = volume.cairn(&["status"]).ok().stdout;
    assert!(status.contains("\"b\", \"c\" do not get every file"), "{status}");
    assert!(!warns(&["policy", "set", "target=3"]));
    await_all_complete(&volume, 2);
    assert_eq!(volume.status()["safety"]["notes"], serde_json::Value::Null);

    assert!(!warns(&["backend", "set", "c", "complete=1"]));
    assert!(warns(&["policy", "set", "target=2"]));
    assert!(warns(&["backend", "set", "c", "complete=0"]));
}

#[test]
fn successor_of_a_complete_backend_is_complete() {
    let world = World::mountable();
    let urls = [world.backend_url("b"), format!("{}&complete=1", world.backend_url("old"))];
    let volume = world.volume_on(&urls, "min=2,target=2");
    let mount = volume.mount();
    volume.cairn(&["backend", "replace", "old", &world.backend_url("new"), "--wait"]).ok();
    write_files(&mount);
    await_all_complete(&volume, 1);
}

/// Is unmounted on drop.
struct Stacked(PathBuf);

impl Drop for Stacked {
    fn drop(&mut self) {
        detach(&self.0);
    }
}

#[test]
fn drained_backend_stays_drained_after_a_recovery() {
    let world = World::mountable();
    let volume = world.volume(&["old"], "min=2,target=2");
    let mount = volume.mount();
    fs::write(mount.path("first"), "first").unwrap();
    volume.cairn(&["backend", "add", &world.backend_url("new")]).ok();
    volume.cairn(&["backend", "drain", "old", "--wait"]).ok();
    mount.umount().ok();

    let recovered = world.recover_without(&[], "new", "recovered");
    let (mount, _) = recovered.mount_apart(&["--take-over"]);
    write_files(&mount);
    recovered.cairn(&["sync"]).ok();
    let status = recovered.status();
    let mut backends = status["safety"]["backends"].as_array().unwrap().iter();
    let new = backends.find(|backend| backend["id"] == "new").unwrap();
    assert_eq!(new["files"], status["pins"]["total"], "{status}");
}

#[test]
fn stacked_filesystem_is_no_second_disk() {
    if !rustix::process::geteuid().is_root() {
        cannot_run("only root mounts overlays and loop images");
    }
    require_programs(&["mergerfs", "mkfs.ext4", "bindfs"]);

    for (command, is_seen_through) in [
        ("mergerfs -o minfreespace=1M $PWD/lower stacked", true),
        (
            "mount -t overlay -o lowerdir=$PWD/lower,upperdir=$PWD/upper,workdir=$PWD/work none stacked",
            true,
        ),
        ("mkfs.ext4 -q image 200M && mount -o loop image stacked", true),
        ("bindfs lower stacked", false),
    ] {
        let world = World::mountable();
        let stacked = Stacked(world.make_dir("stacked"));
        world.run_ok("sh", &["-c", &format!("mkdir lower upper work && {command}")]);
        let volume =
            world.volume_on(&[stacked.0.join("cairn").display().to_string()], "min=2,target=2");
        let mount = volume.mount();
        write_files(&mount);
        await_all_complete(&volume, 1);

        if is_seen_through {
            wait_until(command, || {
                volume.status()["summary"].as_str().unwrap().contains("same physical disk")
            });
            assert_eq!(volume.status()["state"], "degraded", "{command}");
        } else {
            wait_until(command, || volume.status()["state"] == "ok");
            assert!(volume.status()["safety"]["notes"][0].as_str().unwrap().contains("domain="));
        }
        mount.umount().ok();
    }
}
