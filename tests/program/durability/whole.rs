//! Tests of recoveries from one backend that is new or behind.

mod lost_contents;

use std::collections::BTreeSet;
use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::http::dashboard::{Browser, assert_has};
use crate::support::{HttpMount, Mount, Random, Run, Volume, World, find_stored, wait_until};

fn coverage(volume: &Volume<'_>, id: &str) -> Value {
    let status = volume.status();
    let mut backends = status["safety"]["backends"].as_array().unwrap().iter();
    backends.find(|backend| backend["id"] == id).unwrap().clone()
}

/// Returns a version of a file that is too large for the journal.
fn version(number: u64) -> Vec<u8> {
    Random::new(number).bytes(1_500_000)
}

/// Returns the version of each name in a directory, or `None` for a file with other bytes.
fn versions(mount: &Mount<'_>, directory: &str) -> Vec<(String, Option<u64>)> {
    let version_of = |entry: fs::DirEntry| {
        let data = fs::read(entry.path()).unwrap_or_default();
        (entry.file_name().into_string().unwrap(), (0..8).find(|number| data == version(*number)))
    };
    let mut found: Vec<_> =
        fs::read_dir(mount.path(directory)).unwrap().flatten().map(version_of).collect();
    found.sort();
    found
}

#[track_caller]
fn assert_versions(mount: &Mount<'_>, directory: &str, expected: &[(&str, u64)]) {
    let expected: Vec<_> =
        expected.iter().map(|(name, number)| ((*name).to_owned(), Some(*number))).collect();
    assert_eq!(versions(mount, directory), expected);
}

/// Makes `usb` whole with two files, and then stops its uploads of data.
fn whole_then_lagging<'w>(volume: &Volume<'w>) -> Mount<'w> {
    let mount = volume.mount();
    fs::create_dir(mount.path("repository")).unwrap();
    fs::write(mount.path("repository/index"), version(0)).unwrap();
    fs::write(mount.path("repository/loose"), version(1)).unwrap();
    volume.cairn(&["sync"]).ok();
    wait_until("the backend is complete", || coverage(volume, "usb")["complete"] == true);
    volume.cairn(&["sync"]).ok();
    volume.cairn(&["queue", "pause", "--backend", "usb"]).ok();
    mount
}

/// Replaces a file by one with another name, as `git gc` does.
fn repack(volume: &Volume<'_>, mount: &Mount<'_>) {
    fs::write(mount.path("repository/pack"), version(2)).unwrap();
    fs::remove_file(mount.path("repository/loose")).unwrap();
    fs::create_dir(mount.path("later")).unwrap();
    volume.cairn(&["checkpoint", "--now"]).ok();
}

fn recover<'w>(world: &'w World, folder: &str, words: &[&str]) -> (Volume<'w>, Run) {
    let volume = world.folder(folder);
    let run = volume
        .cairn(&[&["--json", "recover", "--from", &world.backend_url("usb")], words].concat());
    (volume, run)
}

#[test]
fn recovery_that_mixes_moments_says_so_and_offers_the_whole_state() {
    let world = World::mountable();
    let volume = world.volume(&["usb"], "min=2,target=2");
    let mount = whole_then_lagging(&volume);
    repack(&volume, &mount);
    assert_eq!(coverage(&volume, "usb")["whole"]["waiting_files"], 1);
    let status = volume.cairn(&["status"]).ok().stdout;
    assert!(status.contains("usb restores everything as of"), "{status}");
    volume.cairn(&["gc", "--run", "--no-grace"]).ok();
    mount.kill();
    world.copy("usb", "usb.saved");

    let (newest, run) = recover(&world, "newest", &[]);
    let point = run.fails(6, &["mixes moments", "--whole"]).json()["whole"]["name"].clone();
    assert_eq!(newest.status()["safety"]["holds"][0]["name"], point);
    newest.cairn(&["restore", "/repository", "--at", point.as_str().unwrap(), "--delete"]).ok();
    let (mount, _) = newest.mount_apart(&["--read-only"]);
    assert_versions(&mount, "repository", &[("index", 0), ("loose", 1)]);
    assert!(mount.path("later").exists());
    mount.umount().ok();
    world.restore("usb", "usb.saved");

    let (whole, run) = recover(&world, "whole", &["--whole"]);
    let undo = run.ok().json()["restored"]["undo"].as_str().unwrap().to_owned();
    assert_eq!(whole.status()["safety"]["holds"][0]["name"], undo);
    let (mount, _) = whole.mount_apart(&["--take-over"]);
    assert_versions(&mount, "repository", &[("index", 0), ("loose", 1)]);
    assert!(!mount.path("later").exists());
    assert!(mount.path(&format!(".restore-points/{undo}/later")).exists());
    whole.cairn(&["sync"]).ok();
    whole.cairn(&["fsck", "--deep"]).ok();
}

