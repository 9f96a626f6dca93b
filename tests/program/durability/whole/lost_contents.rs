//! Tests of contents that exist nowhere, and of the exit code of a recovery that lacks some.

use std::fs;
use std::io::Write;

use serde_json::json;

use super::{coverage, recover, repack, version, whole_then_lagging};
use crate::support::{Mount, Volume, World, data_bytes, find_stored, wait_until};

const POLICY: &str = "min=2,target=2";

/// Saves the present state as the snapshot `manual`, and as a scheduled one.
fn take_snapshots(volume: &Volume<'_>) {
    volume.cairn(&["snapshot", "create", "manual"]).ok();
    volume
        .cairn(&["schedule", "add", "daily", "snapshot", "--every", "1d", "--keep-daily", "9"])
        .ok();
    wait_until("the schedule has run", || snapshots(volume).len() == 2);
    volume.cairn(&["checkpoint", "--now"]).ok();
}

fn snapshots(volume: &Volume<'_>) -> Vec<serde_json::Value> {
    let listing = volume.cairn(&["--json", "snapshot", "ls"]).ok().json();
    listing["snapshots"].as_array().unwrap().clone()
}

fn incomplete_count(volume: &Volume<'_>) -> usize {
    snapshots(volume).iter().filter(|snapshot| snapshot["incomplete"] == true).count()
}

fn await_ok(volume: &Volume<'_>) {
    wait_until("the state is ok", || volume.status()["state"] == "ok");
}

/// Asserts that both collectors run, and that `usb` gets a whole state with a new file.
fn assert_nothing_is_held_up(world: &World, volume: &Volume<'_>, mount: &Mount<'_>) {
    let before = coverage(volume, "usb")["whole"]["time"].clone();
    let is_stored = || find_stored(&world.path("usb"), &version(6)[..4096]).is_some();
    fs::write(mount.path("temporary"), version(6)).unwrap();
    // Files that are uploaded together share a pack, and one that is half alive is not compacted.
    wait_until("the first file is stored", is_stored);
    fs::write(mount.path("note"), version(7)).unwrap();
    fs::remove_file(mount.path("temporary")).unwrap();
    wait_until("the whole state advances", || {
        volume.cairn(&["gc", "--run", "--no-grace"]).may_fail();
        let time = coverage(volume, "usb")["whole"]["time"].clone();
        time.is_string() && time != before
    });

    wait_until("the garbage is deleted", || {
        volume.cairn(&["gc", "--run", "--no-grace", "--backend", "local"]).ok();
        volume.cairn(&["gc", "--run", "--no-grace", "--backend", "usb"]).ok();
        !is_stored()
    });
}

#[test]
fn snapshot_of_unsent_data_holds_up_nothing_after_a_recovery() {
    for role in [&[][..], &["--local-role", "cache", "--cache-size", "64MiB"]] {
        let world = World::mountable();
        let volume = world.volume(&["usb"], "min=1,target=2,wait_on=fsync");
        let mount = whole_then_lagging(&volume);
        fs::write(mount.path("video"), version(2)).unwrap();
        take_snapshots(&volume);
        mount.kill();

        let (recovered, run) = recover(&world, "recovered", &[&["--whole"], role].concat());
        let run = run.ok();
        assert_eq!(run.json()["incomplete_snapshots"].as_array().unwrap().len(), 2, "{run:?}");
        assert!(run.stderr.contains("their files): manual, daily-"), "{run:?}");
        assert_eq!(incomplete_count(&recovered), 2);
        assert!(recovered.cairn(&["fsck"]).ok().stdout.contains("snapshot manual is incomplete"));

        recovered.cairn(&["policy", "set", "min=1,target=1"]).ok();
        if role.is_empty() {
            recovered.cairn(&["policy", "set", POLICY]).ok();
        }
        let (mount, _) = recovered.mount_apart(&[]);
        recovered.cairn(&["config", "confirm"]).ok();
        // The schedule runs at once, and its snapshot must not keep the file that is to be garbage.
        wait_until("the schedule has run again", || {
            snapshots(&recovered).iter().any(|snapshot| snapshot["incomplete"] != true)
        });
        assert_nothing_is_held_up(&world, &recovered, &mount);
        recovered.cairn(&["sync"]).ok();
        recovered.cairn(&["heal", "--wait"]).ok();
        await_ok(&recovered);

        // Writing the same data again completes the snapshots.
        fs::write(mount.path("again"), version(2)).unwrap();
        recovered.cairn(&["sync"]).ok();
        assert_eq!(incomplete_count(&recovered), 0);
        assert!(fs::read(mount.path(".snapshots/manual/video")).unwrap() == version(2));
        recovered.cairn(&["fsck", "--deep"]).ok();
    }
}

