//! What `cairn adopt` and `cairn leave` find out before they move anything, and folders on unions.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::Stdio;

use super::adopt::{Site, WORK};
use crate::resources::full_disk::Disk;
use crate::support::{Mounted, World, detach, require_programs, snapshot};

/// A mergerfs pool of two disks, at `pool`.
struct Pool {
    at: PathBuf,
    _disks: [Disk; 2],
}

impl Pool {
    /// `fill` runs on each disk, whose name is `$d`.
    fn new(world: &World, options: &str, fill: &str) -> Self {
        require_programs(&["mergerfs"]);
        let disks = ["d1", "d2"].map(|name| Disk::new(world, name, 64));
        let script = format!(
            "for d in d1 d2; do (mkdir \"$d/My Pictures\"; cd \"$d/My Pictures\"; {fill}); done
             mkdir pool; mergerfs -o minfreespace=1M,use_ino,{options} $PWD/d1:$PWD/d2 pool"
        );
        world.run_ok("sh", &["-ec", &script]);
        Self { at: world.path("pool"), _disks: disks }
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        detach(&self.at);
    }
}

fn site_in_pool(world: &World) -> Site<'_> {
    let mut site = Site::new(world, "pool");
    site.volume.dir = world.path("volume");
    site
}

#[test]
fn different_files_with_one_inode_number_stay_different() {
    let world = World::mountable();
    // Nothing but the bytes tells the two files of each pair apart.
    let fill =
        "for n in 1 2 3; do echo $d $n >$d-$n; touch -d @1000000 $d-$n; ln $d-$n link-$d-$n; done";
    let _pool = Pool::new(&world, "category.create=mfs,inodecalc=passthrough", fill);
    let site = site_in_pool(&world);
    let inode = |name: &str| fs::metadata(site.folder.join(name)).unwrap().ino();
    assert_eq!(inode("d1-1"), inode("d2-1"));
    let before = site.sh("grep . *");

    site.adopt().ok();
    assert_eq!(site.sh("grep . *"), before);
    assert_eq!(inode("d2-1"), inode("link-d2-1"));
    assert_eq!(inode("d1-1"), inode("link-d1-1"));
}

#[test]
fn union_that_refuses_renames_between_directories_is_adopted_and_left() {
    let world = World::mountable();
    let fill = "mkdir films; for n in 1 2 3; do echo $d $n >films/$d-$n; done";
    let _pool = Pool::new(&world, "category.create=epmfs", fill);
    let site = site_in_pool(&world);
    let files = || site.sh("grep -r . . | sort");
    let before = files();

    site.crash("adopt.set_aside:6");
    assert_eq!(site.sh("ls -A films | grep -c cairn-moving"), "3\n");
    site.adopt().ok();
    assert_eq!(files(), before);
    site.leave().ok();
    assert_eq!(files(), before);
}

#[test]
fn second_folder_does_not_join_the_first_unasked() {
    let world = World::mountable();
    let first = Site::new(&world, "private");
    first.sh("echo secret >taxes");
    first.adopt().ok();
    let mut second = Site::new(&world, "public");
    second.volume.dir.clone_from(&first.volume.dir);
    second.sh("echo hello >flyer");

    let refusal = ["private/My Pictures", "--merge"];
    second.adopt().fails(2, &refusal);
    first.volume.cairn(&["umount"]).ok();
    second.adopt().fails(2, &refusal);
    // Release 95125673 did not record the folder in the volume.
    fs::remove_file(first.volume.dir.join("folder.json")).unwrap();
    second.adopt().fails(2, &["another mountpoint", "--merge"]);
    assert_eq!(second.sh("ls"), "flyer\n");

    second.run("adopt", "", &["--yes", "--merge"]).ok();
    assert_eq!(second.sh("ls"), "flyer\ntaxes\n");
}

#[test]
fn folder_that_its_own_mount_needs_is_refused() {
    let world = World::mountable();
    let site = Site::new(&world, "home");
    site.sh("umask 077; echo basic:ann:word >keys; ln -s \"$PWD/keys\" $HOME/linked-keys");
    let keys = site.folder.join("keys").display().to_string().replace(' ', "%20");

    for source in [format!("file:{keys}"), "command:cat%20~/linked-keys".to_owned()] {
        let url = format!("webdav://127.0.0.1:9/dav?auth={source}");
        site.run("adopt", "", &["--yes", "--backend", &url]).fails(2, &["keys", "needs first"]);
    }

    let mut command = world.command(env!("CARGO_BIN_EXE_cairn"));
    command.arg("adopt").arg(&site.folder).args(["--backend", &site.backend, "--yes"]);
    command.env("XDG_STATE_HOME", site.folder.join("state"));
    crate::support::run(command, crate::support::PATIENCE).fails(2, &["XDG_STATE_HOME"]);
    assert_eq!(site.sh("ls"), "keys\n");
    assert!(!site.volume.dir.exists());
}

