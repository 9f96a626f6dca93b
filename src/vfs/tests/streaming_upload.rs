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
    came: AtomicU64,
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
        self.came.fetch_add(bytes, Ordering::SeqCst);
        self.open.subscribe().wait_for(|open| *open).await.unwrap();
        let result = attempt().await;
        self.ended.fetch_add(bytes, Ordering::SeqCst);
        result
    }
}

struct Scene {
    world: TestVolume,
    there: Arc<MemoryBackend>,
    backend: Arc<Wrapped<Gate>>,
}

fn leaf(n: u64) -> Vec<u8> {
    (n + 1).to_le_bytes().repeat(LEAF as usize / 8)
}

fn cid_of(n: u64) -> Cid {
    cid::of_raw(&leaf(n))
}

impl Scene {
    fn new(policy: &str) -> Self {
        let there = Arc::new(MemoryBackend::new("b"));
        there.set_durable(true);
        there.set_leaves_from(Some(LEAF));
        let (came, ended) = Default::default();
        let gate = Gate { open: watch::Sender::new(true), came, ended };
        let backend = Arc::new(Wrapped::new(there.clone(), gate));
        Self { world: TestVolume::with_backend(backend.clone(), policy), there, backend }
    }

    fn make(&self, name: &str) -> (Ino, HandleId) {
        let (vfs, name) = (self.world.vfs(), Name::new(name).unwrap());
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
    fn came(&self) -> u64 {
        self.backend.around().came.load(Ordering::SeqCst) / LEAF
    }

    fn wait_for_ends(&self, leaves: u64) {
        wait_until(|| self.backend.around().ended.load(Ordering::SeqCst) >= leaves * LEAF);
    }

    /// Closes a file and waits for its replica.
    fn close(&self, (ino, id): (Ino, HandleId)) {
        self.world.vfs().flush(id).unwrap();
        let root = self.world.vfs().link_of(ino).unwrap().cid;
        wait_until(|| {
            // The retry backoff of a failed upload runs on the test clock.
            self.world.clock.advance(std::time::Duration::from_millis(100));
            self.there.contains(&root)
        });
    }

    fn assert_nothing_is_wrong_there(&self) {
        for id in self.there.stored() {
            let data = self.world.vfs().bridge().block_on(self.there.get(&id, None)).unwrap();
            assert_eq!(cid::verify(&id, &data), cid::Verdict::Match, "{id}");
        }
    }
}

#[test]
fn a_stream_goes_to_its_backend_while_it_is_written_and_each_leaf_once() {
    let scene = Scene::new(BOTH);
    let file = scene.make("stream");
    scene.stream(file.1, 0, 0..2 * ONE);
    scene.wait_for_ends(2 * ONE);
    assert!((0..2 * ONE).all(|n| scene.there.contains(&cid_of(n))));
    scene.stream(file.1, 2 * ONE, 2 * ONE..2 * ONE + 5);
    scene.close(file);
    assert_eq!(scene.came(), 2 * ONE + 5);
    let uncached = scene.world.disk().unwrap().uncached();
    assert!((0..ONE).all(|n| uncached.contains(&(n * LEAF))), "{uncached:?}");

    // Leaves that the backend already has are not uploaded again.
    let twin = scene.make("twin");
    scene.stream(twin.1, 0, 1..2 * ONE + 1);
    scene.close(twin);
    assert_eq!(scene.came(), 2 * ONE + 5);
}

#[test]
fn a_leaf_that_changes_before_its_turn_does_not_arrive_under_its_old_cid() {
    let scene = Scene::new(BOTH);
    scene.backend.around().open.send_replace(false);
    let file = scene.make("stream");
    scene.stream(file.1, 0, 0..ONE);
    wait_until(|| scene.came() == ONE);
    scene.world.vfs().write(file.1, 20 * LEAF + 7, b"changed").unwrap();
    scene.backend.around().open.send_replace(true);
    scene.wait_for_ends(ONE);
    assert!(!scene.there.contains(&cid_of(20)));
    scene.close(file);
    assert!((21..ONE).all(|n| scene.there.contains(&cid_of(n))));
    scene.assert_nothing_is_wrong_there();
}

#[test]
fn a_backend_that_is_stuck_or_refuses_holds_up_no_writer_and_gets_all_after_the_close() {
    let scene = Scene::new(BOTH);
    scene.backend.around().open.send_replace(false);
    scene.there.fail_times(Operation::PutMany, ErrorKind::Other, 2);
    let file = scene.make("stream");
    scene.stream(file.1, 0, 0..5 * ONE);
    wait_until(|| scene.came() == 2 * ONE);
    scene.backend.around().open.send_replace(true);
    scene.wait_for_ends(5 * ONE);
    assert!((0..5 * ONE).any(|n| !scene.there.contains(&cid_of(n))));
    scene.close(file);
    assert!((0..5 * ONE).all(|n| scene.there.contains(&cid_of(n))));
    scene.assert_nothing_is_wrong_there();
}

#[test]
fn what_is_written_again_or_has_no_name_is_not_sent_before_a_close() {
    let scene = Scene::new(BOTH);
    let (_, again) = scene.make("again");
    scene.stream(again, 0, 0..2 * ONE);
    scene.wait_for_ends(2 * ONE);
    // A write that seeks backwards is not part of a stream yet.
    scene.world.vfs().write(again, 0, &leaf(99)).unwrap();
    scene.stream(again, 1, 100..100 + ONE);
    let (_, scratch) = scene.make("scratch");
    scene.world.vfs().unlink(Ino::ROOT, &Name::new("scratch").unwrap()).unwrap();
    scene.stream(scratch, 0, 200..200 + ONE);
    // Runs are uploaded in order, so this one completes after any that might have been sent.
    let last = scene.make("last");
    scene.stream(last.1, 0, 300..300 + ONE);
    scene.close(last);
    assert!((100..100 + ONE).chain(200..200 + ONE).all(|n| !scene.there.contains(&cid_of(n))));
}

#[test]
fn nothing_is_sent_before_a_close_that_waits_for_no_backend() {
    let scene = Scene::new("min=2,target=2,level=LOCAL_DURABILITY");
    let (_, id) = scene.make("stream");
    scene.stream(id, 0, 0..4 * ONE);
    assert_eq!(scene.came(), 0);
}
