//! Fuzzes one dag-pb block with its `UnixFS` message, and the traversals that start from it.

#![no_main]

use bytes::Bytes;
use cairnfs_base::content::{
    ContentError, Node, escape_name, leaves, measure_file, parse_node, read_directory,
    unescape_name, walk_post_order,
};
use cairnfs_base::types::{Cid, cid};

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    assert_eq!(unescape_name(&escape_name(input)), input);
    let root = cid::of_dag_pb(input);
    let block = Bytes::copy_from_slice(input);
    let Ok(node) = parse_node(&root, &block) else { return };
    if let Node::File { data, links, size, .. } = &node {
        assert_eq!(*size, data.len() as u64 + links.iter().map(|link| link.size).sum::<u64>());
    }
    // Child blocks exist only if they are inlined in an identity CID.
    let load = &mut |id: &Cid| match *id == root {
        true => Ok(block.clone()),
        false => Err(ContentError::Missing(*id)),
    };
    drop(walk_post_order(&root, &mut |_| Ok(true), load, &mut |_, _| Ok(())));
    drop(read_directory(&root, load, &mut |entry| Ok(drop(unescape_name(&entry.name)))));
    if let Ok(file) = measure_file(&root, load, &mut |id| Err(ContentError::Missing(*id))) {
        let mut end = 0;
        let walked = leaves(&file.link, 0..file.link.size, load, &mut |leaf| {
            assert_eq!(leaf.offset, end);
            end += leaf.len;
            Ok(())
        });
        walked.expect("a measured file is readable");
        assert_eq!(end, file.link.size);
    }
});
