//! Generates random operations, and applies each to both a tree and the model.

use std::mem::discriminant;

use cairnfs_base::types::{BackendId, Cid, FileKind, Ino, Name, Timestamp, cid};
use proptest::prelude::*;

use super::posix::{Charge, Model, ModelResult, Move};
use super::rows::Rows;
use crate::tests::{at, name, node};
use crate::{
    ContentCommit, ContentRecord, CopyRecord, CopyState, EntryName, MetadataError, Namespace,
    PinState, QuotaLimits, RenameMode, VerifyMethod,
};

/// One random operation. Its numbers select among the known inodes, names and values.
#[derive(Debug, Clone)]
pub(super) enum Op {
    Create {
        dir: u8,
        name: u8,
        kind: u8,
    },
    Orphan,
    Link {
        ino: u8,
        dir: u8,
        name: u8,
    },
    Unlink {
        dir: u8,
        name: u8,
    },
    Rmdir {
        dir: u8,
        name: u8,
    },
    Rename {
        from: u8,
        old: u8,
        to: u8,
        new: u8,
        mode: u8,
    },
    SetXattr {
        ino: u8,
        key: u8,
        value: u8,
    },
    RemoveXattr {
        ino: u8,
        key: u8,
    },
    Commit {
        ino: u8,
        content: u8,
        version: u8,
    },
    Copy {
        content: u8,
        backend: u8,
    },
    Quota {
        dir: u8,
        bytes: u8,
        inodes: u8,
    },
    Unquota {
        dir: u8,
    },
    Stage {
        ino: u8,
        growth: i8,
        forced: bool,
    },
    Reap {
        ino: u8,
    },
    /// Takes the changed rows, as a checkpoint does.
    Delta,
}

pub(super) fn op() -> impl Strategy<Value = Op> {
    let n = any::<u8>;
    prop_oneof![
        6 => (n(), n(), n()).prop_map(|(dir, name, kind)| Op::Create { dir, name, kind }),
        1 => Just(Op::Orphan),
        3 => (n(), n(), n()).prop_map(|(ino, dir, name)| Op::Link { ino, dir, name }),
        3 => (n(), n()).prop_map(|(dir, name)| Op::Unlink { dir, name }),
        2 => (n(), n()).prop_map(|(dir, name)| Op::Rmdir { dir, name }),
        6 => ((n(), n()), (n(), n()), n())
            .prop_map(|((from, old), (to, new), mode)| Op::Rename { from, old, to, new, mode }),
        1 => (n(), n(), n()).prop_map(|(ino, key, value)| Op::SetXattr { ino, key, value }),
        1 => (n(), n()).prop_map(|(ino, key)| Op::RemoveXattr { ino, key }),
        3 => (n(), n(), n())
            .prop_map(|(ino, content, version)| Op::Commit { ino, content, version }),
        1 => (n(), n()).prop_map(|(content, backend)| Op::Copy { content, backend }),
        2 => (n(), n(), n()).prop_map(|(dir, bytes, inodes)| Op::Quota { dir, bytes, inodes }),
        1 => n().prop_map(|dir| Op::Unquota { dir }),
        2 => (n(), -4i8..8, any::<bool>())
            .prop_map(|(ino, growth, forced)| Op::Stage { ino, growth, forced }),
        2 => n().prop_map(|ino| Op::Reap { ino }),
        1 => Just(Op::Delta),
    ]
}

/// Asserts that both succeed, or both fail with the same kind of error. Returns the two values if
/// they succeed.
#[track_caller]
fn assert_same_outcome<T, U>(
    actual: ModelResult<T>,
    expected: ModelResult<U>,
    op: &Op,
) -> Option<(T, U)> {
    match (actual, expected) {
        (Ok(actual), Ok(expected)) => Some((actual, expected)),
        (Err(actual), Err(expected)) => {
            assert_eq!(
                discriminant(&actual),
                discriminant(&expected),
                "{op:?}: got {actual}, expected {expected}"
            );
            None
        }
        (Ok(_), Err(expected)) => panic!("{op:?} succeeded instead of: {expected}"),
        (Err(actual), Ok(_)) => panic!("{op:?} failed: {actual}"),
    }
}

fn record(n: u8) -> ContentRecord {
    let copy = CopyRecord {
        backend: BackendId::local(),
        state: CopyState::Verified,
        at: at(3),
        method: VerifyMethod::Written,
    };

    ContentRecord {
        size: u64::from(n),
        tsize: 1,
        blocks: 1,
        refs: 99,
        profile: "unixfs-v1-2025".into(),
        min: 2,
        target: 3,
        max: 5,
        pin: PinState::BelowMin,
        copies: vec![copy],
        holes: 0,
        policies: Vec::new(),
        created_s: 0,
        accessed_s: 0,
        ignored_refs: 0,
    }
}

