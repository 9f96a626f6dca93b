//! Tests that the listed restore points keep their data, and that mass changes get a hold.

use std::fs;
use std::time::Duration;

use crate::replication::cache::cache;
use crate::support::{Mount, Random, Volume, World, faketime_library, run, wait_until};

const FILES: u64 = 8;

/// Smaller files would stay in the active pack after a collection.
pub(super) fn photo(number: u64) -> Vec<u8> {
    Random::new(number).bytes(1_500_000)
}

/// Writes and deletes a directory, and returns the automatic restore point that has it.
fn delete_photos(volume: &Volume<'_>, mount: &Mount<'_>) -> String {
    fs::create_dir(mount.path("photos")).unwrap();
    for number in 0..FILES {
        fs::write(mount.path(&format!("photos/{number}")), photo(number)).unwrap();
    }
    volume.cairn(&["sync"]).ok();

    let point = point_with(mount, &format!("photos/{}", FILES - 1), &photo(FILES - 1));
    fs::remove_dir_all(mount.path("photos")).unwrap();
    point
}

/// Waits for a restore point in which `path` has these bytes, and returns its name.
pub(super) fn point_with(mount: &Mount<'_>, path: &str, bytes: &[u8]) -> String {
    let mut found = None;
    wait_until("a point has the file", || {
        let mut points =
            fs::read_dir(mount.path(".restore-points")).into_iter().flatten().flatten();
        let has_file = |point: &fs::DirEntry| {
            fs::read(point.path().join(path)).is_ok_and(|data| data == bytes)
        };
        found = points.find(has_file);
        found.is_some()
    });
    found.unwrap().file_name().into_string().unwrap()
}

#[track_caller]
fn assert_restores(volume: &Volume<'_>, mount: &Mount<'_>, point: &str) {
    volume.cairn(&["restore", "photos", "--at", point]).ok();
    for number in 0..FILES {
        assert!(fs::read(mount.path(&format!("photos/{number}"))).unwrap() == photo(number));
    }
}

#[test]
fn point_keeps_its_data_while_the_machine_is_off() {
    let library = faketime_library();
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount();
    let point = delete_photos(&volume, &mount);
    volume.cairn(&["gc", "--run"]).ok();
    mount.umount().ok();

    for days in ["+12d", "+14d", "+16d"] {
        let mut gc = world.command(env!("CARGO_BIN_EXE_cairn"));
        gc.args(["gc", "--run", "--volume", &volume.text()]).env("LD_PRELOAD", &library);
        gc.envs([("FAKETIME", days), ("DONT_FAKE_MONOTONIC", "1"), ("NO_FAKE_STAT", "1")]);
        run(gc, Duration::from_mins(2)).ok();
    }
    assert_restores(&volume, &volume.mount(), &point);
}

#[test]
fn replacing_a_backend_moves_the_data_of_the_points() {
    let world = World::mountable();
    let volume = world.volume(&["old"], "min=2,target=2");
    let mount = volume.mount();
    let point = delete_photos(&volume, &mount);
    volume.cairn(&["gc", "--run", "--backend", "local"]).ok();

    let loss = volume.cairn(&["--json", "simulate-loss", "old"]).json();
    assert_eq!(loss["lost_versions"], FILES, "{loss}");
    volume.cairn(&["backend", "remove", "old"]).fails(5, &["restore point", "--force"]);

    volume.cairn(&["backend", "replace", "old", &world.backend_url("new"), "--wait"]).ok();
    fs::remove_dir_all(world.path("old")).unwrap();
    assert_restores(&volume, &mount, &point);
}

#[test]
fn replacing_a_dead_backend_fails_if_versions_are_lost() {
    let world = World::mountable();
    let volume = world.volume(&["old"], "min=2,target=2");
    volume.probe_often();
    let mount = volume.mount();
    delete_photos(&volume, &mount);
    volume.cairn(&["gc", "--run", "--backend", "local"]).ok();
    fs::rename(world.path("old"), world.path("away")).unwrap();
    // The replacement waits for those versions until the grace period ends.
    volume.cairn(&["config", "set", "replication.grace_s=1"]).ok();
    wait_until("the backend is presumed lost", || {
        volume.status()["backends"][1]["copies_count"] == false
    });

    let replace = ["backend", "replace", "old", &world.backend_url("new"), "--wait"];
    volume.cairn(&replace).fails(6, &["the restore points lose"]);
}

#[test]
fn data_of_points_stays_local_while_its_disk_is_away() {
    let world = World::mountable();
    let url = format!("{}&removable=1", world.backend_url("usb"));
    let volume = world.volume_on(&[url], "min=2,target=2");
    let mount = volume.mount();
    let point = delete_photos(&volume, &mount);
    volume.cairn(&["backend", "eject", "usb"]).ok();
    fs::rename(world.path("usb"), world.path("drawer")).unwrap();

    volume.cairn(&["gc", "--run", "--backend", "local"]).ok();
    assert_restores(&volume, &mount, &point);
}

