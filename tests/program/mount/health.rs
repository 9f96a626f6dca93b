//! A mount that does not work fails the checks that a monitor runs.

use std::fs;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::PathBuf;
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};

use crate::resources::full_disk::Disk;
use crate::support::{Mount, Process, World, wait_until};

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
        let adopt = scope.spawn(|| world.cairn(&["adopt", &mount.text(""), "--yes"]));
        let checked = volume.cairn(&["status", "--check"]);
        let adopted = adopt.join();
        kill_process(mount.pid(), Signal::CONT).unwrap();
        adopted.unwrap().fails(1, &["has not responded"]);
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

/// Returns the threads of a process whose `file` in `/proc` starts with `text`.
fn threads_with(process: Pid, file: &str, text: &str) -> Vec<PathBuf> {
    let threads = fs::read_dir(format!("/proc/{}/task", process.as_raw_nonzero())).unwrap();
    let has_text = |thread: &PathBuf| {
        fs::read_to_string(thread.join(file)).is_ok_and(|found| found.starts_with(text))
    };
    threads.flatten().map(|thread| thread.path()).filter(has_text).collect()
}

#[test]
fn readiness_reaches_an_abstract_socket() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let name = format!("cairn-test-{}", std::process::id());
    let manager = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
    manager.set_nonblocking(true).unwrap();

    let mut command = world.command(env!("CARGO_BIN_EXE_cairn"));
    command.arg("mount").arg(world.make_dir("mnt")).args([
        "--foreground",
        "--volume",
        &volume.text(),
    ]);
    let _daemon = Process::spawn(command.env("NOTIFY_SOCKET", format!("@{name}")));
    wait_until("the daemon is ready", || {
        let mut buffer = [0; 4096];
        let length = manager.recv(&mut buffer).unwrap_or(0);
        String::from_utf8_lossy(&buffer[..length]).contains("READY=1")
    });
    Mount::adopted(&volume, world.path("mnt")).umount().ok();
}

#[test]
fn hung_mount_fails_the_check_and_starves_the_watchdog() {
    let world = World::mountable();
    let slow = world.backend_url("b") + "&bandwidth=1kB/s";
    let volume = world.volume_on(&[slow], "min=1,target=2,wait_on=fsync");
    let manager = UnixDatagram::bind(world.path("notify")).unwrap();
    manager.set_nonblocking(true).unwrap();
    let take_reports = || {
        let mut buffer = [0; 4096];
        let mut reports = 0;
        while let Ok(length) = manager.recv(&mut buffer) {
            reports += usize::from(buffer[..length].starts_with(b"WATCHDOG=1"));
        }
        reports
    };

    let mut command = world.command(env!("CARGO_BIN_EXE_cairn"));
    command.arg("mount").arg(world.make_dir("mnt")).args([
        "--foreground",
        "--volume",
        &volume.text(),
    ]);
    command.env("NOTIFY_SOCKET", world.path("notify")).env("WATCHDOG_USEC", "400000");
    command.stderr(fs::File::create(world.path("log")).unwrap());
    let _daemon = Process::spawn(&mut command);
    wait_until("the daemon reports", || take_reports() > 0);
    let mount = Mount::adopted(&volume, world.path("mnt"));

    // A backend that needs hours does not stop the reports.
    fs::write(mount.path("large"), crate::support::Random::new(1).bytes(8 << 20)).unwrap();
    take_reports();
    wait_until("the daemon still reports", || take_reports() > 0);

    // The control socket keeps working, but no request of the kernel is read.
    let mut command = world.command("strace");
    command.args(["-e", "trace=read", "-e", "inject=read:delay_enter=600s", "-o", "/dev/null"]);
    for thread in threads_with(mount.pid(), "comm", "fuser-") {
        command.arg("-p").arg(thread.file_name().unwrap());
    }
    let tracer = Process::spawn(command.stderr(Stdio::null()));
    wait_until("the daemon notices", || {
        take_reports();
        fs::read_to_string(world.path("log")).unwrap().contains("has not responded")
    });

    take_reports();
    world.cairn(&["status", "mnt", "--check"]).fails(1, &["the mount at", "has not responded"]);
    assert_eq!(take_reports(), 0);

    drop(tracer);
    wait_until("the daemon reports again", || take_reports() > 0);
    mount.kill();
}

#[test]
fn daemon_that_is_killed_in_a_restore_exits() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2,wait_on=fsync");
    let mount = volume.mount();
    let fill = |text| (0..200).for_each(|n| fs::write(mount.path(&n.to_string()), text).unwrap());
    fill("old");
    volume.cairn(&["snapshot", "create", "before"]).ok();
    fill("new");

    // Each reply is late, so a request that the daemon sends to itself has been read when it is killed.
    let mut command = world.command("strace");
    command.args([
        "-e",
        "trace=writev",
        "-e",
        "inject=writev:delay_enter=300ms",
        "-o",
        "/dev/null",
    ]);

    for thread in threads_with(mount.pid(), "comm", "fuser-") {
        command.arg("-p").arg(thread.file_name().unwrap());
    }

    let _tracer = Process::spawn(command.stderr(Stdio::null()));
    let mut command = world.command(env!("CARGO_BIN_EXE_cairn"));
    command.args(["restore", "/", "--at", "before", "--volume", &volume.text()]);
    let _restore = Process::spawn(command.stdout(Stdio::null()).stderr(Stdio::null()));

    wait_until("the daemon waits for its own reply", || {
        let is_replying = !threads_with(mount.pid(), "wchan", "ptrace_stop").is_empty();
        is_replying && !threads_with(mount.pid(), "wchan", "request_wait").is_empty()
    });
    // This waits until every thread has exited.
    mount.kill();
    volume.mount().umount().ok();
}

#[test]
fn archive_in_the_mount_passes_through_the_client() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount();
    world.make_sample_tree(&mount.path("tree"));

    let trace = world.text("opened");
    let mut command = world.command("strace");
    command.args(["-fy", "-e", "trace=openat", "-o", &trace, "-p"]);
    command.arg(mount.pid().as_raw_nonzero().to_string()).stderr(Stdio::null());
    let tracer = Process::spawn(&mut command);
    wait_until("the daemon is traced", || {
        volume.status();
        fs::metadata(&trace).is_ok_and(|file| file.len() > 0)
    });

    // A splice locks the pipe while it waits for the mount, so that a killed daemon could not exit.
    let run_without_splice = |words: &[&str]| {
        let strace = ["-f", "-e", "trace=splice", "-o", "spliced", env!("CARGO_BIN_EXE_cairn")];
        world.run_ok("strace", &[&strace, words].concat());
        assert!(!fs::read_to_string(world.path("spliced")).unwrap().contains("splice("));
    };

    run_without_splice(&["export", "mnt/tree", "-o", "mnt/tree.car"]);
    run_without_splice(&["import", "mnt/tree.car", "mnt/copy"]);
    drop(tracer);
    assert_eq!(
        world.cairn_ok(&["cid", "mnt/tree"]).split(' ').next(),
        world.cairn_ok(&["cid", "mnt/copy"]).split(' ').next()
    );

    let opened = fs::read_to_string(trace).unwrap();
    assert!(
        opened.contains("<pipe:") && !opened.contains(&format!("<{}", mount.text(""))),
        "{opened}"
    );
}
