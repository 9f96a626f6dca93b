//! Tests of garbage collection on backends. Dead blocks are deleted after the grace period, parents
//! first. Live blocks survive any concurrent activity.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use cairnfs_backends::wrap::{Around, Attempt, Wrapped};
use cairnfs_backends::{Backend, BackendError, ErrorKind, ListPage, MemoryBackend, Operation};
use cairnfs_base::content::parse_node;
use cairnfs_base::runtime::ManualClock;
use cairnfs_base::types::{BackendId, Cid, Ino, Name, Timestamp, VolumeId, cid};
use cairnfs_metadata::{BackendRecord, CopyState, PointKind};
use cairnfs_store::IndexChange;
use parking_lot::Mutex;

use super::checkpoints::{self, TestSession};
use super::harness::{World, blocks, bytes, eventually, policy, spec};
use crate::{BackendCollector, CollectMode, Collected, Events, ReplicationError};

const DAY: Duration = Duration::from_hours(24);
const NOW: Timestamp = Timestamp { seconds: 1_800_000_000, nanoseconds: 0 };

/// A volume with a checkpointer and a manual clock.
struct Volume {
    world: World,
    clock: Arc<ManualClock>,
    session: Option<TestSession>,
    id: VolumeId,
    /// The root of each file, by number.
    files: BTreeMap<u32, Cid>,
    /// The number of the newest file.
    last_file: u32,
}

impl Volume {
    fn new(names: &[&str]) -> (Self, Vec<Arc<MemoryBackend>>) {
        let mut world = World::new();
        let clock = Arc::new(ManualClock::at(NOW));
        world.clock = Arc::clone(&clock) as _;
        let backends = names.iter().map(|name| world.add_memory(name)).collect();
        let mut volume = Self::of(world, clock, VolumeId::random());
        volume.start();
        (volume, backends)
    }

    fn of(world: World, clock: Arc<ManualClock>, id: VolumeId) -> Self {
        Self { world, clock, session: None, id, files: BTreeMap::new(), last_file: 0 }
    }

    fn start(&mut self) {
        self.world.start();
        self.session = Some(checkpoints::start(&self.world, self.id));
    }

    fn write(&mut self, data: &[u8], rules: &str) -> u32 {
        let root = self.world.commit(data, &policy(rules));
        self.last_file += 1;
        self.files.insert(self.last_file, root);
        self.last_file
    }

    fn remove(&mut self, file: u32) -> Cid {
        let name = Name::new(format!("file-{file}")).unwrap();
        let removed = self.world.namespace.unlink(Ino::ROOT, &name, NOW).unwrap();
        self.world.namespace.reap(removed.ino).unwrap();
        self.files.remove(&file).unwrap()
    }

    fn collector(&self) -> BackendCollector {
        BackendCollector::new(
            self.world.replicator(),
            Arc::clone(&self.session.as_ref().unwrap().checkpointer),
            self.world.dir.path().join("collect"),
            self.id,
        )
    }

    fn gc_pass(&self, backend: &str, grace: Duration) -> Result<Collected, ReplicationError> {
        self.collector().collect(&backend.parse().unwrap(), CollectMode::Delete(grace))
    }

    /// Waits until all replicas are uploaded and verified, then writes a checkpoint.
    fn settle(&self) {
        self.world.until_drained();
        eventually("all replicas are verified", || self.world.namespace.stats().unverified == 0);
        self.session.as_ref().unwrap().checkpointer.checkpoint(false).unwrap();
    }
}

fn present_blocks(backend: &MemoryBackend) -> Vec<Cid> {
    backend.stored().into_iter().filter(|id| backend.contains(id)).collect()
}

/// Fails one in three deletions, either before or after applying it.
struct FailingDeletes(Mutex<fastrand::Rng>);

#[async_trait]
impl Around for FailingDeletes {
    async fn around<T: Send + 'static>(
        &self,
        operation: Operation,
        _: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T, BackendError> {
        let fault = if operation == Operation::DeleteMany { self.0.lock().u8(0..6) } else { 9 };
        let error = || BackendError::new(ErrorKind::Throttled, "a planned fault");
        if fault == 0 {
            return Err(error());
        }

        let result = attempt().await;
        if fault == 1 { Err(error()) } else { result }
    }
}

