//! Tests of cache eviction: only data that is verified on backends may be evicted.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_backends::{Backend, ErrorKind, MemoryBackend, Operation};
use cairnfs_base::types::cid::RAW;
use cairnfs_base::types::{BackendId, Block, Cid, Ino, Name, Timestamp};
use cairnfs_metadata::{ContentRecord, CopyRecord, CopyState, PinState, VerifyMethod};
use cairnfs_store::IndexChange;

use super::harness::{World, blocks, bytes, eventually, policy};
use crate::machine::{Job, Outcome};
use crate::{Evictor, WriteResult};

const MIB: u64 = 1 << 20;
/// Size of each test file, in bytes.
const SIZE: usize = 256 << 10;

fn evictor(world: &World) -> Evictor {
    Evictor::new(world.replicator(), Arc::clone(&world.store))
}

fn commit_many(world: &mut World, count: u64, text: &str) -> Vec<Cid> {
    let policy = policy(text);
    (0..count).map(|seed| world.commit(&bytes(seed, SIZE), &policy)).collect()
}

fn used_bytes(world: &World) -> u64 {
    world.store.recount().unwrap();
    world.store.usage().unwrap().used_bytes
}

fn is_cached(world: &World, id: &Cid) -> bool {
    world.store.locate(id).unwrap().is_some()
}

/// Runs eviction passes until none makes progress, and returns the bytes evicted.
fn drain(world: &World, evictor: &Evictor) -> u64 {
    let mut bytes = 0;
    for _ in 0..200 {
        let pass = evictor.pass().unwrap().unwrap();
        bytes += pass.bytes;
        if pass.wanted == 0 || (pass.blocks == 0 && !pass.more) {
            break;
        }
    }
    world.store.recount().unwrap();
    bytes
}

fn until_all_verified(world: &World, roots: &[Cid], backends: &[&str]) {
    for root in roots {
        for backend in backends {
            world.until_verified(root, backend);
        }
    }
}

#[test]
fn cached_content_does_not_count_as_a_copy() {
    let (mut world, backends) = World::with_cache(64 * MIB, &["a", "b"]);
    backends[1].fail_all(ErrorKind::Unavailable);
    let queueing = policy("min=2,target=2,level=QUORUM,on_degraded=queue");
    let root = world.commit(&bytes(1, SIZE), &queueing);
    world.until_verified(&root, "a");

    let record = world.record(&root);
    assert_eq!((record.copies.len(), record.pin), (1, PinState::BelowMin));

    eventually("b is down", || world.registry.writable_domain_count() == 1);
    let reached = world.replicator().wait(&root, &queueing).unwrap();
    assert_eq!(reached, WriteResult::BelowQuorum);

    let failing = policy("min=2,target=2,level=QUORUM,on_degraded=fail");
    let error = world.replicator().wait(&root, &failing).unwrap_err().to_string();
    assert!(error.contains("local: a cache, not counted as a copy"), "{error}");

    let explained = world.replicator().explain(Some((&root, &record)), &queueing).unwrap();
    assert_eq!(explained.copies, Some((1, 2)));
    assert_eq!(explained.places[0].why_not, "a cache does not count as a copy");
    assert!(explained.wait.text.contains("2 distinct copies at backends"), "{explained:?}");

    // Fetching the content into the cache does not add a replica.
    world.replicator().fetch_all(&[root]).unwrap();
    assert_eq!(world.record(&root).copies.len(), 1);

    backends[1].heal();
    world.until_verified(&root, "b");
    assert_eq!(world.replicator().wait(&root, &queueing).unwrap(), WriteResult::TargetAchieved);
    assert_eq!(world.record(&root).pin, PinState::AtTarget);
}

