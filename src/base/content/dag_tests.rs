//! Tests of building, rebuilding and traversing file DAGs.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::slice::from_ref;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::types::Cid;

type Blocks = RefCell<HashMap<Cid, Bytes>>;

fn tiny_profile(raw: bool) -> Profile {
    let base = if raw { Profile::UNIXFS_V1_2025 } else { Profile::UNIXFS_V0_2015 };
    Profile { chunk_size: 4, max_links: 3, ..base }
}

fn import(profile: &Profile, bytes: &[u8], blocks: &Blocks) -> Link {
    import_file(profile, &mut &bytes[..], &mut |id, data| {
        blocks.borrow_mut().insert(id, data);
        Ok(())
    })
    .unwrap()
}

fn loader(blocks: &Blocks) -> impl FnMut(&Cid) -> Result<Bytes, ContentError> + '_ {
    |id| blocks.borrow().get(id).cloned().ok_or(ContentError::Missing(*id))
}

fn read_back(root: &Link, blocks: &Blocks) -> Vec<u8> {
    let mut out = Vec::new();
    leaves(root, 0..root.size, &mut loader(blocks), &mut |span| {
        let block = blocks.borrow()[&span.cid].clone();
        match parse_node(&span.cid, &block)? {
            Node::Raw(data) | Node::File { data, .. } => out.extend_from_slice(&data),
            other => panic!("{other:?}"),
        }
        Ok(())
    })
    .unwrap();
    out
}

/// Rebuilds `old` into `new` as a commit does, supplying only the leaves that differ.
fn edit(profile: &Profile, old: &[u8], new: &[u8], blocks: &Blocks) -> Rebuilt {
    let chunk = profile.chunk_size as usize;
    let root = import(profile, old, blocks);

    let mut changed = Changed::default();
    let zeros = Zeros::new(profile);
    for (index, bytes) in new.chunks(chunk).enumerate() {
        let before = old.chunks(chunk).nth(index);
        if before != Some(bytes) {
            let (link, block) = leaf(profile, bytes);
            let block = block.unwrap_or_else(|| Bytes::copy_from_slice(bytes));
            blocks.borrow_mut().insert(link.cid, block);

            let index = index as u64;
            let is_hole = bytes.len() == chunk && bytes.iter().all(|byte| *byte == 0);
            if !is_hole {
                changed.leaves.insert(index, link);
                continue;
            }

            match changed.zeros.last_mut() {
                Some(run) if run.end == index => run.end += 1,
                _ => changed.zeros.push(index..index + 1),
            }
        }
    }

    let old_root = (!old.is_empty()).then_some(&root);
    let changes = (&changed, &zeros);
    rebuild(profile, old_root, new.len() as u64, changes, &mut loader(blocks), &mut |id, data| {
        blocks.borrow_mut().insert(id, data);
        Ok(())
    })
    .unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn rebuilt_tree_matches_imported_tree(
        raw: bool,
        old in proptest::collection::vec(0u8..3, 0..200),
        kept_len in 0usize..200,
        gap in prop_oneof![Just(0usize), 0usize..200],
        tail in proptest::collection::vec(0u8..3, 0..120),
        edits in proptest::collection::vec((0usize..300, 0u8..9), 0..4),
    ) {
        let profile = tiny_profile(raw);
        let mut new = old.clone();
        new.truncate(kept_len);
        new.resize(new.len() + gap, 0);
        new.extend_from_slice(&tail);
        for (offset, byte) in edits {
            if offset < new.len() {
                new[offset] = byte;
            }
        }

        let blocks = Blocks::default();
        let rebuilt = edit(&profile, &old, &new, &blocks);

        let imported_blocks = Blocks::default();
        prop_assert_eq!(rebuilt.root, import(&profile, &new, &imported_blocks));
        prop_assert_eq!(read_back(&rebuilt.root, &blocks), new);

        let mut builder = FileBuilder::new(profile);
        for bytes in chunks_of(&profile, &rebuilt, &blocks) {
            builder.push(leaf(&profile, &bytes).0, &mut |_, _| Ok(())).unwrap();
        }
        let (_, counted) = builder.finish_counted(&mut |_, _| Ok(())).unwrap();
        prop_assert_eq!(counted, rebuilt.blocks);
    }

    #[test]
    fn zero_leaves_are_holes(
        raw: bool,
        parts in proptest::collection::vec((0usize..60, 0u8..2), 0..6),
        offset in 0u64..200,
        ranges in proptest::collection::vec((0u64..40, 1u64..60), 0..3),
    ) {
        let profile = tiny_profile(raw);
        let chunk = u64::from(profile.chunk_size);
        let bytes: Vec<u8> = parts.iter().flat_map(|(n, byte)| vec![*byte; *n]).collect();
        let blocks = Blocks::default();
        let root = import(&profile, &bytes, &blocks);
        let zeros = Zeros::new(&profile);

        // A short last leaf is recognized as zeros only if it is raw.
        let is_recognized = |leaf: &[u8]| raw || leaf.len() as u64 == chunk;
        let is_hole: Vec<bool> = bytes
            .chunks(chunk as usize)
            .flat_map(|leaf| vec![is_recognized(leaf) && leaf.iter().all(|b| *b == 0); leaf.len()])
            .collect();
        let expected_seek = |from: u64, hole: bool| {
            let found = (from as usize..bytes.len()).find(|position| is_hole[*position] == hole);
            let end = (hole && from < root.size).then_some(root.size);
            found.map(|position| position as u64).or(end)
        };

        for hole in [true, false] {
            let found = seek(&root, offset, hole, &zeros, &mut loader(&blocks)).unwrap();
            prop_assert_eq!(found, expected_seek(offset, hole), "hole {} from {}", hole, offset);
        }

        let mut position = 0;
        let ranges: Vec<_> = ranges
            .iter()
            .map(|(gap, len)| {
                let start = position + gap;
                position = start + len;
                start..position
            })
            .collect();

        let counted = holes(&root, &ranges, &zeros, &mut loader(&blocks)).unwrap();
        let is_in_ranges = |position: u64| ranges.iter().any(|range| range.contains(&position));
        let expected = (0..root.size)
            .filter(|position| is_in_ranges(*position) && is_hole[*position as usize])
            .count();
        prop_assert_eq!(counted, expected as u64);
    }
}

