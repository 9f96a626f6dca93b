//! Tests of a recovery from a backend that fails one call. Such a failure says nothing about what
//! the backend holds, so it must never make the recovery load an older checkpoint.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use cairnfs_backends::wrap::{Around, Attempt, Wrapped};
use cairnfs_backends::{Backend, BackendError, ErrorKind, MemoryBackend, Operation};
use cairnfs_base::types::{Timestamp, VolumeId};
use cairnfs_metadata::checkpoint::Manifest;
use cairnfs_metadata::{Engine, MemoryEngine, Namespace};

use super::checkpoints::start;
use super::harness::{World, policy};
use crate::{RecoverSource, Recovered, ReplicationError, recover};

/// Counts the calls to a backend, and makes one of them fail.
struct FailOneCall {
    failing_call: usize,
    calls: Arc<AtomicUsize>,
}

#[async_trait]
impl Around for FailOneCall {
    async fn around<T: Send + 'static>(
        &self,
        _: Operation,
        _: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T, BackendError> {
        if self.calls.fetch_add(1, Ordering::SeqCst) == self.failing_call {
            return Err(BackendError::new(ErrorKind::Unavailable, "connection refused"));
        }
        attempt().await
    }
}

/// Writes three checkpoints, each with one more file. Returns the manifest of the last.
fn write_checkpoints(world: &mut World) -> Arc<Manifest> {
    let session = start(world, VolumeId::random());
    for content in [b"1", b"2", b"3"] {
        world.commit(content, &policy(""));
        session.checkpointer.checkpoint(false).unwrap();
    }

    let (manifest, _) = session.checkpointer.newest().unwrap();
    session.end(world);
    manifest
}

/// Recovers from `remote` once for each call that a recovery makes, while that call fails. Every
/// recovery that succeeds must have loaded the checkpoint `expected`.
fn assert_no_failure_goes_further_back(world: &World, remote: &Arc<MemoryBackend>, expected: u64) {
    for failing_call in 0.. {
        let calls = Arc::new(AtomicUsize::new(0));
        let fault = FailOneCall { failing_call, calls: Arc::clone(&calls) };
        let backend = Wrapped::new(Arc::clone(remote) as Arc<dyn Backend>, fault);

        let result = recover_from(world, Arc::new(backend));
        if let Ok(recovered) = &result {
            assert_eq!(recovered.manifest.sequence, expected, "call {failing_call} failed");
        }

        if calls.load(Ordering::SeqCst) <= failing_call {
            assert!(result.is_ok(), "no call failed: {result:?}");
            return;
        }
    }
}

fn recover_from(world: &World, backend: Arc<dyn Backend>) -> Result<Recovered, ReplicationError> {
    let engine = Arc::new(MemoryEngine::default()) as Arc<dyn Engine>;
    let tree = Namespace::open(engine, Timestamp::default()).unwrap();
    let dir = tempfile::tempdir().unwrap();
    recover(&RecoverSource { backend, volume: None }, &tree, dir.path(), &world.bridge)
}

#[test]
fn failed_call_does_not_skip_the_newest_checkpoint() {
    let (mut world, backends) = World::with(&["a"]);
    world.stop();
    let newest = write_checkpoints(&mut world);

    assert_no_failure_goes_further_back(&world, &backends[0], newest.sequence);
}

#[test]
fn failed_call_does_not_skip_the_checkpoint_before_a_damaged_one() {
    let (mut world, backends) = World::with(&["a"]);
    world.stop();
    let newest = write_checkpoints(&mut world);

    let last_delta = newest.deltas.last().unwrap();
    assert!(backends[0].lose(&last_delta.cid.parse().unwrap()));

    assert_no_failure_goes_further_back(&world, &backends[0], newest.sequence - 1);
}
