//! A mount that does not work fails the checks that a monitor runs.

use std::fs;

use rustix::process::{Signal, kill_process};

use crate::resources::full_disk::Disk;
use crate::support::{World, wait_until};

#[test]
fn dead_mount_fails_the_check() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount();
    wait_until("the state is ok", || world.cairn(&["status", "mnt", "--check"]).code == 0);

    kill_process(mount.pid(), Signal::KILL).unwrap();
    wait_until("the check names the daemon", || {
        let checked = world.cairn(&["status", "mnt", "--check"]);
        assert_ne!(checked.code, 0, "{checked:?}");
        checked.code == 4 && checked.stdout.contains("has exited")
    });
}

#[test]
fn hung_daemon_fails_the_check_and_other_commands_say_why_they_wait() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount();

    kill_process(mount.pid(), Signal::STOP).unwrap();
    let (checked, synced) = std::thread::scope(|scope| {
        let sync = scope.spawn(|| volume.cairn(&["sync"]));
        let checked = volume.cairn(&["status", "--check"]);
        kill_process(mount.pid(), Signal::CONT).unwrap();
        (checked, sync.join().unwrap())
    });
    checked.fails(1, &["has not responded", &mount.pid().as_raw_nonzero().to_string()]);
    assert!(synced.ok().stderr.contains("does not respond"));
}

#[test]
fn disk_without_inodes_fails_the_check() {
    let world = World::mountable();
    let disk = Disk::with_inodes(&world, "disk", 256, 256);
    let volume = world.folder("disk/volume");
    let backend = world.backend_url("b");
    volume.cairn(&["init", "--backend", &backend, "--policy", "min=2,target=2"]).ok();
    let _mount = volume.mount();
    let check = || volume.cairn(&["status", "--check"]);
    wait_until("the state is ok", || check().code == 0);

    let others = world.make_dir("disk/others");
    assert!((0..256).any(|n| fs::write(others.join(n.to_string()), "").is_err()));
    assert!(check().fails(4, &["free inodes"]).stdout.contains("df -i"));
    wait_until("an alarm is raised", || volume.status()["alarms"].to_string().contains("inodes"));

    fs::remove_dir_all(disk.at.join("others")).unwrap();
    wait_until("the state is ok again", || check().code == 0);
}

#[test]
fn statvfs_fits_in_32_bits() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1");
    let mount = volume.mount();
    fs::write(mount.path("file"), "").unwrap();

    let found = rustix::fs::statvfs(&mount.at).unwrap();
    assert!(u32::try_from(found.f_files).is_ok(), "{} inodes", found.f_files);
    assert_eq!(found.f_files - found.f_ffree, 2);
}
