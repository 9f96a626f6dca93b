//! Tests of reading blocks from backends, including hedged reads and read repair.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_backends::{Backend, ErrorKind, Operation};
use cairnfs_base::types::{Block, Cid, VolumeId, cid};

use super::harness::{World, bytes, eventually, policy};
use crate::checkpoint::transfer::Source;
use crate::ownership::{Claims, Ownership};
use crate::{Events, ReplicationError, Wanted};

/// Creates a volume whose content is on `a` and `b` but not on the local disk.
fn remote_only_content() -> (World, Vec<Arc<cairnfs_backends::MemoryBackend>>, Cid, Vec<u8>) {
    let (mut world, backends) = World::with(&["a", "b"]);
    let data = bytes(5, 32);
    let root = world.commit(&data, &policy(""));
    world.until_verified(&root, "a");
    world.until_verified(&root, "b");
    world.stop();
    world.lose_local_blocks();
    world.start();
    (world, backends, root, data)
}

#[test]
fn locally_missing_block_is_fetched_and_kept() {
    let (world, backends, root, data) = remote_only_content();
    assert_eq!(world.replicator().fetch(&root).unwrap(), data);

    let gets = backends.iter().map(|backend| backend.calls(Operation::Get)).sum::<u64>();
    assert_eq!(world.replicator().fetch(&root).unwrap(), data);
    assert_eq!(backends.iter().map(|backend| backend.calls(Operation::Get)).sum::<u64>(), gets);
    assert_eq!(world.store.get(&root).unwrap().unwrap(), data);
}

#[test]
fn corrupt_local_block_is_refetched_and_repaired() {
    let (mut world, _) = World::with(&["a"]);
    let data = bytes(6, 32);
    let root = world.commit(&data, &policy(""));
    world.until_verified(&root, "a");
    world.stop();

    assert_eq!(corrupt_in_files(world.dir.path(), &data), 1);
    world.crash();
    let clock = Arc::clone(&world.clock);
    world.options.events = Events::new(Arc::clone(&world.namespace), clock).unwrap();
    world.start();

    assert!(world.store.get(&root).is_err());
    assert_eq!(world.replicator().fetch(&root).unwrap(), data);
    assert_eq!(world.store.get(&root).unwrap().unwrap(), data);

    // The event log records the repair exactly once.
    let repair_events = || {
        world.options.events.flush();
        repairs(&world)
    };
    eventually("a repair event is emitted", || !repair_events().is_empty());
    assert_eq!(world.replicator().fetch(&root).unwrap(), data);
    assert_eq!(repair_events(), [("local".to_owned(), root.to_string())]);
}

/// Flips a bit of `data` in each file below `root` that contains it. Returns the number of files.
fn corrupt_in_files(root: &Path, data: &[u8]) -> usize {
    let mut flipped = 0;
    let mut folders = vec![root.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                folders.push(path);
                continue;
            }

            let mut file = std::fs::read(&path).unwrap();
            if let Some(offset) = file.windows(data.len()).position(|window| window == data) {
                file[offset] ^= 1;
                std::fs::write(&path, file).unwrap();
                flipped += 1;
            }
        }
    }
    flipped
}

/// Returns the location and CID of each block repair event.
fn repairs(world: &World) -> Vec<(String, String)> {
    let mut repaired = Vec::new();
    world
        .namespace
        .visit_events(0, &mut |_, event| {
            if event.kind == "block_repaired" {
                repaired.push((event.backend, event.subject));
            }
            std::ops::ControlFlow::Continue(())
        })
        .unwrap();
    repaired
}

