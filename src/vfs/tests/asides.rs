//! Tests when synced staging files are removed from disk after they are discarded.

use super::support::volume::{Storage, TestVolume, wait_until};
use crate::store::StoreError;
use crate::types::{FileKind, Ino, Name};
use crate::vfs::{HandleId, OpenOptions, SetAttr};

const WRITE: OpenOptions =
    OpenOptions { write: true, truncate: false, append: false, no_access_time: false };
const SIZE: usize = 100_000;

/// Returns a volume in which each test file gets its own staging file, and a sync only records it.
fn world(storage: Storage) -> TestVolume {
    TestVolume::new(storage, "level=LOCAL_DURABILITY,wait_on=fsync", 1024, 64 << 20)
}

fn make(world: &TestVolume, name: &str) -> (Ino, HandleId) {
    let name = Name::new(name).unwrap();
    let ino =
        world.vfs().make(Ino::ROOT, &name, FileKind::File, (0o644, 0), (0, 0), b"").unwrap().ino;
    (ino, world.vfs().open_file(ino, WRITE).unwrap())
}

fn write_synced(world: &TestVolume, id: HandleId, byte: u8) {
    world.vfs().write(id, 0, &vec![byte; SIZE]).unwrap();
    world.vfs().fsync(id).unwrap();
}

fn cut(world: &TestVolume, ino: Ino) {
    let set = SetAttr { size: Some(0), ..SetAttr::default() };
    world.vfs().set_attributes(ino, &set).unwrap();
}

#[test]
fn repeated_sync_and_truncate_uses_bounded_space() {
    let world = world(Storage::Embedded);
    let (ino, id) = make(&world, "file");
    for byte in 0..20 {
        write_synced(&world, id, byte);
        cut(&world, ino);
        let files = world.store_files().len();
        assert!(files <= 3, "{files} files after {byte} rounds");
    }

    world.vfs().release(id).unwrap();
    world.vfs().commit_all().unwrap();
    assert_eq!(world.store_files(), Vec::<u64>::new());
}

#[test]
fn sync_does_not_wait_for_other_file_deletion() {
    let world = world(Storage::Simulated);
    let vfs = world.vfs();
    let disk = world.disk().unwrap();
    let (_, id) = make(&world, "large");
    vfs.write(id, 0, &vec![1; 2 << 20]).unwrap();
    vfs.fsync(id).unwrap();
    vfs.unlink(Ino::ROOT, &Name::new("large").unwrap()).unwrap();
    vfs.release(id).unwrap();
    write_synced(&world, make(&world, "other").1, 2);
    wait_until(|| !disk.freed_by().is_empty());
    assert_ne!(disk.freed_by(), [std::thread::current().id()]);
}

#[test]
fn recorded_staging_file_survives_other_syncs() {
    let mut world = world(Storage::Simulated);
    let (ino, id) = make(&world, "file");
    write_synced(&world, id, 7);
    cut(&world, ino);
    let (_, other) = make(&world, "other");
    for byte in 0..3 {
        write_synced(&world, other, byte);
    }

    world.vfs().write(id, 0, &vec![8; SIZE]).unwrap();
    world.kill();
    let id = world.vfs().open_file(ino, WRITE).unwrap();
    let mut found = vec![0; SIZE];
    assert_eq!(world.vfs().read(id, 0, &mut found).unwrap(), SIZE);
    assert!(found.iter().all(|byte| *byte == 7), "{:?}", &found[..8]);
}

#[test]
fn recorded_staging_file_survives_gc() {
    let mut world = world(Storage::Simulated);
    let (ino, id) = make(&world, "file");
    write_synced(&world, id, 7);
    cut(&world, ino);

    let vfs = world.vfs();
    let namespace = world.namespace();
    let named = || crate::replication::staged_files(namespace);
    let mut persist = || namespace.engine().persist().map_err(|e| StoreError::Index(e.to_string()));
    let collection = vfs.shared.store.begin_collection().unwrap();
    collection.run(&|_| true, &named, &mut persist).unwrap();
    world.kill();
    let id = world.vfs().open_file(ino, WRITE).unwrap();
    let mut found = vec![0; SIZE];
    assert_eq!(world.vfs().read(id, 0, &mut found).unwrap(), SIZE);
    assert!(found.iter().all(|byte| *byte == 7), "{:?}", &found[..8]);
}

#[test]
fn syncing_unlinked_file_leaves_nothing() {
    let world = world(Storage::Embedded);
    let (_, id) = make(&world, "file");
    world.vfs().unlink(Ino::ROOT, &Name::new("file").unwrap()).unwrap();
    write_synced(&world, id, 1);
    world.vfs().release(id).unwrap();
    assert_eq!(world.store_files(), Vec::<u64>::new());
}

#[test]
fn missing_staging_file_affects_only_its_file() {
    let mut world = world(Storage::Embedded);
    let (ino, id) = make(&world, "file");
    write_synced(&world, id, 7);
    let staging = world.path("store/staging");
    let moved = world.path("away");
    std::fs::rename(&staging, &moved).unwrap();
    std::fs::create_dir(&staging).unwrap();
    let (other, id) = make(&world, "other");
    write_synced(&world, id, 8);

    let mut found = vec![0; SIZE];
    world.kill();
    assert_eq!(world.vfs().attributes(ino).unwrap().size, 0);

    let id = world.vfs().open_file(other, WRITE).unwrap();
    assert_eq!(world.vfs().read(id, 0, &mut found).unwrap(), SIZE);

    // Once the staging file is restored, the next mount adopts it.
    for file in std::fs::read_dir(&moved).unwrap() {
        let file = file.unwrap();
        std::fs::rename(file.path(), staging.join(file.file_name())).unwrap();
    }

    world.kill();
    let id = world.vfs().open_file(ino, WRITE).unwrap();
    assert_eq!(world.vfs().read(id, 0, &mut found).unwrap(), SIZE);
    assert!(found.iter().all(|byte| *byte == 7), "{:?}", &found[..8]);
}
