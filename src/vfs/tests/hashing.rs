//! Tests the cost of changes, measured in bytes hashed.

use std::sync::Arc;

use cairnfs_backends::MemoryBackend;
use cairnfs_base::content::{Profile, import_file};
use cairnfs_base::runtime::Step;
use cairnfs_base::types::Ino;
use cairnfs_store::Staging;

use super::support::volume::{SMALL, Storage, TestVolume, wait_until};
use crate::active::ActiveVfs;
use crate::interface::{Operations, Position, Response, WriteMode};
use crate::{HandleId, OpenOptions, SetAttr};

const MIB: u64 = 1 << 20;
/// Allowance for DAG nodes: a node has up to 1024 links of about 50 bytes, and two levels may be
/// rebuilt.
const NODE_BYTES: u64 = 160 << 10;
const WRITE: OpenOptions =
    OpenOptions { write: true, truncate: false, append: false, no_access_time: false };

fn create_and_open(volume: &TestVolume, name: &str) -> (Ino, HandleId) {
    let ino = volume.create_file(name);
    (ino, volume.vfs().open_file(ino, WRITE).unwrap())
}

fn resize(volume: &TestVolume, ino: Ino, size: u64) {
    let set = SetAttr { size: Some(size), ..SetAttr::default() };
    volume.vfs().set_attributes(ino, &set).unwrap();
}

/// Returns the bytes hashed to apply and commit `change`.
fn bytes_hashed_by(volume: &TestVolume, ino: Ino, change: impl FnOnce()) -> u64 {
    let before = volume.vfs().write.builder.hashed_bytes();
    change();
    volume.vfs().link_of(ino).unwrap();
    volume.vfs().write.builder.hashed_bytes() - before
}

fn wait_for_hashes(volume: &TestVolume, bytes: u64) {
    wait_until(|| volume.vfs().write.builder.hashed_bytes() >= bytes);
}

#[test]
fn hashed_stream_leaves_cache_unless_backend_needs_it() {
    let leaf = u64::from(SMALL.chunk_size);
    let policy = "level=LOCAL_DURABILITY,wait_on=fsync";
    let local_only = TestVolume::new(Storage::Simulated, policy, 1024, 64 << 20);
    let with_backend = TestVolume::with_backend(Arc::new(MemoryBackend::new("place")), policy);
    for (volume, expected) in [(local_only, 64..136), (with_backend, 0..0)] {
        let (ino, handle) = create_and_open(&volume, "stream");
        let hashed = bytes_hashed_by(&volume, ino, || {
            for n in 0..200 {
                volume.vfs().write(handle, n * leaf, &vec![n as u8 + 1; leaf as usize]).unwrap();
                // The first 64 leaves are left to the commit, since the file may be short.
                wait_for_hashes(&volume, (n + 1).saturating_sub(64) * leaf);
            }
        });
        assert!(hashed < 202 * leaf, "each leaf is hashed once: {hashed}");

        let expected: Vec<u64> = expected.map(|n| n * leaf).collect();
        assert_eq!(volume.disk().unwrap().uncached(), expected);
    }
}

#[test]
fn commit_lets_write_behind_finish_so_that_no_leaf_is_hashed_twice() {
    let mut volume =
        TestVolume::with_profile(Profile { chunk_size: 128 << 10, ..SMALL }, "level=QUORUM");
    volume.options.commit_bytes = 32 * MIB;
    volume.reopen();

    let mut bytes = vec![0; 25 * MIB as usize + 5];
    fastrand::Rng::with_seed(1).fill(&mut bytes);
    let (ino, handle) = create_and_open(&volume, "stream");
    // One write queues 200 leaves at once.
    let hashed =
        bytes_hashed_by(&volume, ino, || assert!(volume.vfs().write(handle, 0, &bytes).is_ok()));
    assert!((25 * MIB..25 * MIB + (64 << 10)).contains(&hashed), "{hashed}");

    let expected =
        import_file(&volume.options.profile, &mut &bytes[..], &mut |_, _| Ok(())).unwrap();
    assert_eq!(volume.vfs().link_of(ino).unwrap().cid, expected.cid);
}

