//! Tests of the checkpointer with damaged or missing checkpoint files. The next checkpoint must be
//! complete and must follow all earlier ones in sequence.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use cairnfs_backends::{Backend, ErrorKind, MemoryBackend, Operation};
use cairnfs_base::runtime::{Clock, ManualClock, Shutdown};
use cairnfs_base::types::{Cid, Ino, Name, Timestamp, VolumeId, WriterId, cid};
use cairnfs_metadata::{
    ContentCommit, ContentRecord, Engine, EntryName, MemoryEngine, Namespace, PolicyEffects,
    RenameMode,
};

use super::harness::{World, bytes, eventually, policy};
use crate::{
    Checkpointer, CheckpointerOptions, RecoverSource, Recovered, ReplicationError, Unsent, recover,
};

pub(super) struct TestSession {
    pub checkpointer: Arc<Checkpointer>,
    shutdown: Shutdown,
}

impl TestSession {
    pub fn end(self, world: &World) {
        self.shutdown.trigger();
        drop(self.checkpointer);
        // Any reference besides the world's belongs to a checkpointer thread.
        eventually("all threads end", || Arc::strong_count(&world.namespace) <= 1);
    }
}

pub(super) fn folder(world: &World) -> PathBuf {
    world.dir.path().join("checkpoints")
}

pub(super) fn start(world: &World, volume: VolumeId) -> TestSession {
    try_start(world, volume).unwrap()
}

fn try_start(world: &World, volume: VolumeId) -> Result<TestSession, ReplicationError> {
    let shutdown = Shutdown::default();
    let checkpointer = Checkpointer::start(
        Arc::clone(&world.namespace),
        Arc::clone(&world.registry),
        policy(""),
        world.bridge.clone(),
        Arc::clone(&world.clock),
        shutdown.clone(),
        CheckpointerOptions {
            dir: folder(world),
            volume,
            writer: WriterId::random(),
            profile: "unixfs-v1-2025".into(),
            delta_interval: Duration::from_hours(1),
            base_interval: Duration::from_hours(1),
            base_bytes: 1 << 30,
            max_deltas: 1000,
            definitions: std::collections::BTreeMap::new(),
            level_deadline: Duration::from_secs(20),
        },
    );
    Ok(TestSession { checkpointer: checkpointer?, shutdown })
}

/// Recovers the tree from one backend alone, as a new machine would.
fn recovered_tree(world: &World, memory: &Arc<MemoryBackend>) -> (Namespace, Recovered) {
    let engine = Arc::new(MemoryEngine::default()) as Arc<dyn Engine>;
    let tree = Namespace::open(engine, Timestamp::default()).unwrap();
    let backend = Arc::clone(memory) as Arc<dyn Backend>;
    let dir = tempfile::tempdir().unwrap();
    let source = RecoverSource { backend, volume: None };
    let recovered = recover(&source, &tree, dir.path(), &world.bridge).unwrap();
    (tree, recovered)
}

/// Returns the numbers of the files in the recovered tree.
pub(super) fn recovered(world: &World, remote: &Arc<MemoryBackend>) -> Vec<String> {
    let (tree, _) = recovered_tree(world, remote);
    let has_file = |n: &u32| {
        let name = Name::new(format!("file-{n}")).unwrap();
        tree.lookup(Ino::ROOT, &name).is_ok()
    };
    (1..100u32).filter(has_file).map(|n| n.to_string()).collect()
}

fn newest_name(world: &World, remote: &Arc<MemoryBackend>) -> String {
    let names = world.bridge.wait(Duration::from_secs(5), remote.names("volumes/")).unwrap();
    let mut manifests = names.unwrap().into_iter().filter(|(name, _)| name.contains("/manifest-"));
    manifests.next_back().map(|(name, _)| name).unwrap_or_default()
}

#[test]
fn base_is_complete_despite_concurrent_writer() {
    let (mut world, backends) = World::with(&["a"]);
    world.stop();
    let session = start(&world, VolumeId::random());
    let written = AtomicUsize::new(0);
    let before = std::thread::scope(|scope| {
        let checkpointing = scope.spawn(|| {
            loop {
                let before = written.load(Ordering::Acquire);
                session.checkpointer.checkpoint(true).unwrap();
                if written.load(Ordering::Acquire) == 99 {
                    return before;
                }
            }
        });

        for n in 1..100 {
            world.commit(n.to_string().as_bytes(), &policy(""));
            written.store(n, Ordering::Release);
        }
        checkpointing.join().unwrap()
    });

    let found = recovered(&world, &backends[0]);
    assert!(found.len() >= before, "expected at least {before} files: {found:?}");
    session.end(&world);
}

