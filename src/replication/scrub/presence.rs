//! Finds the replicas that have lost a block, from a listing of their backend.
//!
//! A backend with a scrub budget may not read a pack for years, and a request for each pack would
//! cost money and keep it from going cold. A listing shows every missing or truncated object at the
//! price of one request per thousand. Garbage collection makes one anyway. Where it does not, the
//! scrub lists the backend once in each period.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_backends::{Backend, Scrub};
use cairnfs_base::content::{inline_block, is_self_contained, parse_node};
use cairnfs_base::types::{BackendId, Cid, Timestamp, cid};
use cairnfs_metadata::{ContentRecord, EventKind, Note};
use cairnfs_store::MarkSet;

use super::audit::audit_sample;
use super::outcome::{current_copy, outcome_of};
use super::read_back::{Found, read_back};
use crate::backend::calls::BackendCalls;
use crate::dag_walk::{Child, VisitedBlocks, all_children};
use crate::error::{ReplicationError, Result};
use crate::machine::apart;
use crate::shared::Shared;

/// The number of blocks per listing page, and of contents per metadata page.
pub(super) const PAGE_LEN: usize = 1000;
/// The Bloom filter of listed blocks is sized for this many times the expected number of blocks,
/// because a false positive hides a missing block.
const FILTER_FACTOR: u64 = 4;
const FILTER_MAX_BYTES: u64 = 64 << 20;
/// The least number of blocks that is expected.
const FILTER_MIN_BLOCKS: u64 = 1 << 18;

/// The blocks in a backend's listing, with their lengths.
pub(crate) struct ListedBlocks {
    filter: MarkSet,
    /// When the listing began.
    started_at: Timestamp,
}

/// Returns the key of a block in the filter. It includes the length, to notice a truncated block.
fn filter_key(block: &Cid, len: u64) -> Cid {
    cid::of_raw(&[block.to_bytes().as_slice(), &len.to_le_bytes()].concat())
}

impl ListedBlocks {
    /// Returns an empty set, for a listing that begins now.
    pub fn new(shared: &Shared) -> Self {
        let blocks = shared.namespace.stats().blocks_estimate().max(FILTER_MIN_BLOCKS);
        let filter = MarkSet::new(blocks.saturating_mul(FILTER_FACTOR), FILTER_MAX_BYTES);
        Self { filter, started_at: shared.clock.now() }
    }

    pub fn insert(&self, block: &Cid, len: u64) {
        self.filter.insert(&filter_key(block, len));
    }

    /// Lists all blocks of a backend.
    pub(super) fn of(
        shared: &Shared,
        backend: &Arc<dyn Backend>,
        calls: &BackendCalls,
    ) -> Result<Self> {
        let listed = Self::new(shared);
        let mut cursor: Option<String> = None;
        loop {
            let page = calls.wait(backend.list(cursor.as_deref(), PAGE_LEN))?;
            page.blocks.iter().for_each(|(block, len)| listed.insert(block, *len));
            cursor = page.next;
            if cursor.is_none() {
                return Ok(listed);
            }
        }
    }

    /// Returns whether every block of a content is listed, and passes those that it finds to
    /// `visit`, with their lengths. A content with a block that cannot be loaded counts as not listed.
    pub(super) fn has_content(
        &self,
        shared: &Shared,
        root: &Cid,
        record: &ContentRecord,
        visit: &mut dyn FnMut(Cid, u64),
    ) -> Result<bool> {
        let mut stack = vec![Child::with_file_size(*root, record.size)];
        let mut visited = VisitedBlocks::default();
        while let Some(Child { cid: block, len }) = stack.pop() {
            if shared.is_stopped() {
                return Err(ReplicationError::ShuttingDown);
            }
            if is_self_contained(&block) || !visited.insert(&block) {
                continue;
            }
            if let Some(data) = inline_block(&block) {
                stack.extend(all_children(&parse_node(&block, &data)?));
                continue;
            }

            // A parent records the length of a raw leaf. Any other block must be loaded.
            let len = if let Some(len) = len {
                len
            } else {
                let data = match shared.fetcher.block(&block) {
                    Err(ReplicationError::NoGoodCopy { .. }) => return Ok(false),
                    loaded => loaded?,
                };
                stack.extend(all_children(&parse_node(&block, &data)?));
                data.len() as u64
            };
            if !self.filter.contains(&filter_key(&block, len)) {
                return Ok(false);
            }
            visit(block, len);
        }

        Ok(true)
    }
}

