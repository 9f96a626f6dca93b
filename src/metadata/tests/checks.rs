//! Tests that `fsck` finds and repairs rows that were corrupted directly in the engine.

use cairnfs_base::types::{Cid, FileKind, Ino, cid};

use super::super::namespace::limits::FIRST_COOKIE;
use super::super::records::{Stored, decode, encode};
use super::super::{
    ContentCommit, ContentRecord, DentryRecord, InodeRecord, Namespace, PinState, QueueRecord,
    Stats, keys,
};
use super::{assert_sound, at, name, node, on_both_engines};

/// A directory with a hard-linked file, a plain file with content, and an xattr.
struct Sample {
    directory: Ino,
    linked: Ino,
    plain: Ino,
    root: Cid,
}

fn sample(tree: &Namespace) -> Sample {
    let create =
        |parent, text: &str, kind| tree.create(parent, &name(text), &node(kind)).unwrap().ino;
    let directory = create(Ino::ROOT, "d", FileKind::Directory);
    let linked = create(directory, "one", FileKind::File);
    tree.link(linked, Ino::ROOT, &name("two"), at(2)).unwrap();

    let plain = create(directory, "plain", FileKind::File);
    tree.set_xattr(plain, b"user.x", b"v", (false, false), at(2)).unwrap();
    let root = cid::of_raw(b"plain");
    let record = ContentRecord {
        size: 5,
        tsize: 5,
        blocks: 1,
        refs: 0,
        profile: String::new(),
        min: 1,
        target: 2,
        max: 3,
        pin: PinState::BelowTarget,
        copies: Vec::new(),
        holes: 0,
        policies: Vec::new(),
        created_s: 0,
        accessed_s: 0,
        ignored_refs: 0,
    };

    let commit = ContentCommit {
        shared: false,
        ino: plain,
        version: 0,
        root: Some(root),
        record,
        enqueue: true,
        size: 5,
        mtime: at(3),
    };
    assert_eq!(tree.commit_contents(&[commit]).unwrap(), [true]);
    Sample { directory, linked, plain, root }
}

fn set_row(tree: &Namespace, key: &[u8], value: Option<&[u8]>) {
    let mut tx = tree.engine().begin().unwrap();
    match value {
        Some(value) => tx.put(key, value),
        None => tx.delete(key),
    }
    tx.commit().unwrap();
}

fn edit_row<T>(tree: &Namespace, key: &[u8], edit: impl Fn(&mut T))
where
    T: Stored,
{
    let mut row: T = decode(key, &tree.engine().get(key).unwrap().unwrap()).unwrap();
    edit(&mut row);
    set_row(tree, key, Some(&encode(&row)));
}

/// Applies `damage`, expects a problem that mentions `text`, repairs it and expects a clean check.
fn assert_repaired(text: &str, damage: impl Fn(&Namespace, &Sample)) {
    on_both_engines(|tree| {
        let sample = sample(tree);
        assert_sound(tree);
        damage(tree, &sample);

        let mut problems = Vec::new();
        let repaired = tree.check(true, &mut |problem| problems.push(problem.to_string())).unwrap();
        assert!(problems.iter().any(|line| line.contains(text)), "{text}: {problems:#?}");
        assert_eq!(
            repaired,
            problems.len() as u64,
            "some problems were not repaired: {problems:#?}"
        );
        assert_sound(tree);
    });
}

fn dentry_key(parent: Ino, text: &str) -> Vec<u8> {
    keys::under(keys::DENTRY, parent, text.as_bytes())
}

#[test]
fn dangling_entry_is_removed() {
    assert_repaired("does not exist", |tree, sample| {
        set_row(tree, &keys::inode(sample.linked), None);
    });
}

#[test]
fn wrong_counts_are_repaired() {
    assert_repaired("links", |tree, sample| {
        edit_row(tree, &keys::inode(sample.linked), |row: &mut InodeRecord| row.nlink = 9);
    });
    assert_repaired("entries", |tree, sample| {
        edit_row(tree, &keys::inode(sample.directory), |row: &mut InodeRecord| row.entries = 9);
    });
    assert_repaired("is used by 1 files", |tree, sample| {
        let key = keys::of_cid(keys::CONTENT, &sample.root);
        edit_row(tree, &key, |row: &mut ContentRecord| row.refs = 9);
    });
}

#[test]
fn unreferenced_inode_is_relinked_with_content() {
    assert_repaired("has no directory entry", |tree, sample| {
        set_row(tree, &dentry_key(sample.directory, "plain"), None);
    });

    on_both_engines(|tree| {
        let sample = sample(tree);
        set_row(tree, &dentry_key(sample.directory, "plain"), None);
        set_row(tree, &dentry_key(Ino::ROOT, "d"), None);

        tree.check(true, &mut |_| {}).unwrap();

        let lost_and_found = tree.lookup(Ino::ROOT, &name("lost+found")).unwrap().ino;
        for ino in [sample.plain, sample.directory] {
            assert_eq!(tree.lookup(lost_and_found, &name(&format!("#{ino}"))).unwrap().ino, ino);
        }
        assert_eq!(tree.inode(sample.plain).unwrap().content, Some(sample.root));
        assert_eq!(tree.content(&sample.root).unwrap().unwrap().refs, 1);
        assert!(tree.orphans().unwrap().is_empty(), "nothing is queued for deletion");
    });
}