#[test]
fn report_describes_the_state_that_was_recovered() {
    let world = World::mountable();
    let volume = world.volume(&["usb"], "min=2,target=2");
    let mount = whole_then_lagging(&volume);
    repack(&volume, &mount);
    mount.kill();
    let from = world.backend_url("usb");

    // Of the newest state's two files, `pack` never arrived.
    let newest = world.folder("newest").cairn(&["recover", "--from", &from]);
    assert!(newest.stdout.starts_with("Recovered 1 file (1.4 MiB) into"), "{newest:?}");

    let whole = world.folder("whole").cairn(&["recover", "--whole", "--from", &from]).ok();
    assert!(whole.stdout.starts_with("Recovered 2 files (2.9 MiB)"), "{whole:?}");
    assert!(whole.stderr.contains("lost-files.txt lists the losses of the newest"), "{whole:?}");
}

#[test]
fn recovery_that_undoes_a_locally_synced_write_says_so() {
    for policy in ["level=LOCAL_DURABILITY", "level=PROGRESSIVE"] {
        let world = World::mountable();
        let volume = world.volume(&["usb"], &format!("min=1,target=2,{policy}"));
        let mount = whole_then_lagging(&volume);

        let mut pack = fs::File::create(mount.path("repository/pack")).unwrap();
        pack.write_all(&version(2)).and_then(|()| pack.sync_all()).unwrap();
        drop(pack);
        fs::remove_file(mount.path("repository/loose")).unwrap();
        volume.cairn(&["checkpoint", "--now"]).ok();
        mount.kill();

        let (_, run) = recover(&world, "newest", &[]);
        assert_eq!(run.fails(6, &["mixes moments"]).json()["mixed"], true, "{policy}");
    }
}

#[test]
fn whole_recovery_of_a_current_backend_is_the_newest_state() {
    let world = World::mountable();
    let volume = world.volume(&["usb"], "min=2,target=2");
    volume.disable_burst_points();
    let mount = whole_then_lagging(&volume);
    volume.cairn(&["queue", "resume", "--backend", "usb"]).ok();
    repack(&volume, &mount);
    mount.kill();

    let (whole, run) = recover(&world, "whole", &["--whole"]);
    assert_eq!(run.ok().json()["mixed"], false);
    assert_versions(
        &whole.mount_apart(&["--read-only"]).0,
        "repository",
        &[("index", 0), ("pack", 2)],
    );
}

#[test]
fn gc_leaves_a_lagging_backend_its_last_version_of_each_file() {
    for interval in ["restore_points.interval_s=300", "restore_points.interval_s=0"] {
        let world = World::mountable();
        let volume = world.volume(&["nas", "usb"], "min=2,target=3");
        volume.set(&[interval]);
        let mount = whole_then_lagging(&volume);
        for number in 2..5 {
            fs::write(mount.path("repository/index"), version(number)).unwrap();
        }
        volume.cairn(&["checkpoint", "--now"]).ok();
        volume.cairn(&["gc", "--run", "--no-grace"]).ok();
        mount.kill();
        fs::remove_dir_all(world.path("nas")).unwrap();

        let (recovered, run) = recover(&world, "recovered", &[]);
        assert_eq!(run.json()["unreadable"]["files"], 1, "{interval}");
        let (mount, _) = recovered.mount_apart(&["--take-over"]);
        recovered.cairn(&["backend", "remove", "nas", "--force"]).fails(6, &["index: rolled back"]);
        assert_versions(&mount, "repository", &[("index", 0), ("loose", 1)]);
    }
}

#[test]
fn whole_point_pins_data_only_on_its_backend_and_until_it_is_abandoned() {
    let world = World::mountable();
    let volume = world.volume(&["nas", "usb"], "min=2,target=3");
    let mount = whole_then_lagging(&volume);
    repack(&volume, &mount);
    let old_leaf = version(1)[..1 << 20].to_vec();
    let has_old_file = |backend: &str| find_stored(&world.path(backend), &old_leaf).is_some();

    volume.cairn(&["gc", "--run", "--no-grace"]).ok();
    assert_eq!([has_old_file("nas"), has_old_file("usb")], [false, true]);

    volume.cairn(&["gc", "--run", "--no-grace", "--backend", "usb", "--abandon-whole"]).ok();
    assert!(!has_old_file("usb"));
    assert_eq!(coverage(&volume, "usb")["whole"], Value::Null);
}

