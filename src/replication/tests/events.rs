//! Tests of replica events and alarms, and of the upload and recovery of sealed event files.

use std::sync::Arc;
use std::time::Duration;

use cairnfs_backends::{Backend, MemoryBackend};
use cairnfs_base::runtime::{Clock, ManualClock, Shutdown};
use cairnfs_base::types::{BackendId, Timestamp, VolumeId, WriterId, cid};
use cairnfs_metadata::checkpoint::{BaseEntry, Manifest};
use cairnfs_metadata::{
    CopyState, EventKind, EventLog, EventQuery, EventRecord, MemoryEngine, Namespace, Severity,
    VerifyMethod,
};
use cairnfs_metadata::{FailingEngine, Fails};

use super::harness::{World, bytes, eventually, policy};
use crate::machine::Outcome;
use crate::{AlarmKind, EventFiles, Events, recover_events};

fn empty_tree() -> Arc<Namespace> {
    Arc::new(Namespace::open(Arc::new(MemoryEngine::default()), Timestamp::default()).unwrap())
}

fn clock() -> Arc<ManualClock> {
    Arc::new(ManualClock::at(Timestamp { seconds: 1_700_000_000, nanoseconds: 0 }))
}

/// Returns all event rows in order.
fn event_rows(tree: &Namespace) -> Vec<(u64, EventRecord)> {
    let mut rows = Vec::new();
    tree.visit_events(0, &mut |number, event| {
        rows.push((number, event));
        std::ops::ControlFlow::Continue(())
    })
    .unwrap();
    rows
}

pub(super) fn kinds(tree: &Namespace) -> Vec<String> {
    event_rows(tree).into_iter().map(|(_, event)| event.kind).collect()
}

#[test]
fn bursts_of_copy_events_are_coalesced() {
    let tree = empty_tree();
    let events = Events::new(Arc::clone(&tree), clock()).unwrap();
    let b: BackendId = "b".parse().unwrap();
    let roots: Vec<_> = (0..100_000u32).map(|n| cid::of_raw(&n.to_le_bytes())).collect();

    let start = std::time::Instant::now();
    for batch in roots.chunks(500) {
        events.emit_many(EventKind::CopyPlaced, &b, batch, "");
    }
    eprintln!("100,000 copies are events after {:?}", start.elapsed());
    events.emit_many(EventKind::CopyVerified, &b, &roots[..3], "");
    events.flush();

    let rows = event_rows(&tree);
    assert_eq!(rows.len(), 4);

    let (_, placed) = rows.iter().find(|(_, event)| event.kind == "copy_placed").unwrap();
    assert_eq!((placed.count, placed.backend.as_str()), (100_000, "b"));
    assert!(placed.detail.contains(&roots[15].to_string()), "{}", placed.detail);

    let verified_subjects: Vec<&str> = rows
        .iter()
        .filter(|(_, event)| event.kind == "copy_verified")
        .map(|(_, event)| &*event.subject)
        .collect();
    assert_eq!(verified_subjects, roots[..3].iter().map(ToString::to_string).collect::<Vec<_>>());
}

#[test]
fn event_overflow_is_counted_and_keeps_alarms() {
    let tree = empty_tree();
    let events = Events::new(Arc::clone(&tree), clock()).unwrap();
    for n in 0..5000 {
        events.emit(EventKind::PolicySet, &n.to_string(), "");
    }

    for n in 0..5000 {
        events.emit(EventKind::ContentAtRisk, &n.to_string(), "");
    }

    events.flush();
    let rows = event_rows(&tree);
    let count = |kind: &str| -> u64 {
        rows.iter().filter(|(_, event)| event.kind == kind).map(|(_, event)| event.count).sum()
    };
    assert_eq!(count("content_at_risk"), 5000);
    assert_eq!(count("policy_set") + count("events_dropped"), 5000);
    assert_eq!(count("events_dropped"), 5000 - 4096);
}

#[test]
fn metadata_write_failure_loses_no_event() {
    let engine = Arc::new(FailingEngine::default());
    let tree = Arc::new(Namespace::open(engine.clone(), Timestamp::default()).unwrap());
    let events = Events::new(Arc::clone(&tree), clock()).unwrap();

    engine.fail(Fails::Commit(0), true);
    for subject in ["first", "second"] {
        events.emit(EventKind::PolicySet, subject, "");
        events.flush();
    }
    assert_eq!(kinds(&tree), [""; 0], "the writes failed");

    engine.heal();
    events.emit(EventKind::PolicySet, "third", "");
    events.flush();
    let subjects: Vec<_> = event_rows(&tree).into_iter().map(|(_, event)| event.subject).collect();
    assert_eq!(subjects, ["first", "second", "third"]);
}

