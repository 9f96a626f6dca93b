//! Volume folders and directory backends on filesystems that lack POSIX calls: real ones, and
//! single calls that strace makes fail.

use std::fs;
use std::path::PathBuf;
use std::process::Child;
use std::time::{Duration, SystemTime};

use crate::support::{Run, World, cannot_run, detach, require_programs, run, wait_until};

fn is_mounted(at: &std::path::Path) -> bool {
    let table = fs::read_to_string("/proc/self/mounts").unwrap();
    table.lines().any(|line| line.split(' ').nth(1) == at.to_str())
}

fn execute(world: &World, program: &str, words: &[&str]) -> Run {
    let mut command = world.command(program);
    command.args(words);
    run(command, Duration::from_mins(2))
}

/// A filesystem that is mounted at `share` until it is dropped.
struct Share {
    at: PathBuf,
    server: Option<Child>,
}

impl Share {
    /// Runs a FUSE server in the foreground, on the folder `stored`.
    fn serve(world: &World, program: &str, words: &[&str]) -> Self {
        require_programs(&[program]);
        let stored = world.make_dir("stored");
        let at = world.make_dir("share");
        let server = world.command(program).args(words).args([&stored, &at]).spawn().unwrap();
        let share = Self { at, server: Some(server) };
        wait_until("the share is mounted", || is_mounted(&share.at));
        share
    }

    fn rclone(world: &World, cache: &str) -> Self {
        Self::serve(
            world,
            "rclone",
            &["mount", "--log-file", "rclone.log", "--vfs-cache-mode", cache],
        )
    }

    fn exfat(world: &World) -> Self {
        if !rustix::process::geteuid().is_root() {
            cannot_run("only root attaches loop devices");
        }

        require_programs(&["mkfs.exfat", "mount.exfat-fuse"]);
        fs::File::create(world.path("image")).unwrap().set_len(256 << 20).unwrap();
        execute(world, "mkfs.exfat", &["image"]).ok();
        let device = execute(world, "losetup", &["--find", "--show", "image"]).ok().stdout;
        let share = Self { at: world.make_dir("share"), server: None };
        let mounted = execute(world, "mount.exfat-fuse", &[device.trim(), "share"]);

        // A busy device is detached when its last user closes it.
        execute(world, "losetup", &["--detach", device.trim()]).ok();
        mounted.ok();
        share
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        detach(&self.at);
        if let Some(server) = &mut self.server {
            drop(server.kill());
            drop(server.wait());
        }
    }
}

/// Writes through a backend of each layout on the share, and recovers from `read_from` alone.
fn assert_backends_work(world: &World, read_from: &str) {
    for form in ["file", "car", "parquet"] {
        let url = |folder| world.archives_url(form, &format!("{folder}/{form}"));
        let volume = world.folder(form);
        let policy = "min=2,target=2,max=2,on_degraded=fail";
        volume.cairn(&["init", "--backend", &url("share"), "--policy", policy]).ok();
        let (mount, _) = volume.mount_apart(&[]);
        (0..3).for_each(|n| mount.try_write(n).unwrap());
        let recovered = world.folder(&format!("recovered-{form}"));
        recovered.cairn(&["recover", "--from", &url(read_from), "--full"]).ok();
        recovered.mount_apart(&["--read-only"]).0.assert_files(&[0, 1, 2]);
        mount.umount().ok();
    }
}

#[test]
fn volume_on_exfat_is_refused_up_front() {
    let world = World::mountable();
    let share = Share::exfat(&world);
    let volume = world.folder("share/volume");
    let at = world.make_dir("mnt");
    let reason = ["does not support Unix sockets", "use this disk as a backend"];
    volume.cairn(&["mount", "mnt", "--backend", &world.backend_url("b")]).fails(1, &reason);
    assert_eq!(fs::read_dir(&share.at).unwrap().count(), 0);
    assert!(!world.path("b").exists());
    assert!(volume.cairn(&["init"]).ok().stderr.contains("will not mount"));
    volume.cairn(&["mount", "mnt"]).fails(1, &reason);
    assert!(!is_mounted(&at));
}

