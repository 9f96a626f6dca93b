//! Tests of restore points and whole states on a local store or a backend that runs out of space.

use std::fs;

use serde_json::Value;

use super::point_data::{photo, point_with};
use crate::replication::cache::cache;
use crate::resources::full_disk::Disk;
use crate::support::{Mount, Random, Volume, World, wait_until};

const MIB: u64 = 1 << 20;

fn film(number: u64) -> Vec<u8> {
    Random::new(number).bytes(12_000_000)
}

fn volume_on_disk<'w>(world: &'w World, disk: &Disk, words: &[&str]) -> Volume<'w> {
    let volume = Volume { world, dir: disk.at.join("volume") };
    volume.cairn(&[&["init", "--policy", "min=1,target=2"], words].concat()).ok();
    volume.set(&["store.pack_bytes=4MiB"]);
    volume
}

/// Saves `count` versions of a file while nothing is uploaded. Returns the points of all but the last.
fn save_unsent_versions(volume: &Volume<'_>, mount: &Mount<'_>, count: u64) -> Vec<String> {
    volume.cairn(&["queue", "pause"]).ok();
    let save = |number| {
        fs::write(mount.path("film"), film(number)).unwrap();
        point_with(mount, "film", &film(number))
    };
    let mut points: Vec<String> = (0..count).map(save).collect();
    points.pop();
    points
}

fn is_listed(mount: &Mount<'_>, point: &str) -> bool {
    fs::read_dir(mount.path(".restore-points"))
        .unwrap()
        .flatten()
        .any(|one| one.file_name() == point)
}

#[track_caller]
fn assert_films(mount: &Mount<'_>, points: &[String]) {
    for (number, point) in (0..).zip(points) {
        assert!(is_listed(mount, point), "{point}");
        let path = mount.path(&format!(".restore-points/{point}/film"));
        assert!(fs::read(path).unwrap() == film(number), "{point}");
    }
}

fn versions_only_on(volume: &Volume<'_>, id: &str) -> u64 {
    volume.cairn(&["--json", "simulate-loss", id]).json()["lost_versions"].as_u64().unwrap_or(0)
}

#[test]
fn full_disk_uploads_the_versions_that_only_it_has() {
    let world = World::mountable();
    let disk = Disk::new(&world, "disk", 1024);
    let volume = volume_on_disk(&world, &disk, &["--backend", &world.backend_url("b")]);
    let mount = volume.mount();
    let points = save_unsent_versions(&volume, &mount, 3);
    volume.cairn(&["queue", "resume"]).ok();
    volume.cairn(&["sync"]).ok();
    volume.cairn(&["gc", "--run", "--backend", "local"]).ok();
    assert_eq!(versions_only_on(&volume, "b"), 0, "they stay local while there is space");

    let free_before = disk.free();
    disk.fill(70 * MIB);
    // The ballast also takes what the daemon frees while it grows.
    let ballast = fs::metadata(disk.at.join("ballast")).unwrap().len();
    wait_until("the space is free", || {
        volume.cairn(&["gc", "--run", "--backend", "local"]).ok();
        disk.free() + ballast > free_before + 15 * MIB
    });
    assert_eq!(versions_only_on(&volume, "b"), 2);
    assert_films(&volume_remounted(&volume, mount), &points);
}

/// Empties the page cache, which would hide a loss.
fn volume_remounted<'w>(volume: &Volume<'w>, mount: Mount<'w>) -> Mount<'w> {
    mount.umount().ok();
    volume.mount()
}

#[test]
fn point_that_loses_a_version_to_a_full_disk_leaves_the_list() {
    let world = World::mountable();
    let disk = Disk::new(&world, "disk", 1024);
    let volume = volume_on_disk(&world, &disk, &["--backend", &world.backend_url("b")]);
    let mount = volume.mount();
    fs::write(mount.path("photo"), photo(0)).unwrap();
    volume.cairn(&["sync"]).ok();
    let intact = point_with(&mount, "photo", &photo(0));
    let point = save_unsent_versions(&volume, &mount, 2).remove(0);
    fs::write(mount.path("photo"), photo(1)).unwrap();

    disk.fill(70 * MIB);
    volume.cairn(&["gc", "--run", "--backend", "local"]).ok();
    wait_until("the point has left the list", || !is_listed(&mount, &point));
    assert!(volume.cairn(&["events"]).ok().stdout.contains(&format!("{point} is incomplete")));

    fs::remove_file(disk.at.join("ballast")).unwrap();
    volume.cairn(&["queue", "resume"]).ok();
    let mount = volume_remounted(&volume, mount);
    assert!(is_listed(&mount, &intact) && !is_listed(&mount, &point));
    let versions = volume.cairn(&["--json", "versions", "/"]).ok().json();
    let all = versions["versions"].as_array().unwrap().iter();
    let incomplete: Vec<_> = all.filter(|one| one["incomplete"] == true).collect();
    assert!(matches!(incomplete[..], [only] if only["at"]["name"] == point), "{versions}");

    assert!(volume.cairn(&["snapshot", "hold", &point]).ok().stderr.contains("incomplete"));
    assert!(volume.cairn(&["snapshot", "ls"]).ok().stdout.contains("(incomplete)"));
    assert_eq!(volume.status()["safety"]["holds"][0]["incomplete"], true);
    assert!(!is_listed(&mount, &point));

    volume.cairn(&["restore", "/", "--at", &point]).fails(6, &["no longer stored", "/film"]);
    assert!(fs::read(mount.path("photo")).unwrap() == photo(0));
}

