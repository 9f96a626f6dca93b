//! Tests of pin and queue listings, and of pausing, cancelling and retrying work.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::harness::{World, bytes, eventually, policy};
use crate::backends::{ErrorKind, Operation};
use crate::metadata::{
    Change, ContentRecord, CopyRecord, CopyState, EmbeddedEngine, Namespace, PinState, VerifyMethod,
};
use crate::replication::machine::{Job, Outcome};
use crate::replication::{
    CopyStatus, PinFilter, PinQuery, PinSort, Registry, ShownPin, WriteResult,
};
use crate::runtime::{Clock, ManualClock, SystemClock};
use crate::types::{BackendId, Cid, Timestamp, cid};

fn id(name: &str) -> BackendId {
    name.parse().unwrap()
}

fn show(world: &World, root: &Cid) -> ShownPin {
    let record = world.record(root);
    world.replicator().show_pins(&[(*root, record)]).unwrap().remove(0)
}

/// Returns the location and status of each replica.
fn copies(pin: &ShownPin) -> Vec<(String, CopyStatus)> {
    let place = |id: &Option<BackendId>| id.as_ref().map_or("-".to_owned(), ToString::to_string);
    pin.copies.iter().map(|copy| (place(&copy.backend), copy.state)).collect()
}

fn of(list: &[(&str, CopyStatus)]) -> Vec<(String, CopyStatus)> {
    list.iter().map(|(name, state)| ((*name).to_owned(), *state)).collect()
}

fn pause(world: &World, name: Option<&str>, paused: bool) {
    let id = name.map(id);
    assert!(world.registry.backend_table().write().set_paused(id.as_ref(), paused));
    world.replicator().pauses_changed();
}

#[test]
fn paused_backend_gets_no_work_and_blocks_none() {
    use CopyStatus::{Blocked, Verified};

    let (mut world, places) = World::without_deadlines(&["a", "b"]);
    pause(&world, Some("a"), true);
    let policy = policy("level=ALL");
    let root = world.commit(&bytes(1, 200), &policy);

    // A paused backend is treated as unreachable: the wait does not last until the deadline.
    assert_eq!(world.acknowledge(&root, &policy).unwrap(), WriteResult::BelowQuorum);
    world.until_verified(&root, "b");
    assert!(places[0].is_empty());

    let pin = show(&world, &root);
    assert_eq!(copies(&pin), of(&[("local", Verified), ("b", Verified), ("-", Blocked)]));
    assert!(pin.copies[2].reason.contains("a: paused"), "{pin:?}");

    // With `on_degraded=fail`, the error names the remedy.
    let fails = "level=ALL,on_degraded=fail".parse().unwrap();
    let error = world.acknowledge(&root, &fails).unwrap_err().to_string();
    assert!(error.contains("a: paused (`cairn queue resume`)"), "{error}");
    pause(&world, Some("a"), false);
    world.until_verified(&root, "a");
    assert_eq!(world.replicator().wait(&root, &policy).unwrap(), WriteResult::TargetAchieved);
}

#[test]
fn global_pause_holds_queued_work_without_spinning() {
    let (mut world, places) = World::with(&["a", "b"]);
    places.iter().for_each(|place| place.set_delay(Some(Duration::from_millis(50))));
    let policy = policy("");
    let roots: Vec<Cid> = (0..300).map(|n| world.commit(&bytes(n, 300), &policy)).collect();
    pause(&world, None, true);

    // Running uploads finish, and no new ones start.
    eventually("the replicator is idle", || world.replicator().is_idle());
    let stored = places.iter().map(|place| place.len()).sum::<usize>();
    let last = world.commit(b"later", &policy);
    assert_eq!(world.replicator().wait(&last, &policy).unwrap(), WriteResult::NoReplication);

    world.replicator().hurry();
    world.replicator().machine().request_sweep();
    eventually("the replicator is idle", || world.replicator().is_idle());
    assert_eq!(places.iter().map(|place| place.len()).sum::<usize>(), stored);
    places.iter().for_each(|place| place.set_delay(None));
    pause(&world, None, false);
    world.until_drained();
    assert!(roots.iter().all(|root| world.record(root).pin == PinState::AtTarget));
}

