//! Tests of uploading, verifying, repairing and retrying replicas.

use std::sync::Arc;
use std::time::Duration;

use cairnfs_backends::{ErrorKind, Operation};
use cairnfs_base::runtime::{Clock, ManualClock};
use cairnfs_base::types::{Block, Timestamp};
use cairnfs_metadata::{CopyState, PinState, VerifyMethod};

use super::super::machine::Outcome;
use super::harness::{World, blocks, bytes, eventually, policy};

#[test]
fn write_reaches_target_and_is_verified() {
    let (mut world, backends) = World::with(&["a", "b"]);
    let policy = policy("");
    let roots = [0, 1, 31, 32, 33, 128, 5000].map(|len| world.commit(&bytes(7, len), &policy));
    world.until_drained();
    eventually("all replicas are verified", || world.namespace.stats().unverified == 0);

    for root in roots {
        let record = world.record(&root);
        assert_eq!((record.pin, record.copies.len()), (PinState::AtTarget, 3));
        let remote = record.copies.iter().filter(|copy| !copy.backend.is_local());
        assert!(remote.clone().all(|copy| copy.method == VerifyMethod::ReadBack));
        for block in blocks(&world, &root) {
            assert!(backends.iter().all(|backend| backend.contains(&block)));
        }
    }
    assert_eq!(world.namespace.stats().pins_by_state[2], roots.len() as u64);
}

#[test]
fn queue_resumes_after_crash() {
    let (mut world, backends) = World::with(&["a", "b"]);
    for backend in &backends {
        backend.fail(Operation::PutMany, ErrorKind::Other);
    }
    let roots: Vec<_> = (0..50).map(|n| world.commit(&bytes(n, 100), &policy(""))).collect();
    eventually("an upload attempt fails", || {
        world.row(&roots[0]).is_some_and(|row| row.attempts > 0)
    });

    world.crash();
    for backend in &backends {
        backend.heal();
    }
    assert_eq!(world.namespace.stats().queued, 50);

    world.start();
    world.until_drained();
    for root in &roots {
        assert_eq!(world.record(root).pin, PinState::AtTarget);
    }
}

#[test]
fn claimed_copies_of_earlier_session_are_verified() {
    let (mut world, backends) = World::with(&["a"]);
    backends[0].fail(Operation::Get, ErrorKind::Denied);
    let root = world.commit(b"claimed", &policy(""));
    eventually("the replica is marked claimed", || {
        world.state_at(&root, "a") == Some(CopyState::Claimed)
    });

    world.crash();
    backends[0].heal();
    world.registry.remove(&"a".parse().unwrap());
    world.add("a", backends[0].clone());
    world.start();
    world.until_verified(&root, "a");
}

#[test]
fn verification_finds_and_replaces_corrupt_copy() {
    let (mut world, backends) = World::with(&["a"]);
    // The backend will skip the put, because it already holds a block of that length.
    let data = bytes(3, 32);
    let block = Block::raw(data.clone().into());
    world
        .bridge
        .wait(Duration::from_secs(5), async {
            cairnfs_backends::Backend::put(backends[0].as_ref(), &block).await.unwrap();
        })
        .unwrap();
    assert!(backends[0].corrupt(&block.cid));

    let root = world.commit(&data, &policy(""));
    assert_eq!(root, block.cid);
    world.until_verified(&root, "a");
    world.until_drained();
    assert_eq!(backends[0].calls(Operation::Delete), 1);
}

#[test]
fn copy_with_missing_leaf_is_completed() {
    let (mut world, backends) = World::with(&["a"]);
    let data = bytes(4, 3000);
    let root = world.commit(&data, &policy(""));
    world.until_verified(&root, "a");

    let cids = blocks(&world, &root);
    let leaf = cids[cids.len() / 2];
    assert!(backends[0].lose(&leaf));

    // Forget the remote replica, as if another file shared this content. The upload then stops at
    // the nodes that the backend appears to hold.
    world
        .namespace
        .update_contents(&[root], &mut |_, record, _| {
            record.copies.retain(|copy| copy.backend.is_local());
        })
        .unwrap();

    world.replicator().replan().unwrap();
    world.until_verified(&root, "a");
    world.until_drained();
    assert!(backends[0].contains(&leaf));
}

#[test]
fn failed_round_is_retried_after_backoff() {
    let mut world = World::new();
    let clock = Arc::new(ManualClock::at(Timestamp { seconds: 1_000_000, nanoseconds: 0 }));
    world.clock = Arc::clone(&clock) as Arc<dyn Clock>;
    world.options.machine.backoff = (Duration::from_mins(10), Duration::from_hours(1));
    let backend = world.add_memory("a");
    world.start();

    backend.fail(Operation::PutMany, ErrorKind::Denied);
    backend.fail_times(Operation::PutMany, ErrorKind::Invalid, 1);
    let root = world.commit(b"again", &policy(""));
    eventually("the first attempt fails", || world.row(&root).is_some_and(|row| row.attempts == 1));
    let row = world.row(&root).unwrap();
    assert!(row.last_error.starts_with("a: "), "{}", row.last_error);

    let backoff_ns = row.not_before.as_nanos() - clock.now().as_nanos();
    assert!((300_000_000_000..=600_000_000_000).contains(&backoff_ns), "{backoff_ns} ns");
    let calls = backend.calls(Operation::PutMany);

    // The scheduler rests between scans for a time that depends on the length of the last one.
    // The clock therefore moves in small steps, and until no scan is pending.
    let step_and_check_idle = || {
        clock.advance(Duration::from_millis(1));
        world.replicator().is_idle()
    };
    eventually("earlier scans finish", step_and_check_idle);
    world.replicator().shared_for_tests().request_regular_scan();
    eventually("the scan finishes", step_and_check_idle);
    assert!(clock.now() < row.not_before);
    assert_eq!(backend.calls(Operation::PutMany), calls);

    clock.advance(Duration::from_mins(10));
    world.until_drained();
}

