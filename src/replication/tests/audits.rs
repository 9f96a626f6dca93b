//! Tests of audits, scrub budgets, daily samples and the reuse of existing replicas by deduplicated writes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_backends::{Backend, BackendSpec, ErrorKind, MemoryBackend, Operation};
use cairnfs_base::runtime::{Clock, ManualClock};
use cairnfs_base::types::{Cid, Ino, Name, Timestamp, cid};
use cairnfs_metadata::{BackendRecord, CopyRecord, CopyState, VerifyMethod};
use cairnfs_store::IndexChange;

use super::harness::{World, blocks, bytes, eventually, policy, spec};
use crate::WriteResult;
use crate::scrub::audit::audit;
use crate::scrub::read_back::Found;
use crate::scrub::verifier::verify_local_copy;

const DAY: Duration = Duration::from_hours(24);

/// Creates a volume with these backends, a manual clock and daily sampling disabled.
fn world_with(urls: &[(&str, &str)]) -> (World, Vec<Arc<MemoryBackend>>, Arc<ManualClock>) {
    let mut world = World::new();
    let clock = Arc::new(ManualClock::at(Timestamp { seconds: 1_000_000, nanoseconds: 0 }));
    world.clock = Arc::clone(&clock) as Arc<dyn Clock>;
    world.options.machine.sample_contents = 0;

    let mut backends = Vec::new();
    for (name, parameters) in urls {
        let memory = Arc::new(MemoryBackend::new(name));
        memory.set_durable(true);
        let url = format!("{}{parameters}", spec(name).url);
        let spec = BackendSpec { id: name.parse().unwrap(), url };
        let backend = Arc::clone(&memory) as Arc<dyn Backend>;
        world.registry.add(spec, BackendRecord::default(), Ok(backend));
        backends.push(memory);
    }
    (world, backends, clock)
}

/// Returns the record of the replica on `backend`.
fn copy_at(world: &World, root: &Cid, backend: &str) -> CopyRecord {
    let copies = world.record(root).copies;
    copies.into_iter().find(|copy| copy.backend.as_str() == backend).unwrap()
}

fn first_leaf(world: &World, root: &Cid) -> Cid {
    let cids = blocks(world, root);
    *cids.iter().find(|id| id.codec() == cid::RAW).unwrap()
}

#[test]
fn rewritten_content_is_audited_before_copies_count() {
    let (mut world, backends, clock) = world_with(&[("a", ""), ("b", "")]);
    world.options.level_deadline = Duration::from_secs(2);
    world.start();
    let rules = policy("min=3,target=3,max=3,level=ALL");
    let data = bytes(1, 3000);
    let root = world.commit(&data, &rules);
    world.until_verified(&root, "a");
    world.until_verified(&root, "b");

    let verified_at = copy_at(&world, &root, "a").at;
    clock.advance(DAY * 6);
    backends[1].fail(Operation::Get, ErrorKind::Other);
    world.commit(&data, &rules);
    let reached = world.replicator().wait(&root, &rules).unwrap();
    assert_eq!(reached, WriteResult::TargetAchieved, "recently checked replicas count");

    clock.advance(DAY * 2);
    world.commit(&data, &rules);
    let reached = world.replicator().wait(&root, &rules).unwrap();
    assert_eq!(reached, WriteResult::BelowQuorum, "stale replicas do not count until audited");

    backends[1].heal();
    let lost = first_leaf(&world, &root);
    assert!(backends[1].lose(&lost));
    world.commit(&data, &rules);
    let reached = world.replicator().wait(&root, &rules).unwrap();
    assert_eq!(reached, WriteResult::TargetAchieved);
    assert!(backends[1].contains(&lost), "the lost block is restored");
    assert_eq!(copy_at(&world, &root, "a").at, verified_at, "an audit is no verification");
    eventually("the repaired replica is verified", || {
        let copy = copy_at(&world, &root, "b");
        copy.method == VerifyMethod::ReadBack && copy.at > verified_at
    });
}

#[test]
fn sync_of_an_old_content_downloads_nothing() {
    let (mut world, backends, clock) = world_with(&[("a", "")]);
    world.start();
    let rules = policy("min=2,target=2");
    let root = world.commit(&bytes(1, 3000), &rules);
    world.until_verified(&root, "a");
    world.until_drained();

    clock.advance(DAY * 8);
    let reads = backends[0].calls(Operation::Get);
    assert_eq!(world.replicator().wait(&root, &rules).unwrap(), WriteResult::TargetAchieved);
    assert_eq!(backends[0].calls(Operation::Get), reads);
}

