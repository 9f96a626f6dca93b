//! Finds the files and directories that have lost their parent.

use std::collections::HashSet;

use super::spool::Spool;
use crate::archive::block_index::{BlockTable, Key};
use crate::archive::error::ArchiveError;
use crate::archive::limits::Allowance;
use crate::archive::pieces::descriptor::Descriptor;
use crate::content::parse_node;
use crate::types::{Cid, WideCid, cid};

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
        let blocks = Descriptor::own_blocks(&root.narrow(), &|id| block_table.load(spool, id))?;
        descriptor_blocks.extend(blocks.iter().map(Key::of));
    }
    let unreached = || {
        block_table
            .iter()
            .filter(|stored| stored.is_extra() && !descriptor_blocks.contains(&stored.key))
    };

    let mut linked = HashSet::new();
    for stored in unreached() {
        let id = stored.key.cid();
        if id.codec() != cid::DAG_PB {
            continue;
        }
        allowance.proceed()?;
        // A block that does not decode links to nothing, and the walk reports it.
        let Ok(node) = parse_node(&id, &spool.block(&id, stored)?) else { continue };
        let present = node.children().into_iter().filter(|child| block_table.get(child).is_some());
        linked.extend(present.map(|child| Key::of(&child)));
    }

    let orphans = unreached().filter(|stored| !linked.contains(&stored.key));
    Ok(orphans.map(|stored| stored.key.cid()).take(limit).collect())
}