#[test]
fn append_rehashes_only_last_leaf_and_ancestors() {
    let volume = TestVolume::with_profile(Profile::UNIXFS_V1_2025, "level=QUORUM");
    let vfs = volume.vfs();
    let (ino, handle) = create_and_open(&volume, "sparse");

    let first = bytes_hashed_by(&volume, ino, || resize(&volume, ino, 1024 * MIB));
    assert!(first <= MIB + NODE_BYTES, "holes are hashed once: {first}");

    let appended = bytes_hashed_by(&volume, ino, || {
        assert!(vfs.write(handle, 1024 * MIB, &[1; 4096]).is_ok());
    });
    assert!((4096..=4096 + NODE_BYTES).contains(&appended), "{appended}");
    let appended_again = bytes_hashed_by(&volume, ino, || {
        assert!(vfs.write(handle, 1024 * MIB + 4096, &[2; 4096]).is_ok());
    });
    assert!((8192..=8192 + NODE_BYTES).contains(&appended_again), "{appended_again}");

    let middle = bytes_hashed_by(&volume, ino, || {
        assert!(vfs.write(handle, 512 * MIB + 5000, &[3; 4096]).is_ok());
    });
    assert!((MIB..=MIB + NODE_BYTES).contains(&middle), "{middle}");

    let truncated = bytes_hashed_by(&volume, ino, || resize(&volume, ino, 512 * MIB + 6000));
    assert!(truncated <= MIB + NODE_BYTES, "{truncated}");

    let unchanged = bytes_hashed_by(&volume, ino, || {});
    assert_eq!(unchanged, 0);

    let mut read = [9; 4096];
    assert_eq!(vfs.read(handle, 512 * MIB + 5000, &mut read).unwrap(), 1000);
    assert_eq!(read[..1000], [3; 1000]);
}

#[test]
fn only_changed_ranges_are_rehashed() {
    let volume = TestVolume::with_profile(Profile::UNIXFS_V1_2025, "level=QUORUM");
    let vfs = volume.vfs();
    let (ino, handle) = create_and_open(&volume, "written");
    let size = 24 * MIB + 77;
    let mut random = fastrand::Rng::with_seed(1);
    let bytes: Vec<u8> = std::iter::repeat_with(|| random.u8(..)).take(size as usize).collect();

    let first = bytes_hashed_by(&volume, ino, || {
        for (n, part) in bytes.chunks(128 << 10).enumerate() {
            vfs.write(handle, n as u64 * (128 << 10), part).unwrap();
        }
        // The commit does not rehash leaves that write-behind has hashed.
        wait_for_hashes(&volume, 24 * MIB);
    });
    assert!((size..=size + NODE_BYTES).contains(&first), "{first} of {size}");

    let appended =
        bytes_hashed_by(&volume, ino, || assert!(vfs.write(handle, size, &[1; 4096]).is_ok()));
    assert!(appended <= 77 + 4096 + NODE_BYTES, "{appended}");
    let middle =
        bytes_hashed_by(&volume, ino, || assert!(vfs.write(handle, 7 * MIB, &[2; 4096]).is_ok()));
    assert!((MIB..=MIB + NODE_BYTES).contains(&middle), "{middle}");
}

#[test]
fn repeated_local_sync_skips_hashing() {
    let volume = TestVolume::with_profile(Profile::UNIXFS_V1_2025, "level=LOCAL_DURABILITY");
    let vfs = volume.vfs();
    let (large, handle) = create_and_open(&volume, "large");
    resize(&volume, large, 1024 * MIB);
    vfs.link_of(large).unwrap();

    let mut random = fastrand::Rng::with_seed(2);
    let before = vfs.write.builder.hashed_bytes();
    for _ in 0..30 {
        vfs.write(handle, random.u64(0..1000) * MIB + 300, &[7; 8192]).unwrap();
        vfs.fsync(handle).unwrap();
    }
    assert_eq!(vfs.write.builder.hashed_bytes(), before);

    // All synced changes are hashed by one final commit.
    vfs.link_of(large).unwrap();
    assert!(vfs.write.builder.hashed_bytes() - before <= 30 * MIB + NODE_BYTES);

    let (_, handle) = create_and_open(&volume, "small");
    vfs.write(handle, 0, &vec![1; 60_000]).unwrap();
    vfs.fsync(handle).unwrap();
    let before = vfs.write.builder.hashed_bytes();
    for n in 0..30 {
        vfs.write(handle, n * 1000, &[2; 500]).unwrap();
        vfs.fsync(handle).unwrap();
    }
    assert_eq!(
        vfs.write.builder.hashed_bytes(),
        before,
        "only the first sync of a small file commits"
    );

    let (tiny, handle) = create_and_open(&volume, "tiny");
    vfs.write(handle, 0, &[3; 100]).unwrap();
    vfs.fsync(handle).unwrap();
    vfs.link_of(tiny).unwrap();
    let before = vfs.write.builder.hashed_bytes();
    for n in 1..30 {
        vfs.write(handle, n * 100, &[3; 100]).unwrap();
        vfs.fsync(handle).unwrap();
        let row =
            volume.namespace().staging.staged_page(tiny, Staging::BYTES_LEAF).unwrap().unwrap();
        assert_eq!(row.len() as u64, 8 + (n + 1) * 100, "all data is in the log");
    }
    assert_eq!(vfs.write.builder.hashed_bytes(), before);
}