#[test]
fn listing_finds_a_loss_that_the_budget_leaves_unread() {
    let (mut world, backends, clock) = world_with(&[("a", "&scrub_budget=1")]);
    world.start();
    let root = world.commit(&bytes(2, 8000), &policy(""));
    eventually("the replica is audited", || {
        world.state_at(&root, "a").is_some()
            && copy_at(&world, &root, "a").method == VerifyMethod::Audit
    });
    assert_eq!(copy_at(&world, &root, "a").state, CopyState::Claimed);

    let nodes = blocks(&world, &root).iter().filter(|id| id.codec() != cid::RAW).count();
    // The budget's one byte admits the root, whose length is not known beforehand.
    assert!(backends[0].calls(Operation::Get) <= nodes as u64 + 1, "no leaf is read");

    let lost = first_leaf(&world, &root);
    assert!(backends[0].lose(&lost));
    clock.advance(DAY * 31);
    world.replicator().rescan_all();
    eventually("the missing block is restored", || backends[0].contains(&lost));
}

#[test]
fn distrusted_backend_is_checked_within_its_budget() {
    let (mut world, backends, clock) = world_with(&[("a", "&scrub_budget=100")]);
    world.start();
    let rules = policy("min=2,target=2");
    let roots: Vec<Cid> = (0..40).map(|seed| world.commit(&bytes(seed, 30), &rules)).collect();
    let is_checked_since = |time: Timestamp| {
        roots.iter().all(|root| {
            let is_checked = |copy: CopyRecord| {
                copy.at >= time
                    && matches!(copy.method, VerifyMethod::Audit | VerifyMethod::ReadBack)
            };
            world.state_at(root, "a").is_some() && is_checked(copy_at(&world, root, "a"))
        })
    };
    eventually("the uploads are checked", || is_checked_since(clock.now()));

    let reads = backends[0].calls(Operation::Get);
    clock.advance(DAY);
    world.registry.distrust(&spec("a").id);
    world.replicator().rescan_all();
    eventually("the replicas count again", || is_checked_since(clock.now()));
    assert_eq!(backends[0].calls(Operation::Get), reads);
}

#[test]
fn budget_renews_only_the_longest_unread_replicas() {
    let (mut world, backends, clock) = world_with(&[("a", "")]);
    world.start();
    let mut roots = Vec::new();
    for seed in 0..10 {
        roots.push(world.commit(&bytes(seed, 30), &policy("")));
        world.until_verified(&roots[roots.len() - 1], "a");
        clock.advance(Duration::from_hours(1));
    }

    world.crash();
    let mut limited = spec("a");
    limited.url += "&scrub_budget=90";
    world.registry.remove(&limited.id);
    let backend = Arc::clone(&backends[0]) as Arc<dyn Backend>;
    world.registry.add(limited, BackendRecord::default(), Ok(backend));
    world.start();

    for month in [0..3, 3..6] {
        let reads_before = backends[0].calls(Operation::Get);
        clock.advance(DAY * 31);
        world.replicator().rescan_all();
        let is_renewed = |n: &usize| copy_at(&world, &roots[*n], "a").at == clock.now();
        eventually("three replicas are read", || month.clone().all(|n| is_renewed(&n)));
        eventually("the scrub ends", || world.replicator().machine().queued_verifications() == 0);

        assert_eq!((0..10).filter(is_renewed).collect::<Vec<_>>(), month.collect::<Vec<_>>());
        assert_eq!(backends[0].calls(Operation::Get) - reads_before, 3);
    }

    assert_eq!(world.state_at(&roots[9], "a"), Some(CopyState::Verified), "age alone does no harm");
    let lags = world.replicator().machine().scrub_lags().unwrap();
    assert_eq!(lags[&spec("a").id].oldest, copy_at(&world, &roots[6], "a").at);
}

/// Waits for the end of a sample that has begun. The verifier works in order, so that is when it
/// has verified a later upload.
fn finish_sample(world: &mut World, seed: u64) {
    let later = world.commit(&bytes(seed, 10), &policy(""));
    world.until_verified(&later, "a");

    // Repaired replicas are verified on the same day.
    world.until_drained();
    eventually("all replicas are verified", || world.namespace.stats().unverified == 0);
}

#[test]
fn random_sample_is_reverified_daily() {
    let (mut world, backends, clock) = world_with(&[("a", "")]);
    world.options.machine.sample_contents = 8;
    world.start();
    let roots: Vec<Cid> =
        (0..40).map(|n| world.commit(&bytes(n, 20 + n as usize * 3), &policy(""))).collect();
    world.until_drained();
    for root in &roots {
        world.until_verified(root, "a");
    }

    let corrupt_root = |root: &&Cid| backends[0].corrupt(root);
    assert_eq!(roots.iter().filter(corrupt_root).count(), roots.len());

    let start = clock.now().seconds;
    let checked_count = |world: &World| {
        let is_checked = |root: &&Cid| copy_at(world, root, "a").at.seconds > start;
        roots.iter().filter(is_checked).count()
    };

    clock.advance(Duration::from_hours(2));
    eventually("a sample is verified", || checked_count(&world) >= 2);
    finish_sample(&mut world, 100);
    assert!(checked_count(&world) <= 8, "{}", checked_count(&world));

    let mut ever_sampled = BTreeSet::new();
    for seed in 101..107 {
        clock.advance(DAY);
        let day = clock.now().seconds;
        let checked_today = |world: &World| {
            let checked = roots.iter().filter(|root| copy_at(world, root, "a").at.seconds >= day);
            checked.copied().collect::<BTreeSet<Cid>>()
        };
        eventually("a sample is verified each day", || checked_today(&world).len() >= 2);
        finish_sample(&mut world, seed);
        assert!(checked_today(&world).len() <= 8, "{}", checked_today(&world).len());
        ever_sampled.extend(checked_today(&world));
    }
    assert!(ever_sampled.len() > 8, "the sample varies by day");
}

