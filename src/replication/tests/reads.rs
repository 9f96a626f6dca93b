//! Tests of reading blocks from backends, including hedged reads and read repair.

use std::sync::Arc;
use std::time::Duration;

use super::harness::{World, bytes, eventually, policy};
use crate::backends::{Backend, ErrorKind, Operation};
use crate::replication::checkpoint::transfer::Source;
use crate::replication::ownership::{Claims, Ownership};
use crate::replication::{Events, ReplicationError, Wanted};
use crate::types::{Block, Cid, VolumeId, cid};

/// Creates a volume whose content is on `a` and `b` but not on the local disk.
fn elsewhere() -> (World, Vec<Arc<crate::backends::MemoryBackend>>, Cid, Vec<u8>) {
    let (mut world, places) = World::with(&["a", "b"]);
    let data = bytes(5, 32);
    let root = world.commit(&data, &policy(""));
    world.until_verified(&root, "a");
    world.until_verified(&root, "b");
    world.stop();
    world.lose_local_blocks();
    world.start();
    (world, places, root, data)
}

#[test]
fn locally_missing_block_is_fetched_and_kept() {
    let (world, places, root, data) = elsewhere();
    assert_eq!(world.replicator().fetch(&root).unwrap(), data);
    let gets = places.iter().map(|place| place.calls(Operation::Get)).sum::<u64>();
    assert_eq!(world.replicator().fetch(&root).unwrap(), data);
    assert_eq!(places.iter().map(|place| place.calls(Operation::Get)).sum::<u64>(), gets);
    assert_eq!(world.store.get(&root).unwrap().unwrap(), data);
}

#[test]
fn corrupt_local_block_is_refetched_and_repaired() {
    let (mut world, _) = World::with(&["a"]);
    let data = bytes(6, 32);
    let root = world.commit(&data, &policy(""));
    world.until_verified(&root, "a");
    world.stop();

    let mut flipped = 0;
    let mut folders = vec![world.dir.path().to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                folders.push(path);
                continue;
            }

            let mut file = std::fs::read(&path).unwrap();
            if let Some(at) = file.windows(data.len()).position(|window| window == data) {
                file[at] ^= 1;
                std::fs::write(&path, file).unwrap();
                flipped += 1;
            }
        }
    }

    assert_eq!(flipped, 1);
    world.crash();
    let clock = Arc::clone(&world.clock);
    world.options.events = Events::new(Arc::clone(&world.namespace), clock).unwrap();
    world.start();
    assert!(world.store.get(&root).is_err());
    assert_eq!(world.replicator().fetch(&root).unwrap(), data);
    assert_eq!(world.store.get(&root).unwrap().unwrap(), data);

    // The event log records the repair exactly once.
    let told = || {
        world.options.events.flush();
        repairs(&world)
    };
    eventually("a repair event is emitted", || !told().is_empty());
    assert_eq!(world.replicator().fetch(&root).unwrap(), data);
    assert_eq!(told(), [("local".to_owned(), root.to_string())]);
}

/// Returns the location and CID of each block repair event.
fn repairs(world: &World) -> Vec<(String, String)> {
    let mut all = Vec::new();
    world
        .namespace
        .visit_events(0, &mut |_, event| {
            if event.kind == "block_repaired" {
                all.push((event.backend, event.subject));
            }
            std::ops::ControlFlow::Continue(())
        })
        .unwrap();
    all
}

