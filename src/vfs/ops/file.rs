//! Operations on regular files: open, read, seek, copy and close.
//!
//! An open creates a handle on the inode's in-memory node, which all handles of the file share.
//! Reads see the node's staged (uncommitted) writes on top of its committed content. The release of
//! the last handle queues the file's commit, or frees the file if it has no name.
//!
//! On a follower, a file may be *patched*: its newest data exists only in the writer's journal.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use cairnfs_base::content::Link;
use cairnfs_base::runtime::{Clock, Step, Worker};
use cairnfs_base::types::Ino;
use cairnfs_base::types::macros::component;
use cairnfs_metadata::{Checks, Database, Entries, InodeRecord, MetadataError, NewNode, Tree};
use cairnfs_store::RetainedBlocks;
use parking_lot::Mutex;
use rustix::io::Errno;
use tokio::sync::oneshot;

use super::orphans::Orphans;
use super::write::FileWriter;
use crate::base::Base;
use crate::base::access::WriteAccess;
use crate::base::following::FollowedTree;
use crate::base::inodes::Inodes;
use crate::base::locks::FileLocks;
use crate::base::read_times::ReadTimes;
use crate::cache::kernel::KernelCaches;
use crate::cut::delta::Deltas;
use crate::cut::restore_point::PointMaker;
use crate::error::{Result, VfsError};
use crate::handle::{Handle, HandleId, HandleTable, OpenOptions};
use crate::node::{Node, NodeTable};
use crate::node_state::NodeState;
use crate::read::content::{ContentReader, PrefetchSource};
use crate::read::demand_fetch::DemandFetch;
use crate::read::fetched_blocks::FetchedBlocks;
use crate::shared::Shared;
use crate::write::WritePath;
use crate::write::awaited::AwaitedChains;
use crate::write::commit::Committer;
use crate::write::stranded::StrandedFiles;

/// Buffer size for a copy between files.
const COPY_BUFFER_BYTES: usize = 1 << 20;
/// Maximum bytes per copy request. The caller cannot be interrupted during a request, and sends
/// another for the remainder.
const MAX_COPY_BYTES: u64 = 32 << 20;

/// A file that `O_TMPFILE` has created and opened.
pub(crate) struct UnnamedFile {
    pub ino: Ino,
    pub record: InodeRecord,
    pub handle: HandleId,
}

component! {
    /// Opens and releases handles, and reads through them.
    pub(crate) struct OpenFiles(
        shared: &Shared,
        base: &Base,
        write: &WritePath,
        deltas: &Arc<Deltas>,
        restore_points: &Arc<PointMaker>,
        writer: &Arc<FileWriter>,
        orphans: &Arc<Orphans>,
    ) {
        db: Arc<Database> = Arc::clone(&shared.namespace.db),
        entries: Arc<Entries> = Arc::clone(&shared.namespace.entries),
        tree: Arc<Tree> = Arc::clone(&shared.namespace.tree),
        clock: Arc<dyn Clock> = Arc::clone(&shared.clock),
        nodes: Arc<NodeTable> = Arc::clone(&shared.nodes),
        handles: Arc<HandleTable> = Arc::clone(&shared.handles),
        stranded: Arc<StrandedFiles> = Arc::clone(&shared.stranded),
        awaited: Arc<AwaitedChains> = Arc::clone(&shared.awaited),
        kernel: Arc<KernelCaches> = Arc::clone(&base.kernel),
        locks: Arc<FileLocks> = Arc::clone(&base.locks),
        following: Arc<FollowedTree> = Arc::clone(&base.following),
        access: Arc<WriteAccess> = Arc::clone(&base.access),
        inodes: Arc<Inodes> = Arc::clone(&base.inodes),
        read_times: Arc<ReadTimes> = Arc::clone(&base.read_times),
        fetch: Arc<DemandFetch> = Arc::clone(&base.fetch),
        reader: Arc<ContentReader> = Arc::clone(&base.reader),
        committer: Arc<Committer> = Arc::clone(&write.committer),
        deltas: Arc<Deltas> = Arc::clone(deltas),
        restore_points: Arc<PointMaker> = Arc::clone(restore_points),
        writer: Arc<FileWriter> = Arc::clone(writer),
        orphans: Arc<Orphans> = Arc::clone(orphans),
    }
}

impl OpenFiles {
    /// Opens a regular file, after checking that the mount and the file's flags permit `options`.
    pub fn open_file(&self, ino: Ino, options: OpenOptions, checks: Checks) -> Result<HandleId> {
        if options.write || options.truncate {
            self.access.refuse_read_only(&[ino])?;
            let flags = self.inodes.flags(ino)?.in_force(checks);
            if options.append && !options.truncate {
                flags.permit_addition()?;
            } else {
                flags.permit_change()?;
            }
        }

        // A file in a restore point may be stored as deltas, from which its blocks must be rebuilt.
        let never_cancelled = || false;
        let rebuilt = self.deltas.rebuild_browsed(ino, &never_cancelled)?;
        self.create_handle(ino, options, rebuilt, checks)
    }

