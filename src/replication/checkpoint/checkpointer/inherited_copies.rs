//! Checks the replica records that a leader has inherited against a backend that is behind.
//!
//! A cluster's new leader does not know which checkpoint its predecessor last stored on a backend.
//! A backend with an old checkpoint may merely lag, or it may have been restored from a disk image
//! and have lost replicas. Such an image has every replica that is older than its newest
//! checkpoint, so only the replicas that were recorded later are checked.

use cairnfs_backends::Presence;
use cairnfs_base::content::is_self_contained;
use cairnfs_base::runtime::Shutdown;
use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::{CopyRecord, Namespace};

use crate::checkpoint::transfer::Source;
use crate::error::{ReplicationError, Result};
use crate::history::Heads;

/// The number of content records that are read at a time.
const PAGE: usize = 1000;
/// The allowance for clock skew, in seconds. A checkpoint and a replica record may have been timed
/// by different leaders.
const CLOCK_MARGIN_S: i64 = 600;

/// Returns whether the backend `id` lacks a replica that the metadata records for it. `heads` has
/// the backend's newest checkpoint.
pub(super) fn lacks_recorded_replica(
    namespace: &Namespace,
    id: &BackendId,
    source: &Source<'_>,
    heads: &Heads,
    shutdown: &Shutdown,
) -> Result<bool> {
    let checkpoint_s = heads.newest.as_ref().map_or(i64::MIN, |head| head.manifest.created.seconds);
    let since_s = checkpoint_s.saturating_sub(CLOCK_MARGIN_S);
    let is_recent = |copy: &CopyRecord| copy.backend == *id && copy.at.seconds >= since_s;

    let mut after = None;
    while !shutdown.is_triggered() {
        let mut page = namespace.contents_page(after.as_ref(), PAGE)?;
        let Some((last, _)) = page.last() else { return Ok(false) };
        after = Some(*last);

        page.retain(|(root, record)| {
            record.refs > 0 && !is_self_contained(root) && record.good_copies().any(is_recent)
        });
        // A root is uploaded after its descendants, so checking the roots is enough.
        let roots: Vec<Cid> = page.into_iter().map(|(root, _)| root).collect();
        if !roots.is_empty()
            && source.call(source.backend.presence(&roots))?.contains(&Presence::Absent)
        {
            return Ok(true);
        }
    }

    Err(ReplicationError::ShuttingDown)
}