#[test]
fn dropping_the_last_handle_flushes_events() {
    let tree = empty_tree();
    let events = Events::new(Arc::clone(&tree), clock()).unwrap();
    events.emit(EventKind::PolicySet, "volume", "");
    drop(events);
    assert_eq!(kinds(&tree), ["policy_set"]);
}

#[test]
fn alarm_is_raised_and_cleared_once_across_restarts() {
    let tree = empty_tree();
    let clock = clock();
    let open_events =
        || Events::new(Arc::clone(&tree), Arc::clone(&clock) as Arc<dyn Clock>).unwrap();
    let minute = Duration::from_mins(1);
    {
        let events = open_events();
        for _ in 0..120 {
            events.observe(AlarmKind::BackendDown, "b", Some("no answer"), minute);
            clock.advance(Duration::from_secs(1));
        }
        assert_eq!(events.take_fires().len(), 1);
        assert_eq!(events.alarms().len(), 1);
    }

    let events = open_events();
    assert_eq!(events.alarms()[0].subject, "b");
    events.observe(AlarmKind::BackendDown, "b", Some("no answer"), minute);
    assert!(events.take_fires().is_empty());

    events.observe(AlarmKind::BackendDown, "b", None, minute);
    events.observe(AlarmKind::BackendDown, "b", None, minute);
    let fires = events.take_fires();
    assert!(fires.len() == 1 && fires[0].cleared);

    events.flush();
    let rows = event_rows(&tree);
    let reported: Vec<(&str, &str, Severity)> =
        rows.iter().map(|(_, event)| (&*event.kind, &*event.backend, event.severity)).collect();
    let expected =
        [("alarm_raised", "b", Severity::Alarm), ("alarm_cleared", "b", Severity::Notice)];
    assert_eq!(reported, expected);
    assert!(rows[0].1.detail.starts_with("backend_down: no answer"));

    drop(events);
    assert!(open_events().alarms().is_empty());
}

#[test]
fn each_copy_transition_emits_an_event() {
    let mut world = World::new();
    world.add_memory("a");
    let events = Events::new(Arc::clone(&world.namespace), Arc::clone(&world.clock)).unwrap();
    world.options.events = events.clone();
    world.start();

    let root = world.commit(&bytes(1, 100), &policy("min=1,target=2,max=2"));
    eventually("the replica is verified", || {
        world.state_at(&root, "a") == Some(CopyState::Verified)
    });

    // The record is updated before the events are emitted.
    eventually("both events are emitted", || {
        events.flush();
        let emitted = kinds(&world.namespace);
        ["copy_placed", "copy_verified"].iter().all(|kind| emitted.contains(&(*kind).into()))
    });
    assert!(events.alarms().is_empty());
}

#[test]
fn losing_last_good_copy_raises_alarm_and_events() {
    let mut world = World::new();
    let events = Events::new(Arc::clone(&world.namespace), Arc::clone(&world.clock)).unwrap();
    world.options.events = events.clone();
    world.start();
    let root = world.commit(&bytes(2, 100), &policy("min=1,target=1,max=1"));
    let local = BackendId::local();
    let shared = Arc::clone(world.replicator().shared_for_tests());
    // The outcomes below are fabricated, so pause the queue to keep workers from checking them.
    shared.machine.queues().lock().pause(&local, true);

    let record_and_count = |outcome| {
        shared.record(&local, &[(root, outcome)]).unwrap();
        events.flush();
        let count =
            |kind: &str| kinds(&world.namespace).iter().filter(|emitted| *emitted == kind).count();
        ["copy_lost", "copy_corrupt", "content_at_risk", "alarm_raised", "copy_repaired"].map(count)
    };

    let stored = || Outcome::Stored(CopyState::Verified, VerifyMethod::ReadBack);
    assert_eq!(record_and_count(Outcome::Bad(CopyState::Lost)), [1, 0, 1, 1, 0]);
    assert_eq!(events.alarms()[0].subject, root.to_string());
    assert_eq!(record_and_count(Outcome::Bad(CopyState::Corrupt)), [1, 1, 1, 1, 0], "raised once");
    assert_eq!(events.take_fires().len(), 1);
    assert_eq!(record_and_count(stored()), [1, 1, 1, 1, 1]);
    assert_eq!(record_and_count(stored()), [1, 1, 1, 1, 1], "an unchanged state emits no event");

    record_and_count(Outcome::Failed("no route".into()));
    let last = event_rows(&world.namespace).pop().unwrap().1;
    assert_eq!((&*last.kind, &*last.detail), ("round_failed", "no route"));
}

