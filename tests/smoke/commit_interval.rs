//! Changes that no program syncs become durable, and are replicated, after a bounded time.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use crate::support::{World, wait_until};

/// Returns the first word of `user.cairn.state`.
fn local_state(path: &Path) -> String {
    let mut value = [0; 128];
    let len = rustix::fs::getxattr(path, "user.cairn.state", &mut value).unwrap();
    String::from_utf8_lossy(&value[..len]).split(' ').next().unwrap().to_owned()
}

#[test]
fn an_open_log_survives_a_crash() {
    let world = World::mountable();
    // A close would wait for a commit, and each fork in this process closes a copy of the log.
    let volume = world.volume(&["b"], "min=1,target=2,max=2,wait_on=fsync");
    volume.set(&["commit.replicate_open_s=3600"]);

    let mount = volume.mount();
    let sizes = [("small", 1000), ("medium", 100_000), ("large", 3_000_000)];
    let open = sizes.map(|(name, size)| {
        let mut log = File::options().create(true).append(true).open(mount.path(name)).unwrap();
        log.write_all(&vec![7; size]).unwrap();
        log
    });
    for (name, _) in sizes {
        wait_until("the log is flushed", || local_state(&mount.path(name)) == "staged");
    }

    // The record is in the metadata log, which survives a daemon crash.
    let status = volume.status();
    let unreplicated = &status["safety"]["unreplicated"];
    assert_eq!((&unreplicated["files"], &unreplicated["bytes"]), (&3.into(), &3_101_000.into()));
    assert!(unreplicated["oldest_s"].as_u64().unwrap() > 0);
    assert!(!volume.conditions().contains(&"local_syncs".to_owned()));

    let text = volume.cairn(&["status"]).ok().stdout;
    assert!(text.contains("open files  3.0 MiB in 3 files not replicated yet"), "{text}");
    mount.kill();
    drop(open);

    let mount = volume.mount();
    for (name, size) in sizes {
        assert!(fs::read(mount.path(name)).unwrap() == vec![7; size], "{name}");
    }
    mount.umount().ok();
    volume.cairn(&["fsck", "--deep"]).ok();
}

#[test]
fn an_open_log_reaches_the_backend() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2,max=2,wait_on=fsync");
    // A point would add its version of the log to the backlog.
    volume.disable_burst_points();
    volume.set(&["commit.interval_s=1", "commit.replicate_open_s=1"]);

    let mount = volume.mount();
    let mut log = File::create(mount.path("log")).unwrap();
    volume.cairn(&["queue", "pause"]).ok();
    for line in ["one\n", "two\n"] {
        log.write_all(line.as_bytes()).unwrap();
        wait_until("the log is committed", || local_state(&mount.path("log")) == "clean");
    }

    wait_until("the write appears in the backlog", || {
        volume.status()["safety"]["backlog"]["bytes"] == 8
    });
    assert!(volume.cairn(&["status"]).ok().stdout.contains("8 B to upload"));
    volume.cairn(&["queue", "resume"]).ok();
    wait_until("the file is replicated", || volume.status()["queue"]["pending"] == 0);

    // Write only a checkpoint. Unlike `cairn sync`, this does not commit the file.
    volume.cairn(&["checkpoint", "--now"]).ok();
    mount.kill();
    drop(log);

    let (recovered, _) = world.recover("b", "recovered");
    let mount = recovered.mount_with(&["-o", "ro"]);
    assert_eq!(fs::read_to_string(mount.path("log")).unwrap(), "one\ntwo\n");
    mount.umount().ok();
}