/// Simulates stale listings: once `is_frozen` is set, every listing repeats the same page.
#[derive(Clone, Default)]
struct StaleListing {
    is_frozen: Arc<AtomicBool>,
    page: Arc<Mutex<Option<ListPage>>>,
}

#[async_trait]
impl Around for StaleListing {
    async fn around<T: Send + 'static>(
        &self,
        _: Operation,
        _: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T, BackendError> {
        attempt().await
    }

    fn listed(&self, page: ListPage) -> ListPage {
        if !self.is_frozen.load(Ordering::Acquire) {
            return page;
        }
        assert_eq!(page.next, None, "the listing fits on one page");
        self.page.lock().get_or_insert(page).clone()
    }
}

/// Checks that every stored node has all of its children.
fn check_no_dangling_links(backend: &MemoryBackend, world: &World) -> Result<(), String> {
    for id in present_blocks(backend) {
        if id.codec() != cid::DAG_PB {
            continue;
        }
        let data = world.bridge.block_on(backend.get(&id, None)).unwrap();
        for child in parse_node(&id, &data).unwrap().children() {
            if !backend.contains(&child) {
                return Err(format!("{id} is there without {child}"));
            }
        }
    }

    Ok(())
}

fn has_all(backend: &MemoryBackend, blocks: &[Cid]) -> bool {
    blocks.iter().all(|id| backend.contains(id))
}

#[test]
fn gc_keeps_an_old_version_whose_node_only_another_backend_has() {
    let (mut volume, backends) = Volume::new(&["a", "b"]);
    let file = volume.write(&bytes(1, 2000), "min=1,target=3,max=3");
    volume.settle();
    let mut below_root = blocks(&volume.world, &volume.files[&file]);

    let points = Arc::clone(&volume.world.namespace.points);
    points.finish(points.begin(PointKind::Periodic, NOW, || {}).unwrap(), &[]).unwrap();
    let root = volume.remove(file);
    below_root.retain(|id| *id != root);
    volume.world.store.apply(&[IndexChange::Remove(root)]).unwrap();
    assert!(backends[0].lose(&root));

    backends[1].fail(Operation::Get, ErrorKind::Throttled);
    volume.gc_pass("a", Duration::ZERO).unwrap_err();
    backends[1].heal();
    for _ in 0..2 {
        volume.gc_pass("a", Duration::ZERO).unwrap();
    }
    assert!(has_all(&backends[0], &below_root));
}

#[test]
fn content_is_lost_only_once_every_backend_has_answered() {
    let (mut volume, backends) = Volume::new(&["a", "b"]);
    let file = volume.write(&bytes(1, 2000), "min=1,target=3,max=3");
    volume.settle();
    let root = volume.files[&file];
    volume.world.store.apply(&[IndexChange::Remove(root)]).unwrap();
    assert!(backends.iter().all(|backend| backend.lose(&root)));
    volume
        .world
        .namespace
        .update_contents(&[root], &mut |_, record, _| record.copies.clear())
        .unwrap();

    // Neither a failure nor an unreachable backend shows that the content is absent.
    backends[1].fail_all(ErrorKind::Unavailable);
    volume.gc_pass("a", DAY).unwrap_err();
    assert!(!volume.world.record(&root).is_lost());

    backends[1].heal();
    eventually("a pass succeeds", || {
        volume.clock.advance(Duration::from_mins(1));
        volume.gc_pass("a", DAY).is_ok()
    });
    let record = volume.world.record(&root);
    assert!(record.is_lost() && record.is_pin());
}

