//! Tests of [`LocalStore`] on a real filesystem.

use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use cairnfs_base::types::{Block, Cid, Ino, cid};

use super::*;

fn block(n: u32) -> Block {
    Block::raw(Bytes::from(n.to_le_bytes().repeat(100)))
}

fn open(dir: &std::path::Path, index: &Arc<MemoryIndex>) -> LocalStore {
    let options = StoreOptions { pack_bytes: 4096, ..StoreOptions::default() };
    LocalStore::open(dir, Arc::clone(index) as Arc<dyn BlockIndex>, options).unwrap()
}

#[test]
fn synced_blocks_survive_and_unsynced_tails_vanish() {
    let dir = tempfile::tempdir().unwrap();
    let index = Arc::new(MemoryIndex::default());
    let store = open(dir.path(), &index);
    let blocks: Vec<Block> = (0..40).map(block).collect();

    let ticket = store.append(&blocks[..30]).unwrap();
    store.sync(ticket).unwrap();
    store.append(&blocks[30..]).unwrap();
    assert_eq!(store.get(&blocks[39].cid).unwrap(), Some(blocks[39].data.clone()));
    drop(store);

    let store = open(dir.path(), &index);
    for kept in &blocks[..30] {
        assert_eq!(store.get(&kept.cid).unwrap(), Some(kept.data.clone()));
    }
    for lost in &blocks[30..] {
        assert_eq!(store.get(&lost.cid).unwrap(), None);
    }

    // The store accepts writes after the tail was truncated.
    let ticket = store.append(&blocks[30..]).unwrap();
    store.sync(ticket).unwrap();

    let mut problems = 0;
    store.verify(true, &mut |_| problems += 1, &mut |_, _| {}).unwrap();
    assert_eq!(problems, 0);
}

#[test]
fn rewriting_content_repairs_corrupt_block() {
    let dir = tempfile::tempdir().unwrap();
    let index = Arc::new(MemoryIndex::default());
    let store = open(dir.path(), &index);
    let ticket = store.append(&[block(1), block(2)]).unwrap();
    store.sync(ticket).unwrap();
    drop(store);

    let corrupted = index.get(&block(1).cid).unwrap().unwrap();
    let intact = index.get(&block(2).cid).unwrap().unwrap();
    let path = dir.path().join("packs").join(format!("{}.car", corrupted.segment));
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[corrupted.offset as usize + 5] ^= 1;
    std::fs::write(&path, bytes).unwrap();

    let store = open(dir.path(), &index);
    let ticket = store.append(&[block(1), block(2), block(3)]).unwrap();
    store.sync(ticket).unwrap();
    assert_ne!(index.get(&block(1).cid).unwrap().unwrap(), corrupted);
    assert_eq!(
        index.get(&block(2).cid).unwrap().unwrap(),
        intact,
        "an intact block is not rewritten"
    );
    drop(store);

    let store = open(dir.path(), &index);
    for n in 1..=3 {
        assert_eq!(store.get(&block(n).cid).unwrap(), Some(block(n).data));
    }
}

#[test]
fn large_block_halves_share_one_disk_read() {
    let dir = tempfile::tempdir().unwrap();
    let index = Arc::new(MemoryIndex::default());
    let block = Block::raw(Bytes::from(vec![7; 300_000]));
    let store = open(dir.path(), &index);
    store.sync(store.append(std::slice::from_ref(&block)).unwrap()).unwrap();
    drop(store);

    let store = open(dir.path(), &index);
    let path = store.segment_path(index.get(&block.cid).unwrap().unwrap().segment);
    for offset in [0, 150_000] {
        let mut half = vec![0; 150_000];
        assert!(store.read(&block.cid, offset, &mut half).unwrap());
        assert_eq!(half, vec![7; 150_000]);
        std::fs::write(&path, "").unwrap();
    }
    store.reread(&block.cid).expect_err("verification should read from disk");
}

