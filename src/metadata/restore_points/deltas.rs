//! The rows of versions whose content is stored as a delta. See `src/docs/design/history.md`.
//!
//! A *delta* holds the bytes in which an open file differs from its state at the previous restore
//! point, or from its committed content, the base. The successive deltas on one base form a
//! *chain*.
//!
//! A delta's row is keyed by the root CID that it rebuilds, and holds a reference to the content in
//! which the delta itself is stored. The first row of a chain also holds one to the base, until a
//! backend has that, and again while a pinned point depends on it.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{BackendId, Cid, Ino, Timestamp, cid};
use serde::{Deserialize, Serialize};

use super::records::each_inode_version;
use super::sources::{Availability, Sources};
use super::sweep::{Predecessor, SeenBy, Versions, classify_version};
use crate::catalog::contents::Catalog;
use crate::catalog::references::{
    ContentCommit, Reference, release_content, retain_content, take_content,
};
use crate::database::{Database, Tx};
use crate::engine::scan::Scan;
use crate::engine::traits::Reader;
use crate::error::{MetadataError, Result};
use crate::records::{Stored, damaged, decode};

/// The key prefix of a [`VersionDelta`]. The root that the delta rebuilds follows it.
const DELTAS: &[u8] = b"X\0\0\0\0\0\0\0\0d";
/// The most deltas on one base. Rebuilding a version reads the index of each.
pub const MAX_DELTA_CHAIN: usize = 256;

/// The row of one delta, which says how to rebuild a version of a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionDelta {
    pub ino: Ino,
    /// The committed content on which the chain of deltas builds, if there is any.
    pub base: Option<Cid>,
    pub base_size: u64,
    /// The root that the previous delta of the chain rebuilds.
    pub previous: Option<Cid>,
    /// The content that holds the delta.
    pub data: Cid,
    pub data_size: u64,
    /// Whether this row holds a reference to `base`.
    pub has_base_reference: bool,
}

impl Stored for VersionDelta {}

impl VersionDelta {
    /// Returns the contents to which the row holds a reference.
    pub(crate) fn references(&self) -> impl Iterator<Item = Cid> {
        let base = if self.has_base_reference { self.base } else { None };
        std::iter::once(self.data).chain(base)
    }

    /// Returns the base if this is the first delta of its chain, which alone can refer to it.
    fn own_base(&self) -> Option<Cid> {
        if self.previous.is_none() { self.base } else { None }
    }
}

fn delta_key(root: &Cid) -> Vec<u8> {
    [DELTAS, &root.to_bytes()].concat()
}

/// Returns all deltas, by the root that each rebuilds.
pub(crate) fn load_deltas(reader: &dyn Reader) -> Result<HashMap<Cid, VersionDelta>> {
    let mut rows = Vec::new();
    reader.each(DELTAS, |key, value| rows.push(decode_delta(key, value)))?;
    rows.into_iter().collect()
}

/// Decodes one row into the root that it rebuilds and its delta.
fn decode_delta(key: &[u8], value: &[u8]) -> Result<(Cid, VersionDelta)> {
    let root = Cid::try_from(&key[DELTAS.len()..]).map_err(|e| damaged(key, e.to_string()))?;
    Ok((root, decode(key, value)?))
}

/// The deltas that restore points depend on.
#[derive(Default)]
struct NeededDeltas {
    /// The roots of the deltas that any point needs.
    by_any: HashSet<Cid>,
    /// The subset that a pinned point needs.
    by_pinned: HashSet<Cid>,
}

/// Adds `root` and the earlier roots of its chain to `roots`, if a delta rebuilds it.
fn add_chain(roots: &mut HashSet<Cid>, root: Option<Cid>, deltas: &HashMap<Cid, VersionDelta>) {
    let mut next = root;
    while let Some(root) = next
        && let Some(delta) = deltas.get(&root)
        && roots.insert(root)
    {
        next = delta.previous;
    }
}

/// Deletes a delta's row, and releases the references that it holds.
fn remove_delta(tx: &mut Tx<'_>, root: &Cid, delta: &VersionDelta, now: Timestamp) -> Result<()> {
    for content in delta.references() {
        release_content(tx, &content, now.seconds)?;
    }
    tx.remove(delta_key(root));
    Ok(())
}

