//! Operations on regular files: open, read, write, allocate, seek, copy and close.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::io::Errno;

use crate::content::Link;
use crate::metadata::{ContentCommit, ContentRecord};
use crate::replication::{Policy, WaitOn};
use crate::store::{RetainedBlocks, Staging, StagingOptions};
use crate::types::{FileKind, Ino};
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;
use crate::vfs::handle::{Handle, HandleId, OpenOptions};
use crate::vfs::node::{Node, NodeState};
use crate::vfs::read::content::BaseContent;
use crate::vfs::read::prefetch::PrefetchSource;

/// Buffer size for a copy between files.
const COPY_BUFFER_BYTES: usize = 1 << 20;
/// Maximum bytes per copy request. The caller cannot be interrupted during a request, and sends
/// another for the remainder.
const MAX_COPY_BYTES: u64 = 32 << 20;

impl Vfs {
    pub(crate) fn handle(&self, id: HandleId) -> Result<Arc<Handle>, VfsError> {
        self.handles.read().get(&id.0).cloned().ok_or_else(|| Errno::BADF.into())
    }

    /// Opens a regular file.
    ///
    /// # Errors
    /// `NotFound`; EISDIR, EROFS.
    pub fn open_file(&self, ino: Ino, options: OpenOptions) -> Result<HandleId, VfsError> {
        if options.write || options.truncate {
            self.refuse_read_only(&[ino])?;
            let flags = self.flags(ino)?;
            if options.append && !options.truncate {
                flags.permit_addition()?;
            } else {
                flags.permit_change()?;
            }
        }
        self.open_retaining(ino, options, self.rebuild_browsed(ino, &|| false)?)
    }

    pub(in crate::vfs) fn open_retaining(
        &self,
        ino: Ino,
        options: OpenOptions,
        rebuilt: Option<RetainedBlocks>,
    ) -> Result<HandleId, VfsError> {
        self.stranded.refuse_held(Some(ino))?;
        let view = self.stable_view();
        let node = self.node(ino)?;
        drop(view);
        if options.write && !options.append && !options.truncate {
            let record = node.row();
            self.before_overwrite(&record);
        }
        if options.write && self.namespace.has_quotas() && node.row().nlink == 0 {
            // The orphan was released from its quotas while no handle was open.
            self.namespace.charge_orphan(ino, true)?;
        }
        node.opens.fetch_add(1, Ordering::AcqRel);
        let id = HandleId(self.next_handle.fetch_add(1, Ordering::Relaxed));
        let mut handle = Handle::new(node, options);
        handle.rebuilt = rebuilt;
        let handle = Arc::new(handle);
        self.handles.write().insert(id.0, Arc::clone(&handle));
        if options.truncate {
            let cut = self.truncate_node(&handle.node, 0, Some(&handle.failures_seen));
            if cut.is_err() {
                self.release(id)?;
            }
            cut?;
            handle.changed();
        }
        // Reads from the page cache never reach the daemon, so the open counts as a read. The
        // kernel must then be notified that its cached atime is stale.
        if !options.write && !options.no_access_time {
            let moved = self.note_access(ino, &handle.node.row());
            if moved {
                self.changed_behind(ino);
            }
        }
        if !options.write
            && let Ok(state) = handle.node.read_or_snapshot()
        {
            self.note_content_read(&handle.read_throttle, &state);
        }
        Ok(id)
    }

    /// Reads up to `buf.len()` bytes and returns the count, which is smaller at the end of the
    /// file.
    ///
    /// # Errors
    /// `EIO` if no intact replica is available.
    pub fn read(&self, id: HandleId, offset: u64, buf: &mut [u8]) -> Result<usize, VfsError> {
        let handle = self.handle(id)?;
        if self.is_following()
            && let Some(len) = self.read_patched(handle.node.ino, offset, buf)?
        {
            return Ok(len);
        }
        let state = self.read_node(&handle.node)?;
        if !handle.options.no_access_time {
            self.note_access(handle.node.ino, &state.record);
        }
        self.note_content_read(&handle.read_throttle, &state);
        if state.may_list() {
            let record = state.record.clone();
            drop(state);
            let leaves = self.leaves_of(&record)?;
            let mut writable = handle.node.state.write();
            if writable.record.content == record.content {
                writable.leaves = leaves;
            }
            drop(writable);
            return self.read_through(&handle, &handle.node.state.read(), offset, buf);
        }
        self.read_through(&handle, &state, offset, buf)
    }