#[test]
fn a_flipped_byte_is_noticed_at_first_use_and_repaired() {
    // One block is small enough for the memory cache and the other is not.
    for block in [block(1), Block::raw(Bytes::from(vec![7; 300_000]))] {
        let dir = tempfile::tempdir().unwrap();
        let index = Arc::new(MemoryIndex::default());
        let store = open(dir.path(), &index);
        let ticket = store.append(std::slice::from_ref(&block)).unwrap();
        store.sync(ticket).unwrap();
        drop(store);

        let location = index.get(&block.cid).unwrap().unwrap();
        let path = dir.path().join("packs").join(format!("{}.car", location.segment));
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[location.offset as usize + 5] ^= 1;
        std::fs::write(&path, &bytes).unwrap();

        let store = open(dir.path(), &index);
        assert!(matches!(store.get(&block.cid), Err(StoreError::Corrupt { .. })));

        for part in [0..4, 0..block.data.len(), 1..block.data.len()] {
            let read = store.read(&block.cid, part.start as u64, &mut vec![0; part.len()]);
            assert!(matches!(read, Err(StoreError::Corrupt { .. })), "{part:?}");
        }

        store.repair(&block).unwrap();
        for part in [0..block.data.len(), 1..block.data.len(), 4..9] {
            let mut buf = vec![0; part.len()];
            assert!(store.read(&block.cid, part.start as u64, &mut buf).unwrap());
            assert_eq!(buf, block.data[part]);
        }

        let beyond = store.read(&block.cid, 1, &mut vec![0; block.data.len()]);
        assert!(matches!(beyond, Err(StoreError::Io { .. })), "{beyond:?}");
        assert_eq!(store.get(&block.cid).unwrap(), Some(block.data));
    }
}

#[test]
fn small_block_is_checked_at_every_read_from_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let index = Arc::new(MemoryIndex::default());
    let options = StoreOptions { cache_bytes: 0, ..StoreOptions::default() };
    let store = LocalStore::open(dir.path(), index, options).unwrap();

    for (number, part) in [(1, 0..400_usize), (2, 4..9)] {
        let block = block(number);
        store.sync(store.append(std::slice::from_ref(&block)).unwrap()).unwrap();
        assert_eq!(store.get(&block.cid).unwrap().unwrap(), block.data);

        let location = store.locate(&block.cid).unwrap().unwrap();
        let pack = std::fs::File::options().write(true).open(store.segment_path(location.segment));
        pack.unwrap().write_all_at(b"x", location.offset + 5).unwrap();

        let read = store.read(&block.cid, part.start as u64, &mut vec![0; part.len()]);
        assert!(matches!(read, Err(StoreError::Corrupt { .. })), "{part:?}: {read:?}");
    }
}

#[test]
fn a_staging_file_becomes_a_segment_without_a_copy() {
    struct NoBase;
    impl BaseReader for NoBase {
        fn read_at(&self, _: u64, _: &mut [u8]) -> Result<(), StoreError> {
            Err(StoreError::Poisoned)
        }
    }

    let dir = tempfile::tempdir().unwrap();
    let index = Arc::new(MemoryIndex::default());
    let store = open(dir.path(), &index);
    let options = StagingOptions { memory_limit: 0, leaf_size: 8192 };
    let mut staging = Staging::empty(&store.staging_dir(), Ino(3), options);
    let bytes: Vec<u8> = (0..20_000u32).map(|i| (i % 251) as u8).collect();
    staging.write_at(0, &bytes, &NoBase).unwrap();

    let leaves: Vec<SealedLeaf> = bytes
        .chunks(8192)
        .enumerate()
        .map(|(i, part)| SealedLeaf {
            cid: cid::of_raw(part),
            offset: i as u64 * 8192,
            len: part.len() as u32,
        })
        .collect();

    store.seal(&mut [(&mut staging, leaves.clone())]).unwrap();
    assert_eq!(std::fs::read_dir(store.staging_dir()).unwrap().count(), 0);
    drop(store);

    let store = open(dir.path(), &index);
    for (leaf, part) in leaves.iter().zip(bytes.chunks(8192)) {
        assert_eq!(store.get(&leaf.cid).unwrap().unwrap(), part);
    }
}

