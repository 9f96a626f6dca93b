//! Tests that leaves are uploaded to a backend before their file is closed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use cairnfs_backends::wrap::{Around, Attempt, Operation, Wrapped};
use cairnfs_backends::{Backend, BackendError, ErrorKind, MemoryBackend};
use cairnfs_base::types::{Cid, Ino, Name, cid};
use tokio::sync::watch;

use super::support::volume::{SMALL, TestVolume, wait_until};
use crate::write::streaming_upload::RUN_LEAVES;
use crate::{HandleId, OpenOptions};

const LEAF: u64 = SMALL.chunk_size as u64;
/// The number of leaves that are uploaded together.
const RUN: u64 = RUN_LEAVES as u64;
const WAIT_FOR_BACKEND: &str = "min=2,target=2,level=ALL";

/// Blocks leaf uploads while it is closed, and counts their bytes.
struct Gate {
    open: watch::Sender<bool>,
    received: AtomicU64,
    completed: AtomicU64,
}

#[async_trait]
impl Around for Gate {
    async fn around<T: Send + 'static>(
        &self,
        operation: Operation,
        bytes: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T, BackendError> {
        if operation != Operation::PutMany || !bytes.is_multiple_of(LEAF) {
            return attempt().await;
        }
        self.received.fetch_add(bytes, Ordering::SeqCst);
        self.open.subscribe().wait_for(|open| *open).await.unwrap();
        let result = attempt().await;
        self.completed.fetch_add(bytes, Ordering::SeqCst);
        result
    }
}

#[derive(Clone, Copy)]
struct OpenFile {
    ino: Ino,
    handle: HandleId,
}

struct Fixture {
    volume: TestVolume,
    inner_backend: Arc<MemoryBackend>,
    backend: Arc<Wrapped<Gate>>,
}

fn leaf(n: u64) -> Vec<u8> {
    (n + 1).to_le_bytes().repeat(LEAF as usize / 8)
}

fn cid_of(n: u64) -> Cid {
    cid::of_raw(&leaf(n))
}

impl Fixture {
    fn new(policy: &str) -> Self {
        let inner_backend = Arc::new(MemoryBackend::new("b"));
        inner_backend.set_durable(true);
        inner_backend.set_leaves_from(Some(LEAF));
        let gate = Gate {
            open: watch::Sender::new(true),
            received: AtomicU64::new(0),
            completed: AtomicU64::new(0),
        };
        let backend = Arc::new(Wrapped::new(inner_backend.clone(), gate));
        Self { volume: TestVolume::with_backend(backend.clone(), policy), inner_backend, backend }
    }

    fn create_and_open(&self, name: &str) -> OpenFile {
        let ino = self.volume.create_file(name);
        let write = OpenOptions { write: true, ..OpenOptions::default() };
        OpenFile { ino, handle: self.volume.vfs().open_file(ino, write).unwrap() }
    }

    /// Writes the leaves `numbers` starting at `first_index`, waiting for each to be hashed.
    fn stream(&self, handle: HandleId, first_index: u64, numbers: std::ops::Range<u64>) {
        let vfs = self.volume.vfs();
        for (index, n) in (first_index..).zip(numbers) {
            let before = vfs.write.builder.hashed_bytes();
            vfs.write(handle, index * LEAF, &leaf(n)).unwrap();
            wait_until(|| vfs.write.builder.hashed_bytes() > before);
        }
    }

    /// Returns the number of leaves submitted to the backend.
    fn received(&self) -> u64 {
        self.backend.around().received.load(Ordering::SeqCst) / LEAF
    }

    fn wait_for_uploads(&self, leaves: u64) {
        wait_until(|| self.backend.around().completed.load(Ordering::SeqCst) >= leaves * LEAF);
    }

    /// Closes a file and waits for its replica.
    fn close(&self, file: OpenFile) {
        self.volume.vfs().flush(file.handle).unwrap();
        let root = self.volume.vfs().link_of(file.ino).unwrap().cid;
        wait_until(|| {
            // The retry backoff of a failed upload runs on the test clock.
            self.volume.clock.advance(std::time::Duration::from_millis(100));
            self.inner_backend.contains(&root)
        });
    }

    fn assert_backend_blocks_intact(&self) {
        for id in self.inner_backend.stored() {
            let data =
                self.volume.vfs().bridge().block_on(self.inner_backend.get(&id, None)).unwrap();
            assert_eq!(cid::verify(&id, &data), cid::Verdict::Match, "{id}");
        }
    }
}

