//! Tests of snapshot creation, restore, removal and crash cleanup.

use std::sync::Arc;

use cairnfs_base::types::{FileKind, Ino, cid};

use super::super::{Change, MemoryEngine, MetadataError, Namespace, QuotaLimits, TreeCounts};
use super::rows::commit;
use super::{assert_sound, at, name, node, on_both_engines, tree_over};

type Progress = fn(&TreeCounts) -> Result<(), MetadataError>;
const IGNORE_PROGRESS: Progress = |_| Ok(());

fn refs(tree: &Namespace, n: u8) -> u64 {
    tree.content(&cid::of_raw(&[n])).unwrap().map_or(0, |record| record.refs)
}

/// Creates `d/one`, hard-linked as `/two`, `d/deep/plain` and a file in the root. Returns the
/// inodes of `d` and `plain`.
fn sample(tree: &Namespace) -> (Ino, Ino) {
    let create = |parent, text, kind| tree.create(parent, &name(text), &node(kind)).unwrap().ino;
    let directory = create(Ino::ROOT, "d", FileKind::Directory);
    let one = create(directory, "one", FileKind::File);
    tree.link(one, Ino::ROOT, &name("two"), at(2)).unwrap();
    let deep = create(directory, "deep", FileKind::Directory);
    let plain = create(deep, "plain", FileKind::File);
    tree.set_xattr(plain, b"user.x", b"v", (false, false), at(2)).unwrap();
    let other = create(Ino::ROOT, "other", FileKind::File);
    let commits = [commit(one, 0, 1), commit(plain, 0, 2), commit(other, 0, 2)];
    assert_eq!(tree.commit_contents(&commits).unwrap(), [true; 3]);
    (directory, plain)
}

/// Returns the top directory of the oldest snapshot.
fn first_snapshot_top(tree: &Namespace) -> Ino {
    let (_, top, _) = tree.snapshots().unwrap().remove(0);
    top
}

fn rows(tree: &Namespace) -> Vec<Change> {
    let mut rows = Vec::new();
    tree.snapshot_rows(false, &mut |change| {
        rows.push(change);
        Ok(())
    })
    .unwrap();
    rows
}

fn loaded(rows: Vec<Change>) -> Namespace {
    let tree = tree_over(Arc::new(MemoryEngine::default()));
    tree.load_rows(&mut rows.into_iter().map(Ok)).unwrap();
    tree
}

#[test]
fn snapshot_holds_contents_until_removed() {
    on_both_engines(|tree| {
        let (directory, plain) = sample(tree);
        let limits: QuotaLimits = "bytes=100,inodes=50".parse().unwrap();
        tree.set_quota(directory, limits, at(3), &mut || Ok(())).unwrap();
        let before = tree.stats();

        let created = tree
            .create_snapshot(&name("s"), (Ino::ROOT, "/"), at(4), &mut { IGNORE_PROGRESS })
            .unwrap();
        assert_eq!((created.files, created.directories, created.bytes), (3, 3, 30));
        assert_eq!((refs(tree, 1), refs(tree, 2)), (2, 4));
        assert_eq!(tree.stats(), before, "snapshot files are not part of the live tree");
        assert_sound(tree);

        // The snapshot is unaffected by later deletions and changes.
        tree.unlink(Ino::ROOT, &name("two"), at(5)).unwrap();
        let removed = tree.unlink(directory, &name("one"), at(5)).unwrap();
        tree.reap(removed.ino).unwrap();
        assert!(tree.commit_contents(&[commit(plain, 1, 3)]).unwrap()[0]);
        assert_eq!((refs(tree, 1), refs(tree, 2)), (1, 3));

        let snapshots = tree.snapshots().unwrap();
        let [(snapshot_name, top, note)] = snapshots.as_slice() else { panic!("{snapshots:?}") };
        assert_eq!((snapshot_name, note), (&name("s"), &created));

        let resolve = |path: &[&str]| {
            path.iter().fold(*top, |parent, part| tree.lookup(parent, &name(part)).unwrap().ino)
        };
        let kept = tree.inode(resolve(&["two"])).unwrap();
        assert_eq!((kept.nlink, kept.content), (2, Some(cid::of_raw(&[1]))));
        assert_eq!(resolve(&["two"]), resolve(&["d", "one"]));
        assert_eq!(tree.get_xattr(resolve(&["d", "deep", "plain"]), b"user.x").unwrap(), b"v");

        let folder = tree.lookup(Ino::ROOT, &name(".snapshots")).unwrap().ino;
        assert_eq!(folder, Ino::SNAPSHOTS);
        assert_eq!(
            tree.path_of(resolve(&["d", "deep"])).unwrap().unwrap(),
            b"/.snapshots/s/d/deep",
        );

        let listed = tree.read_directory(Ino::ROOT, 0, 100).unwrap().entries;
        assert_eq!(listed.len(), 2, "the root lists no snapshots: {listed:?}");
        assert_sound(tree);

        let duplicate =
            tree.create_snapshot(&name("s"), (Ino::ROOT, "/"), at(6), &mut { IGNORE_PROGRESS });
        assert!(matches!(duplicate, Err(MetadataError::Exists)));

        tree.snapshots.remove_snapshot(&name("s"), at(7)).unwrap();
        assert_eq!((refs(tree, 1), refs(tree, 2), refs(tree, 3)), (0, 1, 1));
        assert!(tree.snapshots().unwrap().is_empty());
        assert!(matches!(
            tree.snapshots.remove_snapshot(&name("s"), at(8)),
            Err(MetadataError::NotFound)
        ));
        assert!(matches!(tree.inode(*top), Err(MetadataError::NotFound)));
        assert_sound(tree);

        // A snapshot's inode numbers are never reused.
        tree.create_snapshot(&name("s"), (directory, "/d"), at(9), &mut { IGNORE_PROGRESS })
            .unwrap();
        assert!(first_snapshot_top(tree) > *top);
    });
}

