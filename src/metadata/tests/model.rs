//! Model-based tests on both engines. They compare random operations with a simple POSIX model,
//! deltas taken at random points with the full state, and a recovered tree with the original.

mod operations;
mod posix;
mod rows;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cairnfs_base::types::{FileKind, Ino, Name, cid};
use proptest::prelude::*;

use self::operations::{Op, apply, op};
use self::posix::Model;
use self::rows::Rows;
use super::{assert_sound, embedded, tree_over};
use crate::namespace::limits::FIRST_COOKIE;
use crate::{MemoryEngine, MetadataError, Namespace};

fn check_against_model(tree: &Namespace, ops: &[Op]) {
    let mut model = Model::new();
    let mut replica = Rows::default();
    for (step, op) in ops.iter().enumerate() {
        apply(tree, &mut model, &mut replica, op, i64::try_from(step).unwrap() + 10);
    }
    assert_matches_model(tree, &model, true);
    assert_sound(tree);

    replica.take(tree, true);
    let mut full = Rows::default();
    full.take(tree, false);
    assert_eq!(replica, full, "the merged deltas differ from the full checkpoint");
    assert_eq!(tree.marks.mark_count().unwrap(), 0);
    assert!(!tree.has_marks().unwrap());

    let recovered = tree_over(Arc::new(MemoryEngine::default()));
    recovered.load_rows(&mut full.changes().into_iter().map(Ok)).unwrap();
    assert_matches_model(&recovered, &model, false);
    assert_sound(&recovered);

    let mut reloaded = Rows::default();
    reloaded.take(&recovered, false);
    assert_eq!(reloaded, full);

    let mut original_stats = tree.stats();
    let mut recovered_stats = recovered.stats();
    original_stats.queued = 0;
    recovered_stats.queued = 0;

    // `newest` still includes the check times of deleted replicas.
    let original_newest = std::mem::take(&mut original_stats.newest);
    for (id, at) in std::mem::take(&mut recovered_stats.newest) {
        assert!(original_newest.get(&id).is_some_and(|newest| *newest >= at), "{id}");
    }
    assert_eq!(original_stats, recovered_stats);
}

/// Compares a tree with the model. `is_live` is false for a tree that was loaded from a checkpoint.
fn assert_matches_model(tree: &Namespace, model: &Model, is_live: bool) {
    assert_quotas_match(tree, model, is_live);
    assert_inodes_match(tree, model);
    assert_references_match(tree, model);
    assert_counters_match(tree, model);
}

fn assert_quotas_match(tree: &Namespace, model: &Model, is_live: bool) {
    for (ino, limits) in model.quotas.iter().filter(|(ino, _)| !model.is_gone(**ino)) {
        let stored = tree.quotas_at(*ino).unwrap();
        let stored = stored.iter().find(|quota| quota.ino == *ino).unwrap();
        let (bytes, inodes) = model.usage(tree, *ino, is_live);
        let found = (stored.limits, stored.bytes.cast_signed(), stored.inodes.cast_signed());
        assert_eq!(found, (*limits, bytes.max(0), inodes), "quota of {ino}");
    }
}

fn assert_inodes_match(tree: &Namespace, model: &Model) {
    for ino in &model.known {
        let Some(node) = model.nodes.get(ino) else {
            assert!(matches!(tree.inode(*ino), Err(MetadataError::NotFound)));
            continue;
        };
        let row = tree.inode(*ino).unwrap();
        assert_eq!((row.kind, row.nlink), (node.kind, model.links(*ino)), "inode {ino}");
        assert_eq!((row.content, row.version), (node.content, node.version));

        let xattrs: Vec<Vec<u8>> = node.xattrs.keys().cloned().collect();
        assert_eq!(tree.tree.list_xattrs(*ino).unwrap(), xattrs);
        assert_eq!(row.has_xattrs, !xattrs.is_empty() || model.quotas.contains_key(ino));

        for (key, value) in &node.xattrs {
            assert_eq!(&tree.get_xattr(*ino, key).unwrap(), value);
        }

        if node.kind == FileKind::Directory {
            assert_eq!(row.entries, node.entries.len() as u64);
            assert_eq!(listing(tree, *ino, 2), node.entries);
        }

        if row.nlink > 0 && *ino != Ino::ROOT {
            let parents: BTreeSet<Ino> = tree.tree.parents(*ino).unwrap().into_iter().collect();
            assert_eq!(
                parents,
                model.linking_directories(*ino).into_iter().collect(),
                "parents of {ino}"
            );
        }
    }

    let orphans: Vec<Ino> = model.nodes.keys().copied().filter(|i| model.is_gone(*i)).collect();
    assert_eq!(tree.orphans().unwrap(), orphans);
}

