//! Tests of backend selection, failover and prefetch limits for block reads.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use super::harness::{NEVER, World, blocks, bytes as random_bytes, eventually, policy};
use crate::backends::watched::{Watch, Watched};
use crate::backends::wrap::{Around, Attempt, Fault, FaultPlan, Operation, Wrapped, standard};
use crate::backends::{
    Backend, BackendError, BackendSpec, ErrorKind, MemoryBackend, PlaceSettings,
};
use crate::metadata::BackendRecord;
use crate::replication::{ReplicaLocations, Wanted};
use crate::types::Cid;

/// Number of leaves in the test file.
const LEAVES: usize = 40;

/// Injects faults only after the flag is set.
struct Later(Arc<AtomicBool>, Fault);

#[async_trait]
impl Around for Later {
    async fn around<T: Send + 'static>(
        &self,
        operation: Operation,
        bytes: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T, BackendError> {
        if self.0.load(Ordering::SeqCst) {
            return self.1.around(operation, bytes, attempt).await;
        }
        attempt().await
    }

    fn received(&self, bytes: Bytes) -> Bytes {
        if self.0.load(Ordering::SeqCst) { self.1.received(bytes) } else { bytes }
    }
}

/// Creates a volume whose file is on these backends but not on the local disk.
fn elsewhere(
    places: &[&Arc<MemoryBackend>],
    wrapped: &[Arc<dyn Backend>],
) -> (World, Cid, Vec<Cid>) {
    let mut world = World::new();
    for (n, place) in places.iter().enumerate() {
        place.set_durable(true);
        let backend = wrapped.get(n).cloned();
        let plain = Arc::clone(*place) as Arc<dyn Backend>;
        world.add(["a", "b", "c"][n], backend.unwrap_or(plain));
    }
    world.start();

    // One local replica plus one per backend, so that a backend added later gets none.
    let all = places.len() + 1;
    let wishes = policy(&format!("min=1,target={all},max={all}"));
    let root = world.commit(&random_bytes(11, 32 * LEAVES), &wishes);
    for n in 0..places.len() {
        world.until_verified(&root, ["a", "b", "c"][n]);
    }

    let all = blocks(&world, &root);
    world.stop();
    world.lose_local_blocks();
    world.start();
    (world, root, all)
}

fn memory(name: &str) -> Arc<MemoryBackend> {
    Arc::new(MemoryBackend::new(name))
}

fn gets(place: &MemoryBackend) -> u64 {
    place.calls(Operation::Get)
}

fn wanted(world: &World, root: &Cid, id: &Cid) -> Wanted {
    let whereabouts = world.replicator().replica_locations(root).unwrap();
    Wanted { whereabouts, ..Wanted::new(*id) }
}

/// Reads the blocks sequentially and checks their hashes.
fn read_all(world: &World, root: &Cid, all: &[Cid]) {
    let replicator = world.replicator();
    for id in all {
        let data = world.complete(replicator.fetch_block(wanted(world, root, id))).unwrap();
        assert!(crate::types::Block { cid: *id, data }.is_intact());
    }
}

#[test]
fn reads_prefer_fastest_measured_backend() {
    let a = memory("a");
    let b = memory("b");
    let (world, root, all) = elsewhere(&[&a, &b], &[]);
    a.set_delay(Some(Duration::from_millis(40)));
    let before = (gets(&a), gets(&b));
    read_all(&world, &root, &all);
    let slow = gets(&a) - before.0;
    let quick = gets(&b) - before.1;
    assert!(slow <= 3 && quick + slow >= all.len() as u64, "{slow} slow reads, {quick} fast reads");
}

#[test]
fn cost_strategy_reads_from_cheapest_backend() {
    let a = memory("a");
    let b = memory("b");
    let (world, root, all) = elsewhere(&[&a, &b], &[]);
    b.set_delay(Some(Duration::from_millis(10)));
    let dear = BackendSpec {
        id: "a".parse().unwrap(),
        url: "file:///nonexistent/a?packs=0&price_gb_out=0.09".to_owned(),
    };
    world.registry.add(dear, BackendRecord::default(), Ok(Arc::clone(&a) as Arc<dyn Backend>));

    let requests = |by_cost| {
        let places = world.registry.sources(1 << 20, &ReplicaLocations::default(), by_cost);
        places.into_iter().map(|place| place.id.to_string()).collect::<Vec<_>>()
    };
    read_all(&world, &root, &all);
    assert_eq!(requests(false), ["a", "b"]);
    assert_eq!(requests(true), ["b", "a"]);
}