#[test]
fn gc_deletes_only_garbage_marked_twice_after_grace() {
    let (mut volume, backends) = Volume::new(&["a", "b"]);
    let rules = "min=1,target=3,max=3";
    let shared = bytes(1, 2000);
    let live_file = volume.write(&shared, rules);
    let mut longer = shared.clone();
    longer.extend(bytes(2, 1500));
    let dead_file = volume.write(&longer, rules);
    volume.settle();

    let live = blocks(&volume.world, &volume.files[&live_file]);
    let dead: Vec<Cid> = {
        let alive: HashSet<Cid> = live.iter().copied().collect();
        let cids = blocks(&volume.world, &volume.files[&dead_file]);
        cids.into_iter().filter(|id| !alive.contains(id)).collect()
    };
    assert!(dead.len() > 50, "the files share only some blocks");

    let root = volume.remove(dead_file);
    let first = volume.gc_pass("a", DAY).unwrap();
    assert_eq!(
        (first.dead_blocks, first.due_blocks, first.deleted_blocks),
        (dead.len() as u64, 0, 0)
    );

    volume.clock.advance(Duration::from_secs(24 * 3600 - 1));
    assert_eq!(
        volume.gc_pass("a", DAY).unwrap().deleted_blocks,
        0,
        "the grace period has one second left"
    );
    volume.clock.advance(Duration::from_secs(1));

    // Checkpoints written in the meantime have dead blocks of their own.
    let second = volume.gc_pass("a", DAY).unwrap();
    assert_eq!(second.deleted_blocks, dead.len() as u64);
    assert!(dead.iter().all(|id| !backends[0].contains(id)));
    assert!(has_all(&backends[0], &live));
    assert!(
        has_all(&backends[1], &dead) && has_all(&backends[1], &live),
        "backend b is not collected"
    );
    assert_eq!(volume.world.state_at(&root, "a"), Some(CopyState::Released));
    assert_eq!(volume.world.state_at(&root, "b"), Some(CopyState::Verified));
}

#[test]
fn offline_backend_is_collected_on_return() {
    let (mut volume, backends) = Volume::new(&["a"]);
    let dead_file = volume.write(&bytes(1, 3000), "min=1,target=2,max=2");
    volume.settle();
    let dead = blocks(&volume.world, &volume.files[&dead_file]);

    backends[0].fail_all(ErrorKind::Unavailable);
    volume.remove(dead_file);
    assert!(volume.gc_pass("a", Duration::ZERO).is_err());

    backends[0].heal();
    eventually("the backend is back online", || {
        volume.world.registry.get(&"a".parse().unwrap()).is_some()
    });
    volume.session.as_ref().unwrap().checkpointer.checkpoint(false).unwrap();
    volume.gc_pass("a", Duration::ZERO).unwrap();
    volume.gc_pass("a", Duration::ZERO).unwrap();
    assert!(dead.iter().all(|id| !backends[0].contains(id)));
}

#[test]
fn rereferenced_content_survives_gc() {
    let (mut volume, backends) = Volume::new(&["a"]);
    let rules = "min=1,target=2,max=2";
    let data = bytes(1, 4000);
    let file = volume.write(&data, rules);
    volume.settle();
    let cids = blocks(&volume.world, &volume.files[&file]);

    volume.remove(file);
    volume.gc_pass("a", DAY).unwrap();

    let rewritten = volume.write(&data, rules);
    volume.clock.advance(DAY * 2);
    let report = volume.gc_pass("a", DAY).unwrap();
    assert!(has_all(&backends[0], &cids), "{report:?}");
    volume.settle();
    let root = volume.files[&rewritten];
    assert_eq!(volume.world.state_at(&root, "a"), Some(CopyState::Verified));

    // When the content becomes garbage again, its grace period restarts.
    volume.remove(rewritten);
    volume.gc_pass("a", DAY).unwrap();
    assert!(has_all(&backends[0], &cids));
}

#[test]
fn listing_or_read_error_aborts_gc_before_deletion() {
    let (mut volume, backends) = Volume::new(&["a"]);
    let rules = "min=1,target=2,max=2";
    let live_file = volume.write(&bytes(1, 4000), rules);
    let dead_file = volume.write(&bytes(2, 4000), rules);
    volume.settle();

    let root = volume.files[&live_file];
    let dead = blocks(&volume.world, &volume.files[&dead_file]);
    volume.remove(dead_file);
    volume.gc_pass("a", Duration::ZERO).unwrap();

    backends[0].fail(Operation::List, ErrorKind::Other);
    assert!(volume.gc_pass("a", Duration::ZERO).is_err());
    assert!(has_all(&backends[0], &dead));
    backends[0].heal();

    // No location has a good copy of a live node.
    volume.world.store.apply(&[cairnfs_store::IndexChange::Remove(root)]).unwrap();
    backends[0].corrupt(&root);
    assert!(volume.gc_pass("a", Duration::ZERO).is_err());
    assert!(has_all(&backends[0], &dead));
}