#[test]
fn damaged_manifest_forces_new_base() {
    let (mut world, backends) = World::with(&["a"]);
    world.stop();
    let volume = VolumeId::random();
    let session = start(&world, volume);
    world.commit(b"1", &policy(""));
    assert_eq!(session.checkpointer.checkpoint(false).unwrap().sequence, 1);
    world.commit(b"2", &policy(""));
    assert_eq!(session.checkpointer.checkpoint(false).unwrap().sequence, 2);
    session.end(&world);

    let path = folder(&world).join("manifest-000000000002.json");
    fs::write(&path, b"{ \"format\": 1, \"vol").unwrap();

    let session = start(&world, volume);
    world.commit(b"3", &policy(""));
    assert_eq!(session.checkpointer.checkpoint(false).unwrap().sequence, 3);
    // Only the damaged manifest referenced the second file.
    assert_eq!(recovered(&world, &backends[0]), ["1", "2", "3"]);
    session.end(&world);
}

#[test]
fn merged_deltas_keep_changes_and_deletions() {
    let (mut world, backends) = World::with(&["a"]);
    world.stop();
    let session = start(&world, VolumeId::random());
    let mut expected = Vec::new();
    for n in 1..=40u32 {
        world.commit(n.to_string().as_bytes(), &policy(""));
        expected.push(n.to_string());
        if n % 3 == 0 {
            let name = Name::new(format!("file-{}", expected.remove(expected.len() / 2))).unwrap();
            world.namespace.unlink(Ino::ROOT, &name, world.clock.now()).unwrap();
        }

        session.checkpointer.checkpoint(false).unwrap();
        let (manifest, _) = session.checkpointer.newest().unwrap();
        assert!(manifest.base.sequence == 1 && manifest.deltas.len() <= 10, "{manifest:?}");
        assert_eq!(recovered(&world, &backends[0]), expected);
    }
    session.end(&world);
}

#[test]
fn damaged_delta_is_not_merged() {
    let (mut world, backends) = World::with(&["a"]);
    world.stop();
    let session = start(&world, VolumeId::random());
    for n in 1..=12 {
        world.commit(n.to_string().as_bytes(), &policy(""));
        session.checkpointer.checkpoint(false).unwrap();
        if n == 4 {
            // A valid file with other rows.
            let delta = |n: u32| folder(&world).join(format!("delta-{n:012}.parquet"));
            fs::copy(delta(2), delta(3)).unwrap();
        }
    }

    assert_eq!(recovered(&world, &backends[0]).len(), 12);
    session.end(&world);
}

#[test]
fn damaged_delta_is_never_treated_as_complete() {
    let (mut world, _) = World::with(&["a"]);
    world.stop();
    let session = start(&world, VolumeId::random());
    world.commit(b"1", &policy(""));
    session.checkpointer.checkpoint(false).unwrap();
    world.commit(b"2", &policy(""));
    session.checkpointer.checkpoint(false).unwrap();

    let path = folder(&world).join("delta-000000000002.parquet");
    let length = fs::metadata(&path).unwrap().len();
    fs::write(&path, bytes(1, usize::try_from(length).unwrap())).unwrap();

    let new_backend = world.add_memory("b");
    session.checkpointer.start_publishers();
    eventually("the new backend has a checkpoint", || {
        !newest_name(&world, &new_backend).is_empty()
    });
    assert_eq!(recovered(&world, &new_backend), ["1", "2"]);
    session.end(&world);
}

#[test]
fn sequence_resumes_from_backends_after_local_loss() {
    let (mut world, backends) = World::with(&["a"]);
    world.stop();
    let volume = VolumeId::random();
    let session = start(&world, volume);
    for n in 1..4 {
        world.commit(&bytes(n, 10), &policy(""));
        session.checkpointer.checkpoint(false).unwrap();
    }

    let before = newest_name(&world, &backends[0]);
    assert!(before.ends_with("00003"), "{before}");
    session.end(&world);

    fs::remove_dir_all(folder(&world)).unwrap();
    let session = start(&world, volume);
    world.commit(b"4", &policy(""));
    assert_eq!(session.checkpointer.checkpoint(false).unwrap().sequence, 4);
    assert!(newest_name(&world, &backends[0]) > before);
    assert_eq!(recovered(&world, &backends[0]), ["1", "2", "3", "4"]);
    session.end(&world);
}

