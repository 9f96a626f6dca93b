//! Tests reads of files that are stored only on a backend.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairnfs_backends::watched::{Watch, Watched};
use cairnfs_backends::wrap::{Operation, Wrapped, standard};
use cairnfs_backends::{Backend, ErrorKind, MemoryBackend, PlaceSettings};
use cairnfs_base::content::{Profile, walk_post_order};
use cairnfs_base::runtime::{Shutdown, Step};
use cairnfs_base::types::{Cid, Ino, cid};
use cairnfs_metadata::{CopyRecord, CopyState};
use cairnfs_store::IndexChange;

use super::support::volume::{SMALL, TestVolume, wait_until};
use crate::read::fetched_blocks::FetchedBlocks;
use crate::{HandleId, OpenOptions, VfsError};

const LEAF: usize = 16_384;
/// Small test leaves with the production fan-out.
const WIDE: Profile = Profile { max_links: 1024, ..SMALL };

/// A file whose blocks are stored only on a backend.
struct ColdFile {
    volume: TestVolume,
    backend: Arc<MemoryBackend>,
    watch: Arc<Watch>,
    data: Vec<u8>,
    ino: Ino,
    /// The numbers of inner nodes and leaves.
    blocks: (usize, usize),
}

impl ColdFile {
    fn new(profile: Profile, leaves: usize, delay: Duration) -> Self {
        let backend = Arc::new(MemoryBackend::new("b"));
        backend.set_durable(true);
        let watch = Arc::new(Watch::default());
        let plain = Arc::clone(&backend) as Arc<dyn Backend>;
        let watched = Arc::new(Wrapped::new(plain, Watched(Arc::clone(&watch))));
        let wrapped = standard(watched, Duration::from_mins(1), &PlaceSettings::default());
        let volume =
            TestVolume::with_backend_and_profile(wrapped, "min=1,target=2,level=SINGLE", profile);

        let mut random = fastrand::Rng::with_seed(3);
        let data: Vec<u8> = std::iter::repeat_with(|| random.u8(..)).take(leaves * LEAF).collect();
        let vfs = volume.vfs();
        let ino = volume.create_file("file");
        let write = OpenOptions { write: true, ..OpenOptions::default() };
        let handle = vfs.open_file(ino, write).unwrap();
        for (n, part) in data.chunks(1 << 20).enumerate() {
            vfs.write(handle, (n << 20) as u64, part).unwrap();
        }
        vfs.fsync(handle).unwrap();
        vfs.release(handle).unwrap();

        let root = vfs.info(ino).unwrap().link.cid;
        let start = std::time::Instant::now();
        let pace = Shutdown::default();
        let is_replicated = || {
            let record = volume.namespace().content(&root).unwrap().unwrap();
            let verified = |copy: &CopyRecord| copy.state == CopyState::Verified;
            record.good_copies().any(|copy| !copy.backend.is_local() && verified(copy))
        };
        while !(is_replicated() && volume.vfs().shared.replicator.is_idle()) {
            assert!(
                start.elapsed() < super::support::volume::TIMEOUT,
                "timed out waiting for replication"
            );
            assert!(!pace.wait(Duration::from_millis(2)));
        }

        let blocks = remove_local_blocks(&volume, &root);
        let mut cold = Self { volume, backend, watch, data, ino, blocks };
        // Reopen to drop cached blocks too.
        cold.volume.reopen();

        // Opening reads the backend's manifest.
        cold.volume.vfs().shared.checkpointer.await_reconciled(super::support::volume::TIMEOUT);
        cold.watch.all.store(0, Ordering::SeqCst);
        cold.watch.most.store(0, Ordering::SeqCst);
        *cold.watch.delay.lock() = delay;
        cold
    }

    fn open(&self) -> HandleId {
        self.volume.vfs().open_file(self.ino, OpenOptions::default()).unwrap()
    }

    fn request_count(&self) -> usize {
        self.watch.all.load(Ordering::SeqCst)
    }

    /// Reads like a kernel request, and returns the number of waits.
    fn read(&self, handle: HandleId, offset: usize, len: usize) -> usize {
        let (result, waits) = self.try_read(handle, offset, len);
        assert!(result.unwrap() == self.data[offset..offset + len], "{len} bytes at {offset}");
        waits
    }

    fn try_read(
        &self,
        handle: HandleId,
        offset: usize,
        len: usize,
    ) -> (Result<Vec<u8>, VfsError>, usize) {
        let vfs = self.volume.vfs();
        let fetched = FetchedBlocks::default();
        let mut waits = 0;
        loop {
            let step = vfs.with_fetched(&fetched, || {
                let mut buffer = vec![0; len];
                let n = vfs.read(handle, offset as u64, &mut buffer)?;
                buffer.truncate(n);
                Ok(buffer)
            });
            let waited = match step {
                Ok(Step::Done(read)) => return (Ok(read), waits),
                Ok(Step::Wait(wait)) => vfs.bridge().block_on(wait),
                Err(error) => return (Err(error), waits),
            };

            waits += 1;
            if let Err(error) = waited {
                return (Err(error), waits);
            }
        }
    }
}