#[test]
fn cache_keeps_unsent_versions_and_uploads_those_beyond_their_share() {
    let world = World::mountable();
    let volume = cache(&world, &["b"], "min=1,target=1,level=LOCAL_DURABILITY", "32MiB");
    let mount = volume.mount();
    let points = save_unsent_versions(&volume, &mount, 4);
    volume.cairn(&["gc", "--run", "--backend", "local"]).ok();

    volume.cairn(&["queue", "resume"]).ok();
    wait_until("the backend has the versions", || {
        volume.cairn(&["gc", "--run", "--backend", "local"]).ok();
        versions_only_on(&volume, "b") == 3
    });
    assert_films(&volume_remounted(&volume, mount), &points);
}

fn whole_state(volume: &Volume<'_>) -> Value {
    volume.status()["safety"]["backends"][0]["whole"].clone()
}

/// Mounts a volume whose only backend is whole, with a film and a photo.
fn whole_on<'w>(world: &'w World, url: &str) -> (Volume<'w>, Mount<'w>) {
    let volume = world.volume_on(&[url.to_owned()], "min=1,target=2");
    volume.set(&["replication.probe_interval_s=1"]);
    let mount = volume.mount();
    fs::write(mount.path("film"), film(0)).unwrap();
    fs::write(mount.path("photo"), photo(0)).unwrap();
    wait_until("the backend is whole", || {
        volume.cairn(&["sync"]).ok();
        whole_state(&volume)["waiting_files"] == 0
    });
    (volume, mount)
}

/// Deletes the film, waits until the backend has refused the checkpoint, and collects its garbage.
fn delete_film(volume: &Volume<'_>, mount: &Mount<'_>) {
    fs::remove_file(mount.path("film")).unwrap();
    wait_until("the backend is full", || {
        volume.cairn(&["checkpoint", "--now"]).may_fail();
        volume.status()["backends"][1]["state"] == "full"
    });
    volume.cairn(&["gc", "--run", "--no-grace"]).ok();
}

/// Returns the names in the whole state of a backend, all of which must have their bytes.
fn recover_whole(world: &World, url: &str) -> Vec<String> {
    let recovered = world.folder("recovered");
    recovered.cairn(&["recover", "--from", url, "--whole"]).ok();
    let (mount, _) = recovered.mount_apart(&["--read-only"]);

    let mut names = Vec::new();
    for (name, data) in [("film", film(0)), ("photo", photo(0))] {
        if mount.path(name).exists() {
            assert!(fs::read(mount.path(name)).unwrap() == data, "{name}");
            names.push(name.to_owned());
        }
    }
    names
}

#[test]
fn backend_at_its_capacity_records_the_newer_state_before_it_frees_the_older() {
    for settings in ["", "&packs=0"] {
        let world = World::mountable();
        let url = format!("{}{settings}", world.backend_url("usb"));
        let (volume, mount) = whole_on(&world, &url);
        // This leaves no room for a checkpoint even after the deletion.
        volume.cairn(&["backend", "set", "usb", "capacity=1MiB"]).ok();

        delete_film(&volume, &mount);
        wait_until("the film's space is free", || {
            volume.status()["backends"][1]["used_bytes"].as_u64().is_some_and(|used| used < 4 * MIB)
        });
        mount.kill();
        assert_eq!(recover_whole(&world, &url), ["photo"]);
    }
}

#[test]
fn backend_on_a_full_disk_gives_up_its_whole_state_only_for_a_recorded_one() {
    for has_reserve in [true, false] {
        let world = World::mountable();
        let disk = Disk::new(&world, "disk", 128);
        let url = format!("file://{}?id=usb&domain=usb", disk.at.join("b").display());
        let (volume, mount) = whole_on(&world, &url);
        let reserve = disk.at.join("b/reserve-checkpoint");
        wait_until("the backend has its reserve", || reserve.exists());
        // Earlier checkpoints would make room.
        volume.cairn(&["gc", "--run", "--no-grace"]).ok();
        disk.fill(0);
        if !has_reserve {
            // The file keeps its blocks under the other name.
            fs::rename(&reserve, disk.at.join("b/taken")).unwrap();
        }

        delete_film(&volume, &mount);
        let has_alarm = volume.status()["alarms"].to_string().contains("no room to record");
        assert_eq!(has_alarm, !has_reserve);
        assert_eq!(disk.free() > 12_000_000, has_reserve);

        mount.kill();
        let expected: &[&str] = if has_reserve { &["photo"] } else { &["film", "photo"] };
        assert_eq!(recover_whole(&world, &url), expected);
    }
}

#[test]
fn uploads_resume_as_soon_as_gc_has_made_room() {
    let world = World::mountable();
    let url = format!("{}&capacity=20MiB", world.backend_url("usb"));
    let (volume, mount) = whole_on(&world, &url);
    mount.umount().ok();
    volume.set(&["replication.probe_interval_s=3600"]);
    let mount = volume.mount();
    wait_until("the backend has counted its data", || {
        volume.cairn(&["heal"]).may_fail();
        volume.status()["backends"][1]["used_bytes"].as_u64() > Some(12_000_000)
    });

    fs::write(mount.path("film"), film(1)).unwrap();
    wait_until("the old film is in the way", || {
        volume.cairn(&["gc"]).ok().stderr.contains("keeps 11.4 MiB of earlier versions")
    });
    volume.cairn(&["gc", "--run", "--no-grace", "--backend", "usb", "--abandon-whole"]).ok();
    wait_until("the backend is whole again", || {
        volume.status()["safety"]["backends"][0]["complete"] == true
    });
}
