//! Generates random operations, and applies each to both a tree and the model.

use std::mem::discriminant;

use proptest::prelude::*;

use super::posix::{Model, ModelResult};
use super::rows::Rows;
use crate::metadata::tests::{at, name, node};
use crate::metadata::{
    ContentCommit, ContentRecord, CopyRecord, CopyState, MetadataError, Namespace, PinState,
    QuotaLimits, RenameMode, VerifyMethod,
};
use crate::types::{BackendId, Cid, FileKind, cid};

/// One random operation. Its numbers select among the known inodes, names and values.
#[derive(Debug, Clone)]
pub(super) enum Op {
    Create(u8, u8, u8),
    Orphan,
    Link(u8, u8, u8),
    Unlink(u8, u8),
    Rmdir(u8, u8),
    Rename((u8, u8), (u8, u8), u8),
    SetXattr(u8, u8, u8),
    RemoveXattr(u8, u8),
    Commit(u8, u8, u8),
    Copy(u8, u8),
    Quota(u8, u8, u8),
    Unquota(u8),
    Stage(u8, i8, bool),
    Reap(u8),
    Delta,
}

pub(super) fn op() -> impl Strategy<Value = Op> {
    let n = any::<u8>;
    prop_oneof![
        6 => (n(), n(), n()).prop_map(|(d, m, k)| Op::Create(d, m, k)),
        1 => Just(Op::Orphan),
        3 => (n(), n(), n()).prop_map(|(i, d, m)| Op::Link(i, d, m)),
        3 => (n(), n()).prop_map(|(d, m)| Op::Unlink(d, m)),
        2 => (n(), n()).prop_map(|(d, m)| Op::Rmdir(d, m)),
        6 => ((n(), n()), (n(), n()), n()).prop_map(|(a, b, m)| Op::Rename(a, b, m)),
        1 => (n(), n(), n()).prop_map(|(i, x, v)| Op::SetXattr(i, x, v)),
        1 => (n(), n()).prop_map(|(i, x)| Op::RemoveXattr(i, x)),
        3 => (n(), n(), n()).prop_map(|(i, c, v)| Op::Commit(i, c, v)),
        1 => (n(), n()).prop_map(|(c, b)| Op::Copy(c, b)),
        2 => (n(), n(), n()).prop_map(|(d, b, i)| Op::Quota(d, b, i)),
        1 => n().prop_map(Op::Unquota),
        2 => (n(), -4i8..8, any::<bool>()).prop_map(|(i, g, f)| Op::Stage(i, g, f)),
        2 => n().prop_map(Op::Reap),
        1 => Just(Op::Delta),
    ]
}

#[track_caller]
fn assert_same_outcome<T, U>(
    got: ModelResult<T>,
    expected: ModelResult<U>,
    op: &Op,
) -> Option<(T, U)> {
    match (got, expected) {
        (Ok(got), Ok(expected)) => Some((got, expected)),
        (Err(got), Err(expected)) => {
            assert_eq!(
                discriminant(&got),
                discriminant(&expected),
                "{op:?}: got {got}, expected {expected}"
            );
            None
        }
        (Ok(_), Err(expected)) => panic!("{op:?} succeeded instead of: {expected}"),
        (Err(got), Ok(_)) => panic!("{op:?} failed: {got}"),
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
    }
}

