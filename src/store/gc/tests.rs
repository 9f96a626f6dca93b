//! Tests of garbage collection, compaction and passthrough segments.

use std::collections::HashSet;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use cairnfs_base::types::{Block, Cid, Ino};

use crate::segments::passthrough::PASSTHROUGH_XATTR;
use crate::*;

const LEAF: u64 = 65_536;

fn open(dir: &Path, index: &Arc<MemoryIndex>) -> LocalStore {
    let options =
        StoreOptions { pack_bytes: 64 << 10, cache_bytes: 4096, ..StoreOptions::default() };
    LocalStore::open(dir, Arc::clone(index) as Arc<dyn BlockIndex>, options).unwrap()
}

fn block(n: u32, len: usize) -> Block {
    Block::raw(Bytes::from(n.to_le_bytes().repeat(len / 4)))
}

struct NoBase;
impl BaseReader for NoBase {
    fn read_at(&self, _: u64, _: &mut [u8]) -> Result<(), StoreError> {
        panic!("unexpected read of the base content")
    }
}

/// Seals a file of `count` leaves and returns their CIDs.
fn seal(store: &LocalStore, ino: u64, count: u32) -> Vec<Cid> {
    let options = StagingOptions { memory_limit: 0, leaf_size: LEAF };
    let mut staging = Staging::empty(&store.staging_dir(), Ino(ino), options);
    let mut leaves = Vec::new();
    for i in 0..count {
        let leaf = block(ino as u32 * 1000 + i, LEAF as usize);
        staging.write_at(u64::from(i) * LEAF, &leaf.data, &NoBase).unwrap();
        leaves.push(SealedLeaf { cid: leaf.cid, offset: u64::from(i) * LEAF, len: LEAF as u32 });
    }
    store.seal(&mut [(&mut staging, leaves.clone())]).unwrap();
    leaves.into_iter().map(|leaf| leaf.cid).collect()
}

fn collect(store: &LocalStore, live: &dyn Fn(&Cid) -> bool) -> CollectReport {
    store.begin_collection().unwrap().run(live, &|| Ok(HashSet::new()), &mut || Ok(())).unwrap()
}

#[test]
fn gc_keeps_recent_blocks_and_removes_garbage() {
    let dir = tempfile::tempdir().unwrap();
    let index = Arc::new(MemoryIndex::default());
    let store = open(dir.path(), &index);
    let commit = store.begin_commit();
    let file = seal(&store, 1, 16);

    // The blocks of an unfinished commit survive any number of GC passes.
    for _ in 0..3 {
        assert_eq!(collect(&store, &|_| false), CollectReport::default());
    }

    let later_commit = store.begin_commit();
    assert_eq!(collect(&store, &|_| false), CollectReport::default());
    assert!(file.iter().all(|cid| store.contains(cid).unwrap()));
    drop(commit);

    let segment = store.locate(&file[0]).unwrap().unwrap().segment;
    let path = store.segment_path(segment);
    let before = std::fs::metadata(&path).unwrap().blocks();
    let live: Vec<Cid> = file.iter().step_by(2).copied().collect();

    // The later commit looked the blocks up, so it protects them too.
    assert_eq!(collect(&store, &|_| false), CollectReport::default());
    drop(later_commit);

    let report = collect(&store, &|cid| live.contains(cid));
    assert_eq!((report.blocks_removed, report.segments_removed), (8, 0));
    // The filesystem may allocate a block for the extent tree.
    assert!(report.bytes_freed >= 7 * LEAF, "{report:?}");
    assert!(std::fs::metadata(&path).unwrap().blocks() < before);

    for cid in &file {
        assert_eq!(store.get(cid).unwrap().is_some(), live.contains(cid));
    }

    let report = collect(&store, &|_| false);
    assert_eq!((report.blocks_removed, report.segments_removed), (8, 1));
    assert!(!path.exists());
}

