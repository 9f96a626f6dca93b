//! Tests that every restore point shows the tree of its time, whatever happens afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cairnfs_base::runtime::test_seed;
use cairnfs_base::types::Name;
use cairnfs_base::types::{Cid, FileKind, Ino, cid};

use super::super::{MemoryEngine, Namespace, RenameMode, Restoration, SetAttributes, TreeView};
use super::rows::commit;
use super::{assert_sound, at, name, node, on_both_engines, tree_over};
use crate::restore_points::records::VERSIONS;
use crate::{MetadataError, keys};

/// What the tests compare of one path.
#[derive(Debug, PartialEq)]
struct ListedNode {
    mode: u32,
    content: Option<Cid>,
    xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

type Listing = BTreeMap<String, ListedNode>;

fn listing(view: &TreeView<'_>, top: Ino) -> Listing {
    let mut entries = Listing::new();
    let mut pending = vec![(String::new(), top)];
    while let Some((path, ino)) = pending.pop() {
        let inode = view.inode(ino).unwrap();
        let mut add_child = |name: &Name, child| {
            let separator = if path.is_empty() { "" } else { "/" };
            pending.push((format!("{path}{separator}{}", name.as_bytes().escape_ascii()), child));
            std::ops::ControlFlow::Continue(())
        };
        view.each_entry(ino, &mut add_child).unwrap();

        let xattrs = view.xattrs(ino).unwrap();
        entries.insert(path, ListedNode { mode: inode.mode, content: inode.content, xattrs });
    }

    entries
}

fn current_listing(tree: &Namespace) -> Listing {
    listing(&tree.views.now().unwrap(), Ino::ROOT)
}

fn listing_at(tree: &Namespace, number: u64) -> Listing {
    listing(&tree.views.at(number).unwrap(), Ino::ROOT)
}

fn create_point(tree: &Namespace, schedule: Option<&str>) -> u64 {
    let kind = schedule.map_or(crate::PointKind::Periodic, crate::PointKind::Scheduled);
    let point = tree.points.begin(kind, at(5), || ()).unwrap();
    tree.points.finish(point, &[]).unwrap().number
}

fn sweep(tree: &Namespace) {
    tree.versions.sweep_versions(at(6), &|| false).unwrap();
}

fn create_file(tree: &Namespace, parent: Ino, text: &str, content: u8) -> Ino {
    let ino = tree.create(parent, &name(text), &node(FileKind::File)).unwrap().ino;
    write(tree, ino, content);
    ino
}

fn write(tree: &Namespace, ino: Ino, content: u8) {
    let version = tree.inode(ino).unwrap().version;
    tree.commit_contents(&[commit(ino, version, content)]).unwrap();
}

fn remove(tree: &Namespace, parent: Ino, text: &str) -> Result<(), MetadataError> {
    let removed = tree.unlink(parent, &name(text), at(3));
    tree.reap(removed.or_else(|_| tree.rmdir(parent, &name(text), at(3)))?.ino)
}

fn version_count(tree: &Namespace) -> usize {
    let start = VERSIONS;
    let mut count = 0;
    let mut visit = |_: &[u8], _: &[u8]| {
        count += 1;
        std::ops::ControlFlow::Continue(())
    };
    tree.engine().snapshot().unwrap().scan(start, &keys::end_of(start), &mut visit).unwrap();
    count
}

/// Returns the tree that a recovery from a checkpoint builds.
fn recovered(tree: &Namespace) -> Namespace {
    let mut rows = Vec::new();
    let mut collect = |row| {
        rows.push(Ok(row));
        Ok(())
    };
    tree.snapshot_rows(false, &mut collect).unwrap();
    let new = tree_over(Arc::new(MemoryEngine::default()));
    new.load_rows(&mut rows.into_iter()).unwrap();
    new
}

/// Makes one random change. Many are refused, as for a name that exists.
fn random_change(tree: &Namespace, rng: &mut fastrand::Rng) {
    let mut random_entry = || {
        let mut parent = Ino::ROOT;
        let mut text = rng.choice(["a", "ab", "b", "c"]).unwrap();
        while let Ok(entry) = tree.lookup(parent, &name(text))
            && entry.kind == FileKind::Directory
            && rng.u8(..4) > 0
        {
            parent = entry.ino;
            text = rng.choice(["a", "ab", "b", "c"]).unwrap();
        }
        (parent, text)
    };

    let (parent, text) = random_entry();
    let (other_parent, other_text) = random_entry();
    let entry = name(text);
    let other_name = name(other_text);
    let Ok(found) = tree.lookup(parent, &entry) else {
        if rng.u8(..3) == 0 {
            tree.create(parent, &entry, &node(FileKind::Directory)).unwrap();
        } else {
            create_file(tree, parent, text, rng.u8(..40));
        }
        return;
    };

    let result = match rng.u8(..8) {
        0 | 1 => remove(tree, parent, text),
        2 => {
            let renamed = tree.rename(
                (parent, &entry),
                (other_parent, &other_name),
                RenameMode::Replace,
                at(3),
            );
            renamed.and_then(|replaced| replaced.map_or(Ok(()), |old| tree.reap(old.ino)))
        }
        3 => tree.link(found.ino, other_parent, &other_name, at(3)).map(drop),
        4 => tree.set_xattr(found.ino, b"user.x", &[rng.u8(..3)], (false, false), at(3)),
        5 => tree.remove_xattr(found.ino, b"user.x", at(3)),
        6 if found.kind == FileKind::File => return write(tree, found.ino, rng.u8(..40)),
        _ => {
            let mode = SetAttributes { mode: Some(rng.u32(..0o1000)), ..SetAttributes::default() };
            tree.inodes.set_attributes(found.ino, &mode).map(drop)
        }
    };
    assert!(
        !matches!(result, Err(MetadataError::Damaged { .. } | MetadataError::Storage(_))),
        "{result:?}"
    );
}

/// Asserts that exactly the contents of the files and of the pinned points are referenced.
fn assert_references(tree: &Namespace, expected: &BTreeMap<u64, Listing>) {
    let points = tree.db.restore_points();
    let live = current_listing(tree);
    let pinned =
        points.all.iter().filter(|point| point.is_pinned()).map(|point| &expected[&point.number]);
    let expected_roots: BTreeSet<Cid> =
        pinned.chain([&live]).flat_map(Listing::values).filter_map(|node| node.content).collect();

    let contents = tree.contents_page(None, 100).unwrap().into_iter();
    let referenced = contents.filter(|(_, record)| record.refs > 0).map(|(root, _)| root);
    assert_eq!(referenced.collect::<BTreeSet<_>>(), expected_roots);
}

#[test]
fn every_point_keeps_its_tree_through_random_changes() {
    let rounds = std::env::var("PROPTEST_CASES")
        .map_or(cairnfs_base::runtime::test_size(5, 12), |cases| cases.parse().unwrap());
    for seed in (0..rounds).map(|round| test_seed().wrapping_add(round)) {
        println!("seed {seed}");
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut expected = BTreeMap::new();
        let mut tree = tree_over(Arc::new(MemoryEngine::default()));
        for _ in 0..60 {
            (0..rng.u8(..12)).for_each(|_| random_change(&tree, &mut rng));
            let is_unchanged = tree.points.unchanged_state().unwrap().is_some();
            assert!(!is_unchanged || expected.values().last() == Some(&current_listing(&tree)));

            match (rng.u8(..10), rng.choice(expected.keys().copied().collect::<Vec<u64>>())) {
                (0..=2, Some(number)) => {
                    if tree.points.remove(&[number]).unwrap() == 1 {
                        expected.remove(&number);
                    }
                }
                (3, Some(number)) => tree.points.hold(number, rng.bool()).unwrap(),
                (4, _) => tree = recovered(&tree),
                (5, _) => tree = tree_over(Arc::clone(tree.engine())),
                (kind, _) => {
                    expected.insert(
                        create_point(&tree, (kind == 6).then_some("s")),
                        current_listing(&tree),
                    );
                }
            }

            if rng.bool() {
                sweep(&tree);
                assert_references(&tree, &expected);
            }

            for (number, listing) in &expected {
                assert_eq!(listing_at(&tree, *number), *listing, "point {number}");
            }
            assert_sound(&tree);
        }

        for number in expected.into_keys() {
            tree.points.hold(number, false).unwrap();
            tree.points.remove(&[number]).unwrap();
        }

        sweep(&tree);
        assert_eq!(version_count(&tree), 0);
        assert_references(&tree, &BTreeMap::new());
    }
}

#[test]
fn points_cost_only_what_changed() {
    on_both_engines(|tree| {
        let files: Vec<Ino> =
            (0..50).map(|n| create_file(tree, Ino::ROOT, &n.to_string(), 1)).collect();
        for ino in &files[..20] {
            create_point(tree, Some("s"));
            (0..3).for_each(|n| write(tree, *ino, 2 + n));
        }
        assert_eq!(version_count(tree), 20, "one per changed file and point");

        let directory =
            tree.create(Ino::ROOT, &name("new"), &node(FileKind::Directory)).unwrap().ino;
        for n in 0..50 {
            create_file(tree, directory, &n.to_string(), 1);
        }
        assert_eq!(
            version_count(tree),
            22,
            "new files need none, only their old ancestor and its entry"
        );
    });
}

#[test]
fn pinned_version_keeps_its_place_in_the_replication_queue() {
    on_both_engines(|tree| {
        let root = cid::of_raw(&[1]);
        let ino = create_file(tree, Ino::ROOT, "f", 1);
        let queued = tree.queue_row(&root).unwrap();

        create_point(tree, Some("s"));
        write(tree, ino, 2);

        assert!(queued.is_some());
        assert_eq!((tree.queue_row(&root).unwrap(), tree.stats().pins), (queued, 2));
        assert_sound(tree);
    });
}

#[test]
fn large_directory_is_restored_in_order_without_lost_files() {
    on_both_engines(|tree| {
        let directory = tree.create(Ino::ROOT, &name("d"), &node(FileKind::Directory)).unwrap().ino;
        for n in 0..1500 {
            create_file(tree, directory, &n.to_string(), u8::from(n == 3));
        }

        let names = |ino| -> Vec<_> {
            tree.read_directory(ino, 0, 2000)
                .unwrap()
                .entries
                .into_iter()
                .map(|(name, _)| name)
                .collect()
        };

        let number = create_point(tree, None);
        let before = current_listing(tree);
        let mut order = names(directory);
        for n in (0..1500).filter(|n| n % 5 != 0) {
            remove(tree, directory, &n.to_string()).unwrap();
            create_file(tree, directory, &format!("{n}.locked"), 2);
        }
        assert_eq!(listing_at(tree, number), before);

        tree.remove_unreferenced(&[cid::of_raw(&[1])], (9, 0)).unwrap();
        let view = tree.views.at(number).unwrap();
        let mut restoration = Restoration::limited_to(Arc::new(std::collections::BTreeSet::new()));
        let destination = name("back");
        let copied = tree.snapshots.copy_from(
            &view,
            directory,
            Ino::ROOT,
            &destination,
            &mut restoration,
            at(9),
            &mut |_| Ok(()),
        );

        let lost_path = view.path_of(restoration.first_lost[0]).unwrap().unwrap();
        assert_eq!((restoration.lost_files, lost_path), (1, vec![name("d"), order.remove(3)]));
        assert_eq!(names(copied.unwrap().0), order);
        assert_sound(tree);
    });
}

#[test]
fn points_are_consistent_and_stable_during_concurrent_changes() {
    on_both_engines(|tree| {
        let directory = tree.create(Ino::ROOT, &name("d"), &node(FileKind::Directory)).unwrap().ino;
        for n in 0..3 {
            create_file(tree, directory, &format!("{n}-0"), n);
        }

        let is_done = AtomicBool::new(false);
        let listings: Vec<(u64, Listing)> = std::thread::scope(|scope| {
            for n in 0..3 {
                let is_done = &is_done;
                scope.spawn(move || {
                    for step in (0..cairnfs_base::runtime::test_size(1500, 5000))
                        .take_while(|_| !is_done.load(Ordering::Relaxed))
                    {
                        let from = name(&format!("{n}-{step}"));
                        let to = name(&format!("{n}-{}", step + 1));
                        tree.rename(
                            (directory, &from),
                            (directory, &to),
                            RenameMode::NoReplace,
                            at(step),
                        )
                        .unwrap();
                    }
                });
            }

            let numbers =
                (0..cairnfs_base::runtime::test_size(30, 100)).map(|_| create_point(tree, None));
            let listings = numbers.map(|number| (number, listing_at(tree, number))).collect();
            is_done.store(true, Ordering::Relaxed);
            listings
        });

        for (number, listing) in listings {
            assert_eq!(listing.len(), 5, "each file has exactly one name: {listing:?}");
            assert_eq!(listing_at(tree, number), listing);
        }
    });
}

#[test]
fn first_point_raises_the_format_and_is_no_file_change() {
    on_both_engines(|tree| {
        let format = |tree: &Namespace| tree.engine().get(keys::FORMAT).unwrap().unwrap()[1];
        tree.clear_marks(&tree.snapshot_rows(true, &mut |_| Ok(())).unwrap()).unwrap();
        assert_eq!(format(tree), 12);

        create_point(tree, None);
        assert_eq!((format(tree), format(&recovered(tree))), (13, 13));
        assert!(tree.has_marks().unwrap() && !tree.marks.has_file_changes(None).unwrap());
    });
}
