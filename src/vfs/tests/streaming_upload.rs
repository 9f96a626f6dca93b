//! Tests that leaves are uploaded to a backend before their file is closed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use tokio::sync::watch;

use super::support::volume::{SMALL, TestVolume, wait_until};
use crate::backends::wrap::{Around, Attempt, Operation, Wrapped};
use crate::backends::{Backend, BackendError, ErrorKind, MemoryBackend};
use crate::types::{Cid, FileKind, Ino, Name, cid};
use crate::vfs::write::streaming_upload::RUN_LEAVES;
use crate::vfs::{HandleId, OpenOptions};

const LEAF: u64 = SMALL.chunk_size as u64;
const ONE: u64 = RUN_LEAVES as u64;
const BOTH: &str = "min=2,target=2,level=ALL";

/// Blocks leaf uploads while it is closed, and counts their bytes.
struct Gate {
    open: watch::Sender<bool>,
    received: AtomicU64,
    ended: AtomicU64,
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
        self.ended.fetch_add(bytes, Ordering::SeqCst);
        result
    }
}

struct Fixture {
    world: TestVolume,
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
        let (received, ended) = Default::default();
        let gate = Gate { open: watch::Sender::new(true), received, ended };
        let backend = Arc::new(Wrapped::new(inner_backend.clone(), gate));
        Self { world: TestVolume::with_backend(backend.clone(), policy), inner_backend, backend }
    }

    fn make(&self, name: &str) -> (Ino, HandleId) {
        let vfs = self.world.vfs();
        let name = Name::new(name).unwrap();
        let ino = vfs.make(Ino::ROOT, &name, FileKind::File, (0o644, 0), (0, 0), b"").unwrap().ino;
        let write = OpenOptions { write: true, ..OpenOptions::default() };
        (ino, vfs.open_file(ino, write).unwrap())
    }

    /// Writes the leaves `numbers` starting at leaf index `at`, waiting for each to be hashed.
    fn stream(&self, id: HandleId, at: u64, numbers: std::ops::Range<u64>) {
        let vfs = self.world.vfs();
        for (index, n) in (at..).zip(numbers) {
            let before = vfs.hashed_bytes();
            vfs.write(id, index * LEAF, &leaf(n)).unwrap();
            wait_until(|| vfs.hashed_bytes() > before);
        }
    }

    /// Returns the number of leaves submitted to the backend.
    fn received(&self) -> u64 {
        self.backend.around().received.load(Ordering::SeqCst) / LEAF
    }

    fn wait_for_uploads(&self, leaves: u64) {
        wait_until(|| self.backend.around().ended.load(Ordering::SeqCst) >= leaves * LEAF);
    }

    /// Closes a file and waits for its replica.
    fn close(&self, (ino, id): (Ino, HandleId)) {
        self.world.vfs().flush(id).unwrap();
        let root = self.world.vfs().link_of(ino).unwrap().cid;
        wait_until(|| {
            // The retry backoff of a failed upload runs on the test clock.
            self.world.clock.advance(std::time::Duration::from_millis(100));
            self.inner_backend.contains(&root)
        });
    }

    fn assert_nothing_is_wrong_there(&self) {
        for id in self.inner_backend.stored() {
            let data =
                self.world.vfs().bridge().block_on(self.inner_backend.get(&id, None)).unwrap();
            assert_eq!(cid::verify(&id, &data), cid::Verdict::Match, "{id}");
        }
    }
}

#[test]
fn stream_uploads_each_leaf_once_while_writing() {
    let fixture = Fixture::new(BOTH);
    let file = fixture.make("stream");
    fixture.stream(file.1, 0, 0..2 * ONE);
    fixture.wait_for_uploads(2 * ONE);
    assert!((0..2 * ONE).all(|n| fixture.inner_backend.contains(&cid_of(n))));
    fixture.stream(file.1, 2 * ONE, 2 * ONE..2 * ONE + 5);
    fixture.close(file);
    assert_eq!(fixture.received(), 2 * ONE + 5);
    let uncached = fixture.world.disk().unwrap().uncached();
    assert!((0..ONE).all(|n| uncached.contains(&(n * LEAF))), "{uncached:?}");

    // Leaves that the backend already has are not uploaded again.
    let twin = fixture.make("twin");
    fixture.stream(twin.1, 0, 1..2 * ONE + 1);
    fixture.close(twin);
    assert_eq!(fixture.received(), 2 * ONE + 5);
}

