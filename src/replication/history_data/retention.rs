//! Decides which locations must keep a content that no file refers to any more.
//!
//! Such a content may still be needed: by a restore point, as the fallback of a file whose new
//! content is not uploaded yet, or as the base of patches in the journal. Each reason is a
//! [`Need`], and each binds different locations.

use std::sync::Arc;

use crate::metadata::{ContentRecord, MetadataError, Namespace, Need, PinState};
use crate::replication::machine::Locations;
use crate::store::MarkSet;
use crate::types::{BackendId, Cid};

/// Contents per transaction.
const BATCH: usize = 1024;
/// A set of needed contents is a filter with false positives, each of which keeps a content that
/// could go. It is sized for this many times the number of contents, to make them rare.
const NEEDED_SET_FACTOR: u64 = 4;
const NEEDED_SET_MIN_ENTRIES: u64 = 1 << 18;
/// The memory limit of that set.
const NEEDED_SET_BYTES: u64 = 8 << 20;

/// The rules of retention, for one state of the locations.
pub(crate) struct Retention<'r> {
    namespace: &'r Namespace,
    locations: Arc<Locations>,
}

fn has_copy_at(record: &ContentRecord, id: &BackendId) -> bool {
    record.good_copies().any(|copy| copy.backend == *id)
}

impl<'r> Retention<'r> {
    pub fn new(namespace: &'r Namespace, locations: Arc<Locations>) -> Self {
        Self { namespace, locations }
    }

    /// Returns whether a content is not yet wherever its policy puts it.
    pub fn is_waiting(&self, root: &Cid) -> Result<bool, MetadataError> {
        let Some(record) = self.namespace.content(root)? else { return Ok(false) };
        // Nothing is queued for an unplugged disk, so the backends that get every file are checked
        // too.
        let mut complete = self.locations.complete.iter().map(|index| &self.locations.all[*index]);
        Ok(!record.is_elsewhere()
            || matches!(record.pin, PinState::BelowMin | PinState::BelowTarget)
            || complete.any(|location| !location.readable && !has_copy_at(&record, &location.id))
            || self.namespace.queue_row(root)?.is_some())
    }

    /// Returns whether a backend must keep the blocks that it has of a content.
    pub fn is_kept_on(
        &self,
        id: &BackendId,
        root: &Cid,
        needs: &[Need<'_>],
    ) -> Result<bool, MetadataError> {
        let Some(record) = self.namespace.content(root)? else {
            return Ok(needs.contains(&Need::ChainBase));
        };
        let has_copy = has_copy_at(&record, id);

        for need in needs {
            let is_kept = match *need {
                Need::ChainBase => true,
                Need::Listed | Need::Held => has_copy,
                Need::Whole(backend) => has_copy && backend == id,
                Need::Goal(backend) => has_copy && (backend == id || self.lacks(backend, &record)),
                Need::Fallback { successor } => has_copy && self.awaits(id, successor)?,
            };
            if is_kept {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Removes a backend's replica records of its fallbacks, and of the versions in listed points
    /// that another backend has too, so that its garbage collection frees them.
    pub fn abandon_earlier_versions(&self, id: &BackendId) -> Result<(), MetadataError> {
        let needed = &self.namespace.needed;
        let pins = self.namespace.stats().pins;

        // A content may be visited several times, with different needs, so a first scan finds those
        // that any of their needs keeps here.
        let entries = pins.saturating_mul(NEEDED_SET_FACTOR).max(NEEDED_SET_MIN_ENTRIES);
        let indispensable = MarkSet::new(entries, NEEDED_SET_BYTES);
        needed.each(&mut |root, needs| {
            if self.is_indispensable_on(id, root, needs)? {
                indispensable.insert(root);
            }
            Ok::<(), MetadataError>(())
        })?;

        let mut batch = Vec::new();
        needed.each(&mut |root, needs| {
            if !indispensable.contains(root) && self.is_kept_on(id, root, needs)? {
                batch.push(*root);
            }
            if batch.len() == BATCH {
                self.forget_replicas(id, &std::mem::take(&mut batch))?;
            }
            Ok::<(), MetadataError>(())
        })?;
        self.forget_replicas(id, &batch)
    }

    /// Like [`Self::is_kept_on`], but ignores fallbacks, and versions in listed or held points that
    /// another readable backend has too.
    fn is_indispensable_on(
        &self,
        id: &BackendId,
        root: &Cid,
        needs: &[Need<'_>],
    ) -> Result<bool, MetadataError> {
        let is_on_another = |record: ContentRecord| {
            self.locations
                .lasting_holders(&record)
                .any(|location| location.id != *id && location.readable)
        };
        let is_elsewhere = self.namespace.content(root)?.is_some_and(is_on_another);

        let mut binding = needs.to_vec();
        binding.retain(|need| match need {
            Need::Fallback { .. } => false,
            Need::Listed | Need::Held => !is_elsewhere,
            Need::Whole(_) | Need::Goal(_) | Need::ChainBase => true,
        });
        self.is_kept_on(id, root, &binding)
    }

    fn forget_replicas(&self, id: &BackendId, roots: &[Cid]) -> Result<(), MetadataError> {
        self.namespace.update_contents(roots, &mut |_, record, _| {
            if record.refs == 0 {
                record.copies.retain(|copy| copy.backend != *id);
            }
        })?;
        Ok(())
    }

    /// Returns whether the record of a content must stay, because some backend keeps its blocks.
    pub fn is_row_kept(&self, needs: &[Need<'_>]) -> Result<bool, MetadataError> {
        for need in needs {
            let is_kept = match need {
                Need::Fallback { successor } => self.is_waiting(successor)?,
                Need::Listed | Need::Held | Need::Whole(_) | Need::Goal(_) | Need::ChainBase => {
                    true
                }
            };
            if is_kept {
                return Ok(true);
            }
        }

        Ok(false)
    }

    /// Returns whether the local store should keep a content while it has free space.
    pub fn is_kept_locally(&self, record: &ContentRecord, needs: &[Need<'_>]) -> bool {
        let is_reachable = self.locations.lasting_holders(record).any(|location| location.readable);
        needs.iter().any(|need| match need {
            Need::Listed | Need::Held => !is_reachable,
            Need::Goal(backend) => self.lacks(backend, record),
            Need::Whole(_) | Need::Fallback { .. } | Need::ChainBase => false,
        })
    }

    /// Returns whether a backend has no replica that counts, or that will count once it is back.
    fn lacks(&self, id: &BackendId, record: &ContentRecord) -> bool {
        !self.locations.has_trusted_copy(record, id)
    }

    /// Returns whether a backend lacks a content that is still being replicated.
    fn awaits(&self, id: &BackendId, root: &Cid) -> Result<bool, MetadataError> {
        let has_copy = self.namespace.content(root)?.is_some_and(|record| has_copy_at(&record, id));
        Ok(!has_copy && self.is_waiting(root)?)
    }
}