#[test]
fn cache_levels_wait_for_backends_only() {
    let (mut world, _backends) = World::with_cache(64 * MIB, &["a", "b", "c"]);
    let root = world.commit(&bytes(1, SIZE), &policy("min=2,target=3"));
    until_all_verified(&world, &[root], &["a", "b", "c"]);
    let record = world.record(&root);
    for (level, expected) in
        [("LOCAL_DURABILITY", 0), ("SINGLE", 1), ("QUORUM", 2), ("ALL", 3), ("PROGRESSIVE", 1)]
    {
        let policy = policy(&format!("min=2,target=3,level={level}"));
        let explained = world.replicator().explain(Some((&root, &record)), &policy).unwrap();
        assert_eq!((explained.wait.copies, explained.wait.have), (expected, Some(3)), "{level}");
    }

    // Even a target of one needs a backend, because the cache is not a replica.
    assert!(world.replicator().wants_copies(&policy("min=1,target=1")));
}

#[test]
fn verified_content_is_evicted_lru_and_refetched() {
    let (mut world, backends) = World::with_cache(8 * MIB, &["a", "b"]);
    let roots = commit_many(&mut world, 48, "min=2,target=2");
    until_all_verified(&world, &roots, &["a", "b"]);
    world.store.note_read(&roots[0]);

    let evictor = evictor(&world);
    assert!(used_bytes(&world) > 12 * MIB);
    assert!(drain(&world, &evictor) >= 4 * MIB);
    assert!(used_bytes(&world) <= 8 * MIB, "{}", used_bytes(&world));
    assert!(is_cached(&world, &roots[0]), "the most recently read content stays");
    assert!(is_cached(&world, &roots[47]) && !is_cached(&world, &roots[1]));

    let state = evictor.state();
    assert!(state.evictable_bytes > 6 * MIB && state.waits_for_proof_bytes == 0, "{state:?}");

    // Reading everything in order downloads evicted contents and evicts others.
    let gets = |backends: &[Arc<MemoryBackend>]| -> u64 {
        backends.iter().map(|backend| backend.calls(Operation::Get)).sum()
    };
    let before = gets(&backends);
    for (seed, root) in roots.iter().enumerate() {
        let data = read_whole(&world, root);
        assert!(data == bytes(seed as u64, SIZE), "content {seed}");
        drain(&world, &evictor);
        assert!(used_bytes(&world) <= 9 * MIB, "{}", used_bytes(&world));
    }
    assert!(gets(&backends) > before);

    let after_first_reads = gets(&backends);
    assert!(read_whole(&world, &roots[47]) == bytes(47, SIZE));
    assert_eq!(gets(&backends), after_first_reads, "the repeated read hits the cache");
}

/// Reads a whole content through the normal read path.
fn read_whole(world: &World, root: &Cid) -> Vec<u8> {
    let mut data = Vec::new();
    cairnfs_base::content::walk_post_order(
        root,
        &mut |_| Ok(true),
        &mut |id| Ok(world.replicator().fetch(id).unwrap()),
        &mut |id, block| {
            if id.codec() == RAW {
                data.extend_from_slice(block);
            }
            Ok(())
        },
    )
    .unwrap();
    data
}

#[test]
fn eviction_waits_for_verification() {
    let (mut world, backends) = World::with_cache(4 * MIB, &["a", "b"]);
    backends[1].fail_all(ErrorKind::Unavailable);
    let roots = commit_many(&mut world, 32, "min=2,target=2");
    for root in &roots {
        world.until_verified(root, "a");
    }

    let evictor = evictor(&world);
    assert_eq!(drain(&world, &evictor), 0);
    let state = evictor.state();
    assert!(state.stuck && state.waits_for_copies_bytes >= 8 * MIB, "{state:?}");
    assert!(roots.iter().all(|root| is_cached(&world, root)));

    backends[1].heal();
    eventually("the cache drains", || {
        drain(&world, &evictor);
        used_bytes(&world) <= 4 * MIB
    });
    assert!(!evictor.state().stuck);
}

#[test]
fn stale_verifications_are_renewed_immediately() {
    let (mut world, _backends) = World::with_cache(4 * MIB, &["a"]);
    let roots = commit_many(&mut world, 32, "min=1,target=1");
    until_all_verified(&world, &roots, &["a"]);

    let long_ago = Timestamp { seconds: world.clock.now().seconds - 100_000, nanoseconds: 0 };
    world
        .namespace
        .update_contents(&roots, &mut |_, record, _| {
            for copy in &mut record.copies {
                copy.at = long_ago;
            }
        })
        .unwrap();

    let evictor = evictor(&world);
    assert_eq!(drain(&world, &evictor), 0, "nothing is evicted on stale verifications");
    assert!(evictor.state().waits_for_proof_bytes >= 8 * MIB);

    eventually("the cache drains", || {
        drain(&world, &evictor);
        used_bytes(&world) <= 4 * MIB
    });

    let is_stale = |root: &&Cid| world.record(root).copies.iter().any(|copy| copy.at == long_ago);
    assert!(roots.iter().filter(is_stale).count() > 0, "only necessary replicas are reverified");
}