#[test]
fn directory_order_index_is_rebuilt() {
    let order = |parent, cookie: u64| keys::under(keys::ORDER, parent, &cookie.to_be_bytes());
    assert_repaired("missing", |tree, sample| {
        set_row(tree, &order(sample.directory, FIRST_COOKIE), None);
    });
    assert_repaired("wrong", |tree, sample| {
        set_row(tree, &order(sample.directory, FIRST_COOKIE), Some(b"\x01junk"));
    });
    assert_repaired("stale", |tree, sample| {
        let row = tree.engine().get(&order(sample.directory, FIRST_COOKIE)).unwrap().unwrap();
        set_row(tree, &order(sample.directory, 99), Some(&row));
    });
    assert_repaired("next readdir cookie", |tree, sample| {
        edit_row(tree, &keys::inode(sample.directory), |row: &mut InodeRecord| {
            row.next_cookie = FIRST_COOKIE;
        });
    });
}

#[test]
fn wrong_file_types_and_parents_are_repaired() {
    assert_repaired("wrong file type", |tree, sample| {
        let key = dentry_key(sample.directory, "plain");
        edit_row(tree, &key, |row: &mut DentryRecord| row.kind = FileKind::Fifo);
    });
    assert_repaired("its record says", |tree, sample| {
        edit_row(tree, &keys::inode(sample.plain), |row: &mut InodeRecord| row.parent = Ino::ROOT);
    });
    assert_repaired("index row R", |tree, sample| {
        set_row(tree, &keys::under(keys::PARENT, sample.linked, &Ino::ROOT.0.to_be_bytes()), None);
    });
    assert_repaired("index row R", |tree, sample| {
        set_row(
            tree,
            &keys::under(keys::PARENT, sample.plain, &7u64.to_be_bytes()),
            Some(&encode(&1u32)),
        );
    });
}

#[test]
fn stale_rows_are_removed() {
    assert_repaired("index row O", |tree, sample| {
        set_row(tree, &keys::number(keys::ORPHAN, sample.plain.0), Some(&[1]));
    });
    for table in [keys::ORPHAN, keys::STAGED, keys::XATTR] {
        assert_repaired("stale", move |tree, _| {
            set_row(tree, &keys::under(table, Ino(12_345), b""), Some(&[1]));
        });
    }

    assert_repaired("stale", |tree, _| {
        let row = QueueRecord::new(at(1));
        set_row(tree, &keys::of_cid(keys::QUEUE, &cid::of_raw(b"none")), Some(&encode(&row)));
    });
    assert_repaired("extended attributes", |tree, sample| {
        set_row(tree, &keys::under(keys::XATTR, sample.plain, b"user.x"), None);
    });
}

#[test]
fn counters_and_next_inode_are_recomputed() {
    assert_repaired("counters", |tree, sample| {
        // Bypass the namespace, so that its counters become wrong.
        edit_row(tree, &keys::inode(sample.plain), |row: &mut InodeRecord| row.size = 1000);
    });
    assert_repaired("next inode number", |tree, _| {
        set_row(tree, keys::NEXT_INO, Some(&encode(&2u64)));
    });

    on_both_engines(|tree| {
        sample(tree);
        tree.repairer.recount().unwrap();
        let stored = tree.engine().get(keys::STATS).unwrap().unwrap();
        assert_eq!(decode::<Stats>(keys::STATS, &stored).unwrap(), tree.stats());
    });
}

#[test]
fn unrepairable_problems_are_only_reported() {
    on_both_engines(|tree| {
        let sample = sample(tree);
        let content = keys::of_cid(keys::CONTENT, &sample.root);
        set_row(tree, &content, Some(b"\x01\xff"));
        let queue = keys::of_cid(keys::QUEUE, &sample.root);
        set_row(tree, &queue, None);

        let mut problems = Vec::new();
        tree.check(true, &mut |problem| problems.push(problem)).unwrap();
        assert!(problems.iter().any(|problem| !problem.is_repairable()), "{problems:?}");
        assert_eq!(tree.engine().get(&content).unwrap().unwrap(), b"\x01\xff");
        assert_eq!(tree.inode(sample.plain).unwrap().content, Some(sample.root));
    });

    on_both_engines(|tree| {
        let sample = sample(tree);
        let inner = tree.create(sample.directory, &name("in"), &node(FileKind::Directory)).unwrap();
        edit_row(tree, &keys::inode(sample.directory), |row: &mut InodeRecord| {
            row.parent = inner.ino;
        });

        let mut problems = String::new();
        tree.check(false, &mut |problem| problems += &problem.to_string()).unwrap();
        assert!(problems.contains("own ancestor"), "{problems}");
        assert!(tree.path_of(inner.ino).is_err() || tree.path_of(inner.ino).unwrap().is_none());
    });
}
