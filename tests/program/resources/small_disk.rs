//! Volumes that are larger than their local disk.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::Path;

use super::full_disk::{Disk, MIB, volume_at};
use crate::support::{Random, Volume, World};

/// Returns distinct leaves, without generating each.
fn leaves(count: u32) -> impl Iterator<Item = Vec<u8>> {
    let filler = Random::new(1).bytes(MIB - 4);
    (0..count).map(move |n| [&n.to_le_bytes()[..], &filler].concat())
}

fn write_leaves(path: &Path, count: u32) {
    let mut file = File::create(path).unwrap();
    leaves(count).for_each(|leaf| file.write_all(&leaf).unwrap());
    file.sync_all().unwrap();
}

fn assert_has_leaves(path: &Path, count: u32) {
    let mut file = File::open(path).unwrap();
    let mut found = vec![0; MIB];
    for leaf in leaves(count) {
        file.read_exact(&mut found).unwrap();
        assert!(found == leaf);
    }
}

#[test]
fn cache_takes_a_file_larger_than_its_disk() {
    for cache_size in ["32MiB", "20GiB"] {
        let world = World::mountable();
        let disk = Disk::new(&world, "disk", 256);
        let backends = ["b", "c"].map(|name| format!("--backend={}", world.backend_url(name)));
        let words = [&backends[0], &backends[1], "--local-role=cache", "--cache-size", cache_size];
        let volume = volume_at(&world, disk.at.join("volume"), &words);
        let mount = volume.mount();
        let room = rustix::fs::statvfs(&mount.at).unwrap();
        assert!(room.f_bavail * room.f_frsize > 320 * MIB as u64, "df shows the backends' room");

        write_leaves(&mount.path("large"), 320);
        mount.umount().ok();
        let mount = volume.mount();
        assert_has_leaves(&mount.path("large"), 320);
        assert!(disk.free() > 256 * MIB as u64 / 20, "{cache_size}: {}", disk.free());
        mount.umount().ok();
    }
}

#[test]
fn writer_waits_for_eviction_again_after_an_outage() {
    let world = World::mountable();
    let disk = Disk::new(&world, "disk", 160);
    let backend = format!("--backend={}", world.backend_url("b"));
    let words = [&backend, "--local-role=cache", "--policy=min=1,target=1,wait_on=fsync"];
    let volume = volume_at(&world, disk.at.join("volume"), &words);
    let mount = volume.mount();
    fs::rename(world.path("b"), world.path("away")).unwrap();
    fs::write(mount.path("first"), Random::new(2).bytes(160 * MIB)).unwrap_err();
    fs::rename(world.path("away"), world.path("b")).unwrap();
    volume.cairn(&["heal", "--wait"]).ok();
    write_leaves(&mount.path("second"), 40);
    assert_has_leaves(&mount.path("second"), 40);
}

#[test]
fn writer_waits_through_a_short_outage() {
    let world = World::mountable();
    let disk = Disk::new(&world, "disk", 160);
    let backend = format!("--backend={}", world.backend_url("b"));
    let words = [&backend, "--local-role=cache", "--policy=min=1,target=1,wait_on=fsync"];
    let volume = volume_at(&world, disk.at.join("volume"), &words);
    volume.probe_often();
    let mount = volume.mount();
    fs::rename(world.path("b"), world.path("away")).unwrap();

    let path = mount.path("large");
    std::thread::scope(|scope| {
        let (progress, written) = std::sync::mpsc::channel();
        let path = &path;
        scope.spawn(move || {
            let mut file = File::create(path).unwrap();
            for leaf in leaves(170) {
                file.write_all(&leaf).unwrap();
                progress.send(()).unwrap();
            }
            file.sync_all().unwrap();
        });

        // The outage lasts until the writer has stood still for a while.
        while written.recv_timeout(std::time::Duration::from_secs(8)).is_ok() {}
        fs::rename(world.path("away"), world.path("b")).unwrap();
        written.iter().for_each(drop);
    });
    assert_has_leaves(&path, 170);
}

#[test]
fn recovery_onto_a_small_disk_makes_a_cache() {
    let world = World::mountable();
    let disk = Disk::new(&world, "disk", 160);
    let mount = world.mount_new_volume(&[]);
    write_leaves(&mount.path("large"), 180);
    mount.umount().ok();
    let volume = Volume { world: &world, dir: disk.at.join("volume") };
    let run = volume.cairn(&["recover", "--from", &world.backend_url("b")]).ok();
    assert!(run.stderr.contains("so the local store is a cache of"), "{run:?}");

    let mount = volume.mount();
    assert_has_leaves(&mount.path("large"), 180);
    fs::write(mount.path("new"), "new").unwrap();
    mount.umount().ok();
}