#[test]
fn backends_work_on_exfat() {
    let world = World::mountable();
    let _share = Share::exfat(&world);
    assert_backends_work(&world, "share");
}

#[test]
fn share_without_chmod_holds_backends_but_no_volume() {
    let world = World::mountable();
    let options = ["-f", "--no-allow-other", "--chmod-deny", "--chown-deny", "--perms=a+rX"];
    let _share = Share::serve(&world, "bindfs", &options);
    assert_backends_work(&world, "stored");
    world.folder("share/volume").cairn(&["init"]).fails(1, &["does not support", "chmod"]);
}

#[test]
fn backends_work_on_rclone_without_its_cache() {
    let world = World::mountable();
    let _share = Share::rclone(&world, "off");
    assert_backends_work(&world, "stored");
}

#[test]
fn backend_behind_rclones_write_cache_is_refused() {
    let world = World::mountable();
    let _share = Share::rclone(&world, "writes");
    let words = ["init", "--backend", &world.backend_url("share/b")];
    world.folder("volume").cairn(&words).fails(1, &["--vfs-cache-mode off"]);
}

/// Runs cairn while each of `faults` (`calls:error=ERRNO`) applies; with `paths`, only to those.
fn with_faults(world: &World, faults: &[&str], paths: &[&str], words: &[&str]) -> Run {
    let mut command = world.command("strace");
    command.args(["-f", "-o", "strace.log"]);
    command.args(faults.iter().map(|fault| format!("--inject={fault}")));
    for path in paths {
        command.arg("-P").arg(world.path(path));
    }

    command.arg(env!("CARGO_BIN_EXE_cairn")).args(words);
    let ended = run(command, Duration::from_mins(2));
    assert!(
        fs::read_to_string(world.path("strace.log")).unwrap().contains("INJECTED"),
        "{ended:?}"
    );
    ended
}

#[test]
fn backend_needs_no_links_locks_or_directory_sync() {
    let world = World::new();
    require_programs(&["strace"]);
    let url = world.backend_url("share/b");
    world.make_dir("share");
    let faults = ["fsync,syncfs,renameat2:error=EINVAL", "linkat:error=EACCES"];
    let init = ["init", "--volume", "volume", "--backend", &url];
    with_faults(&world, &faults, &["share", "share/b"], &init).ok();

    let old = world.path("share/b/tmp/old");
    let new = world.path("share/b/tmp/new");
    fs::File::create(&old).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    fs::write(&new, b"in use").unwrap();
    let faults = ["flock:error=ENOLCK", "fallocate,fchmod,syncfs,linkat:error=EOPNOTSUPP"];
    with_faults(&world, &faults, &[], &["backend", "test", &url]).ok();
    assert!(!old.exists() && new.exists());
}

#[test]
fn backend_without_fsync_or_rename_is_refused() {
    let world = World::new();
    require_programs(&["strace"]);
    world.make_dir("b");
    let init = ["init", "--volume", "volume", "--backend", &world.backend_url("b")];
    with_faults(&world, &["fsync:error=EINVAL"], &[], &init)
        .fails(1, &["cannot create a backend", "does not support fsync"]);
    with_faults(&world, &["?renameat,renameat2:error=EEXIST"], &["b/tmp"], &init)
        .fails(1, &["cannot replace a file by rename"]);
}

#[test]
fn volume_without_locks_is_not_called_busy() {
    let world = World::new();
    require_programs(&["strace"]);
    world.volume(&[], "min=1,target=1,max=1");
    with_faults(&world, &["flock:error=ENOLCK"], &[], &["status", "--volume", "volume"])
        .fails(1, &["does not support file locks"]);
}
