//! Tests what `close` and `fsync` wait for, and which requests wait for a commit.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use cairnfs_backends::wrap::{Around, Attempt, Operation, Wrapped};
use cairnfs_backends::{BackendError, ErrorKind, MemoryBackend};
use cairnfs_base::runtime::{Shutdown, Step};
use cairnfs_base::types::{Ino, Name, cid};
use cairnfs_metadata::RenameMode;
use cairnfs_replication::ReplicationError;

use super::support::volume::{Storage, TestVolume, wait_until};
use crate::read::fetched_blocks::FetchedBlocks;
use crate::{HandleId, OpenOptions, SetAttr, VfsError};

const WRITE: OpenOptions =
    OpenOptions { write: true, truncate: false, append: false, no_access_time: false };

type Steps<'s> = &'s mut dyn FnMut() -> Result<Step<(), VfsError>, VfsError>;

fn new_volume() -> TestVolume {
    TestVolume::new(Storage::Simulated, "min=1,target=1,level=SINGLE", 1024, 64 << 20)
}

fn create_and_open(volume: &TestVolume) -> (Ino, HandleId) {
    let ino = volume.create_file("file");
    (ino, volume.vfs().open_file(ino, WRITE).unwrap())
}

/// Returns whether a flush of the handle would wait.
fn starts_waiting(volume: &TestVolume, handle: HandleId) -> bool {
    match volume.vfs().flush_steps(handle)().unwrap() {
        Step::Done(()) => false,
        Step::Wait(_) => true,
    }
}

fn finish(volume: &TestVolume, steps: Steps<'_>) {
    while let Step::Wait(wait) = steps().unwrap() {
        volume.vfs().bridge().block_on(wait).unwrap();
    }
}

#[test]
fn writes_during_close_belong_to_next_close() {
    let volume = new_volume();
    let (_, handle) = create_and_open(&volume);
    volume.vfs().write(handle, 0, b"one").unwrap();

    let mut first = volume.vfs().flush_steps(handle);
    let Step::Wait(wait) = first().unwrap() else { panic!("the close should have to wait") };

    // A write by another process that shares the descriptor.
    volume.vfs().write(handle, 3, b"two").unwrap();
    volume.vfs().bridge().block_on(wait).unwrap();
    finish(&volume, &mut first);
    assert!(starts_waiting(&volume, handle), "the second close waits for its own writes");
}

#[test]
fn concurrent_closes_of_one_descriptor_both_wait() {
    let volume = new_volume();
    let (_, handle) = create_and_open(&volume);
    volume.vfs().write(handle, 0, b"bytes").unwrap();

    // The close by a child between `fork` and `exec`.
    let mut first = volume.vfs().flush_steps(handle);
    let Step::Wait(wait) = first().unwrap() else { panic!("the close should have to wait") };
    assert!(volume.vfs().flush_waits(handle));
    assert!(starts_waiting(&volume, handle), "close must wait for durability");

    volume.vfs().bridge().block_on(wait).unwrap();
    finish(&volume, &mut first);
    assert!(!starts_waiting(&volume, handle));
}

#[test]
fn background_commit_waits_for_pause() {
    let volume = TestVolume::new(Storage::Simulated, "level=SINGLE,wait_on=fsync", 1024, 64 << 20);
    let (ino, handle) = create_and_open(&volume);
    volume.vfs().write(handle, 0, b"bytes").unwrap();

    let start = Instant::now();
    volume.vfs().release(handle).unwrap();
    wait_until(|| volume.namespace().inode(ino).unwrap().content.is_some());
    // A lower bound, so a slow machine cannot fail it.
    assert!(start.elapsed() >= Duration::from_millis(50), "{:?}", start.elapsed());
}

#[test]
fn a_close_after_ftruncate_waits_as_after_a_write() {
    let volume = new_volume();
    let (ino, handle) = create_and_open(&volume);
    volume.vfs().write(handle, 0, b"bytes").unwrap();
    finish(&volume, &mut volume.vfs().flush_steps(handle));
    assert!(!starts_waiting(&volume, handle));

    let set = SetAttr { size: Some(2), handle: Some(handle), ..SetAttr::default() };
    volume.vfs().set_attributes(ino, &set).unwrap();
    assert!(starts_waiting(&volume, handle));
}

#[test]
fn close_after_retried_fsync_does_not_report_signal() {
    let volume = new_volume();
    let (_, handle) = create_and_open(&volume);
    volume.vfs().write(handle, 0, b"bytes").unwrap();

    volume.vfs().interrupted(handle);
    assert_eq!(volume.vfs().flush(handle).unwrap_err().errno().0, eintr());
    assert_eq!(
        volume.vfs().flush(handle).unwrap_err().errno().0,
        eintr(),
        "close keeps reporting EINTR"
    );

    volume.vfs().fsync(handle).unwrap();
    volume.vfs().flush(handle).unwrap();
}

fn eintr() -> i32 {
    rustix::io::Errno::INTR.raw_os_error()
}

