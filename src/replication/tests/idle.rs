//! Tests of an idle volume's backend requests and outage detection.

use std::sync::Arc;
use std::time::Duration;

use cairnfs_backends::{ErrorKind, MemoryBackend, Operation};
use cairnfs_base::runtime::{Clock, ManualClock, SystemClock};

use super::harness::{World, bytes, eventually, policy};

/// Enters the idle state, as the daemon does after a quiet period.
fn make_idle(world: &World) {
    let activity = world.registry.activity();
    eventually("the volume is idle", || {
        activity.take_noted();
        activity.enter_idle();
        activity.is_idle() && world.replicator().is_idle()
    });
}

/// Returns the number of full probes after several more rounds.
fn probes_after_rounds(backend: &MemoryBackend) -> u64 {
    let start = backend.calls(Operation::Usage);
    eventually("the rounds have passed", || backend.calls(Operation::Usage) >= start + 4);
    backend.calls(Operation::Probe)
}

#[test]
fn idle_backend_gets_one_write_probe_a_day() {
    let clock = Arc::new(ManualClock::at(SystemClock.now()));
    let mut world = World::new();
    world.clock = Arc::clone(&clock) as Arc<dyn Clock>;
    let backend = world.add_memory("a");
    world.start();
    make_idle(&world);

    let before = probes_after_rounds(&backend);
    clock.advance(Duration::from_hours(23));
    assert_eq!(probes_after_rounds(&backend), before);

    clock.advance(Duration::from_hours(2));
    assert_eq!(probes_after_rounds(&backend), before + 1);
}

#[test]
fn idle_volume_notices_an_outage_and_its_end() {
    let (world, backends) = World::with(&["a"]);
    let id = "a".parse().unwrap();
    make_idle(&world);

    backends[0].fail_all(ErrorKind::Timeout);
    eventually("the backend is down", || world.registry.get(&id).is_none());

    make_idle(&world);
    backends[0].heal();
    eventually("the backend is back", || world.registry.get(&id).is_some());
}

#[test]
fn new_content_ends_the_idle_state() {
    let (mut world, _backends) = World::with(&["a"]);
    make_idle(&world);

    let root = world.commit(&bytes(1, 100), &policy("min=2,target=2,max=2"));
    assert!(!world.registry.activity().is_idle());
    world.until_verified(&root, "a");
}
