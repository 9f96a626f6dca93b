//! Tests of pin and queue listings, and of pausing, cancelling and retrying work.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_backends::{ErrorKind, Operation};
use cairnfs_base::runtime::{Clock, ManualClock, SystemClock};
use cairnfs_base::types::{BackendId, Cid, Timestamp, cid};
use cairnfs_metadata::{
    Change, ContentRecord, CopyRecord, CopyState, EmbeddedEngine, Namespace, PinState, VerifyMethod,
};

use super::harness::{World, bytes, eventually, policy};
use crate::machine::{Job, Outcome};
use crate::{CopyStatus, PinFilter, PinQuery, PinSort, Registry, ShownPin, WriteResult};

fn id(name: &str) -> BackendId {
    name.parse().unwrap()
}

fn show(world: &World, root: &Cid) -> ShownPin {
    let record = world.record(root);
    world.replicator().show_pins(&[(*root, record)]).unwrap().remove(0)
}

/// Returns the location and status of each replica.
fn copies(pin: &ShownPin) -> Vec<(String, CopyStatus)> {
    let location = |id: &Option<BackendId>| id.as_ref().map_or("-".to_owned(), ToString::to_string);
    pin.copies.iter().map(|copy| (location(&copy.backend), copy.state)).collect()
}

fn statuses(list: &[(&str, CopyStatus)]) -> Vec<(String, CopyStatus)> {
    list.iter().map(|(name, state)| ((*name).to_owned(), *state)).collect()
}

/// Pauses or resumes one backend, or all of them if `name` is `None`.
fn set_paused(world: &World, name: Option<&str>, paused: bool) {
    let id = name.map(id);
    assert!(world.registry.backend_table().write().set_paused(id.as_ref(), paused));
    world.replicator().pauses_changed();
}

#[test]
fn paused_backend_gets_no_work_and_blocks_none() {
    use CopyStatus::{Blocked, Verified};

    let (mut world, backends) = World::without_deadlines(&["a", "b"]);
    set_paused(&world, Some("a"), true);
    let policy = policy("level=ALL");
    let root = world.commit(&bytes(1, 200), &policy);

    // A paused backend is treated as unreachable: the wait does not last until the deadline.
    assert_eq!(world.acknowledge(&root, &policy).unwrap(), WriteResult::BelowQuorum);
    world.until_verified(&root, "b");
    assert!(backends[0].is_empty());

    let pin = show(&world, &root);
    assert_eq!(copies(&pin), statuses(&[("local", Verified), ("b", Verified), ("-", Blocked)]));
    assert!(pin.copies[2].reason.contains("a: paused"), "{pin:?}");

    // With `on_degraded=fail`, the error names the remedy.
    let failing = "level=ALL,on_degraded=fail".parse().unwrap();
    let error = world.acknowledge(&root, &failing).unwrap_err().to_string();
    assert!(error.contains("a: paused (`cairn queue resume`)"), "{error}");

    set_paused(&world, Some("a"), false);
    world.until_verified(&root, "a");
    assert_eq!(world.replicator().wait(&root, &policy).unwrap(), WriteResult::TargetAchieved);
}

#[test]
fn global_pause_holds_queued_work_without_spinning() {
    let (mut world, backends) = World::with(&["a", "b"]);
    for backend in &backends {
        backend.set_delay(Some(Duration::from_millis(50)));
    }
    let policy = policy("");
    let roots: Vec<Cid> = (0..300).map(|n| world.commit(&bytes(n, 300), &policy)).collect();
    set_paused(&world, None, true);

    // Running uploads finish, and no new ones start.
    eventually("the replicator is idle", || world.replicator().is_idle());
    let stored = backends.iter().map(|backend| backend.len()).sum::<usize>();
    let last = world.commit(b"later", &policy);
    assert_eq!(world.replicator().wait(&last, &policy).unwrap(), WriteResult::NoReplication);

    world.replicator().hurry();
    world.replicator().machine().request_sweep();
    eventually("the replicator is idle", || world.replicator().is_idle());
    assert_eq!(backends.iter().map(|backend| backend.len()).sum::<usize>(), stored);

    for backend in &backends {
        backend.set_delay(None);
    }
    set_paused(&world, None, false);
    world.until_drained();
    assert!(roots.iter().all(|root| world.record(root).pin == PinState::AtTarget));
}

