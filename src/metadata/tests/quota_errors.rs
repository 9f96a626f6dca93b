//! Quota tests with a failing or stalled engine, and with damaged rows.

use std::sync::Arc;

use cairnfs_base::types::{FileKind, Ino};

use super::super::{MetadataError, Namespace, QuotaLimits, keys};
use super::quotas::{create, quota_usage};
use super::rows::commit;
use super::{assert_sound, at, name, node, on_both_engines, tree_over};
use crate::{FailingEngine, Fails};

fn inode_limit(limit: u64) -> QuotaLimits {
    QuotaLimits { bytes: None, inodes: Some(limit) }
}

/// Creates `top/inner/file`.
fn small_tree(tree: &Namespace) -> (Ino, Ino, Ino) {
    let top = create(tree, Ino::ROOT, "top", FileKind::Directory);
    let inner = create(tree, top, "inner", FileKind::Directory);
    let file = create(tree, inner, "file", FileKind::File);
    (top, inner, file)
}

fn delete_row(tree: &Namespace, key: &[u8]) {
    let mut tx = tree.engine().begin().unwrap();
    tx.delete(key);
    tx.commit().unwrap();
}

#[test]
fn failed_quota_count_is_rolled_back_or_retried() {
    for case in 0..4 {
        for permanent in [false, true] {
            let engine = Arc::new(FailingEngine::default());
            let tree = tree_over(engine.clone());
            let (top, inner, file) = small_tree(&tree);
            let fails = match case {
                0 => Fails::Commit(0),
                1 => Fails::Snapshot,
                2 => Fails::Read(keys::inode(inner)),
                _ => Fails::Commit(1),
            };

            // These bytes were written before the quota was set.
            let set_quota = |limit| {
                let mut stage = || tree.stage_growth(file, 5, true);
                tree.set_quota(top, inode_limit(limit), at(1), &mut stage)
            };
            engine.fail(fails.clone(), permanent);
            let error = set_quota(3).unwrap_err();
            assert!(matches!(error, MetadataError::Storage(_)), "{fails:?}: {error}");

            engine.heal();
            let quotas_left = tree.quota_meter.quotas_below(Ino::ROOT).unwrap().len();
            let is_stuck = permanent && fails == Fails::Commit(1);
            assert_eq!(quotas_left, usize::from(is_stuck), "{fails:?}, permanent: {permanent}");

            for n in 0..2 {
                create(&tree, inner, &format!("between{n}"), FileKind::File);
            }
            set_quota(3).unwrap();
            assert_eq!(quota_usage(&tree, top), (5, 4), "{fails:?}, permanent: {permanent}");

            let refused = tree.create(inner, &name("more"), &node(FileKind::File)).unwrap_err();
            assert!(matches!(refused, MetadataError::QuotaExceeded(full) if full == top));

            tree.stage_growth(file, 0, true).unwrap();
            assert_eq!(quota_usage(&tree, top), (0, 4));
            assert_sound(&tree);
        }
    }
}

#[test]
fn quota_count_read_error_stores_nothing() {
    let engine = Arc::new(FailingEngine::default());
    let tree = tree_over(engine.clone());
    let (top, inner, _) = small_tree(&tree);
    tree.set_quota(top, inode_limit(9), at(1), &mut || Ok(())).unwrap();

    engine.fail(Fails::Read(keys::inode(inner)), false);
    let error = tree.quota.recount_quotas().unwrap_err();

    assert!(matches!(error, MetadataError::Storage(_)), "{error}");
    assert_eq!(quota_usage(&tree, top), (0, 2));
    assert_sound(&tree);
}

#[test]
fn missing_parent_reports_corruption_without_hanging() {
    on_both_engines(|tree| {
        let (top, inner, file) = small_tree(tree);
        tree.set_quota(top, inode_limit(9), at(1), &mut || Ok(())).unwrap();
        delete_row(tree, &keys::inode(inner));

        for forced in [false, true] {
            let error = tree.stage_growth(file, 5, forced).unwrap_err();
            assert!(matches!(error, MetadataError::Damaged { .. }), "{error}");
        }

        let error = tree.commit_contents(&[commit(file, 0, 1)]).unwrap_err();
        assert!(matches!(error, MetadataError::Damaged { .. }), "{error}");
        assert_eq!(quota_usage(tree, top).0, 0);
    });
}

#[test]
fn rejected_file_commit_reports_cause_and_rolls_back() {
    on_both_engines(|tree| {
        let (top, _, file) = small_tree(tree);
        let byte_limit = QuotaLimits { bytes: Some(9), inodes: None };
        tree.set_quota(top, byte_limit, at(1), &mut || Ok(())).unwrap();

        let stats = tree.stats();
        let row = tree.inode(file).unwrap();
        let refused = tree.commit_contents(&[commit(file, 0, 1)]).unwrap_err();
        assert!(matches!(refused, MetadataError::QuotaExceeded(full) if full == top), "{refused}");
        assert_eq!((tree.stats(), tree.inode(file).unwrap()), (stats, row));
        assert_eq!(quota_usage(tree, top), (0, 2));
        assert!(tree.contents_page(None, 9).unwrap().is_empty());
        assert!(tree.queue_page(None, 9).unwrap().is_empty());
        assert_sound(tree);

        tree.set_quota(top, QuotaLimits::default(), at(1), &mut || Ok(())).unwrap();
        assert_eq!(tree.commit_contents(&[commit(file, 0, 1)]).unwrap(), [true]);
        assert_eq!(quota_usage(tree, top), (10, 2));
    });
}

#[test]
fn waiting_for_engine_holds_no_lock() {
    let engine = Arc::new(FailingEngine::default());
    let tree = tree_over(engine.clone());
    let (top, inner, file) = small_tree(&tree);
    tree.set_quota(top, inode_limit(9), at(1), &mut || Ok(())).unwrap();

    engine.behind(true);
    std::thread::scope(|scope| {
        scope.spawn(|| create(&tree, inner, "more", FileKind::File));
        scope.spawn(|| tree.unlink(inner, &name("file"), at(2)).unwrap());
        scope.spawn(|| tree.remove_quota(inner, at(2)).unwrap_err());
        engine.wait_for_waiting(3);

        // Operations that need the commit, quota or inode number lock are not blocked.
        assert_eq!(tree.stats().files, 1);
        tree.stage_growth(file, 5, false).unwrap();
        assert_eq!(quota_usage(&tree, top), (5, 2));

        let mut rows = 0;
        tree.snapshot_rows(true, &mut |_| {
            rows += 1;
            Ok(())
        })
        .unwrap();
        assert!(rows > 0);

        engine.behind(false);
    });

    tree.stage_growth(file, 0, true).unwrap();
    assert_eq!(quota_usage(&tree, top), (0, 3));
    assert_sound(&tree);
}
