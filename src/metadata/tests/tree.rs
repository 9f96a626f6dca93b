//! Tests, on both engines, of the name and link rules that the model does not cover.

use std::sync::Arc;
use std::thread;

use cairnfs_base::types::{FileKind, Ino};

use super::super::{
    EmbeddedEngine, MemoryEngine, MetadataError, Namespace, NewNode, RenameMode, SetAttributes,
};
use super::{assert_sound, at, embedded, name, node, on_both_engines, tree_over};

const FILE: FileKind = FileKind::File;
const DIRECTORY: FileKind = FileKind::Directory;

fn create(tree: &Namespace, parent: Ino, text: &str, kind: FileKind) -> Ino {
    tree.create(parent, &name(text), &node(kind)).unwrap().ino
}

#[test]
fn new_namespace_has_only_root() {
    on_both_engines(|tree| {
        let root = tree.inode(Ino::ROOT).unwrap();
        assert_eq!((root.kind, root.nlink, root.entries), (DIRECTORY, 2, 0));
        assert_eq!((tree.stats().files, tree.stats().directories), (0, 1));
        assert_sound(tree);
    });
}

#[test]
fn setgid_directory_propagates_group_and_bit() {
    on_both_engines(|tree| {
        let shared = NewNode { mode: 0o2775, gid: 77, ..node(DIRECTORY) };
        let shared = tree.create(Ino::ROOT, &name("shared"), &shared).unwrap().ino;

        let file = tree.create(shared, &name("f"), &node(FILE)).unwrap().inode;
        let folder = tree.create(shared, &name("d"), &node(DIRECTORY)).unwrap().inode;

        assert_eq!((file.gid, file.mode), (77, 0o755));
        assert_eq!((folder.gid, folder.mode), (77, 0o2755));
    });
}

#[test]
fn times_and_counts_of_a_directory_follow_its_entries() {
    on_both_engines(|tree| {
        let dir = create(tree, Ino::ROOT, "d", DIRECTORY);

        let new = NewNode { now: at(50), ..node(DIRECTORY) };
        tree.create(dir, &name("sub"), &new).unwrap();
        let row = tree.inode(dir).unwrap();
        assert_eq!((row.nlink, row.entries, row.size), (3, 1, 3));
        assert_eq!((row.atime, row.mtime, row.ctime), (at(1), at(50), at(50)));

        tree.rmdir(dir, &name("sub"), at(60)).unwrap();
        let row = tree.inode(dir).unwrap();
        assert_eq!((row.nlink, row.entries, row.size, row.mtime), (2, 0, 0, at(60)));
    });
}

#[test]
fn cookies_are_unique_and_stable_across_rename() {
    on_both_engines(|tree| {
        create(tree, Ino::ROOT, "a", FILE);
        create(tree, Ino::ROOT, "b", FILE);
        assert_eq!(tree.lookup(Ino::ROOT, &name("a")).unwrap().cookie, 16);

        tree.unlink(Ino::ROOT, &name("b"), at(2)).unwrap();
        create(tree, Ino::ROOT, "c", FILE);
        assert_eq!(tree.lookup(Ino::ROOT, &name("c")).unwrap().cookie, 18);

        let old = name("a");
        let new = name("z");
        tree.rename((Ino::ROOT, &old), (Ino::ROOT, &new), RenameMode::Replace, at(3)).unwrap();
        assert_eq!(tree.lookup(Ino::ROOT, &new).unwrap().cookie, 16);

        // Renaming over an existing name keeps that name's cookie.
        let existing = name("c");
        tree.rename((Ino::ROOT, &new), (Ino::ROOT, &existing), RenameMode::Replace, at(4)).unwrap();
        assert_eq!(tree.lookup(Ino::ROOT, &existing).unwrap().cookie, 18);

        // An exchange keeps both cookies.
        let dir = create(tree, Ino::ROOT, "d", DIRECTORY);
        create(tree, dir, "other", FILE);
        let other = name("other");
        tree.rename((Ino::ROOT, &existing), (dir, &other), RenameMode::Exchange, at(5)).unwrap();
        assert_eq!(tree.lookup(Ino::ROOT, &existing).unwrap().cookie, 18);
        assert_eq!(tree.lookup(dir, &other).unwrap().cookie, 16);

        // Moving into another directory appends the entry.
        let moved = name("moved");
        tree.rename((Ino::ROOT, &existing), (dir, &moved), RenameMode::Replace, at(6)).unwrap();
        assert_eq!(tree.lookup(dir, &moved).unwrap().cookie, 17);
        tree.check(true, &mut |problem| panic!("{problem:?}")).unwrap();
    });
}