/// Fills the open pack, from which nothing can be evicted.
fn close_pack(world: &World, seed: u64) {
    for number in 0..6 {
        let filler = Block::raw(bytes(1000 + seed * 10 + number, SIZE).into());
        world.store.sync(world.store.append(&[filler]).unwrap()).unwrap();
    }
}

/// Returns a cache that has downloaded contents that were verified long ago.
fn cache_of_old_downloads() -> (World, Vec<Arc<MemoryBackend>>, Vec<Cid>) {
    let (mut world, backends) = World::with_cache(8 * MIB, &["a", "b"]);
    let roots = commit_many(&mut world, 16, "min=2,target=2");
    until_all_verified(&world, &roots, &["a", "b"]);
    close_pack(&world, 0);

    eventually("the cache is empty", || {
        evictor(&world).evict(&roots.iter().copied().collect()).unwrap();
        !roots.iter().any(|root| is_cached(&world, root))
    });

    for root in &roots {
        read_whole(&world, root);
    }
    eventually("the downloads are stored", || {
        roots.iter().all(|root| evictor(&world).has_all_data(root).unwrap())
    });
    close_pack(&world, 1);

    let long_ago = Timestamp { seconds: world.clock.now().seconds - 100_000, nanoseconds: 0 };
    let make_stale = &mut |_: &_, record: &mut ContentRecord, _: &mut _| {
        for copy in &mut record.copies {
            copy.at = long_ago;
        }
    };
    world.namespace.update_contents(&roots, make_stale).unwrap();
    (world, backends, roots)
}

#[test]
fn downloads_are_dropped_without_downloading_them_again() {
    let (world, backends, roots) = cache_of_old_downloads();
    let gets = || backends.iter().map(|backend| backend.calls(Operation::Get)).sum::<u64>();
    let before = gets();

    evictor(&world).evict(&roots.iter().copied().collect()).unwrap();
    assert!(!roots.iter().any(|root| is_cached(&world, root)));
    assert_eq!(gets(), before);
}

#[test]
fn download_stays_if_a_backend_has_lost_its_copy() {
    let (world, backends, roots) = cache_of_old_downloads();
    let bridge = cairnfs_base::runtime::Bridge::start(1).unwrap();
    let deleted = bridge.wait_unless_stalled(Duration::from_mins(1), backends[1].delete(&roots[0]));
    deleted.unwrap().unwrap();

    evictor(&world).evict(&roots[..2].iter().copied().collect()).unwrap();
    assert!(is_cached(&world, &roots[0]) && !is_cached(&world, &roots[1]));
}

#[test]
fn block_that_was_written_among_downloads_needs_a_verification() {
    let (world, _backends, roots) = cache_of_old_downloads();
    let leaf = *blocks(&world, &roots[0]).iter().find(|id| **id != roots[0]).unwrap();
    let data = world.store.get(&leaf).unwrap().unwrap();
    world.store.sync_kept().unwrap();
    world.store.apply(&[IndexChange::Remove(leaf)]).unwrap();
    world.store.sync(world.store.append(&[Block { cid: leaf, data }]).unwrap()).unwrap();
    close_pack(&world, 2);

    assert_eq!(evictor(&world).evict(&[roots[0]].into()).unwrap(), 0);
    eventually("it is verified and evicted", || {
        evictor(&world).evict(&[roots[0]].into()).unwrap();
        !is_cached(&world, &leaf)
    });
}