#[test]
fn nothing_moves_where_a_mount_is_refused() {
    let world = World::mountable();
    let _disk = Disk::new(&world, "disk", 256);
    let site = Site::new(&world, "disk");
    site.sh("echo data >file");
    let before = snapshot(&world.path("disk"));

    let limits = ["--bounding-set", "-sys_admin", "--inh-caps", "-sys_admin"];
    let adopt = [env!("CARGO_BIN_EXE_cairn"), "adopt", "disk/My Pictures", "--yes"];
    let places = ["--backend", &site.backend, "--volume", "disk/volume"];
    world.run("setpriv", &[&limits[..], &adopt, &places].concat()).fails(1, &["trial mount"]);
    assert!(snapshot(&world.path("disk")).keys().eq(before.keys()));
}

#[test]
fn plan_names_the_mounts_that_will_not_see_the_files() {
    let world = World::mountable();
    let _disk = Disk::new(&world, "disk", 256);
    let site = Site::new(&world, "disk");
    site.sh("mkdir album");
    let _bound = Mounted::new(&world, "bound", &["--bind", "disk/My Pictures/album"]);

    let script = "mkdir inside; mount --bind disk inside; echo; read _";
    let mut container = world.command("unshare");
    container.args(["--mount", "sh", "-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut container = container.spawn().unwrap();
    BufReader::new(container.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();

    let inside = format!("inside, for sh (process {})", container.id());
    let plan = site.run("adopt", "", &[]);
    container.wait().unwrap();
    plan.fails(2, &[&world.text("bound"), &inside, "restic -x"]);
}

#[test]
fn leave_counts_blocks_and_syncs_in_batches() {
    require_programs(&["strace"]);
    let world = World::mountable();
    let disk = Disk::new(&world, "disk", 256);
    let mut site = Site::new(&world, "disk");
    site.volume.dir = world.path("volume");
    site.sh("for n in $(seq 600); do mkdir $n; echo $n >$n/file; done");
    let before = snapshot(&site.folder);
    site.adopt().ok();

    // The bytes would fit beside the reserve of 24 MiB, but not their 1,200 blocks.
    disk.fill(26 << 20);
    site.leave().fails(1, &["of free space"]);
    assert!(site.is_mounted());

    let ballast = fs::File::options().write(true).open(disk.at.join("ballast")).unwrap();
    ballast.set_len(ballast.metadata().unwrap().len() - (20 << 20)).unwrap();
    ballast.sync_all().unwrap();
    let trace = ["-f", "--seccomp-bpf", "-e", "trace=syncfs", "-o", "trace"];
    let leave = [env!("CARGO_BIN_EXE_cairn"), "leave", "disk/My Pictures", "--yes"];
    world.run_ok("strace", &[&trace[..], &leave].concat());
    site.assert_has(&before);
    let syncs = fs::read_to_string(world.path("trace")).unwrap().matches("syncfs(").count();
    assert!((1..12).contains(&syncs), "{syncs} syncs");
}

#[test]
fn copies_out_of_a_volume_fail_if_an_attribute_is_refused() {
    require_programs(&["strace"]);
    let world = World::mountable();
    let site = Site::new(&world, "home");
    site.sh("echo text >file");
    site.adopt().ok();
    let folder = site.folder.to_str().unwrap();
    let backups = world.text("backups");
    world.cairn_ok(&["backup", "create", folder, "--to", &backups]);
    world.cairn_ok(&["export", folder, "-o", "all.car", "--metadata"]);

    let refuse_times = ["-f", "--seccomp-bpf", "-o", "trace", "-e", "trace=utimensat"];
    let program = ["-e", "inject=utimensat:error=EPERM", env!("CARGO_BIN_EXE_cairn")];
    let cairn =
        |words: &[&str]| world.run("strace", &[&refuse_times[..], &program, words].concat());
    cairn(&["backup", "restore", "--from", &backups, "--to", "restored"])
        .fails(1, &["could not be set"]);
    cairn(&["car", "extract", "all.car", "--to", "extracted"]).fails(1, &["could not be set"]);

    // The run that finishes a move also reports what an interrupted one could not set.
    let crash = ["-E", "CAIRN_CRASH_AT=leave.dropped:2"];
    let words = [&refuse_times[..], &crash, &program, &["leave", folder, "--yes"]].concat();
    world.run("strace", &words).fails(-1, &["killed at"]);
    world.cairn(&["leave", folder, "--yes"]).fails(1, &["file: cannot set the times"]);
    assert!(!site.is_mounted());
    for copy in ["restored", "extracted", "home/My Pictures"] {
        assert_eq!(fs::read(world.path(copy).join("file")).unwrap(), b"text\n");
    }
}

#[test]
fn refused_undo_keeps_the_adoption() {
    let world = World::mountable();
    let site = Site::new(&world, "home");
    site.sh("for n in 1 2 3; do echo $n >$n; done");
    let before = snapshot(&site.folder);
    site.crash("adopt.unlinked");
    site.volume.cairn(&["config", "set", "replication.level_deadline_s=1"]).ok();

    fs::rename(world.path("usb-home"), world.path("drawer")).unwrap();
    site.leave().fails(4, &["--force"]);
    assert!(site.folder.join(WORK).exists() && site.volume.dir.join("adopting").exists());

    fs::rename(world.path("drawer"), world.path("usb-home")).unwrap();
    site.volume.cairn(&["config", "set", "replication.level_deadline_s=60"]).ok();
    site.leave().ok();
    site.assert_has(&before);
}