#[test]
fn listing_returns_stable_entries_once() {
    on_both_engines(|tree| {
        for n in 0..20 {
            create(tree, Ino::ROOT, &format!("stays{n}"), FILE);
            create(tree, Ino::ROOT, &format!("goes{n}"), FILE);
        }

        let mut after = 0;
        let mut stayed = Vec::new();
        let mut page = 0;
        loop {
            let listed = tree.read_directory(Ino::ROOT, after, 3).unwrap();
            for (name, dentry) in &listed.entries {
                after = dentry.cookie;
                if name.as_bytes().starts_with(b"stays") {
                    stayed.push(name.clone());
                }
            }

            if listed.last || page == 19 {
                break;
            }

            tree.unlink(Ino::ROOT, &name(&format!("goes{page}")), at(2)).unwrap();
            create(tree, Ino::ROOT, &format!("comes{page}"), FILE);
            page += 1;
        }

        let unique: std::collections::BTreeSet<_> = stayed.iter().cloned().collect();
        assert_eq!((stayed.len(), unique.len()), (20, 20));
    });
}

#[test]
fn names_are_bytes() {
    on_both_engines(|tree| {
        for bytes in [&b"\xff\xfe"[..], b"new\nline", b" ", &[b'x'; 255]] {
            let odd = cairnfs_base::types::Name::new(bytes).unwrap();
            let created = tree.create(Ino::ROOT, &odd, &node(FILE)).unwrap();
            assert_eq!(tree.lookup(Ino::ROOT, &odd).unwrap().ino, created.ino);

            let mut path = b"/".to_vec();
            path.extend_from_slice(bytes);
            assert_eq!(tree.path_of(created.ino).unwrap().unwrap(), path);
        }
    });
}

#[test]
fn links_and_subdirectories_are_limited_to_65000() {
    on_both_engines(|tree| {
        let file = create(tree, Ino::ROOT, "f", FILE);
        let full = create(tree, Ino::ROOT, "full", DIRECTORY);
        for ino in [file, full] {
            let fill = &mut |row: &mut super::super::InodeRecord| {
                row.nlink = 65_000;
                Ok(())
            };
            tree.inodes.update_inode(ino, fill).unwrap();
        }

        let linked = tree.link(file, Ino::ROOT, &name("g"), at(2));
        assert!(matches!(linked, Err(MetadataError::TooManyLinks(ino)) if ino == file));

        let created = tree.create(full, &name("sub"), &node(DIRECTORY));
        assert!(matches!(created, Err(MetadataError::TooManyLinks(ino)) if ino == full));

        create(tree, Ino::ROOT, "moved", DIRECTORY);
        let old = name("moved");
        let new = name("sub");
        let moved = tree.rename((Ino::ROOT, &old), (full, &new), RenameMode::Replace, at(2));
        assert!(matches!(moved, Err(MetadataError::TooManyLinks(ino)) if ino == full));

        create(tree, full, "file", FILE);
    });
}

#[test]
fn xattr_flags_are_kept() {
    on_both_engines(|tree| {
        let file = create(tree, Ino::ROOT, "f", FILE);
        let replaced = tree.set_xattr(file, b"user.a", b"1", (false, true), at(2));
        assert!(matches!(replaced, Err(MetadataError::NoAttribute)));

        tree.set_xattr(file, b"user.a", b"", (true, false), at(2)).unwrap();
        assert_eq!(tree.get_xattr(file, b"user.a").unwrap(), b"");

        let created = tree.set_xattr(file, b"user.a", b"1", (true, false), at(2));
        assert!(matches!(created, Err(MetadataError::Exists)));
    });
}

