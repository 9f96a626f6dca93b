//! Leaves the changes of an open file in the journal until sealing them is worth its bytes
//! (decision 0050). Sealing uploads every leaf that a write has touched.

use std::time::{Duration, Instant};

use super::patch::Patched;
use crate::replication::Quorum;
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;
use crate::vfs::node::Node;
use crate::vfs::write::pending::Changes;

/// A file is sealed if that uploads at most this many times the bytes written, or `CHEAP_BYTES`.
const MAX_AMPLIFICATION: u64 = 2;
const CHEAP_BYTES: u64 = 4 << 20;
/// The scrub does not read the journal, so no change stays there for longer.
const MAX_AGE: Duration = Duration::from_hours(6);
const LOCK_WAIT: Duration = Duration::from_millis(100);

/// Returns whether the leaves that writes have touched are far larger than those writes.
pub(in crate::vfs) fn is_costly_to_upload(leaf_bytes: u64, written: u64) -> bool {
    leaf_bytes > written.saturating_mul(MAX_AMPLIFICATION).max(CHEAP_BYTES)
}

impl Vfs {
    /// Puts all changes of a file that is due for replication into the journal, if that is much
    /// cheaper or faster than a commit. Returns false if the file must be committed. One that is being synced
    /// stays due, and is looked at again in the next tick.
    pub(in crate::vfs) fn defer_seal(
        &self,
        node: &Node,
        changes: &Changes,
        now: Instant,
    ) -> Result<bool, VfsError> {
        let is_old = now.saturating_duration_since(changes.dirty_since) >= MAX_AGE;
        if is_old || changes.closed.is_some() {
            return Ok(false);
        }
        let quorum = Quorum { policy: self.policy_of(node.ino)?, with_metadata: false };
        if !self.journal.serves(&quorum) {
            return Ok(false);
        }
        let Some(state) = node.state.try_read_for(LOCK_WAIT) else { return Ok(true) };
        let Some(staging) = &state.staging else { return Ok(false) };
        let leaves = staging.leaves_to_commit(!state.record.profile.is_empty())?.data.len() as u64;
        drop(state);
        let leaf_bytes = leaves * u64::from(self.options.profile.chunk_size);
        // After a commit, the file's next `fsync` waits until the new content has been uploaded.
        let would_block =
            self.namespace.chain(node.ino).is_some() && self.replicator.is_backlogged();
        if !would_block && !is_costly_to_upload(leaf_bytes, changes.written) {
            return Ok(false);
        }
        let patched = self.patch_node(node, &quorum, |state| self.sync_staging(node, state))?;
        let Patched::Added(chain) = patched else { return Ok(matches!(patched, Patched::Busy)) };
        self.persisting(|| Ok(self.journal.flush(Some(&chain))?))?;
        if !self.journal.reaches_every_backend(&chain) {
            return Ok(false);
        }
        node.pending.update(|changes| changes.uncommitted_since = now);
        Ok(true)
    }
}