#[test]
fn restore_skips_and_names_what_it_cannot_reach() {
    let world = World::mountable();
    let volume = world.volume(&["usb"], "min=2,target=2");
    let mount = volume.mount();
    let point = delete_photos(&volume, &mount);
    fs::create_dir(mount.path("photos")).unwrap();
    fs::write(mount.path("photos/0"), "newer").unwrap();
    volume.cairn(&["gc", "--run", "--backend", "local"]).ok();

    fs::rename(world.path("usb"), world.path("drawer")).unwrap();
    volume.cairn(&["restore", "photos", "--at", &point]).fails(6, &["usb", "/photos/0"]);
    assert_eq!(fs::read(mount.path("photos/0")).unwrap(), b"newer");
    assert_eq!(fs::read_dir(mount.path("photos")).unwrap().count(), 1);

    let outside = ["restore", &mount.text("photos"), "--at", &point, "--to", &world.text("copy")];
    world.cairn(&outside).fails(6, &["usb", "/photos/0"]);
    for entry in fs::read_dir(world.path("copy")).unwrap().flatten() {
        let number = entry.file_name().to_str().unwrap().parse().unwrap();
        assert!(fs::read(entry.path()).unwrap() == photo(number), "{entry:?} is truncated");
    }

    fs::rename(world.path("drawer"), world.path("usb")).unwrap();
    volume.cairn(&["backend", "recover", "usb"]).ok();
    assert_restores(&volume, &mount, &point);
}

#[test]
fn trash_restore_goes_on_past_what_it_cannot_reach() {
    let world = World::mountable();
    let volume = world.volume(&["usb"], "min=2,target=2");
    let mount = volume.mount();
    delete_photos(&volume, &mount);
    volume.cairn(&["gc", "--run", "--backend", "local"]).ok();
    fs::create_dir(mount.path("photos")).unwrap();
    fs::write(mount.path("photos/last"), photo(FILES)).unwrap();
    point_with(&mount, "photos/last", &photo(FILES));
    fs::remove_dir_all(mount.path("photos")).unwrap();
    mount.umount().ok();

    fs::rename(world.path("usb"), world.path("drawer")).unwrap();
    let mount = volume.mount();
    let restore = ["trash", "restore", "photos"];
    volume.cairn(&restore).fails(6, &["8 files cannot be read", "photos/0", "photos/7"]);
    assert!(fs::read(mount.path("photos/last")).unwrap() == photo(FILES));
    assert_eq!(fs::read_dir(mount.path("photos")).unwrap().count(), 1);
}

#[test]
fn snapshot_restore_skips_and_names_what_it_cannot_reach() {
    let world = World::mountable();
    let volume = world.volume(&["usb"], "min=2,target=2");
    let mount = volume.mount();
    fs::write(mount.path("photo"), photo(0)).unwrap();
    fs::write(mount.path("empty"), "").unwrap();
    volume.cairn(&["snapshot", "create", "saved"]).ok();
    volume.cairn(&["sync"]).ok();
    mount.kill();

    let recovered = world.folder("recovered");
    let url = world.backend_url("usb");
    recovered
        .cairn(&["recover", "--from", &url, "--local-role", "cache", "--cache-size", "64MiB"])
        .ok();
    let (mount, _) = recovered.mount_apart(&["--take-over"]);
    fs::rename(world.path("usb"), world.path("drawer")).unwrap();

    let restore = |path, to| recovered.cairn(&["snapshot", "restore", "saved", path, "--to", to]);
    restore("/", "/copy").fails(6, &["usb", "photo"]);
    assert!(mount.path("copy/empty").exists() && !mount.path("copy/photo").exists());
    restore("/photo", "/single").fails(6, &["usb", "unreachable"]);
}

