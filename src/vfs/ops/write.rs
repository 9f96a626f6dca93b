//! Changes the data of regular files: write, truncate, allocate, and share content.
//!
//! A change goes into the file's staging, and leaves its base as it is until the next commit. It
//! runs under the file's state lock, and charges any growth to the quotas before it is applied. Its
//! range is noted as *unjournaled*, so that a sync can replicate just those bytes, as a patch in
//! the journal.
//!
//! Sharing content is the exception: it commits another file's root CID directly.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use cairnfs_base::runtime::lock_order::OrderedWriteGuard;
use cairnfs_base::runtime::{Clock, Step};
use cairnfs_base::types::FileKind;
use cairnfs_base::types::macros::component;
use cairnfs_metadata::{Catalog, Checks, ContentCommit, ContentRecord, Tree};
use cairnfs_replication::Replicator;
use cairnfs_store::{LocalStore, Staging};
use rustix::io::Errno;

use crate::base::Base;
use crate::base::access::WriteAccess;
use crate::base::budget::DirtyBudget;
use crate::base::inodes::Inodes;
use crate::base::locks::FileLocks;
use crate::base::policies::Policies;
use crate::cache::inodes::InodeCache;
use crate::cut::bursts::Bursts;
use crate::cut::restore_point::PointMaker;
use crate::error::{Result, VfsError};
use crate::handle::{Handle, HandleId, HandleTable};
use crate::node::Node;
use crate::node_state::NodeState;
use crate::options::VfsOptions;
use crate::read::content::{BaseContent, ContentReader};
use crate::shared::Shared;
use crate::write::WritePath;
use crate::write::awaited::AwaitedChains;
use crate::write::backpressure::Backpressure;
use crate::write::hash_queue::HashQueue;
use crate::write::write_behind::LeafHasher;

component! {
    /// Applies requests to a file's staging, and keeps its size, times and quotas in step.
    pub(crate) struct FileWriter(
        shared: &Shared,
        base: &Base,
        write: &WritePath,
        restore_points: &Arc<PointMaker>,
    ) {
        catalog: Arc<Catalog> = Arc::clone(&shared.namespace.catalog),
        tree: Arc<Tree> = Arc::clone(&shared.namespace.tree),
        store: Arc<LocalStore> = Arc::clone(&shared.store),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        clock: Arc<dyn Clock> = Arc::clone(&shared.clock),
        options: Arc<VfsOptions> = Arc::clone(&shared.options),
        handles: Arc<HandleTable> = Arc::clone(&shared.handles),
        inode_cache: Arc<InodeCache> = Arc::clone(&shared.inode_cache),
        bursts: Arc<Bursts> = Arc::clone(&shared.bursts),
        awaited: Arc<AwaitedChains> = Arc::clone(&shared.awaited),
        hash_queue: Arc<HashQueue> = Arc::clone(&shared.hash_queue),
        budget: Arc<DirtyBudget> = Arc::clone(&base.budget),
        locks: Arc<FileLocks> = Arc::clone(&base.locks),
        access: Arc<WriteAccess> = Arc::clone(&base.access),
        inodes: Arc<Inodes> = Arc::clone(&base.inodes),
        policies: Arc<Policies> = Arc::clone(&base.policies),
        reader: Arc<ContentReader> = Arc::clone(&base.reader),
        hasher: Arc<LeafHasher> = Arc::clone(&write.hasher),
        backpressure: Arc<Backpressure> = Arc::clone(&write.backpressure),
        restore_points: Arc<PointMaker> = Arc::clone(restore_points),
    }
}

/// A write whose offset and cost have been determined under the file's state lock.
struct PlannedWrite<'d> {
    offset: u64,
    data: &'d [u8],
    /// The disk space that the write and its commit need.
    cost: u64,
}

impl FileWriter {
    /// Writes `data` at `offset`, or at the end if the handle is in append mode. Returns the new
    /// file size. It does not wait for a cache to free disk space.
    pub fn write(&self, id: HandleId, offset: u64, data: &[u8]) -> Result<u64> {
        let handle = self.handles.get(id)?;
        let mut state = self.lock_for_write(&handle)?;
        let offset = self.permitted_offset(&handle, &mut state, offset, None)?;

        let write = self.plan(&state, offset, data);
        self.write_locked(&handle, &mut state, &write, Checks::All)
    }

