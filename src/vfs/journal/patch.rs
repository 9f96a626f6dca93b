//! Puts a file's uncommitted changes into the journal, as a patch.
//!
//! A patch makes a small change durable on the backends without hashing. The changed bytes come
//! from the file's staging.
//!
//! Sealing a journaled file uploads every leaf that a write has touched. Its changes therefore
//! stay in the journal until sealing is worth its bytes (see `src/docs/design/metadata.md`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairnfs_base::runtime::buffers;
use cairnfs_base::runtime::failpoint;
use cairnfs_base::types::Cid;
use cairnfs_base::types::macros::component;
use cairnfs_metadata::{Chain, Chains, InodeRecord};
use cairnfs_replication::{Edit, Journal, Quorum, Replicator};
use cairnfs_store::Staging;

use crate::base::Base;
use crate::base::budget::DirtyBudget;
use crate::base::policies::Policies;
use crate::error::Result;
use crate::handle::Handle;
use crate::node::Node;
use crate::node_state::NodeState;
use crate::options::VfsOptions;
use crate::read::content::ContentReader;
use crate::shared::Shared;
use crate::write::pending::Changes;
use crate::write::staged::Flusher;

/// The usual size limit of a patch. Journaled bytes are uploaded twice, so a larger change is
/// committed instead.
const SMALL_PATCH_BYTES: u64 = 1 << 20;
/// The limit for a change that fills less than half of the leaves that it touches.
const SCATTERED_PATCH_BYTES: u64 = 4 << 20;
/// The limit for a whole new file. Larger blocks share no packs, so the journal would save nothing.
const NEW_FILE_PATCH_BYTES: u64 = 128 << 10;
/// The longest time that a change stays only in the journal. It is limited because the scrub, which
/// verifies the stored copies, does not read the journal.
const MAX_JOURNALED_AGE: Duration = Duration::from_hours(6);
/// How long the commit timer waits for a file's lock, before it leaves the file to its next tick.
const LOCK_WAIT: Duration = Duration::from_millis(100);

/// The result of trying to put a file's changes into the journal.
pub(crate) enum PatchOutcome {
    /// The chain has all of the file's changes.
    Added(Chain),
    /// The committed content must be replicated first.
    NeedsBase,
    /// A commit or another sync holds the file's lock.
    Busy,
    /// The file must be committed instead.
    Unsuitable,
}

component! {
    /// Extends the journal chains of files.
    pub(crate) struct Patcher(shared: &Shared, base: &Base, flusher: &Arc<Flusher>) {
        chains: Arc<Chains> = Arc::clone(&shared.namespace.chains),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        journal: Arc<Journal> = Arc::clone(&shared.journal),
        options: Arc<VfsOptions> = Arc::clone(&shared.options),
        budget: Arc<DirtyBudget> = Arc::clone(&base.budget),
        policies: Arc<Policies> = Arc::clone(&base.policies),
        reader: Arc<ContentReader> = Arc::clone(&base.reader),
        flusher: Arc<Flusher> = Arc::clone(flusher),
    }
}

impl Patcher {
    /// Records the file's changes on the local disk, and adds them to the next journal record.
    /// `quorum` describes the copies that the caller is going to wait for.
    pub fn patch(&self, handle: &Handle, quorum: &Quorum) -> Result<PatchOutcome> {
        self.patch_node(&handle.node, quorum, |state| self.flusher.sync_bytes_of(handle, state))
    }

    /// Does the work of [`Self::patch`]. `sync` is called to make the staging file durable.
    fn patch_node(
        &self,
        node: &Node,
        quorum: &Quorum,
        sync: impl FnOnce(&mut NodeState) -> Result<()>,
    ) -> Result<PatchOutcome> {
        if node.is_busy() {
            return Ok(PatchOutcome::Busy);
        }

        let state = &mut *node.state.write();
        let Some(staging) = state.staging() else { return Ok(PatchOutcome::Unsuitable) };
        // A file with several names is not patched, because each name may have another policy.
        if staging.is_empty() || !state.is_dirty() || state.record().nlink != 1 {
            return Ok(PatchOutcome::Unsuitable);
        }

        let Some(edit) = state.unjournaled().to_edit(staging.len(), staging.base_size()) else {
            return Ok(PatchOutcome::Unsuitable);
        };
        if !self.is_suitable(&edit, quorum, state.chain().is_some()) {
            return Ok(PatchOutcome::Unsuitable);
        }

        // A patch is useless without the content that it applies to.
        if let Some(base) = &state.record().content
            && !self.is_replicated(base, quorum)?
        {
            return Ok(PatchOutcome::NeedsBase);
        }
        if let Some(chain) = state.chain()
            && node.pending.is_journaled()
        {
            return Ok(PatchOutcome::Added(chain.clone()));
        }

        let data = self.read_changed_bytes(state.record(), staging, &edit)?;
        let written = node.pending.get().map_or(0, |changes| changes.written);
        let commit_bytes = commit_bytes(state.record(), staging, written);

        // The local disk comes first: a backend must never have a change that the local disk lacks.
        self.record_locally(node, state, sync)?;
        failpoint::reach("journal.patch.staged");

        let chain =
            self.journal.add_patch(node.ino, state.record(), state.chain().cloned(), edit, data)?;
        state.set_chain(Some(chain.clone()));
        node.pending.update(|changes| {
            changes.journaled = true;
            changes.commit_bytes = commit_bytes;
        });
        Ok(PatchOutcome::Added(chain))
    }