#[test]
fn uncommitted_writes_advance_change_counter() {
    let volume = TestVolume::with_profile(Profile::UNIXFS_V1_2025, "level=QUORUM");
    let (_, handle) = create_and_open(&volume, "file");
    for text in [b"one", b"two"] {
        let before = volume.vfs().changes();
        volume.vfs().write(handle, 0, text).unwrap();
        assert!(volume.vfs().changes() > before);
    }
}

#[test]
fn wait_for_eviction_outlasts_a_commit_that_starts_late() {
    let mut volume =
        TestVolume::new(Storage::Embedded, "level=LOCAL_DURABILITY,wait_on=fsync", 1024, 64 << 20);
    volume.cache_budget = Some(64 * MIB);
    volume.reopen();
    let (ino, handle) = create_and_open(&volume, "file");
    let vfs = volume.vfs();
    vfs.write(handle, 0, b"data").unwrap();

    let node = vfs.shared.nodes.get(ino).unwrap();
    let commit_blocker = node.state.read();
    for _ in 0..100 {
        assert!(vfs.write.backpressure.awaits_eviction(1 << 60).unwrap());
        vfs.shared.store.finish_eviction_pass(true);
    }

    drop(commit_blocker);
    wait_until(|| !node.state.read().is_dirty());
}

/// Returns a volume whose store is a cache, on a simulated disk.
fn cache_volume() -> TestVolume {
    let mut volume =
        TestVolume::new(Storage::Simulated, "level=LOCAL_DURABILITY,wait_on=fsync", 1024, 64 << 20);
    volume.cache_budget = Some(64 * MIB);
    volume.reopen();
    volume
}

#[test]
fn write_to_a_full_cache_waits_for_space() {
    for is_mapped in [false, true] {
        let volume = cache_volume();
        let vfs = volume.vfs();
        let (ino, handle) = create_and_open(&volume, "file");
        let position = Position { ino, handle, offset: 0 };
        let mode = WriteMode { is_mapped, revokes_privileges: false, appends: None };

        volume.disk().unwrap().occupy(u64::MAX);
        let response = ActiveVfs::new(Arc::clone(vfs), false).write(position, b"data", mode);
        let Response::Waiting(_, steps) = response else { panic!("the write does not wait") };
        assert_eq!(vfs.attributes(ino).unwrap().size, 0);

        volume.disk().unwrap().occupy(0);
        vfs.finish(steps).unwrap();
        assert_eq!(vfs.attributes(ino).unwrap().size, 4);
    }
}

#[test]
fn copy_to_a_full_cache_waits_for_space() {
    let volume = cache_volume();
    let vfs = volume.vfs();
    let (_, source) = create_and_open(&volume, "source");
    let (_, target) = create_and_open(&volume, "target");
    vfs.write(source, 0, b"data").unwrap();
    vfs.commit_all().unwrap();

    // Only a part of the file is copied, so its content cannot be shared.
    let mut steps = vfs.files.copy_steps(source, 1, target, 0, 3);
    volume.disk().unwrap().occupy(u64::MAX);
    assert!(matches!(steps(), Ok(Step::Wait(_))));

    volume.disk().unwrap().occupy(0);
    assert_eq!(vfs.finish(steps).unwrap(), 3);
}