/// Applies `op` to both the tree and the model, and checks that their outcomes agree.
pub(super) fn apply(tree: &Namespace, model: &mut Model, replica: &mut Rows, op: &Op, step: i64) {
    let known = model.known.clone();
    let pick_inode = |n: u8| known[usize::from(n) % known.len()];
    let pick_name = |n: u8| name(["a", "b", "c", "dd"][usize::from(n) % 4]);

    let context = Context { tree, model, op, now: at(step) };
    match *op {
        Op::Create { dir, name, kind } => context.create(pick_inode(dir), pick_name(name), kind),
        Op::Orphan => context.create_orphan(),
        Op::Link { ino, dir, name } => {
            context.link(pick_inode(ino), pick_inode(dir), pick_name(name));
        }
        Op::Unlink { dir, name } => context.unlink(pick_inode(dir), &pick_name(name)),
        Op::Rmdir { dir, name } => context.rmdir(pick_inode(dir), &pick_name(name)),
        Op::Rename { from, old, to, new, mode } => {
            context.rename(pick_inode(from), pick_name(old), pick_inode(to), pick_name(new), mode);
        }
        Op::SetXattr { ino, key, value } => context.set_xattr(pick_inode(ino), key, value),
        Op::RemoveXattr { ino, key } => context.remove_xattr(pick_inode(ino), key),
        Op::Commit { ino, content, version } => {
            context.commit_content(pick_inode(ino), content, version);
        }
        Op::Copy { content, backend } => context.record_copy(content, backend),
        Op::Quota { dir, bytes, inodes } => context.set_quota(pick_inode(dir), bytes, inodes),
        Op::Unquota { dir } => context.remove_quota(pick_inode(dir)),
        Op::Stage { ino, growth, forced } => context.stage_growth(pick_inode(ino), growth, forced),
        Op::Reap { ino } => context.reap(pick_inode(ino)),
        Op::Delta => replica.take(tree, true),
    }
}

/// What one operation acts on. Each method predicts the outcome from the model, runs the operation
/// on the tree, and updates the model if it succeeds.
struct Context<'a> {
    tree: &'a Namespace,
    model: &'a mut Model,
    op: &'a Op,
    now: Timestamp,
}