    /// Reads, and starts readahead.
    fn read_through(
        &self,
        handle: &Handle,
        state: &NodeState,
        offset: u64,
        buf: &mut [u8],
    ) -> Result<usize, VfsError> {
        let at = offset..offset.saturating_add(buf.len() as u64).min(state.record.size);
        let result = self.read_state(state, offset, buf);
        if let (None, Some(root)) = (&state.staging, state.record.content) {
            let leaves = state.leaves.as_ref().map(|leaves| leaves.as_slice());
            let source = PrefetchSource { root, size: state.record.size, leaves };
            let missed = result.is_err() && Self::has_missing_blocks();
            self.read_ahead(&handle.readahead, &source, &at, missed);
        }
        result
    }

    /// Writes `data` at `offset`, or at the end if the handle is in append mode. Returns the new
    /// file size.
    ///
    /// # Errors
    /// `ENOSPC`, `EFBIG` or `EIO`. The failure of an earlier commit is reported once.
    pub fn write(&self, id: HandleId, offset: u64, data: &[u8]) -> Result<u64, VfsError> {
        let handle = self.handle(id)?;
        handle.deliver()?;
        self.refuse_fenced()?;
        let mut state = self.write_node(&handle.node)?;
        self.flags_of_locked(&handle.node, &mut state)?.permit_addition()?;
        let at = if handle.options.append { state.record.size } else { offset };
        self.write_to(&handle, &mut state, at, data)
    }

    /// Writes back pages that were modified through a memory mapping. The kernel sends them on any
    /// mapped handle, so append mode is ignored, and a latched failure is left for a system call to
    /// report. The immutable flag is ignored too, because the pages may be older than it.
    ///
    /// # Errors
    /// `ENOSPC`, `EFBIG` or `EIO`.
    pub fn write_mapped(&self, id: HandleId, offset: u64, data: &[u8]) -> Result<u64, VfsError> {
        let handle = self.handle(id)?;
        if handle.is_revoked {
            return Err(Errno::ROFS.into());
        }
        let mut state = self.write_node(&handle.node)?;
        self.write_to(&handle, &mut state, offset, data)
    }

    fn write_to(
        &self,
        handle: &Handle,
        state: &mut NodeState,
        at: u64,
        data: &[u8],
    ) -> Result<u64, VfsError> {
        let cost = self.cost_of(state, at, data.len() as u64);
        self.refuse_until_evicted(cost)?;
        self.admit(cost)?;
        let end = at.saturating_add(data.len() as u64);
        let len = end.max(state.record.size);
        if at < state.record.size && !state.dirty {
            self.cuts.bursts.note_loss(&self.namespace, handle.node.ino, &state.record);
        }
        self.change(&handle.node, state, len, |staging, base| staging.write_at(at, data, base))?;
        state.unjournaled.wrote(at..end);
        handle.node.pending.update(|changes| changes.written += data.len() as u64);
        self.note_written(&handle.node, state, (at, data.len() as u64));
        handle.note_write();
        Ok(state.record.size)
    }

    /// Updates the dirty-memory and disk-space totals from the file's staging.
    pub(crate) fn account_dirty_bytes(&self, state: &mut NodeState) {
        let held = state.staging.as_ref().map_or(0, Staging::memory_bytes);
        self.memory_bytes.fetch_add(held.wrapping_sub(state.charged), Ordering::Relaxed);
        state.charged = held;
        let owed = state.staging.as_ref().map_or(0, Staging::owed_bytes);
        self.owed_bytes.fetch_add(owed.wrapping_sub(state.owed), Ordering::Relaxed);
        state.owed = owed;
        self.changes.fetch_add(1, Ordering::Release);
    }

    /// Returns the disk space that a write and its commit need.
    fn cost_of(&self, state: &NodeState, offset: u64, len: u64) -> u64 {
        match &state.staging {
            Some(staging) => staging.cost_of(offset, len),
            None => Staging::first_cost(state.record.size, &self.staging_options(), offset, len),
        }
    }

    fn admit(&self, cost: u64) -> Result<(), VfsError> {
        Ok(self.store.admit(cost, self.owed_bytes.load(Ordering::Relaxed))?)
    }

    pub(crate) fn staging_options(&self) -> StagingOptions {
        StagingOptions {
            memory_limit: self
                .options
                .memory_file_bytes
                .min(u64::from(self.options.profile.chunk_size)),
            leaf_size: u64::from(self.options.profile.chunk_size),
        }
    }

