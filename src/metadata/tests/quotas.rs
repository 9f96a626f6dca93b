//! Quota tests for concurrency, crashes and corruption. The model tests cover the rules.

use std::sync::Arc;

use cairnfs_base::types::{FileKind, Ino};

use super::super::records::encode;
use super::super::{
    Engine, MemoryEngine, MetadataError, Namespace, QuotaLimits, UsageRecord, keys,
};
use super::{assert_sound, at, embedded, name, node, on_both_engines, tree_over};

/// Builds limits in which 0 stands for no limit.
fn limits(bytes: u64, inodes: u64) -> QuotaLimits {
    let limit = |n: u64| (n > 0).then_some(n);
    QuotaLimits { bytes: limit(bytes), inodes: limit(inodes) }
}

fn set_quota(tree: &Namespace, ino: Ino, limits: QuotaLimits) {
    tree.set_quota(ino, limits, at(1), &mut || Ok(())).unwrap();
}

/// Returns the bytes and inodes charged to the quota of `ino`.
pub fn quota_usage(tree: &Namespace, ino: Ino) -> (u64, u64) {
    let quotas = tree.quotas_at(ino).unwrap();
    let quota = quotas.iter().find(|quota| quota.ino == ino).unwrap();
    (quota.bytes, quota.inodes)
}

fn inodes_used(tree: &Namespace, ino: Ino) -> u64 {
    let (_, inodes) = quota_usage(tree, ino);
    inodes
}

pub fn create(tree: &Namespace, parent: Ino, text: &str, kind: FileKind) -> Ino {
    tree.create(parent, &name(text), &node(kind)).unwrap().ino
}

#[test]
fn limits_round_trip_through_text() {
    for valid in [limits(1, 0), limits(0, 2), limits(u64::MAX, 3), limits(0, 0)] {
        assert_eq!(valid.to_string().parse::<QuotaLimits>().unwrap(), valid);
    }
    for invalid in ["bytes", "bytes=x", "files=3", "bytes=-1"] {
        assert!(invalid.parse::<QuotaLimits>().is_err(), "{invalid}");
    }
}

#[test]
fn concurrent_threads_fill_quota_exactly() {
    on_both_engines(|tree| {
        let top = create(tree, Ino::ROOT, "top", FileKind::Directory);
        let dirs: Vec<Ino> =
            (0..4).map(|n| create(tree, top, &format!("d{n}"), FileKind::Directory)).collect();
        set_quota(tree, top, limits(1000, 104));
        set_quota(tree, dirs[0], limits(0, 10));

        std::thread::scope(|scope| {
            for (n, dir) in dirs.iter().enumerate() {
                scope.spawn(move || {
                    for i in 0..60 {
                        let created =
                            tree.create(*dir, &name(&format!("f{i}")), &node(FileKind::File));
                        match created {
                            Ok(created) => match tree.stage_growth(created.ino, 17, false) {
                                Ok(()) | Err(MetadataError::QuotaExceeded(_)) => {}
                                Err(error) => panic!("{error}"),
                            },
                            Err(MetadataError::QuotaExceeded(full)) => {
                                assert!(full == top || (n == 0 && full == *dir));
                            }
                            Err(error) => panic!("{error}"),
                        }

                        let (bytes, inodes) = quota_usage(tree, top);
                        assert!(bytes <= 1000 && inodes <= 104, "{bytes} {inodes}");
                    }
                });
            }
        });

        assert_eq!(quota_usage(tree, top), (1000 / 17 * 17, 104));
        assert!(inodes_used(tree, dirs[0]) <= 10);
        assert_sound(tree);
    });
}

#[test]
fn quota_set_during_changes_counts_exactly() {
    on_both_engines(|tree| {
        let top = create(tree, Ino::ROOT, "top", FileKind::Directory);
        let inner = create(tree, top, "inner", FileKind::Directory);
        for i in 0..300 {
            create(tree, inner, &format!("old{i}"), FileKind::File);
        }

        std::thread::scope(|scope| {
            for n in 0..3 {
                scope.spawn(move || {
                    for i in 0..150 {
                        create(tree, inner, &format!("new{n}-{i}"), FileKind::File);
                        if n == 0 {
                            let removed = tree.unlink(inner, &name(&format!("old{i}")), at(2));
                            tree.reap(removed.unwrap().ino).unwrap();
                        }
                    }
                });
            }

            scope.spawn(move || {
                for round in 0..5 {
                    set_quota(tree, top, limits(0, 5000));
                    set_quota(tree, inner, limits(0, 6000));
                    if round < 4 {
                        tree.remove_quota(top, at(3)).unwrap();
                        tree.remove_quota(inner, at(3)).unwrap();
                    }
                }
            });
        });

        assert_eq!((inodes_used(tree, top), inodes_used(tree, inner)), (601, 600));
        assert_sound(tree);
    });
}

#[test]
fn interrupted_quota_count_resumes_at_open() {
    let dir = tempfile::tempdir().unwrap();
    let (top, used_before) = {
        let tree = tree_over(embedded(dir.path()));
        let top = create(&tree, Ino::ROOT, "top", FileKind::Directory);
        for i in 0..20 {
            create(&tree, top, &format!("f{i}"), FileKind::File);
        }
        set_quota(&tree, top, limits(0, 21));

        // Write the usage row as it is during the initial count.
        let mut tx = tree.engine().begin().unwrap();
        let row = UsageRecord { bytes: 0, inodes: 0, counted: false };
        tx.put(&keys::number(keys::USAGE, top.0), &encode(&row));
        tx.commit().unwrap();
        tree.engine().persist().unwrap();
        (top, quota_usage(&tree, top))
    };

    let tree = tree_over(embedded(dir.path()));
    assert_eq!(quota_usage(&tree, top), used_before);

    create(&tree, top, "last", FileKind::File);
    let refused = tree.create(top, &name("more"), &node(FileKind::File)).unwrap_err();
    assert!(matches!(refused, MetadataError::QuotaExceeded(full) if full == top), "{refused}");
    assert_sound(&tree);
}