    /// Like [`Self::write`], but if a cache must free disk space first, it writes nothing and
    /// returns the wait for that. `appends` overrides the handle's mode.
    pub fn write_step(
        &self,
        id: HandleId,
        offset: u64,
        data: &[u8],
        appends: Option<bool>,
    ) -> Result<Step<(), VfsError>> {
        let handle = self.handles.get(id)?;
        let mut state = self.lock_for_write(&handle)?;
        let offset = self.permitted_offset(&handle, &mut state, offset, appends)?;
        self.write_or_wait(&handle, &mut state, offset, data, Checks::All)
    }

    /// Writes back pages that were modified through a memory mapping. The kernel sends them on any
    /// mapped handle, so append mode is ignored, and the failure of an earlier commit is left for a
    /// system call to report. The immutable flag is ignored too, because the pages may have been
    /// modified before it was set. It waits for disk space like [`Self::write_step`].
    pub fn write_mapped_step(
        &self,
        id: HandleId,
        offset: u64,
        data: &[u8],
        checks: Checks,
    ) -> Result<Step<(), VfsError>> {
        let handle = self.handles.get(id)?;
        if handle.is_revoked {
            return Err(Errno::ROFS.into());
        }
        let mut state = self.locks.write_node(&handle.node)?;
        self.write_or_wait(&handle, &mut state, offset, data, checks)
    }

