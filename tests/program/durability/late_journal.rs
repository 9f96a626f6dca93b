//! A recovery from backend "b", while "c", whose journal has more of a log's patches, is unreachable.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::Stdio;

use super::journal::{line, lines, segments, volume_on};
use crate::support::{Mount, Run, Volume, World, wait_until};

const SYNCED_LINES: usize = 10;

/// The state of the log in the last checkpoint.
#[derive(Debug, Clone, Copy)]
enum Log {
    Open,
    /// Committed, but uploaded to neither backend.
    Sealed,
}

/// Each state of the log, with the number of lines that the journal of "b" has.
const CASES: [(Log, usize); 4] =
    [(Log::Open, 0), (Log::Open, 5), (Log::Sealed, 0), (Log::Sealed, 5)];

/// Returns the name of the newest checkpoint in a directory backend.
fn newest_checkpoint(world: &World, backend: &str) -> Option<String> {
    let names = world.path(backend).join("names");
    let listing = world.command("find").arg(names).args(["-printf", "%f\n"]).output().unwrap();
    let listing = String::from_utf8(listing.stdout).unwrap();
    let numbers = listing.lines().filter_map(|name| name.split_once("manifest-"));
    numbers.map(|(_, rest)| rest.chars().take_while(char::is_ascii_digit).collect()).max()
}

/// Waits for a periodic checkpoint that began after this call. Unlike `cairn checkpoint`, it seals
/// no file.
fn await_periodic_checkpoint(world: &World, mount: &Mount<'_>) {
    for round in 0..3 {
        let before = newest_checkpoint(world, "b");
        fs::create_dir(mount.path(&format!("change-{round}"))).unwrap();
        wait_until("both backends have another checkpoint", || {
            let newest = newest_checkpoint(world, "b");
            newest > before && newest == newest_checkpoint(world, "c")
        });
    }
}

/// Ends the journal of a backend before the record with the line `count`.
fn cut_journal(backend: &Path, count: usize) {
    let first_lost = line(count);
    for segment in segments(backend) {
        let mut bytes = fs::read(&segment).unwrap();
        let found = bytes.windows(first_lost.len()).position(|part| part == first_lost.as_bytes());
        if let Some(at) = found {
            bytes.truncate(at);
            fs::write(segment, bytes).unwrap();
            return;
        }
    }
    panic!("the journal lacks line {count}");
}

/// Syncs a log to "b" and "c", and loses the machine. Then "c" is unreachable, and the journal of "b"
/// has only `kept_lines`.
fn lose_machine(world: &World, log: Log, kept_lines: usize) -> Volume<'_> {
    lose_machine_after(world, log, kept_lines, |_| {})
}

/// Like [`lose_machine`], but `last_work` follows the checkpoint. It may rename "b" to "b.away".
fn lose_machine_after(
    world: &World,
    log: Log,
    kept_lines: usize,
    last_work: impl FnOnce(&Mount<'_>),
) -> Volume<'_> {
    let urls = [world.backend_url("b"), world.backend_url("c")];
    let volume = volume_on(world, &urls, "on_degraded=fail");
    volume.set(&["restore_points.interval_s=0", "checkpoint.delta_interval_s=1"]);
    let mount = volume.mount();

    // In another process, because each command below would close a copy of the descriptor.
    let script = format!(
        "import os,sys\nf=os.open('mnt/log', os.O_WRONLY|os.O_CREAT)\n\
         for n in range({SYNCED_LINES}): os.write(f, b'entry %06d\\n' % n); os.fsync(f)\n\
         open('synced', 'w'); sys.stdin.read()"
    );

    let mut writer =
        world.command("python3").args(["-c", &script]).stdin(Stdio::piped()).spawn().unwrap();
    wait_until("the lines are synced", || world.path("synced").exists());
    match log {
        Log::Open => await_periodic_checkpoint(world, &mount),
        Log::Sealed => {
            volume.cairn(&["queue", "pause"]).ok();
            volume.cairn(&["checkpoint", "--now"]).ok();
        }
    }

    last_work(&mount);
    mount.kill();
    writer.wait().unwrap();

    if world.path("b.away").exists() {
        fs::rename(world.path("b.away"), world.path("b")).unwrap();
    }
    cut_journal(&world.path("b"), kept_lines);
    fs::rename(world.path("c"), world.path("c.away")).unwrap();
    volume
}

fn recover_from_b(volume: &Volume<'_>) -> Run {
    fs::remove_dir_all(&volume.dir).unwrap();
    let run = volume.cairn(&["recover", "--from", &volume.world.backend_url("b")]).recovered();
    volume.set(&["replication.probe_interval_s=1"]);
    run
}

fn reconnect_c(world: &World) {
    fs::rename(world.path("c.away"), world.path("c")).unwrap();
}

fn read_log(mount: &Mount<'_>) -> String {
    fs::read_to_string(mount.path("log")).unwrap()
}

fn assert_log_is_withheld(mount: &Mount<'_>) {
    let error = fs::read(mount.path("log")).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(rustix::io::Errno::IO.raw_os_error()));
}

fn await_log(mount: &Mount<'_>) -> Option<String> {
    let log = mount.path("log");
    wait_until("the log is readable or gone", || fs::read(&log).is_ok() || !log.exists());
    fs::read_to_string(log).ok()
}

