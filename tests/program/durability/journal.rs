//! The replicated journal: what it acknowledges survives crashes, disk loss, damage and takeovers.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use cairnfs_base::runtime::failpoint::NAMES;

use crate::support::{
    Mount, PATIENCE, Random, Run, S3Server, Sshd, Volume, World, content, run, seed, wait_until,
    write_files,
};

/// A volume without periodic checkpoints, so that only the journal can have recent changes.
pub(super) fn volume_on<'w>(world: &'w World, urls: &[String], policy: &str) -> Volume<'w> {
    let volume = world.volume_on(urls, policy);
    volume.set(&["checkpoint.delta_interval_s=3600", "commit.replicate_open_s=3600"]);
    volume
}

fn volume<'w>(world: &'w World, backends: &[&str]) -> Volume<'w> {
    let urls: Vec<_> = backends.iter().map(|name| world.backend_url(name)).collect();
    volume_on(world, &urls, "on_degraded=fail")
}

fn lose_disk(volume: &Volume<'_>, from: &str) -> Run {
    fs::remove_dir_all(&volume.dir).unwrap();
    volume.cairn(&["recover", "--from", from]).ok()
}

fn armed(volume: &Volume<'_>, point: &str, words: &[&str]) -> Run {
    let mut command = volume.world.command(env!("CARGO_BIN_EXE_cairn"));
    command.args(words).arg("--volume").arg(&volume.dir);
    command.env("CAIRN_CRASH_AT", point).env("CAIRN_CHECKPOINT_DELTA_INTERVAL_S", "1");
    run(command, PATIENCE)
}

/// Returns the segments of a directory backend, without fences.
pub(super) fn segments(backend: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(backend.join("journal")).into_iter().flatten().flatten();
    let mut found: Vec<_> = entries.map(|entry| entry.path()).collect();
    found.retain(|path| fs::metadata(path).is_ok_and(|found| found.len() != 7));
    found.sort();
    found
}

pub(super) fn line(n: usize) -> String {
    format!("entry {n:06}\n")
}

pub(super) fn lines(count: usize) -> String {
    (0..count).map(line).collect()
}

fn append(log: &mut File, n: usize) -> std::io::Result<()> {
    log.write_all(line(n).as_bytes()).and_then(|()| log.sync_all())
}

/// Syncs `count` lines to the file `log`, and kills the daemon while it is open.
fn log_and_kill(mount: Mount<'_>, count: usize) {
    let mut log = File::create(mount.path("log")).unwrap();
    (0..count).for_each(|n| append(&mut log, n).unwrap());
    mount.kill();
}

#[test]
fn random_edits_survive_crashes_and_disk_loss() {
    let world = World::mountable();
    let volume = volume(&world, &["b"]);
    let mut random = Random::new(seed());
    let mut model = BTreeMap::from([("f0".to_owned(), random.bytes(2_500_000))]);
    let mut mount = volume.mount();
    fs::write(mount.path("f0"), &model["f0"]).unwrap();

    for round in 0..9 {
        for _ in 0..40 {
            let name = format!("f{}", random.below(5));
            let file = File::options()
                .create(true)
                .truncate(false)
                .write(true)
                .open(mount.path(&name))
                .unwrap();

            let bytes = model.entry(name.clone()).or_default();
            for _ in 0..=random.below(4) {
                if random.below(5) == 0 {
                    bytes.resize(bytes.len().saturating_sub(20_000) + random.below(30_000), 0);
                    file.set_len(bytes.len() as u64).unwrap();
                }

                let at = [bytes.len(), random.below(bytes.len() + 5000)][random.below(2)];
                let len = 1 + random.below(20_000);
                bytes.resize(bytes.len().max(at + len), 0);
                bytes[at..at + len].copy_from_slice(&random.bytes(len));
                file.write_all_at(&bytes[at..at + len], at as u64).unwrap();
                if random.below(3) == 0 {
                    file.sync_all().unwrap();
                }
            }
            drop(file);

            match random.below(12) {
                // Asking for the CID seals the file.
                0 => drop(
                    rustix::fs::getxattr(mount.path(&name), "user.cairn.cid", &mut [0; 99])
                        .unwrap(),
                ),
                1 if name != "f0" => {
                    fs::rename(mount.path(&name), mount.path("f4")).unwrap();
                    File::open(&mount.at).unwrap().sync_all().unwrap();
                    let moved = model.remove(&name).unwrap();
                    model.insert("f4".to_owned(), moved);
                }
                _ => {}
            }
        }

        mount.kill();
        if round % 3 > 0 {
            lose_disk(&volume, &world.backend_url("b"));
        }
        mount = volume.mount();
        assert_eq!(fs::read_dir(&mount.at).unwrap().count(), model.len());

        for (name, bytes) in &model {
            assert!(fs::read(mount.path(name)).unwrap() == *bytes, "{name} in round {round}");
        }
    }

    mount.umount().ok();
    volume.cairn(&["fsck", "--deep"]).ok();
    assert_eq!(segments(&world.path("b")), [] as [PathBuf; 0]);
}