#[test]
fn stat_does_not_block_during_commit() {
    let volume = new_volume();
    let vfs = volume.vfs();
    let (ino, handle) = create_and_open(&volume);
    vfs.write(handle, 0, b"bytes").unwrap();

    let node = vfs.shared.nodes.get(ino).unwrap();
    let state = node.state.write();
    vfs.base.locks.mark_busy(&node, &state);
    assert_eq!(vfs.attributes(ino).unwrap().size, 5);

    let name = Name::new("file").unwrap();
    let other = Name::new("other").unwrap();
    assert_eq!(vfs.lookup(Ino::ROOT, &name).unwrap().1.size, 5);

    let fetched = FetchedBlocks::default();
    let mut read = [0; 9];
    let expect_wait = |work: &mut dyn FnMut() -> Result<usize, VfsError>| {
        let Step::Wait(wait) = vfs.with_fetched(&fetched, work).unwrap() else {
            panic!("the read should have to wait")
        };
        wait
    };

    let waits = [
        expect_wait(&mut || vfs.read(handle, 0, &mut [0; 9])),
        expect_wait(&mut || vfs.write(handle, 0, b"B").map(|size| size as usize)),
        expect_wait(&mut || vfs.fallocate(handle, 0..9, 0).map(|()| 0)),
        expect_wait(&mut || vfs.seek(handle, 0, true).map(|offset| offset as usize)),
        expect_wait(&mut || {
            let set = SetAttr { size: Some(1), ..SetAttr::default() };
            vfs.set_attributes(ino, &set).map(|record| record.size as usize)
        }),
        expect_wait(&mut || {
            let set = SetAttr { mode: Some(0o600), ..SetAttr::default() };
            vfs.set_attributes(ino, &set).map(|record| record.size as usize)
        }),
        expect_wait(&mut || vfs.unlink(Ino::ROOT, &name).map(|()| 0)),
        expect_wait(&mut || vfs.link(ino, Ino::ROOT, &other).map(|_| 0)),
        expect_wait(&mut || {
            let from = (Ino::ROOT, &name);
            let to = (Ino::ROOT, &other);
            vfs.rename(from, to, RenameMode::Replace).map(|()| 0)
        }),
        expect_wait(&mut || vfs.set_xattr(ino, b"user.a", b"b", (false, false)).map(|()| 0)),
    ];

    // An open and a close do not block meanwhile.
    let second_handle = vfs.open_file(ino, OpenOptions::default()).unwrap();
    vfs.release(second_handle).unwrap();

    vfs.base.locks.clear_busy(&node);
    drop(state);
    vfs.base.locks.wake_readers();
    for wait in waits {
        vfs.bridge().block_on(wait).unwrap();
    }
    assert_eq!(vfs.read(handle, 0, &mut read).unwrap(), 5);
    assert_eq!(&read[..5], b"bytes");
}

/// Rejects uploads that are larger than a checkpoint delta, for as long as it is enabled.
struct SmallOnly {
    is_enabled: AtomicBool,
}

#[async_trait]
impl Around for SmallOnly {
    async fn around<T: Send + 'static>(
        &self,
        _: Operation,
        bytes: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T, BackendError> {
        if bytes > 64 << 10 && self.is_enabled.load(Ordering::SeqCst) {
            return Err(BackendError::new(ErrorKind::Throttled, "too large for now"));
        }
        attempt().await
    }
}

#[test]
fn replicated_fsync_waits_for_names_and_contents() {
    let inner_backend = Arc::new(MemoryBackend::new("b"));
    inner_backend.set_durable(true);
    let small_only = SmallOnly { is_enabled: AtomicBool::new(true) };
    let backend = Arc::new(Wrapped::new(inner_backend.clone(), small_only));
    let policy = "min=2,target=2,level=ALL,wait_on=fsync,on_degraded=fail";
    let volume = TestVolume::with_backend(backend.clone(), policy);
    let (ino, handle) = create_and_open(&volume);

    // Distinct leaves, uploaded in one call.
    let mut bytes = vec![0; 100_000];
    fastrand::Rng::with_seed(7).fill(&mut bytes);
    volume.vfs().write(handle, 0, &bytes).unwrap();
    let refused = volume.vfs().fsync(handle).unwrap_err();
    assert!(matches!(refused, VfsError::Replication(ReplicationError::BelowLevel { .. })));

    let root = volume.vfs().shared.nodes.get(ino).unwrap().row().content.unwrap();
    assert!(!inner_backend.contains(&root));

    backend.around().is_enabled.store(false, Ordering::SeqCst);
    let start = Instant::now();
    let pace = Shutdown::default();
    while let Err(error) = volume.vfs().fsync(handle) {
        assert!(start.elapsed() < super::support::volume::TIMEOUT, "{error}");
        // The retry backoff of the failed upload runs on the test clock.
        volume.clock.advance(Duration::from_secs(1));
        assert!(!pace.wait(Duration::from_millis(1)));
    }
    assert!(inner_backend.contains(&root));

    // The truncation is acknowledged too, so recovery must not roll back to the old content.
    let set = SetAttr { size: Some(0), handle: Some(handle), ..SetAttr::default() };
    volume.vfs().set_attributes(ino, &set).unwrap();
    volume.vfs().fsync(handle).unwrap();
    let record = volume.namespace().inode(ino).unwrap();
    assert_eq!((record.content, record.former), (None, Some(cid::of_nothing())));
}

#[test]
fn released_node_is_evicted_by_next_sweep() {
    let volume = new_volume();
    let vfs = volume.vfs();
    let (ino, handle) = create_and_open(&volume);
    vfs.write(handle, 0, b"bytes").unwrap();
    let node = vfs.shared.nodes.get(ino).unwrap();
    vfs.fsync(handle).unwrap();
    vfs.release(handle).unwrap();
    vfs.commit_all().unwrap();

    vfs.shared.nodes.sweep();
    assert_eq!(vfs.shared.nodes.count(), 1, "the node is in use");
    drop(node);

    // The committer may still hold a reference.
    let pause = Shutdown::default();
    while vfs.shared.nodes.count() > 0 {
        assert!(!pause.wait(std::time::Duration::from_millis(1)));
        vfs.shared.nodes.sweep();
    }
}