    /// Creates the handle. It keeps the `rebuilt` blocks in the store for as long as it is open.
    fn create_handle(
        &self,
        ino: Ino,
        options: OpenOptions,
        rebuilt: Option<RetainedBlocks>,
        checks: Checks,
    ) -> Result<HandleId> {
        // After a crash or a recovery, a file cannot be opened while its latest data may be only on
        // an unreachable backend.
        self.stranded.refuse_held(Some(ino))?;
        self.awaited.refuse(ino)?;

        // On a follower, no update may become visible while the node is loaded.
        let view = self.following.stable_view();
        let node = self.inodes.node(ino)?;
        drop(view);
        if options.write && !options.append && !options.truncate {
            let record = node.row();
            self.restore_points.before_overwrite(&record);
        }

        if options.write && self.db.has_quotas() && node.row().nlink == 0 {
            // The orphan was released from its quotas while no handle was open.
            self.entries.charge_orphan(ino)?;
        }

        node.opens.fetch_add(1, Ordering::AcqRel);
        let mut handle = Handle::new(node, options);
        handle.rebuilt = rebuilt;
        let handle = Arc::new(handle);
        let id = self.handles.insert(Arc::clone(&handle));
        if options.truncate {
            if let Err(error) =
                self.writer.truncate_node(&handle.node, 0, Some(&handle.failures_seen), checks)
            {
                self.release(id)?;
                return Err(error);
            }
            handle.note_change();
        }

        if !options.write {
            self.count_open_as_read(&handle);
        }
        Ok(id)
    }

    /// Updates the read times at an open, because reads from the page cache never reach the daemon.
    fn count_open_as_read(&self, handle: &Handle) {
        let node = &handle.node;
        if !handle.options.no_access_time {
            let has_new_atime = self.read_times.atimes.note_read(node.ino, &node.row());
            if has_new_atime {
                self.kernel.invalidate_attributes(node.ino);
            }
        }

        if let Ok(state) = node.read_or_snapshot() {
            self.read_times.last_reads.note_read(&handle.read_throttle, &state);
        }
    }

    /// Reads up to `buf.len()` bytes and returns the count, which is smaller at the end of the
    /// file.
    pub fn read(&self, id: HandleId, offset: u64, buf: &mut [u8]) -> Result<usize> {
        let handle = self.handles.get(id)?;
        if self.following.is_following()
            && let Some(len) = self.reader.read_patched(handle.node.ino, offset, buf)?
        {
            return Ok(len);
        }

        let state = self.locks.read_node(&handle.node)?;
        if !handle.options.no_access_time {
            self.read_times.atimes.note_read(handle.node.ino, state.record());
        }

        self.read_times.last_reads.note_read(&handle.read_throttle, &state);
        // Cache the list of the file's data blocks, which spares later reads a walk of its DAG.
        if state.should_list_leaves() {
            let record = state.record().clone();
            drop(state);
            let leaves = self.reader.leaves_of(&record)?;
            handle.node.state.write().set_leaves(record.content, leaves);
            return self.read_with_readahead(&handle, &handle.node.state.read(), offset, buf);
        }
        self.read_with_readahead(&handle, &state, offset, buf)
    }

    /// Reads from the file's locked `state`, and prefetches what is likely to be read next.
    fn read_with_readahead(
        &self,
        handle: &Handle,
        state: &NodeState,
        offset: u64,
        buf: &mut [u8],
    ) -> Result<usize> {
        let range = offset..offset.saturating_add(buf.len() as u64).min(state.record().size);
        let result = self.reader.read_current(state, offset, buf);
        if state.staging().is_none()
            && let Some(root) = state.record().content
        {
            let leaves = state.leaves();
            let source = PrefetchSource { root, size: state.record().size, leaves };
            let missed = result.is_err() && DemandFetch::has_missing_blocks();
            self.reader.read_ahead(&handle.readahead, &source, &range, missed);
        }
        result
    }