#[test]
fn cancelled_work_stays_cancelled_until_retried() {
    use CopyStatus::{Blocked, Verified};

    let (mut world, places) = World::with(&["a"]);
    places[0].fail(Operation::PutMany, ErrorKind::Other);
    let policy = policy("min=1,target=2,max=2,level=ALL");
    let root = world.commit(&bytes(1, 300), &policy);
    eventually("an upload attempt fails", || world.row(&root).is_some_and(|row| row.attempts > 0));
    assert!(world.replicator().machine().cancel(&root).unwrap());

    // An upload that is already running is not cancelled, and would succeed after the repair.
    eventually("no upload is running", || world.replicator().is_idle());
    places[0].heal();
    let untouched = |world: &World| {
        let replicator = world.replicator();
        replicator.machine().request_sweep();
        replicator.hurry();
        replicator.submit(&[root]);
        // A waiter returns immediately.
        let told = replicator.wait(&root, &policy).unwrap();
        assert_eq!(told, WriteResult::NoReplication);
        eventually("the replicator is idle", || replicator.is_idle());
        assert!(!places[0].contains(&root));

        let pin = show(world, &root);
        assert_eq!(copies(&pin), of(&[("local", Verified), ("a", Blocked)]));
        assert!(pin.copies[1].reason.contains("cancelled by the user"), "{pin:?}");
        assert!(pin.queue.unwrap().cancelled);
    };

    untouched(&world);
    world.crash();
    world.registry.remove(&id("a"));
    world.add("a", places[0].clone());
    world.start();
    untouched(&world);
    world.replicator().retry(&[root]).unwrap();
    world.until_verified(&root, "a");
    assert!(!world.replicator().machine().cancel(&root).unwrap(), "there is nothing to cancel");
}

#[test]
fn rewrite_requeues_cancelled_work() {
    let (mut world, places) = World::with(&["a"]);
    places[0].fail(Operation::PutMany, ErrorKind::Other);
    let policy = policy("min=1,target=2,max=2");
    let root = world.commit(&bytes(1, 300), &policy);
    eventually("an upload attempt fails", || world.row(&root).is_some_and(|row| row.attempts > 0));
    assert!(world.replicator().machine().cancel(&root).unwrap());

    // An upload that is already running is not cancelled, and would succeed after the repair.
    eventually("no upload is running", || world.replicator().is_idle());
    places[0].heal();
    assert_eq!(world.commit(&bytes(1, 300), &policy), root);
    world.until_verified(&root, "a");
}

#[test]
fn requested_verification_repairs_bad_copy() {
    let (mut world, places) = World::with(&["a", "b"]);
    let root = world.commit(&bytes(1, 300), &policy(""));
    world.until_verified(&root, "a");
    world.until_verified(&root, "b");
    eventually("the replicator is idle", || world.replicator().is_idle());
    let proven = |world: &World, name: &str| {
        let record = world.record(&root);
        record.copies.iter().find(|copy| copy.backend == id(name)).unwrap().at
    };
    let before = ["local", "a", "b"].map(|name| proven(&world, name));
    assert!(places[0].corrupt(&root));

    let machine = world.replicator().machine();
    let record = world.record(&root);
    let request_count = || {
        machine.ask_for_proofs(&["local", "a", "b"].map(id), Job::Verify, (&root, &record), true)
    };
    eventually("the request is accepted", request_count);
    assert!(!request_count(), "a request is already pending");

    eventually("all replicas are reverified", || {
        let now = ["local", "a", "b"].map(|name| proven(&world, name));
        now.iter().zip(&before).all(|(now, before)| now > before)
    });

    world.until_verified(&root, "a");
    let seen = machine.seen_of(&root);
    let at = |name: &str| seen.iter().find(|(place, _)| *place == id(name)).unwrap().1.clone();
    assert_eq!(at("a"), Outcome::Bad(CopyState::Corrupt));
    assert_eq!(at("local"), Outcome::Verified(VerifyMethod::ReadBack));
    machine.unwatch(&root);
    assert!(machine.seen_of(&root).is_empty());

    let whole = world.store.get(&root).unwrap().unwrap();
    assert_eq!(
        world
            .bridge
            .block_on(crate::backends::Backend::get(places[0].as_ref(), &root, None))
            .unwrap(),
        whole
    );
}