#[test]
fn point_before_a_mass_change_gets_the_copies_of_its_policy() {
    let document = |number: u64| Random::new(number).bytes(30_000);
    for (policy, setting) in [("min=2,target=3", ""), ("min=2,target=2", "&complete=1")] {
        let world = World::mountable();
        let volume = world.volume(&["old"], policy);
        let mount = volume.mount();
        for number in 0..40 {
            fs::write(mount.path(&number.to_string()), document(number)).unwrap();
        }

        point_with(&mount, "39", &document(39));
        for number in 0..40 {
            fs::write(mount.path(&number.to_string()), format!("encrypted {number}")).unwrap();
        }

        wait_until("the point is held", || !volume.status()["safety"]["holds"].is_null());
        let point = volume.status()["safety"]["holds"][0]["name"].as_str().unwrap().to_owned();
        volume.cairn(&["gc", "--run", "--backend", "local"]).ok();
        let versions_only_on_old =
            || volume.cairn(&["--json", "simulate-loss", "old"]).json()["lost_versions"].as_u64();
        assert!(versions_only_on_old() >= Some(20));

        volume.cairn(&["backend", "add", &format!("{}{setting}", world.backend_url("new"))]).ok();
        wait_until("the new backend has the versions", || versions_only_on_old() <= Some(0));
        assert_eq!(volume.status()["pins"]["total"], 40);
        volume.cairn(&["sync"]).ok();
        volume.cairn(&["checkpoint", "--now"]).ok();
        mount.kill();

        let recovered = world.recover_without(&["old"], "new", "recovered");
        let (mount, _) = recovered.mount_apart(&["--read-only"]);
        for number in 0..40 {
            let path = mount.path(&format!(".restore-points/{point}/{number}"));
            assert!(fs::read(path).unwrap() == document(number), "{policy}");
        }
    }
}

#[test]
fn held_and_restored_versions_are_replicated_at_once() {
    for verb in ["hold", "restore"] {
        let world = World::mountable();
        let volume = world.volume(&["b"], "min=2,target=2");
        let mount = volume.mount();
        let point = delete_photos(&volume, &mount);
        volume.cairn(&["gc", "--run", "--backend", "local"]).ok();

        match verb {
            "hold" => volume.cairn(&["snapshot", "hold", &point]).ok(),
            _ => volume.cairn(&["restore", "photos", "--at", &point]).ok(),
        };
        wait_until("the versions have both copies", || {
            let status = volume.status();
            status["queue"]["pending"] == 0 && status["pins"]["at_target"] == FILES
        });
    }
}

#[test]
fn held_version_that_only_a_cache_has_is_replicated() {
    let world = World::mountable();
    let volume = cache(&world, &["b"], "min=1,target=1,level=LOCAL_DURABILITY", "64MiB");
    let mount = volume.mount();
    volume.cairn(&["queue", "pause"]).ok();
    fs::write(mount.path("photo"), photo(0)).unwrap();
    let point = point_with(&mount, "photo", &photo(0));
    fs::write(mount.path("photo"), photo(1)).unwrap();
    point_with(&mount, "photo", &photo(1));

    volume.cairn(&["queue", "resume"]).ok();
    volume.cairn(&["snapshot", "hold", &point]).ok();
    wait_until("the backend has both versions", || {
        volume.cairn(&["--json", "simulate-loss", "b"]).json()["lost_versions"] == 1
    });
    volume.cairn(&["checkpoint", "--now"]).ok();
    mount.kill();

    let (mount, _) = world.recover_without(&[], "b", "recovered").mount_apart(&["--read-only"]);
    assert!(fs::read(mount.path(&format!(".restore-points/{point}/photo"))).unwrap() == photo(0));
}

#[test]
fn damage_that_is_spread_over_several_mounts_gets_a_hold() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2,wait_on=fsync");
    let mut mount = volume.mount();
    for number in 0..100 {
        fs::write(mount.path(&number.to_string()), number.to_string()).unwrap();
    }
    point_with(&mount, "99", b"99");

    for round in 0..3 {
        assert_eq!(volume.status()["safety"]["holds"], serde_json::Value::Null);
        for number in round * 10..(round + 1) * 10 {
            fs::write(mount.path(&number.to_string()), format!("encrypted {number}")).unwrap();
        }
        mount.umount().ok();
        mount = volume.mount();
    }

    wait_until("the point is held", || volume.status()["safety"]["holds"][0]["lost_files"] == 30);
    wait_until("the state is ok", || volume.status()["state"] == "ok");
    let point = volume.status()["safety"]["holds"][0]["name"].as_str().unwrap().to_owned();
    assert!(volume.cairn(&["status"]).ok().stdout.contains(&point));
    volume.cairn(&["restore", "/", "--at", &point]).ok();
    assert_eq!(fs::read(mount.path("0")).unwrap(), b"0");
}

#[test]
fn build_directory_does_not_pile_up_holds() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1");
    let mount = volume.mount();
    let holds = || volume.status()["safety"]["holds"].as_array().map_or(0, Vec::len);

    for build in 0..5 {
        for number in 0..40 {
            fs::write(mount.path(&number.to_string()), format!("{build} {number}")).unwrap();
        }
        point_with(&mount, "39", format!("{build} 39").as_bytes());
        // This judges the points before it lets any expire.
        volume.cairn(&["gc", "--run"]).ok();
    }
    assert!((1..=2).contains(&holds()), "{} holds", holds());
}