    /// Charges quotas for a file that is, or is about to be, `len` bytes long.
    pub(crate) fn count_growth(
        &self,
        ino: Ino,
        state: &NodeState,
        len: u64,
        forced: bool,
    ) -> Result<(), VfsError> {
        // The staging itself rejects a length above its maximum.
        let growth = len.min(Staging::MAX_LEN).cast_signed() - state.stored_size.cast_signed();
        Ok(self.namespace.stage_growth(ino, growth, forced)?)
    }

    /// Applies a change that makes the staged file `len` bytes long, creating the staging if
    /// needed. Maintains the size, times, quotas and memory budget.
    fn change(
        &self,
        node: &Arc<Node>,
        state: &mut NodeState,
        len: u64,
        apply: impl FnOnce(&mut Staging, &BaseContent<'_>) -> Result<(), crate::store::StoreError>,
    ) -> Result<(), VfsError> {
        if state.record.kind != FileKind::File {
            return Err(Errno::INVAL.into());
        }
        self.cuts.bursts.note_write();
        let record = state.record.clone();
        let resized = len != record.size;
        if resized {
            self.count_growth(node.ino, state, len, false)?;
        }
        let fresh = state.staging.is_none();
        let staging = state
            .staging
            .get_or_insert_with(|| self.store.stage(node.ino, record.size, self.staging_options()));
        let base = self.base_of(&record, staging.original_size());
        // Spill first: a failure after the change would leave it partly applied.
        let in_memory =
            self.memory_bytes.load(Ordering::Relaxed) + self.hash_queue.retained.bytes();
        let over = in_memory > self.options.dirty_bytes;
        let spilled = if over { staging.spill() } else { Ok(()) };
        let result = spilled.and_then(|()| apply(staging, &base));
        let size = staging.len();
        if let Err(error) = result {
            if fresh && let Some(staging) = state.staging.take() {
                // Nothing changed, so the committed content is still complete.
                staging.discard()?;
            } else {
                state.unjournaled.invalidate();
                self.undo_growth(state);
                if state.dirty {
                    node.pending.changed();
                }
            }
            if resized {
                self.count_growth(node.ino, state, state.record.size, true)?;
            }
            self.account_dirty_bytes(state);
            return Err(error.into());
        }
        self.account_dirty_bytes(state);
        let now = self.now();
        state.record.size = size;
        state.record.mtime = now;
        state.record.ctime = now;
        state.dirty = true;
        node.pending.changed();
        Ok(())
    }

    /// Truncates the staging back to the recorded size after a failed change. If that fails too,
    /// the record takes the staging's size.
    fn undo_growth(&self, state: &mut NodeState) {
        let Some(staging) = &mut state.staging else { return };
        if staging.len() > state.record.size {
            let base = self.base_of(&state.record, staging.original_size());
            if let Err(error) = staging.set_len(state.record.size, &base) {
                tracing::warn!(%error, "cannot undo a failed write; the file keeps its new size");
                (state.record.size, state.dirty) = (staging.len(), true);
            }
        }
    }

    /// Truncates or extends a file, which need not be open.
    pub(crate) fn truncate_node(
        &self,
        node: &Arc<Node>,
        size: u64,
        seen: Option<&AtomicU64>,
    ) -> Result<(), VfsError> {
        node.failures.lock().deliver(seen)?;
        let before = node.row();
        if size < before.size {
            self.before_removal(&before);
        }
        let mut state = self.write_node(node)?;
        if size < state.record.size && !state.dirty {
            self.cuts.bursts.note_loss(&self.namespace, node.ino, &state.record);
        }
        if state.record.size == size && state.staging.is_none() && state.record.content.is_none() {
            return Ok(());
        }
        self.change(node, &mut state, size, |staging, base| staging.set_len(size, base))?;
        state.unjournaled.truncated(size);
        Ok(())
    }

    /// Implements `fallocate`: preallocates, punches a hole (keeping the size) or zeroes a range.
    ///
    /// # Errors
    /// `EOPNOTSUPP` for other modes, `ENOSPC` or `EFBIG`.
    pub fn fallocate(&self, id: HandleId, range: Range<u64>, mode: i32) -> Result<(), VfsError> {
        use rustix::fs::FallocateFlags as F;
        let flags = F::from_bits_retain(mode.cast_unsigned());
        let handle = self.handle(id)?;
        if !handle.options.write {
            return Err(Errno::BADF.into());
        }
        self.refuse_fenced()?;
        let keep = flags.contains(F::KEEP_SIZE);
        handle.deliver()?;
        let mut state = self.write_node(&handle.node)?;
        let protection = self.flags_of_locked(&handle.node, &mut state)?;
        if (flags - F::KEEP_SIZE).is_empty() {
            protection.permit_addition()?;
            let len = range.end.saturating_sub(range.start);
            self.admit(self.cost_of(&state, range.start, len))?;
        } else {
            protection.permit_change()?;
        }
        let size = state.record.size;
        let len = if keep || range.is_empty() { size } else { size.max(range.end) };
        let node = &handle.node;
        let changed = match flags - F::KEEP_SIZE {
            f if f.is_empty() => {
                self.change(node, &mut state, len, |s, base| s.allocate(range, keep, base))
            }
            F::PUNCH_HOLE if keep => {
                self.change(node, &mut state, len, |s, base| s.zero_range(range, true, base))
            }
            F::ZERO_RANGE => {
                self.change(node, &mut state, len, |s, base| s.zero_range(range, keep, base))
            }
            _ => Err(Errno::OPNOTSUPP.into()),
        };
        if changed.is_ok() && !(flags - F::KEEP_SIZE).is_empty() {
            // A patch cannot describe a hole.
            state.unjournaled.invalidate();
        }
        handle.changed();
        changed
    }

    /// Implements `lseek` with `SEEK_DATA` or `SEEK_HOLE`.
    ///
    /// # Errors
    /// `ENXIO` if `offset` is past the end, or if no data follows it.
    pub fn seek(&self, id: HandleId, offset: u64, hole: bool) -> Result<u64, VfsError> {
        let handle = self.handle(id)?;
        if let Some(size) = self.patched(handle.node.ino).map(|file| file.chain.size) {
            let found = (offset < size).then_some(if hole { size } else { offset });
            return found.ok_or_else(|| Errno::NXIO.into());
        }
        let state = self.read_node(&handle.node)?;
        let size = state.record.size;
        let found = match &state.staging {
            Some(staging) => {
                let base = self.base_of(&state.record, staging.original_size());
                staging.seek(offset, hole, &base)?
            }
            None => match &state.record.content {
                _ if offset >= size => None,
                Some(root) => {
                    let link = Link { cid: *root, size, tsize: 0 };
                    self.seek_content(&link, offset, hole)?
                }
                None => hole.then_some(offset),
            },
        };
        found.ok_or_else(|| Errno::NXIO.into())
    }

    /// Implements `copy_file_range`. Copying a whole clean file into an empty one shares the
    /// content and copies no data.
    ///
    /// # Errors
    /// `EBADF` if the target is not open for writing or is in append mode, or any read or write
    /// error.
    pub fn copy_range(
        self: &Arc<Self>,
        from: (HandleId, u64),
        to: (HandleId, u64),
        len: u64,
    ) -> Result<u64, VfsError> {
        self.finish(self.copy_steps(from, to, len))
    }

    /// Copies up to [`MAX_COPY_BYTES`]. An error or a missing block after the first chunk causes a
    /// short copy, and the caller's next request encounters it.
    pub(crate) fn copy_part(
        &self,
        (from, from_offset): (HandleId, u64),
        (to, to_offset): (HandleId, u64),
        len: u64,
    ) -> Result<u64, VfsError> {
        let (source, target) = (self.handle(from)?, self.handle(to)?);
        if !target.options.write || target.options.append {
            return Err(Errno::BADF.into());
        }
        // Limit the length up front, so that a copy within one file does not copy its own output.
        let size = source.node.state.read().record.size;
        let len = len.min(size.saturating_sub(from_offset));
        if source.node.ino != target.node.ino
            && from_offset == 0
            && to_offset == 0
            && let Some(copied) = self.share_content(&source.node, &target.node, len)?
        {
            target.changed();
            return Ok(copied);
        }
        let len = len.min(MAX_COPY_BYTES);
        let mut buffer =
            vec![0; COPY_BUFFER_BYTES.min(usize::try_from(len).unwrap_or(COPY_BUFFER_BYTES))];
        let mut done = 0;
        while done < len {
            let part = buffer.len().min((len - done) as usize);
            let copied = self.read(from, from_offset + done, &mut buffer[..part]).and_then(|n| {
                if n > 0 {
                    self.write(to, to_offset + done, &buffer[..n])?;
                }
                Ok(n as u64)
            });
            match copied {
                Ok(0) => break,
                Ok(n) => done += n,
                // A latched commit failure is reported only once, so it must not be dropped.
                Err(error @ VfsError::Latched(..)) => return Err(error),
                Err(_) if done > 0 => break,
                Err(error) => return Err(error),
            }
        }
        Ok(done)
    }

    fn share_content(
        &self,
        source: &Arc<Node>,
        target: &Arc<Node>,
        len: u64,
    ) -> Result<Option<u64>, VfsError> {
        let record = {
            let state = self.read_node(source)?;
            if state.dirty || state.record.size > len {
                return Ok(None);
            }
            state.record.clone()
        };
        let Some(root) = record.content else { return Ok(None) };
        let Some(content) = self.namespace.content(&root)? else { return Ok(None) };
        self.refuse_fenced()?;
        let mut state = self.write_node(target)?;
        self.flags_of_locked(target, &mut state)?.permit_addition()?;
        if state.dirty || state.staging.is_some() || state.record.size > 0 {
            return Ok(None);
        }
        // The replica limits come from the destination's policy.
        let policy = self.policy_of_locked(&state.record)?;
        let pin = self.replicator.judge(&policy, &content.copies);
        let (min, target_copies, max) = (policy.min, policy.target, policy.max);
        let commit = ContentCommit {
            shared: true,
            ino: target.ino,
            version: state.record.version,
            root: Some(root),
            record: ContentRecord { min, target: target_copies, max, pin, ..content },
            enqueue: self.replicator.wants_copies(&policy),
            size: record.size,
            mtime: self.now(),
        };
        let enqueued = commit.enqueue;
        if self.namespace.commit_contents(&[commit])? != [true] {
            return Ok(None);
        }
        state.apply_stored_record(self.namespace.inode(target.ino)?);
        drop(state);
        self.inodes.invalidate(target.ino);
        if enqueued {
            self.replicator.submit(&[root]);
        }
        self.content_changed(target.ino)?;
        Ok(Some(record.size))
    }

    /// Returns whether closing this handle may have to wait or report an error.
    pub fn close_waits(&self, id: HandleId) -> bool {
        self.handle(id).is_ok_and(|handle| {
            let waits = |policy: Policy| policy.wait_on == WaitOn::Close;
            handle.options.write && self.policy_of(handle.node.ino).map_or(true, waits)
        })
    }

    /// Whether [`Vfs::flush`] may have to wait for a disk or a backend.
    pub fn flush_waits(&self, id: HandleId) -> bool {
        self.handle(id).is_ok_and(|handle| {
            handle.unflushed().is_some()
                && self.policy_of(handle.node.ino).is_ok_and(|p| p.wait_on == WaitOn::Close)
        })
    }

    /// Handles close(2) of one descriptor: commits its writes and, if the policy waits on close,
    /// waits for the required replicas.
    ///
    /// # Errors
    /// `ENOSPC` or `EIO` if the commit fails. `EIO` if the durability level is not reached and the
    /// policy says to fail.
    pub fn flush(self: &Arc<Self>, id: HandleId) -> Result<(), VfsError> {
        self.finish(self.flush_steps(id))
    }

    /// Releases a handle after its last descriptor is closed.
    ///
    /// # Errors
    /// Fails if an unlinked file cannot be deleted.
    pub fn release(&self, id: HandleId) -> Result<(), VfsError> {
        let Some(handle) = self.handles.write().remove(&id.0) else { return Ok(()) };
        let node = Arc::clone(&handle.node);
        drop(handle);
        let last = node.opens.fetch_sub(1, Ordering::AcqRel) == 1;
        if !last {
            return Ok(());
        }
        let (gone, dirty) = match node.read_or_snapshot() {
            Ok(state) => (state.record.nlink == 0, state.dirty),
            // The file is busy. The committer retires it once no work is left.
            Err(snapshot) => (snapshot.nlink == 0, true),
        };
        if gone && !self.is_following() {
            return self.release_orphan(node.ino);
        }
        if dirty {
            self.commit_closed(&node);
        } else {
            self.nodes.retire(&node);
        }
        Ok(())
    }

    /// Implements `fsync`: makes the file's data and name as durable as the policy's level
    /// requires.
    ///
    /// # Errors
    /// `ENOSPC` or `EIO`. The failure of an earlier commit is reported once.
    pub fn fsync(self: &Arc<Self>, id: HandleId) -> Result<(), VfsError> {
        self.finish(self.fsync_steps(id))
    }

    /// Implements `fsyncdir`, which makes the names of the whole filesystem durable.
    ///
    /// # Errors
    /// Fails if the metadata cannot be flushed, or with `EIO` if the durability level is not
    /// reached and the policy says to fail.
    pub fn sync_directory(self: &Arc<Self>, ino: Ino) -> Result<(), VfsError> {
        self.finish(self.sync_directory_steps(ino))
    }
}
