//! Tests of the pin indexes: listings, their cost, and the refusal of a format without them.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;

use cairnfs_base::types::{BackendId, Cid, FileKind, Ino, Timestamp, cid};

use super::super::{
    BackendRecord, Change, Commit, ContentCommit, ContentRecord, CopyRecord, CopyState, Engine,
    MemoryEngine, MetadataError, Namespace, PinOrder, PinState, QueueRecord, VerifyMethod, keys,
};
use super::{assert_sound, at, embedded, name, node, on_both_engines, tree_over};

fn copy(backend: &str, state: CopyState) -> CopyRecord {
    CopyRecord { backend: backend.parse().unwrap(), state, at: at(9), method: VerifyMethod::None }
}

fn record(pin: PinState, copies: Vec<CopyRecord>) -> ContentRecord {
    ContentRecord {
        size: 5,
        tsize: 5,
        blocks: 1,
        refs: 0,
        profile: String::new(),
        min: 2,
        target: 3,
        max: 4,
        pin,
        copies,
        holes: 0,
        policies: Vec::new(),
        created_s: 40,
        accessed_s: 0,
        ignored_refs: 0,
    }
}

/// Creates a file with content.
fn add_file(tree: &Namespace, text: &str, record: ContentRecord, enqueue: bool) -> (Ino, Cid) {
    let ino = tree.create(Ino::ROOT, &name(text), &node(FileKind::File)).unwrap().ino;
    let root = cid::of_raw(text.as_bytes());
    let commit = ContentCommit {
        shared: false,
        ino,
        version: 0,
        root: Some(root),
        record,
        enqueue,
        size: 5,
        mtime: at(30),
    };
    assert_eq!(tree.commit_contents(&[commit]).unwrap(), [true]);
    (ino, root)
}

/// Creates pins of every kind: in each state, queued or not, with bad replicas, and unlinked.
fn sample(tree: &Namespace) {
    use CopyState::{Claimed, Corrupt, Lost, Verified};

    let local = || copy("local", Verified);
    add_file(tree, "new", record(PinState::BelowMin, vec![local()]), true);
    add_file(tree, "alone", record(PinState::BelowMin, vec![local()]), false);
    let two = vec![local(), copy("b", Claimed)];
    add_file(tree, "short", record(PinState::BelowTarget, two), true);
    let bad = vec![local(), copy("b", Corrupt), copy("c", Lost), copy("d", Verified)];
    add_file(tree, "damaged", record(PinState::AtTarget, bad), false);

    let many = vec![local(), copy("b", Verified), copy("c", Verified), copy("d", Verified)];
    let (_, root) = add_file(tree, "many", record(PinState::OverMax, many.clone()), false);
    tree.update_contents(&[root], &mut |_, _, row| {
        *row = Some(QueueRecord {
            attempts: 3,
            not_before: at(99),
            last_error: "d: no".into(),
            ..QueueRecord::new(at(20))
        });
    })
    .unwrap();

    add_file(tree, "good", record(PinState::AtTarget, many), false);
    add_file(tree, "gone", record(PinState::BelowMin, vec![copy("b", Lost)]), true);
    tree.unlink(Ino::ROOT, &name("gone"), at(31)).unwrap();
}

/// Loads a format 4 tree from a golden file of length-prefixed keys and values.
fn format_4_engine() -> Arc<dyn Engine> {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/golden/tree-4");
    let bytes = std::fs::read(path).unwrap();
    let mut rest = bytes.as_slice();
    let mut next_field = || {
        let (length, tail) = rest.split_first_chunk::<4>()?;
        let (field, tail) = tail.split_at(u32::from_be_bytes(*length) as usize);
        rest = tail;
        Some(field)
    };

    let engine = MemoryEngine::default();
    let mut tx = engine.begin().unwrap();
    while let Some(key) = next_field() {
        tx.put(key, next_field().unwrap());
    }
    assert_eq!(tx.commit().unwrap(), Commit::Done);
    Arc::new(engine)
}