#[test]
fn close_makes_name_and_bytes_recoverable_from_each_kind() {
    for kind in ["dir", "s3", "sftp"] {
        let world = World::mountable();
        let s3 = S3Server::start(&world);
        let sshd = Sshd::start(&world);
        let url = match kind {
            "dir" => world.backend_url("b"),
            "s3" => s3.url("p", ""),
            _ => sshd.url("remote"),
        };

        let volume = volume_on(&world, std::slice::from_ref(&url), "on_degraded=fail");
        let mount = volume.mount();
        (5..10).for_each(|n| fs::write(mount.path(&format!("f{n}")), content(n)).unwrap());
        mount.kill();
        lose_disk(&volume, &url);
        volume.mount().assert_files(&[5, 6, 7, 8, 9]);
    }
}

#[test]
fn crash_at_any_journal_step_keeps_acknowledged_writes() {
    for point in NAMES.iter().filter(|name| name.contains("journal.")) {
        let world = World::mountable();
        let volume = volume(&world, &["b"]);
        let url = world.backend_url("b");
        world.make_dir("mnt");

        let mut synced = 3;
        let mut output = String::new();
        log_and_kill(volume.mount(), synced);
        if point.starts_with("journal.replay.") {
            fs::remove_dir_all(&volume.dir).unwrap();
            output = armed(&volume, point, &["recover", "--from", &url]).stderr;
        } else {
            let is_frequent =
                [".record.", ".patch.", ".appended"].iter().any(|part| point.contains(part));
            let point = format!("{point}:{}", if is_frequent { 5 } else { 1 });
            if armed(&volume, &point, &["mount", "mnt"]).code == 0
                && let Ok(mut log) = File::options().append(true).open(world.path("mnt/log"))
            {
                wait_until(&point, || {
                    let appended = append(&mut log, synced).inspect(|()| synced += 1);
                    appended.is_err() || (!is_frequent && world.cairn(&["sync", "mnt"]).code != 0)
                });
            }
            volume.mounted().kill_leftovers();
        }

        output += &fs::read_to_string(volume.dir.join("daemon.log")).unwrap_or_default();
        assert!(output.contains(&format!("killed at {point}")), "{point}: {output}");

        let (recovered, _) = world.recover("b", "recovered");
        for (folder, options) in [(&recovered, &["--read-only"][..]), (&volume, &[])] {
            let mount = folder.mount_with(options);
            let found = fs::read_to_string(mount.path("log")).unwrap();
            assert!(found == lines(synced) || found == lines(synced + 1), "{point}: {found}");
            assert!(!folder.conditions().contains(&"conflict".to_owned()), "{point}");
            mount.umount().ok();
        }
        volume.cairn(&["fsck", "--deep"]).ok();
    }
}