#[test]
fn log_is_whole_once_the_backend_returns() {
    for (log, kept_lines) in CASES {
        for returns_before_the_mount in [true, false] {
            let world = World::mountable();
            let volume = lose_machine(&world, log, kept_lines);
            let report = recover_from_b(&volume).stderr;
            assert!(report.contains("/log  (on an unreachable backend"), "{report}");
            assert!(!report.contains("no backend has"), "{report}");

            if !returns_before_the_mount {
                // A whole session without "c" must not drop the patches of "b" either.
                let mount = volume.mount();
                assert_log_is_withheld(&mount);
                volume.cairn(&["status", "--check"]).fails(6, &[]);
                mount.kill();
            }

            let mount = if returns_before_the_mount {
                reconnect_c(&world);
                volume.mount()
            } else {
                let mount = volume.mount();
                reconnect_c(&world);
                mount
            };
            assert_eq!(await_log(&mount), Some(lines(SYNCED_LINES)), "{log:?}, {kept_lines}");

            volume.cairn(&["sync"]).ok();
            mount.kill();
            fs::remove_dir_all(world.path("c")).unwrap();
            recover_from_b(&volume);
            assert_eq!(read_log(&volume.mount()), lines(SYNCED_LINES));
        }
    }
}

#[test]
fn no_saved_state_takes_the_outdated_log() {
    let world = World::mountable();
    let volume = lose_machine(&world, Log::Open, 5);
    recover_from_b(&volume);
    let mount = volume.mount();
    assert_log_is_withheld(&mount);

    let target = world.text("backups");
    let archive = world.text("all.car");
    let commands: [&[&str]; 3] = [
        &["snapshot", "create", "early"],
        &["backup", "create", "/", "--to", &target],
        &["export", "/", "-o", &archive],
    ];
    for command in commands {
        let run = volume.cairn(command);
        assert!(run.code != 0 && run.stderr.contains("cannot read /log"), "{run:?}");
    }

    reconnect_c(&world);
    await_log(&mount);
    for command in commands {
        volume.cairn(command).ok();
    }
}

#[test]
fn backend_that_returns_ahead_is_fast_forwarded_to() {
    let world = World::mountable();
    let volume = lose_machine_after(&world, Log::Open, 5, |mount| {
        fs::rename(world.path("b"), world.path("b.away")).unwrap();
        let mut log = fs::File::options().append(true).open(mount.path("log")).unwrap();
        log.write_all(line(SYNCED_LINES).as_bytes()).unwrap();
        log.sync_all().unwrap();
    });
    recover_from_b(&volume);
    let mount = volume.mount();

    reconnect_c(&world);
    wait_until("the mount is fenced", || volume.status().to_string().contains("fast-forward"));
    wait_until("the recovery has looked at the journal", || {
        let daemon_log = fs::read_to_string(volume.dir.join("daemon.log")).unwrap();
        daemon_log.contains("stay unreadable") || fs::read(mount.path("log")).is_ok()
    });
    assert_log_is_withheld(&mount);
    mount.umount().may_fail();

    let mount = volume.mount();
    assert_eq!(read_log(&mount), lines(SYNCED_LINES + 1));
    assert_eq!(volume.status()["safety"]["conflicts"], serde_json::json!([]));
}

#[test]
fn log_has_the_remaining_lines_once_the_backend_is_removed() {
    for log in [Log::Open, Log::Sealed] {
        for is_mounted in [true, false] {
            let world = World::mountable();
            let volume = lose_machine(&world, log, 5);
            recover_from_b(&volume);

            let mounted = is_mounted.then(|| volume.mount());
            mounted.iter().for_each(assert_log_is_withheld);
            volume.cairn(&["backend", "remove", "c", "--force"]).fails(6, &["/log: rolled back"]);

            let mount = mounted.unwrap_or_else(|| volume.mount());
            assert_eq!(read_log(&mount), lines(5), "{log:?}");
            let events = volume.cairn(&["events"]).ok().stdout;
            let is_reported = |event: &str| event.contains("/log") && event.contains("rolled back");
            assert!(events.lines().any(is_reported), "{events}");
        }
    }
}

#[test]
fn late_patches_do_not_undo_a_replacement() {
    let world = World::mountable();
    let volume = lose_machine(&world, Log::Open, 5);
    recover_from_b(&volume);
    let mount = volume.mount();

    let truncated = world.run("python3", &["-c", "import os; os.truncate('mnt/log', 7)"]);
    truncated.fails(1, &["Input/output error"]);
    fs::write(mount.path("new"), "new").unwrap();
    fs::rename(mount.path("new"), mount.path("log")).unwrap();

    reconnect_c(&world);
    volume.cairn(&["sync"]).ok();
    mount.umount().ok();
    assert_eq!(read_log(&volume.mount()), "new");
}

#[test]
fn late_patches_do_not_undo_a_restore() {
    let world = World::mountable();
    let volume = lose_machine(&world, Log::Open, 5);
    recover_from_b(&volume);
    volume.set(&["restore_points.interval_s=1"]);
    let mount = volume.mount();

    fs::write(mount.path("other"), "other").unwrap();
    let point = super::point_data::point_with(&mount, "other", b"other");
    volume.cairn(&["restore", "/", "--at", &point]).ok();
    assert_eq!(read_log(&mount), "");

    reconnect_c(&world);
    volume.cairn(&["sync"]).ok();
    mount.umount().ok();
    assert_eq!(read_log(&volume.mount()), "");
}