#[test]
fn whole_point_advances_while_a_file_changes_faster_than_it_is_uploaded() {
    let world = World::mountable();
    let urls = [world.backend_url("nas"), format!("{}&bandwidth=1MiB", world.backend_url("usb"))];
    let volume = world.volume_on(&urls, "min=2,target=3");
    volume.set(&["restore_points.interval_s=1", "checkpoint.delta_interval_s=1"]);
    let mount = volume.mount();

    let mut times = BTreeSet::new();
    let mut number = 0;
    let mut saved = None::<Instant>;
    wait_until("the whole point has advanced twice", || {
        // The upload of one version takes 1.4 s.
        if saved.is_none_or(|at| at.elapsed() >= Duration::from_millis(1300)) {
            saved = Some(Instant::now());
            number += 1;
            fs::write(mount.path("saved"), Random::new(100 + number).bytes(1_500_000)).unwrap();
            fs::rename(mount.path("saved"), mount.path("document")).unwrap();
        }
        times.extend(coverage(&volume, "usb")["whole"]["time"].as_str().map(str::to_owned));
        times.len() >= 3
    });

    let metrics = volume.cairn(&["stats"]).ok().stdout;
    assert!(
        metrics.contains("cairn_replication_whole_timestamp_seconds{backend=\"usb\"} 1"),
        "{metrics}"
    );

    mount.kill();
    fs::remove_dir_all(world.path("nas")).unwrap();

    let (whole, run) = recover(&world, "whole", &["--whole"]);
    run.ok();
    let document = fs::read(whole.mount_apart(&["--read-only"]).0.path("document")).unwrap();
    assert!((1..=number).any(|number| document == Random::new(100 + number).bytes(1_500_000)));
}

/// Creates a volume whose backend `usb` has room for 20 MiB.
fn with_small_backend(world: &World) -> Volume<'_> {
    let urls = [world.backend_url("nas"), format!("{}&capacity=20MiB", world.backend_url("usb"))];
    let volume = world.volume_on(&urls, "min=2,target=3");
    volume.set(&["restore_points.interval_s=1", "replication.probe_interval_s=1"]);
    volume
}

fn await_whole_with(volume: &Volume<'_>, bytes: u64) {
    wait_until("the backend is whole", || {
        volume.cairn(&["sync"]).ok();
        !coverage(volume, "usb")["whole"].is_null()
    });
    wait_until("the backend has counted its data", || {
        volume.status()["backends"][2]["used_bytes"].as_u64() >= Some(bytes)
    });
}

fn has_whole_point_alarm(volume: &Volume<'_>) -> bool {
    volume.status()["alarms"].to_string().contains("usb/whole_point")
}

/// Waits for that alarm. A restore point that has caught a file while it was being written keeps
/// that version in the queue, where it would count as present data, so the points are removed.
fn await_whole_point_alarm(volume: &Volume<'_>) {
    wait_until("the alarm is raised", || {
        volume.cairn(&["gc", "--run", "--no-grace", "--backend", "local"]).may_fail();
        has_whole_point_alarm(volume)
    });
}

#[test]
fn full_backend_keeps_its_whole_state_and_raises_an_alarm() {
    let world = World::mountable();
    let volume = with_small_backend(&world);
    let mount = volume.mount();
    let film = |number| Random::new(number).bytes(12_000_000);
    fs::write(mount.path("film"), film(0)).unwrap();
    await_whole_with(&volume, 12_000_000);

    fs::write(mount.path("film"), film(1)).unwrap();
    await_whole_point_alarm(&volume);
    volume.cairn(&["gc", "--run", "--no-grace"]).ok();
    assert_eq!(coverage(&volume, "usb")["whole"]["waiting_files"], 1);
    let status = volume.cairn(&["status"]).ok().stdout;
    assert!(status.contains("no room") && status.contains("--abandon-whole"), "{status}");

    // Giving up the old state would not make room for both films.
    fs::write(mount.path("sequel"), film(2)).unwrap();
    wait_until("the advice has ended", || !has_whole_point_alarm(&volume));
    fs::remove_file(mount.path("sequel")).unwrap();
    await_whole_point_alarm(&volume);

    volume.cairn(&["gc", "--run", "--no-grace", "--backend", "usb", "--abandon-whole"]).ok();
    wait_until("the backend is whole again", || {
        coverage(&volume, "usb")["whole"]["waiting_files"] == 0
    });
    assert!(!has_whole_point_alarm(&volume));
}