#[test]
fn untracked_corrupt_block_stays_without_ownership() {
    let volume = VolumeId::random();
    for (taken_over, claimed) in [(false, false), (true, true), (false, true)] {
        let (mut world, backends, root, data) = remote_only_content();
        let clock = Arc::clone(&world.clock);
        world.stop();
        world.options.events = Events::new(Arc::clone(&world.namespace), clock).unwrap();
        world.start();

        let ownership = Arc::new(Ownership::anonymous(volume));
        let id = "a".parse().unwrap();
        let backend = Arc::clone(&backends[0]) as Arc<dyn Backend>;
        let source = Source { backend: &backend, bridge: &world.bridge };
        if claimed {
            ownership.acquire(&id, &source, &Claims::read(&source, &volume).unwrap()).unwrap();
        }

        if taken_over {
            Ownership::anonymous(volume)
                .acquire(&id, &source, &Claims::read(&source, &volume).unwrap())
                .unwrap();
        }
        world.registry.set_ownership(ownership);
        assert!(backends[0].corrupt(&root));

        // Delay `b` so that `a` is read, either first or by a hedged request.
        backends[1].set_delay(Some(Duration::from_secs(3)));
        assert_eq!(world.replicator().fetch(&root).unwrap(), data);

        let is_intact = || {
            let read = world.bridge.wait(Duration::from_secs(5), backend.get(&root, None));
            read.unwrap().is_ok_and(|bytes| bytes == data)
        };
        if claimed && !taken_over {
            eventually("the block is repaired", is_intact);
            eventually("a repair event is emitted", || {
                world.options.events.flush();
                repairs(&world) == [("a".to_owned(), root.to_string())]
            });
            continue;
        }

        // Wait for the second read and the ownership check, which precede any deletion.
        eventually("the block is read again", || backends[0].calls(Operation::Get) >= 2);
        world.options.events.flush();
        world.options.events = Events::default();
        world.stop();
        assert_eq!(backends[0].calls(Operation::Delete), 0);

        let read = world.bridge.wait(Duration::from_secs(5), backend.get(&root, None));
        assert!(read.unwrap().is_ok_and(|bytes| bytes != data), "the corrupt block should remain");
        assert!(repairs(&world).is_empty());
    }
}

#[test]
fn corrupt_blocks_are_replaced_and_never_served() {
    let (world, backends, root, data) = remote_only_content();
    let ownership = Arc::new(Ownership::anonymous(VolumeId::random()));
    let id = "a".parse().unwrap();
    let backend = Arc::clone(&backends[0]) as Arc<dyn Backend>;
    ownership
        .acquire(&id, &Source { backend: &backend, bridge: &world.bridge }, &Claims::default())
        .unwrap();
    world.registry.set_ownership(ownership);

    assert!(backends[0].corrupt(&root) && backends[1].contains(&root));

    // An earlier fault of `b` makes the read begin with the corrupt copy on `a`.
    let fault = crate::machine::ReadFault::WrongBytes;
    world.registry.note_read_fault(&"b".parse().unwrap(), fault);
    assert_eq!(world.replicator().fetch(&root).unwrap(), data);

    let block = Block::raw(data.into());
    let is_intact = || {
        let read = world.bridge.wait(Duration::from_secs(5), async {
            cairnfs_backends::Backend::get(backends[0].as_ref(), &root, None).await
        });
        // The block is briefly absent while it is replaced.
        read.unwrap().is_ok_and(|bytes| bytes == block.data)
    };

    eventually("the corrupt copy is replaced", is_intact);
}

#[test]
fn hedged_read_overtakes_slow_backend() {
    let (mut world, backends, root, data) = remote_only_content();
    world.stop();
    world.disable_deadlines();
    world.start();
    backends[0].set_delay(Some(Duration::from_hours(1)));

    assert_eq!(world.complete(world.replicator().fetch_block(Wanted::new(root))).unwrap(), data);
}

#[test]
fn readers_of_one_block_share_one_fetch() {
    let (world, backends, root, data) = remote_only_content();
    let before: u64 = backends.iter().map(|backend| backend.calls(Operation::Get)).sum();
    for backend in &backends {
        backend.set_delay(Some(Duration::from_millis(200)));
    }

    std::thread::scope(|scope| {
        for _ in 0..16 {
            scope.spawn(|| assert_eq!(world.replicator().fetch(&root).unwrap(), data));
        }
    });

    let after: u64 = backends.iter().map(|backend| backend.calls(Operation::Get)).sum();
    assert_eq!(after - before, 1);
}

#[test]
fn unreadable_block_error_lists_each_backend() {
    let (world, backends, _, _) = remote_only_content();
    backends[1].fail(Operation::Get, ErrorKind::Denied);

    let missing = cid::of_raw(b"nobody has this");
    let error = world.replicator().fetch(&missing).unwrap_err();
    assert!(matches!(error, ReplicationError::NoGoodCopy { .. }));
    let text = error.to_string();
    assert!(text.contains("a: ") && text.contains("b: memory:b was told to fail"), "{text}");
}

#[test]
fn reads_continue_from_read_only_backend() {
    let (world, backends, root, data) = remote_only_content();
    backends[0].fail_all(ErrorKind::Unavailable);
    backends[1].set_read_only(true);

    assert_eq!(world.replicator().fetch(&root).unwrap(), data);
}
