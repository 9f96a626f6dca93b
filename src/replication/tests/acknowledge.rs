//! Tests of write acknowledgement at each level, with slow and unreachable backends.

use std::time::Duration;

use cairnfs_backends::{BackendError, ErrorKind, Operation};
use cairnfs_metadata::PinState;

use super::harness::{World, bytes, eventually, policy};
use crate::{ReplicationError, WriteResult};

#[test]
fn quorum_is_acknowledged_while_third_backend_hangs() {
    let (mut world, backends) = World::without_deadlines(&["a", "b", "slow"]);
    backends[2].set_delay(Some(Duration::from_hours(1)));
    let policy = policy("min=2,target=4,max=5,level=QUORUM");

    for n in 0..300 {
        let root = world.commit(&bytes(n, 200), &policy);
        let reached = world.acknowledge(&root, &policy).unwrap();
        assert_eq!(reached, WriteResult::QuorumAchieved);
        assert_ne!(world.record(&root).pin, PinState::BelowMin);
    }
    assert_eq!(world.namespace.stats().queued, 300);
    assert!(backends[2].is_empty());

    // Hung requests do not block shutdown.
    world.stop();
}

#[test]
fn total_outage_queues_write_and_catches_up() {
    let (mut world, backends) = World::without_deadlines(&["a", "b"]);
    for backend in &backends {
        backend.fail_all(ErrorKind::Unavailable);
    }

    let policy = policy("");
    let root = world.commit(&bytes(1, 500), &policy);
    assert_eq!(world.acknowledge(&root, &policy).unwrap(), WriteResult::NoReplication);
    eventually("the queue row records the error", || {
        world.row(&root).is_some_and(|row| row.last_error.contains("down"))
    });

    backends[1].heal();
    eventually("the recovered backend has a replica", || world.state_at(&root, "b").is_some());
    assert_eq!(world.state_at(&root, "a"), None);

    backends[0].heal();
    eventually("the target is reached", || world.record(&root).pin == PinState::AtTarget);
    world.until_drained();
    assert_eq!(world.acknowledge(&root, &policy).unwrap(), WriteResult::TargetAchieved);
}

#[test]
fn upload_fails_over_when_backend_goes_down() {
    let (mut world, backends) = World::without_deadlines(&["a", "b"]);
    backends[0].set_delay(Some(Duration::from_hours(1)));
    let policy = policy("min=2,target=2,max=3,level=QUORUM");
    let roots: Vec<_> = (0..40).map(|n| world.commit(&bytes(n, 300), &policy)).collect();
    world.replicator().submit(&roots);

    let is_on_b = |root| world.state_at(root, "b").is_some();
    eventually("half the uploads target the hung backend", || {
        let b_has_some = backends[1].calls(Operation::PutMany) > 0 && roots.iter().any(is_on_b);
        b_has_some && backends[0].calls(Operation::Presence) > 0
    });

    let id = "a".parse().unwrap();
    world.registry.failed(&id, &BackendError::new(ErrorKind::Unavailable, "gone"));
    for root in &roots {
        assert_eq!(world.acknowledge(root, &policy).unwrap(), WriteResult::TargetAchieved);
        assert!(world.state_at(root, "b").is_some() && world.state_at(root, "a").is_none());
    }
    assert!(world.registry.statuses()[0].last_error.contains("gone"));
    world.until_drained();
    world.stop();
}

#[test]
fn wait_lasts_while_the_upload_runs_but_not_while_it_fails() {
    let mut world = World::new();
    let backend = world.add_memory("a");
    world.options.level_deadline = Duration::from_secs(1);
    world.start();
    let policy = policy("min=2,target=2");

    backend.set_delay(Some(world.options.level_deadline));
    let slow = world.commit(&bytes(1, 500), &policy);
    assert_eq!(world.acknowledge(&slow, &policy).unwrap(), WriteResult::TargetAchieved);

    // This kind of error leaves the backend reachable, so only the deadline ends the wait.
    backend.set_delay(None);
    backend.fail(Operation::PutMany, ErrorKind::Invalid);
    let refused = world.commit(&bytes(2, 500), &policy);
    assert_eq!(world.acknowledge(&refused, &policy).unwrap(), WriteResult::NoReplication);
}

#[test]
fn non_durable_backend_is_neither_counted_nor_used() {
    let mut world = World::new();
    let durable = world.add_memory("kept");
    let volatile = world.add_memory("lost");
    volatile.set_durable(false);

    // Durability is read when the backend is opened, so add it again.
    world.add("lost", volatile.clone());
    world.disable_deadlines();
    world.start();

    let policy = policy("min=2,target=3,max=5,level=ALL");
    let root = world.commit(&bytes(1, 500), &policy);
    world.acknowledge(&root, &policy).unwrap();
    world.until_drained();
    assert!(!durable.is_empty() && volatile.is_empty());
    assert_ne!(world.record(&root).pin, PinState::AtTarget, "only two of three backends count");

    // With the durable backend down, the other one still does not count.
    durable.fail_all(ErrorKind::Unavailable);
    let second = world.commit(&bytes(2, 500), &policy);
    assert_eq!(world.acknowledge(&second, &policy).unwrap(), WriteResult::NoReplication);
}