/// Recovers from `usb` while `other`, which alone has the file `video`, is away.
fn recover_without_other(world: &World, is_video_deleted: bool) -> (Volume<'_>, Mount<'_>) {
    let volume = world.volume(&["usb", "other"], "min=2,target=3");
    let mount = whole_then_lagging(&volume);
    fs::write(mount.path("video"), version(2)).unwrap();
    take_snapshots(&volume);
    if is_video_deleted {
        fs::remove_file(mount.path("video")).unwrap();
    }
    volume.cairn(&["checkpoint", "--now"]).ok();
    mount.kill();
    fs::rename(world.path("other"), world.path("away")).unwrap();

    let (recovered, run) = recover(world, "recovered", &[]);
    assert_eq!(run.recovered().json()["incomplete_snapshots"], json!([]));
    recovered.cairn(&["policy", "set", POLICY]).ok();
    let (mount, _) = recovered.mount_apart(&[]);
    // The schedule would add a snapshot.
    recovered.cairn(&["config", "confirm", "--discard"]).ok();
    (recovered, mount)
}

#[test]
fn loss_waits_for_every_backend_and_ends_with_a_later_one() {
    let world = World::mountable();
    let (volume, mount) = recover_without_other(&world, true);
    volume.cairn(&["gc", "--run", "--backend", "local"]).may_fail();
    assert_eq!(incomplete_count(&volume), 0);

    volume.cairn(&["backend", "remove", "other", "--force"]).ok();
    assert_eq!(incomplete_count(&volume), 2);
    assert_nothing_is_held_up(&world, &volume, &mount);
    await_ok(&volume);
    mount.umount().ok();

    let (mount, _) = volume.mount_apart(&[]);
    fs::rename(world.path("away"), world.path("other")).unwrap();
    volume.cairn(&["backend", "add", &world.backend_url("other")]).ok();
    wait_until("the snapshots are complete", || incomplete_count(&volume) == 0);
    assert!(fs::read(mount.path(".snapshots/manual/video")).unwrap() == version(2));
    await_ok(&volume);
    volume.cairn(&["fsck", "--deep"]).ok();
}

#[test]
fn lost_file_is_reported_until_it_is_deleted_but_holds_up_nothing() {
    let world = World::mountable();
    let (volume, mount) = recover_without_other(&world, false);
    volume.cairn(&["backend", "remove", "other", "--force"]).fails(6, &["/video"]);

    assert_nothing_is_held_up(&world, &volume, &mount);
    assert!(volume.conditions().contains(&"unreadable_files".to_owned()));
    assert!(volume.cairn(&["pin", "ls", "--state", "below_min"]).ok().stdout.contains("/video"));
    assert_eq!(incomplete_count(&volume), 2);

    fs::remove_file(mount.path("video")).unwrap();
    await_ok(&volume);
    assert_eq!(incomplete_count(&volume), 2);
    volume.cairn(&["fsck", "--deep"]).ok();
}