fn keys_of(tree: &Namespace, table: u8) -> Vec<Vec<u8>> {
    let mut found = Vec::new();
    let mut keep = |key: &[u8], _: &[u8]| {
        found.push(key.to_vec());
        ControlFlow::Continue(())
    };
    tree.engine().snapshot().unwrap().scan(&[table], &[table + 1], &mut keep).unwrap();
    found
}

fn put(tree: &Namespace, key: &[u8], value: &[u8]) {
    let mut tx = tree.engine().begin().unwrap();
    tx.put(key, value);
    assert_eq!(tx.commit().unwrap(), Commit::Done);
}

#[test]
fn unreleased_format_is_refused_untouched() {
    let engine = format_4_engine();
    let rows = || {
        let mut found = Vec::new();
        let mut keep = |key: &[u8], value: &[u8]| {
            found.push((key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        };
        engine.snapshot().unwrap().scan(&[0], &[u8::MAX], &mut keep).unwrap();
        found
    };
    let before = rows();

    let error = Namespace::open(Arc::clone(&engine), at(1)).err().unwrap();
    assert!(error.to_string().contains("format 4, which predates the first release"), "{error}");
    assert_eq!(rows(), before);
}

/// Collects all pages of a listing, and asserts each page's bounds.
fn list_pins(
    tree: &Namespace,
    order: &PinOrder,
    limit: usize,
    scan_limit: usize,
    wanted: &mut dyn FnMut(&Cid, &ContentRecord) -> bool,
) -> Vec<Cid> {
    let mut after = None;
    let mut found = Vec::new();
    loop {
        let page = tree.pins_page(order, after.as_deref(), (limit, scan_limit), wanted).unwrap();
        assert!(page.pins.len() <= limit && page.examined <= scan_limit, "{page:?}");
        found.extend(page.pins.iter().map(|pin| pin.root));
        let Some(next) = page.next else { return found };
        assert!(
            order.has(&next) && after.is_none_or(|after| next > after),
            "the cursor did not advance"
        );
        after = Some(next);
    }
}

#[test]
fn listing_is_independent_of_page_size() {
    on_both_engines(|tree| {
        sample(tree);
        let root = |text: &str| cid::of_raw(text.as_bytes());
        let list = |order: &PinOrder| {
            let single_page = list_pins(tree, order, 100, 100, &mut |_, _| true);
            for (limit, scan_limit) in [(1, 1), (1, 100), (2, 3), (100, 1)] {
                assert_eq!(
                    list_pins(tree, order, limit, scan_limit, &mut |_, _| true),
                    single_page,
                    "{order:?}"
                );
            }
            single_page
        };

        let all_pins = list(&PinOrder::all());
        assert_eq!(all_pins.len() as u64, tree.stats().pins);

        let below_min = list(&PinOrder::InState(PinState::BelowMin));
        // At equal risk the older pin sorts first. Without a queue row, its age is that of its
        // content.
        assert_eq!(below_min, [root("gone"), root("new"), root("alone")]);
        assert_eq!(list(&PinOrder::InState(PinState::BelowTarget)), [root("short")]);
        assert_eq!(list(&PinOrder::InState(PinState::AtTarget)), []);

        let waiting = list(&PinOrder::Waiting);

        // Ordered by verified replicas, then by age. Fully replicated pins sort last.
        let mut tied = [root("new"), root("short")];
        tied.sort_by_key(Cid::to_bytes);
        assert_eq!(waiting, [root("gone"), tied[0], tied[1], root("many")]);

        let mut after = None;
        let mut visited_keys = Vec::new();
        while let Some((key, _)) = tree.waiting_page(after.as_deref()).unwrap().first().cloned() {
            assert!(PinOrder::Waiting.has(&key));
            visited_keys.push(key.clone());
            after = Some(key);
        }
        assert_eq!(visited_keys.len(), waiting.len());

        let page = tree.waiting_page(None).unwrap();
        assert_eq!(page.iter().map(|(_, root)| *root).collect::<Vec<_>>(), waiting);
        assert_eq!(list(&PinOrder::ByRisk), [waiting, vec![root("alone")]].concat());

        let damaged = |state, id: Option<&str>| {
            list(&PinOrder::Damaged(state, id.map(|id| id.parse().unwrap())))
        };
        assert_eq!(damaged(CopyState::Corrupt, None), [root("damaged")]);
        assert_eq!(damaged(CopyState::Corrupt, Some("b")), [root("damaged")]);
        assert_eq!(damaged(CopyState::Corrupt, Some("c")), []);
        assert_eq!(damaged(CopyState::Lost, None), [root("gone"), root("damaged")]);

        // All pins have the same size and age.
        let mut tied = all_pins.clone();
        tied.sort_by_key(Cid::to_bytes);
        let by_size_and_age =
            |sizes, times| (list(&PinOrder::BySize(sizes)), list(&PinOrder::ByAge(times)));
        assert_eq!(
            by_size_and_age(0..=u64::MAX, i64::MIN..=i64::MAX),
            (tied.clone(), tied.clone())
        );
        assert_eq!(by_size_and_age(5..=5, 40..=40), (tied.clone(), tied));
        assert_eq!(by_size_and_age(6..=9, 41..=99), (vec![], vec![]));
        assert_eq!(by_size_and_age(0..=4, -40..=39), (vec![], vec![]));

        // Includes good and bad replicas, but not released ones.
        let mut pins_on_d = [root("damaged"), root("many"), root("good")];
        pins_on_d.sort_by_key(Cid::to_bytes);
        let held = || list(&PinOrder::At("d".parse().unwrap()));
        assert_eq!(held(), pins_on_d);

        tree.update_contents(&pins_on_d[..1], &mut |_, record, _| {
            let copies = record.copies.iter_mut().filter(|copy| copy.backend.as_str() == "d");
            copies.for_each(|copy| copy.state = CopyState::Released);
        })
        .unwrap();
        assert_eq!(held(), pins_on_d[1..]);
        assert_sound(tree);
    });
}

#[test]
fn queue_is_ordered_by_verified_copies_then_age() {
    on_both_engines(|tree| {
        use CopyState::{Claimed, Verified};

        let mut roots = Vec::new();
        for (n, verified) in [(1, 2), (2, 1), (3, 1), (4, 0)] {
            let mut copies = vec![copy("local", Claimed), copy("b", Claimed), copy("c", Claimed)];
            copies.iter_mut().take(verified).for_each(|copy| copy.state = Verified);
            let record = ContentRecord {
                created_s: 100 - n,
                target: 4,
                ..record(PinState::BelowTarget, copies)
            };
            let (_, root) = add_file(tree, &n.to_string(), record, true);
            roots.push(root);
        }

        let waiting =
            |tree: &Namespace| list_pins(tree, &PinOrder::Waiting, 9, 9, &mut |_, _| true);
        // `since` is the commit time, not the file's mtime.
        assert_eq!(tree.queue_row(&roots[0]).unwrap().unwrap().since.seconds, 99);
        assert_eq!(waiting(tree), [roots[3], roots[2], roots[1], roots[0]]);

        // The replication layer supplies the count of valid verified replicas.
        tree.update_contents(&roots[..1], &mut |_, _, row| {
            if let Some(row) = row {
                row.verified = 0;
            }
        })
        .unwrap();
        assert_eq!(waiting(tree), [roots[3], roots[0], roots[2], roots[1]]);
        assert_sound(tree);
    });
}

/// Counts the verified and the claimed copies that each location has since it became trusted.
/// `trust_times[n]` is that time for the backend `b{n}`.
fn count_trusted(tree: &Namespace, trust_times: &[Timestamp]) -> BTreeMap<BackendId, (u64, u64)> {
    let mut counted: BTreeMap<BackendId, (u64, u64)> = BTreeMap::new();
    tree.each_content(&mut |_, record| {
        for copy in record.good_copies().filter(|_| record.refs > 0) {
            let n: usize = copy.backend.as_str()[1..].parse().unwrap_or(usize::MAX);
            if copy.at >= trust_times.get(n).copied().unwrap_or_default() {
                let (verified, claimed) = counted.entry(copy.backend.clone()).or_default();
                if copy.state == CopyState::Verified {
                    *verified += 1;
                } else {
                    *claimed += 1;
                }
            }
        }
        ControlFlow::Continue(())
    })
    .unwrap();
    counted
}

#[test]
fn copy_counts_match_full_scan() {
    on_both_engines(|tree| {
        let seed = cairnfs_base::runtime::test_seed();
        println!("seed {seed}");
        let mut random = fastrand::Rng::with_seed(seed);
        let mut files = Vec::new();
        let mut now = 10;
        let mut trust_times = [at(0), at(0), at(0)];
        let states = [
            CopyState::Claimed,
            CopyState::Verified,
            CopyState::Corrupt,
            CopyState::Lost,
            CopyState::Released,
        ];

        let random_copy = |random: &mut fastrand::Rng, now: i64| {
            let state = states[random.usize(..states.len())];
            CopyRecord { at: at(now), ..copy(&format!("b{}", random.u8(0..3)), state) }
        };

        for step in 0..300u32 {
            now += random.i64(0..3);
            match random.u8(0..10) {
                0..=3 => {
                    let copies =
                        vec![random_copy(&mut random, now), copy("local", CopyState::Verified)];
                    let record = record(PinState::BelowTarget, copies);
                    let (_, root) = add_file(tree, &step.to_string(), record, true);
                    files.push(root);
                }
                4..=7 if !files.is_empty() => {
                    let new = random_copy(&mut random, now);
                    let root = files[random.usize(..files.len())];
                    tree.update_contents(&[root], &mut |_, record, _| {
                        record.copies.retain(|copy| copy.backend != new.backend);
                        record.copies.push(new.clone());
                    })
                    .unwrap();
                }
                8 if step > 20 => {
                    let number = random.u32(0..step);
                    let unlinked = tree.unlink(Ino::ROOT, &name(&number.to_string()), at(now));
                    // The name may not exist.
                    assert!(
                        matches!(unlinked, Ok(_) | Err(MetadataError::NotFound)),
                        "{unlinked:?}"
                    );
                }
                _ => {
                    // The backend returns after a long outage.
                    now += 1;
                    let n = random.usize(0..3);
                    trust_times[n] = at(now);
                    let record = BackendRecord { trusted_since: at(now), ..Default::default() };
                    tree.set_backend_record(&format!("b{n}").parse().unwrap(), Some(&record))
                        .unwrap();
                }
            }
        }

        assert_eq!(tree.stats().trusted, count_trusted(tree, &trust_times), "seed {seed}");
        assert_sound(tree);

        let reopened = Namespace::open(Arc::clone(tree.engine()), at(now)).unwrap();
        assert_eq!(reopened.stats(), tree.stats());
    });
}

#[test]
fn page_respects_scan_limit() {
    on_both_engines(|tree| {
        let good = || record(PinState::AtTarget, vec![copy("local", CopyState::Verified)]);
        for n in 0..300u32 {
            add_file(tree, &n.to_string(), good(), false);
        }

        let copies = vec![copy("b", CopyState::Verified)];
        let (_, rare) = add_file(tree, "rare", record(PinState::BelowMin, copies), false);

        // An indexed query finds one pin among 301 by examining one row. Other filters examine up
        // to the page limit.
        let page = |order: &PinOrder, wanted: &mut dyn FnMut(&Cid, &ContentRecord) -> bool| {
            tree.pins_page(order, None, (100, 50), wanted).unwrap()
        };
        let found = page(&PinOrder::InState(PinState::BelowMin), &mut |_, _| true);
        assert_eq!((found.pins[0].root, found.examined, found.next), (rare, 1, None));

        let found = page(&PinOrder::At("b".parse().unwrap()), &mut |_, _| true);
        assert_eq!((found.pins[0].root, found.examined, found.next), (rare, 1, None));

        let found = page(&PinOrder::all(), &mut |_, record| record.size == 0);
        assert_eq!((found.pins.len(), found.examined), (0, 50));
        assert!(found.next.is_some());

        let mut wanted = |root: &Cid, _: &ContentRecord| *root == rare;
        assert_eq!(list_pins(tree, &PinOrder::all(), 100, 50, &mut wanted), [rare]);

        // A CID range examines only the rows in that range.
        let bytes = rare.to_bytes();
        let order = PinOrder::ByCid(bytes[..6].to_vec(), keys::end_of(&bytes[..6]));
        let found = page(&order, &mut |_, _| true);
        assert_eq!((found.pins[0].root, found.next), (rare, None));
        assert!(found.examined < 3);
    });
}

#[test]
fn fsck_repairs_pin_indexes() {
    // Each closure deletes an index row, or adds one that belongs to no pin.
    let damages: [fn(&Namespace); 6] = [
        |tree: &Namespace| {
            let mut key = keys_of(tree, keys::SORTED)[0].clone();
            key[1] += 1;
            put(tree, &key, &[]);
        },
        |tree: &Namespace| {
            let mut key = keys_of(tree, keys::HELD)[0].clone();
            key[1] = b'z';
            put(tree, &key, &[]);
        },
        |tree: &Namespace| {
            let key = keys_of(tree, keys::AT_RISK)[0].clone();
            let mut tx = tree.engine().begin().unwrap();
            tx.delete(&key);
            tx.commit().unwrap();
        },
        |tree: &Namespace| {
            let mut key = keys_of(tree, keys::AT_RISK)[0].clone();
            key[3] += 1;
            put(tree, &key, &[]);
        },
        |tree: &Namespace| {
            let mut key = keys_of(tree, keys::DAMAGED)[0].clone();
            key[2] = b'z';
            put(tree, &key, &[]);
        },
        |tree: &Namespace| put(tree, &[keys::DAMAGED, 2, b'x'], &[]),
    ];

    for damage in damages {
        let tree = tree_over(Arc::new(MemoryEngine::default()));
        sample(&tree);
        damage(&tree);

        assert!(tree.check(true, &mut |_| ()).unwrap() > 0);
        assert_sound(&tree);
    }
}

#[test]
fn loaded_contents_are_evaluated_once_and_stay_clean() {
    const COUNT: u64 = 41_000;

    let dir = tempfile::tempdir().unwrap();
    let tree = tree_over(embedded(dir.path()));
    let marks = tree.marks.mark_count().unwrap();

    let root = |number: u64| cid::of_raw(&number.to_be_bytes());
    let loaded = ContentRecord { refs: 1, ..record(PinState::BelowTarget, Vec::new()) };
    let mut rows = (0..COUNT).map(|n| Ok(Change::Content(root(n), Some(loaded.clone()))));
    tree.load_rows(&mut rows).unwrap();

    let already_queued: Vec<Cid> = (0..500).map(root).collect();
    tree.update_contents(&already_queued, &mut |_, _, row| *row = Some(QueueRecord::new(at(1))))
        .unwrap();

    let mut evaluated = 0;
    let mut found_queued = 0;
    let count = tree.update_loaded_contents(&mut |_, record, row| {
        evaluated += 1;
        found_queued += usize::from(row.replace(QueueRecord::new(at(2))).is_some());
        record.pin = PinState::BelowMin;
    });
    assert_eq!((count.unwrap(), evaluated, found_queued), (COUNT, COUNT, already_queued.len()));
    drop(tree);

    let tree = tree_over(embedded(dir.path()));
    assert_eq!((tree.stats().queued, tree.stats().pins_by_state), (COUNT, [COUNT, 0, 0, 0]));
    assert_eq!(tree.queue_page(None, usize::MAX).unwrap().len() as u64, COUNT);
    assert_eq!(tree.marks.mark_count().unwrap(), marks);
}