    /// Locks the state of the handle's file, unless the handle or the mount refuses writes.
    fn lock_for_write<'h>(&self, handle: &'h Handle) -> Result<OrderedWriteGuard<'h, NodeState>> {
        handle.check_failures()?;
        self.access.refuse_fenced()?;
        self.locks.write_node(&handle.node)
    }

    /// Returns where a write for `offset` goes, which in append mode is the end of the file. Fails
    /// if the file is immutable.
    fn permitted_offset(
        &self,
        handle: &Handle,
        state: &mut NodeState,
        offset: u64,
        appends: Option<bool>,
    ) -> Result<u64> {
        let flags = self.inodes.flags_of_locked(&handle.node, state)?;
        flags.permit_addition()?;

        // The kernel does not know that a file is append-only, so it lets `fcntl` end append mode.
        let must_append = handle.options.append && flags.append_only;
        let is_append = must_append || appends.unwrap_or(handle.options.append);
        Ok(if is_append { state.record().size } else { offset })
    }

    fn plan<'d>(&self, state: &NodeState, offset: u64, data: &'d [u8]) -> PlannedWrite<'d> {
        PlannedWrite { offset, data, cost: self.budget.cost_of(state, offset, data.len() as u64) }
    }

    /// Writes to a file whose `state` the caller has locked, or returns the wait for disk space.
    fn write_or_wait(
        &self,
        handle: &Handle,
        state: &mut NodeState,
        offset: u64,
        data: &[u8],
        checks: Checks,
    ) -> Result<Step<(), VfsError>> {
        let write = self.plan(state, offset, data);
        let apply = || self.write_locked(handle, state, &write, checks).map(drop);
        self.backpressure.throttle(write.cost, apply)
    }

    /// Writes to a file whose `state` the caller has locked, and returns its new size.
    fn write_locked(
        &self,
        handle: &Handle,
        state: &mut NodeState,
        write: &PlannedWrite<'_>,
        checks: Checks,
    ) -> Result<u64> {
        let PlannedWrite { offset, data, cost } = *write;
        self.budget.admit(cost)?;

        let end = offset.saturating_add(data.len() as u64);
        let len = end.max(state.record().size);
        self.change_staging(&handle.node, state, len, checks, |staging, base| {
            staging.write_at(offset, data, base)
        })?;

        state.unjournaled_mut().note_write(offset..end);
        handle.node.pending.update(|changes| changes.written += data.len() as u64);
        self.hasher.note_written(&handle.node, state, offset, data.len() as u64);
        handle.note_write();
        Ok(state.record().size)
    }

    /// Applies a change that makes the staged file `len` bytes long, creating the staging if
    /// needed. Maintains the size, times, quotas and memory budget.
    fn change_staging(
        &self,
        node: &Arc<Node>,
        state: &mut NodeState,
        len: u64,
        checks: Checks,
        apply: impl FnOnce(&mut Staging, &BaseContent<'_>) -> Result<(), cairnfs_store::StoreError>,
    ) -> Result<()> {
        if state.record().kind != FileKind::File {
            return Err(Errno::INVAL.into());
        }

        self.bursts.note_write();
        let record = state.record().clone();
        let is_resized = len != record.size;
        if is_resized {
            self.budget.reserve_growth(node.ino, state, len, checks)?;
        }

        let is_new_staging = state.staging().is_none();
        let staging = state.staging_or_create(|| {
            self.store.stage(node.ino, record.size, self.budget.staging_options())
        });
        staging.new_file_limit = self.budget.new_file_limit();
        let base = self.reader.base_of(&record, staging.original_size());

        // If memory is short, move the staging to disk. Do that first, because a failure after the
        // change would leave it partly applied.
        let in_memory = self.budget.memory_bytes() + self.hash_queue.retained.bytes();
        let is_over_budget = in_memory > self.options.dirty_bytes;
        let spilled = if is_over_budget { staging.spill() } else { Ok(()) };
        let result = spilled.and_then(|()| apply(staging, &base));
        if let Err(error) = result {
            if is_new_staging && let Some(staging) = state.take_staging() {
                // Nothing changed, so the committed content is still complete.
                staging.discard()?;
            } else {
                self.note_partial_change(node, state);
            }

            if is_resized {
                self.budget.charge_current_size(node.ino, state)?;
            }
            self.budget.account_dirty_bytes(state);
            return Err(error.into());
        }

        self.budget.account_dirty_bytes(state);
        state.mark_dirty(Some(self.clock.now()));
        node.pending.note_change(self.clock.instant());
        Ok(())
    }

    /// Handles a failed change that may have modified part of the staging. Its extent is unknown,
    /// so the file's next sync must commit it instead of journaling a patch.
    fn note_partial_change(&self, node: &Node, state: &mut NodeState) {
        state.unjournaled_mut().invalidate();
        self.undo_growth(state);
        if state.is_dirty() {
            node.pending.note_change(self.clock.instant());
        }
    }

    /// Truncates the staging back to the recorded size after a failed change. If that fails too,
    /// the record takes the staging's size.
    fn undo_growth(&self, state: &mut NodeState) {
        let record = state.record().clone();
        let Some(staging) = state.staging_mut() else { return };
        if staging.len() <= record.size {
            return;
        }

        let base = self.reader.base_of(&record, staging.original_size());
        if let Err(error) = staging.set_len(record.size, &base) {
            tracing::warn!(%error, "cannot undo a failed write; the file keeps its new size");
            state.mark_dirty(None);
        }
    }

    /// Truncates or extends a file, which need not be open. If an open truncates the file,
    /// `failures_seen` is the new handle's count of the commit failures that it has reported.
    pub fn truncate_node(
        &self,
        node: &Arc<Node>,
        size: u64,
        failures_seen: Option<&AtomicU64>,
        checks: Checks,
    ) -> Result<()> {
        // Fail if the file's latest changes may be only on an unreachable backend.
        self.awaited.refuse(node.ino)?;
        // Report the failure of an earlier commit, unless its data is about to be discarded.
        if size > 0 {
            node.failures.lock().deliver(failures_seen)?;
        }

        let record = node.row();
        if size < record.size {
            self.restore_points.before_removal(&record);
        }
        let mut state = self.locks.write_node(node)?;
        if state.record().size == size
            && state.staging().is_none()
            && state.record().content.is_none()
        {
            return Ok(());
        }
        self.change_staging(node, &mut state, size, checks, |staging, base| {
            staging.set_len(size, base)
        })?;
        state.unjournaled_mut().note_truncation(size);

        // Truncating to zero discards the data whose commit has failed, so the failure is dropped
        // too. Otherwise a file whose commit always fails, as after a write into a lost block,
        // could never be overwritten.
        if size == 0 {
            node.failures.lock().forget();
        }
        Ok(())
    }

    /// Implements `fallocate`: preallocates, punches a hole or zeroes a range.
    pub fn fallocate(
        &self,
        id: HandleId,
        range: Range<u64>,
        mode: i32,
        checks: Checks,
    ) -> Result<()> {
        use rustix::fs::FallocateFlags as Flags;

        let flags = Flags::from_bits_retain(mode.cast_unsigned());
        let handle = self.handles.get(id)?;
        if !handle.options.write {
            return Err(Errno::BADF.into());
        }

        self.access.refuse_fenced()?;
        handle.check_failures()?;

        let keep_size = flags.contains(Flags::KEEP_SIZE);
        let operation = flags - Flags::KEEP_SIZE;
        let only_allocates = operation.is_empty();

        let mut state = self.locks.write_node(&handle.node)?;
        let inode_flags = self.inodes.flags_of_locked(&handle.node, &mut state)?.in_force(checks);
        if only_allocates {
            inode_flags.permit_addition()?;
            let len = range.end.saturating_sub(range.start);
            self.budget.admit(self.budget.cost_of(&state, range.start, len))?;
        } else {
            inode_flags.permit_change()?;
        }

        let size = state.record().size;
        let len = if keep_size || range.is_empty() { size } else { size.max(range.end) };
        let node = &handle.node;
        let changed = match operation {
            _ if only_allocates => {
                self.change_staging(node, &mut state, len, checks, |staging, base| {
                    staging.allocate(range, keep_size, base)
                })
            }
            Flags::PUNCH_HOLE if keep_size => {
                self.change_staging(node, &mut state, len, checks, |staging, base| {
                    staging.zero_range(range, keep_size, base)
                })
            }
            Flags::ZERO_RANGE => {
                self.change_staging(node, &mut state, len, checks, |staging, base| {
                    staging.zero_range(range, keep_size, base)
                })
            }
            _ => Err(Errno::OPNOTSUPP.into()),
        };

        if changed.is_ok() && !only_allocates {
            // A journal patch cannot describe a hole, so the next sync must commit the file.
            state.unjournaled_mut().invalidate();
        }
        handle.note_change();
        changed
    }

    /// Gives the empty file `target` the committed content of `source`, without copying it. Returns
    /// its size, or `None` if the data must be copied instead, as when it is longer than `len`.
    pub fn share_content(
        &self,
        source: &Arc<Node>,
        target: &Arc<Node>,
        len: u64,
    ) -> Result<Option<u64>> {
        let record = {
            let state = self.locks.read_node(source)?;
            if state.is_dirty() || state.record().size > len {
                return Ok(None);
            }
            state.record().clone()
        };
        let Some(root) = record.content else { return Ok(None) };
        let Some(content) = self.catalog.content(&root)? else { return Ok(None) };
        self.access.refuse_fenced()?;

        let mut state = self.locks.write_node(target)?;
        self.inodes.flags_of_locked(target, &mut state)?.permit_addition()?;
        if state.is_dirty() || state.staging().is_some() || state.record().size > 0 {
            return Ok(None);
        }
        // An ignored file needs all of its blocks in the local store, and has no replicas to share.
        if record.is_ignored || state.record().is_ignored {
            return Ok(None);
        }

        // The policy and its replica limits are the destination's.
        let policy = self.policies.policy_of_locked(state.record())?;
        let pin_state = self.replicator.judge(&policy, &content.copies);

        let commit = ContentCommit {
            shared: true,
            ino: target.ino,
            version: state.record().version,
            root: Some(root),
            record: ContentRecord {
                min: policy.min,
                target: policy.target,
                max: policy.max,
                pin: pin_state,
                policies: self.policies.policy_numbers(target.ino, state.record())?,
                ..content
            },
            enqueue: self.replicator.wants_copies(&policy),
            size: record.size,
            mtime: self.clock.now(),
        };

        let enqueued = commit.enqueue;
        // The catalog returns, for each commit, whether it has applied it.
        let is_applied = self.catalog.commit_contents(&[commit])? == [true];
        if !is_applied {
            return Ok(None);
        }

        state.apply_stored_record(self.tree.inode(target.ino)?);
        drop(state);
        self.inode_cache.invalidate(target.ino);
        if enqueued {
            self.replicator.submit(&[root]);
        }
        self.inodes.content_changed(target.ino)?;
        Ok(Some(record.size))
    }
}