#[test]
fn block_deduplicated_during_mark_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    let index = Arc::new(MemoryIndex::default());
    let store = open(dir.path(), &index);
    let file = seal(&store, 1, 4);

    let collection = store.begin_collection().unwrap();
    assert!(store.contains(&file[1]).unwrap());
    let ticket = store.append(&[block(1002, LEAF as usize)]).unwrap();
    store.sync(ticket).unwrap();

    let report = collection.run(&|_| false, &|| Ok(HashSet::new()), &mut || Ok(())).unwrap();
    assert_eq!(report.blocks_removed, 2);
    assert!(store.get(&file[1]).unwrap().is_some() && store.get(&file[2]).unwrap().is_some());
}

#[test]
fn hold_prevents_collection() {
    let dir = tempfile::tempdir().unwrap();
    let index = Arc::new(MemoryIndex::default());
    let store = open(dir.path(), &index);
    let file = seal(&store, 1, 2);

    // A hold also stops a pass that has already started.
    let collection = store.begin_collection().unwrap();
    let hold = store.hold();
    let report = collection.run(&|_| false, &|| Ok(HashSet::new()), &mut || Ok(())).unwrap();
    assert!(report.more && report.blocks_removed == 0 && report.segments_removed == 0);
    assert!(store.begin_collection().is_none());
    assert!(store.contains(&file[0]).unwrap());

    drop(hold);
    assert_eq!(collect(&store, &|_| false).blocks_removed, 2);
}

#[test]
fn live_blocks_move_out_of_a_pack_that_is_mostly_dead() {
    let dir = tempfile::tempdir().unwrap();
    let index = Arc::new(MemoryIndex::default());
    let options = StoreOptions { pack_bytes: 4 << 20, ..StoreOptions::default() };
    let store = LocalStore::open(dir.path(), Arc::clone(&index) as Arc<dyn BlockIndex>, options);
    let store = store.unwrap();

    // Two packs of 1 KiB blocks; none spans a page.
    for n in 0..9000 {
        store.append(&[block(n, 1024)]).unwrap();
    }
    let ticket = store.append(&[block(9000, 1024)]).unwrap();
    store.sync(ticket).unwrap();

    let live: Vec<Cid> = (0..9000).step_by(10).map(|n| block(n, 1024).cid).collect();
    let used = || store.usage().unwrap().used_bytes;
    let on_disk = || -> u64 {
        let packs = std::fs::read_dir(dir.path().join("packs")).unwrap();
        packs.map(|pack| pack.unwrap().metadata().unwrap().blocks() * 512).sum()
    };
    let on_disk_before = on_disk();
    let used_before = used();

    let report = collect(&store, &|cid| live.contains(cid));
    assert!(report.bytes_moved > 400 * 1024, "{report:?}");

    let report = collect(&store, &|cid| live.contains(cid));
    assert_eq!(report.segments_removed, 2, "{report:?}");
    assert!(
        on_disk() + (7 << 20) < on_disk_before,
        "{on_disk_before} bytes before GC, {} after",
        on_disk()
    );
    assert!(used() + (7 << 20) < used_before);

    for n in (0..9000).step_by(10) {
        assert_eq!(store.get(&block(n, 1024).cid).unwrap(), Some(block(n, 1024).data));
    }

    drop(store);
    let store = open(dir.path(), &index);
    store.verify(true, &mut |p| panic!("{}", p.error), &mut |_, _| {}).unwrap();
}

#[test]
fn mostly_dead_open_pack_is_rotated() {
    let dir = tempfile::tempdir().unwrap();
    let index = Arc::new(MemoryIndex::default());
    let store = LocalStore::open(
        dir.path(),
        Arc::clone(&index) as Arc<dyn BlockIndex>,
        StoreOptions::default(),
    );
    let store = store.unwrap();
    for n in 0..3000 {
        store.append(&[block(n, 1024)]).unwrap();
    }
    let ticket = store.append(&[block(3000, 1024)]).unwrap();
    store.sync(ticket).unwrap();

    let live = block(17, 1024);
    let is_live = |cid: &Cid| *cid == live.cid;
    let runs = (0..3).map(|_| collect(&store, &is_live)).collect::<Vec<_>>();

    assert_eq!(runs.iter().map(|run| run.more).collect::<Vec<_>>(), [true, true, false]);
    assert_eq!((runs[1].blocks_removed, runs[2].segments_removed), (3000, 1), "{runs:?}");
    assert_eq!(store.get(&live.cid).unwrap(), Some(live.data));
}