    /// Implements `lseek` with `SEEK_HOLE` if `to_hole` is set, and otherwise with `SEEK_DATA`.
    pub fn seek(&self, id: HandleId, offset: u64, to_hole: bool) -> Result<u64> {
        let handle = self.handles.get(id)?;
        if let Some(size) = self.following.patched(handle.node.ino).map(|file| file.chain.size) {
            // A patched file counts as having no holes.
            if offset >= size {
                return Err(Errno::NXIO.into());
            }
            return Ok(if to_hole { size } else { offset });
        }

        let state = self.locks.read_node(&handle.node)?;
        let size = state.record().size;
        let found = match state.staging() {
            Some(staging) => {
                let base = self.reader.base_of(state.record(), staging.original_size());
                staging.seek(offset, to_hole, &base)?
            }
            None => match &state.record().content {
                _ if offset >= size => None,
                Some(root) => {
                    let link = Link { cid: *root, size, tsize: 0 };
                    self.reader.seek_content(&link, offset, to_hole)?
                }
                // A file without content is one hole.
                None => to_hole.then_some(offset),
            },
        };
        found.ok_or_else(|| Errno::NXIO.into())
    }

    /// Copies up to [`MAX_COPY_BYTES`]. An error, a missing block or a wait for disk space after
    /// the first chunk causes a short copy, and the caller's next request encounters it.
    fn copy_range(
        &self,
        from: HandleId,
        from_offset: u64,
        to: HandleId,
        to_offset: u64,
        len: u64,
    ) -> Result<Step<u64, VfsError>> {
        let source = self.handles.get(from)?;
        let target = self.handles.get(to)?;
        if !target.options.write || target.options.append {
            return Err(Errno::BADF.into());
        }

        // Limit the length up front, so that a copy within one file does not copy its own output.
        let size = source.node.state.read().record().size;
        let len = len.min(size.saturating_sub(from_offset));
        // A copy of a whole file into an empty one can share its blocks instead.
        if source.node.ino != target.node.ino
            && from_offset == 0
            && to_offset == 0
            && let Some(copied) = self.writer.share_content(&source.node, &target.node, len)?
        {
            target.note_change();
            return Ok(Step::Done(copied));
        }

        let len = len.min(MAX_COPY_BYTES);
        let mut buffer =
            vec![0; COPY_BUFFER_BYTES.min(usize::try_from(len).unwrap_or(COPY_BUFFER_BYTES))];
        let mut total = 0;
        while total < len {
            let chunk_len = buffer.len().min((len - total) as usize);
            let chunk = &mut buffer[..chunk_len];
            match self.copy_chunk(from, from_offset + total, to, to_offset + total, chunk) {
                Ok(Step::Done(0)) => break,
                Ok(Step::Done(copied)) => total += copied,
                // The stored failure of an earlier commit is reported only once, so it must not be
                // dropped.
                Err(error @ VfsError::Latched(..)) => return Err(error),
                Ok(Step::Wait(_)) | Err(_) if total > 0 => break,
                unfinished => return unfinished,
            }
        }

        Ok(Step::Done(total))
    }

    /// Copies at most as many bytes as `buffer` holds, and returns their number, or the wait for
    /// disk space.
    fn copy_chunk(
        &self,
        from: HandleId,
        from_offset: u64,
        to: HandleId,
        to_offset: u64,
        buffer: &mut [u8],
    ) -> Result<Step<u64, VfsError>> {
        let len = self.read(from, from_offset, buffer)?;
        if len == 0 {
            return Ok(Step::Done(0));
        }

        Ok(match self.writer.write_step(to, to_offset, &buffer[..len], None)? {
            Step::Done(()) => Step::Done(len as u64),
            Step::Wait(wait) => Step::Wait(wait),
        })
    }

    /// Releases a handle. The file's last release queues its commit, or frees it if it has no name.
    pub fn release(&self, id: HandleId) -> Result<()> {
        let Some(handle) = self.handles.remove(id) else { return Ok(()) };
        let node = Arc::clone(&handle.node);
        drop(handle);

        let previous_opens = node.opens.fetch_sub(1, Ordering::AcqRel);
        debug_assert!(previous_opens > 0, "a file is closed more often than it was opened");
        if previous_opens != 1 {
            return Ok(());
        }

        self.after_last_release(&node)
    }

    /// Deletes a file that has no name, queues the commit of a dirty one, and drops the node of any
    /// other.
    fn after_last_release(&self, node: &Arc<Node>) -> Result<()> {
        let (is_unlinked, is_dirty) = match node.read_or_snapshot() {
            Ok(state) => (state.record().nlink == 0, state.is_dirty()),
            // The file is busy. The committer retires it once no work is left.
            Err(snapshot) => (snapshot.nlink == 0, true),
        };
        if is_unlinked && !self.following.is_following() {
            return self.orphans.release_orphan(node.ino);
        }

        if is_dirty {
            self.committer.commit_closed(node);
        } else {
            self.nodes.retire(node);
        }
        Ok(())
    }

