//! Finds the *orphans* of a damaged archive: the files and directories whose parent is lost.
//!
//! When a directory's block is missing, the blocks below it become unreachable. Those that no other
//! unreachable block links to are the roots of the subtrees that can still be recovered.

use std::collections::HashSet;

use cairnfs_base::content::parse_node;
use cairnfs_base::types::{Cid, WideCid, cid};

use super::spool::Spool;
use crate::block_index::{BlockTable, Key};
use crate::error::ArchiveError;
use crate::limits::Allowance;
use crate::pieces::descriptor::Descriptor;

/// Returns up to `limit` blocks that are under no root, and to which no other block links.
///
/// An export that is split into several archives (*pieces*) describes each piece in blocks of its
/// own, below a declared root. Those blocks are not part of the file tree, and are never orphans.
pub(super) fn find_orphans(
    block_table: &BlockTable,
    spool: &Spool,
    allowance: &Allowance,
    declared_roots: &[WideCid],
    limit: usize,
) -> Result<Vec<Cid>, ArchiveError> {
    let mut descriptor_blocks = HashSet::new();
    for root in declared_roots {
        let blocks = Descriptor::wrapper_blocks(&root.narrow(), &|id| block_table.load(spool, id))?;
        descriptor_blocks.extend(blocks.iter().map(Key::of));
    }

    let unreachable_blocks = || {
        block_table
            .iter()
            .filter(|entry| entry.is_extra() && !descriptor_blocks.contains(&entry.key))
    };

    let mut has_parent = HashSet::new();
    for entry in unreachable_blocks() {
        let id = entry.key.cid();
        if id.codec() != cid::DAG_PB {
            continue;
        }
        allowance.proceed()?;
        // A block that does not decode links to nothing, and the walk reports it.
        let Ok(node) = parse_node(&id, &spool.block(&id, entry)?) else { continue };
        let present_children =
            node.children().into_iter().filter(|child| block_table.get(child).is_some());
        has_parent.extend(present_children.map(|child| Key::of(&child)));
    }

    let orphans = unreachable_blocks().filter(|entry| !has_parent.contains(&entry.key));
    Ok(orphans.map(|entry| entry.key.cid()).take(limit).collect())
}
