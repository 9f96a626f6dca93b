//! Tests of import planning.

use std::collections::BTreeMap;

use cairnfs_base::content::{Link, Profile, leaf};
use cairnfs_base::types::{Cid, FileKind, Timestamp, cid};

use super::build::*;
use crate::{ArchiveError, ImportPlan};

const V1: Profile = Profile::UNIXFS_V1_2025;

fn plan(blocks: &Blocks, root: Cid) -> Result<ImportPlan, ArchiveError> {
    read(&blocks.car(1, &[root])).unwrap().plan()
}

/// Maps each path in the planned tree to its node index.
pub fn paths(plan: &ImportPlan) -> BTreeMap<String, usize> {
    let mut path_of = BTreeMap::from([(plan.root, String::new())]);
    let mut node_at = BTreeMap::from([(String::new(), plan.root)]);
    for entry in &plan.entries {
        let parent = path_of.get(&entry.parent).expect("parents come before their entries");
        let name = entry.name.as_bytes().escape_ascii();
        let path = format!("{parent}/{name}");
        path_of.entry(entry.node).or_insert_with(|| path.clone());
        assert!(node_at.insert(path, entry.node).is_none());
    }
    node_at
}

#[test]
fn a_tree_becomes_nodes_and_names() {
    for profile in [V1, Profile::UNIXFS_V0_2015] {
        let blocks = Blocks::default();
        let root = tree(&blocks, &profile);
        let archive = read(&blocks.car(2, &[root.cid])).unwrap();

        let plan = archive.plan().unwrap();
        let node_at = paths(&plan);
        let expected = [
            "",
            "/again",
            "/again/a",
            "/again/zeros",
            "/empty",
            "/large",
            "/line\\nbreak",
            "/link",
            "/nothing",
            "/sub",
            "/sub/a",
            "/sub/zeros",
        ];
        assert_eq!(node_at.keys().map(String::as_str).collect::<Vec<_>>(), expected);

        let node = |path: &str| &plan.nodes[node_at[path]];
        assert_eq!(node("/link").kind, FileKind::Symlink);
        assert_eq!(node("/link").target, b"sub/a");
        assert_eq!(node("/nothing").kind, FileKind::Directory);
        assert_eq!((node("/empty").kind, &node("/empty").content), (FileKind::File, &None));

        let large = node("/large").content.as_ref().unwrap();
        assert_eq!((large.link.size, large.profile.as_str()), (2_500_000, profile.name));
        assert_ne!(node_at["/sub/a"], node_at["/again/a"], "identical files are not hard-linked");

        // Repeated blocks are counted each time, so that the directory's CID can be reproduced.
        let zeros = node("/sub/zeros").content.as_ref().unwrap();
        let leaf_count = (2 << 20) / u64::from(profile.chunk_size);
        assert_eq!(zeros.blocks, leaf_count + 1);
        assert_eq!(zeros.link, blocks.file(&profile, &vec![0; 2 << 20]));

        // The profile name is omitted for a volume with the same profile.
        let same_profile_plan = archive.plan_for(&profile).unwrap();
        assert!(
            same_profile_plan.nodes.iter().flat_map(|n| &n.content).all(|c| c.profile.is_empty())
        );
    }
}

#[test]
fn single_file_plans_one_node() {
    let blocks = Blocks::default();
    let file = blocks.file(&V1, b"alone");

    let plan = plan(&blocks, file.cid).unwrap();
    assert_eq!((plan.nodes.len(), plan.entries.len(), plan.root), (1, 0, 0));
    assert_eq!(plan.nodes[0].content.as_ref().unwrap().link, file);
}

#[test]
fn multiple_roots_become_a_directory() {
    let blocks = Blocks::default();
    let file = blocks.file(&V1, b"one").cid;
    let dir = tree(&blocks, &V1).cid;

    let plan = read(&blocks.car(1, &[file, dir, file])).unwrap().plan().unwrap();
    let node_at = paths(&plan);
    assert_eq!(plan.nodes[node_at[&format!("/{file}")]].kind, FileKind::File);
    assert!(node_at.contains_key(&format!("/{dir}/sub/a")));
}

#[test]
fn escaped_names_decode_to_bytes() {
    let blocks = Blocks::default();
    let file = blocks.file(&V1, b"x");
    let escaped = cairnfs_base::content::escape_name(b"bad\xff\xfe");
    let root = blocks.directory(&V1, &[(&escaped, file), ("\u{FFFD}", file)]);

    let plan = plan(&blocks, root.cid).unwrap();
    let mut names: Vec<&[u8]> = plan.entries.iter().map(|entry| entry.name.as_bytes()).collect();
    names.sort_unstable();
    assert_eq!(names, [&b"bad\xff\xfe"[..], "\u{FFFD}".as_bytes()]);
}