/// Returns whether a backend relies on these checks, because its scrub has a budget.
pub(crate) fn is_checked(shared: &Shared, id: &BackendId) -> bool {
    let locations = shared.machine.locations();
    locations.get(id).is_some_and(|location| location.settings.scrub == Scrub::Audit)
}

/// Returns whether a backend relies on these checks, and its last is at least `interval` old.
pub(super) fn is_check_due(shared: &Shared, id: &BackendId, interval: Duration) -> Result<bool> {
    if !is_checked(shared, id) {
        return Ok(false);
    }
    let checked_at = shared.namespace.notes.read(&Note::PresenceCheck(id))?;
    Ok(checked_at.is_none_or(|time| apart(time, shared.clock.now()) >= interval))
}

/// Lists a backend, and checks its replicas against that. A backend that cannot be listed is asked
/// for each replica.
pub(super) fn list_and_check(shared: &Shared, id: &BackendId) -> Result<()> {
    let Some((backend, down)) = shared.registry.get_with_cancel(id) else { return Ok(()) };
    let listed = if backend.capabilities().list {
        ListedBlocks::of(shared, &backend, &shared.calls.until(down))?
    } else {
        ListedBlocks::new(shared)
    };
    check(shared, id, &listed)
}

/// Asks the backend for a replica that its listing lacks, because the listing may be stale.
fn inspect_unlisted(
    shared: &Shared,
    backend: &Arc<dyn Backend>,
    calls: &BackendCalls,
    root: &Cid,
) -> Result<Found> {
    let sampled_leaves = 0;
    let found =
        audit_sample(backend, calls, root, sampled_leaves, &mut fastrand::Rng::new())?.found;
    // A listing omits a pack whose length has changed. Its label may still name every block.
    if found == Found::Sound && backend.pack_layout().is_some() {
        return Ok(read_back(shared, backend, calls, root, &HashSet::new())?.found);
    }
    Ok(found)
}

/// Records the replicas on a backend that have lost a block as bad, so that they are repaired.
pub(crate) fn check(shared: &Shared, id: &BackendId, listed: &ListedBlocks) -> Result<()> {
    let (backend, down) = shared.registry.get_with_cancel(id).ok_or(ReplicationError::WentDown)?;
    let calls = shared.calls.until(down);
    let mut after = None;
    loop {
        let page = shared.namespace.contents_page(after.as_ref(), PAGE_LEN)?;
        let Some((last, _)) = page.last() else { break };
        after = Some(*last);

        for (root, record) in
            page.iter().filter(|(root, record)| record.refs > 0 && !is_self_contained(root))
        {
            let Some(copy) = record.good_copies().find(|copy| copy.backend == *id) else {
                continue;
            };
            if copy.at > listed.started_at
                || listed.has_content(shared, root, record, &mut |_, _| ())?
            {
                continue;
            }

            let found = inspect_unlisted(shared, &backend, &calls, root)?;
            let is_damaged = matches!(found, Found::Missing | Found::Wrong);
            if is_damaged && current_copy(shared, id, root)?.as_ref() == Some(copy) {
                shared.record(id, &[(*root, outcome_of(id, root, found))])?;
                shared.options.events.emit_many(EventKind::ScrubMismatch, id, vec![root], "");
            }
        }
    }

    Ok(shared.namespace.notes.write(&Note::PresenceCheck(id), &listed.started_at)?)
}