#[test]
fn cancelled_work_stays_cancelled_until_retried() {
    use CopyStatus::{Blocked, Verified};

    let (mut world, backends) = World::with(&["a"]);
    backends[0].fail(Operation::PutMany, ErrorKind::Other);
    let policy = policy("min=1,target=2,max=2,level=ALL");
    let root = world.commit(&bytes(1, 300), &policy);
    eventually("an upload attempt fails", || world.row(&root).is_some_and(|row| row.attempts > 0));
    assert!(world.replicator().machine().cancel(&root).unwrap());

    // An upload that is already running is not cancelled, and would succeed after the repair.
    eventually("no upload is running", || world.replicator().is_idle());
    backends[0].heal();
    let assert_still_cancelled = |world: &World| {
        let replicator = world.replicator();
        replicator.machine().request_sweep();
        replicator.hurry();
        replicator.submit(&[root]);
        // A waiter returns immediately.
        let reached = replicator.wait(&root, &policy).unwrap();
        assert_eq!(reached, WriteResult::NoReplication);
        eventually("the replicator is idle", || replicator.is_idle());
        assert!(!backends[0].contains(&root));

        let pin = show(world, &root);
        assert_eq!(copies(&pin), statuses(&[("local", Verified), ("a", Blocked)]));
        assert!(pin.copies[1].reason.contains("cancelled by the user"), "{pin:?}");
        assert!(pin.queue.unwrap().cancelled);
    };

    assert_still_cancelled(&world);

    world.crash();
    world.registry.remove(&id("a"));
    world.add("a", backends[0].clone());
    world.start();
    assert_still_cancelled(&world);

    world.replicator().retry(&[root]).unwrap();
    world.until_verified(&root, "a");
    assert!(!world.replicator().machine().cancel(&root).unwrap(), "there is nothing to cancel");
}

#[test]
fn rewrite_requeues_cancelled_work() {
    let (mut world, backends) = World::with(&["a"]);
    backends[0].fail(Operation::PutMany, ErrorKind::Other);
    let policy = policy("min=1,target=2,max=2");
    let root = world.commit(&bytes(1, 300), &policy);
    eventually("an upload attempt fails", || world.row(&root).is_some_and(|row| row.attempts > 0));
    assert!(world.replicator().machine().cancel(&root).unwrap());

    // An upload that is already running is not cancelled, and would succeed after the repair.
    eventually("no upload is running", || world.replicator().is_idle());
    backends[0].heal();

    assert_eq!(world.commit(&bytes(1, 300), &policy), root);
    world.until_verified(&root, "a");
}

#[test]
fn requested_verification_repairs_bad_copy() {
    let (mut world, backends) = World::with(&["a", "b"]);
    let root = world.commit(&bytes(1, 300), &policy(""));
    world.until_verified(&root, "a");
    world.until_verified(&root, "b");
    eventually("the replicator is idle", || world.replicator().is_idle());

    let checked_at = |world: &World, name: &str| {
        let record = world.record(&root);
        record.copies.iter().find(|copy| copy.backend == id(name)).unwrap().at
    };
    let before = ["local", "a", "b"].map(|name| checked_at(&world, name));
    assert!(backends[0].corrupt(&root));

    let machine = world.replicator().machine();
    let record = world.record(&root);
    let request_verification =
        || machine.request_jobs(&["local", "a", "b"].map(id), Job::Verify, (&root, &record), true);
    eventually("the request is accepted", request_verification);
    assert!(!request_verification(), "a request is already pending");

    eventually("all replicas are reverified", || {
        let after = ["local", "a", "b"].map(|name| checked_at(&world, name));
        after.iter().zip(&before).all(|(after, before)| after > before)
    });

    world.until_verified(&root, "a");
    let outcomes = machine.seen_of(&root);
    let outcome_at =
        |name: &str| outcomes.iter().find(|(location, _)| *location == id(name)).unwrap().1.clone();
    assert_eq!(outcome_at("a"), Outcome::Bad(CopyState::Corrupt));
    assert_eq!(outcome_at("local"), Outcome::Verified(VerifyMethod::ReadBack));

    machine.unwatch(&root);
    assert!(machine.seen_of(&root).is_empty());

    let intact = world.store.get(&root).unwrap().unwrap();
    let read = cairnfs_backends::Backend::get(backends[0].as_ref(), &root, None);
    assert_eq!(world.bridge.block_on(read).unwrap(), intact);
}