#[test]
fn file_sizes_are_counted_and_unset_attributes_kept() {
    on_both_engines(|tree| {
        let file = create(tree, Ino::ROOT, "f", FILE);
        let grow = &mut |row: &mut super::super::InodeRecord| {
            row.size = 123;
            Ok(())
        };
        tree.inodes.update_inode(file, grow).unwrap();
        assert_eq!(tree.stats().bytes, 123);

        let attributes =
            SetAttributes { mode: Some(0o10_4711), mtime: Some(at(-5)), ..Default::default() };
        let row = tree.inodes.set_attributes(file, &attributes).unwrap();
        assert_eq!((row.mode, row.mtime, row.uid, row.atime), (0o4711, at(-5), 1, at(1)));

        tree.unlink(Ino::ROOT, &name("f"), at(2)).unwrap();
        assert_eq!(tree.stats().bytes, 123, "an open file's bytes count until it is reaped");
        tree.reap(file).unwrap();
        assert_eq!((tree.stats().bytes, tree.stats().files), (0, 0));
    });
}

#[test]
fn inode_numbers_are_not_reused_after_reopen() {
    let dir = tempfile::tempdir().unwrap();
    let mut last = Ino::ROOT;
    for session in 0..3 {
        let tree = tree_over(embedded(dir.path()));
        let text = format!("f{session}");
        let ino = create(&tree, Ino::ROOT, &text, FILE);
        assert!(ino > last, "{ino} after {last}");
        tree.unlink(Ino::ROOT, &name(&text), at(2)).unwrap();
        tree.reap(ino).unwrap();
        last = ino;
    }
}

/// Modifies one directory from several threads, all of which must succeed.
fn run_concurrently(tree: &Namespace) {
    thread::scope(|scope| {
        for thread_id in 0..4 {
            scope.spawn(move || {
                for n in 0..50 {
                    let text = format!("{thread_id}-{n}");
                    create(tree, Ino::ROOT, &text, FILE);
                    if n % 2 == 0 {
                        tree.unlink(Ino::ROOT, &name(&text), at(3)).unwrap();
                    }
                }
            });
        }
    });

    assert_eq!(tree.inode(Ino::ROOT).unwrap().entries, 100);
    assert_eq!((tree.stats().files, tree.orphans().unwrap().len()), (200, 100));
    assert_sound(tree);
}

#[test]
fn concurrent_directory_updates_keep_counters_exact() {
    on_both_engines(run_concurrently);
}

#[test]
fn concurrent_renames_never_form_cycle() {
    on_both_engines(|tree| {
        for round in 0..20 {
            let a = format!("a{round}");
            let b = format!("b{round}");
            let a_ino = create(tree, Ino::ROOT, &a, DIRECTORY);
            let b_ino = create(tree, Ino::ROOT, &b, DIRECTORY);
            let a = name(&a);
            let b = name(&b);
            let inner = name("in");

            let moved = thread::scope(|scope| {
                let first = scope.spawn(|| {
                    tree.rename((Ino::ROOT, &a), (b_ino, &inner), RenameMode::Replace, at(2))
                });
                let second =
                    tree.rename((Ino::ROOT, &b), (a_ino, &inner), RenameMode::Replace, at(2));
                [first.join().unwrap().is_ok(), second.is_ok()]
            });
            assert_eq!(moved.iter().filter(|ok| **ok).count(), 1, "round {round}");
        }
        assert_sound(tree);
    });
}

#[test]
fn a_volume_of_a_newer_format_is_refused() {
    let engine: Arc<dyn super::super::Engine> = Arc::new(MemoryEngine::default());
    let mut tx = engine.begin().unwrap();
    tx.put(b"Fformat", &super::super::records::encode(&15u32));
    tx.commit().unwrap();

    let error = Namespace::open(engine, at(0)).err().unwrap();
    assert!(matches!(error, MetadataError::TooNew { found: 15, supported: 14 }), "{error}");
}

#[test]
fn an_engine_cannot_be_opened_in_a_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    assert!(EmbeddedEngine::open(file.path(), 1 << 20).is_err());
}
