//! Puts a file's uncommitted changes into the journal.

use super::dirty_ranges::DirtyRanges;
use crate::metadata::Chain;
use crate::replication::{Edit, Quorum};
use crate::runtime::failpoint;
use crate::store::Staging;
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;
use crate::vfs::handle::Handle;
use crate::vfs::node::{Node, NodeState};

/// Journaled bytes are uploaded twice, so a larger change is committed instead.
const SMALL_PATCH_BYTES: u64 = 1 << 20;
/// The limit for a change that fills less than half of the leaves that it touches.
const SCATTERED_PATCH_BYTES: u64 = 4 << 20;

pub(crate) enum Patched {
    /// The chain has all of the file's changes.
    Added(Chain),
    /// The committed content must be replicated first.
    NeedsBase,
    /// A commit or another sync has the file.
    Busy,
    /// The file must be committed instead.
    Unsuitable,
}

impl Vfs {
    /// Records the file's changes on the local disk, and adds them to the next journal record.
    pub(crate) fn patch(&self, handle: &Handle, quorum: &Quorum) -> Result<Patched, VfsError> {
        self.patch_node(&handle.node, quorum, |state| self.sync_bytes_of(handle, state))
    }

    /// `sync` makes the staging file durable.
    pub(super) fn patch_node(
        &self,
        node: &Node,
        quorum: &Quorum,
        sync: impl FnOnce(&mut NodeState) -> Result<(), VfsError>,
    ) -> Result<Patched, VfsError> {
        if node.is_busy() {
            return Ok(Patched::Busy);
        }
        let state = &mut *node.state.write();
        let staging = state.staging.as_mut().filter(|staging| !staging.is_empty());
        // A file with several names has several policies.
        let Some(staging) = staging.filter(|_| state.dirty && state.record.nlink == 1) else {
            return Ok(Patched::Unsuitable);
        };
        let edit = state.unjournaled.edit(staging.len(), staging.base_size());
        let Some(edit) = edit.filter(|edit| self.is_suitable(edit, quorum, state.chain.is_some()))
        else {
            return Ok(Patched::Unsuitable);
        };
        if let Some(base) = &state.record.content
            && self.journal.progress(base, &quorum.policy)?.is_none_or(|at| at.have < at.want)
        {
            return Ok(Patched::NeedsBase);
        }
        if let Some(chain) = state.chain.as_ref().filter(|_| node.pending.is_journaled()) {
            return Ok(Patched::Added(chain.clone()));
        }
        let base = self.base_of(&state.record, staging.original_size());
        let mut data = vec![0; edit.bytes() as usize];
        let mut rest = data.as_mut_slice();
        for range in &edit.ranges {
            let part;
            (part, rest) = rest.split_at_mut((range.end - range.start) as usize);
            staging.read_at(range.start, part, &base)?;
        }
        staging.allow_large_row();
        if !state.staging.as_ref().is_some_and(Staging::fits_record) {
            sync(state)?;
        }
        self.record_staged(node, state)?;
        self.account_dirty_bytes(state);
        failpoint::reach("journal.patch.staged");
        let chain =
            self.journal.add_patch((node.ino, &state.record), state.chain.clone(), edit, &data)?;
        (state.chain, state.unjournaled) = (Some(chain.clone()), DirtyRanges::default());
        node.pending.update(|changes| changes.journaled = true);
        Ok(Patched::Added(chain))
    }

    fn is_suitable(&self, edit: &Edit, quorum: &Quorum, has_chain: bool) -> bool {
        let bytes = edit.bytes();
        let leaf = u64::from(self.options.profile.chunk_size);
        if bytes > SCATTERED_PATCH_BYTES {
            return false;
        }
        let mut leaves: Vec<u64> =
            edit.ranges.iter().flat_map(|at| at.start / leaf..at.end.div_ceil(leaf)).collect();
        leaves.dedup();
        let is_small = bytes < SMALL_PATCH_BYTES || bytes * 2 < leaves.len() as u64 * leaf;
        let touched = leaves.iter().map(|index| edit.size.saturating_sub(index * leaf).min(leaf));
        // A commit would also upload the leaves of the earlier patches.
        let leaf_bytes = touched.sum::<u64>().max(if has_chain { leaf } else { 0 });
        is_small && self.journal.takes_data(quorum, bytes, leaf_bytes)
    }
}
