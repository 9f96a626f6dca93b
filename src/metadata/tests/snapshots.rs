//! Tests of snapshot creation, restore, removal and crash cleanup.

use std::sync::Arc;

use super::super::{Change, MemoryEngine, MetadataError, Namespace, QuotaLimits, TreeCounts};
use super::rows::commit;
use super::{assert_sound, at, name, node, on_both, tree_over};
use crate::types::{FileKind, Ino, cid};

type Progress = fn(&TreeCounts) -> Result<(), MetadataError>;
const GO_ON: Progress = |_| Ok(());

fn refs(tree: &Namespace, n: u8) -> u64 {
    tree.content(&cid::of_raw(&[n])).unwrap().map_or(0, |record| record.refs)
}

/// Creates `d/one`, hard-linked as `/two`, `d/deep/plain` and a file in the root.
fn sample(tree: &Namespace) -> (Ino, Ino) {
    let make = |parent, text, kind| tree.create(parent, &name(text), &node(kind)).unwrap().ino;
    let directory = make(Ino::ROOT, "d", FileKind::Directory);
    let one = make(directory, "one", FileKind::File);
    tree.link(one, Ino::ROOT, &name("two"), at(2)).unwrap();
    let deep = make(directory, "deep", FileKind::Directory);
    let plain = make(deep, "plain", FileKind::File);
    tree.set_xattr(plain, b"user.x", b"v", (false, false), at(2)).unwrap();
    let other = make(Ino::ROOT, "other", FileKind::File);
    let commits = [commit(one, 0, 1), commit(plain, 0, 2), commit(other, 0, 2)];
    assert_eq!(tree.commit_contents(&commits).unwrap(), [true; 3]);
    (directory, plain)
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
    on_both(|tree| {
        let (directory, plain) = sample(tree);
        let limits: QuotaLimits = "bytes=100,inodes=50".parse().unwrap();
        tree.set_quota(directory, limits, at(3), &mut || Ok(())).unwrap();
        let before = tree.stats();
        let made =
            tree.create_snapshot(&name("s"), (Ino::ROOT, "/"), at(4), &mut { GO_ON }).unwrap();
        assert_eq!((made.files, made.directories, made.bytes), (3, 3, 30));
        assert_eq!((refs(tree, 1), refs(tree, 2)), (2, 4));
        assert_eq!(tree.stats(), before, "snapshot files are not part of the live tree");
        assert_sound(tree);

        // The snapshot is unaffected by later deletions and changes.
        tree.unlink(Ino::ROOT, &name("two"), at(5)).unwrap();
        let removed = tree.unlink(directory, &name("one"), at(5)).unwrap();
        tree.reap(removed.ino).unwrap();
        assert!(tree.commit_contents(&[commit(plain, 1, 3)]).unwrap()[0]);
        assert_eq!((refs(tree, 1), refs(tree, 2)), (1, 3));

        let all = tree.snapshots().unwrap();
        let [(called, top, note)] = all.as_slice() else { panic!("{all:?}") };
        assert_eq!((called, note), (&name("s"), &made));

        let walk = |path: &[&str]| {
            path.iter().fold(*top, |at, part| tree.lookup(at, &name(part)).unwrap().ino)
        };
        let kept = tree.inode(walk(&["two"])).unwrap();
        assert_eq!((kept.nlink, kept.content), (2, Some(cid::of_raw(&[1]))));
        assert_eq!(walk(&["two"]), walk(&["d", "one"]));
        assert_eq!(tree.get_xattr(walk(&["d", "deep", "plain"]), b"user.x").unwrap(), b"v");

        let folder = tree.lookup(Ino::ROOT, &name(".snapshots")).unwrap().ino;
        assert_eq!(folder, Ino::SNAPSHOTS);
        assert_eq!(tree.path_of(walk(&["d", "deep"])).unwrap().unwrap(), b"/.snapshots/s/d/deep",);

        let listed = tree.read_directory(Ino::ROOT, 0, 100).unwrap().entries;
        assert_eq!(listed.len(), 2, "the root lists no snapshots: {listed:?}");
        assert_sound(tree);

        let again = tree.create_snapshot(&name("s"), (Ino::ROOT, "/"), at(6), &mut { GO_ON });
        assert!(matches!(again, Err(MetadataError::Exists)));
        tree.remove_snapshot(&name("s"), at(7)).unwrap();
        assert_eq!((refs(tree, 1), refs(tree, 2), refs(tree, 3)), (0, 1, 1));
        assert!(tree.snapshots().unwrap().is_empty());
        assert!(matches!(tree.remove_snapshot(&name("s"), at(8)), Err(MetadataError::NotFound)));
        assert!(matches!(tree.inode(*top), Err(MetadataError::NotFound)));
        assert_sound(tree);

        // A snapshot's inode numbers are never reused.
        tree.create_snapshot(&name("s"), (directory, "/d"), at(9), &mut { GO_ON }).unwrap();
        assert!(tree.snapshots().unwrap()[0].1 > *top);
    });
}

