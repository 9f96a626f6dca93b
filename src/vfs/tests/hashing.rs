//! Tests the cost of changes, measured in bytes hashed.

use std::sync::Arc;

use super::support::volume::{SMALL, Storage, TestVolume, wait_until};
use crate::backends::MemoryBackend;
use crate::content::{Profile, import_file};
use crate::store::Staging;
use crate::types::{FileKind, Ino, Name};
use crate::vfs::{HandleId, OpenOptions, SetAttr};

const MIB: u64 = 1 << 20;
/// Allowance for DAG nodes: a node has up to 1024 links of about 50 bytes, and two levels may be
/// rebuilt.
const NODES: u64 = 160 << 10;
const WRITE: OpenOptions =
    OpenOptions { write: true, truncate: false, append: false, no_access_time: false };

fn make(world: &TestVolume, name: &str) -> (Ino, HandleId) {
    let name = Name::new(name).unwrap();
    let created =
        world.vfs().make(Ino::ROOT, &name, FileKind::File, (0o644, 0), (0, 0), b"").unwrap();
    (created.ino, world.vfs().open_file(created.ino, WRITE).unwrap())
}

fn resize(world: &TestVolume, ino: Ino, size: u64) {
    let set = SetAttr { size: Some(size), ..SetAttr::default() };
    world.vfs().set_attributes(ino, &set).unwrap();
}

/// Returns the bytes hashed to apply and commit `change`.
fn cost(world: &TestVolume, ino: Ino, change: impl FnOnce()) -> u64 {
    let before = world.vfs().hashed_bytes();
    change();
    world.vfs().link_of(ino).unwrap();
    world.vfs().hashed_bytes() - before
}

fn wait_for_hashes(world: &TestVolume, bytes: u64) {
    wait_until(|| world.vfs().hashed_bytes() >= bytes);
}

#[test]
fn hashed_stream_leaves_cache_unless_backend_needs_it() {
    let leaf = u64::from(SMALL.chunk_size);
    let policy = "level=LOCAL_DURABILITY,wait_on=fsync";
    let alone = TestVolume::new(Storage::Simulated, policy, 1024, 64 << 20);
    let copied = TestVolume::with_backend(Arc::new(MemoryBackend::new("place")), policy);
    for (world, expected) in [(alone, 64..136), (copied, 0..0)] {
        let (ino, id) = make(&world, "stream");
        let hashed = cost(&world, ino, || {
            for n in 0..200 {
                world.vfs().write(id, n * leaf, &vec![n as u8 + 1; leaf as usize]).unwrap();
                // The first 64 leaves are left to the commit, since the file may be short.
                wait_for_hashes(&world, (n + 1).saturating_sub(64) * leaf);
            }
        });
        assert!(hashed < 202 * leaf, "each leaf is hashed once: {hashed}");

        let expected: Vec<u64> = expected.map(|n| n * leaf).collect();
        assert_eq!(world.disk().unwrap().uncached(), expected);
    }
}

#[test]
fn commit_lets_write_behind_finish_so_that_no_leaf_is_hashed_twice() {
    let mut world =
        TestVolume::with_profile(Profile { chunk_size: 128 << 10, ..SMALL }, "level=QUORUM");
    world.options.commit_bytes = 32 * MIB;
    world.reopen();

    let mut bytes = vec![0; 25 * MIB as usize + 5];
    fastrand::Rng::with_seed(1).fill(&mut bytes);
    let (ino, id) = make(&world, "stream");
    // One write queues 200 leaves at once.
    let hashed = cost(&world, ino, || assert!(world.vfs().write(id, 0, &bytes).is_ok()));
    assert!((25 * MIB..25 * MIB + (64 << 10)).contains(&hashed), "{hashed}");

    let expected =
        import_file(&world.options.profile, &mut &bytes[..], &mut |_, _| Ok(())).unwrap();
    assert_eq!(world.vfs().link_of(ino).unwrap().cid, expected.cid);
}

#[test]
fn append_rehashes_only_last_leaf_and_ancestors() {
    let world = TestVolume::with_profile(Profile::UNIXFS_V1_2025, "level=QUORUM");
    let vfs = world.vfs();
    let (ino, id) = make(&world, "sparse");
    let first = cost(&world, ino, || resize(&world, ino, 1024 * MIB));
    assert!(first <= MIB + NODES, "holes are hashed once: {first}");

    let appended = cost(&world, ino, || assert!(vfs.write(id, 1024 * MIB, &[1; 4096]).is_ok()));
    assert!((4096..=4096 + NODES).contains(&appended), "{appended}");
    let again = cost(&world, ino, || assert!(vfs.write(id, 1024 * MIB + 4096, &[2; 4096]).is_ok()));
    assert!((8192..=8192 + NODES).contains(&again), "{again}");

    let middle = cost(&world, ino, || assert!(vfs.write(id, 512 * MIB + 5000, &[3; 4096]).is_ok()));
    assert!((MIB..=MIB + NODES).contains(&middle), "{middle}");
    let cut = cost(&world, ino, || resize(&world, ino, 512 * MIB + 6000));
    assert!(cut <= MIB + NODES, "{cut}");
    let nothing = cost(&world, ino, || {});
    assert_eq!(nothing, 0);

    let mut read = [9; 4096];
    assert_eq!(vfs.read(id, 512 * MIB + 5000, &mut read).unwrap(), 1000);
    assert_eq!(read[..1000], [3; 1000]);
}