#[test]
fn interrupted_gc_leaves_no_dangling_links() {
    let mut total_interruptions = 0;
    for seed in 0..20 {
        let world = World::new();
        let backend = Arc::new(MemoryBackend::new("a"));
        backend.set_durable(true);
        let inner = Arc::clone(&backend) as Arc<dyn Backend>;
        let failing_deletes = FailingDeletes(Mutex::new(fastrand::Rng::with_seed(seed)));
        let faulty = Arc::new(Wrapped::new(inner, failing_deletes));
        world.registry.add(spec("a"), BackendRecord::default(), Ok(faulty));

        let mut volume = Volume::of(world, Arc::default(), VolumeId::random());
        volume.start();
        let rules = "min=1,target=2,max=2";
        let live_file = volume.write(&bytes(seed, 3000), rules);
        let dead_file = volume.write(&bytes(seed + 1000, 30_000), rules);
        volume.world.until_drained();
        let live = blocks(&volume.world, &volume.files[&live_file]);
        let dead = blocks(&volume.world, &volume.files[&dead_file]);
        volume.remove(dead_file);

        let mut interruptions = 0;
        eventually("a GC pass completes", || {
            if volume.gc_pass("a", Duration::ZERO).is_err() {
                interruptions += 1;
            }
            check_no_dangling_links(&backend, &volume.world)
                .unwrap_or_else(|problem| panic!("seed {seed}: {problem}"));
            assert!(has_all(&backend, &live), "seed {seed}");
            dead.iter().all(|id| !backend.contains(id))
        });
        total_interruptions += interruptions;
    }
    assert!(total_interruptions > 20, "{total_interruptions} passes were interrupted");
}

#[test]
fn released_copy_is_deleted_after_others_are_verified() {
    let (mut volume, mut backends) = Volume::new(&["a", "b"]);
    let file = volume.write(&bytes(1, 3000), "min=1,target=3,max=3");
    volume.settle();
    backends.push(volume.world.add_memory("c"));

    let root = volume.files[&file];
    let cids = blocks(&volume.world, &root);
    let a: BackendId = "a".parse().unwrap();
    volume.world.registry.backend_table().write().set_draining(&a, true);
    volume.world.replicator().replan().unwrap();
    eventually("the replica is released", || {
        // Advance the clock past the pause between scans.
        volume.clock.advance(Duration::from_millis(50));
        volume.world.state_at(&root, "a") == Some(CopyState::Released)
    });

    // One of the replicas that justified the release is no longer verified, so the released blocks
    // may be needed to repair it. The released replica may count again until then. Pause that work
    // for now.
    volume.world.registry.backend_table().write().set_paused(None, true);
    backends[1].lose(&root);
    volume.clock.advance(DAY * 2);
    let report = volume.gc_pass("a", DAY).unwrap();
    assert_eq!(report.released_copies, 0, "{report:?}");
    assert!(has_all(&backends[0], &cids));

    volume.world.registry.backend_table().write().set_paused(None, false);
    eventually("the lost replica is repaired and all are reverified", || {
        // If the replica is released again, the full grace period restarts.
        volume.clock.advance(Duration::from_hours(1));
        volume.world.replicator().replan().unwrap();
        volume.gc_pass("a", DAY).unwrap().released_copies == 1
    });
    assert!(cids.iter().all(|id| !backends[0].contains(id)));
    assert!(has_all(&backends[1], &cids) && has_all(&backends[2], &cids));
    assert_eq!(volume.world.state_at(&root, "a"), None);
}

/// Counts backend requests, except the probes, whose number depends on the time that passes.
struct RequestCounter(Arc<AtomicU64>);

#[async_trait]
impl Around for RequestCounter {
    async fn around<T: Send + 'static>(
        &self,
        operation: Operation,
        _: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T, BackendError> {
        if !matches!(operation, Operation::Probe | Operation::Usage) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
        attempt().await
    }
}

