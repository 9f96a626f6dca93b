//! Tests of content records, staged rows, dirty marks and events.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use cairnfs_base::types::{BackendId, FileKind, Ino, cid};

use super::super::{
    Change, ContentCommit, ContentRecord, CopyRecord, CopyState, EventKind, EventRecord, MarkToken,
    MemoryEngine, MetadataError, Namespace, PinState, StagedRecord, VerifyMethod,
};
use super::{assert_sound, at, embedded, name, node, on_both_engines, tree_over};

fn create_file(tree: &Namespace, text: &str) -> Ino {
    tree.create(Ino::ROOT, &name(text), &node(FileKind::File)).unwrap().ino
}

fn copy(backend: &str, state: CopyState) -> CopyRecord {
    CopyRecord {
        backend: backend.parse::<BackendId>().unwrap(),
        state,
        at: at(4),
        method: VerifyMethod::Written,
    }
}

pub(super) fn commit(ino: Ino, version: u64, n: u8) -> ContentCommit {
    let record = ContentRecord {
        size: 10,
        tsize: 10,
        blocks: 1,
        refs: 0,
        profile: "unixfs-v1-2025".into(),
        min: 1,
        target: 2,
        max: 3,
        pin: PinState::BelowTarget,
        copies: vec![copy("local", CopyState::Verified)],
        holes: 0,
        policies: Vec::new(),
        created_s: 0,
        accessed_s: 0,
        ignored_refs: 0,
    };

    let root = Some(cid::of_raw(&[n]));
    ContentCommit {
        shared: false,
        ino,
        version,
        root,
        record,
        enqueue: true,
        size: 10,
        mtime: at(9),
    }
}

fn event(n: i64) -> EventRecord {
    EventRecord::new(at(n), EventKind::Mount, n.to_string())
}

/// The changes that the next checkpoint would write.
struct Delta {
    rows: Vec<Change>,
    /// The numbers of the events.
    events: Vec<u64>,
    token: MarkToken,
}

fn delta(tree: &Namespace) -> Delta {
    let mut rows = Vec::new();
    let mut events = Vec::new();
    let token = tree.snapshot_rows(true, &mut |change| {
        match change {
            Change::Event(number, _) => events.push(number),
            row => rows.push(row),
        }
        Ok(())
    });
    Delta { rows, events, token: token.unwrap() }
}

#[test]
fn content_commit_enqueues_replication_atomically() {
    on_both_engines(|tree| {
        let a = create_file(tree, "a");
        let b = create_file(tree, "b");
        assert_eq!(tree.commit_contents(&[commit(a, 0, 1), commit(b, 0, 1)]).unwrap(), [true; 2]);

        let root = cid::of_raw(&[1]);
        assert_eq!(tree.content(&root).unwrap().unwrap().refs, 2);
        assert_eq!(tree.queue_page(None, 9).unwrap().len(), 1);

        let stats = tree.stats();
        assert_eq!((stats.pins, stats.queued, stats.bytes), (1, 1, 20));
        assert_eq!(stats.backends[&BackendId::local()], (1, 10));

        tree.commit_contents(&[commit(a, 1, 2), commit(b, 1, 2)]).unwrap();
        assert_eq!(tree.content(&root).unwrap().unwrap().refs, 0, "the row stays until GC");
        let queued = tree.queue_page(None, 9).unwrap();
        assert_eq!(queued.iter().map(|(root, _)| *root).collect::<Vec<_>>(), [cid::of_raw(&[2])]);
        assert_eq!((tree.stats().pins, tree.stats().queued), (1, 1));
        assert_sound(tree);
    });
}