#[test]
fn pack_format_matches_golden_bytes() {
    let dir = tempfile::tempdir().unwrap();
    let index = Arc::new(MemoryIndex::default());
    let store = open(dir.path(), &index);
    let small = |text: &str| Block::raw(Bytes::copy_from_slice(text.as_bytes()));
    let ticket = store.append(&[small("one"), small("two"), small("three")]).unwrap();
    store.sync(ticket).unwrap();

    let pack = std::fs::read_dir(dir.path().join("packs")).unwrap().next().unwrap().unwrap().path();
    let golden = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fixtures/golden/pack-1.car");
    let bytes = std::fs::read(pack).unwrap();
    if !std::path::Path::new(golden).exists() && std::env::var_os("CAIRN_WRITE_GOLDEN").is_some() {
        std::fs::write(golden, &bytes).unwrap();
    }
    assert_eq!(bytes, std::fs::read(golden).unwrap());
}

#[test]
fn threads_share_group_commits() {
    const THREADS: u32 = 8;
    const ROUNDS: u32 = 20;

    let disk = super::sim::SimDisk::default();
    let index = Arc::new(MemoryIndex::default());
    let store = LocalStore::open_on(
        Arc::new(disk.clone()),
        std::path::Path::new("/store"),
        index.clone(),
        &StoreOptions::default(),
    )
    .unwrap();

    // The first commit also syncs the name of the pack.
    store.sync(store.append(&[block(9999)]).unwrap()).unwrap();
    let before = disk.syncs();
    for round in 0..ROUNDS {
        let appended = std::sync::Barrier::new(THREADS as usize);
        std::thread::scope(|scope| {
            for thread in 0..THREADS {
                let block = block(thread * 100 + round);
                let store = &store;
                let appended = &appended;
                scope.spawn(move || {
                    let ticket = store.append(std::slice::from_ref(&block));
                    appended.wait();
                    store.sync(ticket.unwrap()).unwrap();
                    assert!(store.locate(&block.cid).unwrap().is_some());
                });
            }
        });
    }

    assert_eq!(disk.syncs() - before, u64::from(ROUNDS), "one sync serves all threads");
    let indexed: Vec<(Cid, Location)> = index.page(None, 1000).unwrap();
    assert_eq!(indexed.len(), 1 + (THREADS * ROUNDS) as usize);
}

#[tokio::test]
async fn a_pack_is_a_valid_car_when_full_and_after_a_crash() {
    let dir = tempfile::tempdir().unwrap();
    let index = Arc::new(MemoryIndex::default());
    let store = open(dir.path(), &index);
    let blocks: Vec<Block> = (0..40).map(block).collect();
    for batch in blocks.chunks(7) {
        store.sync(store.append(batch).unwrap()).unwrap();
    }

    store.append(&(40..45).map(block).collect::<Vec<_>>()).unwrap();
    drop(store);
    drop(open(dir.path(), &index));

    let mut found = std::collections::HashSet::new();
    let mut packs = 0;
    for entry in std::fs::read_dir(dir.path().join("packs")).unwrap() {
        let bytes = std::fs::read(entry.unwrap().path()).unwrap();
        let mut reader = iroh_car::CarReader::new(&bytes[..]).await.unwrap();
        assert_eq!(reader.header().roots(), [cid::of_raw(b"")]);
        while let Some((id, data)) = reader.next_block().await.unwrap() {
            assert!(Block { cid: id, data: Bytes::from(data) }.is_intact());
            found.insert(id);
        }
        packs += 1;
    }
    assert!(packs > 2);
    assert!(blocks.iter().all(|block| found.contains(&block.cid)));

    for mark in index.marks().unwrap() {
        let path = dir.path().join("packs").join(format!("{}.car", mark.segment));
        assert_eq!(
            std::fs::metadata(path).unwrap().len(),
            mark.len,
            "the unindexed tail is truncated"
        );
    }
}

