//! The bytes and checkpoints that a write costs, which must follow the size of the change.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use reqwest::Method;

use crate::support::{HttpMount, Mount, World, data_bytes, token};

fn random_bytes(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    fastrand::Rng::with_seed(seed).fill(&mut bytes);
    bytes
}

/// Returns the bytes that the daemon has passed to all of its write calls.
fn written_bytes(mount: &Mount<'_>) -> u64 {
    let counters =
        fs::read_to_string(format!("/proc/{}/io", mount.pid().as_raw_nonzero())).unwrap();
    counters.lines().find_map(|line| line.strip_prefix("wchar: ")).unwrap().parse().unwrap()
}

#[test]
fn new_file_is_written_once_in_each_place() {
    const FILES: u64 = 20;
    const LEN: usize = 750_000;
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount();
    let before = written_bytes(&mount);

    for seed in 0..FILES {
        fs::write(mount.path(&seed.to_string()), random_bytes(seed, LEN)).unwrap();
    }
    volume.cairn(&["sync"]).ok();
    let written = written_bytes(&mount) - before;
    assert!(written <= FILES * LEN as u64 * 22 / 10, "{written} bytes");

    // Nothing follows this file's record, which was sent before the backend had its data.
    fs::write(mount.path("last"), random_bytes(FILES, LEN)).unwrap();
    mount.kill();
    let (recovered, _) = world.recover("b", "recovered");
    let (mount, _) = recovered.mount_apart(&[]);
    assert!(fs::read(mount.path("last")).unwrap() == random_bytes(FILES, LEN));
}

#[test]
fn closing_a_large_file_does_not_upload_its_leaves() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount();
    let mut expected = random_bytes(1, 8 << 20);
    fs::write(mount.path("db"), &expected).unwrap();
    volume.cairn(&["sync"]).ok();
    let before = data_bytes(&world.path("b"));

    for leaf in 0..8 {
        let offset = leaf << 20;
        let file = File::options().write(true).open(mount.path("db")).unwrap();
        file.write_all_at(b"row", offset as u64).unwrap();
        drop(file);
        expected[offset..offset + 3].copy_from_slice(b"row");
        // This seals the closed files that are due, as the passing of time would.
        volume.status();
    }
    let grown = data_bytes(&world.path("b")).saturating_sub(before);
    assert!(grown < 1 << 20, "{grown} bytes");

    mount.kill();
    let (recovered, _) = world.recover("b", "recovered");
    let (mount, _) = recovered.mount_apart(&[]);
    assert!(fs::read(mount.path("db")).unwrap() == expected);
}

#[test]
fn upload_is_recoverable_without_a_checkpoint_of_its_own() {
    const FILES: usize = 20;
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let http = HttpMount::new(&volume);
    let admin = token(&volume, "admin", "admin");
    let manifests = || {
        let entries = fs::read_dir(http.mount.volume.join("checkpoints")).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names.filter(|name| name.starts_with("manifest-")).count()
    };
    let before = manifests();

    for number in 0..FILES {
        let path = format!("/api/files/{number}");
        let response = http.by(&admin, Method::PUT, &path, &path);
        assert_eq!(response.status, 201, "{}", response.body);
    }
    assert!(manifests() < before + FILES / 4, "{} after {before}", manifests());

    http.mount.kill();
    let (recovered, _) = world.recover("b", "recovered");
    let (mount, _) = recovered.mount_apart(&[]);
    for number in 0..FILES {
        let text = fs::read_to_string(mount.path(&number.to_string())).unwrap();
        assert_eq!(text, format!("/api/files/{number}"));
    }
}

#[test]
fn upload_leaves_other_files_in_the_journal() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let http = HttpMount::new(&volume);
    let admin = token(&volume, "admin", "admin");
    fs::write(http.mount.path("db"), random_bytes(1, 8 << 20)).unwrap();
    volume.cairn(&["sync"]).ok();
    let before = data_bytes(&world.path("b"));

    let database = File::options().write(true).open(http.mount.path("db")).unwrap();
    for leaf in 0..8 {
        database.write_all_at(b"row", leaf << 20).unwrap();
        database.sync_all().unwrap();
        let path = format!("/api/files/{leaf}");
        assert_eq!(http.by(&admin, Method::PUT, &path, &path).status, 201);
    }

    database.sync_all().unwrap();
    let grown = data_bytes(&world.path("b")).saturating_sub(before);
    assert!(grown < 1 << 20, "{grown} bytes");
}
