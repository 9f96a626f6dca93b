//! The directory below the mount of an adopted folder never passes for the folder.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};

use super::adopt::{Site, WORK};
use crate::support::{Mount, World, make_tree, snapshot, wait_until};

fn mode_of(path: &Path) -> u32 {
    fs::metadata(path).unwrap().mode() & 0o7777
}

#[test]
fn unmounted_folder_is_closed_also_after_a_crash() {
    let world = World::mountable();
    let site = Site::new(&world, "home");
    site.sh("echo data >file; chmod 751 .");
    site.adopt().ok();
    assert_eq!(mode_of(&site.folder), 0o751);

    Mount::adopted(&site.volume, site.folder.clone()).kill();
    assert_eq!(mode_of(&site.folder), 0);

    // Another mountpoint of the volume stays as it is.
    site.volume.mount().umount().ok();
    assert_ne!(mode_of(&world.path("mnt")), 0);
    site.leave().ok();
    assert_eq!(mode_of(&site.folder), 0o751);
}

#[test]
fn default_volume_does_not_take_the_place_of_the_folder() {
    let world = World::mountable();
    let site = Site::new(&world, "home");
    site.sh("echo data >file");
    site.adopt().ok();
    site.volume.cairn(&["umount"]).ok();

    world.cairn_ok(&["init"]);
    world.cairn_ok(&["mount", "home/My Pictures"]);
    assert_eq!(site.sh("cat file"), "data\n");
    let plan = site.run("leave", "", &[]).fails(2, &["add --yes"]);
    assert!(!plan.stderr.contains("(process"), "the daemon is no user of its mount: {plan:?}");
}

#[test]
fn move_whose_folder_was_renamed_says_how_to_continue() {
    let world = World::mountable();
    let mut site = Site::new(&world, "home");
    site.volume.dir = world.path("volume");
    site.sh("echo 1 >one; echo 2 >two");
    site.crash("adopt.unlinked");

    fs::rename(world.path("home"), world.path("away")).unwrap();
    for verb in ["adopt", "leave"] {
        let words = [verb, "away/My Pictures", "--yes"];
        world.cairn(&words).fails(2, &["has not finished", "rename it back"]);
        site.volume.cairn(&words).fails(2, &["has not finished", "undo its rename"]);
    }
    fs::rename(world.path("away"), world.path("home")).unwrap();
    site.adopt().ok();
    assert_eq!(site.sh("cat one two"), "1\n2\n");
}

#[test]
fn files_that_appear_below_the_mount_are_noticed() {
    let world = World::mountable();
    let site = Site::new(&world, "home");
    site.sh("echo data >file");
    site.adopt().ok();
    site.volume.cairn(&["umount"]).ok();
    let covered = File::open(&site.folder).unwrap();
    site.run("mount", "", &[]).ok();

    fs::write(format!("/proc/self/fd/{}/stray", covered.as_raw_fd()), "unprotected").unwrap();
    assert_eq!(site.sh("ls"), "file\n");
    wait_until("the status names the file", || {
        let status = site.volume.cairn(&["status", "--check"]);
        status.code == 4 && status.stdout.contains("hides 1 file")
    });
}

#[test]
fn folder_keeps_its_volume_when_its_parent_is_renamed() {
    let world = World::mountable();
    let mut site = Site::new(&world, "work");
    site.volume.dir = world.path("volume");
    site.sh("echo first >file");
    site.adopt().ok();
    site.volume.cairn(&["snapshot", "create", "before"]).ok();
    site.sh("echo second >file");

    fs::rename(world.path("work"), world.path("jobs")).unwrap();
    site.folder = world.path("jobs/My Pictures");
    world.cairn_ok(&["restore", "jobs/My Pictures/file", "--at", "before"]);
    world.cairn_ok(&["umount", "jobs/My Pictures"]);
    world.cairn_ok(&["mount", "jobs/My Pictures"]);
    assert_eq!(site.sh("cat file"), "first\n");

    world.cairn_ok(&["umount", "jobs/My Pictures"]);
    fs::rename(&site.folder, world.path("jobs/Photos")).unwrap();
    site.folder = world.path("jobs/Photos");
    assert!(world.cairn(&["status", "--all"]).ok().stderr.contains("if it was renamed"));
    world.cairn_ok(&["mount", "jobs/Photos"]);
    assert_eq!(site.sh("cat file"), "first\n");

    // Without the records, no other volume takes its place.
    world.cairn_ok(&["umount", "jobs/Photos"]);
    fs::remove_dir_all(world.path(".local/state/cairn/mountpoints")).unwrap();
    world.cairn(&["mount", "jobs/Photos"]).fails(3, &["--volume"]);
    world.cairn_ok(&["init"]);
    world.cairn(&["mount", "jobs/Photos"]).fails(3, &["--volume"]);
}

#[test]
fn interrupted_leave_shows_no_part_of_the_folder() {
    let world = World::mountable();
    let site = Site::new(&world, "home");
    make_tree(&site.folder);
    site.sh("mkdir .stfolder");
    let before = snapshot(&site.folder);
    site.adopt().ok();

    for point in ["leave.named:3", "leave.synced", "leave.dropped"] {
        site.crash(point);
        assert_eq!(site.sh("ls -A"), format!("{WORK}\n"), "{point}");
        assert_eq!(mode_of(&site.folder), 0o300, "{point}");
    }
    site.crash("leave.revealed:2");
    assert!(!site.folder.join(".stfolder").exists());
    assert_eq!(mode_of(&site.folder), 0o300);

    site.leave().ok();
    site.assert_has(&before);
}

#[test]
fn volume_beside_the_folder_moves_with_it() {
    let world = World::mountable();
    let mut site = Site::new(&world, "work");
    site.volume.dir = world.path("work/.My Pictures.cairn");
    site.sh("echo first >file");
    site.adopt().ok();

    fs::rename(world.path("work"), world.path("jobs")).unwrap();
    site.folder = world.path("jobs/My Pictures");
    site.volume.dir = world.path("jobs/.My Pictures.cairn");
    site.write_photos(1, 3);
    let before = snapshot(&site.folder);
    assert!(world.cairn_ok(&["status", "--all"]).contains("jobs/My Pictures"));

    world.cairn_ok(&["umount", "jobs/My Pictures"]);
    world.cairn_ok(&["mount", "jobs/My Pictures"]);
    site.assert_has(&before);
}

#[test]
fn interrupted_adoption_says_how_to_continue_and_hides_no_original() {
    let world = World::mountable();
    let site = Site::new(&world, "home");
    site.sh("for n in $(seq 400); do echo $n >file-$n; done");
    let before = snapshot(&site.folder);

    let mut command = world.command(env!("CARGO_BIN_EXE_cairn"));
    command.arg("adopt").arg(&site.folder).args(["--yes", "--backend", &site.backend]);
    command.args(["--volume", &site.volume.text()]).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    // The originals are set aside only for a moment, so this does not pause.
    let work = site.folder.join(WORK);
    while !work.exists() {
        assert!(child.try_wait().unwrap().is_none(), "the adoption has ended");
        std::thread::yield_now();
    }
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();

    let ended = child.wait_with_output().unwrap();
    let printed = String::from_utf8_lossy(&ended.stderr);
    assert!(
        printed.contains("interrupted") && printed.contains("continue with `cairn adopt"),
        "{printed}"
    );
    assert_eq!(ended.status.code(), Some(130));
    assert!(fs::read_dir(work).map_or(0, Iterator::count) <= 1, "only the notice may be there");

    site.adopt().ok();
    site.assert_has(&before);
}
