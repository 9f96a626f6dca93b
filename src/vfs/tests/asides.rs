//! Tests when synced staging files are removed from disk after they are discarded.
//!
//! A staging file that is no longer in use is first set *aside*, and may be removed only once no
//! durable record refers to it.

use cairnfs_base::types::{Ino, Name};
use cairnfs_store::StoreError;

use super::support::volume::{Storage, TestVolume, wait_until};
use crate::{HandleId, OpenOptions, SetAttr};

const WRITE: OpenOptions =
    OpenOptions { write: true, truncate: false, append: false, no_access_time: false };
const SIZE: usize = 100_000;

/// Returns a volume in which each test file gets its own staging file, and a sync only records it.
fn new_volume(storage: Storage) -> TestVolume {
    TestVolume::new(storage, "level=LOCAL_DURABILITY,wait_on=fsync", 1024, 64 << 20)
}

fn create_and_open(volume: &TestVolume, name: &str) -> (Ino, HandleId) {
    let ino = volume.create_file(name);
    (ino, volume.vfs().open_file(ino, WRITE).unwrap())
}

fn write_synced(volume: &TestVolume, handle: HandleId, byte: u8) {
    volume.vfs().write(handle, 0, &vec![byte; SIZE]).unwrap();
    volume.vfs().fsync(handle).unwrap();
}

fn truncate_to_zero(volume: &TestVolume, ino: Ino) {
    let change = SetAttr { size: Some(0), ..SetAttr::default() };
    volume.vfs().set_attributes(ino, &change).unwrap();
}

/// Asserts that the file holds `SIZE` copies of `expected`.
#[track_caller]
fn assert_filled_with(volume: &TestVolume, ino: Ino, expected: u8) {
    let handle = volume.vfs().open_file(ino, WRITE).unwrap();
    let mut found = vec![0; SIZE];
    assert_eq!(volume.vfs().read(handle, 0, &mut found).unwrap(), SIZE);
    assert!(found.iter().all(|byte| *byte == expected), "{:?}", &found[..8]);
}

#[test]
fn repeated_sync_and_truncate_uses_bounded_space() {
    let volume = new_volume(Storage::Embedded);
    let (ino, handle) = create_and_open(&volume, "file");
    for byte in 0..20 {
        write_synced(&volume, handle, byte);
        truncate_to_zero(&volume, ino);
        let files = volume.store_files().len();
        assert!(files <= 3, "{files} files after {byte} rounds");
    }

    volume.vfs().release(handle).unwrap();
    volume.vfs().commit_all().unwrap();
    assert_eq!(volume.store_files(), Vec::<u64>::new());
}

#[test]
fn sync_does_not_wait_for_other_file_deletion() {
    let volume = new_volume(Storage::Simulated);
    let vfs = volume.vfs();
    let disk = volume.disk().unwrap();
    let (_, handle) = create_and_open(&volume, "large");
    vfs.write(handle, 0, &vec![1; 2 << 20]).unwrap();
    vfs.fsync(handle).unwrap();
    vfs.unlink(Ino::ROOT, &Name::new("large").unwrap()).unwrap();
    vfs.release(handle).unwrap();

    let (_, other) = create_and_open(&volume, "other");
    write_synced(&volume, other, 2);

    // This thread may close a handle of its own first, but the last one must go to another thread.
    let this_thread = std::thread::current().id();
    wait_until(|| disk.freed_by().iter().any(|thread| *thread != this_thread));
}

#[test]
fn recorded_staging_file_survives_other_syncs() {
    let mut volume = new_volume(Storage::Simulated);
    let (ino, handle) = create_and_open(&volume, "file");
    write_synced(&volume, handle, 7);
    truncate_to_zero(&volume, ino);

    let (_, other) = create_and_open(&volume, "other");
    for byte in 0..3 {
        write_synced(&volume, other, byte);
    }

    volume.vfs().write(handle, 0, &vec![8; SIZE]).unwrap();
    volume.kill();

    assert_filled_with(&volume, ino, 7);
}

#[test]
fn recorded_staging_file_survives_gc() {
    let mut volume = new_volume(Storage::Simulated);
    let (ino, handle) = create_and_open(&volume, "file");
    write_synced(&volume, handle, 7);
    truncate_to_zero(&volume, ino);

    let vfs = volume.vfs();
    let namespace = volume.namespace();
    let referenced_staging = || cairnfs_replication::staged_files(namespace);
    let mut persist = || namespace.engine().persist().map_err(|e| StoreError::Index(e.to_string()));
    let collection = vfs.shared.store.begin_collection().unwrap();
    collection.run(&|_| true, &referenced_staging, &mut persist).unwrap();
    volume.kill();

    assert_filled_with(&volume, ino, 7);
}

#[test]
fn syncing_unlinked_file_leaves_nothing() {
    let volume = new_volume(Storage::Embedded);
    let (_, handle) = create_and_open(&volume, "file");
    volume.vfs().unlink(Ino::ROOT, &Name::new("file").unwrap()).unwrap();

    write_synced(&volume, handle, 1);
    volume.vfs().release(handle).unwrap();

    assert_eq!(volume.store_files(), Vec::<u64>::new());
}

#[test]
fn missing_staging_file_affects_only_its_file() {
    let mut volume = new_volume(Storage::Embedded);
    let (ino, handle) = create_and_open(&volume, "file");
    write_synced(&volume, handle, 7);

    let staging = volume.path("store/staging");
    let moved = volume.path("away");
    std::fs::rename(&staging, &moved).unwrap();
    std::fs::create_dir(&staging).unwrap();

    let (other, handle) = create_and_open(&volume, "other");
    write_synced(&volume, handle, 8);

    let mut found = vec![0; SIZE];
    volume.kill();
    assert_eq!(volume.vfs().attributes(ino).unwrap().size, SIZE as u64);
    let handle = volume.vfs().open_file(ino, WRITE).unwrap();
    volume.vfs().read(handle, 0, &mut found).unwrap_err();

    let handle = volume.vfs().open_file(other, WRITE).unwrap();
    assert_eq!(volume.vfs().read(handle, 0, &mut found).unwrap(), SIZE);

    // Once the staging file is in the place of its successor, the next mount adopts it.
    let staging_file_in = |dir: &std::path::Path| {
        let paths = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        let mut paths = paths.filter(|path| path.extension().is_none());
        let prefix = format!("{ino}-");
        paths.find(|path| path.file_name().unwrap().to_str().unwrap().starts_with(&prefix)).unwrap()
    };
    std::fs::rename(staging_file_in(&moved), staging_file_in(&staging)).unwrap();

    volume.kill();
    assert_filled_with(&volume, ino, 7);
}