/// Models a sparse file: 16 TiB of zeros with one data leaf in the middle.
#[test]
fn huge_zero_tree_is_built_read_and_counted() {
    let profile = Profile::UNIXFS_V1_2025;
    let blocks = Blocks::default();
    let zeros = Zeros::new(&profile);
    let leaves = 1u64 << 24;
    let data_leaf = leaf(&profile, &vec![7u8; 1 << 20]).0;
    let changed = Changed {
        leaves: BTreeMap::from([(leaves / 2, data_leaf)]),
        zeros: vec![0..leaves / 2, leaves / 2 + 1..leaves],
    };

    let blocks_written = std::cell::Cell::new(0);
    let rebuilt = rebuild(
        &profile,
        None,
        1 << 44,
        (&changed, &zeros),
        &mut loader(&blocks),
        &mut |id, data| {
            blocks_written.set(blocks_written.get() + 1);
            blocks.borrow_mut().insert(id, data);
            Ok(())
        },
    )
    .unwrap();
    assert!(blocks_written.get() < 8 && rebuilt.nodes_hashed == 3, "{rebuilt:?}");
    assert_eq!(rebuilt.blocks, leaves + (leaves >> 10) + (leaves >> 20) + 1);

    let loads = std::cell::Cell::new(0);
    let mut load = |id: &Cid| {
        loads.set(loads.get() + 1);
        blocks.borrow().get(id).cloned().ok_or(ContentError::Missing(*id))
    };
    let root = rebuilt.root;
    let data_offset = (leaves / 2) << 20;
    assert_eq!(seek(&root, 0, false, &zeros, &mut load).unwrap(), Some(data_offset));
    assert_eq!(
        seek(&root, data_offset, true, &zeros, &mut load).unwrap(),
        Some(data_offset + (1 << 20))
    );
    assert_eq!(seek(&root, data_offset + (1 << 20), false, &zeros, &mut load).unwrap(), None);

    let counted = holes(&root, from_ref(&(0..1 << 44)), &zeros, &mut load).unwrap();
    assert_eq!(counted, (1 << 44) - (1 << 20));
    assert!(loads.get() < 16, "{} nodes were loaded", loads.get());

    // Truncate the file and punch a hole over all of the remainder.
    let changed =
        Changed { leaves: BTreeMap::new(), zeros: std::iter::once(0..leaves / 4).collect() };
    let size = 1 << 42;
    let smaller = rebuild(
        &profile,
        Some(&root),
        size,
        (&changed, &zeros),
        &mut loader(&blocks),
        &mut |id, data| {
            blocks.borrow_mut().insert(id, data);
            Ok(())
        },
    )
    .unwrap();

    let load = &mut |id: &Cid| match zeros.full(2) {
        Some(full) if full.cid != *id => Ok(blocks.borrow()[id].clone()),
        _ => panic!("an all-zero subtree was loaded"),
    };
    assert_eq!(smaller.nodes_hashed, 1);
    assert_eq!(holes(&smaller.root, from_ref(&(0..size)), &zeros, load).unwrap(), size);
}