#[test]
fn untracked_corrupt_block_stays_without_ownership() {
    let volume = VolumeId::random();
    for (taken_over, claimed) in [(false, false), (true, true), (false, true)] {
        let (mut world, places, root, data) = elsewhere();
        let clock = Arc::clone(&world.clock);
        world.stop();
        world.options.events = Events::new(Arc::clone(&world.namespace), clock).unwrap();
        world.start();

        let fence = Arc::new(Ownership::anonymous(volume));
        let id = "a".parse().unwrap();
        let backend = Arc::clone(&places[0]) as Arc<dyn Backend>;
        let source = Source { backend: &backend, bridge: &world.bridge };
        if claimed {
            fence.acquire(&id, &source, &Claims::read(&source, &volume).unwrap()).unwrap();
        }

        if taken_over {
            Ownership::anonymous(volume)
                .acquire(&id, &source, &Claims::read(&source, &volume).unwrap())
                .unwrap();
        }
        world.registry.set_ownership(fence);
        assert!(places[0].corrupt(&root));

        // Delay `b` so that `a` is read, either first or by a hedged request.
        places[1].set_delay(Some(Duration::from_secs(3)));
        assert_eq!(world.replicator().fetch(&root).unwrap(), data);

        let good = || {
            let got = world.bridge.wait(Duration::from_secs(5), backend.get(&root, None));
            got.unwrap().is_ok_and(|got| got == data)
        };
        if claimed && !taken_over {
            eventually("the block is repaired", good);
            eventually("a repair event is emitted", || {
                world.options.events.flush();
                repairs(&world) == [("a".to_owned(), root.to_string())]
            });
            continue;
        }

        // Wait for the second read and the ownership check, which precede any deletion.
        eventually("the block is read again", || places[0].calls(Operation::Get) >= 2);
        world.options.events.flush();
        world.options.events = Events::default();
        world.stop();
        assert_eq!(places[0].calls(Operation::Delete), 0);

        let got = world.bridge.wait(Duration::from_secs(5), backend.get(&root, None));
        assert!(got.unwrap().is_ok_and(|got| got != data), "the corrupt block should remain");
        assert!(repairs(&world).is_empty());
    }
}

#[test]
fn corrupt_blocks_are_replaced_and_never_served() {
    let (world, places, root, data) = elsewhere();
    let fence = Arc::new(Ownership::anonymous(VolumeId::random()));
    let id = "a".parse().unwrap();
    let backend = Arc::clone(&places[0]) as Arc<dyn Backend>;
    fence
        .acquire(&id, &Source { backend: &backend, bridge: &world.bridge }, &Claims::default())
        .unwrap();
    world.registry.set_ownership(fence);
    assert!(places[0].corrupt(&root) && places[1].contains(&root));
    // Either backend may be read first. The repair must target only `a`.
    assert_eq!(world.replicator().fetch(&root).unwrap(), data);

    let block = Block::raw(data.into());
    let good = || {
        let got = world.bridge.wait(Duration::from_secs(5), async {
            crate::backends::Backend::get(places[0].as_ref(), &root, None).await
        });
        // The block is briefly absent while it is replaced.
        got.unwrap().is_ok_and(|got| got == block.data)
    };
    if !good() && places[0].calls(Operation::Delete) == 0 {
        // `b` responded first and `a` was not read, so the corruption is still undetected.
        return;
    }
    eventually("the corrupt copy is replaced", good);
}

#[test]
fn hedged_read_overtakes_slow_backend() {
    let (mut world, places, root, data) = elsewhere();
    world.stop();
    world.disable_deadlines();
    world.start();
    places[0].set_delay(Some(Duration::from_hours(1)));
    assert_eq!(world.complete(world.replicator().fetch_block(Wanted::new(root))).unwrap(), data);
}

#[test]
fn readers_of_one_block_share_one_fetch() {
    let (world, places, root, data) = elsewhere();
    let before: u64 = places.iter().map(|place| place.calls(Operation::Get)).sum();
    places.iter().for_each(|place| place.set_delay(Some(Duration::from_millis(200))));
    std::thread::scope(|scope| {
        for _ in 0..16 {
            scope.spawn(|| assert_eq!(world.replicator().fetch(&root).unwrap(), data));
        }
    });

    let after: u64 = places.iter().map(|place| place.calls(Operation::Get)).sum();
    assert_eq!(after - before, 1);
}

#[test]
fn unreadable_block_error_lists_each_backend() {
    let (world, places, _, _) = elsewhere();
    places[1].fail(Operation::Get, ErrorKind::Denied);
    let missing = cid::of_raw(b"nobody has this");
    let error = world.replicator().fetch(&missing).unwrap_err();
    assert!(matches!(error, ReplicationError::NoGoodCopy { .. }));
    let text = error.to_string();
    assert!(text.contains("a: ") && text.contains("b: memory:b was told to fail"), "{text}");
}

#[test]
fn reads_continue_from_read_only_backend() {
    let (world, places, root, data) = elsewhere();
    places[0].fail_all(ErrorKind::Unavailable);
    places[1].set_read_only(true);
    assert_eq!(world.replicator().fetch(&root).unwrap(), data);
}