/// Collects all pages, checking that each respects the limit.
fn listed(world: &World, query: &PinQuery) -> Vec<Cid> {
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
    let (mut world, places) = World::with(&["a", "b"]);
    let all = policy("");
    let whole: Vec<Cid> = (0..9).map(|n| world.commit(&bytes(n, 100), &all)).collect();
    world.until_drained();
    eventually("all replicas are verified", || world.namespace.stats().unverified == 0);
    let here = world.commit(b"here only", &policy("min=1,target=1,max=1"));

    // Only the local store accepts writes from here on.
    places[1].set_read_only(true);
    places[0].fail(Operation::PutMany, ErrorKind::Other);
    let stuck = world.commit(&bytes(50, 500), &all);
    eventually("an upload attempt fails", || world.row(&stuck).is_some_and(|row| row.attempts > 0));
    let copy = CopyState::Corrupt;
    world
        .namespace
        .update_contents(&whole[..2], &mut |_, record, _| record.copies[1].state = copy)
        .unwrap();

    let sorted = |mut roots: Vec<Cid>| {
        roots.sort_by_key(Cid::to_bytes);
        roots
    };
    let find = |state: Option<&str>, backend: Option<&str>| {
        let state = state.map(|text| text.parse().unwrap());
        let query = PinQuery { state, backend: backend.map(id), limit: 3, ..PinQuery::default() };
        sorted(listed(&world, &query))
    };

    let every = sorted([whole.clone(), vec![here, stuck]].concat());
    assert_eq!(find(None, None), every);
    assert_eq!(find(Some("below_min"), None), [stuck]);
    assert_eq!(find(Some("below_min"), Some("a")), []);

    // The replica is blocked only between attempts.
    eventually("the pin is blocked", || find(Some("blocked"), None) == [stuck]);
    assert_eq!(find(Some("verified"), Some("local")), every);
    assert_eq!(find(None, Some("b")), sorted(whole.clone()));
    assert_eq!(find(Some("claimed"), None), []);

    let corrupt_at = |root: &Cid| {
        world.record(root).copies.iter().find(|c| c.state == copy).map(|c| c.backend.clone())
    };
    for root in &whole[..2] {
        if let Some(place) = corrupt_at(root) {
            assert!(find(Some("corrupt"), Some(place.as_str())).contains(root));
        }
    }

    let by_size = PinQuery { min_size: Some(101), limit: 2, ..PinQuery::default() };
    assert_eq!(listed(&world, &by_size), [stuck]);

    let by_size = PinQuery { max_size: Some(99), limit: 2, ..PinQuery::default() };
    assert_eq!(listed(&world, &by_size), [here]);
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
        .zip(rows(12_000))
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

    let mut changes = records.iter().map(|(root, r)| Ok(Change::Content(*root, Some(r.clone()))));
    world.namespace.load_rows(&mut changes).unwrap();
    world.start();

    let prefix = records[0].0.to_bytes()[..5].to_vec();
    let all = || PinQuery { limit: 700, ..PinQuery::default() };
    let pin = |state| Some(PinFilter::Pin(state));
    let queries = [
        all(),
        PinQuery { state: pin(PinState::BelowMin), ..all() },
        PinQuery { state: pin(PinState::BelowTarget), ..all() },
        PinQuery { cids: Some((prefix.clone(), vec![0xff])), ..all() },
        PinQuery { cids: Some((prefix.clone(), [prefix, vec![0xff]].concat())), ..all() },
        PinQuery { min_size: Some(4200), max_size: Some(4300), ..all() },
        PinQuery { since_s: Some(now - 10), until_s: Some(now + 10), ..all() },
        PinQuery { min_size: Some(5000), since_s: Some(now), ..all() },
    ];

    for (query, sort) in queries.iter().flat_map(|q| [(q, PinSort::Size), (q, PinSort::Age)]) {
        let between = |n: i64, from: Option<i64>, to: Option<i64>| {
            from.is_none_or(|from| n >= from) && to.is_none_or(|to| n <= to)
        };
        let size = |size: Option<u64>| size.map(u64::cast_signed);
        let wanted = records.iter().filter(|(root, record)| {
            let state = query.state.is_none_or(|s| s == PinFilter::Pin(record.pin));
            let cid = query.cids.as_ref().is_none_or(|(from, to)| {
                let bytes = root.to_bytes();
                bytes >= *from && bytes < *to
            });
            state
                && cid
                && between(record.size.cast_signed(), size(query.min_size), size(query.max_size))
                && between(record.created_s, query.since_s, query.until_s)
        });

        let mut wanted: Vec<&(Cid, ContentRecord)> = wanted.collect();
        wanted.sort_by_key(|(root, record)| match sort {
            PinSort::Size => (-record.size.cast_signed(), root.to_bytes()),
            PinSort::Age => (record.created_s, root.to_bytes()),
        });

        let wanted: Vec<Cid> = wanted.into_iter().map(|(root, _)| *root).collect();
        let query = PinQuery { sort: Some(sort), ..query.clone() };
        assert!(!wanted.is_empty() && listed(&world, &query) == wanted, "{query:?}");
    }
}