#[test]
fn holes_of_a_repeated_subtree_are_counted_once() {
    let profile = Profile::UNIXFS_V1_2025;
    let blocks = Blocks::default();
    let zeros = Zeros::new(&profile);
    let mut children = vec![zeros.full(0).unwrap(), leaf(&profile, b"data").0];
    for _ in 0..4 {
        let (link, block) = super::dag::encode_inner(&profile, &children);
        blocks.borrow_mut().insert(link.cid, block);
        children = vec![link; 1000];
    }

    // Each node can be loaded once.
    let load = &mut |id: &Cid| blocks.borrow_mut().remove(id).ok_or(ContentError::Missing(*id));
    let root = children[0];
    assert_eq!(holes(&root, from_ref(&(0..root.size)), &zeros, load).unwrap(), 1_000_000_000 << 20);
}

fn chunks_of(profile: &Profile, rebuilt: &Rebuilt, blocks: &Blocks) -> Vec<Vec<u8>> {
    let bytes = read_back(&rebuilt.root, blocks);
    bytes.chunks(profile.chunk_size as usize).map(<[u8]>::to_vec).collect()
}

#[test]
fn append_rehashes_only_ancestors_of_new_leaf() {
    let profile = Profile::UNIXFS_V1_2025;
    let blocks = Blocks::default();
    let mut builder = FileBuilder::new(profile);
    let sink = &mut |id: Cid, data: Bytes| {
        blocks.borrow_mut().insert(id, data);
        Ok(())
    };

    let zero_leaf = leaf(&profile, &vec![0u8; 1 << 20]).0;
    for _ in 0..2048 {
        builder.push(zero_leaf, sink).unwrap();
    }
    let root = builder.finish(sink).unwrap();

    let zeros = Zeros::new(&profile);
    let changed = |index, bytes: &[u8]| Changed {
        leaves: BTreeMap::from([(index, leaf(&profile, bytes).0)]),
        ..Changed::default()
    };

    let tail = changed(2048, &[7u8; 4096]);
    let size = (2 << 30) + 4096;
    let appended =
        rebuild(&profile, Some(&root), size, (&tail, &zeros), &mut loader(&blocks), sink).unwrap();
    // Only the new third node of level 1 and the root are hashed; the two full nodes are reused.
    assert_eq!((appended.nodes_hashed, appended.nodes_loaded), (2, 1));

    let middle = changed(5, &vec![7u8; 1 << 20]);
    let old = Some(&appended.root);
    let changes = (&middle, &zeros);
    let overwritten = rebuild(&profile, old, size, changes, &mut loader(&blocks), sink).unwrap();
    assert_eq!((overwritten.nodes_hashed, overwritten.nodes_loaded), (2, 2));
}

#[test]
fn a_walk_visits_children_first_and_each_block_once() {
    let profile = tiny_profile(true);
    let blocks = Blocks::default();
    let root = import(&profile, &[1; 64], &blocks);

    let mut order = Vec::new();
    walk_post_order(&root.cid, &mut |_| Ok(true), &mut loader(&blocks), &mut |id, block| {
        for child in parse_node(id, block)?.children() {
            assert!(order.contains(&child));
        }
        order.push(*id);
        Ok(())
    })
    .unwrap();

    assert_eq!(order.len(), blocks.borrow().len());
    assert_eq!(order.last(), Some(&root.cid));
}