#[test]
fn resealed_bytes_are_reclaimed() {
    let dir = tempfile::tempdir().unwrap();
    let index = Arc::new(MemoryIndex::default());
    let store = open(dir.path(), &index);
    let first = seal(&store, 1, 64);
    let path = store.segment_path(store.locate(&first[0]).unwrap().unwrap().segment);
    let before = std::fs::metadata(&path).unwrap().blocks();

    // Seal a new file with all but one leaf in common. The index then points to the new copies.
    let options = StagingOptions { memory_limit: 0, leaf_size: LEAF };
    let mut staging = Staging::empty(&store.staging_dir(), Ino(2), options);
    let mut leaves = Vec::new();
    for i in 0..64 {
        let leaf = block(if i == 7 { 5555 } else { 1000 + i }, LEAF as usize);
        staging.write_at(u64::from(i) * LEAF, &leaf.data, &NoBase).unwrap();
        leaves.push(SealedLeaf { cid: leaf.cid, offset: u64::from(i) * LEAF, len: LEAF as u32 });
    }
    store.seal(&mut [(&mut staging, leaves)]).unwrap();
    drop(staging);

    let report = collect(&store, &|_| true);
    assert!(report.bytes_freed >= 62 * LEAF, "{report:?}");
    assert!(std::fs::metadata(&path).unwrap().blocks() <= before / 30);
    store.verify(true, &mut |p| panic!("{}", p.error), &mut |_, _| {}).unwrap();
    assert!(store.get(&first[7]).unwrap().is_some());
}

#[test]
fn staging_file_survives_failed_commit() {
    let dir = tempfile::tempdir().unwrap();
    let index = Arc::new(MemoryIndex::default());
    let store = open(dir.path(), &index);
    let options = StagingOptions { memory_limit: 0, leaf_size: LEAF };
    let mut staging = Staging::empty(&store.staging_dir(), Ino(1), options);
    let leaf_block = block(1, LEAF as usize);
    staging.write_at(0, &leaf_block.data, &NoBase).unwrap();
    let leaf = SealedLeaf { cid: leaf_block.cid, offset: 0, len: LEAF as u32 };

    store.seal(&mut [(&mut staging, vec![leaf.clone()])]).unwrap();
    assert_eq!(collect(&store, &|_| false), CollectReport::default());

    // The retry succeeds and commits its row.
    store.seal(&mut [(&mut staging, vec![leaf])]).unwrap();
    drop(staging);
    collect(&store, &|_| true);
    assert_eq!(store.get(&leaf_block.cid).unwrap(), Some(leaf_block.data));
}

#[test]
fn gc_persists_index_first_and_stops_on_error() {
    let dir = tempfile::tempdir().unwrap();
    let index = Arc::new(MemoryIndex::default());
    let store = open(dir.path(), &index);
    let file = seal(&store, 1, 2);
    let path = store.segment_path(store.locate(&file[0]).unwrap().unwrap().segment);

    let collection = store.begin_collection().unwrap();
    let result = collection
        .run(&|_| false, &|| Ok(HashSet::new()), &mut || Err(StoreError::Index("no".into())));
    assert!(matches!(result, Err(StoreError::Index(_))));

    let bytes = std::fs::read(&path).unwrap();
    assert_eq!(bytes[..LEAF as usize], block(1000, LEAF as usize).data);
}

#[test]
fn dead_full_packs_are_removed_but_not_open_pack() {
    let dir = tempfile::tempdir().unwrap();
    let index = Arc::new(MemoryIndex::default());
    let store = open(dir.path(), &index);
    for n in 0..100 {
        let ticket = store.append(&[block(n, 4096)]).unwrap();
        store.sync(ticket).unwrap();
    }

    let packs = || std::fs::read_dir(dir.path().join("packs")).unwrap().count();
    let before = packs();
    assert!(before > 4);

    let report = collect(&store, &|_| false);
    assert_eq!(report.segments_removed as usize, before - 1);
    assert_eq!(packs(), 1);
    assert!(!report.more);
    drop(store);

    let store = open(dir.path(), &index);
    store.verify(true, &mut |p| panic!("{}", p.error), &mut |_, _| {}).unwrap();
    let remaining = index.page(None, 1000).unwrap();
    assert!(
        remaining.iter().all(|(cid, _)| store.get(cid).unwrap().is_some()) && !remaining.is_empty()
    );
}