#[test]
fn stream_uploads_each_leaf_once_while_writing() {
    let fixture = Fixture::new(WAIT_FOR_BACKEND);
    let file = fixture.create_and_open("stream");
    fixture.stream(file.handle, 0, 0..2 * RUN);
    fixture.wait_for_uploads(2 * RUN);
    assert!((0..2 * RUN).all(|n| fixture.inner_backend.contains(&cid_of(n))));

    fixture.stream(file.handle, 2 * RUN, 2 * RUN..2 * RUN + 5);
    fixture.close(file);
    assert_eq!(fixture.received(), 2 * RUN + 5);
    let uncached = fixture.volume.disk().unwrap().uncached();
    assert!((0..RUN).all(|n| uncached.contains(&(n * LEAF))), "{uncached:?}");

    // Leaves that the backend already has are not uploaded again.
    let twin = fixture.create_and_open("twin");
    fixture.stream(twin.handle, 0, 1..2 * RUN + 1);
    fixture.close(twin);
    assert_eq!(fixture.received(), 2 * RUN + 5);
}

#[test]
fn retained_leaves_are_uploaded_from_memory_within_the_budget() {
    let mut fixture = Fixture::new(WAIT_FOR_BACKEND);
    // Half of this may be retained.
    fixture.volume.options.dirty_bytes = 2 * RUN * LEAF;
    fixture.volume.reopen();
    let retained = || fixture.volume.vfs().shared.hash_queue.retained.bytes();

    fixture.backend.around().open.send_replace(false);
    let file = fixture.create_and_open("stream");
    fixture.stream(file.handle, 0, 0..2 * RUN);
    // The staging itself takes a little of that memory.
    assert!(((RUN - 1) * LEAF..=RUN * LEAF).contains(&retained()), "{}", retained());

    // Only the memory still has the old bytes.
    fixture.volume.vfs().write(file.handle, 10 * LEAF + 7, b"changed").unwrap();
    fixture.backend.around().open.send_replace(true);
    fixture.wait_for_uploads(2 * RUN);
    assert!(fixture.inner_backend.contains(&cid_of(10)));

    fixture.close(file);
    fixture.assert_backend_blocks_intact();
    wait_until(|| retained() == 0);
}

#[test]
fn changed_leaf_is_not_uploaded_under_old_cid() {
    let mut fixture = Fixture::new(WAIT_FOR_BACKEND);
    // No leaf is retained.
    fixture.volume.options.dirty_bytes = LEAF;
    fixture.volume.reopen();
    fixture.backend.around().open.send_replace(false);

    let file = fixture.create_and_open("stream");
    fixture.stream(file.handle, 0, 0..RUN);
    wait_until(|| fixture.received() == RUN);

    fixture.volume.vfs().write(file.handle, 10 * LEAF + 7, b"changed").unwrap();
    fixture.backend.around().open.send_replace(true);
    fixture.wait_for_uploads(RUN);
    assert!(!fixture.inner_backend.contains(&cid_of(10)));

    fixture.close(file);
    assert!((11..RUN).all(|n| fixture.inner_backend.contains(&cid_of(n))));
    fixture.assert_backend_blocks_intact();
}

#[test]
fn stuck_backend_does_not_block_streaming_writer() {
    let fixture = Fixture::new(WAIT_FOR_BACKEND);
    fixture.backend.around().open.send_replace(false);
    fixture.inner_backend.fail_times(Operation::PutMany, ErrorKind::Other, 2);

    let file = fixture.create_and_open("stream");
    fixture.stream(file.handle, 0, 0..7 * RUN);
    wait_until(|| fixture.received() == 5 * RUN);

    fixture.backend.around().open.send_replace(true);
    fixture.wait_for_uploads(7 * RUN);
    assert!((0..7 * RUN).any(|n| !fixture.inner_backend.contains(&cid_of(n))));

    fixture.close(file);
    assert!((0..7 * RUN).all(|n| fixture.inner_backend.contains(&cid_of(n))));
    fixture.assert_backend_blocks_intact();
}

#[test]
fn rewritten_and_unlinked_files_are_not_streamed() {
    let fixture = Fixture::new(WAIT_FOR_BACKEND);
    let rewritten = fixture.create_and_open("again").handle;
    fixture.stream(rewritten, 0, 0..2 * RUN);
    fixture.wait_for_uploads(2 * RUN);

    // A write that seeks backwards is not part of a stream yet.
    fixture.volume.vfs().write(rewritten, 0, &leaf(99)).unwrap();
    fixture.stream(rewritten, 1, 100..100 + RUN);

    let scratch = fixture.create_and_open("scratch").handle;
    fixture.volume.vfs().unlink(Ino::ROOT, &Name::new("scratch").unwrap()).unwrap();
    fixture.stream(scratch, 0, 200..200 + RUN);

    // Runs are uploaded in order, so this one completes after any that might have been sent.
    let last = fixture.create_and_open("last");
    fixture.stream(last.handle, 0, 300..300 + RUN);
    fixture.close(last);
    assert!(
        (100..100 + RUN).chain(200..200 + RUN).all(|n| !fixture.inner_backend.contains(&cid_of(n)))
    );
}

#[test]
fn no_streaming_unless_close_waits_for_backend() {
    let fixture = Fixture::new("min=2,target=2,level=LOCAL_DURABILITY");
    let file = fixture.create_and_open("stream");
    fixture.stream(file.handle, 0, 0..4 * RUN);
    assert_eq!(fixture.received(), 0);
}