/// Collects all pages, checking that each respects the limit.
fn list_all_pins(world: &World, query: &PinQuery) -> Vec<Cid> {
    let mut query = query.clone();
    let mut found = Vec::new();
    loop {
        let page = world.replicator().list_pins(&query).unwrap();
        assert!(page.pins.len() <= query.limit, "{page:?}");
        found.extend(page.pins.iter().map(|pin| pin.cid));
        if page.next.is_none() {
            return found;
        }
        assert!(page.next > query.after && query.has(page.next.as_ref().unwrap()));
        query.after = page.next;
    }
}

#[test]
fn pins_filter_by_pin_and_copy_state() {
    let (mut world, backends) = World::with(&["a", "b"]);
    let default_policy = policy("");
    let replicated: Vec<Cid> =
        (0..9).map(|n| world.commit(&bytes(n, 100), &default_policy)).collect();
    world.until_drained();
    eventually("all replicas are verified", || world.namespace.stats().unverified == 0);
    let local_only = world.commit(b"here only", &policy("min=1,target=1,max=1"));

    // Only the local store accepts writes from here on.
    backends[1].set_read_only(true);
    backends[0].fail(Operation::PutMany, ErrorKind::Other);
    let stuck = world.commit(&bytes(50, 500), &default_policy);
    eventually("an upload attempt fails", || world.row(&stuck).is_some_and(|row| row.attempts > 0));
    let corrupt = CopyState::Corrupt;
    world
        .namespace
        .update_contents(&replicated[..2], &mut |_, record, _| record.copies[1].state = corrupt)
        .unwrap();

    let sorted = |mut roots: Vec<Cid>| {
        roots.sort_by_key(Cid::to_bytes);
        roots
    };
    let find = |state: Option<&str>, backend: Option<&str>| {
        let state = state.map(|text| text.parse().unwrap());
        let query = PinQuery { state, backend: backend.map(id), limit: 3, ..PinQuery::default() };
        sorted(list_all_pins(&world, &query))
    };

    let every_root = sorted([replicated.clone(), vec![local_only, stuck]].concat());
    assert_eq!(find(None, None), every_root);
    assert_eq!(find(Some("below_min"), None), [stuck]);
    assert_eq!(find(Some("below_min"), Some("a")), []);

    // The replica is blocked only between attempts.
    eventually("the pin is blocked", || find(Some("blocked"), None) == [stuck]);
    assert_eq!(find(Some("verified"), Some("local")), every_root);
    assert_eq!(find(None, Some("b")), sorted(replicated.clone()));
    assert_eq!(find(Some("claimed"), None), []);

    let corrupt_at = |root: &Cid| {
        let copies = world.record(root).copies;
        copies.into_iter().find(|copy| copy.state == corrupt).map(|copy| copy.backend)
    };
    for root in &replicated[..2] {
        if let Some(location) = corrupt_at(root) {
            assert!(find(Some("corrupt"), Some(location.as_str())).contains(root));
        }
    }

    let by_size = PinQuery { min_size: Some(101), limit: 2, ..PinQuery::default() };
    assert_eq!(list_all_pins(&world, &by_size), [stuck]);

    let by_size = PinQuery { max_size: Some(99), limit: 2, ..PinQuery::default() };
    assert_eq!(list_all_pins(&world, &by_size), [local_only]);

    let error = "tired".parse::<PinFilter>().unwrap_err();
    assert!(error.contains("below_min") && error.contains("blocked"), "{error}");
}