/// Applies `op` to both the tree and the model, and checks that their outcomes agree.
pub(super) fn apply(tree: &Namespace, model: &mut Model, replica: &mut Rows, op: &Op, step: i64) {
    let now = at(step);
    let pick = |n: u8| model.known[usize::from(n) % model.known.len()];
    let text = |n: u8| name(["a", "b", "c", "dd"][usize::from(n) % 4]);
    match *op {
        Op::Create(dir, name_index, kind) => {
            let dir = pick(dir);
            let text = text(name_index);
            let kind =
                [FileKind::File, FileKind::Directory, FileKind::Symlink][usize::from(kind) % 3];
            let expected = model.open_folder(dir).and_then(|()| match model.find(dir, &text) {
                Some(_) => Err(MetadataError::Exists),
                None => model.allows(tree, &[(model.chain(dir), 0, 1)]),
            });
            if let Some((created, ())) =
                assert_same_outcome(tree.create(dir, &text, &node(kind)), expected, op)
            {
                model.add(created.ino, kind);
                model.entries(dir).insert(text, created.ino);
            }
        }
        Op::Orphan => {
            let created = tree.create_orphan(&node(FileKind::File)).unwrap();
            model.add(created.ino, FileKind::File);
        }
        Op::Link(ino, dir, name_index) => {
            let ino = pick(ino);
            let dir = pick(dir);
            let text = text(name_index);
            let expected = match model.nodes.get(&ino) {
                None => Err(MetadataError::NotFound),
                Some(node) if node.kind == FileKind::Directory => {
                    Err(MetadataError::NotPermitted(""))
                }
                Some(node) => model.open_folder(dir).and_then(|()| {
                    if model.find(dir, &text).is_some() {
                        return Err(MetadataError::Exists);
                    }

                    let old = model.counted_by(tree, ino);
                    let new = model.chain(dir);
                    let bytes = node.size.cast_signed() + node.staged;
                    match (model.is_gone(ino), old == new) {
                        (_, true) => Ok(()),
                        (true, _) => model.allows(tree, &[(old, -bytes, -1), (new, bytes, 1)]),
                        (false, _) => Err(MetadataError::CrossesQuota(ino)),
                    }
                }),
            };

            if let Some((row, ())) =
                assert_same_outcome(tree.link(ino, dir, &text, now), expected, op)
            {
                model.entries(dir).insert(text, ino);
                assert_eq!((row.nlink, row.ctime), (model.links(ino), now));
            }
        }
        Op::Unlink(dir, name_index) => {
            let dir = pick(dir);
            let text = text(name_index);
            let expected = model.folder(dir).and_then(|()| match model.find(dir, &text) {
                None => Err(MetadataError::NotFound),
                Some(existing) if model.is_directory(existing) => {
                    Err(MetadataError::IsADirectory(existing))
                }
                Some(existing) => Ok(existing),
            });

            let charged = model.find(dir, &text).map(|existing| model.counted_by(tree, existing));
            if let Some((removed, existing)) =
                assert_same_outcome(tree.unlink(dir, &text, now), expected, op)
            {
                model.entries(dir).remove(&text);
                model.nodes.get_mut(&existing).unwrap().charged = charged.unwrap();
                assert_eq!((removed.ino, removed.inode.nlink), (existing, model.links(existing)));
            }
        }
        Op::Rmdir(dir, name_index) => {
            let dir = pick(dir);
            let text = text(name_index);
            let expected = model.folder(dir).and_then(|()| match model.find(dir, &text) {
                None => Err(MetadataError::NotFound),
                Some(existing) if !model.is_directory(existing) => {
                    Err(MetadataError::NotADirectory(existing))
                }
                Some(existing) if !model.nodes[&existing].entries.is_empty() => {
                    Err(MetadataError::NotEmpty(existing))
                }
                Some(existing) => Ok(existing),
            });

            let charged = model.find(dir, &text).map(|existing| model.counted_by(tree, existing));
            if let Some((removed, existing)) =
                assert_same_outcome(tree.rmdir(dir, &text, now), expected, op)
            {
                model.entries(dir).remove(&text);
                model.nodes.get_mut(&existing).unwrap().charged = charged.unwrap();
                assert_eq!((removed.ino, removed.inode.nlink), (existing, 0));
            }
        }
        Op::Rename((from, old), (to, new), mode) => {
            let from = pick(from);
            let to = pick(to);
            let old = text(old);
            let new = text(new);
            let whiteout = RenameMode::Whiteout { uid: 5, gid: 6 };
            let modes =
                [RenameMode::Replace, RenameMode::NoReplace, RenameMode::Exchange, whiteout];
            let mode = modes[usize::from(mode) % 4];
            let target = model.find(to, &new);
            let expected = model.may_rename((from, &old), (to, &new), mode).and_then(|moves| {
                if moves {
                    let mut moved = vec![(model.find(from, &old).unwrap(), from, to)];
                    let back = target.filter(|_| mode == RenameMode::Exchange);
                    moved.extend(back.map(|existing| (existing, to, from)));
                    model.may_cross(tree, &moved, (mode == whiteout).then_some(from))?;
                }
                Ok(moves)
            });

            let charged = target.map(|existing| model.counted_by(tree, existing));
            let got = tree.rename((from, &old), (to, &new), mode, now);
            if let Some((removed, true)) = assert_same_outcome(got, expected, op) {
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
                    let left = tree.lookup(from, &old).unwrap().ino;
                    let row = tree.inode(left).unwrap();
                    assert_eq!((row.kind, row.mode, row.rdev), (FileKind::CharDevice, 0, 0));
                    assert_eq!((row.uid, row.gid, row.nlink), (5, 6, 1));
                    model.add(left, FileKind::CharDevice);
                    model.entries(from).insert(old, left);
                }

                assert_eq!(tree.inode(source).unwrap().ctime, now);
                assert_eq!(tree.inode(to).unwrap().mtime, now);
                assert_eq!(tree.inode(from).unwrap().mtime, now);
            }
        }
        Op::SetXattr(ino, key, value) => {
            let ino = pick(ino);
            let key = vec![b'x', key % 3];
            let expected = model.nodes.get(&ino).map(|_| ()).ok_or(MetadataError::NotFound);
            let got = tree.set_xattr(ino, &key, &[value], (false, false), now);
            if assert_same_outcome(got, expected, op).is_some() {
                model.nodes.get_mut(&ino).unwrap().xattrs.insert(key, vec![value]);
            }
        }
        Op::RemoveXattr(ino, key) => {
            let ino = pick(ino);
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
        Op::Commit(ino, content, version) => {
            let ino = pick(ino);
            let n = content % 4;
            let is_stale = version % 4 == 0;
            let expected = match model.nodes.get(&ino).filter(|n| n.kind == FileKind::File) {
                None => return,
                Some(_) if is_stale => Ok(()),
                Some(node) => {
                    let more = i64::from(n) - node.size.cast_signed() - node.staged;
                    model.allows(tree, &[(model.counted_by(tree, ino), more, 0)])
                }
            };

            let node = model.nodes.get_mut(&ino).unwrap();
            let commit = ContentCommit {
                shared: false,
                ino,
                version: node.version + u64::from(is_stale),
                root: (n > 0).then(|| cid::of_raw(&[n])),
                record: record(n),
                enqueue: version % 2 == 0,
                size: u64::from(n),
                mtime: now,
            };

            let got = tree.commit_contents(std::slice::from_ref(&commit));
            let Some((flags, ())) = assert_same_outcome(got, expected, op) else { return };
            assert_eq!(flags, [!is_stale]);

            if !is_stale {
                node.staged = 0;
                (node.content, node.size) = (commit.root, commit.size);
                node.version += 1;
            }
        }
        Op::Copy(content, backend) => {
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
        Op::Quota(dir, bytes, inodes) => {
            let dir = pick(dir);
            let limit = |n: u8| (n > 0).then_some(u64::from(n));
            let limits = QuotaLimits { bytes: limit(bytes % 12), inodes: limit(inodes % 12) };
            let got = tree.set_quota(dir, limits, now, &mut || Ok(()));
            if assert_same_outcome(got, model.open_folder(dir), op).is_some() {
                model.quotas.insert(dir, limits);
            }
        }
        Op::Unquota(dir) => {
            let dir = pick(dir);
            let known = model.quotas.contains_key(&dir);
            let expected = if known { Ok(()) } else { Err(MetadataError::NoAttribute) };
            if assert_same_outcome(tree.remove_quota(dir, now), expected, op).is_some() {
                model.quotas.remove(&dir);
            }
        }
        Op::Stage(ino, growth, forced) => {
            let ino = pick(ino);
            let Some(node) = model.nodes.get(&ino).filter(|n| n.kind == FileKind::File) else {
                return;
            };

            // A file's size cannot become negative.
            let growth = i64::from(growth).max(-node.size.cast_signed());
            let chain = model.counted_by(tree, ino);
            let expected = if forced || !tree.has_quotas() {
                Ok(())
            } else {
                model.allows(tree, &[(chain, growth - node.staged, 0)])
            };
            if assert_same_outcome(tree.stage_growth(ino, growth, forced), expected, op).is_some()
                && tree.has_quotas()
            {
                model.nodes.get_mut(&ino).unwrap().staged = growth;
            }
        }
        Op::Reap(ino) => {
            let ino = pick(ino);
            tree.reap(ino).unwrap();
            if model.nodes.contains_key(&ino) && model.is_gone(ino) {
                model.nodes.remove(&ino);
                model.quotas.remove(&ino);
            }
        }
        Op::Delta => replica.take(tree, true),
    }
}