    /// Reopens a handle of the filesystem `old`, which this one replaces after the node's role in
    /// its cluster has changed.
    ///
    /// The handle stays writable only if this node leads again without having followed another
    /// leader, and none of the file's data was dropped. Otherwise it is revoked, so its writes
    /// fail.
    pub fn reopen(&self, old: &Self, handle: &Handle) -> Result<Handle> {
        let ino = handle.node.ino;
        let load = || match self.tree.inode(ino) {
            // The file has been deleted. It stays readable only if all of its data is committed.
            Err(MetadataError::NotFound)
                if !handle.node.state.read().is_dirty() && old.following.patched(ino).is_none() =>
            {
                Ok(InodeRecord { nlink: 0, ..handle.node.row() })
            }
            record => Ok(record?),
        };

        let node = self.nodes.get_or_load(ino, load)?;
        node.opens.fetch_add(1, Ordering::AcqRel);
        let may_keep_writing = (handle.options.write || handle.may_resume)
            && !self.following.is_following()
            && node.row().nlink > 0
            && !handle.node.state.read().is_dirty()
            && !handle.node.failures.lock().is_unreported();

        // Changes are refused while the leader changes. The handle may resume after that.
        let write = may_keep_writing && !self.access.is_frozen();
        let mut reopened = Handle::new(node, OpenOptions { write, ..handle.options });
        reopened.is_revoked = !write && (handle.options.write || handle.is_revoked);
        reopened.may_resume = may_keep_writing && !write;
        if may_keep_writing && handle.unflushed().is_some() {
            reopened.note_change();
        }
        Ok(reopened)
    }

    /// Returns the steps of [`Self::open_file`] for a file whose blocks must first be rebuilt from
    /// deltas, which may need a download. See [`Deltas::opens_by_rebuilding`].
    pub fn open_rebuilt_steps(
        self: &Arc<Self>,
        ino: Ino,
        options: OpenOptions,
    ) -> impl FnMut() -> Result<Step<HandleId, VfsError>> + Send + use<> {
        let files = Arc::clone(self);
        // The first step rebuilds the file on a thread of its own. Its wait leaves the result here,
        // and the second step opens the file.
        let rebuilt = Arc::new(Mutex::new(None));
        move || {
            if let Some(retained) = rebuilt.lock().take() {
                return files.create_handle(ino, options, retained, Checks::All).map(Step::Done);
            }

            if options.write || options.truncate {
                files.access.refuse_read_only(&[ino])?;
            }

            let (sender, receiver) = oneshot::channel();
            let files = Arc::clone(&files);
            let rebuild = move || {
                let retained = files.deltas.rebuild_browsed(ino, &|| sender.is_closed());
                drop(files);
                // The caller may have been interrupted.
                drop(sender.send(retained));
            };
            Worker::new("cairn-rebuild").run(rebuild).map_err(|e| VfsError::Content(e.into()))?;

            let rebuilt = Arc::clone(&rebuilt);
            Ok(Step::wait(async move {
                let retained = receiver.await.map_err(|_| Errno::IO)??;
                *rebuilt.lock() = Some(retained);
                Ok(())
            }))
        }
    }

    /// Returns whether the handle appends to an append-only file. A file whose flags cannot be read
    /// counts as append-only.
    pub fn may_only_append(&self, id: HandleId) -> bool {
        let Ok(handle) = self.handles.get(id) else { return false };
        handle.options.write
            && handle.options.append
            && self.inodes.flags(handle.node.ino).map_or(true, |flags| flags.append_only)
    }

    /// Creates and opens a file without a name (`O_TMPFILE`), with one kernel reference.
    pub fn open_unnamed(
        &self,
        parent: Ino,
        node: NewNode,
        options: OpenOptions,
        linkable: bool,
    ) -> Result<UnnamedFile> {
        self.access.refuse_read_only(&[parent])?;
        let node = NewNode { now: self.clock.now(), ..node };
        let created = self.entries.create_unnamed(parent, &node)?;
        let ino = created.ino;
        let id = self
            .open_file(ino, options, Checks::All)
            .inspect_err(|_| self.orphans.release_orphan_or_log(ino))?;
        self.handles.get(id)?.node.linkable.store(linkable, Ordering::Release);
        self.orphans.add_reference(ino);
        Ok(UnnamedFile { ino, record: created.inode, handle: id })
    }

    /// Returns the steps of a copy between files, which wait for missing blocks without a thread.
    pub fn copy_steps(
        self: &Arc<Self>,
        from: HandleId,
        from_offset: u64,
        to: HandleId,
        to_offset: u64,
        len: u64,
    ) -> impl FnMut() -> Result<Step<u64, VfsError>> + Send + use<> {
        let files = Arc::clone(self);
        let fetched = FetchedBlocks::default();
        move || {
            let copy = || files.copy_range(from, from_offset, to, to_offset, len);
            files.fetch.with_fetched(&fetched, copy).map(Step::flatten)
        }
    }
}
