//! The program as a helper of mount(8), and mounts that fail.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use crate::support::{Run, Volume, World, cannot_run, run, wait_until};

const POLICY: &str = "min=1,target=1,max=1";

/// Runs the helper for `volume` and the mountpoint `mnt`.
fn helper(volume: &Volume<'_>, words: &[&str]) -> Run {
    let world = volume.world;
    let link = volume.world.path("mount.cairn");
    if !link.exists() {
        std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_cairn"), &link).unwrap();
    }
    let mut command = world.command(link.to_str().unwrap());
    command.arg(&volume.dir).arg(world.make_dir("mnt")).args(words);
    run(command, Duration::from_mins(1))
}

/// Returns the options of the mount at `at`, dead or alive, in the namespace of `process`.
fn options_in(process: &str, at: &Path) -> Option<Vec<String>> {
    let table = fs::read_to_string(format!("/proc/{process}/mounts")).unwrap();
    let line = table.lines().find(|line| line.split(' ').nth(1) == at.to_str())?;
    Some(line.split(' ').nth(3)?.split(',').map(str::to_owned).collect())
}

fn is_mounted(world: &World) -> bool {
    options_in("self", &world.path("mnt")).is_some()
}

#[test]
fn fake_mount_checks_and_changes_nothing() {
    let world = World::mountable();
    let volume = world.volume(&[], POLICY);
    assert!(helper(&volume, &["-fv"]).ok().stderr.contains("would mount"));
    helper(&volume, &["-f", "-o", "colour=red"]).fails(2, &["colour=red"]);
    helper(&volume, &["-f", "-o", "level=SOME"]).fails(2, &["SOME"]);
    let missing = world.folder("missing");
    helper(&missing, &["-f"]).fails(3, &["not a cairn volume"]);
    helper(&missing, &["-nfo", "create"]).ok();
    assert!(!is_mounted(&world) && !missing.dir.exists());

    let mount = volume.mount();
    helper(&volume, &["-f", "-o", "remount,ro"]).ok();
    fs::write(mount.path("still-writable"), b"x").unwrap();
}

#[test]
fn fstab_options_reach_the_kernel_or_are_ignored() {
    let world = World::mountable();
    let volume = world.volume(&[], POLICY);
    let options = "rw,noexec,nosuid,nodev,user,exec,noauto,nofail,_netdev,noatime,sync,dirsync,\
                   lazytime,iversion,x-systemd.automount,comment=\"a,b\",colour=red";
    helper(&volume, &["-o", options]).fails(2, &["colour=red"]);
    let said = helper(&volume, &["-svn", "-o", options, "-t", "fuse.cairn"]).ok();
    let mount = volume.mounted();
    assert!(said.stderr.contains("ignoring the unsupported option `colour=red`"), "{said:?}");
    assert!(said.stdout.contains(&volume.text()), "{said:?}");

    let shown = options_in("self", &mount.at).unwrap();
    let has = |option: &str| shown.iter().any(|one| one == option);
    assert!(["nosuid", "nodev", "noatime", "sync", "dirsync"].into_iter().all(has), "{shown:?}");
    assert!(!has("noexec"), "{shown:?}");
}

#[test]
fn nofail_excuses_only_a_missing_volume() {
    let world = World::mountable();
    let missing = world.folder("missing");
    assert!(helper(&missing, &["-o", "nofail"]).ok().stderr.contains("is not mounted"));
    assert!(!is_mounted(&world) && !missing.dir.exists());
    let volume = world.volume(&[], POLICY);
    fs::write(volume.dir.join("volume.json"), b"{").unwrap();
    helper(&volume, &["-o", "nofail"]).fails(6, &["damaged"]);
}

#[test]
fn mount_goes_into_the_given_namespace() {
    let world = World::mountable();
    if !rustix::process::geteuid().is_root() {
        cannot_run("only root enters a mount namespace");
    }

    let volume = world.volume(&[], POLICY);
    let at = world.make_dir("mnt");
    helper(&volume, &["-N", "/dev/null"]).fails(1, &["cannot enter the mount namespace"]);

    // A new namespace copies the mounts of other tests, and would keep their daemons alive.
    let script = "for m in $(findmnt -rno TARGET | grep cairn-test- | sort -r); do \
                  umount -lci \"$m\"; done; echo ready; read _";
    let mut command = world.command("unshare");
    command.args(["--mount", "sh", "-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped());

    let mut holder = command.spawn().unwrap();
    let ready = BufReader::new(holder.stdout.take().unwrap()).lines().next();
    assert_eq!(ready.unwrap().unwrap(), "ready");

    let pid = holder.id().to_string();
    for namespace in [pid.clone(), format!("/proc/{pid}/ns/mnt")] {
        helper(&volume, &["-N", &namespace]).ok();
        let mounted = (options_in(&pid, &at).is_some(), is_mounted(&world));
        volume.cairn(&["umount"]).ok();
        assert_eq!(mounted, (true, false));
        assert_eq!(options_in(&pid, &at), None);
    }
    drop(holder.stdin.take());
    holder.wait().unwrap();
}

#[test]
fn mounting_over_files_warns() {
    let world = World::mountable();
    let volume = world.volume(&[], POLICY);
    fs::write(world.make_dir("mnt").join("hidden"), b"x").unwrap();
    assert!(helper(&volume, &[]).ok().stderr.contains("is not empty"));
    volume.mounted().umount().ok();
    assert_eq!(helper(&volume, &["-o", "nonempty"]).ok().stderr, "");
    volume.mounted().umount().ok();
}

#[test]
fn bad_mountpoint_creates_no_volume() {
    let world = World::new();
    let volume = world.folder("new");
    volume.cairn(&["mount", "nowhere"]).fails(1, &["nowhere", "mkdir"]);
    assert!(!volume.dir.exists());
}

#[test]
fn failed_mount_says_why_and_leaves_nothing() {
    let world = World::mountable();
    let volume = world.volume(&[], POLICY);
    // The log is opened before the daemon starts, the socket after the kernel has mounted.
    for (obstacle, reason) in [("daemon.log", "open the log"), ("control.sock", "control socket")] {
        fs::create_dir(volume.dir.join(obstacle)).unwrap();
        helper(&volume, &[]).fails(1, &[reason, obstacle]);
        assert!(!is_mounted(&world));
        fs::remove_dir(volume.dir.join(obstacle)).unwrap();
    }
    volume.mount().umount().ok();
}

#[test]
fn daemon_outlives_the_command_that_started_it() {
    let world = World::mountable();
    let volume = world.volume(&[], POLICY);
    let at = world.make_dir("mnt");
    let pipe = world.path("ready");
    // A killed `cairn mount` leaves its pipe without a reader.
    rustix::fs::mknodat(rustix::fs::CWD, &pipe, rustix::fs::FileType::Fifo, 0o600.into(), 0)
        .unwrap();

    let mut command = world.command(env!("CARGO_BIN_EXE_cairn"));
    command.args(["mount", "-f", "--volume"]).args([&volume.dir, &at]).arg("--ready").arg(&pipe);
    let mut daemon = command.stderr(Stdio::null()).spawn().unwrap();
    wait_until("the volume is mounted and serving", || {
        is_mounted(&world) && volume.dir.join("control.sock").exists()
    });
    volume.mounted().umount().ok();
    assert!(daemon.wait().unwrap().success());
}