#[test]
fn partial_snapshot_restore_is_charged_to_quotas() {
    on_both(|tree| {
        let (directory, _) = sample(tree);
        tree.create_snapshot(&name("s"), (directory, "/d"), at(4), &mut { GO_ON }).unwrap();
        let top = tree.snapshots().unwrap()[0].1;
        let limits: QuotaLimits = "bytes=60".parse().unwrap();
        tree.set_quota(directory, limits, at(5), &mut || Ok(())).unwrap();

        let files = tree.stats().files;
        let back = |text| tree.copy_tree(top, (directory, &name(text)), at(6), &mut { GO_ON });
        let (copied, counts) = back("back").unwrap();
        assert_eq!(counts, TreeCounts { files: 2, directories: 2, bytes: 20 });
        assert!(!copied.is_frozen());
        assert_eq!(tree.stats().files, files + 2);
        assert_eq!(tree.quotas_at(directory).unwrap()[0].bytes, 40);
        assert!(matches!(back("back"), Err(MetadataError::Exists)));
        assert_sound(tree);

        back("more").unwrap();
        assert!(matches!(back("too much"), Err(MetadataError::QuotaExceeded(_))));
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
    tree.create_snapshot(&name("whole"), (Ino::ROOT, "/"), at(4), &mut { GO_ON }).unwrap();

    // Take checkpoints while a second snapshot is being created, and after it is aborted.
    let mut moments = Vec::new();
    let cut = tree.create_snapshot(&name("half"), (Ino::ROOT, "/"), at(5), &mut |_| {
        moments.push(rows(&tree));
        if moments.len() < 2 { Ok(()) } else { Err(MetadataError::NoSpace) }
    });
    assert!(matches!(cut, Err(MetadataError::NoSpace)));

    moments.push(rows(&tree));
    for rows in moments {
        let again = loaded(rows);
        assert_sound(&again);
        assert_eq!(again.snapshots().unwrap(), tree.snapshots().unwrap());
        assert_eq!((refs(&again, 1), refs(&again, 2)), (2, 4));
        assert_eq!(again.stats().files, tree.stats().files);

        let new = again.create(Ino::ROOT, &name("new"), &node(FileKind::File)).unwrap().ino;
        assert!(!new.is_frozen(), "{new}");
        again.remove_snapshot(&name("whole"), at(6)).unwrap();
        assert_eq!((refs(&again, 1), refs(&again, 2)), (1, 2));
        assert_sound(&again);
    }
}

#[test]
fn content_unlinked_during_snapshot_is_kept() {
    let tree = tree_over(Arc::new(MemoryEngine::default()));
    let make = |text: &str| tree.create(Ino::ROOT, &name(text), &node(FileKind::File)).unwrap().ino;
    for n in 0..600 {
        make(&format!("f{n}"));
    }

    let late = make("late");
    assert!(tree.commit_contents(&[commit(late, 0, 9)]).unwrap()[0]);

    let root = cid::of_raw(&[9]);
    let mut removed = false;
    tree.create_snapshot(&name("s"), (Ino::ROOT, "/"), at(4), &mut |_| {
        if !std::mem::replace(&mut removed, true) {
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