#[test]
fn only_changed_ranges_are_rehashed() {
    let world = TestVolume::with_profile(Profile::UNIXFS_V1_2025, "level=QUORUM");
    let vfs = world.vfs();
    let (ino, id) = make(&world, "written");
    let size = 24 * MIB + 77;
    let mut random = fastrand::Rng::with_seed(1);
    let bytes: Vec<u8> = std::iter::repeat_with(|| random.u8(..)).take(size as usize).collect();
    let first = cost(&world, ino, || {
        for (n, part) in bytes.chunks(128 << 10).enumerate() {
            vfs.write(id, n as u64 * (128 << 10), part).unwrap();
        }
        // The commit does not rehash leaves that write-behind has hashed.
        wait_for_hashes(&world, 24 * MIB);
    });
    assert!((size..=size + NODES).contains(&first), "{first} of {size}");

    let appended = cost(&world, ino, || assert!(vfs.write(id, size, &[1; 4096]).is_ok()));
    assert!(appended <= 77 + 4096 + NODES, "{appended}");
    let middle = cost(&world, ino, || assert!(vfs.write(id, 7 * MIB, &[2; 4096]).is_ok()));
    assert!((MIB..=MIB + NODES).contains(&middle), "{middle}");
}

#[test]
fn repeated_local_sync_skips_hashing() {
    let world = TestVolume::with_profile(Profile::UNIXFS_V1_2025, "level=LOCAL_DURABILITY");
    let vfs = world.vfs();
    let (large, id) = make(&world, "large");
    resize(&world, large, 1024 * MIB);
    vfs.link_of(large).unwrap();

    let mut random = fastrand::Rng::with_seed(2);
    let before = vfs.hashed_bytes();
    for _ in 0..30 {
        vfs.write(id, random.u64(0..1000) * MIB + 300, &[7; 8192]).unwrap();
        vfs.fsync(id).unwrap();
    }
    assert_eq!(vfs.hashed_bytes(), before);

    // All synced changes are hashed by one final commit.
    vfs.link_of(large).unwrap();
    assert!(vfs.hashed_bytes() - before <= 30 * MIB + NODES);

    let (_, id) = make(&world, "small");
    vfs.write(id, 0, &vec![1; 60_000]).unwrap();
    vfs.fsync(id).unwrap();
    let before = vfs.hashed_bytes();
    for n in 0..30 {
        vfs.write(id, n * 1000, &[2; 500]).unwrap();
        vfs.fsync(id).unwrap();
    }
    assert_eq!(vfs.hashed_bytes(), before, "only the first sync of a small file commits");

    let (tiny, id) = make(&world, "tiny");
    vfs.write(id, 0, &[3; 100]).unwrap();
    vfs.fsync(id).unwrap();
    vfs.link_of(tiny).unwrap();
    let before = vfs.hashed_bytes();
    for n in 1..30 {
        vfs.write(id, n * 100, &[3; 100]).unwrap();
        vfs.fsync(id).unwrap();
        let row = world.namespace().staged_page(tiny, Staging::BYTES_LEAF).unwrap().unwrap();
        assert_eq!(row.len() as u64, 8 + (n + 1) * 100, "all data is in the log");
    }
    assert_eq!(vfs.hashed_bytes(), before);
}

#[test]
fn uncommitted_writes_advance_change_counter() {
    let world = TestVolume::with_profile(Profile::UNIXFS_V1_2025, "level=QUORUM");
    let (_, id) = make(&world, "file");
    for text in [b"one", b"two"] {
        let before = world.vfs().changes();
        world.vfs().write(id, 0, text).unwrap();
        assert!(world.vfs().changes() > before);
    }
}

#[test]
fn wait_for_eviction_outlasts_a_commit_that_starts_late() {
    let mut world =
        TestVolume::new(Storage::Embedded, "level=LOCAL_DURABILITY,wait_on=fsync", 1024, 64 << 20);
    world.cache_budget = Some(64 * MIB);
    world.reopen();
    let (ino, handle) = make(&world, "file");
    let vfs = world.vfs();
    vfs.write(handle, 0, b"data").unwrap();

    let node = vfs.shared.nodes.get(ino).unwrap();
    let delay = node.state.read();
    for _ in 0..100 {
        assert!(vfs.write.backpressure.awaits_eviction(1 << 60).unwrap());
        vfs.shared.store.looked(true);
    }
    drop(delay);
    wait_until(|| !node.state.read().is_dirty());
}