#[test]
fn invalid_names_and_symlink_targets_are_rejected() {
    let blocks = Blocks::default();
    let file = blocks.file(&V1, b"x");
    for name in ["", ".", "..", "a/b", "/etc", "nul\0", &"n".repeat(256)] {
        let root = blocks.directory(&V1, &[(name, file)]);
        let error = plan(&blocks, root.cid).unwrap_err();
        assert!(matches!(error, ArchiveError::Unusable(_)), "{name:?}: {error}");
    }

    for target in [&b""[..], b"nul\0", &[b'a'; 4096]] {
        let root = blocks.symlink(&V1, target);
        assert!(matches!(plan(&blocks, root.cid), Err(ArchiveError::Unusable(_))));
    }

    // A directory with a duplicate name, which the builder cannot produce.
    let link =
        [0x0a, 36].iter().copied().chain(file.cid.to_bytes()).chain([0x12, 1, b'n', 0x18, 1]);
    let link = with_length(&link.collect::<Vec<u8>>());
    let twice = [&[0x12], &link[..], &[0x12], &link[..], &[0x0a, 2, 8, 1]].concat();
    let root = blocks.put(cid::of_dag_pb(&twice), twice);
    assert!(plan(&blocks, root).unwrap_err().to_string().contains("twice"));
}

#[test]
fn mode_and_mtime_of_unixfs_1_5_are_kept() {
    // Type file, 2 bytes inline, mode 0100640, mtime -5 s and 7 ns.
    let mut data = vec![8, 2, 0x12, 2, b'h', b'i', 0x18, 2, 0x38];
    data.extend(varint(0o100_640));

    let mut time = vec![8];
    time.extend(varint((-5i64).cast_unsigned()));
    time.extend([0x15, 7, 0, 0, 0]);
    data.push(0x42);
    data.extend(with_length(&time));

    let block = [vec![0x0a], with_length(&data)].concat();
    let blocks = Blocks::default();
    let root = blocks.put(cid::of_dag_pb(&block), block);

    let plan = plan(&blocks, root).unwrap();
    let node = &plan.nodes[0];
    assert_eq!((node.mode, node.uid), (Some(0o640), None));
    assert_eq!(node.mtime, Some(Timestamp { seconds: -5, nanoseconds: 7 }));

    let content = node.content.as_ref().unwrap();
    assert_eq!((content.link.size, content.profile.as_str()), (2, "foreign"));
}

#[test]
fn wrong_declared_length_is_detected() {
    let blocks = Blocks::default();
    let part = blocks.file(&V1, b"12345").cid;
    // A file of one link that claims 6 bytes.
    let link = [&[0x0a, 36][..], &part.to_bytes(), &[0x12, 0, 0x18, 5]].concat();
    let block = [&[0x12][..], &with_length(&link), &[0x0a, 6, 8, 2, 0x18, 6, 0x20, 6]].concat();
    let root = blocks.put(cid::of_dag_pb(&block), block.clone());
    let car = car_v1(&[root], &[(root, &block), (part, b"12345")]);

    let error = read(&car).unwrap().plan().unwrap_err().to_string();
    assert!(error.contains("actual size is 5"), "{error}");

    // An export relies on declared leaf lengths and detects the mismatch too.
    let mut out = Vec::new();
    let exported = crate::export(&mut out, 2, &[root], &mut blocks.load(), &mut |_, _| {});
    assert!(matches!(exported, Err(ArchiveError::Unusable(_))));
}

#[test]
fn archive_expansion_is_bounded() {
    let blocks = Blocks::default();
    let mut dir = blocks.directory(&V1, &[("file", leaf(&V1, b"").0)]);
    blocks.put(leaf(&V1, b"").0.cid, &b""[..]);
    for _ in 0..30 {
        dir = blocks.directory(&V1, &[("a", dir), ("b", dir), ("c", dir), ("d", dir)]);
    }
    let error = plan(&blocks, dir.cid).unwrap_err().to_string();
    assert!(error.contains("expand to more than"), "{error}");

    for _ in 0..2100 {
        dir = blocks.directory(&V1, &[("a", Link { tsize: 1, ..dir })]);
    }
    let error = plan(&blocks, dir.cid).unwrap_err().to_string();
    assert!(error.contains("too deep"), "{error}");
}
