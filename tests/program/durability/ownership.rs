//! A volume has one writer: drills, read-only mounts, second mounts and takeovers.

use std::fs;
use std::io::Write;
use std::time::Duration;

use rustix::io::Errno;

use crate::support::{
    Volume, World, content, difference, has_block_of, run, snapshot, wait_until, write_files,
};

#[test]
fn a_drill_does_not_disturb_a_running_volume() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "");
    let mount = volume.mount();
    write_files(&mount.at, 0..1);
    let (drill, _) = world.recover("b", "drill");
    drill.mount_apart(&["--read-only"]).0.assert_files(&[0]);
    write_files(&mount.at, 1..6);
    wait_until("the status is ok", || volume.status()["state"] == "ok");
    mount.kill();
    fs::remove_dir_all(&volume.dir).unwrap();

    // The owner has crashed, so no flag is needed.
    world.recover("b", "again").0.mount().assert_files(&[0, 1, 2, 3, 4, 5]);
}

#[test]
fn a_drill_does_not_stall_fsync_on_a_cache() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "on_degraded=fail");
    let mount = volume.mount_with(&["--local-role", "cache", "--cache-size", "64MiB"]);
    write_files(&mount.at, 0..1);
    world.recover("b", "drill");
    mount.try_write(1).unwrap();
}

#[test]
fn recovery_and_read_only_mounts_write_to_no_backend() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "");
    let mount = volume.mount();
    write_files(&mount.at, 0..3);
    mount.umount().ok();

    let backends = || ["b", "c"].map(|name| snapshot(&world.path(name)));
    let before = backends();
    let (drill, _) = world.recover("b", "drill");
    for folder in [&drill, &volume] {
        folder.mount_apart(&["--read-only"]).0.assert_files(&[0, 1, 2]);
        folder.cairn(&["status"]).ok();
    }

    for (before, after) in before.iter().zip(&backends()) {
        assert_eq!(difference(before, after), [""; 0]);
    }
}

#[test]
fn a_second_writable_mount_is_refused_while_the_owner_runs() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "");
    let mount = volume.mount();
    write_files(&mount.at, 0..1);

    let (second, _) = world.recover("b", "second");
    let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    let at = world.make_dir("elsewhere");
    second
        .cairn(&["mount", at.to_str().unwrap()])
        .fails(5, &[host.trim(), "last active", "--read-only", "--take-over"]);
    second.cairn(&["gc", "--run", "--no-grace"]).fails(5, &["in use"]);
    write_files(&mount.at, 1..3);
    mount.umount().ok();
    second.mount().assert_files(&[0, 1, 2]);
}

fn assert_fenced(volume: &Volume<'_>) {
    assert_eq!(volume.conditions()[0], "fenced");
    volume.cairn(&["status", "--check"]).fails(6, &["taken over"]);
    wait_until("the alarm is raised", || volume.alarm("fenced").is_some());
    let status = volume.status();
    assert!(status["backends"].as_array().unwrap()[1..].iter().all(|b| b["copies_count"] == false));
}

#[test]
fn fenced_writer_fails_sync_and_keeps_unsent_data() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "on_degraded=queue");
    let mount = volume.mount();
    write_files(&mount.at, 0..1);
    let mut unsent = fs::File::create(mount.path("f1")).unwrap();
    // Pending background work would notice the takeover before the write below.
    volume.cairn(&["sync"]).ok();
    let (second, _) = world.recover("b", "second");
    let (new_owner, _) = second.mount_apart(&["--take-over"]);
    write_files(&new_owner.at, 2..4);

    second.cairn(&["sync"]).ok();
    // Not earlier: starting a program closes a copy of the descriptor, which replicates the data.
    unsent.write_all(&content(1)).unwrap();
    assert_eq!(Errno::from_io_error(&unsent.sync_all().unwrap_err()), Some(Errno::IO));
    drop(unsent);
    assert_eq!(Errno::from_io_error(&mount.try_write(4).unwrap_err()), Some(Errno::ROFS));
    assert_fenced(&volume);
    volume.cairn(&["checkpoint", "--now"]).fails(4, &["only on this machine", "b: "]);
    let refused = volume.cairn(&["gc", "--backend", "b", "--run", "--no-grace"]);
    assert_ne!(refused.code, 0, "{refused:?}");
    assert!([0, 2, 3].iter().all(|n| has_block_of(&world.path("b"), *n)));
    mount.assert_files(&[0, 1]);
    mount.kill();
    new_owner.umount().ok();

    let mount = volume.mount();
    mount.assert_files(&[0, 1]);
    assert_eq!(volume.conditions()[0], "conflict");
}

#[test]
fn mount_helper_creates_volume_only_on_request() {
    let world = World::mountable();
    let volume = world.folder("missing");
    let helper = world.path("mount.cairn");
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_cairn"), &helper).unwrap();

    let at = world.make_dir("mnt");
    let mount = |options: &str| {
        let mut command = world.command(helper.to_str().unwrap());
        command.arg(&volume.dir).arg(&at).args(["-o", options]);
        run(command, Duration::from_mins(1))
    };
    mount("rw").fails(3, &["is not a cairn volume", "`create`"]);
    assert!(!volume.dir.exists());
    mount("rw,create").ok();
    write_files(&volume.mounted().at, 0..1);
}

#[test]
fn reusing_backends_of_another_volume_warns() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "");
    write_files(&volume.mount().at, 0..2);
    let id = volume.status()["volume"].as_str().unwrap().to_owned();
    let new = world.folder("new");
    let (mount, run) = new.mount_apart(&["--backend", &world.backend_url("b")]);
    for text in ["WARNING", "cairn recover --from", &id, "2 files", "created a new, empty volume"] {
        assert!(run.stderr.contains(text), "no `{text}` in {run:#?}");
    }

    write_files(&mount.at, 2..3);
    mount.umount().ok();
    let ambiguous = world.folder("again").cairn(&["recover", "--from", &world.backend_url("b")]);
    ambiguous.fails(3, &[&id, "last written", "2 files", "1 file,", "--volume-id"]);
}