    /// Returns whether `content` has as many copies as the quorum's policy requires.
    fn is_replicated(&self, content: &Cid, quorum: &Quorum) -> Result<bool> {
        let copies = self.journal.progress(content, &quorum.policy)?;
        Ok(copies.is_some_and(|copies| copies.have >= copies.want))
    }

    /// Records a file's staged data in the metadata, so that it survives a crash. Small data is
    /// stored in the metadata row itself. Otherwise the row refers to the staging file, which
    /// `sync` makes durable first.
    fn record_locally(
        &self,
        node: &Node,
        state: &mut NodeState,
        sync: impl FnOnce(&mut NodeState) -> Result<()>,
    ) -> Result<()> {
        if let Some(staging) = state.staging_mut() {
            staging.allow_large_row();
        }
        if !state.staging().is_some_and(Staging::fits_record) {
            sync(state)?;
        }
        self.flusher.record_staged(node, state)?;
        self.budget.account_dirty_bytes(state);
        Ok(())
    }

    /// Returns the bytes in the ranges of `edit`, one range after the other.
    fn read_changed_bytes(
        &self,
        record: &InodeRecord,
        staging: &Staging,
        edit: &Edit,
    ) -> Result<Bytes> {
        let base = self.reader.base_of(record, staging.original_size());
        buffers::filled(edit.bytes() as usize, |mut unfilled| {
            for range in &edit.ranges {
                debug_assert!(range.end <= staging.len(), "a patch reaches beyond its file");
                let (buffer, tail) = unfilled.split_at_mut((range.end - range.start) as usize);
                staging.read_at(range.start, buffer, &base)?;
                unfilled = tail;
            }
            Ok(())
        })
    }

    /// Returns whether `edit` should become a patch instead of a commit.
    fn is_suitable(&self, edit: &Edit, quorum: &Quorum, has_chain: bool) -> bool {
        let bytes = edit.bytes();
        let leaf_size = u64::from(self.options.profile.chunk_size);
        let is_whole_file = !has_chain && bytes == edit.size;
        if bytes > if is_whole_file { NEW_FILE_PATCH_BYTES } else { SCATTERED_PATCH_BYTES } {
            return false;
        }

        let mut leaves: Vec<u64> = edit
            .ranges
            .iter()
            .flat_map(|range| range.start / leaf_size..range.end.div_ceil(leaf_size))
            .collect();
        leaves.dedup();
        let is_scattered = || bytes * 2 < leaves.len() as u64 * leaf_size;
        let is_small = bytes < SMALL_PATCH_BYTES || is_scattered();

        // Compare the patch with the bytes that a commit would upload instead.
        let touched_leaf_sizes =
            leaves.iter().map(|index| edit.size.saturating_sub(index * leaf_size).min(leaf_size));
        // A commit would also upload the leaves of the earlier patches.
        let leaf_bytes = touched_leaf_sizes.sum::<u64>().max(if has_chain { leaf_size } else { 0 });
        is_small && self.journal.takes_data(quorum, bytes, leaf_bytes)
    }

    /// Called by the commit timer for a file that is due for replication. Puts all of its changes
    /// into the journal, if that is much cheaper or faster than a commit. Returns false if the file
    /// must be committed now.
    ///
    /// It also returns true, without a patch, if the file is locked. The file then stays due, and
    /// is checked again in the next tick.
    pub fn defer_seal(&self, node: &Node, changes: &Changes, now: Instant) -> Result<bool> {
        let is_old = now.saturating_duration_since(changes.dirty_since) >= MAX_JOURNALED_AGE;
        if is_old {
            return Ok(false);
        }

        let quorum = Quorum { policy: self.policies.policy_of(node.ino)?, with_metadata: false };
        let can_use_journal = self.journal.serves(&quorum);
        if !can_use_journal {
            return Ok(false);
        }

        let Some(state) = node.state.try_read_for(LOCK_WAIT) else { return Ok(true) };
        let Some(staging) = state.staging() else { return Ok(false) };
        let commit_bytes = commit_bytes(state.record(), staging, changes.written);
        drop(state);

        // After a commit, the file's next `fsync` has to wait until the new content is uploaded.
        // For a file that is being synced while uploads are backlogged, a patch avoids that wait.
        let would_delay_fsync = changes.closed.is_none()
            && self.chains.get(node.ino).is_some()
            && self.replicator.is_backlogged();
        if !would_delay_fsync && !changes.is_too_costly(commit_bytes, now) {
            return Ok(false);
        }

        let sync = |state: &mut NodeState| self.flusher.sync_staging(node, state);
        let chain = match self.patch_node(node, &quorum, sync)? {
            PatchOutcome::Added(chain) => chain,
            PatchOutcome::Busy => return Ok(true),
            PatchOutcome::NeedsBase | PatchOutcome::Unsuitable => return Ok(false),
        };

        self.flusher.persisting(|| Ok(self.journal.flush(Some(&chain))?))?;
        if !self.journal.reaches_every_backend(&chain) {
            return Ok(false);
        }
        node.pending.update(|changes| changes.uncommitted_since = now);
        Ok(true)
    }
}

/// Estimates the bytes of the leaves that a commit would upload after `written` bytes of writes.
fn commit_bytes(record: &InodeRecord, staging: &Staging, written: u64) -> u64 {
    // Content of another profile is chunked differently, so none of its leaves can stay.
    if !record.profile.is_empty() {
        return staging.len();
    }
    written.saturating_add(staging.owed_bytes()).min(staging.len())
}