#[test]
fn lost_blocks_under_existing_node_are_resent() {
    let (mut world, backends, _) = world_with(&[("a", "")]);
    world.start();
    let data = bytes(4, 32 * 16);
    let root = world.commit(&data, &policy(""));
    world.until_verified(&root, "a");

    world.crash();
    world.registry.remove(&"a".parse().unwrap());
    world.add("a", backends[0].clone());
    world.start();

    // A longer file shares DAG nodes with the damaged one.
    let lost = first_leaf(&world, &root);
    assert!(backends[0].lose(&lost));

    let longer = world.commit(&[data.clone(), bytes(5, 320)].concat(), &policy(""));
    assert!(blocks(&world, &longer).contains(&lost));
    eventually("the longer file is replicated", || world.state_at(&longer, "a").is_some());
    assert!(backends[0].contains(&lost));

    // Subtrees already checked in this session are not queried again.
    world.until_drained();
    let requests = backends[0].calls(Operation::Presence);
    let sibling = world.commit(&[data, bytes(6, 320)].concat(), &policy(""));
    world.until_verified(&sibling, "a");
    assert!(backends[0].calls(Operation::Presence) - requests < 12);
}

#[test]
fn audit_finds_missing_short_and_corrupt_blocks() {
    let (mut world, backends, _) = world_with(&[("a", "")]);
    world.start();
    let root = world.commit(&bytes(7, 40 * 32), &policy(""));
    world.until_verified(&root, "a");

    let cids = blocks(&world, &root);
    let memory = Arc::clone(&backends[0]);
    world.stop();

    let calls = crate::backend::calls::BackendCalls {
        bridge: world.bridge.clone(),
        stop: cairnfs_base::runtime::Cancel::default(),
        deadline: Duration::from_secs(5),
        down: None,
    };

    let backend = Arc::clone(&memory) as Arc<dyn Backend>;
    let audit_with_seed = |seed| {
        let mut random = fastrand::Rng::with_seed(seed);
        audit(&backend, &calls, &root, &mut random).unwrap().found
    };
    assert_eq!(audit_with_seed(1), Found::Sound);

    let restore = |id: &Cid| {
        let data = world.store.get(id).unwrap().unwrap();
        let block = cairnfs_base::types::Block { cid: *id, data };
        memory.lose(id);
        world.bridge.wait(Duration::from_secs(5), memory.put(&block)).unwrap().unwrap();
    };

    for id in &cids {
        memory.lose(id);
        assert_eq!(audit_with_seed(2), Found::Missing, "{id}");
        restore(id);
        assert!(memory.truncate(id, 3));
        assert_eq!(audit_with_seed(3), Found::Wrong, "{id}");
        restore(id);
    }

    let corrupted = first_leaf(&world, &root);
    assert!(memory.corrupt(&corrupted));

    let detections = (0..40).filter(|seed| audit_with_seed(*seed) == Found::Wrong).count();
    assert!((8..=28).contains(&detections), "16 of 40 leaves are read: {detections} of 40");

    restore(&corrupted);
    memory.fail(Operation::Presence, ErrorKind::Unavailable);
    let mut random = fastrand::Rng::with_seed(1);
    assert!(
        audit(&backend, &calls, &root, &mut random).is_err(),
        "a backend error fails the audit"
    );
}

#[test]
fn half_collected_content_is_not_reported_as_corrupt() {
    let (mut world, _, _) = world_with(&[]);
    world.start();
    let rules = policy("min=1,target=1");
    let replaced = world.commit(&bytes(1, 3000), &rules);
    let ino = world.namespace.lookup(Ino::ROOT, &Name::new("file-1").unwrap()).unwrap().ino;
    let current = world.write(ino, &bytes(2, 3000), &rules);

    for (root, is_reported) in [(replaced, false), (current, true)] {
        world.store.apply(&[IndexChange::Remove(first_leaf(&world, &root))]).unwrap();
        let verification = verify_local_copy(&world.replicator().shared, &[root]).unwrap();
        assert_eq!(!verification.outcomes.is_empty(), is_reported);
    }
}
