//! Tests of backend selection, failover and prefetch limits for block reads.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_backends::watched::{Watch, Watched};
use cairnfs_backends::wrap::{Around, Attempt, Fault, FaultPlan, Operation, Wrapped, standard};
use cairnfs_backends::{
    Backend, BackendError, BackendSpec, ErrorKind, MemoryBackend, PlaceSettings,
};
use cairnfs_base::types::Cid;
use cairnfs_metadata::BackendRecord;

use super::harness::{NEVER, World, blocks, bytes as random_bytes, eventually, policy};
use crate::{ReplicaLocations, Wanted};

/// Number of leaves in the test file.
const LEAVES: usize = 40;

/// Injects faults only after the flag is set.
struct DelayedFault {
    is_active: Arc<AtomicBool>,
    fault: Fault,
}

#[async_trait]
impl Around for DelayedFault {
    async fn around<T: Send + 'static>(
        &self,
        operation: Operation,
        bytes: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T, BackendError> {
        if self.is_active.load(Ordering::SeqCst) {
            return self.fault.around(operation, bytes, attempt).await;
        }
        attempt().await
    }

    fn received(&self, bytes: Bytes) -> Bytes {
        if self.is_active.load(Ordering::SeqCst) { self.fault.received(bytes) } else { bytes }
    }
}

/// Creates a volume whose file is on these backends but not on the local disk. A backend is
/// registered as its entry in `wrapped`, if it has one. Also returns the file's root and blocks.
fn remote_only_file(
    backends: &[&Arc<MemoryBackend>],
    wrapped: &[Arc<dyn Backend>],
) -> (World, Cid, Vec<Cid>) {
    let mut world = World::new();
    for (n, memory) in backends.iter().enumerate() {
        memory.set_durable(true);
        let backend = wrapped.get(n).cloned();
        let plain = Arc::clone(*memory) as Arc<dyn Backend>;
        world.add(["a", "b", "c"][n], backend.unwrap_or(plain));
    }
    world.start();

    // One local replica plus one per backend, so that a backend added later gets none.
    let copies = backends.len() + 1;
    let rules = policy(&format!("min=1,target={copies},max={copies}"));
    let root = world.commit(&random_bytes(11, 32 * LEAVES), &rules);
    for n in 0..backends.len() {
        world.until_verified(&root, ["a", "b", "c"][n]);
    }

    let cids = blocks(&world, &root);
    world.stop();
    world.lose_local_blocks();
    world.start();
    (world, root, cids)
}

fn memory(name: &str) -> Arc<MemoryBackend> {
    Arc::new(MemoryBackend::new(name))
}

fn gets(backend: &MemoryBackend) -> u64 {
    backend.calls(Operation::Get)
}

fn wanted(world: &World, root: &Cid, id: &Cid) -> Wanted {
    let whereabouts = world.replicator().replica_locations(root).unwrap();
    Wanted { whereabouts, ..Wanted::new(*id) }
}

/// Reads the blocks sequentially and checks their hashes.
fn read_all(world: &World, root: &Cid, cids: &[Cid]) {
    let replicator = world.replicator();
    for id in cids {
        let data = world.complete(replicator.fetch_block(wanted(world, root, id))).unwrap();
        assert!(cairnfs_base::types::Block { cid: *id, data }.is_intact());
    }
}

#[test]
fn reads_prefer_fastest_measured_backend() {
    let a = memory("a");
    let b = memory("b");
    let (world, root, cids) = remote_only_file(&[&a, &b], &[]);

    a.set_delay(Some(Duration::from_millis(40)));
    let slow_before = gets(&a);
    let fast_before = gets(&b);
    read_all(&world, &root, &cids);

    let slow = gets(&a) - slow_before;
    let fast = gets(&b) - fast_before;
    assert!(slow <= 3 && fast + slow >= cids.len() as u64, "{slow} slow reads, {fast} fast reads");
}