#[test]
fn recovery_stops_before_a_torn_record_unless_another_backend_has_it() {
    let world = World::mountable();
    log_and_kill(volume(&world, &["b", "c"]).mount(), 10);
    for (backend, intact) in [("b", 10), ("c", 6)] {
        let [segment] = &segments(&world.path(backend))[..] else { panic!("one segment") };
        let mut bytes = fs::read(segment).unwrap();
        let at = bytes.windows(line(6).len()).position(|part| part == line(6).as_bytes()).unwrap();
        bytes[at] ^= 1;
        fs::write(segment, bytes).unwrap();
        let recovered = world.folder(&format!("after-{backend}"));
        let run = recovered.cairn(&["recover", "--from", &world.backend_url("b")]);
        assert_eq!(run.code, if intact < 10 { 6 } else { 0 }, "{run:?}");

        let output = run.stdout + &run.stderr;
        assert!(!output.contains("(0 B)"), "{output}");
        assert_eq!(output.contains("the next record is incomplete"), intact < 10, "{output}");

        let mount = recovered.mount_with(&["--read-only"]);
        assert_eq!(fs::read_to_string(mount.path("log")).unwrap(), lines(intact));
    }
}

#[test]
fn recovery_stops_before_a_missing_record() {
    let world = World::mountable();
    let s3 = S3Server::start(&world);
    let volume = volume_on(&world, &[s3.url("p", "")], "on_degraded=fail");
    log_and_kill(volume.mount(), 10);
    let has_line = |path: &PathBuf| fs::read(path).unwrap().ends_with(line(6).as_bytes());
    let copy = s3.download("p");
    let record = segments(&copy).into_iter().find(has_line).unwrap();
    s3.delete(&format!("p/{}", record.strip_prefix(&copy).unwrap().display()));
    let run = lose_disk(&volume, &s3.url("p", ""));
    assert!(format!("{run:?}").contains("the next record is missing"), "{run:?}");

    let mount = volume.mount();
    assert_eq!(fs::read_to_string(mount.path("log")).unwrap(), lines(6));
}

#[test]
fn takeover_fences_a_busy_writer_and_keeps_its_acknowledgements() {
    for settings in [None, Some(""), Some("&conditional=0")] {
        let world = World::mountable();
        let s3 = S3Server::start(&world);
        let url = settings.map_or_else(|| world.backend_url("b"), |more| s3.url("p", more));
        let mount = volume_on(&world, std::slice::from_ref(&url), "on_degraded=queue").mount();
        let mut log = File::create(mount.path("log")).unwrap();
        append(&mut log, 0).unwrap();
        let second = world.folder("second");
        second.cairn(&["recover", "--from", &url]).ok();

        let writer =
            std::thread::spawn(move || (1..100_000).find(|n| append(&mut log, *n).is_err()));
        let (new_owner, _) = second.mount_apart(&["--take-over"]);
        let synced = writer.join().unwrap().unwrap();
        let found = fs::read_to_string(new_owner.path("log")).unwrap();
        assert!(
            found == lines(synced) || found == lines(synced + 1),
            "{url}: {synced} synced, {} bytes",
            found.len()
        );
        write_files(&new_owner.at, 0..1);
    }
}

#[test]
fn crashed_folder_follows_a_recovery_of_its_journal() {
    let world = World::mountable();
    let volume = volume(&world, &["b"]);
    log_and_kill(volume.mount(), 5);
    let (second, _) = world.recover("b", "second");
    let mount = second.mount();
    append(&mut File::options().append(true).open(mount.path("log")).unwrap(), 5).unwrap();
    mount.kill();
    let mount = volume.mount();
    assert_eq!(fs::read_to_string(mount.path("log")).unwrap(), lines(6));
    assert!(!volume.conditions().contains(&"conflict".to_owned()));
}

#[test]
fn unsent_sealed_file_is_rebuilt_from_its_base_after_gc() {
    let world = World::mountable();
    let volume = volume(&world, &["b"]);
    volume.set(&["restore_points.interval_s=0"]);
    let mount = volume.mount();
    let mut bytes = content(7);
    fs::write(mount.path("f"), &bytes).unwrap();

    // In another process, because each command below would close a copy of the descriptor.
    let mut holder = world.command("python3");
    holder.args(["-c", "import os,sys; f=os.open('mnt/f', os.O_WRONLY); os.pwrite(f, b'new', 9); os.fsync(f); open('synced', 'w'); sys.stdin.read()"]);

    let mut holder = holder.stdin(std::process::Stdio::piped()).spawn().unwrap();
    wait_until("the write is synced", || world.path("synced").exists());
    bytes[9..12].copy_from_slice(b"new");
    assert_eq!(volume.status()["safety"]["journal_files"], 1);

    volume.cairn(&["queue", "pause"]).ok();
    volume.cairn(&["checkpoint", "--now"]).ok();
    volume.cairn(&["gc", "--run", "--no-grace"]).ok();
    mount.kill();
    holder.wait().unwrap();
    lose_disk(&volume, &world.backend_url("b"));
    let mount = volume.mount();
    assert!(fs::read(mount.path("f")).unwrap() == bytes);
}

