//! Tests of uploads under injected backend faults and unreadable local blocks.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use cairnfs_backends::MemoryBackend;
use cairnfs_backends::wrap::{Fault, FaultPlan, Wrapped};
use cairnfs_base::content::parse_node;
use cairnfs_base::types::Cid;
use cairnfs_metadata::CopyState;
use proptest::prelude::*;

use super::harness::{World, blocks, bytes, eventually, policy};

/// Checks that every node was stored after all of its children.
fn order_holds(world: &World, stored: &[Cid]) -> Result<(), String> {
    let mut stored_earlier = HashSet::new();
    for id in stored {
        let data = world.store.get(id).unwrap().unwrap();
        for child in parse_node(id, &data).unwrap().children() {
            if !stored_earlier.contains(&child) {
                return Err(format!("{id} was stored before its child {child}"));
            }
        }
        stored_earlier.insert(*id);
    }

    Ok(())
}

/// Checks that every backend with a recorded replica holds all of its blocks.
fn records_hold(
    world: &World,
    root: &Cid,
    backends: &[(&str, &MemoryBackend)],
) -> Result<(), String> {
    for (name, backend) in backends {
        let is_counted =
            matches!(world.state_at(root, name), Some(CopyState::Claimed | CopyState::Verified));
        let missing = blocks(world, root).into_iter().find(|id| !backend.contains(id));
        if is_counted && let Some(block) = missing {
            return Err(format!("a copy of {root} at {name} is recorded, without {block}"));
        }
    }

    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: cairnfs_base::runtime::test_size(4, 12),
        max_shrink_iters: 4,
        ..ProptestConfig::default()
    })]

    #[test]
    fn faulty_uploads_keep_order_and_record_no_partial_copy(
        seed in any::<u64>(),
        sizes in prop::collection::vec((0u64..4, 0usize..3000), 1..12),
        refused in 0u8..8,
        applied_then_failed in 0u8..20,
        full in 0u8..5,
    ) {
        let mut world = World::new();
        let plan = FaultPlan { refused, applied_then_failed, full, ..FaultPlan::default() };
        let [a, b] = ["a", "b"].map(|name| {
            let backend = Arc::new(MemoryBackend::new(name));
            backend.set_durable(true);
            backend
        });
        for (n, (name, backend)) in [("a", &a), ("b", &b)].into_iter().enumerate() {
            let fault = Fault::new(plan, seed.wrapping_add(n as u64));
            let faulty = Wrapped::new(backend.clone(), fault);
            world.add(name, Arc::new(faulty));
        }
        world.start();

        let backends = [("a", a.as_ref()), ("b", b.as_ref())];
        // With few seeds, contents share prefixes and their DAGs share blocks.
        let roots: BTreeSet<Cid> =
            sizes.iter().map(|(data_seed, len)| world.commit(&bytes(*data_seed, *len), &policy(""))).collect();

        let mut violation = None;
        eventually("all replicas are stored", || {
            violation = roots.iter().find_map(|root| records_hold(&world, root, &backends).err());
            violation.is_some() || world.namespace.stats().queued == 0
        });
        prop_assert_eq!(violation, None);

        for root in &roots {
            prop_assert_eq!(records_hold(&world, root, &backends), Ok(()));
            let copies: Vec<String> =
                world.record(root).copies.iter().map(|copy| copy.backend.to_string()).collect();
            prop_assert_eq!(copies.iter().collect::<BTreeSet<_>>().len(), 3, "{:?}", copies);
            prop_assert_eq!(copies.len(), 3, "one replica record per backend");
        }

        prop_assert_eq!(order_holds(&world, &a.stored()), Ok(()));
        prop_assert_eq!(order_holds(&world, &b.stored()), Ok(()));
    }
}