#[test]
fn cost_strategy_reads_from_cheapest_backend() {
    let a = memory("a");
    let b = memory("b");
    let (world, root, cids) = remote_only_file(&[&a, &b], &[]);
    b.set_delay(Some(Duration::from_millis(10)));
    let expensive = BackendSpec {
        id: "a".parse().unwrap(),
        url: "file:///nonexistent/a?packs=0&price_gb_out=0.09".to_owned(),
    };
    world.registry.add(expensive, BackendRecord::default(), Ok(Arc::clone(&a) as Arc<dyn Backend>));

    let source_order = |by_cost| {
        let backends = world.registry.sources(1 << 20, &ReplicaLocations::default(), by_cost);
        backends.into_iter().map(|source| source.id.to_string()).collect::<Vec<_>>()
    };
    read_all(&world, &root, &cids);
    assert_eq!(source_order(false), ["a", "b"]);
    assert_eq!(source_order(true), ["b", "a"]);
}

#[test]
fn reads_skip_backend_without_the_content() {
    let empty = memory("a");
    let holder = memory("b");
    let (world, root, cids) = remote_only_file(&[&holder], &[]);

    // The backend added now is empty. The one that holds the content is registered as `empty`.
    empty.set_durable(true);
    world.add("new", Arc::clone(&empty) as Arc<dyn Backend>);
    holder.set_delay(Some(Duration::from_millis(5)));

    read_all(&world, &root, &cids);
    assert_eq!(gets(&empty), 0);
}

#[test]
fn corrupt_or_missing_block_demotes_backend() {
    for lost in [false, true] {
        let a = memory("a");
        let b = memory("b");
        let (world, root, cids) = remote_only_file(&[&a, &b], &[]);
        b.set_delay(Some(Duration::from_millis(8)));
        for id in &cids {
            assert!(if lost { a.lose(id) } else { a.corrupt(id) });
        }

        // Pause the backend so that suspect replicas are not verified during the test.
        world.registry.backend_table().write().set_paused(Some(&"a".parse().unwrap()), true);
        let before = gets(&a);
        read_all(&world, &root, &cids);

        // Each corrupt response causes one more read before the block is replaced.
        let requests = gets(&a) - before;
        assert!(requests <= 4, "lost {lost}: {requests} requests");
    }
}

#[test]
fn hung_backend_is_not_tried_for_every_block() {
    let a = memory("a");
    let b = memory("b");
    let (mut world, root, cids) = remote_only_file(&[&a, &b], &[]);
    world.stop();
    world.disable_deadlines();
    world.start();

    a.set_delay(Some(Duration::from_hours(1)));
    let before = gets(&a);
    read_all(&world, &root, &cids);

    let requests = gets(&a) - before;
    assert!(requests <= 3, "{requests} requests");
}

#[test]
fn read_survives_any_fault_of_first_backend() {
    type Fail = fn(&MemoryBackend, &Cid);

    let faults: [(&str, Fail); 7] = [
        ("refused", |backend, _| backend.fail_all(ErrorKind::Unavailable)),
        ("denied", |backend, _| backend.fail(Operation::Get, ErrorKind::Denied)),
        ("no answer", |backend, _| backend.fail(Operation::Get, ErrorKind::Timeout)),
        ("wrong bytes", |backend, id| assert!(backend.corrupt(id))),
        ("short", |backend, id| assert!(backend.truncate(id, 5))),
        ("lost", |backend, id| assert!(backend.lose(id))),
        ("stalled", |backend, _| backend.set_delay(Some(Duration::from_hours(1)))),
    ];

    for (name, fail) in faults {
        let a = memory("a");
        let b = memory("b");
        let (world, root, cids) = remote_only_file(&[&a, &b], &[]);
        let first = world.registry.sources(32, &ReplicaLocations::default(), false).remove(0).id;
        let backends = [("a", &a), ("b", &b)];
        let backend = backends.iter().find(|(id, _)| first.as_str() == *id).unwrap().1;
        fail(backend, &cids[0]);

        let replicator = world.replicator();
        let read = world.complete(replicator.fetch_block(wanted(&world, &root, &cids[0])));
        assert!(read.is_ok(), "{name}: {read:?}");
    }
}