#[test]
fn the_queue_is_listed_riskiest_first_with_its_work() {
    let (mut world, places) = World::with(&["a", "b"]);
    places[1].fail(Operation::PutMany, ErrorKind::Other);
    let one_more = world.commit(&bytes(1, 100), &policy("min=1,target=3,max=3"));
    world.until_verified(&one_more, "a");
    places[0].fail(Operation::PutMany, ErrorKind::Other);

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
    let mut alike = [risky, fresh];
    alike.sort_by_key(|root| (world.row(root).unwrap().since.seconds, root.to_bytes()));
    assert_eq!(order, [alike[0], alike[1], one_more]);
}

#[test]
fn queue_items_report_eta_or_blocker() {
    let mut world = World::new();
    let clock = Arc::new(ManualClock::at(Timestamp { seconds: 1_000_000, nanoseconds: 0 }));
    world.clock = Arc::clone(&clock) as Arc<dyn Clock>;
    world.options.machine.backoff = (Duration::from_mins(10), Duration::from_hours(1));
    let [a, b] = ["a", "b"].map(|name| world.add_memory(name));
    world.start();

    let item = |world: &World, root: &Cid| {
        let page = world.replicator().list_queue(9, None).unwrap();
        let item = page.items.into_iter().find(|item| item.pin.cid == *root).unwrap();
        let row = item.pin.queue.clone().unwrap();
        assert_eq!(item.eta_s, row.eta_s);
        (row.eta_s, row.waits, row.waits_for)
    };
    let both = policy("min=1,target=3,max=3");
    // Let the queues measure their throughput first.
    world.commit(&bytes(1, 100_000), &both);
    world.until_drained();

    // Between attempts, the estimate is the backoff plus the queue's backlog.
    a.fail(Operation::PutMany, ErrorKind::Invalid);
    let failed = world.commit(&bytes(2, 300), &both);
    eventually("b has a replica and the upload to a fails", || {
        world.row(&failed).is_some_and(|row| row.attempts > 0)
            && world.state_at(&failed, "b").is_some()
            && world.replicator().is_idle()
    });

    let (eta, waits, waits_for) = item(&world, &failed);
    assert!(eta.is_some_and(|eta| (300..=601).contains(&eta)), "{eta:?}");
    assert!(waits.contains("the copy at a failed once; retrying in"), "{waits}");
    assert_eq!(waits_for, []);

    // With a paused backend, no estimate is possible.
    world.registry.backend_table().write().set_paused(Some(&id("b")), true);
    world.replicator().pauses_changed();
    let held = world.commit(&bytes(3, 300), &both);
    eventually("the upload to a fails", || world.row(&held).is_some_and(|row| row.attempts > 0));
    let (eta, waits, waits_for) = item(&world, &held);
    assert_eq!((eta, waits_for), (None, vec![id("b")]));
    assert!(waits.contains("waits for backend b (paused"), "{waits}");

    assert!(world.replicator().machine().cancel(&held).unwrap());

    let (eta, waits, _) = item(&world, &held);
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
fn rows(count: u64) -> impl Iterator<Item = Result<Change, crate::metadata::MetadataError>> {
    let now = Timestamp { seconds: 1_700_000_000, nanoseconds: 0 };
    let copy = move |name: &str, state| CopyRecord {
        backend: id(name),
        state,
        at: now,
        method: VerifyMethod::ReadBack,
    };

    (0..count).map(move |n| {
        let mut copies = vec![copy("local", CopyState::Verified), copy("a", CopyState::Verified)];
        let short = n % 10_000 == 1;
        let bad = n % 10_000 == 2;
        if !short {
            copies.push(copy("b", if bad { CopyState::Corrupt } else { CopyState::Verified }));
        }

        let record = ContentRecord {
            size: 4096 + n % 1000,
            tsize: 4096 + n % 1000,
            blocks: 1,
            refs: 1,
            profile: String::new(),
            min: 2,
            target: 3,
            max: 5,
            pin: if short || bad { PinState::BelowTarget } else { PinState::AtTarget },
            copies,
            holes: 0,
            policies: Vec::new(),
            created_s: now.seconds,
            accessed_s: 0,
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
    world.namespace.load_rows(&mut rows(count)).unwrap();
    println!("{count} pins: filled in {:.1} s", start.elapsed().as_secs_f64());
    world.start();

    let time = |what: &str, run: &mut dyn FnMut() -> usize| {
        for round in ["first", "again"] {
            let start = Instant::now();
            let examined = run();
            let took = start.elapsed().as_secs_f64() * 1000.0;
            println!("{what:44} {round} {took:9.3} ms, {examined} rows looked at");
        }
    };

    time("pin status (counters)", &mut || {
        let stats = world.namespace.stats();
        assert_eq!((stats.pins, stats.corrupt), (count, count / 10_000));
        0
    });

    let short = usize::try_from(count / 10_000).unwrap();
    for (state, backend, few) in [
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
        let what = format!("pin ls --state {state:?} --backend {backend:?}");
        time(&what, &mut || {
            let page = world.replicator().list_pins(&query).unwrap();
            assert!(page.examined <= few, "{what}: {} rows", page.examined);

            let bad = page
                .pins
                .iter()
                .filter(|pin| pin.copies.iter().any(|copy| copy.state == CopyStatus::Corrupt));
            if state == Some("corrupt") && backend != Some("a") {
                assert_eq!(bad.count(), short.min(100));
            }
            page.examined
        });
    }

    time("pin ls --min-size, which few have", &mut || {
        let query = PinQuery { min_size: Some(1 << 40), limit: 100, ..PinQuery::default() };
        let page = world.replicator().list_pins(&query).unwrap();
        assert!(page.pins.is_empty() && page.examined <= 8192 && page.next.is_some());
        page.examined
    });

    for sort in [PinSort::Size, PinSort::Age] {
        for state in [None, Some("at_target"), Some("corrupt")] {
            let state = state.map(|text| text.parse().unwrap());
            let query = PinQuery { state, sort: Some(sort), limit: 100, ..PinQuery::default() };
            time(&format!("pin ls --sort {sort:?}, {state:?}"), &mut || {
                let page = world.replicator().list_pins(&query).unwrap();
                assert!(page.examined <= 300.max(short), "{} rows", page.examined);
                page.examined
            });
        }
    }
    time("queue ls", &mut || world.replicator().list_queue(100, None).unwrap().items.len());
}

#[test]
fn copy_status_reflects_work_and_backend_state() {
    let mut world = World::new();
    let grace = Duration::from_millis(1);
    let registry = Registry::new("device:here".into(), grace, Arc::new(SystemClock));
    world.registry = Arc::new(registry);
    let place = world.add_memory("a");
    world.start();

    let first = |world: &World, state: &str| {
        let state = Some(state.parse().unwrap());
        let query = PinQuery { state, backend: Some(id("a")), limit: 1, ..PinQuery::default() };
        world.replicator().list_pins(&query).unwrap().pins.pop()
    };
    let reason = |pin: &ShownPin| {
        let copy = pin.copies.iter().find(|copy| copy.backend == Some(id("a"))).unwrap();
        copy.reason.clone()
    };

    // Write more contents than the backend's workers can take at once.
    place.set_delay(Some(Duration::from_millis(300)));
    let policy = policy("min=1,target=2,max=2");
    let roots: Vec<Cid> = (0..600).map(|n| world.commit(&bytes(n, 40), &policy)).collect();
    eventually("a replica is uploading", || first(&world, "sending").is_some());
    eventually("a replica is queued", || first(&world, "queued").is_some());
    place.set_delay(None);
    world.until_drained();
    eventually("all replicas are verified", || world.namespace.stats().unverified == 0);
    for state in ["sending", "queued", "draining", "stale", "blocked", "wanted"] {
        assert!(first(&world, state).is_none(), "{state}");
    }

    world.registry.backend_table().write().set_draining(&id("a"), true);
    world.replicator().wake();
    eventually("the replica is draining", || {
        let found = first(&world, "draining");
        found.is_some_and(|pin| reason(&pin).contains("add a backend or lower the target"))
    });
    world.registry.backend_table().write().set_draining(&id("a"), false);

    // The grace period expires as soon as the outage is detected.
    place.fail_all(ErrorKind::Unavailable);
    world.commit(b"who notices", &policy);
    eventually("the replica is stale", || {
        first(&world, "stale").is_some_and(|pin| reason(&pin).contains("unreachable for too long"))
    });
    assert_eq!(world.record(&roots[0]).copies.len(), 2);
}