#[test]
fn released_small_copies_are_deleted_in_batches() {
    let mut world = World::new();
    let clock = Arc::new(ManualClock::at(NOW));
    world.clock = Arc::clone(&clock) as _;
    let backend = Arc::new(MemoryBackend::new("a"));
    let calls = Arc::<AtomicU64>::default();
    backend.set_durable(true);
    let inner = Arc::clone(&backend) as Arc<dyn Backend>;
    let counted = Arc::new(Wrapped::new(inner, RequestCounter(Arc::clone(&calls))));
    world.registry.add(spec("a"), BackendRecord::default(), Ok(counted));
    world.add_memory("b");

    let mut volume = Volume::of(world, clock, VolumeId::random());
    volume.start();
    for seed in 0..200 {
        volume.write(&bytes(seed, 100), "min=1,target=3,max=3");
    }
    volume.settle();

    volume.world.add_memory("c");
    let a: BackendId = "a".parse().unwrap();
    volume.world.registry.backend_table().write().set_draining(&a, true);
    volume.world.replicator().replan().unwrap();
    let roots: Vec<Cid> = volume.files.values().copied().collect();
    eventually("all replicas are released", || {
        volume.clock.advance(Duration::from_millis(50));
        let is_released = |root| volume.world.state_at(root, "a") == Some(CopyState::Released);
        roots.iter().all(is_released)
    });

    let before = calls.load(Ordering::Relaxed);
    let report = volume.gc_pass("a", DAY).unwrap();
    assert_eq!(report.released_copies, 200);
    assert!(report.deleted_bytes >= 200, "released replicas count their bytes: {report:?}");

    let calls = calls.load(Ordering::Relaxed) - before;
    assert!(roots.iter().all(|root| !backend.contains(root)));
    assert!(calls < 100, "{calls} requests for 200 contents");
}

#[test]
fn gc_refuses_backend_with_another_volume_or_session() {
    let (mut volume, backends) = Volume::new(&["a"]);
    let dead_file = volume.write(&bytes(1, 3000), "min=1,target=2,max=2");
    volume.settle();
    let dead = blocks(&volume.world, &volume.files[&dead_file]);
    volume.remove(dead_file);
    volume.gc_pass("a", Duration::ZERO).unwrap();

    let bridge = &volume.world.bridge;
    let other_volume = format!("volumes/{}/manifest-1", VolumeId::random());
    let id = dead[0];
    bridge.block_on(backends[0].put_name(&other_volume, &id)).unwrap();
    let refused = volume.gc_pass("a", Duration::ZERO).unwrap_err();
    assert!(refused.to_string().contains("also stores data there"), "{refused}");
    bridge.block_on(backends[0].delete_name(&other_volume)).unwrap();

    let other_session = format!("volumes/{}/life-{:020}-ffff", volume.id, 99);
    bridge.block_on(backends[0].put_name(&other_session, &id)).unwrap();
    let refused = volume.gc_pass("a", Duration::ZERO).unwrap_err();
    assert!(matches!(refused, ReplicationError::Fenced { .. }), "{refused}");
    assert!(has_all(&backends[0], &dead));
}

#[test]
fn stale_listing_deletes_no_live_block() {
    let world = World::new();
    let backend = Arc::new(MemoryBackend::new("a"));
    backend.set_durable(true);
    let listing = StaleListing::default();
    world.add("a", Arc::new(Wrapped::new(Arc::clone(&backend) as _, listing.clone())));

    let mut volume = Volume::of(world, Arc::default(), VolumeId::random());
    volume.start();
    let rules = "min=1,target=2,max=2";
    let data = bytes(1, 4000);
    let file = volume.write(&data, rules);
    volume.settle();

    let cids = blocks(&volume.world, &volume.files[&file]);
    let collect_twice = |volume: &Volume| {
        for _ in 0..2 {
            volume.gc_pass("a", Duration::ZERO).unwrap();
        }
    };

    // Listed blocks are deleted and then rewritten. New blocks are missing from the stale listing.
    listing.is_frozen.store(true, Ordering::Release);
    volume.remove(file);
    collect_twice(&volume);
    assert!(cids.iter().all(|id| !backend.contains(id)));

    volume.write(&data, rules);
    let new_file = volume.write(&bytes(2, 3000), rules);
    volume.settle();
    collect_twice(&volume);

    let unlisted = blocks(&volume.world, &volume.files[&new_file]);
    assert!(has_all(&backend, &cids) && has_all(&backend, &unlisted));

    volume.remove(new_file);
    collect_twice(&volume);
    assert!(has_all(&backend, &unlisted), "unlisted blocks are kept");

    listing.is_frozen.store(false, Ordering::Release);
    collect_twice(&volume);
    assert!(unlisted.iter().all(|id| !backend.contains(id)));
    assert!(has_all(&backend, &cids));
}