fn manifest(volume: VolumeId) -> Manifest {
    Manifest {
        format: 1,
        volume,
        sequence: 1,
        previous: None,
        base: BaseEntry { sequence: 1, files: Vec::new() },
        deltas: Vec::new(),
        policy: String::new(),
        policies: std::collections::BTreeMap::new(),
        profile: "unixfs-v1-2025".into(),
        backends: std::collections::BTreeMap::new(),
        writer: WriterId::random(),
        versions: std::collections::BTreeMap::new(),
        created: Timestamp::default(),
        files: 0,
        bytes: 0,
    }
}

#[test]
fn sealed_events_are_uploaded_and_recovered() {
    let world = World::new();
    let backends: [Arc<MemoryBackend>; 2] = ["a", "b"].map(|name| world.add_memory(name));
    let dir = world.dir.path();
    let log = EventLog::open(&dir.join("events"), Arc::clone(&world.namespace)).unwrap();
    let volume = VolumeId::random();
    let registry = Arc::clone(&world.registry);
    let files = EventFiles::new(registry, world.bridge.clone(), Shutdown::default(), volume);
    let append_events = |count: i64| {
        for n in 0..count {
            let at = Timestamp { seconds: n, nanoseconds: 0 };
            let event = EventRecord::new(at, EventKind::CopyPlaced, n.to_string());
            world.namespace.append_event(&event).unwrap();
        }
    };

    append_events(100);
    log.seal().unwrap();
    backends[1].set_read_only(true);
    files.synchronize(&log);

    append_events(20);
    log.seal().unwrap();
    backends[1].set_read_only(false);
    files.synchronize(&log);

    let event_file_count = |backend: &Arc<MemoryBackend>| {
        let names = world.bridge.block_on(backend.names(&format!("volumes/{volume}/events-")));
        names.unwrap().len()
    };
    assert_eq!(backends.each_ref().map(event_file_count), [2, 2], "the offline backend catches up");

    // Recover from a checkpoint whose rows overlap the sealed events.
    let checkpoints = dir.join("checkpoints");
    let base = checkpoints.join("base-000000000001");
    std::fs::create_dir_all(&base).unwrap();

    let mut writer = cairnfs_metadata::checkpoint::BaseWriter::create(&base, 1).unwrap();
    for number in 110..=130 {
        let event = EventRecord::new(Timestamp::default(), EventKind::Mount, "row");
        writer.push(&cairnfs_metadata::Change::Event(number, event)).unwrap();
    }
    writer.finish().unwrap();

    let recovered_tree = empty_tree();
    let backend = Arc::clone(&backends[0]) as Arc<dyn Backend>;
    let paths = (checkpoints.as_path(), &*dir.join("again"));
    recover_events(&backend, &manifest(volume), paths, &recovered_tree, &world.bridge).unwrap();

    let log = EventLog::open(&dir.join("again"), Arc::clone(&recovered_tree)).unwrap();
    let page = log.query(&EventQuery { limit: 1000, ..EventQuery::default() }).unwrap();
    let numbers: Vec<u64> = page.events.iter().map(|numbered| numbered.number).collect();
    assert_eq!(numbers, (1..=130).collect::<Vec<u64>>());
    assert_eq!(
        page.events[119].event.kind, "copy_placed",
        "the event is read from the sealed file"
    );

    let next_number = recovered_tree.event_numbers().end;
    assert!(next_number > 1 << 20, "event numbers are not reused after recovery: {next_number}");
}

#[test]
fn recovered_events_survive_new_events() {
    let tree = empty_tree();
    let row = |number| Ok((number, EventRecord::new(Timestamp::default(), EventKind::Mount, "x")));
    tree.load_events(0, &mut (1..=50).map(row)).unwrap();

    let event = EventRecord::new(Timestamp::default(), EventKind::Recover, "a");
    tree.append_event(&event).unwrap();

    let rows = event_rows(&tree);
    assert_eq!((rows.len(), tree.event_rows(), rows[0].0), (51, 51, 1));
    assert!(rows[50].0 > 1 << 20);
}