impl Context<'_> {
    fn create(self, dir: Ino, entry_name: Name, kind: u8) {
        let Self { tree, model, op, .. } = self;
        let kind = [FileKind::File, FileKind::Directory, FileKind::Symlink][usize::from(kind) % 3];
        let expected =
            model.check_linked_directory(dir).and_then(|()| match model.find(dir, &entry_name) {
                Some(_) => Err(MetadataError::Exists),
                None => model.check_limits(tree, &[Charge::new_inode(model.quota_chain(dir))]),
            });

        if let Some((created, ())) =
            assert_same_outcome(tree.create(dir, &entry_name, &node(kind)), expected, op)
        {
            model.add(created.ino, kind);
            model.entries(dir).insert(entry_name, created.ino);
        }
    }

    fn create_orphan(self) {
        let Self { tree, model, .. } = self;
        let created = tree.entries.create_orphan(&node(FileKind::File)).unwrap();
        model.add(created.ino, FileKind::File);
    }

    fn link(self, ino: Ino, dir: Ino, entry_name: Name) {
        let Self { tree, model, op, now } = self;
        let expected = match model.nodes.get(&ino) {
            None => Err(MetadataError::NotFound),
            Some(node) if node.kind == FileKind::Directory => Err(MetadataError::NotPermitted("")),
            Some(node) => model.check_linked_directory(dir).and_then(|()| {
                if model.find(dir, &entry_name).is_some() {
                    return Err(MetadataError::Exists);
                }

                let old = model.charged_quotas(tree, ino);
                let new = model.quota_chain(dir);
                let bytes = node.size.cast_signed() + node.staged;
                match (model.is_gone(ino), old == new) {
                    (_, true) => Ok(()),
                    (true, _) => model.check_limits(tree, &Charge::transfer(old, new, bytes)),
                    (false, _) => Err(MetadataError::CrossesQuota(ino)),
                }
            }),
        };

        if let Some((row, ())) =
            assert_same_outcome(tree.link(ino, dir, &entry_name, now), expected, op)
        {
            model.entries(dir).insert(entry_name, ino);
            assert_eq!((row.nlink, row.ctime), (model.links(ino), now));
        }
    }

    fn unlink(self, dir: Ino, entry_name: &Name) {
        let Self { tree, model, op, now } = self;
        let expected =
            model.check_directory(dir).and_then(|()| match model.find(dir, entry_name) {
                None => Err(MetadataError::NotFound),
                Some(existing) if model.is_directory(existing) => {
                    Err(MetadataError::IsADirectory(existing))
                }
                Some(existing) => Ok(existing),
            });

        let charged =
            model.find(dir, entry_name).map(|existing| model.charged_quotas(tree, existing));
        if let Some((removed, existing)) =
            assert_same_outcome(tree.unlink(dir, entry_name, now), expected, op)
        {
            model.entries(dir).remove(entry_name);
            model.nodes.get_mut(&existing).unwrap().charged = charged.unwrap();
            assert_eq!((removed.ino, removed.inode.nlink), (existing, model.links(existing)));
        }
    }

    fn rmdir(self, dir: Ino, entry_name: &Name) {
        let Self { tree, model, op, now } = self;
        let expected =
            model.check_directory(dir).and_then(|()| match model.find(dir, entry_name) {
                None => Err(MetadataError::NotFound),
                Some(existing) if !model.is_directory(existing) => {
                    Err(MetadataError::NotADirectory(existing))
                }
                Some(existing) if !model.nodes[&existing].entries.is_empty() => {
                    Err(MetadataError::NotEmpty(existing))
                }
                Some(existing) => Ok(existing),
            });

        let charged =
            model.find(dir, entry_name).map(|existing| model.charged_quotas(tree, existing));
        if let Some((removed, existing)) =
            assert_same_outcome(tree.rmdir(dir, entry_name, now), expected, op)
        {
            model.entries(dir).remove(entry_name);
            model.nodes.get_mut(&existing).unwrap().charged = charged.unwrap();
            assert_eq!((removed.ino, removed.inode.nlink), (existing, 0));
        }
    }

    fn rename(self, from: Ino, old: Name, to: Ino, new: Name, mode: u8) {
        let Self { tree, model, op, now } = self;
        let whiteout = RenameMode::Whiteout { uid: 5, gid: 6 };
        let modes = [RenameMode::Replace, RenameMode::NoReplace, RenameMode::Exchange, whiteout];
        let mode = modes[usize::from(mode) % 4];

        let target = model.find(to, &new);
        let old_entry = EntryName { parent: from, name: &old };
        let new_entry = EntryName { parent: to, name: &new };
        let expected = model.check_rename(old_entry, new_entry, mode).and_then(|moves| {
            if moves {
                let mut moved = vec![Move { ino: model.find(from, &old).unwrap(), from, to }];
                if mode == RenameMode::Exchange
                    && let Some(existing) = target
                {
                    moved.push(Move { ino: existing, from: to, to: from });
                }
                model.check_quota_moves(tree, &moved, (mode == whiteout).then_some(from))?;
            }
            Ok(moves)
        });

        let charged = target.map(|existing| model.charged_quotas(tree, existing));
        let actual = tree.rename((from, &old), (to, &new), mode, now);
        if let Some((removed, true)) = assert_same_outcome(actual, expected, op) {
            let source = model.entries(from).remove(&old).unwrap();
            let target = model.entries(to).insert(new, source);
            if let (Some(existing), Some(charged)) = (target, charged) {
                model.nodes.get_mut(&existing).unwrap().charged = charged;
            }

            if mode == RenameMode::Exchange {
                model.entries(from).insert(old.clone(), target.unwrap());
                assert!(removed.is_none());
            } else {
                assert_eq!(removed.as_ref().map(|r| r.ino), target);
                let links = removed.map(|r| r.inode.nlink);
                assert_eq!(links, target.map(|existing| model.links(existing)));
            }

            if mode == whiteout {
                let whiteout_ino = tree.lookup(from, &old).unwrap().ino;
                let row = tree.inode(whiteout_ino).unwrap();
                assert_eq!((row.kind, row.mode, row.rdev), (FileKind::CharDevice, 0, 0));
                assert_eq!((row.uid, row.gid, row.nlink), (5, 6, 1));
                model.add(whiteout_ino, FileKind::CharDevice);
                model.entries(from).insert(old, whiteout_ino);
            }

            assert_eq!(tree.inode(source).unwrap().ctime, now);
            assert_eq!(tree.inode(to).unwrap().mtime, now);
            assert_eq!(tree.inode(from).unwrap().mtime, now);
        }
    }

    fn set_xattr(self, ino: Ino, key: u8, value: u8) {
        let Self { tree, model, op, now } = self;
        let key = vec![b'x', key % 3];
        let expected = model.nodes.get(&ino).map(|_| ()).ok_or(MetadataError::NotFound);

        let actual = tree.set_xattr(ino, &key, &[value], (false, false), now);
        if assert_same_outcome(actual, expected, op).is_some() {
            model.nodes.get_mut(&ino).unwrap().xattrs.insert(key, vec![value]);
        }
    }

    fn remove_xattr(self, ino: Ino, key: u8) {
        let Self { tree, model, op, now } = self;
        let key = vec![b'x', key % 3];
        let expected = match model.nodes.get(&ino) {
            None => Err(MetadataError::NotFound),
            Some(node) if node.xattrs.contains_key(&key) => Ok(()),
            Some(_) => Err(MetadataError::NoAttribute),
        };

        if assert_same_outcome(tree.remove_xattr(ino, &key, now), expected, op).is_some() {
            model.nodes.get_mut(&ino).unwrap().xattrs.remove(&key);
        }
    }

    fn commit_content(self, ino: Ino, content: u8, version: u8) {
        let Self { tree, model, op, now } = self;
        let n = content % 4;
        let is_stale = version.is_multiple_of(4);
        let expected = match model.nodes.get(&ino).filter(|n| n.kind == FileKind::File) {
            None => return,
            Some(_) if is_stale => Ok(()),
            Some(node) => {
                let added_bytes = i64::from(n) - node.size.cast_signed() - node.staged;
                model.check_limits(
                    tree,
                    &[Charge::growth(model.charged_quotas(tree, ino), added_bytes)],
                )
            }
        };

        let node = model.nodes.get_mut(&ino).unwrap();
        let commit = ContentCommit {
            shared: false,
            ino,
            version: node.version + u64::from(is_stale),
            root: (n > 0).then(|| cid::of_raw(&[n])),
            record: record(n),
            enqueue: version.is_multiple_of(2),
            size: u64::from(n),
            mtime: now,
        };

        let actual = tree.commit_contents(std::slice::from_ref(&commit));
        let Some((applied, ())) = assert_same_outcome(actual, expected, op) else { return };
        assert_eq!(applied, [!is_stale]);

        if !is_stale {
            node.staged = 0;
            node.content = commit.root;
            node.size = commit.size;
            node.version += 1;
        }
    }

    fn record_copy(self, content: u8, backend: u8) {
        let Self { tree, now, .. } = self;
        let copy = CopyRecord {
            backend: format!("b{}", backend % 3).parse().unwrap(),
            state: [CopyState::Claimed, CopyState::Verified, CopyState::Lost]
                [usize::from(backend / 3) % 3],
            at: now,
            method: VerifyMethod::None,
        };

        let change = &mut |_: &Cid, record: &mut ContentRecord, row: &mut Option<_>| {
            record.copies.retain(|stored| stored.backend != copy.backend);
            record.copies.push(copy.clone());
            record.pin = PinState::AtTarget;
            *row = None;
        };
        tree.update_contents(&[cid::of_raw(&[content % 4])], change).unwrap();
    }

    fn set_quota(self, dir: Ino, bytes: u8, inodes: u8) {
        let Self { tree, model, op, now } = self;
        let limit = |n: u8| (n > 0).then_some(u64::from(n));
        let limits = QuotaLimits { bytes: limit(bytes % 12), inodes: limit(inodes % 12) };

        let actual = tree.set_quota(dir, limits, now, &mut || Ok(()));
        if assert_same_outcome(actual, model.check_linked_directory(dir), op).is_some() {
            model.quotas.insert(dir, limits);
        }
    }

    fn remove_quota(self, dir: Ino) {
        let Self { tree, model, op, now } = self;
        let has_quota = model.quotas.contains_key(&dir);
        let expected = if has_quota { Ok(()) } else { Err(MetadataError::NoAttribute) };
        if assert_same_outcome(tree.remove_quota(dir, now), expected, op).is_some() {
            model.quotas.remove(&dir);
        }
    }

    fn stage_growth(self, ino: Ino, growth: i8, forced: bool) {
        let Self { tree, model, op, .. } = self;
        let Some(node) = model.nodes.get(&ino).filter(|n| n.kind == FileKind::File) else {
            return;
        };

        // A file's size cannot become negative.
        let growth = i64::from(growth).max(-node.size.cast_signed());
        let quota_chain = model.charged_quotas(tree, ino);
        let expected = if forced || !tree.db.has_quotas() {
            Ok(())
        } else {
            model.check_limits(tree, &[Charge::growth(quota_chain, growth - node.staged)])
        };

        if assert_same_outcome(tree.stage_growth(ino, growth, forced), expected, op).is_some()
            && tree.db.has_quotas()
        {
            model.nodes.get_mut(&ino).unwrap().staged = growth;
        }
    }

    fn reap(self, ino: Ino) {
        let Self { tree, model, .. } = self;
        tree.reap(ino).unwrap();
        if model.nodes.contains_key(&ino) && model.is_gone(ino) {
            model.nodes.remove(&ino);
            model.quotas.remove(&ino);
        }
    }
}