#[test]
fn abandoning_a_whole_state_keeps_the_point_before_a_mass_change() {
    let world = World::mountable();
    let volume = with_small_backend(&world);
    let mount = volume.mount();
    let document = |number| Random::new(number).bytes(300_000);
    let write_all = |first: u64| {
        for number in 0..40 {
            fs::write(mount.path(&number.to_string()), document(first + number)).unwrap();
        }
    };
    write_all(0);
    await_whole_with(&volume, 12_000_000);
    write_all(100);
    wait_until("the point is held", || !volume.status()["safety"]["holds"].is_null());
    let point = volume.status()["safety"]["holds"][0]["name"].as_str().unwrap().to_owned();

    let gc =
        volume.cairn(&["gc", "--run", "--no-grace", "--backend", "usb", "--abandon-whole"]).ok();
    assert!(gc.stderr.contains(&point), "{gc:?}");
    wait_until("the backend has the present files", || coverage(&volume, "usb")["files"] == 40);
    volume.cairn(&["restore", "/", "--at", &point]).ok();
    assert!(
        (0..40)
            .all(|number| fs::read(mount.path(&number.to_string())).unwrap() == document(number))
    );
}

#[test]
fn dashboard_gives_the_whole_state_of_a_backend() {
    let world = World::mountable();
    let volume = world.volume(&["usb"], "min=2,target=2");
    let site = HttpMount::new(&volume);
    fs::write(site.mount.path("first"), version(0)).unwrap();
    wait_until("the backend is whole", || !coverage(&volume, "usb")["whole"].is_null());
    volume.cairn(&["queue", "pause", "--backend", "usb"]).ok();
    fs::write(site.mount.path("second"), version(1)).unwrap();

    let browser = Browser { site: &site, cookie: site.sign_in(&site.viewer) };
    wait_until("the overview has the new file", || {
        browser.page("/").contains("1 newer file is waiting")
    });
    assert_has(&browser.page("/"), "It restores everything as of");
}

/// Changes the start of a file durably, and returns it still open.
fn patch(mount: &Mount<'_>, name: &str) -> fs::File {
    let file = fs::File::options().write(true).open(mount.path(name)).unwrap();
    file.write_all_at(b"synced", 0).unwrap();
    file.sync_all().unwrap();
    file
}

/// Loses the machine and `nas` while `name` is open with a synced change. The backend `usb` has that
/// change in its journal, but lacks the second version of `repository/index`.
fn lose_with_open_file(world: &World, name: &str) {
    let volume = world.volume(&["nas", "usb"], "min=2,target=3");
    volume.disable_burst_points();
    let mount = volume.mount();
    fs::create_dir(mount.path("repository")).unwrap();
    fs::write(mount.path("repository/index"), version(0)).unwrap();
    fs::write(mount.path("repository/loose"), version(1)).unwrap();
    wait_until("the backend is whole", || {
        volume.cairn(&["sync"]).ok();
        let usb = coverage(&volume, "usb");
        usb["complete"] == true && !usb["whole"].is_null()
    });
    volume.cairn(&["sync"]).ok();

    // A paused backend would get no patches either.
    volume.cairn(&["backend", "set", "usb", "bandwidth=50KiB"]).ok();
    fs::write(mount.path("repository/index"), Random::new(2).bytes(12_000_000)).unwrap();
    let open = patch(&mount, name);
    assert_eq!(volume.status()["safety"]["journal_files"], 1);
    wait_until("the backend has the change", || coverage(&volume, "usb")["checkpoint"] == true);
    mount.kill();
    drop(open);
    fs::remove_dir_all(world.path("nas")).unwrap();
}

#[test]
fn open_file_without_its_base_goes_back_too() {
    let world = World::mountable();
    lose_with_open_file(&world, "repository/index");

    let (whole, run) = recover(&world, "whole", &["--whole"]);
    run.ok();
    assert_versions(
        &whole.mount_apart(&["--read-only"]).0,
        "repository",
        &[("index", 0), ("loose", 1)],
    );

    let (newest, run) = recover(&world, "newest", &[]);
    run.fails(6, &["mixes moments"]);
    newest.cairn(&["backend", "remove", "nas", "--force"]).fails(6, &["index: rolled back"]);
    let (mount, _) = newest.mount_apart(&["--take-over"]);
    assert_versions(&mount, "repository", &[("index", 0), ("loose", 1)]);
    mount.umount().ok();
}