#[test]
fn reads_skip_backend_without_the_content() {
    let a = memory("a");
    let b = memory("b");
    let (world, root, all) = elsewhere(&[&b], &[]);
    // The backend added now is empty. The one that holds the content is registered as `a`.
    a.set_durable(true);
    world.add("new", Arc::clone(&a) as Arc<dyn Backend>);
    b.set_delay(Some(Duration::from_millis(5)));
    read_all(&world, &root, &all);
    assert_eq!(gets(&a), 0);
}

#[test]
fn corrupt_or_missing_block_demotes_backend() {
    for lost in [false, true] {
        let a = memory("a");
        let b = memory("b");
        let (world, root, all) = elsewhere(&[&a, &b], &[]);
        b.set_delay(Some(Duration::from_millis(8)));
        for id in &all {
            assert!(if lost { a.lose(id) } else { a.corrupt(id) });
        }

        // Pause the backend so that suspect replicas are not verified during the test.
        world.registry.backend_table().write().set_paused(Some(&"a".parse().unwrap()), true);
        let before = gets(&a);
        read_all(&world, &root, &all);

        // Each corrupt response causes one more read before the block is replaced.
        let requests = gets(&a) - before;
        assert!(requests <= 4, "lost {lost}: {requests} requests");
    }
}

#[test]
fn hung_backend_is_not_tried_for_every_block() {
    let a = memory("a");
    let b = memory("b");
    let (mut world, root, all) = elsewhere(&[&a, &b], &[]);
    world.stop();
    world.disable_deadlines();
    world.start();

    a.set_delay(Some(Duration::from_hours(1)));
    let before = gets(&a);
    read_all(&world, &root, &all);
    let requests = gets(&a) - before;
    assert!(requests <= 3, "{requests} requests");
}

#[test]
fn read_survives_any_fault_of_first_backend() {
    type Fail = fn(&MemoryBackend, &Cid);

    let faults: [(&str, Fail); 7] = [
        ("refused", |place, _| place.fail_all(ErrorKind::Unavailable)),
        ("denied", |place, _| place.fail(Operation::Get, ErrorKind::Denied)),
        ("no answer", |place, _| place.fail(Operation::Get, ErrorKind::Timeout)),
        ("wrong bytes", |place, id| assert!(place.corrupt(id))),
        ("short", |place, id| assert!(place.truncate(id, 5))),
        ("lost", |place, id| assert!(place.lose(id))),
        ("stalled", |place, _| place.set_delay(Some(Duration::from_hours(1)))),
    ];

    for (name, fail) in faults {
        let a = memory("a");
        let b = memory("b");
        let (world, root, all) = elsewhere(&[&a, &b], &[]);
        let first = world.registry.sources(32, &ReplicaLocations::default(), false).remove(0).id;
        let places = [("a", &a), ("b", &b)];
        let place = places.iter().find(|(id, _)| first.as_str() == *id).unwrap().1;
        fail(place, &all[0]);
        let replicator = world.replicator();
        let read = world.complete(replicator.fetch_block(wanted(&world, &root, &all[0])));
        assert!(read.is_ok(), "{name}: {read:?}");
    }
}

