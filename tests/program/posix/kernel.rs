//! Tests of features that the kernel provides on a mount, such as inotify and locks, and of FUSE
//! request counts.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::time::Duration;

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, Reader, WatchFlags};

use crate::support::{HttpMount, Volume, World, cannot_run, run, token};

#[test]
fn inotify_reports_each_change() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1,max=1");
    let mount = volume.mount();
    fs::create_dir(mount.path("watched")).unwrap();

    let watch = inotify::init(CreateFlags::NONBLOCK).unwrap();
    let wanted = WatchFlags::CREATE
        | WatchFlags::MODIFY
        | WatchFlags::CLOSE_WRITE
        | WatchFlags::MOVE
        | WatchFlags::DELETE;
    inotify::add_watch(&watch, mount.path("watched"), wanted).unwrap();
    fs::write(mount.path("watched/a"), b"bytes").unwrap();
    fs::rename(mount.path("watched/a"), mount.path("watched/b")).unwrap();
    fs::remove_file(mount.path("watched/b")).unwrap();

    let mut buffer = [std::mem::MaybeUninit::uninit(); 4096];
    let mut reader = Reader::new(&watch, &mut buffer);
    let mut seen = Vec::new();
    while let Ok(event) = reader.next() {
        let name = event.file_name().map(|name| name.to_string_lossy().into_owned());
        seen.push((event.events(), name.unwrap_or_default()));
    }

    let told = |flag: ReadFlags, name: &str| {
        seen.iter().any(|(events, of)| events.contains(flag) && of == name)
    };
    for (flag, name) in [
        (ReadFlags::CREATE, "a"),
        (ReadFlags::MODIFY, "a"),
        (ReadFlags::CLOSE_WRITE, "a"),
        (ReadFlags::MOVED_FROM, "a"),
        (ReadFlags::MOVED_TO, "b"),
        (ReadFlags::DELETE, "b"),
    ] {
        assert!(told(flag, name), "{flag:?} {name}: {seen:?}");
    }
}

/// Blocking locks wait and are handed over, a deadlock returns EDEADLK, and a lock is released when
/// its owner exits.
#[test]
fn record_locks_block_hand_over_and_detect_deadlock() {
    let world = World::mountable();
    if Command::new("python3").arg("--version").output().is_err() {
        cannot_run("python3 is not installed");
    }

    let volume = world.volume(&[], "min=1,target=1,max=1");
    let mount = volume.mount();
    let text = r#"
import errno, fcntl, os, signal, struct
fd = os.open("locked", os.O_RDWR | os.O_CREAT, 0o644)
os.ftruncate(fd, 100)
def pipe_wait(r): assert os.read(r, 1) == b"x"
# A child holds byte 1 and wants byte 2; we hold byte 2 and want byte 1.
r, w = os.pipe(); r2, w2 = os.pipe()
fcntl.lockf(fd, fcntl.LOCK_EX, 1, 2)
child = os.fork()
if child == 0:
    mine = os.open("locked", os.O_RDWR)
    fcntl.lockf(mine, fcntl.LOCK_EX, 1, 1)
    os.write(w, b"x")
    try:
        fcntl.lockf(mine, fcntl.LOCK_EX, 1, 2)
        os._exit(0)
    except OSError as error:
        os._exit(35 if error.errno == errno.EDEADLK else 1)
pipe_wait(r)
signal.alarm(60)
try:
    fcntl.lockf(fd, fcntl.LOCK_EX, 1, 1)
    ours = "locked"
except OSError as error:
    assert error.errno == errno.EDEADLK, error
    ours = "deadlock"
fcntl.lockf(fd, fcntl.LOCK_UN, 1, 2)
theirs = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
assert (ours, theirs) in [("deadlock", 0), ("locked", 35)], (ours, theirs)
fcntl.lockf(fd, fcntl.LOCK_UN)
# A lock of an open file description (fcntl.h of Linux: F_OFD_SETLK 37, SETLKW 38)
# is not of the process: a second description of the same process waits, too.
flock = struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, 10, 1, 0)
fcntl.fcntl(fd, 37, flock)
other = os.open("locked", os.O_RDWR)
try:
    fcntl.fcntl(other, 37, flock)
    raise SystemExit("two owners")
except OSError as error:
    assert error.errno in (errno.EAGAIN, errno.EACCES), error
# A holder that is killed lets go: who waits gets it.
child = os.fork()
if child == 0:
    signal.alarm(0)
    mine = os.open("locked", os.O_RDWR)
    fcntl.flock(mine, fcntl.LOCK_EX)
    os.write(w2, b"x")
    signal.pause()
pipe_wait(r2)
os.kill(child, signal.SIGKILL)
fcntl.flock(other, fcntl.LOCK_EX)
os.waitpid(child, 0)
print("ok")
"#;

    let mut python = world.command("python3");
    python.args(["-c", text]).current_dir(&mount.at);
    assert_eq!(run(python, Duration::from_mins(2)).ok().stdout, "ok\n");
}

