//! Finds the blocks that the verification of an edited file need not read back: those that it
//! shares with its previous content, if that was verified on the same backend.

use std::collections::HashSet;

use crate::content::parse_node;
use crate::metadata::{CopyRecord, CopyState, VerifyMethod};
use crate::replication::dag_walk::children;
use crate::replication::error::{ReplicationError, Result};
use crate::replication::machine::{Standing, apart};
use crate::replication::shared::Shared;
use crate::types::{Cid, cid};

/// Beyond this many blocks of the previous content, the others are read back.
const MAX_BLOCKS: usize = 1 << 17;

/// Returns blocks of `copy` that are verified, each with all its descendants.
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
pub(in crate::replication) fn is_scrub_due(shared: &Shared, root: &Cid, old: &CopyRecord) -> bool {
    let digest = root.hash().digest().first_chunk().map_or(0, |bytes| u32::from_le_bytes(*bytes));
    let random_fraction = f64::from(digest) / f64::from(u32::MAX);
    let period = shared.machine.options().scrub_period;
    random_fraction <= apart(old.at, shared.clock.now()).div_duration_f64(period)
}

/// Returns the newest earlier content of the file that was verified on the backend of `copy`, if
/// that verification may stand in for reading the shared blocks. Only a newly uploaded `copy`
/// qualifies.
fn verified_ancestor(shared: &Shared, root: &Cid, copy: &CopyRecord) -> Result<Option<Cid>> {
    let locations = shared.registry.locations();
    let counts = |copy: &CopyRecord| matches!(locations.standing(copy), Some((_, Standing::Good)));
    let is_new = copy.state == CopyState::Claimed && copy.method == VerifyMethod::Written;
    let spec = shared.registry.spec_of(&copy.backend);
    if !is_new || !counts(copy) || spec.is_none_or(|spec| spec.reads_everything_back()) {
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
        return Ok((counts(&old) && is_recent).then_some(ancestor));
    }

    Ok(None)
}

/// Returns the blocks of the content `old` that a walk of `new` could meet first. It descends both
/// DAGs level by level, but only below the nodes in which they differ. A shared node stands for its
/// whole subtree.
fn blocks_along_changes(shared: &Shared, old: Cid, new: Cid) -> Result<HashSet<Cid>> {
    let changed_children = |level: &HashSet<Cid>, unchanged: &HashSet<Cid>| {
        let mut next = HashSet::new();
        for node in level.difference(unchanged).filter(|block| block.codec() == cid::DAG_PB) {
            if next.len() >= MAX_BLOCKS {
                break;
            }
            let links = children(&parse_node(node, &shared.fetcher.block(node)?)?);
            next.extend(links.into_iter().map(|child| child.cid));
        }
        Ok::<_, ReplicationError>(next)
    };

    let mut old_blocks = HashSet::new();
    let mut old = HashSet::from([old]);
    let mut new = HashSet::from([new]);
    while !old.is_empty() && old_blocks.len() < MAX_BLOCKS {
        old_blocks.extend(old.iter().copied());
        old = changed_children(&old, &new)?;
        if old.iter().any(|block| block.codec() == cid::DAG_PB) {
            new = changed_children(&new, &old_blocks)?;
        }
    }
    Ok(old_blocks)
}