/// Removes a DAG's blocks from the local store, and returns its numbers of nodes and leaves.
fn remove_local_blocks(volume: &TestVolume, root: &Cid) -> (usize, usize) {
    let store = &volume.vfs().shared.store;
    let mut nodes = Vec::new();
    let mut leaves = Vec::new();
    walk_post_order(
        root,
        &mut |_| Ok(true),
        &mut |id| Ok(store.get(id).unwrap().unwrap()),
        &mut |id, _| {
            if id.codec() == cid::RAW {
                leaves.push(*id);
            } else {
                nodes.push(*id);
            }
            Ok(())
        },
    )
    .unwrap();

    let removals: Vec<_> = nodes.iter().chain(&leaves).map(|id| IndexChange::Remove(*id)).collect();
    store.apply(&removals).unwrap();
    (nodes.len(), leaves.len())
}

#[test]
fn sequential_cold_read_fetches_in_parallel() {
    for (profile, read_size) in [(WIDE, LEAF / 4), (SMALL, LEAF / 2), (WIDE, LEAF * 3)] {
        let cold = ColdFile::new(profile, 96, Duration::from_millis(10));
        let handle = cold.open();

        let mut waits = 0;
        for offset in (0..cold.data.len()).step_by(read_size) {
            waits += cold.read(handle, offset, read_size.min(cold.data.len() - offset));
        }

        let (nodes, leaves) = cold.blocks;
        let peak = cold.watch.most.load(Ordering::SeqCst);
        println!("{nodes} nodes, {leaves} leaves by {read_size}: {waits} waits, {peak} at a time");
        assert_eq!(cold.request_count(), nodes + leaves, "each block is fetched once");
        assert!((3..=16).contains(&peak), "{peak} concurrent requests");

        // With a fan-out of four, a node's children are unknown until the node is fetched.
        let bound = if nodes == 1 { leaves / 2 } else { (nodes + leaves) * 4 / 5 };
        assert!(waits < bound, "{waits} waits for {nodes} nodes, {leaves} leaves");
    }
}

#[test]
fn small_cold_read_fetches_one_path_and_leaf() {
    for (profile, on_path) in [(WIDE, 1), (SMALL, 3)] {
        for offset in [0, 30 * LEAF + 7] {
            let cold = ColdFile::new(profile, 64, Duration::ZERO);
            let waits = cold.read(cold.open(), offset, 4096);
            assert_eq!(
                (cold.request_count(), waits),
                (on_path + 1, on_path + 1),
                "reading {:?}",
                cold.blocks
            );
        }
    }
}

#[test]
fn cold_read_does_not_wait_for_the_local_write() {
    let cold = ColdFile::new(Profile::UNIXFS_V1_2025, 32, Duration::ZERO);
    let handle = cold.open();
    let leaf = cid::of_raw(&cold.data);

    std::thread::scope(|scope| {
        let _stalled = cold.volume.disk().unwrap().stall_writes();
        let reader = scope.spawn(|| cold.read(handle, 0, cold.data.len()));
        wait_until(|| reader.is_finished());
    });

    wait_until(|| cold.volume.vfs().shared.store.contains(&leaf).unwrap());
    assert_eq!(cold.request_count(), 1);
}

#[test]
fn random_reads_fetch_only_needed_blocks() {
    let cold = ColdFile::new(WIDE, 96, Duration::ZERO);
    let handle = cold.open();
    let leaves: Vec<usize> = (0..24).map(|n| n * 37 % 96).collect();

    for leaf in &leaves {
        cold.read(handle, leaf * LEAF + 100, 1000);
    }

    assert_eq!(cold.request_count(), 1 + leaves.len());
}

#[test]
fn read_fetches_missing_leaves_concurrently() {
    let cold = ColdFile::new(WIDE, 32, Duration::from_millis(10));
    let waits = cold.read(cold.open(), 5 * LEAF + 1, 8 * LEAF);
    assert_eq!((cold.request_count(), waits), (1 + 9, 2), "the root, then nine leaves");
    assert_eq!(cold.watch.most.load(Ordering::SeqCst), 9);
}

#[test]
fn seek_and_close_cancel_readahead() {
    let cold = ColdFile::new(WIDE, 96, Duration::ZERO);
    let handle = cold.open();
    for n in 0..4 {
        cold.read(handle, n * LEAF, LEAF);
    }

    cold.volume.vfs().release(handle).unwrap();
    let pace = Shutdown::default();
    let wait_for_prefetch = || {
        while cold.volume.vfs().shared.replicator.is_downloading() {
            assert!(!pace.wait(Duration::from_millis(1)));
        }
    };
    wait_for_prefetch();
    let before = cold.request_count();
    assert!(before < 40, "{before} of 96 leaves");

    // A new handle starts without readahead.
    let other = cold.open();
    cold.read(other, 80 * LEAF, 100);
    wait_for_prefetch();
    assert_eq!(cold.request_count(), before + 1);
}

#[test]
fn failed_prefetch_fails_only_dependent_read() {
    let cold = ColdFile::new(WIDE, 24, Duration::ZERO);
    let handle = cold.open();
    cold.read(handle, 0, LEAF);
    let lost_leaf = cid::of_raw(&cold.data[9 * LEAF..10 * LEAF]);
    assert!(cold.backend.lose(&lost_leaf));

    for n in (1..24).filter(|n| *n != 9) {
        cold.read(handle, n * LEAF, LEAF);
    }

    let (read, _) = cold.try_read(handle, 9 * LEAF, LEAF);
    assert!(read.unwrap_err().to_string().contains("b: "));

    cold.backend.fail_times(Operation::Get, ErrorKind::Other, 2);
    cold.read(handle, 10 * LEAF, LEAF);
}