/// `FS_IOC_FIEMAP` reports physical extents, which a FUSE filesystem does not have.
#[test]
fn fiemap_is_refused() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1,max=1");
    let mount = volume.mount();
    let text = "import errno, fcntl\n\
        fd = open('mapped', 'wb+')\n\
        fd.write(b'x' * 10000)\n\
        fd.flush()\n\
        try: fcntl.ioctl(fd, 0xC020660B, bytearray(4096))\n\
        except OSError as error: print(error.errno == errno.EOPNOTSUPP)";

    let mut python = world.command("python3");
    python.args(["-c", text]).current_dir(&mount.at);
    assert_eq!(run(python, Duration::from_mins(1)).ok().stdout, "True\n");
}

/// Returns the number of FUSE requests so far, by operation.
pub fn counted(volume: &Volume<'_>) -> BTreeMap<String, u64> {
    let text = volume.cairn(&["stats"]).ok().stdout;
    let rows = text.lines().filter_map(|l| l.strip_prefix("cairn_fuse_requests_total{"));
    let mut sums = BTreeMap::new();
    for row in rows {
        let operation = row.split('"').nth(1).unwrap().to_owned();
        *sums.entry(operation).or_default() +=
            row.rsplit(' ').next().unwrap().parse::<u64>().unwrap();
    }
    sums
}

#[test]
fn long_walk_gets_attributes_only_when_used() {
    const DIRECTORIES: usize = 400;
    // Few enough that the entries and their attributes fit in one page.
    const FILES: usize = 20;

    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1,max=1");
    let mount = volume.mount_with(&["-o", "wait_on=fsync"]);
    for directory in 0..DIRECTORIES {
        fs::create_dir(mount.path(&directory.to_string())).unwrap();
        for file in 0..FILES {
            fs::File::create(mount.path(&format!("{directory}/{file}"))).unwrap();
        }
    }

    mount.umount().ok();
    let lookups_of = |walks: &[[&str; 2]]| {
        let mount = volume.mount();
        for test in walks {
            let mut find = world.command("find");
            find.args(["-type", "f"]).args(test).current_dir(&mount.at);
            let found = run(find, Duration::from_mins(2)).ok().stdout;
            assert_eq!(found.lines().count(), DIRECTORIES * FILES, "{walks:?}");
        }

        let lookups = counted(&volume).get("lookup").copied().unwrap_or(0);
        mount.umount().ok();
        lookups
    };

    let names = ["-name", "*"];
    let sizes = ["-size", "0"];
    assert!(lookups_of(&[sizes]) < 1000, "readdirplus should avoid lookups");
    assert!(
        lookups_of(&[names, sizes]) > 3000,
        "the first walk should leave many entries uncached"
    );
}

/// Requests dominate the cost of small files, since each takes two context switches.
#[test]
fn nonblocking_close_and_second_write_skip_requests() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1,max=1");
    let mount = volume.mount_with(&["-o", "wait_on=fsync"]);
    let before = counted(&volume);

    // Use a separate process, because children of this one close their inherited descriptors.
    let script = "exec 3>file; for i in 1 2 3 4 5 6 7 8; do echo $i >&3; done; exec 3>&-; \
        read line <file; echo $line";
    let mut shell = world.command("sh");
    shell.args(["-c", script]).current_dir(&mount.at);
    let read = run(shell, Duration::from_mins(1)).ok();
    assert_eq!(read.stdout, "1\n");

    let after = counted(&volume);
    let more =
        |operation: &str| after.get(operation).unwrap_or(&0) - before.get(operation).unwrap_or(&0);
    let found = ["create", "write", "getxattr", "flush"].map(more);
    assert_eq!(found, [1, 8, 1, 0], "create, write, getxattr, flush; {before:?} {after:?}");
}

#[test]
fn repeated_misses_are_cached() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1,max=1");
    let mount = volume.mount();
    (0..1000).for_each(|_| assert!(!mount.path("missed").try_exists().unwrap()));
    assert!(counted(&volume)["lookup"] < 100);
}

#[test]
fn creation_invalidates_negative_lookup() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let site = HttpMount::new(&volume);
    let admin = token(&volume, "writer", "admin");
    let appears = |name: &str, make: &dyn Fn(&str)| {
        let path = site.mount.path(name);
        (0..5).for_each(|_| assert!(!path.try_exists().unwrap()));
        make(&site.mount.text(name));
        assert!(path.exists(), "{name}");
    };

    let cairn = |words: &[&str]| drop(world.cairn(words).ok());
    let top = site.mount.text("");
    let file = site.mount.text("file");
    appears("file", &|at| fs::write(at, [7; 5000]).unwrap());
    appears("linked", &|at| fs::hard_link(&file, at).unwrap());
    appears("renamed", &|at| fs::rename(site.mount.path("linked"), at).unwrap());
    appears(".snapshots", &|_| cairn(&["snapshot", "create", "one", "--path", &top]));
    appears(".snapshots/two", &|_| cairn(&["snapshot", "create", "two", "--path", &top]));
    appears("restored", &|at| cairn(&["snapshot", "restore", "one", "file", "--to", at]));
    cairn(&["export", &file, "-o", "file.car"]);
    appears("imported", &|at| cairn(&["import", "file.car", at]));

    let info = world.cairn(&["--json", "info", &file]).ok().json();
    appears("by-cid", &|at| cairn(&["trash", "restore", info["cid"].as_str().unwrap(), at]));
    appears("sent", &|_| {
        assert_eq!(site.by(&admin, reqwest::Method::PUT, "/api/files/sent", "bytes").status, 201);
    });
}
