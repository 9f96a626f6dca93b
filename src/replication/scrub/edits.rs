//! Finds the blocks that the verification of an edited file need not read back: those that it
//! shares with its previous content, if that was verified on the same backend.
//!
//! A content's *ancestors* are the earlier contents of the same file. A newly uploaded replica is
//! `Claimed`, and becomes `Verified` once it has been checked. The scrub repeats that check
//! periodically.

use std::collections::HashSet;

use cairnfs_base::content::parse_node;
use cairnfs_base::types::{Cid, cid};
use cairnfs_metadata::{CopyRecord, CopyState, VerifyMethod};

use crate::dag_walk::children;
use crate::error::Result;
use crate::machine::{Standing, apart};
use crate::shared::Shared;

/// Approximate limit on the blocks collected from the previous content. Shared blocks beyond it are
/// read back like new ones.
const MAX_BLOCKS: usize = 1 << 17;

/// Returns the blocks that need not be read to verify `copy`, a replica of the content `root`. Each
/// stands for itself and all its descendants. The set is empty if everything must be read.
pub(crate) fn verified_blocks(shared: &Shared, root: &Cid, copy: &CopyRecord) -> HashSet<Cid> {
    let blocks = match verified_ancestor(shared, root, copy) {
        Ok(Some(ancestor)) => blocks_along_changes(shared, ancestor, *root),
        Ok(None) => Ok(HashSet::new()),
        Err(error) => Err(error),
    };
    blocks.unwrap_or_else(|error| {
        tracing::debug!(%error, cid = %root, "cannot compare a file with its previous content; reading all of it");
        HashSet::new()
    })
}

/// Returns whether the edited content `root` must be read back whole, although the replica `old` of
/// its predecessor is verified.
///
/// Each edit renews the time of verification, so a busy file would never be scrubbed. Each edit
/// therefore has a chance of a full read, which grows with the time since `old` was verified. The
/// digest stands in for a random number, so that the upload and the verification agree.
pub(crate) fn is_scrub_due(shared: &Shared, root: &Cid, old: &CopyRecord) -> bool {
    let digest = root.hash().digest().first_chunk().map_or(0, |bytes| u32::from_le_bytes(*bytes));
    let random_fraction = f64::from(digest) / f64::from(u32::MAX);
    let period = shared.machine.options().scrub_period;
    let time_since_verification = apart(old.at, shared.clock.now());
    random_fraction <= time_since_verification.div_duration_f64(period)
}

/// Returns the newest earlier content of the file that was verified on the backend of `copy`, if
/// that verification may stand in for reading the shared blocks. Only a newly uploaded `copy`
/// qualifies.
fn verified_ancestor(shared: &Shared, root: &Cid, copy: &CopyRecord) -> Result<Option<Cid>> {
    let locations = shared.registry.locations();
    let is_good = |copy: &CopyRecord| matches!(locations.standing(copy), Some((_, Standing::Good)));
    let is_new = copy.state == CopyState::Claimed && copy.method == VerifyMethod::Written;
    let spec = shared.registry.spec_of(&copy.backend);
    if !is_new || !is_good(copy) || spec.is_none_or(|spec| spec.reads_everything_back()) {
        return Ok(None);
    }

    let options = shared.machine.options();
    for ancestor in shared.evidence.ancestors(root) {
        let copies = shared.namespace.content(&ancestor)?.map(|record| record.copies);
        let Some(old) = copies.into_iter().flatten().find(|old| old.backend == copy.backend) else {
            continue;
        };
        if old.state != CopyState::Verified {
            continue;
        }

        let age = apart(old.at, shared.clock.now());
        let is_recent = age <= options.proof_age && !is_scrub_due(shared, root, &old);
        return Ok((is_good(&old) && is_recent).then_some(ancestor));
    }

    Ok(None)
}

/// Returns the blocks of the content `old` that lie on or next to the paths that an edit to `new`
/// has changed. It descends both DAGs level by level, but only below the nodes in which they
/// differ. A shared node stands for its whole subtree.
fn blocks_along_changes(shared: &Shared, old: Cid, new: Cid) -> Result<HashSet<Cid>> {
    let mut old_blocks = HashSet::new();
    let mut old_level = HashSet::from([old]);
    let mut new_level = HashSet::from([new]);
    while !old_level.is_empty() && old_blocks.len() < MAX_BLOCKS {
        old_blocks.extend(old_level.iter().copied());
        old_level = children_of_changed(shared, &old_level, &new_level)?;

        // The next level of `new` is needed only if `old` has nodes left to descend into.
        if old_level.iter().any(|block| block.codec() == cid::DAG_PB) {
            new_level = children_of_changed(shared, &new_level, &old_blocks)?;
        }
    }
    Ok(old_blocks)
}

/// Returns the children of the nodes in `level` that are not in `unchanged`.
fn children_of_changed(
    shared: &Shared,
    level: &HashSet<Cid>,
    unchanged: &HashSet<Cid>,
) -> Result<HashSet<Cid>> {
    let mut next_level = HashSet::new();
    for node in level.difference(unchanged).filter(|block| block.codec() == cid::DAG_PB) {
        if next_level.len() >= MAX_BLOCKS {
            break;
        }
        let links = children(&parse_node(node, &shared.fetcher.block(node)?)?);
        next_level.extend(links.into_iter().map(|child| child.cid));
    }
    Ok(next_level)
}