#[test]
fn time_set_after_close_survives() {
    let world = World::mountable();
    let volume = volume(&world, &["b"]);
    let mount = volume.mount();
    let time = SystemTime::UNIX_EPOCH + Duration::from_secs(12_345);
    fs::write(mount.path("f"), "text").unwrap();
    File::open(mount.path("f")).unwrap().set_modified(time).unwrap();
    File::open(&mount.at).unwrap().sync_all().unwrap();
    mount.kill();
    for folder in [world.recover("b", "recovered").0, volume] {
        let mount = folder.mount_with(&["--read-only"]);
        assert_eq!(fs::read_to_string(mount.path("f")).unwrap(), "text");
        assert_eq!(fs::metadata(mount.path("f")).unwrap().modified().unwrap(), time);
    }
}

#[test]
fn excluded_backend_gets_no_file_data_in_its_journal() {
    let world = World::mountable();
    let urls = ["b", "c"].map(|name| world.backend_url(name));
    log_and_kill(volume_on(&world, &urls, "min=2,target=2,max=2,exclude=c").mount(), 3);
    assert!(!segments(&world.path("c")).is_empty());
    let found = ["b", "c"].map(|name| world.run("grep", &["-rq", "entry 000002", name]).code);
    assert_eq!(found, [0, 1]);
}

#[test]
fn closed_files_are_recoverable_once_the_lag_is_zero() {
    let world = World::mountable();
    let volume = volume_on(&world, &[world.backend_url("b")], "min=2,target=2,wait_on=fsync");
    let mount = volume.mount();
    let lag = || volume.status()["safety"]["lag_ms"].as_u64().unwrap();
    volume.cairn(&["queue", "pause"]).ok();
    fs::write(mount.path("f0"), content(0)).unwrap();
    wait_until("the lag is shown", || lag() >= 2000);
    assert!(volume.cairn(&["status"]).ok().stdout.contains("replication is "));

    volume.cairn(&["queue", "resume"]).ok();
    fs::write(mount.path("f1"), content(1)).unwrap();
    wait_until("the lag is gone", || volume.copies_at("b") == 2 && lag() == 0);
    mount.kill();
    lose_disk(&volume, &world.backend_url("b"));
    volume.mount().assert_files(&[0, 1]);
}

#[test]
fn lost_segments_are_noticed_and_replaced() {
    let world = World::mountable();
    let volume = volume(&world, &["b"]);
    let mount = volume.mount();
    let mut log = File::create(mount.path("log")).unwrap();
    (0..3).for_each(|n| append(&mut log, n).unwrap());
    fs::remove_dir_all(world.path("b/journal")).unwrap();
    wait_until("a sync succeeds", || {
        log.write_all_at(line(3).as_bytes(), lines(3).len() as u64)
            .and_then(|()| log.sync_all())
            .is_ok()
    });

    mount.kill();
    lose_disk(&volume, &world.backend_url("b"));
    let mount = volume.mount();
    assert_eq!(fs::read_to_string(mount.path("log")).unwrap(), lines(4));
}

#[test]
fn golden_journal_recovers() {
    let world = World::mountable();
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/golden/journal-1.tar.gz");
    world.run_ok("tar", &["xf", archive]);
    let mount = world.recover("b", "volume").0.mount_with(&["--read-only"]);
    assert_eq!(fs::read_to_string(mount.path("dir/log")).unwrap(), lines(5));
    let patched = [&[b'a'; 5000][..], b"patch", &[b'a'; 995], &[0; 1000]].concat();
    assert!(fs::read(mount.path("patched")).unwrap() == patched);
}