#[test]
fn oversized_content_is_partly_evicted() {
    let (mut world, _backends) = World::with_cache(8 * MIB, &["a"]);
    // Only whole pages of a dead block in a pack are reclaimed, so use large blocks.
    world.profile.chunk_size = 256 << 10;
    let data = bytes(1, 16 << 20);
    let root = world.commit(&data, &policy("min=1,target=1"));
    world.until_verified(&root, "a");
    let cids = blocks(&world, &root);

    let evictor = evictor(&world);
    drain(&world, &evictor);
    assert!(used_bytes(&world) <= 8 * MIB);

    let cached = cids.iter().filter(|id| is_cached(&world, id)).count();
    assert!(cached > cids.len() / 4, "{cached} of {} blocks are cached", cids.len());
    assert!(is_cached(&world, &root), "interior nodes are evicted last");
    assert!(read_whole(&world, &root) == data);
}

#[test]
fn reader_keeps_its_next_leaves_and_the_nodes_above_them() {
    let (mut world, _backends) = World::with_cache(4 * MIB, &["a"]);
    let roots = commit_many(&mut world, 3, "min=1,target=1");
    let leaf = *blocks(&world, &roots[0]).iter().find(|id| id.codec() == RAW).unwrap();
    let reader = world.store.register_reader().unwrap();
    reader.push(0..16 << 10, leaf);
    world.store.note_read(&roots[1]);

    // All of these are more recent.
    let policy = policy("min=1,target=1");
    let others: Vec<Cid> = (3..40).map(|seed| world.commit(&bytes(seed, SIZE), &policy)).collect();
    until_all_verified(&world, &[roots.clone(), others].concat(), &["a"]);
    let evictor = evictor(&world);
    eventually("the oldest contents are evicted", || {
        drain(&world, &evictor);
        !is_cached(&world, &roots[2]) && !evictor.has_data(&roots[1]).unwrap()
    });

    assert!(is_cached(&world, &leaf) && is_cached(&world, &roots[0]));
    assert!(is_cached(&world, &roots[1]), "a leaf that arrives now can be found, and evicted");
}

#[test]
fn removal_from_cache_is_remembered() {
    let (mut world, _backends) = World::with_cache(16 * MIB, &["a"]);
    let root = world.commit(&bytes(1, SIZE), &policy("min=1,target=1"));
    world.until_verified(&root, "a");
    assert_eq!(world.record(&root).accessed_s, 0, "a write sets no access time");

    let now = world.clock.now();
    let name = Name::new("file-1").unwrap();
    let removed = world.namespace.unlink(Ino::ROOT, &name, now).unwrap();
    world.namespace.reap(removed.ino).unwrap();

    let collect = |seconds: i64| {
        world.namespace.remove_unreferenced(&[root], (seconds, seconds - 86_400)).unwrap()
    };
    assert_eq!(collect(now.seconds + 3_600), 0);
    assert_eq!(world.record(&root).good_copies().count(), 1);
    assert_eq!(collect(now.seconds + 90_000), 1);
}

/// Returns a random replica record, or `None` for no replica.
fn random_copy(random: &mut fastrand::Rng, id: &str, now: Timestamp) -> Option<CopyRecord> {
    let state = match random.u8(0..10) {
        0..5 => CopyState::Verified,
        5 => CopyState::Claimed,
        6 => CopyState::Corrupt,
        7 => CopyState::Lost,
        8 => CopyState::Released,
        _ => return None,
    };

    let age = if random.u8(0..4) == 0 { 90_000 } else { random.i64(0..80_000) };
    let at = Timestamp { seconds: now.seconds - age, nanoseconds: 0 };
    Some(CopyRecord { backend: id.parse().unwrap(), state, at, method: VerifyMethod::ReadBack })
}

/// A simple reference implementation of the eviction rule.
fn may_delete(
    copies: &[CopyRecord],
    min: usize,
    target: usize,
    unreachable: &HashSet<BackendId>,
    lacking: &HashSet<BackendId>,
    now: Timestamp,
) -> bool {
    let is_counted = |copy: &&CopyRecord| {
        matches!(copy.state, CopyState::Claimed | CopyState::Verified) && !copy.backend.is_local()
    };

    let replicas = copies.iter().filter(is_counted).count();
    let confirmed = copies.iter().filter(is_counted).filter(|copy| {
        copy.state == CopyState::Verified
            && now.seconds - copy.at.seconds <= 86_400
            && !unreachable.contains(&copy.backend)
            && !lacking.contains(&copy.backend)
    });
    confirmed.count() >= target.min(replicas).max(min).max(1)
}