fn assert_references_match(tree: &Namespace, model: &Model) {
    let mut refs: BTreeMap<Vec<u8>, u64> = BTreeMap::new();
    for root in model.nodes.values().filter_map(|node| node.content) {
        *refs.entry(root.to_bytes()).or_default() += 1;
    }
    for n in 1..4u8 {
        let root = cid::of_raw(&[n]);
        let stored = tree.content(&root).unwrap().map_or(0, |record| record.refs);
        assert_eq!(stored, refs.get(&root.to_bytes()).copied().unwrap_or(0), "refs of content {n}");
    }
}

fn assert_counters_match(tree: &Namespace, model: &Model) {
    let files = model.nodes.values().filter(|node| node.kind == FileKind::File);
    let bytes: u64 = files.clone().map(|node| node.size).sum();
    let stats = tree.stats();
    assert_eq!((stats.files, stats.bytes), (files.count() as u64, bytes));
    tree.repairer.recount().unwrap();
    assert_eq!(tree.stats(), stats, "counters drift from the rows");
}

/// Checks that a base read during concurrent changes, plus those changes, equals the final tree.
fn check_changes_during_base(tree: &Namespace, ops: &[Op]) {
    let mut model = Model::new();
    let mut replica = Rows::default();
    let mut full = Rows::default();
    let mut steps = ops.iter().filter(|op| !matches!(op, Op::Delta)).zip(10..);
    let mut apply_next = |count| {
        for (op, step) in steps.by_ref().take(count) {
            apply(tree, &mut model, &mut replica, op, step);
        }
    };
    apply_next(ops.len() / 3);

    let base = tree.snapshot_rows(false, &mut |change| {
        full.apply(change);
        apply_next(1);
        Ok(())
    });
    let base = base.unwrap();

    let mut add = |change| {
        full.apply(change);
        Ok(())
    };
    let end = tree.rows_since(&base, &mut add).unwrap();
    tree.clear_marks(&end).unwrap();
    assert!(!tree.has_marks().unwrap());

    let mut current = Rows::default();
    current.take(tree, false);
    assert_eq!(full, current);

    apply_next(usize::MAX);
    full.take(tree, true);
    current = Rows::default();
    current.take(tree, false);
    assert_eq!(full, current, "a later delta misses some changes");
}

/// Lists a directory page by page.
fn listing(tree: &Namespace, ino: Ino, limit: usize) -> BTreeMap<Name, Ino> {
    let mut after = 0;
    let mut found = BTreeMap::new();
    loop {
        let page = tree.read_directory(ino, after, limit).unwrap();
        for (name, dentry) in page.entries {
            assert!(dentry.cookie > after && dentry.cookie >= FIRST_COOKIE);
            after = dentry.cookie;
            assert_eq!(tree.lookup(ino, &name).unwrap(), dentry);
            assert!(found.insert(name, dentry.ino).is_none(), "duplicate directory entry");
        }

        if page.last {
            return found;
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, max_shrink_iters: 4096, ..ProptestConfig::default() })]
    #[test]
    fn memory_engine_matches_model(ops in prop::collection::vec(op(), 0..120)) {
        check_against_model(&tree_over(Arc::new(MemoryEngine::default())), &ops);
    }

    #[test]
    fn changes_during_base_are_captured_in_memory(ops in prop::collection::vec(op(), 0..120)) {
        check_changes_during_base(&tree_over(Arc::new(MemoryEngine::default())), &ops);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, max_shrink_iters: 256, ..ProptestConfig::default() })]
    #[test]
    fn embedded_engine_matches_model(ops in prop::collection::vec(op(), 0..120)) {
        let dir = tempfile::tempdir().unwrap();
        check_against_model(&tree_over(embedded(dir.path())), &ops);
    }

    #[test]
    fn changes_during_base_are_captured_on_disk(ops in prop::collection::vec(op(), 0..120)) {
        let dir = tempfile::tempdir().unwrap();
        check_changes_during_base(&tree_over(embedded(dir.path())), &ops);
    }
}
