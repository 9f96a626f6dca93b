//! Tests that an idle mount lets its threads and disks sleep while keeping its status accurate.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::inotify;

use crate::support::{Mount, Volume, World, wait_until};

const POLICY: &str = "min=2,target=2,max=2";

/// Mounts, writes a file, and waits until the daemon has declared the volume idle.
fn idle_mount<'w>(volume: &Volume<'w>) -> Mount<'w> {
    volume.set(&["checkpoint.delta_interval_s=1"]);
    let mount = volume.mount_with(&["--log-level", "warn,cairnfs::volume::workers::idle=debug"]);
    mount.try_write(1).unwrap();
    let log = volume.dir.join("daemon.log");
    wait_until("the volume is idle", || fs::read_to_string(&log).unwrap().contains("is idle"));
    mount
}

fn modification_times(dir: &Path, found: &mut BTreeMap<PathBuf, SystemTime>) {
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let Ok(about) = entry.metadata() else { continue };
        found.insert(entry.path(), about.modified().unwrap());
        if about.is_dir() {
            modification_times(&entry.path(), found);
        }
    }
}

/// Returns how many times the background threads have gone to sleep.
fn wake_ups(mount: &Mount<'_>) -> u64 {
    let names = ["plan", "send", "verify", "hooks", "move", "gc", "collect", "events"];
    let threads = fs::read_dir(format!("/proc/{}/task", mount.pid().as_raw_nonzero())).unwrap();
    let count = |status: String| {
        let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        let name = field("Name:")?.strip_prefix("cairn-")?;
        field("voluntary_ctxt_switches:").filter(|_| names.contains(&name))?.parse::<u64>().ok()
    };
    let statuses =
        threads.filter_map(|task| fs::read_to_string(task.ok()?.path().join("status")).ok());
    statuses.filter_map(count).sum()
}

/// Waits for `rounds` ownership checks, which serve as the test's clock.
fn await_claim_checks(backend: &Path, rounds: usize) {
    let only = |dir: PathBuf, prefix: &str| {
        let mut entries = fs::read_dir(dir).unwrap().map(Result::unwrap);
        entries
            .find(|entry| entry.file_name().to_string_lossy().starts_with(prefix))
            .unwrap()
            .path()
    };

    let claim = only(only(backend.join("names/volumes"), ""), "life-");
    let watch =
        inotify::init(inotify::CreateFlags::NONBLOCK | inotify::CreateFlags::CLOEXEC).unwrap();
    inotify::add_watch(&watch, &claim, inotify::WatchFlags::OPEN).unwrap();
    for _ in 0..rounds {
        wait_until("the ownership record is read", || {
            rustix::io::read(&watch, &mut [0; 4096]).is_ok()
        });
    }
}

#[test]
fn idle_mount_writes_nothing_and_rarely_wakes() {
    let world = World::mountable();
    let volume = world.volume(&["b"], POLICY);
    volume.set(&["replication.probe_interval_s=1", "store.collect_interval_s=1"]);
    let mount = idle_mount(&volume);
    let times = || {
        let mut found = BTreeMap::new();
        modification_times(&volume.dir, &mut found);
        modification_times(&world.path("b"), &mut found);
        found
    };

    await_claim_checks(&world.path("b"), 1);
    let before = times();
    let woken = wake_ups(&mount);
    await_claim_checks(&world.path("b"), 2);

    let woken = wake_ups(&mount) - woken;
    let changed: Vec<_> =
        times().into_iter().filter(|(path, at)| before.get(path) != Some(at)).collect();
    assert_eq!(changed, []);
    // On an active mount, these threads wake about 100 times per second, and a round takes 10
    // seconds.
    assert!(woken < 200, "{woken} wake-ups in two rounds");
    mount.try_write(2).unwrap();
    mount.umount().ok();
}

#[test]
fn idle_owner_status_checks_ownership() {
    let world = World::mountable();
    let volume = world.volume(&["b"], POLICY);
    let mount = idle_mount(&volume);
    let (second, _) = world.recover("b", "second");
    let (_new_owner, _) = second.mount_apart(&["--take-over"]);
    // Without the status requests, the next check would come after three minutes.
    wait_until("the writer is fenced", || volume.conditions().contains(&"fenced".to_owned()));
    assert!(mount.try_write(2).is_err());
}