#[test]
fn cache_never_evicts_unverified_content() {
    let seed = cairnfs_base::runtime::test_seed();
    println!("seed {seed}");
    for round in 0..12 {
        check_random_cache(seed.wrapping_add(round));
    }
}

/// The replica counts that a content's policy requires.
#[derive(Debug, Default)]
struct CopyLimits {
    min: usize,
    target: usize,
}

fn check_random_cache(seed: u64) {
    let mut random = fastrand::Rng::with_seed(seed);
    let names = ["a", "b", "c", "d"];
    let (mut world, backends) = World::with_cache(2 * MIB, &names);
    // Pause uploads and verifications so that the test controls the records.
    world.registry.backend_table().write().set_paused(None, true);

    let mut leaves: Vec<Vec<u8>> = Vec::new();
    let mut limits_of: BTreeMap<Cid, CopyLimits> = BTreeMap::new();
    for n in 0..24u64 {
        // Some leaves are shared with other files.
        let mut data = Vec::new();
        for part in 0..random.u64(1..20) {
            if !leaves.is_empty() && random.u8(0..3) == 0 {
                data.extend_from_slice(&leaves[random.usize(0..leaves.len())]);
            } else {
                let leaf = bytes(seed ^ (n << 32) ^ part, 16 << 10);
                data.extend_from_slice(&leaf);
                leaves.push(leaf);
            }
        }

        let min = random.usize(1..=3);
        let target = random.usize(min..=4);
        let policy = policy(&format!("min={min},target={target},max=5"));
        let root = world.commit(&data, &policy);
        // A duplicate content gets the stricter of both policies.
        let limits = limits_of.entry(root).or_default();
        limits.min = limits.min.max(min);
        limits.target = limits.target.max(target);
    }

    let blocks_of: HashMap<Cid, Vec<Cid>> =
        limits_of.keys().map(|root| (*root, blocks(&world, root))).collect();

    // Some backends have silently lost contents.
    let now = world.clock.now();
    let mut lacking: HashMap<Cid, HashSet<BackendId>> = HashMap::new();
    for (root, cids) in &blocks_of {
        for (name, backend) in names.iter().zip(&backends) {
            if random.u8(0..8) == 0 {
                lacking.entry(*root).or_default().insert(name.parse().unwrap());
                continue;
            }

            let content: Vec<Block> = cids
                .iter()
                .map(|id| Block { cid: *id, data: world.store.get(id).unwrap().unwrap() })
                .collect();
            let put = async { backend.put_many(&content).await };
            world.bridge.wait(Duration::from_secs(5), put).unwrap().unwrap();
        }

        world
            .namespace
            .update_contents(&[*root], &mut |_, record, _| {
                record.copies =
                    names.iter().filter_map(|id| random_copy(&mut random, id, now)).collect();
            })
            .unwrap();
    }

    // A root may also be a leaf of another content, in which case the backend does hold it.
    for (root, absent) in &mut lacking {
        absent.retain(|id| {
            let backend = &backends[names.iter().position(|name| *name == id.as_str()).unwrap()];
            !backend.contains(root)
        });
    }

    let mut unreachable: HashSet<BackendId> = HashSet::new();
    for (name, backend) in names.iter().zip(&backends) {
        if random.u8(0..5) == 0 {
            backend.fail_all(ErrorKind::Unavailable);
            unreachable.insert(name.parse().unwrap());
        }
    }

    let no_backends = HashSet::new();
    let is_evictable: HashMap<Cid, bool> = limits_of
        .iter()
        .map(|(root, CopyLimits { min, target })| {
            let record = world.record(root);
            let lacking = lacking.get(root).unwrap_or(&no_backends);
            (*root, may_delete(&record.copies, *min, *target, &unreachable, lacking, now))
        })
        .collect();

    let evictor = evictor(&world);
    drain(&world, &evictor);
    for (root, cids) in &blocks_of {
        let evicted = cids.iter().filter(|id| !is_cached(&world, id)).count();
        let record = world.record(root);
        assert!(
            evicted == 0 || is_evictable[root],
            "seed {seed}: {evicted} blocks of {root} evicted: {:?} {record:?} silent {unreachable:?}",
            limits_of[root],
        );
        assert!(record.copies.iter().all(|copy| !copy.backend.is_local()));
    }

    // The rest must be evicted; otherwise the test would pass vacuously.
    let still_evictable: u64 = blocks_of
        .iter()
        .filter(|(root, _)| is_evictable[*root])
        .flat_map(|(_, cids)| cids)
        .filter(|id| {
            let protected = blocks_of.iter().filter(|(root, _)| !is_evictable[*root]);
            is_cached(&world, id) && !protected.into_iter().any(|(_, cids)| cids.contains(id))
        })
        .count() as u64;

    let cache_bytes = used_bytes(&world);
    assert!(
        cache_bytes <= 2 * MIB || still_evictable == 0 || still_evictable * (16 << 10) <= 2 * MIB,
        "seed {seed}: {still_evictable} blocks remain"
    );
}