#[test]
fn on_degraded_fail_reports_the_shortfall() {
    let (mut world, backends) = World::without_deadlines(&["a"]);
    backends[0].fail_all(ErrorKind::Unavailable);
    let policy = policy("on_degraded=fail");
    let root = world.commit(b"precious", &policy);

    let error = world.acknowledge(&root, &policy).unwrap_err();
    assert!(matches!(error, ReplicationError::BelowLevel { have: 1, want: 2, .. }));
    assert!(error.to_string().contains("a: "), "{error}");
}

#[test]
fn levels_wait_for_copies_in_distinct_domains() {
    let mut world = World::new();
    let a = world.add_memory("a");
    let b = world.add_memory("b");
    a.set_domain("one-host");
    b.set_domain("one-host");
    for name in ["a", "b"] {
        world.registry.remove(&name.parse().unwrap());
    }
    world.add("a", a.clone());
    world.add("b", b.clone());
    world.start();

    let replicator = world.replicator().clone();
    let quorum = policy("min=3,target=3,max=5");
    let root = world.commit(b"on two places of one host", &quorum);
    assert_eq!(replicator.wait(&root, &quorum).unwrap(), WriteResult::BelowQuorum);

    let record = world.record(&root);
    assert_eq!((record.pin, record.copies.len()), (PinState::BelowMin, 2));
    assert!(a.is_empty() != b.is_empty(), "two copies in one failure domain");

    for (text, min_copies) in [
        ("level=LOCAL_DURABILITY", 1),
        ("level=SINGLE", 2),
        ("min=1,target=2,level=QUORUM", 2),
        ("min=1,target=2,level=ALL", 2),
    ] {
        let policy = policy(text);
        let root = world.commit(text.as_bytes(), &policy);
        let reached = replicator.wait(&root, &policy).unwrap();
        assert!(reached <= WriteResult::QuorumAchieved, "{text}: {reached:?}");
        assert!(world.record(&root).good_copies().count() >= min_copies, "{text}");
    }
}

#[test]
fn level_all_is_not_met_while_a_backend_is_offline() {
    let (mut world, backends) = World::without_deadlines(&["a", "b"]);
    backends[1].fail_all(ErrorKind::Unavailable);
    let policy = policy("level=ALL");
    let root = world.commit(b"all", &policy);

    assert_eq!(world.acknowledge(&root, &policy).unwrap(), WriteResult::BelowQuorum);
}

#[test]
fn shutdown_wakes_waiters() {
    let (mut world, backends) = World::without_deadlines(&["a"]);
    backends[0].set_delay(Some(Duration::from_hours(1)));
    let policy = policy("");
    let root = world.commit(b"waits", &policy);

    let replicator = world.replicator().clone();
    let waiter = std::thread::spawn(move || replicator.wait(&root, &policy));
    eventually("the upload starts", || backends[0].calls(Operation::PutMany) > 0);

    world.replicator().shared_for_tests().stop();
    eventually("the waiter returns", || waiter.is_finished());
    assert_eq!(waiter.join().unwrap().unwrap(), WriteResult::NoReplication);
}

#[test]
fn tiered_and_progressive_wait_for_first_stage() {
    let (mut world, backends) = World::without_deadlines(&["a"]);
    backends[0].set_delay(Some(Duration::from_hours(1)));
    for text in [
        "min=2,target=2,level=PROGRESSIVE",
        // No backend has a tier, so the local store is the first tier.
        "min=2,target=2,level=TIERED,tiers=ssd:1/cloud:1",
    ] {
        let policy = policy(text);
        let root = world.commit(&bytes(text.len() as u64, 200), &policy);
        let reached = world.acknowledge(&root, &policy).unwrap();
        assert_eq!(reached, WriteResult::QuorumAchieved, "{text}");
        let explained = world.replicator().explain(Some((&root, &world.record(&root))), &policy);
        assert_eq!(explained.unwrap().wait.copies, 1, "{text}");
    }

    // The tier requires two replicas but has only one location.
    let policy = policy("min=2,target=2,level=TIERED,tiers=ssd:2,on_degraded=fail");
    let root = world.commit(&bytes(7, 200), &policy);
    let error = world.acknowledge(&root, &policy).unwrap_err();
    assert!(matches!(error, ReplicationError::BelowLevel { have: 1, want: 2, .. }), "{error}");
}