#[test]
fn retained_leaves_are_uploaded_from_memory_within_the_budget() {
    let mut fixture = Fixture::new(BOTH);
    // Half of this may be retained.
    fixture.world.options.dirty_bytes = 2 * ONE * LEAF;
    fixture.world.reopen();
    let retained = || fixture.world.vfs().shared.hash_queue.retained.bytes();
    fixture.backend.around().open.send_replace(false);
    let file = fixture.make("stream");
    fixture.stream(file.1, 0, 0..2 * ONE);
    // The staging itself takes a little of that memory.
    assert!(((ONE - 1) * LEAF..=ONE * LEAF).contains(&retained()), "{}", retained());

    // Only the memory still has the old bytes.
    fixture.world.vfs().write(file.1, 20 * LEAF + 7, b"changed").unwrap();
    fixture.backend.around().open.send_replace(true);
    fixture.wait_for_uploads(2 * ONE);
    assert!(fixture.inner_backend.contains(&cid_of(20)));

    fixture.close(file);
    fixture.assert_nothing_is_wrong_there();
    wait_until(|| retained() == 0);
}

#[test]
fn changed_leaf_is_not_uploaded_under_old_cid() {
    let mut fixture = Fixture::new(BOTH);
    // No leaf is retained.
    fixture.world.options.dirty_bytes = LEAF;
    fixture.world.reopen();
    fixture.backend.around().open.send_replace(false);

    let file = fixture.make("stream");
    fixture.stream(file.1, 0, 0..ONE);
    wait_until(|| fixture.received() == ONE);
    fixture.world.vfs().write(file.1, 20 * LEAF + 7, b"changed").unwrap();
    fixture.backend.around().open.send_replace(true);
    fixture.wait_for_uploads(ONE);
    assert!(!fixture.inner_backend.contains(&cid_of(20)));

    fixture.close(file);
    assert!((21..ONE).all(|n| fixture.inner_backend.contains(&cid_of(n))));
    fixture.assert_nothing_is_wrong_there();
}

#[test]
fn stuck_backend_does_not_block_streaming_writer() {
    let fixture = Fixture::new(BOTH);
    fixture.backend.around().open.send_replace(false);
    fixture.inner_backend.fail_times(Operation::PutMany, ErrorKind::Other, 2);
    let file = fixture.make("stream");
    fixture.stream(file.1, 0, 0..5 * ONE);
    wait_until(|| fixture.received() == 3 * ONE);
    fixture.backend.around().open.send_replace(true);
    fixture.wait_for_uploads(5 * ONE);
    assert!((0..5 * ONE).any(|n| !fixture.inner_backend.contains(&cid_of(n))));

    fixture.close(file);
    assert!((0..5 * ONE).all(|n| fixture.inner_backend.contains(&cid_of(n))));
    fixture.assert_nothing_is_wrong_there();
}

#[test]
fn rewritten_and_unlinked_files_are_not_streamed() {
    let fixture = Fixture::new(BOTH);
    let (_, again) = fixture.make("again");
    fixture.stream(again, 0, 0..2 * ONE);
    fixture.wait_for_uploads(2 * ONE);

    // A write that seeks backwards is not part of a stream yet.
    fixture.world.vfs().write(again, 0, &leaf(99)).unwrap();
    fixture.stream(again, 1, 100..100 + ONE);
    let (_, scratch) = fixture.make("scratch");
    fixture.world.vfs().unlink(Ino::ROOT, &Name::new("scratch").unwrap()).unwrap();
    fixture.stream(scratch, 0, 200..200 + ONE);

    // Runs are uploaded in order, so this one completes after any that might have been sent.
    let last = fixture.make("last");
    fixture.stream(last.1, 0, 300..300 + ONE);
    fixture.close(last);
    assert!(
        (100..100 + ONE).chain(200..200 + ONE).all(|n| !fixture.inner_backend.contains(&cid_of(n)))
    );
}

#[test]
fn no_streaming_unless_close_waits_for_backend() {
    let fixture = Fixture::new("min=2,target=2,level=LOCAL_DURABILITY");
    let (_, id) = fixture.make("stream");
    fixture.stream(id, 0, 0..4 * ONE);
    assert_eq!(fixture.received(), 0);
}