#[test]
fn pin_order_is_independent_of_index() {
    let mut world = World::new();
    for name in ["a", "b"] {
        world.add_memory(name);
    }
    world.registry.backend_table().write().set_paused(None, true);

    // Two states have more pins than the in-memory sort limit, and one has fewer.
    let now = 1_700_000_000;
    let records: Vec<(Cid, ContentRecord)> = (0i64..)
        .zip(generated_pins(12_000))
        .map(|(n, row)| match row {
            Ok(Change::Content(root, Some(record))) => {
                let created_s = now + n * 7919 % 500 - 250;
                let (copies, pin) = match n % 100 {
                    0 => (1, PinState::BelowMin),
                    1..50 => (2, PinState::BelowTarget),
                    _ => (3, PinState::AtTarget),
                };
                let copies = record.copies.into_iter().take(copies).collect();
                (root, ContentRecord { pin, copies, created_s, ..record })
            }
            row => panic!("{row:?}"),
        })
        .collect();

    let mut changes =
        records.iter().map(|(root, record)| Ok(Change::Content(*root, Some(record.clone()))));
    world.namespace.load_rows(&mut changes).unwrap();
    world.start();

    let prefix = records[0].0.to_bytes()[..5].to_vec();
    let unfiltered = || PinQuery { limit: 700, ..PinQuery::default() };
    let pin = |state| Some(PinFilter::Pin(state));
    let queries = [
        unfiltered(),
        PinQuery { state: pin(PinState::BelowMin), ..unfiltered() },
        PinQuery { state: pin(PinState::BelowTarget), ..unfiltered() },
        PinQuery { cids: Some((prefix.clone(), vec![0xff])), ..unfiltered() },
        PinQuery { cids: Some((prefix.clone(), [prefix, vec![0xff]].concat())), ..unfiltered() },
        PinQuery { min_size: Some(4200), max_size: Some(4300), ..unfiltered() },
        PinQuery { since_s: Some(now - 10), until_s: Some(now + 10), ..unfiltered() },
        PinQuery { min_size: Some(5000), since_s: Some(now), ..unfiltered() },
    ];

    for (query, sort) in
        queries.iter().flat_map(|query| [(query, PinSort::Size), (query, PinSort::Age)])
    {
        let between = |n: i64, from: Option<i64>, to: Option<i64>| {
            from.is_none_or(|from| n >= from) && to.is_none_or(|to| n <= to)
        };
        let size = |size: Option<u64>| size.map(u64::cast_signed);
        let expected = records.iter().filter(|(root, record)| {
            let state_matches =
                query.state.is_none_or(|filter| filter == PinFilter::Pin(record.pin));
            let cid_matches = query.cids.as_ref().is_none_or(|(from, to)| {
                let bytes = root.to_bytes();
                bytes >= *from && bytes < *to
            });
            state_matches
                && cid_matches
                && between(record.size.cast_signed(), size(query.min_size), size(query.max_size))
                && between(record.created_s, query.since_s, query.until_s)
        });

        let mut expected: Vec<&(Cid, ContentRecord)> = expected.collect();
        expected.sort_by_key(|(root, record)| match sort {
            PinSort::Size => (-record.size.cast_signed(), root.to_bytes()),
            PinSort::Age => (record.created_s, root.to_bytes()),
        });

        let expected: Vec<Cid> = expected.into_iter().map(|(root, _)| *root).collect();
        let query = PinQuery { sort: Some(sort), ..query.clone() };
        assert!(!expected.is_empty() && list_all_pins(&world, &query) == expected, "{query:?}");
    }
}