#[test]
fn rewriting_content_restores_lost_local_copy() {
    on_both_engines(|tree| {
        let a = create_file(tree, "a");
        let b = create_file(tree, "b");
        tree.commit_contents(&[commit(a, 0, 1)]).unwrap();

        let root = cid::of_raw(&[1]);
        let lose_local_copy = &mut |_: &_, record: &mut ContentRecord, _: &mut Option<_>| {
            record.copies = vec![copy("local", CopyState::Lost), copy("far", CopyState::Claimed)];
        };
        tree.update_contents(&[root], lose_local_copy).unwrap();

        tree.commit_contents(&[commit(b, 0, 1)]).unwrap();

        let copies = tree.content(&root).unwrap().unwrap().copies;
        let expected = [copy("local", CopyState::Verified), copy("far", CopyState::Claimed)];
        assert_eq!(copies, expected);
        assert_sound(tree);
    });
}

#[test]
fn raised_policy_applies_to_unchanged_content() {
    on_both_engines(|tree| {
        let a = create_file(tree, "a");
        tree.commit_contents(&[commit(a, 0, 1)]).unwrap();
        let root = cid::of_raw(&[1]);
        let mark_replicated = &mut |_: &_, record: &mut ContentRecord, row: &mut Option<_>| {
            record.pin = PinState::AtTarget;
            *row = None;
        };
        tree.update_contents(&[root], mark_replicated).unwrap();

        let mut raised = commit(a, 1, 1);
        raised.record.target = 4;
        raised.record.max = 6;
        tree.commit_contents(&[raised]).unwrap();

        let record = tree.content(&root).unwrap().unwrap();
        assert_eq!((record.refs, record.target, record.pin), (1, 4, PinState::BelowTarget));
        assert_eq!(tree.stats().queued, 1);
    });
}

#[test]
fn content_update_cannot_change_refcount() {
    on_both_engines(|tree| {
        let a = create_file(tree, "a");
        tree.commit_contents(&[commit(a, 0, 1)]).unwrap();

        let tamper = &mut |_: &_, record: &mut ContentRecord, _: &mut Option<_>| record.refs = 7;
        tree.update_contents(&[cid::of_raw(&[1])], tamper).unwrap();
        assert_sound(tree);
    });
}

fn staged(pages: &[(u64, u8)]) -> StagedRecord {
    let pages = pages.iter().map(|(leaf, n)| (*leaf, vec![*n; 32])).collect();
    StagedRecord { size: 5 << 20, base: None, base_size: 0, mtime: at(5), pages }
}

#[test]
fn staged_pages_are_updated_and_cleared_on_commit() {
    on_both_engines(|tree| {
        let a = create_file(tree, "a");
        let b = create_file(tree, "b");
        tree.staging.put_staged(b, &staged(&[(7, 7)])).unwrap();
        tree.staging.put_staged(a, &staged(&[(0, 1), (300, 2)])).unwrap();
        tree.staging.put_staged_pages(a, &staged(&[(300, 3), (2, 4)])).unwrap();
        let expected = (a, staged(&[(0, 1), (2, 4), (300, 3)]));
        assert_eq!(tree.staged().unwrap(), [expected, (b, staged(&[(7, 7)]))]);

        tree.staging.put_staged(a, &staged(&[(2, 4)])).unwrap();
        assert_eq!(tree.staged().unwrap()[0], (a, staged(&[(2, 4)])));

        tree.commit_contents(&[commit(a, 0, 1)]).unwrap();
        tree.staging.delete_staged(b).unwrap();
        assert!(tree.staged().unwrap().is_empty());

        let missing_inode = tree.staging.put_staged(Ino(99), &staged(&[]));
        assert!(matches!(missing_inode, Err(MetadataError::NotFound)));
        assert_sound(tree);
    });
}

#[test]
fn row_changed_during_checkpoint_is_in_next_one() {
    on_both_engines(|tree| {
        let a = create_file(tree, "a");
        let Delta { rows, token, .. } = delta(tree);
        assert_eq!(rows.len(), 3, "root, name, inode: {rows:?}");

        tree.set_xattr(a, b"user.x", b"1", (false, false), at(7)).unwrap();
        tree.clear_marks(&token).unwrap();

        let Delta { rows, .. } = delta(tree);
        assert_eq!(rows.len(), 2, "{rows:?}");
        assert!(rows.contains(&Change::Xattr(a, b"user.x".to_vec(), Some(b"1".to_vec()))));
    });
}