#[test]
fn reads_during_gc_never_see_partial_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let index = Arc::new(MemoryIndex::default());
    let store = open(dir.path(), &index);
    let done = AtomicBool::new(false);
    let files: Vec<Vec<Cid>> = (1..6).map(|ino| seal(&store, ino, 8)).collect();

    let mut removed = Vec::new();
    std::thread::scope(|scope| {
        for reader in 0..2 {
            let store = &store;
            let files = &files;
            let done = &done;
            scope.spawn(move || {
                let mut rng = fastrand::Rng::with_seed(reader);
                while !done.load(Ordering::Relaxed) {
                    let cid = files[rng.usize(0..files.len())][rng.usize(0..8)];
                    let mut word = [0; 4];
                    if store.read(&cid, 4096, &mut word).unwrap() {
                        let n = u32::from_le_bytes(word);
                        assert_eq!(
                            block(n, LEAF as usize).cid,
                            cid,
                            "a read returned hole-punched bytes"
                        );
                    }
                }
            });
        }

        for step in 0..8 {
            let dead: Vec<Cid> = files.iter().map(|file| file[step]).collect();
            let already_removed: Vec<Cid> =
                files.iter().flat_map(|file| file[..step].to_vec()).collect();
            let report =
                collect(&store, &|cid| !dead.contains(cid) && !already_removed.contains(cid));
            removed.push(report.blocks_removed);
        }
        done.store(true, Ordering::Relaxed);
    });

    assert_eq!(removed, [5; 8]);
    assert_eq!(index.page(None, 10).unwrap().len(), 0);
}

/// Requests passthrough for a file of `count` leaves, with `cids` at `indexes` and holes elsewhere.
fn lend(store: &LocalStore, cids: &[Cid], indexes: &[u64], count: u64) -> Option<std::fs::File> {
    let leaf = |(cid, index): (&Cid, &u64)| SealedLeaf {
        cid: *cid,
        offset: index * LEAF,
        len: LEAF as u32,
    };
    let leaves: Vec<_> = cids.iter().zip(indexes).map(leaf).collect();
    store.lend(&leaves, count * LEAF, std::fs::File::try_clone).unwrap()
}

#[test]
fn passthrough_requires_an_exact_segment_match() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), &Arc::default());
    let a = seal(&store, 1, 3);
    let b = seal(&store, 2, 3);

    for (case, cids, indexes, count) in [
        ("cut", &a[..2], &[0, 1][..], 2),
        ("longer", &a, &[0, 1, 2], 4),
        ("a hole at the end", &a[..2], &[0, 1], 3),
        ("a hole within", &[a[0], a[2]], &[0, 2], 3),
        ("another order", &[a[0], a[2], a[1]], &[0, 1, 2], 3),
        ("changed", &[a[0], b[1], a[2]], &[0, 1, 2], 3),
    ] {
        assert!(lend(&store, cids, indexes, count).is_none(), "{case}");
    }
    assert!(lend(&store, &a, &[0, 1, 2], 3).is_some());
}

#[test]
fn passthrough_segment_is_not_punched_until_reboot() {
    let dir = tempfile::tempdir().unwrap();
    let index = Arc::default();
    let store = open(dir.path(), &index);
    let cids = seal(&store, 1, 32);
    let file = lend(&store, &cids, &(0..32).collect::<Vec<_>>(), 32).unwrap();
    drop(store);

    let store = open(dir.path(), &index);
    let collect_and_read_dead_leaf = || {
        for _ in 0..3 {
            collect(&store, &|cid| *cid == cids[0]);
        }
        assert_eq!(store.locate(&cids[1]).unwrap(), None);
        let mut word = [0; 4];
        file.read_exact_at(&mut word, LEAF).unwrap();
        u32::from_le_bytes(word)
    };
    assert_eq!(collect_and_read_dead_leaf(), 1001);

    rustix::fs::fsetxattr(&file, PASSTHROUGH_XATTR, b"earlier", rustix::fs::XattrFlags::REPLACE)
        .unwrap();
    assert_eq!(collect_and_read_dead_leaf(), 0);
}