/// Releases the row's reference to its base if it holds one, and otherwise takes one if the base is
/// still stored.
fn toggle_base_reference(
    tx: &mut Tx<'_>,
    root: &Cid,
    delta: &VersionDelta,
    now: Timestamp,
) -> Result<()> {
    let Some(base) = &delta.base else { return Ok(()) };
    let has_base_reference = if delta.has_base_reference {
        release_content(tx, base, now.seconds)?;
        false
    } else {
        retain_content(tx, base, Some(now))?
    };
    tx.put(delta_key(root), &VersionDelta { has_base_reference, ..delta.clone() });
    Ok(())
}

component! {
    /// The versions of open files that are stored as deltas.
    pub struct DeltaRows(
        db: &Arc<Database>,
        catalog: &Arc<Catalog>,
        versions: &Arc<Versions>,
    ) {
        db: Arc<Database> = Arc::clone(db),
        catalog: Arc<Catalog> = Arc::clone(catalog),
        versions: Arc<Versions> = Arc::clone(versions),
    }
}

impl DeltaRows {
    /// Returns the delta that rebuilds `root`, if there is one.
    pub fn version_delta(&self, root: &Cid) -> Result<Option<VersionDelta>> {
        self.db.row(&delta_key(root))
    }

    /// Returns all deltas, by the root that each rebuilds.
    pub fn version_deltas(&self) -> Result<HashMap<Cid, VersionDelta>> {
        load_deltas(self.db.snapshot()?.as_ref())
    }

    /// Returns the deltas that lead to `root`, oldest first, unless a row of the chain is missing.
    pub fn chain(&self, root: &Cid) -> Result<Option<Vec<VersionDelta>>> {
        let mut chain = Vec::new();
        let mut next = Some(*root);
        while let Some(root) = next {
            let Some(delta) = self.version_delta(&root)? else { return Ok(None) };
            if chain.len() >= MAX_DELTA_CHAIN {
                return Ok(None);
            }
            next = delta.previous;
            chain.push(delta);
        }

        chain.reverse();
        Ok(Some(chain))
    }

    /// Returns the contents from which `root` is rebuilt: its deltas and their base.
    pub fn ingredients(&self, root: &Cid) -> Result<Option<Vec<Cid>>> {
        let Some(chain) = self.chain(root)? else { return Ok(None) };
        let base = chain.first().and_then(|first| first.base);
        Ok(Some(chain.iter().map(|delta| delta.data).chain(base).collect()))
    }

    /// Returns the deltas that rebuild `root`, oldest first. Returns `None` if it needs no
    /// rebuilding, or if one of them or their base is no longer stored.
    pub fn deltas_to_rebuild(&self, root: &Cid) -> Result<Option<Vec<VersionDelta>>> {
        if self.version_delta(root)?.is_none() || self.catalog.is_stored_in_blocks(root)? {
            return Ok(None);
        }
        let Some(chain) = self.chain(root)? else { return Ok(None) };

        let base = chain.first().and_then(|first| first.base);
        for content in chain.iter().map(|delta| delta.data).chain(base) {
            if !self.catalog.is_stored_in_blocks(&content)? {
                return Ok(None);
            }
        }
        Ok(Some(chain))
    }

    /// Records a delta for the unfinished point. The blocks of `data` must be durable. Returns
    /// false and records nothing if the base is no longer stored.
    pub fn add_version_delta(
        &self,
        root: &Cid,
        delta: &VersionDelta,
        data: &ContentCommit,
        now: Timestamp,
    ) -> Result<bool> {
        self.db.run(|tx| {
            let base = delta.own_base();
            if let Some(base) = &base
                && !retain_content(tx, base, Some(now))?
            {
                return Ok(false);
            }

            take_content(tx, &delta.data, data, Reference::New)?;
            tx.put(
                delta_key(root),
                &VersionDelta { has_base_reference: base.is_some(), ..delta.clone() },
            );
            Ok(true)
        })
    }