#[test]
fn recovery_with_unreadable_files_fails() {
    let world = World::mountable();
    let urls = ["usb", "other"].map(|name| format!("{}&complete=0", world.backend_url(name)));
    let volume = world.volume_on(&urls, POLICY);
    let mount = volume.mount();
    for number in 0..12 {
        fs::write(mount.path(&format!("f{number}")), version(number)).unwrap();
    }
    mount.umount().ok();
    assert!(data_bytes(&world.path("other")) > 1_000_000);
    fs::rename(world.path("other"), world.path("away")).unwrap();

    for (folder, words) in [("newest", &[][..]), ("whole", &["--whole"]), ("full", &["--full"])] {
        recover(&world, folder, words).1.fails(4, &["cannot be read from the reachable"]);
    }

    let options = cairnfs::RecoverOptions {
        from: world.backend_url("usb"),
        volume_id: None,
        local: cairnfs::LocalChange::default(),
    };
    let failure = cairnfs::Volume::recover(&world.path("library"), &options).unwrap_err();
    assert!(failure.message.contains("cannot be read"), "{failure}");
}

#[test]
fn beginning_of_a_file_is_replayed_only_once_every_backend_has_answered() {
    let world = World::mountable();
    let volume = world.volume(&["usb", "other"], "min=2,target=3,wait_on=fsync");
    let mount = volume.mount();
    let mut log = fs::File::create(mount.path("log")).unwrap();
    for _ in 0..3 {
        log.write_all(b"line").and_then(|()| log.sync_all()).unwrap();
    }
    volume.cairn(&["queue", "pause"]).ok();
    log.write_all(b"tail").unwrap();
    drop(log);
    volume.cairn(&["checkpoint", "--now"]).ok();
    mount.kill();
    fs::rename(world.path("other"), world.path("away")).unwrap();

    let (recovered, run) = recover(&world, "recovered", &[]);
    let report = run.recovered().json();
    assert_eq!(report["earlier"]["files"], 0, "{report}");
    assert_eq!(report["unreadable"]["files"], 1, "{report}");

    recovered.cairn(&["backend", "remove", "other", "--force"]).fails(6, &["/log: rolled back"]);
    let (mount, _) = recovered.mount_apart(&[]);
    assert_eq!(fs::read_to_string(mount.path("log")).unwrap(), "linelineline");
}

#[test]
fn report_counts_the_files_after_the_rollback() {
    let world = World::mountable();
    let volume = world.volume(&["usb"], POLICY);
    let mount = whole_then_lagging(&volume);
    repack(&volume, &mount);
    mount.kill();

    for (folder, words, files) in [("newest", &[][..], 1), ("whole", &["--whole"], 2)] {
        let report = recover(&world, folder, words).1.json();
        assert_eq!(report["files"], files, "{report}");
        assert_eq!(report["readable_files"], files, "{report}");
        assert_eq!(report["bytes"], files * version(0).len(), "{report}");
    }
}

#[test]
fn deferred_rollback_holds_the_whole_state() {
    let world = World::mountable();
    let volume = world.volume(&["usb", "other"], "min=2,target=3");
    let mount = whole_then_lagging(&volume);
    fs::write(mount.path("repository/index"), version(3)).unwrap();
    repack(&volume, &mount);
    mount.kill();
    fs::rename(world.path("other"), world.path("away")).unwrap();

    let (recovered, run) = recover(&world, "recovered", &[]);
    let whole = run.json()["whole"]["name"].as_str().unwrap().to_owned();
    recovered.cairn(&["snapshot", "release", &whole]).ok();
    recovered.cairn(&["backend", "remove", "other", "--force"]).fails(6, &["mix moments", &whole]);

    let events = recovered.cairn(&["events", "--kind", "write_lost"]).ok().stdout;
    assert!(events.contains("mix moments") && events.contains(&whole), "{events}");
    assert!(
        snapshots(&recovered).iter().any(|point| point["name"] == whole && point["held"] == true)
    );
}