#[test]
fn whole_recovery_keeps_the_journaled_writes_of_the_newest_state() {
    let world = World::mountable();
    lose_with_open_file(&world, "repository/loose");

    let (whole, run) = recover(&world, "whole", &["--whole"]);
    let undo = run.ok().json()["restored"]["undo"].as_str().unwrap().to_owned();
    let (mount, _) = whole.mount_apart(&["--take-over"]);
    whole.cairn(&["gc", "--run", "--backend", "local"]).ok();

    whole.cairn(&["restore", "repository/loose", "--at", &undo]).ok();
    let expected = [b"synced", &version(1)[6..]].concat();
    assert!(fs::read(mount.path("repository/loose")).unwrap() == expected);
}

#[test]
fn whole_backend_stays_until_its_successor_is_whole() {
    let world = World::mountable();
    let urls = [world.backend_url("nas"), format!("{}&complete=1", world.backend_url("usb"))];
    let volume = world.volume_on(&urls, "min=2,target=2");
    let mount = whole_then_lagging(&volume);
    for name in ["index", "loose"] {
        fs::write(mount.path(&format!("repository/{name}")), version(2)).unwrap();
    }

    let slow = format!("{}&bandwidth=20KiB", world.backend_url("new"));
    volume.cairn(&["backend", "replace", "usb", &slow]).ok();
    wait_until("the successor has the metadata", || coverage(&volume, "new")["checkpoint"] == true);
    volume.cairn(&["checkpoint", "--now"]).ok();
    assert!(!coverage(&volume, "usb").is_null());

    volume.cairn(&["backend", "set", "new", "bandwidth="]).ok();
    wait_until("the replacement has ended", || volume.status()["moves"] == serde_json::json!([]));
    assert_eq!(coverage(&volume, "new")["files"], 2);
}

/// Patches a file durably, and keeps it open until its standard input ends. A descriptor of the test's
/// own would be closed, and so acknowledged again, by each command that the test starts.
fn start_image_writer(world: &World, path: &str) -> Child {
    let script = "
import os, sys
image = os.open(sys.argv[1], os.O_RDWR)
for offset in range(0, os.fstat(image).st_size, 100_000):
    os.pwrite(image, b'synced', offset)
    os.fsync(image)
print(flush=True)
sys.stdin.read()";
    let mut command = world.command("python3");
    command.args(["-c", script, path]).stdin(Stdio::piped()).stdout(Stdio::piped());

    let mut writer = command.spawn().unwrap();
    writer.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    writer
}

#[test]
fn new_backend_counts_only_with_the_journaled_writes() {
    for replaces in [true, false] {
        let world = World::mountable();
        let volume = world.volume(&["b"], "min=2,target=2");
        let mount = volume.mount();
        let mut expected = Random::new(1).bytes(20_000_000);
        fs::write(mount.path("image"), &expected).unwrap();
        volume.cairn(&["sync"]).ok();
        for offset in (0..expected.len()).step_by(100_000) {
            expected[offset..offset + 6].copy_from_slice(b"synced");
        }
        let mut writer = start_image_writer(&world, &mount.text("image"));
        // With the writes in a restore point, the end of their chain is the only change that follows.
        let points = || fs::read_dir(mount.path(".restore-points")).map_or(0, Iterator::count);
        let before = points();
        wait_until("a point has the writes", || points() > before);
        wait_until("its data is replicated", || volume.status()["queue"]["pending"] == 0);

        let url = world.backend_url("new");
        if replaces {
            volume.cairn(&["backend", "replace", "b", &url, "--wait"]).ok();
        } else {
            volume.cairn(&["backend", "add", &format!("{url}&complete=1")]).ok();
            wait_until("it is complete", || coverage(&volume, "new")["complete"] == true);
        }
        wait_until("the state is ok", || volume.status()["state"] == "ok");
        mount.kill();
        drop(writer.stdin.take());
        writer.wait().unwrap();

        let recovered = world.recover_without(&["b"], "new", "recovered");
        let (mount, _) = recovered.mount_apart(&["--read-only"]);
        assert!(fs::read(mount.path("image")).unwrap() == expected, "replaces: {replaces}");
    }
}