#[test]
fn reads_are_correct_under_random_faults() {
    let seed = crate::runtime::test_seed();
    println!("seed {seed}");
    let plan = FaultPlan { refused: 0, short: 20, wrong: 20, slow: 2, ..FaultPlan::default() };
    let begun = Arc::new(AtomicBool::new(false));
    let places: Vec<_> = ["a", "b", "c"].map(memory).to_vec();
    let wrapped: Vec<_> = places
        .iter()
        .enumerate()
        .map(|(n, place)| {
            let plain = Arc::clone(place) as Arc<dyn Backend>;
            // Two of the three backends are faulty.
            if n == 2 {
                return plain;
            }
            let fault = Fault::new(plan, seed.wrapping_add(n as u64));
            let faulty = Wrapped::new(plain, Later(Arc::clone(&begun), fault));
            standard(Arc::new(faulty), Duration::from_secs(5), &PlaceSettings::default())
        })
        .collect();

    let (world, root, all) = elsewhere(&places.iter().collect::<Vec<_>>(), &wrapped);
    begun.store(true, Ordering::SeqCst);
    read_all(&world, &root, &all);
}

#[test]
fn content_download_is_parallel_and_bounded() {
    let a = memory("a");
    let watch = Arc::new(Watch::default());
    let plain = Arc::clone(&a) as Arc<dyn Backend>;
    let wrapped = Arc::new(Wrapped::new(plain, Watched(Arc::clone(&watch)))) as Arc<dyn Backend>;
    let (world, root, all) = elsewhere(&[&a], &[wrapped]);
    *watch.delay.lock() = Duration::from_millis(10);
    watch.most.store(0, Ordering::SeqCst);
    assert_eq!(world.replicator().fetch_all(&[root]).unwrap(), all.len() as u64);

    let most = watch.most.load(Ordering::SeqCst);
    assert!((4..=17).contains(&most), "{most} concurrent requests");
    for id in &all {
        assert!(world.store.locate(id).unwrap().is_some(), "the download is durable on return");
    }
}

#[test]
fn prefetch_yields_to_demand_and_never_blocks() {
    let a = memory("a");
    let watch = Arc::new(Watch::default());
    let plain = Arc::clone(&a) as Arc<dyn Backend>;
    let watched = Arc::new(Wrapped::new(plain, Watched(Arc::clone(&watch)))) as Arc<dyn Backend>;
    let (mut world, root, all) =
        elsewhere(&[&a], &[standard(watched, NEVER, &PlaceSettings::default())]);
    world.stop();
    world.disable_deadlines();
    world.start();
    *watch.delay.lock() = Duration::from_hours(1);
    let replicator = world.replicator();

    // The transfer window would hold back large blocks before the slots are taken.
    let small = |id: &Cid| Wanted { bytes: 64 << 10, ..wanted(&world, &root, id) };
    let ahead = |id: &Cid| replicator.ahead(&small(id), false);
    let (last, others) = all[1..].split_last().unwrap();
    assert!(others.iter().filter(|id| ahead(id)).count() > 20, "prefetch calls do not block");

    // Prefetches occupy twelve of the backend's 16 request slots, leaving slots free for readers.
    eventually("prefetch reaches its concurrency limit", || watch.now.load(Ordering::SeqCst) == 12);

    // Prefetch this block only now, so that it cannot be among the first twelve.
    assert!(ahead(last));
    *watch.delay.lock() = Duration::ZERO;
    world.complete(replicator.fetch_block(wanted(&world, &root, &all[0]))).unwrap();
    // A reader also gets a slot immediately for a block whose prefetch is still queued.
    world.complete(replicator.fetch_block(wanted(&world, &root, last))).unwrap();
}

#[test]
fn prefetch_is_bounded_in_bytes() {
    let a = memory("a");
    let watch = Arc::new(Watch::default());
    let plain = Arc::clone(&a) as Arc<dyn Backend>;
    let watched = Arc::new(Wrapped::new(plain, Watched(Arc::clone(&watch)))) as Arc<dyn Backend>;
    let (mut world, root, all) = elsewhere(&[&a], &[watched]);
    world.stop();
    world.options.ahead_bytes = 4 << 20;
    world.start();
    *watch.delay.lock() = Duration::from_hours(1);

    let large = |id: &Cid| Wanted { bytes: 1 << 20, ..wanted(&world, &root, id) };
    let sent = |whole| all.iter().filter(|id| world.replicator().ahead(&large(id), whole)).count();
    assert_eq!(sent(true), 2, "whole-file prefetch uses half the budget");
    assert_eq!(sent(false), 4);
    assert_eq!(sent(false), 4, "the same four are still in flight");
}