#[test]
fn the_queue_is_listed_riskiest_first_with_its_work() {
    let (mut world, backends) = World::with(&["a", "b"]);
    backends[1].fail(Operation::PutMany, ErrorKind::Other);
    let two_copies = world.commit(&bytes(1, 100), &policy("min=1,target=3,max=3"));
    world.until_verified(&two_copies, "a");
    backends[0].fail(Operation::PutMany, ErrorKind::Other);

    let risky = world.commit(&bytes(2, 100), &policy("min=3,target=3,max=3"));
    let fresh = world.commit(&bytes(3, 100), &policy("min=1,target=3,max=3"));
    for root in [risky, fresh] {
        eventually("an upload attempt fails", || {
            world.row(&root).is_some_and(|row| row.attempts > 0)
        });
    }

    let mut order = Vec::new();
    let mut after = None;
    loop {
        let page = world.replicator().list_queue(1, after.as_deref()).unwrap();
        for item in &page.items {
            order.push(item.pin.cid);
            let row = item.pin.queue.as_ref().unwrap();
            assert!(!row.reason.is_empty() && !row.waits.is_empty(), "{item:?}");
            assert_eq!(item.eta_s, row.eta_s);
        }

        after = page.next;
        if after.is_none() {
            break;
        }
    }

    // Fewest verified replicas first, then the oldest.
    let mut equal_risk = [risky, fresh];
    equal_risk.sort_by_key(|root| (world.row(root).unwrap().since.seconds, root.to_bytes()));
    assert_eq!(order, [equal_risk[0], equal_risk[1], two_copies]);
}

#[test]
fn queue_items_report_eta_or_blocker() {
    let mut world = World::new();
    let clock = Arc::new(ManualClock::at(Timestamp { seconds: 1_000_000, nanoseconds: 0 }));
    world.clock = Arc::clone(&clock) as Arc<dyn Clock>;
    world.options.machine.backoff = (Duration::from_mins(10), Duration::from_hours(1));
    let a = world.add_memory("a");
    let b = world.add_memory("b");
    world.start();

    let estimate = |world: &World, root: &Cid| {
        let page = world.replicator().list_queue(9, None).unwrap();
        let item = page.items.into_iter().find(|item| item.pin.cid == *root).unwrap();
        let row = item.pin.queue.clone().unwrap();
        assert_eq!(item.eta_s, row.eta_s);
        (row.eta_s, row.waits, row.waits_for)
    };

    let all_locations = policy("min=1,target=3,max=3");
    // Let the queues measure their throughput first.
    world.commit(&bytes(1, 100_000), &all_locations);
    world.until_drained();

    // Between attempts, the estimate is the backoff plus the queue's backlog.
    a.fail(Operation::PutMany, ErrorKind::Invalid);
    let failed = world.commit(&bytes(2, 300), &all_locations);
    eventually("b has a replica and the upload to a fails", || {
        world.row(&failed).is_some_and(|row| row.attempts > 0)
            && world.state_at(&failed, "b").is_some()
            && world.replicator().is_idle()
    });

    let (eta, waits, waits_for) = estimate(&world, &failed);
    assert!(eta.is_some_and(|eta| (300..=601).contains(&eta)), "{eta:?}");
    assert!(waits.contains("the copy at a failed once; retrying in"), "{waits}");
    assert_eq!(waits_for, []);

    // With a paused backend, no estimate is possible.
    world.registry.backend_table().write().set_paused(Some(&id("b")), true);
    world.replicator().pauses_changed();
    let held = world.commit(&bytes(3, 300), &all_locations);
    eventually("the upload to a fails", || world.row(&held).is_some_and(|row| row.attempts > 0));
    let (eta, waits, waits_for) = estimate(&world, &held);
    assert_eq!((eta, waits_for), (None, vec![id("b")]));
    assert!(waits.contains("waits for backend b (paused"), "{waits}");

    assert!(world.replicator().machine().cancel(&held).unwrap());
    let (eta, waits, _) = estimate(&world, &held);
    assert_eq!(eta, None);
    assert!(waits.contains("cancelled by the user"), "{waits}");

    world.registry.backend_table().write().set_paused(Some(&id("b")), false);
    world.replicator().pauses_changed();
    a.heal();
    world.replicator().retry(&[held, failed]).unwrap();
    world.until_drained();
    assert!(b.contains(&held));
}