#[test]
fn partial_snapshot_restore_is_charged_to_quotas() {
    on_both_engines(|tree| {
        let (directory, _) = sample(tree);
        tree.create_snapshot(&name("s"), (directory, "/d"), at(4), &mut { IGNORE_PROGRESS })
            .unwrap();
        let top = first_snapshot_top(tree);
        let limits: QuotaLimits = "bytes=60".parse().unwrap();
        tree.set_quota(directory, limits, at(5), &mut || Ok(())).unwrap();

        let files = tree.stats().files;
        let restore_as =
            |text| tree.copy_tree(top, (directory, &name(text)), at(6), &mut { IGNORE_PROGRESS });
        let (copied, counts) = restore_as("back").unwrap();
        assert_eq!(counts, TreeCounts { files: 2, directories: 2, bytes: 20 });
        assert!(!copied.is_frozen());
        assert_eq!(tree.stats().files, files + 2);
        assert_eq!(tree.quotas_at(directory).unwrap()[0].bytes, 40);
        assert!(matches!(restore_as("back"), Err(MetadataError::Exists)));
        assert_sound(tree);

        restore_as("more").unwrap();
        assert!(matches!(restore_as("too much"), Err(MetadataError::QuotaExceeded(_))));
        assert_sound(tree);
    });
}

#[test]
fn recovery_restores_snapshots_and_drops_partial_ones() {
    let tree = tree_over(Arc::new(MemoryEngine::default()));
    sample(&tree);
    for n in 0..600 {
        tree.create(Ino::ROOT, &name(&format!("f{n}")), &node(FileKind::File)).unwrap();
    }
    tree.create_snapshot(&name("whole"), (Ino::ROOT, "/"), at(4), &mut { IGNORE_PROGRESS })
        .unwrap();

    // Take checkpoints while a second snapshot is being created, and after it is aborted.
    let mut checkpoints = Vec::new();
    let aborted = tree.create_snapshot(&name("half"), (Ino::ROOT, "/"), at(5), &mut |_| {
        checkpoints.push(rows(&tree));
        if checkpoints.len() < 2 { Ok(()) } else { Err(MetadataError::NoSpace) }
    });
    assert!(matches!(aborted, Err(MetadataError::NoSpace)));

    checkpoints.push(rows(&tree));
    for rows in checkpoints {
        let recovered = loaded(rows);
        assert_sound(&recovered);
        assert_eq!(recovered.snapshots().unwrap(), tree.snapshots().unwrap());
        assert_eq!((refs(&recovered, 1), refs(&recovered, 2)), (2, 4));
        assert_eq!(recovered.stats().files, tree.stats().files);

        let new = recovered.create(Ino::ROOT, &name("new"), &node(FileKind::File)).unwrap().ino;
        assert!(!new.is_frozen(), "{new}");
        recovered.snapshots.remove_snapshot(&name("whole"), at(6)).unwrap();
        assert_eq!((refs(&recovered, 1), refs(&recovered, 2)), (1, 2));
        assert_sound(&recovered);
    }
}

#[test]
fn content_unlinked_during_snapshot_is_kept() {
    let tree = tree_over(Arc::new(MemoryEngine::default()));
    let create =
        |text: &str| tree.create(Ino::ROOT, &name(text), &node(FileKind::File)).unwrap().ino;
    for n in 0..600 {
        create(&format!("f{n}"));
    }

    let late = create("late");
    assert!(tree.commit_contents(&[commit(late, 0, 9)]).unwrap()[0]);

    let root = cid::of_raw(&[9]);
    let mut removed = false;
    tree.create_snapshot(&name("s"), (Ino::ROOT, "/"), at(4), &mut |_| {
        if !removed {
            removed = true;
            tree.unlink(Ino::ROOT, &name("late"), at(5))?;
            tree.reap(late)?;
            tree.remove_unreferenced(&[root], (5, 5))?;
            assert!(tree.content(&root)?.is_none());
        }
        Ok(())
    })
    .unwrap();

    assert_eq!(refs(&tree, 9), 1);
    assert!(tree.queue_row(&root).unwrap().is_some());
    assert_sound(&tree);
}

#[test]
fn reads_golden_snapshot_note() {
    let stored = include_str!("../../../tests/fixtures/golden/snapshot-1.json");
    let note = super::super::SnapshotNote::decode(stored.as_bytes()).unwrap();
    assert_eq!((note.path.as_str(), note.files, note.bytes), ("/thesis", 3, 12));
    assert_eq!(note.created, at(1_700_000_000));
    assert_eq!(serde_json::to_string(&note).unwrap(), stored);

    let newer = stored.replace("\"format\":1", "\"format\":2,\"unknown\":3");
    let error = super::super::SnapshotNote::decode(newer.as_bytes()).unwrap_err();
    assert!(matches!(error, MetadataError::TooNew { found: 2, supported: 1 }), "{error}");
}