#[test]
fn rolled_back_metadata_hides_no_newer_checkpoint() {
    let (mut world, backends) = World::with(&["a"]);
    world.stop();
    let volume = VolumeId::random();
    let session = start(&world, volume);
    world.commit(b"1", &policy(""));
    session.checkpointer.checkpoint(false).unwrap();
    world.commit(b"2", &policy(""));
    session.checkpointer.checkpoint(false).unwrap();
    session.end(&world);

    // Lose the metadata and replace it with an empty tree.
    let engine = Arc::new(MemoryEngine::default()) as Arc<dyn Engine>;
    world.namespace = Arc::new(Namespace::open(engine, Timestamp::default()).unwrap());
    let error = try_start(&world, volume).err().unwrap();
    assert!(matches!(error, ReplicationError::Behind { known: 0, found: 2, .. }), "{error}");

    // The remote checkpoints are also protected when the local ones are gone.
    fs::remove_dir_all(folder(&world)).unwrap();
    let session = start(&world, volume);
    session.checkpointer.checkpoint(true).unwrap();
    eventually("the refusal is reported", || session.checkpointer.status().refused.len() == 1);
    let reason = session.checkpointer.status().refused.remove(0);
    assert!(reason.contains("cairn recover"), "{reason}");
    assert_eq!(recovered(&world, &backends[0]), ["1", "2"]);
    session.end(&world);
}

#[test]
fn lost_remote_checkpoint_is_uploaded_again() {
    let (mut world, backends) = World::with(&["a"]);
    world.stop();
    let clock = Arc::new(ManualClock::at(Timestamp { seconds: 1_700_000_000, nanoseconds: 0 }));
    world.clock = Arc::clone(&clock) as Arc<dyn Clock>;
    let session = start(&world, VolumeId::random());
    for n in 1..3 {
        world.commit(&bytes(n, 10), &policy(""));
        session.checkpointer.checkpoint(false).unwrap();
    }

    let remote = &backends[0];
    let id = "a".parse().unwrap();
    let is_recoverable =
        || !newest_name(&world, remote).is_empty() && recovered(&world, remote) == ["1", "2"];
    assert!(is_recoverable());

    // The disk is replaced, and the checkpointer is notified.
    remote.lose_all();
    session.checkpointer.schedule_recheck(&id);
    eventually("the checkpoint is uploaded again", is_recoverable);

    // Only the checkpoint's files are lost, without notice. The next periodic check detects it.
    let names = world.bridge.wait(Duration::from_secs(5), remote.names("volumes/")).unwrap();
    let (_, manifest) = names.unwrap().into_iter().next_back().unwrap();
    let block_count = remote.len();
    for block in remote.stored().into_iter().filter(|block| *block != manifest) {
        remote.lose(&block);
    }

    clock.advance(Duration::from_hours(2));
    eventually("the checkpoint's files are restored", || remote.len() >= block_count);
    assert!(is_recoverable());
    session.end(&world);
}

#[test]
fn corrupt_remote_checkpoint_is_repaired_within_a_day() {
    let (mut world, backends) = World::with(&["a"]);
    world.stop();
    let clock = Arc::new(ManualClock::at(Timestamp { seconds: 1_700_000_000, nanoseconds: 0 }));
    world.clock = Arc::clone(&clock) as Arc<dyn Clock>;

    let session = start(&world, VolumeId::random());
    world.commit(b"1", &policy(""));
    session.checkpointer.checkpoint(false).unwrap();

    let remote = &backends[0];
    let id = "a".parse().unwrap();
    let is_good = |block: &Cid| {
        let read = world.bridge.wait(Duration::from_secs(5), remote.get(block, None)).unwrap();
        read.is_ok_and(|data| cid::verify(block, &data) == cid::Verdict::Match)
    };

    let stored = remote.stored();
    let corrupt_all = || {
        for block in &stored {
            assert!(remote.corrupt(block));
        }
    };
    corrupt_all();
    assert!(!stored.iter().any(is_good));

    // An explicit verification repairs the damage immediately.
    assert_eq!(session.checkpointer.verify_and_repair(&id).unwrap(), stored.len() as u64);
    assert!(stored.iter().all(is_good));

    corrupt_all();
    // The check interval starts only once the checkpoint has been uploaded.
    eventually("the checkpoint is repaired", || {
        clock.advance(Duration::from_hours(1));
        stored.iter().all(is_good)
    });
    assert_eq!(recovered(&world, remote), ["1"]);
    session.end(&world);
}

