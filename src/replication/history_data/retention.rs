//! Decides which locations must keep a content that no file refers to any more.
//!
//! An unreferenced content may still be needed, and each reason is a [`Need`]:
//!
//! - `Listed`, `Held`: it is in a restore point that users can see, or that must not expire.
//! - `Whole`: it is in the last restore point of which some backend has all data.
//! - `Goal`: it is in the restore point that some backend is catching up to.
//! - `Fallback`: a recovery uses it if the file's new content, its *successor*, cannot be found.
//! - `ChainBase`: the journal has edits that must be applied to it.
//!
//! Each reason binds different locations.

use std::sync::Arc;

use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::{ContentRecord, MetadataError, Namespace, Need, PinState};
use cairnfs_store::MarkSet;

use crate::machine::Locations;

const CONTENTS_PER_TRANSACTION: usize = 1024;
/// A set of needed contents is a filter with false positives, each of which keeps a content that
/// could go. It is sized for this many times the number of contents, to make them rare.
const NEEDED_SET_FACTOR: u64 = 4;
const NEEDED_SET_MIN_ENTRIES: u64 = 1 << 18;
/// The memory limit of that set.
const NEEDED_SET_BYTES: u64 = 8 << 20;

/// The rules of retention, for one state of the locations.
pub struct Retention<'r> {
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

    /// Returns whether the replication of a content is unfinished: no backend has it, it has too
    /// few copies, an unreachable backend that gets every file lacks it, or it is still queued.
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
    pub(crate) fn is_kept_on(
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
                // Other backends keep their copies as sources until `backend` has one.
                Need::Goal(backend) => {
                    has_copy && (backend == id || self.lacks_trusted_copy(backend, &record))
                }
                Need::Fallback { successor } => has_copy && self.awaits_upload(id, successor)?,
            };
            if is_kept {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Frees space on a backend by removing its replica records of fallbacks, and of the versions
    /// in listed points that another backend has too. Its garbage collection then deletes their
    /// blocks.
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
            if batch.len() == CONTENTS_PER_TRANSACTION {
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
        let is_redundant = self.namespace.content(root)?.is_some_and(is_on_another);

        let mut binding_needs = needs.to_vec();
        binding_needs.retain(|need| match need {
            Need::Fallback { .. } => false,
            Need::Listed | Need::Held => !is_redundant,
            Need::Whole(_) | Need::Goal(_) | Need::ChainBase => true,
        });
        self.is_kept_on(id, root, &binding_needs)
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
            Need::Goal(backend) => self.lacks_trusted_copy(backend, record),
            Need::Whole(_) | Need::Fallback { .. } | Need::ChainBase => false,
        })
    }

    /// Returns whether a backend has no replica that counts, or that will count once it is back.
    fn lacks_trusted_copy(&self, id: &BackendId, record: &ContentRecord) -> bool {
        !self.locations.has_trusted_copy(record, id)
    }

    /// Returns whether a backend lacks a content that is still being replicated.
    fn awaits_upload(&self, id: &BackendId, root: &Cid) -> Result<bool, MetadataError> {
        let has_copy = self.namespace.content(root)?.is_some_and(|record| has_copy_at(&record, id));
        Ok(!has_copy && self.is_waiting(root)?)
    }
}