#[test]
fn put_falsely_reported_failed_yields_one_copy() {
    let mut world = World::new();
    let backend = Arc::new(MemoryBackend::new("a"));
    backend.set_durable(true);
    let plan = FaultPlan { applied_then_failed: 60, ..FaultPlan::default() };
    world.add("a", Arc::new(Wrapped::new(backend.clone(), Fault::new(plan, 42))));
    world.start();

    let roots: Vec<Cid> = (0..20).map(|n| world.commit(&bytes(n, 30), &policy(""))).collect();
    world.until_drained();
    for root in roots {
        let record = world.record(&root);
        let copies_at_a = record.copies.iter().filter(|copy| copy.backend.as_str() == "a").count();
        assert_eq!(copies_at_a, 1);
        assert!(backend.contains(&root));
    }
}

#[test]
fn unreadable_content_does_not_fail_its_batch() {
    let (mut world, backends) = World::with(&["a"]);
    backends[0].fail_all(cairnfs_backends::ErrorKind::Unavailable);
    let mut roots: Vec<Cid> = (0..10).map(|n| world.commit(&bytes(n, 20), &policy(""))).collect();
    let lost = roots.remove(4);
    eventually("all contents are queued", || world.namespace.stats().queued == 10);

    world.stop();
    cairnfs_store::BlockIndex::apply(
        world.index.as_ref(),
        &[cairnfs_store::IndexChange::Remove(lost)],
    )
    .unwrap();
    world.crash();
    backends[0].heal();
    world.start();

    eventually("the other contents are uploaded", || world.namespace.stats().queued == 1);
    for root in roots {
        assert!(backends[0].contains(&root));
    }
    assert!(!backends[0].contains(&lost));

    eventually("the queue row records the error", || {
        world.row(&lost).is_some_and(|row| row.last_error.contains("cannot be read"))
    });
    assert_eq!(world.state_at(&lost, "a"), None);
}

#[test]
fn unreadable_source_leaf_is_not_a_backend_fault() {
    let (mut world, backends) = World::with(&["ab"]);
    backends[0].set_leaves_from(Some(16));
    backends[0].fail_all(cairnfs_backends::ErrorKind::Unavailable);

    let mut roots: Vec<Cid> = (0..6).map(|n| world.commit(&bytes(n, 900), &policy(""))).collect();
    let broken = roots.remove(2);
    eventually("all contents are queued", || world.namespace.stats().queued == 6);
    let lost = blocks(&world, &broken)[7];
    assert_eq!(lost.codec(), cairnfs_base::types::cid::RAW);

    world.stop();
    let change = cairnfs_store::IndexChange::Remove(lost);
    cairnfs_store::BlockIndex::apply(world.index.as_ref(), &[change]).unwrap();
    world.crash();
    backends[0].heal();
    world.start();

    eventually("the other contents are uploaded", || world.namespace.stats().queued == 1);
    assert!(roots.iter().all(|root| backends[0].contains(root)));
    assert!(!backends[0].contains(&broken) && !backends[0].contains(&lost));

    eventually("the queue row records the error", || {
        world.row(&broken).is_some_and(|row| row.last_error.contains("cannot be read"))
    });
    assert!(world.registry.get(&"ab".parse().unwrap()).is_some(), "the backend stays healthy");
}

/// A scan could consume the wake-up of a retry while the worker still held the content. The
/// window is short, so this repeats a small case on several threads.
#[test]
fn failed_uploads_are_always_retried() {
    let run = |seed: u64| {
        let mut world = World::new();
        let plan = FaultPlan { applied_then_failed: 8, ..FaultPlan::default() };
        for (name, seed) in [("a", 2 * seed), ("b", 2 * seed + 1)] {
            let backend = Arc::new(MemoryBackend::new(name));
            backend.set_durable(true);
            world.add(name, Arc::new(Wrapped::new(backend, Fault::new(plan, seed))));
        }

        world.start();
        for (content, len) in [(3, 1303), (2, 995), (3, 2508), (1, 239)] {
            world.commit(&bytes(content, len), &policy(""));
        }
        world.until_drained();
    };

    std::thread::scope(|scope| {
        for thread in 0..6 {
            scope.spawn(move || {
                for round in 0..10 {
                    run(thread * 10 + round);
                }
            });
        }
    });
}