/// Generates `count` pins. In every 10,000, one lacks a replica and one has a corrupt replica.
fn generated_pins(
    count: u64,
) -> impl Iterator<Item = Result<Change, cairnfs_metadata::MetadataError>> {
    let now = Timestamp { seconds: 1_700_000_000, nanoseconds: 0 };
    let copy = move |name: &str, state| CopyRecord {
        backend: id(name),
        state,
        at: now,
        method: VerifyMethod::ReadBack,
    };

    (0..count).map(move |n| {
        let mut copies = vec![copy("local", CopyState::Verified), copy("a", CopyState::Verified)];
        let lacks_copy = n % 10_000 == 1;
        let has_corrupt_copy = n % 10_000 == 2;
        if !lacks_copy {
            let state = if has_corrupt_copy { CopyState::Corrupt } else { CopyState::Verified };
            copies.push(copy("b", state));
        }

        let is_degraded = lacks_copy || has_corrupt_copy;
        let record = ContentRecord {
            size: 4096 + n % 1000,
            tsize: 4096 + n % 1000,
            blocks: 1,
            refs: 1,
            profile: String::new(),
            min: 2,
            target: 3,
            max: 5,
            pin: if is_degraded { PinState::BelowTarget } else { PinState::AtTarget },
            copies,
            holes: 0,
            policies: Vec::new(),
            created_s: now.seconds,
            accessed_s: 0,
            ignored_refs: 0,
        };
        Ok(Change::Content(cid::of_raw(&n.to_le_bytes()), Some(record)))
    })
}

/// `scripts/soak pins` runs this test with 10,000,000 pins.
#[test]
fn pin_page_examines_few_rows() {
    let count = std::env::var("CAIRN_PINS").ok().and_then(|n| n.parse().ok()).unwrap_or(30_000u64);
    let dir = tempfile::tempdir().unwrap();
    let mut world = World::new();
    for name in ["a", "b"] {
        world.add_memory(name);
    }

    let engine = Arc::new(EmbeddedEngine::open(dir.path(), 32 << 20).unwrap());
    world.namespace = Arc::new(Namespace::open(engine, Timestamp::default()).unwrap());

    // Pause replication; the test needs only the rows.
    world.registry.backend_table().write().set_paused(None, true);
    let start = Instant::now();
    world.namespace.load_rows(&mut generated_pins(count)).unwrap();
    println!("{count} pins: filled in {:.1} s", start.elapsed().as_secs_f64());
    world.start();

    let measure = |label: &str, run: &mut dyn FnMut() -> usize| {
        for round in ["first", "again"] {
            let start = Instant::now();
            let examined = run();
            let elapsed_ms = start.elapsed().as_secs_f64() * 1000.0;
            println!("{label:44} {round} {elapsed_ms:9.3} ms, {examined} rows looked at");
        }
    };

    measure("pin status (counters)", &mut || {
        let stats = world.namespace.stats();
        assert_eq!((stats.pins, stats.corrupt), (count, count / 10_000));
        0
    });

    let corrupt_count = usize::try_from(count / 10_000).unwrap();
    for (state, backend, max_examined) in [
        (None, None, 100),
        (Some("at_target"), None, 102),
        (Some("below_target"), None, 100),
        (Some("below_target"), Some("b"), 200),
        (Some("below_min"), None, 0),
        (None, Some("b"), 102),
        (Some("corrupt"), None, 100),
        (Some("corrupt"), Some("a"), 0),
        (Some("corrupt"), Some("b"), 100),
        (Some("lost"), None, 0),
        (Some("blocked"), None, 200),
    ] {
        let filter = state.map(|text| text.parse().unwrap());
        let query =
            PinQuery { state: filter, backend: backend.map(id), limit: 100, ..PinQuery::default() };
        let label = format!("pin ls --state {state:?} --backend {backend:?}");
        measure(&label, &mut || {
            let page = world.replicator().list_pins(&query).unwrap();
            assert!(page.examined <= max_examined, "{label}: {} rows", page.examined);

            let corrupt_pins = page
                .pins
                .iter()
                .filter(|pin| pin.copies.iter().any(|copy| copy.state == CopyStatus::Corrupt));
            if state == Some("corrupt") && backend != Some("a") {
                assert_eq!(corrupt_pins.count(), corrupt_count.min(100));
            }
            page.examined
        });
    }

    measure("pin ls --min-size, which few have", &mut || {
        let query = PinQuery { min_size: Some(1 << 40), limit: 100, ..PinQuery::default() };
        let page = world.replicator().list_pins(&query).unwrap();
        assert!(page.pins.is_empty() && page.examined <= 8192 && page.next.is_some());
        page.examined
    });

    for sort in [PinSort::Size, PinSort::Age] {
        for state in [None, Some("at_target"), Some("corrupt")] {
            let state = state.map(|text| text.parse().unwrap());
            let query = PinQuery { state, sort: Some(sort), limit: 100, ..PinQuery::default() };
            measure(&format!("pin ls --sort {sort:?}, {state:?}"), &mut || {
                let page = world.replicator().list_pins(&query).unwrap();
                assert!(page.examined <= 300.max(corrupt_count), "{} rows", page.examined);
                page.examined
            });
        }
    }
    measure("queue ls", &mut || world.replicator().list_queue(100, None).unwrap().items.len());
}