#[test]
fn usage_survives_reopen_and_reaping_frees_it() {
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
    let tree = tree_over(engine.clone());
    let top = create(&tree, Ino::ROOT, "top", FileKind::Directory);
    set_quota(&tree, Ino::ROOT, limits(0, 100));
    set_quota(&tree, top, limits(0, 10));

    let inner = create(&tree, top, "inner", FileKind::Directory);
    let file = create(&tree, inner, "file", FileKind::File);
    tree.unlink(inner, &name("file"), at(2)).unwrap();
    let removed_directory = tree.rmdir(top, &name("inner"), at(2)).unwrap().ino;
    tree.reap(removed_directory).unwrap();
    drop(tree);

    let tree = tree_over(engine);
    assert_eq!(
        (inodes_used(&tree, Ino::ROOT), inodes_used(&tree, top)),
        (2, 1),
        "the orphan counts toward the quota"
    );
    assert_sound(&tree);

    tree.reap(file).unwrap();
    assert_eq!((inodes_used(&tree, Ino::ROOT), inodes_used(&tree, top)), (1, 0));
    assert_sound(&tree);
}

#[test]
fn fsck_recounts_wrong_quota_usage() {
    on_both_engines(|tree| {
        let top = create(tree, Ino::ROOT, "top", FileKind::Directory);
        create(tree, top, "file", FileKind::File);
        set_quota(tree, top, limits(0, 2));

        let key = keys::number(keys::USAGE, top.0);
        let stray_key = keys::number(keys::USAGE, 77);
        let mut tx = tree.engine().begin().unwrap();
        tx.put(&key, &encode(&UsageRecord { bytes: 9, inodes: 7, counted: true }));
        tx.put(&stray_key, &encode(&UsageRecord { bytes: 9, inodes: 7, counted: true }));
        tx.commit().unwrap();

        let mut messages = Vec::new();
        assert_eq!(tree.check(true, &mut |problem| messages.push(problem.to_string())).unwrap(), 2);
        assert!(messages[0].contains("is 0 bytes and 1 inodes"), "{messages:?}");
        assert_eq!(quota_usage(tree, top), (0, 1));
        assert_sound(tree);

        create(tree, top, "second", FileKind::File);
        tree.create(top, &name("third"), &node(FileKind::File)).unwrap_err();
    });
}

#[test]
fn quota_is_hidden_and_removed_with_directory() {
    on_both_engines(|tree| {
        let top = create(tree, Ino::ROOT, "top", FileKind::Directory);
        set_quota(tree, top, limits(5, 0));
        assert!(tree.tree.list_xattrs(top).unwrap().is_empty());

        let quota = b"system.cairn.quota";
        assert!(tree.get_xattr(top, quota).is_err());
        assert!(tree.set_xattr(top, quota, b"bytes=9", (false, false), at(2)).is_err());
        assert!(tree.remove_xattr(top, quota, at(2)).is_err());

        let file = create(tree, Ino::ROOT, "file", FileKind::File);
        let refused = tree.set_quota(file, limits(5, 0), at(2), &mut || Ok(())).unwrap_err();
        assert!(matches!(refused, MetadataError::NotADirectory(_)), "{refused}");

        tree.rmdir(Ino::ROOT, &name("top"), at(2)).unwrap();
        tree.reap(top).unwrap();
        assert!(tree.quota_meter.quotas_below(Ino::ROOT).unwrap().is_empty());
        assert_sound(tree);
    });
}

#[test]
fn recreated_quota_counts_orphans() {
    on_both_engines(|tree| {
        let top = create(tree, Ino::ROOT, "top", FileKind::Directory);
        set_quota(tree, top, limits(0, 0));
        let file = create(tree, top, "file", FileKind::File);
        tree.stage_growth(file, 5, false).unwrap();
        tree.unlink(top, &name("file"), at(2)).unwrap();
        assert_eq!(quota_usage(tree, top), (5, 1));

        tree.remove_quota(top, at(3)).unwrap();
        set_quota(tree, top, limits(0, 0));
        assert_eq!(quota_usage(tree, top), (5, 1));

        tree.stage_growth(file, 0, true).unwrap();
        tree.reap(file).unwrap();
        assert_eq!(quota_usage(tree, top), (0, 0));
        assert_sound(tree);
    });
}

#[test]
fn recreated_quota_counts_interim_writes() {
    on_both_engines(|tree| {
        let top = create(tree, Ino::ROOT, "top", FileKind::Directory);
        set_quota(tree, top, limits(0, 0));
        let file = create(tree, top, "file", FileKind::File);
        tree.unlink(top, &name("file"), at(2)).unwrap();

        tree.remove_quota(top, at(3)).unwrap();
        tree.stage_growth(file, 5, false).unwrap();
        set_quota(tree, top, limits(0, 0));
        assert_eq!(quota_usage(tree, top), (5, 1));

        tree.stage_growth(file, 7, true).unwrap();
        assert_eq!(quota_usage(tree, top), (7, 1));

        tree.stage_growth(file, 0, true).unwrap();
        tree.reap(file).unwrap();
        assert_eq!(quota_usage(tree, top), (0, 0));
        assert_sound(tree);
    });
}