#[test]
fn cache_repairs_copies_when_none_is_good() {
    let (mut world, backends) = World::with_cache(64 * MIB, &["a", "b"]);
    let root = commit_many(&mut world, 1, "min=2,target=2")[0];
    until_all_verified(&world, &[root], &["a", "b"]);
    let cids = blocks(&world, &root);
    assert!(backends[0].corrupt(&cids[0]) && backends[1].lose(&cids[0]));

    mark_both_replicas_corrupt(&world, &root);
    until_both_verified(&world, &root);
}

#[test]
fn bad_copies_repair_each_other() {
    let (mut world, backends) = World::with_cache(64 * MIB, &["a", "b"]);
    let root = world.commit(&bytes(1, 3 << 20), &policy("min=2,target=2"));
    until_all_verified(&world, &[root], &["a", "b"]);
    let leaves: Vec<Cid> = blocks(&world, &root).into_iter().filter(|id| *id != root).collect();
    assert!(backends[0].corrupt(&leaves[0]) && backends[1].lose(&leaves[1]));

    for id in blocks(&world, &root) {
        world.store.apply(&[IndexChange::Remove(id)]).unwrap();
    }

    mark_both_replicas_corrupt(&world, &root);
    until_both_verified(&world, &root);
}

#[test]
fn unreadable_block_marks_copy_bad() {
    let (mut world, backends) = World::with_cache(64 * MIB, &["a", "b"]);
    let root = commit_many(&mut world, 1, "min=2,target=2")[0];
    until_all_verified(&world, &[root], &["a", "b"]);
    backends[0].fail(Operation::Get, ErrorKind::Corrupt);

    let machine = world.replicator().machine();
    let a = [BackendId::from_str("a").unwrap()];
    eventually("verification is requested", || {
        machine.request_jobs(&a, Job::Verify, (&root, &world.record(&root)), false)
    });
    eventually("the replica is marked corrupt", || {
        world.state_at(&root, "a") == Some(CopyState::Corrupt)
    });

    backends[0].heal();
    until_both_verified(&world, &root);
}

/// Marks both replicas corrupt, with no replication work in between.
fn mark_both_replicas_corrupt(world: &World, root: &Cid) {
    let replicator = world.replicator();
    let set_paused = |paused| {
        world.registry.backend_table().write().set_paused(None, paused);
        replicator.pauses_changed();
    };

    set_paused(true);
    for name in ["a", "b"] {
        let outcomes = [(*root, Outcome::Bad(CopyState::Corrupt))];
        replicator.machine().record(&name.parse().unwrap(), &outcomes, &mut |_, _, _| {}).unwrap();
    }
    assert!(world.record(root).good_copies().next().is_none());
    set_paused(false);
}

fn until_both_verified(world: &World, root: &Cid) {
    let is_verified = |name| world.state_at(root, name) == Some(CopyState::Verified);
    eventually("both replicas are verified again", || {
        world.replicator().retry(&[*root]).unwrap();
        is_verified("a") && is_verified("b")
    });
}