#[test]
fn block_with_missing_file_is_not_deduplicated() {
    let dir = tempfile::tempdir().unwrap();
    let index = Arc::new(MemoryIndex::default());
    let store = open(dir.path(), &index);
    store.sync(store.append(&[block(1)]).unwrap()).unwrap();
    drop(store);

    let pack = index.get(&block(1).cid).unwrap().unwrap().segment;
    std::fs::remove_file(dir.path().join("packs").join(format!("{pack}.car"))).unwrap();

    let store = open(dir.path(), &index);
    assert!(!store.contains(&block(1).cid).unwrap());
    assert!(matches!(store.get(&block(1).cid), Err(StoreError::SegmentMissing { .. })));

    let mut missing = 0;
    store.verify(false, &mut |_| missing += 1, &mut |_, _| {}).unwrap();
    assert_eq!(missing, 1);

    store.sync(store.append(&[block(1)]).unwrap()).unwrap();
    assert_eq!(store.get(&block(1).cid).unwrap(), Some(block(1).data));
}

#[test]
fn unindexed_packs_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), &Arc::default());
    store.sync(store.append(&[block(1), block(2)]).unwrap()).unwrap();
    drop(store);

    // Losing the index must not delete the blocks.
    drop(open(dir.path(), &Arc::default()));
    let packs: Vec<_> = std::fs::read_dir(dir.path().join("packs")).unwrap().collect();
    assert_eq!(packs.len(), 1);
}

#[test]
fn usage_tracks_writes() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), &Arc::default());
    let before = store.usage().unwrap();

    store.append(&(0..100).map(block).collect::<Vec<_>>()).unwrap();

    let after = store.usage().unwrap();
    assert!(after.used_bytes >= before.used_bytes + 100 * 400);
    assert!(after.available_bytes > 0 && after.capacity_bytes >= after.available_bytes);
}

/// An index that refuses changes while its disk is full.
#[derive(Default)]
struct FillableIndex {
    memory: Arc<MemoryIndex>,
    is_full: AtomicBool,
}

impl BlockIndex for FillableIndex {
    fn get(&self, cid: &Cid) -> Result<Option<Location>, StoreError> {
        self.memory.get(cid)
    }

    fn apply(&self, changes: &[IndexChange]) -> Result<(), StoreError> {
        if self.is_full.load(Ordering::Acquire) {
            return Err(StoreError::NoSpace);
        }
        self.memory.apply(changes)
    }

    fn page(&self, after: Option<&Cid>, limit: usize) -> Result<Vec<(Cid, Location)>, StoreError> {
        self.memory.page(after, limit)
    }

    fn marks(&self) -> Result<Vec<IndexMark>, StoreError> {
        self.memory.marks()
    }
}

#[test]
fn blocks_synced_after_a_failed_index_update_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let index = Arc::new(FillableIndex::default());
    let shared = Arc::clone(&index) as Arc<dyn BlockIndex>;
    let store = LocalStore::open(dir.path(), shared, StoreOptions::default()).unwrap();

    index.is_full.store(true, Ordering::Release);
    store.sync(store.append(&[block(1)]).unwrap()).unwrap_err();
    index.is_full.store(false, Ordering::Release);
    store.sync(store.append(&[block(2)]).unwrap()).unwrap();
    drop(store);

    let store = open(dir.path(), &index.memory);
    for kept in [block(1), block(2)] {
        assert_eq!(store.get(&kept.cid).unwrap(), Some(kept.data));
    }
}
