//! Checks a backend that has returned after its grace period, without reading its data back.
//!
//! A backend may have been changed during such a long outage. Its identity and its newest
//! checkpoint are compared elsewhere, by the thread that publishes checkpoints. This check searches
//! for every recorded block in a listing, and reads a sample. If it finds damage, every replica
//! there is suspect until it has been verified.

use std::sync::Arc;

use cairnfs_backends::{Backend, ErrorKind};
use cairnfs_base::content::is_self_contained;
use cairnfs_base::types::{BackendId, Cid, cid};
use cairnfs_metadata::EventKind;

use super::audit::audit_sample;
use super::outcome::current_copy;
use super::presence::{ListedBlocks, PAGE_LEN};
use super::read_back::Found;
use crate::backend::calls::BackendCalls;
use crate::error::{ReplicationError, Result};
use crate::shared::Shared;

/// The check reads one in this many of the bytes on the backend, if the sample has that many.
const SAMPLE_DIVISOR: u64 = 2000;
/// The least limit on the bytes of the sample that are read.
const SAMPLE_MIN_BYTES: u64 = 1 << 20;
/// Maximum number of blocks in the sample.
const SAMPLE_MAX_BLOCKS: usize = 256;

/// Runs the checks that are pending on reachable backends. One that fails stays pending.
pub(super) fn check_returned_backends(shared: &Shared) -> Result<()> {
    let pending = shared.registry.backend_table().read().returned();
    for id in pending {
        let Some((backend, down)) = shared.registry.get_with_cancel(&id) else { continue };
        shared.registry.activity().note();
        // These calls fail as soon as the backend goes down again.
        let calls = shared.calls.until(down);
        let mut check = ReturnCheck { shared, id: &id, backend, calls, sample: Sample::default() };
        match check.find_problem() {
            Ok(None) => shared.registry.backend_table().write().pass_return_check(&id),
            Ok(Some(problem)) => {
                shared.registry.distrust(&id);
                let detail = format!("{problem}; its copies do not count until they are verified");
                tracing::warn!(backend = %id, "{detail}");
                shared.options.events.emit_at(
                    EventKind::BackendDegraded,
                    &id,
                    id.as_str(),
                    &detail,
                );
            }
            Err(ReplicationError::Backend(error))
                if matches!(
                    error.kind,
                    ErrorKind::Unavailable | ErrorKind::Timeout | ErrorKind::Throttled
                ) =>
            {
                shared.registry.verification_failed(&id, &error);
                continue;
            }
            Err(ReplicationError::WentDown) => continue,
            Err(ReplicationError::ShuttingDown) => return Err(ReplicationError::ShuttingDown),
            Err(error) => {
                tracing::warn!(
                    backend = %id,
                    %error,
                    "cannot check the backend; verifying each copy"
                );
                shared.registry.distrust(&id);
            }
        }
        shared.scheduler.notify();
    }

    Ok(())
}

/// A block of the sample, and the root of its content.
struct SampledBlock {
    root: Cid,
    block: Cid,
}

/// A uniform random sample of the blocks that were offered to it.
#[derive(Default)]
struct Sample {
    blocks: Vec<SampledBlock>,
    /// The number of blocks that the sample was drawn from.
    offered: usize,
    offered_bytes: u64,
}

impl Sample {
    fn offer(&mut self, root: &Cid, block: Cid, len: u64) {
        self.offered += 1;
        self.offered_bytes += len;
        if self.blocks.len() < SAMPLE_MAX_BLOCKS {
            self.blocks.push(SampledBlock { root: *root, block });
        } else if let Some(slot) = self.blocks.get_mut(fastrand::usize(..self.offered)) {
            *slot = SampledBlock { root: *root, block };
        }
    }
}

/// The check of one backend that has returned.
struct ReturnCheck<'c> {
    shared: &'c Shared,
    id: &'c BackendId,
    backend: Arc<dyn Backend>,
    calls: BackendCalls,
    sample: Sample,
}

impl ReturnCheck<'_> {
    /// Runs the check. Returns the reason to distrust the backend's replicas, if there is one.
    fn find_problem(&mut self) -> Result<Option<&'static str>> {
        if !self.backend.capabilities().list {
            return Ok(Some("it was unreachable for a long time, and cannot be listed"));
        }

        let listed = ListedBlocks::of(self.shared, &self.backend, &self.calls)?;
        if self.has_incomplete_content(&listed)? {
            return Ok(Some("it has lost blocks while it was unreachable"));
        }

        if self.has_corrupt_sample()? {
            return Ok(Some("some of its blocks were damaged while it was unreachable"));
        }
        Ok(None)
    }

    /// Returns whether a replica lacks a block, according to the listing and then to an audit.
    fn has_incomplete_content(&mut self, listed: &ListedBlocks) -> Result<bool> {
        let mut after = None;
        loop {
            let page = self.shared.namespace.contents_page(after.as_ref(), PAGE_LEN)?;
            let Some((last, _)) = page.last() else { return Ok(false) };
            after = Some(*last);
            for (root, record) in &page {
                let has_copy = record.good_copies().any(|copy| copy.backend == *self.id);
                if record.refs == 0 || !has_copy || is_self_contained(root) {
                    continue;
                }

                // The listing may be stale, or older than the upload, so an audit must confirm it.
                let offer = &mut |block, len| self.sample.offer(root, block, len);
                if !listed.has_content(self.shared, root, record, offer)?
                    && self.is_damaged(root)?
                {
                    return Ok(true);
                }
            }
        }
    }

    /// Audits a replica that the listing suggests is incomplete, and returns whether it really is
    /// damaged.
    fn is_damaged(&self, root: &Cid) -> Result<bool> {
        let sampled_leaves = 1;
        let audit = audit_sample(
            &self.backend,
            &self.calls,
            root,
            sampled_leaves,
            &mut fastrand::Rng::new(),
        )?;
        Ok(matches!(audit.found, Found::Missing | Found::Wrong) && self.is_recorded(root)?)
    }

    /// Returns whether the backend should still have the replica. The blocks of a file that was
    /// deleted meanwhile may have been collected.
    fn is_recorded(&self, root: &Cid) -> Result<bool> {
        Ok(current_copy(self.shared, self.id, root)?.is_some())
    }

    /// Reads sampled blocks up to the byte budget, and returns whether one is corrupt or missing.
    fn has_corrupt_sample(&mut self) -> Result<bool> {
        let mut remaining_bytes =
            (self.sample.offered_bytes / SAMPLE_DIVISOR).max(SAMPLE_MIN_BYTES);
        fastrand::shuffle(&mut self.sample.blocks);
        for SampledBlock { root, block } in &self.sample.blocks {
            match self.calls.wait(self.backend.get(block, None)) {
                Ok(data) if cid::verify(block, &data) == cid::Verdict::Match => {
                    remaining_bytes = remaining_bytes.saturating_sub(data.len() as u64);
                }
                Err(ReplicationError::Backend(error))
                    if !matches!(error.kind, ErrorKind::NotFound | ErrorKind::Corrupt) =>
                {
                    return Err(error.into());
                }
                // The block is corrupt or missing, which matters only if its replica is still
                // recorded.
                Ok(_) | Err(ReplicationError::Backend(_)) if self.is_recorded(root)? => {
                    return Ok(true);
                }
                Ok(_) | Err(ReplicationError::Backend(_)) => {}
                Err(error) => return Err(error),
            }

            if remaining_bytes == 0 {
                break;
            }
        }

        Ok(false)
    }
}