#[test]
fn failing_backend_does_not_block_others() {
    let mut world = World::new();
    let clock = Arc::new(ManualClock::at(Timestamp { seconds: 1_000_000, nanoseconds: 0 }));
    world.clock = Arc::clone(&clock) as Arc<dyn Clock>;
    world.options.machine.backoff = (Duration::from_mins(10), Duration::from_hours(1));
    let a = world.add_memory("a");
    world.add_memory("b");
    world.start();
    a.fail(Operation::PutMany, ErrorKind::Invalid);

    let root = world.commit(b"one of two", &policy("min=1,target=3,max=3"));
    let id_a = "a".parse().unwrap();
    let failure_at_a = |world: &World| world.row(&root).and_then(|row| row.tried(&id_a).cloned());
    eventually("the upload to a fails", || failure_at_a(&world).is_some());
    eventually("b has a replica", || world.state_at(&root, "b").is_some());
    eventually("the replicator is idle", || world.replicator().is_idle());

    // No other backend has work, so the row is delayed as long as this backend is.
    let tried = failure_at_a(&world).unwrap();
    let row = world.row(&root).unwrap();
    assert_eq!((tried.attempts, row.not_before), (1, tried.not_before));
    assert!(tried.not_before > clock.now() && tried.error.starts_with("a: "), "{tried:?}");

    // A repair on another backend runs immediately, without the clock advancing.
    let id_b = "b".parse().unwrap();
    let corrupt = Outcome::Bad(CopyState::Corrupt);
    world.replicator().shared_for_tests().record(&id_b, &[(root, corrupt)]).unwrap();
    eventually("the replica is repaired", || {
        world.state_at(&root, "b") != Some(CopyState::Corrupt)
    });
    assert_eq!(failure_at_a(&world), Some(tried));
    assert_eq!(world.row(&root).unwrap().not_before, row.not_before);

    // An explicit retry ignores the backoff.
    a.heal();
    world.replicator().retry(&[root]).unwrap();
    world.until_drained();
    assert!(world.state_at(&root, "a").is_some());
}

#[test]
fn new_backend_receives_under_replicated_content() {
    let (mut world, _) = World::with(&["a"]);
    let root = world.commit(b"two of three", &policy(""));
    // Every available location has a replica, so the queue empties.
    world.until_drained();
    assert_eq!(world.record(&root).pin, PinState::BelowTarget);

    world.add_memory("b");
    assert_eq!(world.replicator().replan().unwrap(), 1);
    eventually("the target is reached", || world.record(&root).pin == PinState::AtTarget);
    world.until_drained();
}

#[test]
fn full_backend_is_skipped_and_reported() {
    let (mut world, backends) = World::with(&["a"]);
    backends[0].set_capacity(Some(100));
    let root = world.commit(&bytes(1, 4000), &policy(""));
    eventually("the queue row records the error", || {
        world.row(&root).is_some_and(|row| {
            row.last_error.contains("full") || row.last_error.contains("too little space")
        })
    });
    assert_eq!(world.state_at(&root, "a"), None);

    backends[0].heal();
    world.until_drained();
}

#[test]
fn remote_only_content_is_downloaded() {
    let (mut world, _) = World::with(&["a", "b"]);
    let root = world.commit(&bytes(9, 3000), &policy(""));
    world.until_verified(&root, "a");
    world.until_verified(&root, "b");

    world.stop();
    world.lose_local_blocks();
    world
        .namespace
        .update_contents(&[root], &mut |_, record, _| {
            record.copies.retain(|copy| !copy.backend.is_local());
        })
        .unwrap();

    world.start();
    world.replicator().replan().unwrap();
    world.until_verified(&root, "local");
    world.until_drained();
    assert!(!blocks(&world, &root).is_empty());
}

#[test]
fn drain_ends_when_done_or_stalled() {
    let (mut world, backends) = World::with(&["a"]);
    world.commit(&bytes(1, 1000), &policy(""));
    assert!(world.replicator().drain(None, &mut |_| {}));

    backends[0].fail_all(ErrorKind::Unavailable);
    world.commit(&bytes(2, 1000), &policy(""));
    assert!(!world.replicator().drain(None, &mut |_| {}));

    let mut pending = 0;
    assert!(
        !world.replicator().drain(Some(Duration::ZERO), &mut |progress| pending = progress.pending)
    );
    assert_eq!(pending, 1);
}