#[test]
fn reads_are_correct_under_random_faults() {
    let seed = cairnfs_base::runtime::test_seed();
    println!("seed {seed}");
    let plan = FaultPlan { refused: 0, short: 20, wrong: 20, slow: 2, ..FaultPlan::default() };
    let faults_active = Arc::new(AtomicBool::new(false));
    let backends: Vec<_> = ["a", "b", "c"].map(memory).to_vec();
    let wrapped: Vec<_> = backends
        .iter()
        .enumerate()
        .map(|(n, backend)| {
            let plain = Arc::clone(backend) as Arc<dyn Backend>;
            // Two of the three backends are faulty.
            if n == 2 {
                return plain;
            }
            let fault = Fault::new(plan, seed.wrapping_add(n as u64));
            let faulty =
                Wrapped::new(plain, DelayedFault { is_active: Arc::clone(&faults_active), fault });
            standard(Arc::new(faulty), Duration::from_secs(5), &PlaceSettings::default())
        })
        .collect();

    let (world, root, cids) = remote_only_file(&backends.iter().collect::<Vec<_>>(), &wrapped);
    faults_active.store(true, Ordering::SeqCst);
    read_all(&world, &root, &cids);
}

#[test]
fn content_download_is_parallel_and_bounded() {
    let a = memory("a");
    let watch = Arc::new(Watch::default());
    let plain = Arc::clone(&a) as Arc<dyn Backend>;
    let wrapped = Arc::new(Wrapped::new(plain, Watched(Arc::clone(&watch)))) as Arc<dyn Backend>;
    let (world, root, cids) = remote_only_file(&[&a], &[wrapped]);
    *watch.delay.lock() = Duration::from_millis(10);
    watch.most.store(0, Ordering::SeqCst);

    assert_eq!(world.replicator().fetch_all(&[root]).unwrap(), cids.len() as u64);

    let peak = watch.most.load(Ordering::SeqCst);
    assert!((4..=17).contains(&peak), "{peak} concurrent requests");
    for id in &cids {
        assert!(world.store.locate(id).unwrap().is_some(), "the download is durable on return");
    }
}

#[test]
fn prefetch_yields_to_demand_and_never_blocks() {
    let a = memory("a");
    let watch = Arc::new(Watch::default());
    let plain = Arc::clone(&a) as Arc<dyn Backend>;
    let watched = Arc::new(Wrapped::new(plain, Watched(Arc::clone(&watch)))) as Arc<dyn Backend>;
    let (mut world, root, cids) =
        remote_only_file(&[&a], &[standard(watched, NEVER, &PlaceSettings::default())]);
    world.stop();
    world.disable_deadlines();
    world.start();
    *watch.delay.lock() = Duration::from_hours(1);
    let replicator = world.replicator();

    // The transfer window would hold back large blocks before the slots are taken.
    let small = |id: &Cid| Wanted { bytes: 64 << 10, ..wanted(&world, &root, id) };
    let prefetch = |id: &Cid| replicator.ahead(&small(id), false);
    let (last, others) = cids[1..].split_last().unwrap();
    assert!(others.iter().filter(|id| prefetch(id)).count() > 20, "prefetch calls do not block");

    // Prefetches occupy twelve of the backend's 16 request slots, leaving slots free for readers.
    eventually("prefetch reaches its concurrency limit", || watch.now.load(Ordering::SeqCst) == 12);

    // Prefetch this block only now, so that it cannot be among the first twelve.
    assert!(prefetch(last));

    *watch.delay.lock() = Duration::ZERO;
    world.complete(replicator.fetch_block(wanted(&world, &root, &cids[0]))).unwrap();
    // A reader also gets a slot immediately for a block whose prefetch is still queued.
    world.complete(replicator.fetch_block(wanted(&world, &root, last))).unwrap();
}

#[test]
fn prefetch_is_bounded_in_bytes() {
    let a = memory("a");
    let watch = Arc::new(Watch::default());
    let plain = Arc::clone(&a) as Arc<dyn Backend>;
    let watched = Arc::new(Wrapped::new(plain, Watched(Arc::clone(&watch)))) as Arc<dyn Backend>;
    let (mut world, root, cids) = remote_only_file(&[&a], &[watched]);
    world.stop();
    world.options.ahead_bytes = 4 << 20;
    world.start();
    *watch.delay.lock() = Duration::from_hours(1);

    let large = |id: &Cid| Wanted { bytes: 1 << 20, ..wanted(&world, &root, id) };
    let accepted = |is_whole_file| {
        cids.iter().filter(|id| world.replicator().ahead(&large(id), is_whole_file)).count()
    };
    assert_eq!(accepted(true), 2, "whole-file prefetch uses half the budget");
    assert_eq!(accepted(false), 4);
    assert_eq!(accepted(false), 4, "the same four are still in flight");
}