#[test]
fn gc_refuses_backend_shared_with_other_writers() {
    let world = World::new();
    let memory = Arc::new(MemoryBackend::new("a"));
    memory.set_durable(true);

    let mut shared = spec("a");
    shared.url.push_str("&collect=0");
    let backend = Arc::clone(&memory) as Arc<dyn Backend>;
    world.registry.add(shared, BackendRecord::default(), Ok(backend));

    let mut volume = Volume::of(world, Arc::default(), VolumeId::random());
    volume.start();
    let dead_file = volume.write(&bytes(1, 3000), "min=1,target=2,max=2");
    volume.settle();
    let dead = blocks(&volume.world, &volume.files[&dead_file]);
    volume.remove(dead_file);

    for _ in 0..2 {
        let refused = volume.gc_pass("a", Duration::ZERO).unwrap_err();
        assert!(refused.to_string().contains("collect=0"), "{refused}");
    }
    assert!(has_all(&memory, &dead));
}

#[test]
fn release_keeps_blocks_of_rewritable_content() {
    let (mut volume, mut backends) = Volume::new(&["a", "b"]);
    let shared = bytes(1, 2000);
    let rules = "min=1,target=3,max=3";
    let [live_file, dead_file] =
        [2, 3].map(|n| volume.write(&[shared.clone(), bytes(n, 1000)].concat(), rules));
    volume.settle();

    let live_root = volume.files[&live_file];
    let dead_root = volume.remove(dead_file);
    backends.push(volume.world.add_memory("c"));
    volume.world.registry.backend_table().write().set_draining(&"a".parse().unwrap(), true);
    volume.world.replicator().replan().unwrap();
    eventually("the replica is released", || {
        volume.clock.advance(Duration::from_millis(50));
        volume.world.state_at(&live_root, "a") == Some(CopyState::Released)
    });

    eventually("the content is collected", || {
        volume.world.replicator().replan().unwrap();
        volume.gc_pass("a", DAY).unwrap().released_copies == 1
    });
    assert!(!backends[0].contains(&live_root));
    assert_eq!(volume.world.state_at(&dead_root, "a"), Some(CopyState::Verified));
    assert!(
        has_all(&backends[0], &blocks(&volume.world, &dead_root)),
        "a recorded replica keeps its blocks"
    );
}

/// Each listing silently omits a different third of the blocks.
#[test]
fn incomplete_listing_loses_no_copy_or_checkpoint() {
    let mut deleted = 0;
    for seed in 0..4 {
        let (mut volume, backends) = Volume::new(&["a"]);
        let rules = "min=1,target=2,max=2";
        volume.write(&bytes(seed + 1000, 2000), rules);
        volume.settle();
        backends[0].leave_out(seed);

        let contents = [1, 2, 3, 4].map(|n| bytes(seed * 10 + n, 1500));
        for round in 0..5 {
            let files = contents.each_ref().map(|data| volume.write(data, rules));
            volume.settle();
            let roots = files.map(|file| volume.remove(file));
            for _ in 0..2 {
                volume.clock.advance(DAY);
                // An older checkpoint may block the pass, in which case nothing is deleted.
                deleted += volume.gc_pass("a", DAY).map_or(0, |report| report.deleted_blocks);
            }

            for root in roots {
                let state = volume.world.state_at(&root, "a");
                let is_counted = matches!(state, Some(CopyState::Verified | CopyState::Claimed));
                let cids = blocks(&volume.world, &root);
                assert!(
                    !is_counted || has_all(&backends[0], &cids),
                    "seed {seed}, round {round}: {root}"
                );
            }
            assert!(
                has_all(&backends[0], &blocks(&volume.world, &volume.files[&1])),
                "seed {seed}"
            );
        }

        backends[0].heal();
        volume.settle();
        assert_eq!(checkpoints::recovered(&volume.world, &backends[0]), ["1"], "seed {seed}");
    }
    assert!(deleted > 100, "{deleted} blocks were deleted");
}