#[test]
fn failed_checkpoint_carries_rows_over_once() {
    on_both_engines(|tree| {
        let a = create_file(tree, "a");

        for _ in 0..3 {
            let _failed = delta(tree);
            tree.set_xattr(a, b"user.x", b"1", (false, false), at(7)).unwrap();
        }

        let Delta { rows, .. } = delta(tree);
        assert_eq!(rows.len(), 4, "root, name, inode, xattr: {rows:?}");
    });
}

#[test]
fn a_visitor_that_fails_is_not_called_again() {
    on_both_engines(|tree| {
        create_file(tree, "a");
        for only_marked in [true, false] {
            let mut calls = 0;
            let failed = tree.snapshot_rows(only_marked, &mut |_| {
                calls += 1;
                Err(MetadataError::NoSpace)
            });
            assert!(matches!(failed, Err(MetadataError::NoSpace)));
            assert_eq!(calls, 1);
        }
    });
}

#[test]
fn dirty_marks_survive_restart_and_clock_change() {
    let dir = tempfile::tempdir().unwrap();
    let tree = tree_over(embedded(dir.path()));
    create_file(&tree, "a");
    drop(tree);

    let early = Namespace::open(embedded(dir.path()), at(-1_000_000)).unwrap();
    create_file(&early, "b");
    let Delta { rows, token, .. } = delta(&early);
    assert_eq!(rows.len(), 5);
    early.clear_marks(&token).unwrap();
    drop(early);

    let late = tree_over(embedded(dir.path()));
    assert!(!late.has_marks().unwrap());
    create_file(&late, "c");
    assert_eq!(late.marks.mark_count().unwrap(), 3);
}

#[test]
fn events_are_taken_once_and_numbers_not_reused() {
    let dir = tempfile::tempdir().unwrap();
    let mut numbers = Vec::new();
    for session in 0..3 {
        let tree = tree_over(embedded(dir.path()));
        tree.append_event(&event(session)).unwrap();
        let Delta { events, token, .. } = delta(&tree);

        tree.append_event(&event(100 + session)).unwrap();
        tree.clear_marks(&token).unwrap();
        let Delta { events: later, token, .. } = delta(&tree);
        assert_eq!((events.len(), later.len()), (1, 1));

        numbers.extend(events.into_iter().chain(later));
        tree.clear_marks(&token).unwrap();
        assert!(!tree.has_marks().unwrap());
    }
    assert!(numbers.is_sorted_by(|a, b| a < b), "{numbers:?}");
}

#[test]
fn untaken_events_are_bounded_keeping_newest() {
    let tree = tree_over(Arc::new(MemoryEngine::default()));
    let batch: Vec<EventRecord> = (0..7000).map(event).collect();
    let dropped: u64 = (0..10).map(|_| tree.append_events(&batch).unwrap()).sum();
    assert_eq!(dropped, 70_000 - 65_536);

    let Delta { events, token, .. } = delta(&tree);
    assert_eq!((events.len(), events.last()), (65_536, Some(&70_000)));

    tree.clear_marks(&token).unwrap();
    assert!(delta(&tree).events.is_empty());
}

#[test]
fn writes_cannot_starve_mark_clearing() {
    on_both_engines(|tree| {
        let stop = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| {
                let mut n = 0;
                while !stop.load(Ordering::Relaxed) {
                    create_file(tree, &format!("busy{n}"));
                    n += 1;
                }
            });

            for _ in 0..10 {
                let Delta { token, .. } = delta(tree);
                tree.clear_marks(&token).unwrap();
            }
            stop.store(true, Ordering::Relaxed);
        });
        assert_sound(tree);
    });
}