#[test]
fn copy_status_reflects_work_and_backend_state() {
    let mut world = World::new();
    let grace = Duration::from_millis(1);
    let registry = Registry::new("device:here".into(), grace, Arc::new(SystemClock));
    world.registry = Arc::new(registry);
    let memory = world.add_memory("a");
    world.start();

    let first_pin = |world: &World, state: &str| {
        let state = Some(state.parse().unwrap());
        let query = PinQuery { state, backend: Some(id("a")), limit: 1, ..PinQuery::default() };
        world.replicator().list_pins(&query).unwrap().pins.pop()
    };
    let reason = |pin: &ShownPin| {
        let copy = pin.copies.iter().find(|copy| copy.backend == Some(id("a"))).unwrap();
        copy.reason.clone()
    };

    // Write more contents than the backend's workers can take at once.
    memory.set_delay(Some(Duration::from_millis(300)));
    let policy = policy("min=1,target=2,max=2");
    let roots: Vec<Cid> = (0..600).map(|n| world.commit(&bytes(n, 40), &policy)).collect();
    eventually("a replica is uploading", || first_pin(&world, "sending").is_some());
    eventually("a replica is queued", || first_pin(&world, "queued").is_some());

    memory.set_delay(None);
    world.until_drained();
    eventually("all replicas are verified", || world.namespace.stats().unverified == 0);
    for state in ["sending", "queued", "draining", "stale", "blocked", "wanted"] {
        assert!(first_pin(&world, state).is_none(), "{state}");
    }

    world.registry.backend_table().write().set_draining(&id("a"), true);
    world.replicator().wake();
    eventually("the replica is draining", || {
        let found = first_pin(&world, "draining");
        found.is_some_and(|pin| reason(&pin).contains("add a backend or lower the target"))
    });
    world.registry.backend_table().write().set_draining(&id("a"), false);

    // The grace period expires as soon as the outage is detected.
    memory.fail_all(ErrorKind::Unavailable);
    world.commit(b"who notices", &policy);
    eventually("the replica is stale", || {
        first_pin(&world, "stale")
            .is_some_and(|pin| reason(&pin).contains("unreachable for too long"))
    });
    assert_eq!(world.record(&roots[0]).copies.len(), 2);
}