#[test]
fn recovery_works_after_old_checkpoints_are_collected() {
    let (mut volume, backends) = Volume::new(&["a"]);
    for n in 0..30 {
        volume.write(&bytes(n, 100), "min=1,target=2,max=2");
        let is_base = n % 10 == 0;
        volume.session.as_ref().unwrap().checkpointer.checkpoint(is_base).unwrap();
    }

    volume.settle();
    let before = present_blocks(&backends[0]).len();
    for _ in 0..3 {
        volume.gc_pass("a", Duration::ZERO).unwrap();
    }

    let after = present_blocks(&backends[0]).len();
    assert!(after + 15 < before, "{before} blocks before GC, {after} after");
    assert_eq!(checkpoints::recovered(&volume.world, &backends[0]).len(), 30);
}

/// Contents are written, deleted and rewritten while two backends are collected continuously with
/// no grace period. Every replica recorded as good must be complete.
#[test]
fn gc_keeps_counted_copies_under_concurrent_writes() {
    let seed = cairnfs_base::runtime::test_seed();
    eprintln!("seed {seed}");
    let mut world = World::new();
    let backends = ["a", "b"].map(|name| world.add_memory(name));
    let clock = Arc::clone(&world.clock);
    world.options.events = Events::new(Arc::clone(&world.namespace), clock).unwrap();

    let mut volume = Volume::of(world, Arc::default(), VolumeId::random());
    volume.start();
    let collectors = [volume.collector(), volume.collector()];
    let done = AtomicBool::new(false);
    let deleted = AtomicU64::new(0);
    let mut random = fastrand::Rng::with_seed(seed);
    std::thread::scope(|scope| {
        let workers: Vec<_> = collectors
            .iter()
            .zip(["a", "b"])
            .map(|(collector, id)| {
                let done = &done;
                let deleted = &deleted;
                let id = id.parse::<BackendId>().unwrap();
                scope.spawn(move || {
                    while !done.load(Ordering::Relaxed) {
                        let report = collector.collect(&id, CollectMode::Delete(Duration::ZERO));
                        let blocks = report.map_or(0, |report| report.deleted_blocks);
                        deleted.fetch_add(blocks, Ordering::Relaxed);
                    }
                })
            })
            .collect();

        for round in 0..100_000 {
            if round >= 400 && deleted.load(Ordering::Relaxed) >= 1000 {
                break;
            }

            let files: Vec<u32> = volume.files.keys().copied().collect();
            if files.len() > 6 || (round % 3 == 2 && !files.is_empty()) {
                let file = *random.choice(&files).unwrap();
                volume.remove(file);
            } else {
                // Use few distinct contents, with shared prefixes.
                let mut data = bytes(random.u64(0..3), 1500);
                data.extend(bytes(random.u64(0..3), random.usize(0..3) * 700));
                volume.write(&data, "min=1,target=3,max=3");
            }

            if random.u8(0..4) == 0 {
                volume.world.until_drained();
            }
        }

        volume.world.until_drained();
        done.store(true, Ordering::Relaxed);
        for worker in workers {
            worker.join().unwrap();
        }
    });
    assert!(deleted.into_inner() >= 1000, "GC deleted too few blocks");

    let roots: HashSet<Cid> = volume.files.values().copied().collect();
    for root in roots {
        for (id, backend) in ["a", "b"].iter().zip(&backends) {
            let cids = blocks(&volume.world, &root);
            let state = volume.world.state_at(&root, id);
            let is_counted = matches!(state, Some(CopyState::Verified | CopyState::Claimed));
            assert!(is_counted, "{root} is not at {id}, seed {seed}");
            assert!(has_all(backend, &cids), "{root} at {id}, seed {seed}");
        }
    }

    // No replica was damaged and repaired before the check above, either.
    volume.world.options.events.flush();
    let kinds = super::events::kinds(&volume.world.namespace);
    assert!(!kinds.iter().any(|kind| kind == "copy_lost" || kind == "copy_corrupt"), "seed {seed}");
    assert!(kinds.iter().any(|kind| kind == "copy_verified"));

    for backend in &backends {
        check_no_dangling_links(backend, &volume.world)
            .unwrap_or_else(|problem| panic!("seed {seed}: {problem}"));
    }
}