#[test]
fn recovery_rolls_back_unreplicated_content() {
    // The last checkpoint is either a delta or a base that has no history.
    for is_base in [false, true] {
        let (mut world, backends) = World::with(&["a"]);
        let session = start(&world, VolumeId::random());
        let rules = policy("min=1,target=2,max=2");
        let [changed, replaced, unchanged] =
            [b"old 1", b"old 2", b"old 3"].map(|data| world.commit(data, &rules));
        for root in [&changed, &replaced, &unchanged] {
            world.until_verified(root, "a");
        }
        session.checkpointer.checkpoint(false).unwrap();

        // Pausing stops content uploads but not checkpoint uploads.
        world.registry.backend_table().write().set_paused(Some(&"a".parse().unwrap()), true);
        let name = |n: u32| Name::new(format!("file-{n}")).unwrap();
        let ino = |tree: &Namespace, n| tree.lookup(Ino::ROOT, &name(n)).unwrap().ino;
        world.write(ino(&world.namespace, 1), b"new 1", &rules);
        world.commit(b"new 2", &rules);

        let from = EntryName { parent: Ino::ROOT, name: &name(4) };
        let to = EntryName { parent: Ino::ROOT, name: &name(2) };
        let now = world.clock.now();
        let effects = PolicyEffects::default();
        let renamer = &world.namespace.renamer;
        let overwritten =
            renamer.rename(from, to, RenameMode::Replace, now, &effects).unwrap().unwrap();
        world.namespace.reap(overwritten.ino).unwrap();
        let never_uploaded = world.commit(b"new 5", &rules);
        session.checkpointer.checkpoint(is_base).unwrap();

        let (tree, recovered) = recovered_tree(&world, &backends[0]);
        let root = |n| tree.inode(ino(&tree, n)).unwrap().content.unwrap();
        assert_eq!(
            [root(1), root(2), root(3), root(5)],
            [changed, replaced, unchanged, never_uploaded]
        );
        assert_eq!(tree.inode(ino(&tree, 1)).unwrap().size, 5);

        let Unsent { mut earlier, missing } = recovered.unsent;
        earlier.paths.sort();
        assert_eq!((earlier.count, earlier.paths), (2, vec!["/file-1".into(), "/file-2".into()]));
        assert_eq!((missing.count, missing.paths), (1, vec!["/file-5".into()]));
        assert_eq!(tree.check(false, &mut |problem| eprintln!("{problem}")).unwrap(), 0);
        session.shutdown.trigger();
    }
}

#[test]
fn recovery_undoes_unacknowledged_truncation() {
    let (mut world, backends) = World::with(&["a"]);
    let session = start(&world, VolumeId::random());
    let rules = policy("min=1,target=2,max=2");
    let old_roots = [b"old 1", b"old 2"].map(|data| world.commit(data, &rules));
    for root in &old_roots {
        world.until_verified(root, "a");
    }
    world.registry.backend_table().write().set_paused(Some(&"a".parse().unwrap()), true);

    let ino = |tree: &Namespace, n: usize| {
        tree.lookup(Ino::ROOT, &Name::new(format!("file-{n}")).unwrap()).unwrap().ino
    };
    for (n, root) in [1, 2].into_iter().zip(old_roots) {
        let ino = ino(&world.namespace, n);
        let emptied = ContentCommit {
            shared: false,
            ino,
            version: world.namespace.inode(ino).unwrap().version,
            root: None,
            record: ContentRecord { size: 0, ..world.record(&root) },
            enqueue: false,
            size: 0,
            mtime: world.clock.now(),
        };
        assert_eq!(world.namespace.commit_contents(&[emptied]).unwrap(), [true]);

        if n == 2 {
            world.namespace.catalog.settle_empty(ino).unwrap();
        }
        world.write(ino, b"new", &rules);
    }

    session.checkpointer.checkpoint(false).unwrap();
    let (tree, recovered) = recovered_tree(&world, &backends[0]);
    let inodes = [1, 2].map(|n| tree.inode(ino(&tree, n)).unwrap());
    assert_eq!(
        inodes.map(|inode| (inode.content, inode.size)),
        [(Some(old_roots[0]), 5), (None, 0)]
    );
    assert_eq!((recovered.unsent.earlier.count, recovered.unsent.missing.count), (2, 0));
    assert_eq!(tree.check(false, &mut |problem| eprintln!("{problem}")).unwrap(), 0);
    session.shutdown.trigger();
}

#[test]
fn block_corrupted_in_transit_is_kept_and_used() {
    let (mut world, backends) = World::with(&["a"]);
    world.stop();
    let session = start(&world, VolumeId::random());
    world.commit(b"one", &policy(""));
    session.checkpointer.checkpoint(true).unwrap();

    backends[0].fail_times(Operation::Get, ErrorKind::Corrupt, 2);
    assert_eq!(session.checkpointer.verify_and_repair(&"a".parse().unwrap()).unwrap(), 0);
    assert_eq!(backends[0].calls(Operation::Delete), 0);

    backends[0].fail_times(Operation::Get, ErrorKind::Corrupt, 2);
    assert_eq!(recovered_tree(&world, &backends[0]).1.skipped, [""; 0]);
    session.end(&world);
}