    /// Deletes the deltas that no point needs, and those that were lost with the local disk before
    /// their upload. `is_local` tells whether the local store has a block.
    ///
    /// It changes nothing while a point is being created, since that point may rely on any row.
    /// Returns whether the sweep is complete, which it is not if such a point has interrupted it.
    pub fn sweep_deltas(
        &self,
        now: Timestamp,
        is_local: &dyn Fn(&Cid) -> Result<bool>,
    ) -> Result<bool> {
        let _sweeping = self.versions.exclude_sweeps();
        let points_at_start = self.db.restore_points();
        let deltas = self.version_deltas()?;
        if deltas.is_empty() || points_at_start.unfinished.is_some() {
            return Ok(deltas.is_empty());
        }

        let needed = self.needed_deltas(&deltas)?;
        for (root, delta) in &deltas {
            let mut is_kept = needed.by_any.contains(root);
            for content in delta.references() {
                is_kept &= self.is_on_backend(&content)? || is_local(&content)?;
            }

            let needs_base_reference = match delta.own_base() {
                Some(base) => needed.by_pinned.contains(root) || !self.is_on_backend(&base)?,
                None => false,
            };
            if is_kept && needs_base_reference == delta.has_base_reference {
                continue;
            }

            self.db.run(|tx| {
                // A point that has begun meanwhile may rely on this row.
                if self.db.restore_points().last_number != points_at_start.last_number {
                    return Ok(());
                }
                if is_kept {
                    toggle_base_reference(tx, root, delta, now)
                } else {
                    remove_delta(tx, root, delta, now)
                }
            })?;
        }

        Ok(self.db.restore_points().last_number == points_at_start.last_number)
    }

    /// Returns whether a backend holds a good replica of `root`.
    fn is_on_backend(&self, root: &Cid) -> Result<bool> {
        Ok(self.catalog.content(root)?.is_some_and(|record| record.is_elsewhere()))
    }

    /// Returns those of the `deltas` that are in the chain of a version that some point sees.
    fn needed_deltas(&self, deltas: &HashMap<Cid, VersionDelta>) -> Result<NeededDeltas> {
        let points = self.db.restore_points();
        let mut predecessor = Predecessor::default();
        let mut needed = NeededDeltas::default();
        let rows = self.db.snapshot()?;
        each_inode_version::<MetadataError>(rows.as_ref(), &mut |key, version| {
            let seen_by = classify_version(&points, key, predecessor.advance(key));
            if seen_by == SeenBy::None {
                return Ok(());
            }

            let root = version.content(key.row);
            add_chain(&mut needed.by_any, root, deltas);
            if seen_by == SeenBy::Pinned {
                add_chain(&mut needed.by_pinned, root, deltas);
            }
            Ok(())
        })?;
        Ok(needed)
    }

    /// Returns whether a file that gets `root` as its content can be expected to be readable.
    pub fn is_stored(&self, root: &Cid) -> Result<bool> {
        Ok(self.catalog.is_stored_in_blocks(root)? || self.deltas_to_rebuild(root)?.is_some())
    }

    /// Returns whether `sources` can supply the blocks of a content, without any rebuilding.
    pub fn block_availability(&self, root: &Cid, sources: &dyn Sources) -> Result<Availability> {
        let Some(record) = self.catalog.content(root)? else { return Ok(Availability::Lost) };
        if record.is_here() || root.hash().code() == cid::IDENTITY {
            return Ok(Availability::Readable);
        }

        let holders: Vec<BackendId> =
            record.good_copies().map(|copy| copy.backend.clone()).collect();
        if holders.iter().any(|id| sources.is_reachable(id)) || sources.has_unrecorded(root)? {
            return Ok(Availability::Readable);
        }
        Ok(if holders.is_empty() { Availability::Lost } else { Availability::Unreachable(holders) })
    }

    /// Returns whether `sources` can supply a content, in blocks or as deltas.
    pub fn availability(&self, root: &Cid, sources: &dyn Sources) -> Result<Availability> {
        let in_blocks = self.block_availability(root, sources)?;
        if in_blocks == Availability::Readable {
            return Ok(in_blocks);
        }
        let Some(ingredients) = self.ingredients(root)? else { return Ok(in_blocks) };

        // Availability is ordered from best to worst. The deltas are as available as their worst
        // part, and the content as the better of its two forms.
        let mut as_deltas = Availability::Readable;
        for content in &ingredients {
            as_deltas = as_deltas.max(self.block_availability(content, sources)?);
        }
        Ok(in_blocks.min(as_deltas))
    }
}
