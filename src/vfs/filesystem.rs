//! The [`Vfs`] type, which builds, starts and stops the filesystem's components.
//!
//! Each component holds references to those that it needs, so they are built in layers: the shared
//! state, the base that every operation uses, the write path, and then the operations themselves.
//! Most methods of [`Vfs`] only call one component, and are in `methods` and `services`. This file
//! has those that involve several, and the blocking forms of the operations that run in steps.
//! Such an operation is a closure that returns a [`Step`]: either its result, or a future to await
//! before the closure is called again.

use std::sync::Arc;

use cairnfs_base::content::Link;
use cairnfs_base::runtime::{Bridge, Step};
use cairnfs_base::types::Ino;
use cairnfs_metadata::{ContentRecord, InodeRecord, Namespace};
use cairnfs_replication::{Journal, Policy, WriteResult};
use rustix::io::Errno;

use super::base::Base;
use super::cut::bursts::Bursts;
use super::cut::delta::Deltas;
use super::cut::restore_point::PointMaker;
use super::cut::seal::Cuts;
use super::error::{Result, VfsError};
use super::handle::HandleId;
use super::journal::sealer::ReleaseCause;
use super::node::Node;
use super::ops::attr::Attributes;
use super::ops::dir::Directories;
use super::ops::directory_cid::CidCalculator;
use super::ops::file::OpenFiles;
use super::ops::file_sync::FileSyncs;
use super::ops::graft::Grafts;
use super::ops::orphans::Orphans;
use super::ops::snapshots::Snapshots;
use super::ops::sync::Syncs;
use super::ops::write::FileWriter;
use super::ops::xattr::{VIRTUAL_PREFIX, Xattrs};
use super::options::VfsParts;
use super::shared::Shared;
use super::write::WritePath;

/// The details of a file or directory that `cairn info` shows.
#[derive(Debug, Clone)]
pub struct FileInfo {
    /// The inode number.
    pub ino: Ino,
    /// The inode record.
    pub inode: InodeRecord,
    /// The CID and size of the current content.
    pub link: Link,
    /// The content record, for a regular file that has content.
    pub content: Option<ContentRecord>,
    /// The effective replication policy.
    pub policy: Policy,
}

/// A volume's filesystem: POSIX operations by inode number and file handle.
pub struct Vfs {
    pub(super) shared: Shared,
    pub(super) base: Base,
    pub(super) write: WritePath,
    /// Stores the open files of restore points as their changed bytes, and rebuilds them.
    pub(super) deltas: Arc<Deltas>,
    /// Takes views of the tree at one moment that include uncommitted data.
    pub(super) cuts: Arc<Cuts>,
    pub(super) restore_points: Arc<PointMaker>,
    pub(super) snapshots: Arc<Snapshots>,
    /// Computes the CIDs of files and directories.
    pub(super) cids: Arc<CidCalculator>,
    pub(super) writer: Arc<FileWriter>,
    pub(super) attributes: Arc<Attributes>,
    pub(super) xattrs: Arc<Xattrs>,
    pub(super) orphans: Arc<Orphans>,
    pub(super) directories: Arc<Directories>,
    pub(super) files: Arc<OpenFiles>,
    pub(super) syncs: Arc<Syncs>,
    pub(super) file_syncs: Arc<FileSyncs>,
    /// Adds files to the tree without a request from the kernel, as an import does.
    pub(super) grafts: Arc<Grafts>,
}

impl Vfs {
    /// Opens the filesystem. Unless it is read-only, adopts the staged files and reaps the orphans
    /// that a crash left.
    ///
    /// # Errors
    /// Fails if the metadata or the store cannot be accessed.
    pub fn open(parts: VfsParts) -> Result<Arc<Self>> {
        let shared = Shared::new(parts);
        let base = Base::new(&shared);
        let write = WritePath::new(&shared, &base);
        let deltas = Deltas::new(&shared, &base, &write);
        let cuts = Cuts::new(&shared, &base, &write, &deltas);
        let restore_points = PointMaker::new(&shared, &base, &write, &deltas, &cuts);
        let cids = CidCalculator::new(&shared, &base, &write, &cuts);
        let writer = FileWriter::new(&shared, &base, &write, &restore_points);
        let attributes = Attributes::new(&shared, &base, &write, &writer);
        let orphans = Orphans::new(&shared, &base, &attributes);
        let vfs = Arc::new(Self {
            snapshots: Snapshots::new(&shared, &base, &cuts),
            xattrs: Xattrs::new(&shared, &base, &cids),
            directories: Directories::new(
                &shared,
                &base,
                &write,
                &restore_points,
                &attributes,
                &orphans,
            ),
            files: OpenFiles::new(
                &shared,
                &base,
                &write,
                &deltas,
                &restore_points,
                &writer,
                &orphans,
            ),
            syncs: Syncs::new(&shared, &base, &write),
            file_syncs: FileSyncs::new(&shared, &base, &write),
            grafts: Grafts::new(&shared, &base, &write),
            deltas,
            cuts,
            restore_points,
            cids,
            writer,
            attributes,
            orphans,
            shared,
            base,
            write,
        });
        vfs.shared.namespace.db.hide_ignored(vfs.base.following.is_following());
        if vfs.base.following.is_following() {
            vfs.write.committer.start()?;
        } else {
            vfs.start_writer()?;
        }
        Ok(vfs)
    }

    /// Recovers from a crash, and starts the background threads of a mount that is not a follower.
    fn start_writer(&self) -> Result<()> {
        self.recover()?;
        self.write.committer.start()?;
        self.write.hasher.start()?;
        if !self.is_read_only() {
            let ignoring = Arc::downgrade(&self.base.ignoring);
            let catch_up =
                move || ignoring.upgrade().map_or(Ok(()), |ignoring| ignoring.catch_up());
            self.base.policies.start_walks(catch_up)?;
        }
        Ok(())
    }

    /// Adopts the files that a crash left uncommitted, and deletes its orphans.
    fn recover(&self) -> Result<()> {
        let namespace = &self.shared.namespace;
        self.write.recovery.replay_patches()?;

        // Even a read-only mount adopts the staged data, because it must show the synced writes.
        if !self.is_read_only() || !namespace.staged()?.is_empty() {
            self.write.recovery.adopt_staged()?;
        }

        if !self.is_read_only() {
            for ino in namespace.orphans()? {
                // An orphan may be kept for another machine that still uses it.
                if !namespace.clients.is_kept(ino)? {
                    namespace.reap(ino)?;
                }
            }
        }
        Ok(())
    }

    /// Returns whether the filesystem was opened read-only.
    pub fn is_read_only(&self) -> bool {
        self.shared.options.read_only
    }

    /// Stops the background threads of a filesystem that was replaced, without committing.
    #[doc(hidden)]
    pub fn retire(&self) {
        self.write.interval.stop();
        self.shared.commit_queue.stop();
        self.shared.journal.stop();
        self.base.policies.stop_walks();
    }

    #[doc(hidden)]
    pub fn bursts(&self) -> &Bursts {
        &self.shared.bursts
    }

    #[doc(hidden)]
    pub fn journal(&self) -> &Arc<Journal> {
        &self.shared.journal
    }

    /// Returns the underlying namespace.
    pub fn namespace(&self) -> &Arc<Namespace> {
        &self.shared.namespace
    }

    /// Returns the record, CID and policy of a file or directory.
    ///
    /// # Errors
    /// Fails if pending changes cannot be committed or the metadata cannot be read.
    pub fn info(self: &Arc<Self>, ino: Ino) -> Result<FileInfo> {
        let link = self.link_of(ino)?;
        let inode = self.base.inodes.record(ino)?;
        let content = match &inode.content {
            Some(root) => self.shared.namespace.content(root)?,
            None => None,
        };
        Ok(FileInfo { ino, inode, link, content, policy: self.base.policies.policy_of(ino)? })
    }

    /// Commits all dirty files, then waits until the data and metadata under `ino` reach the
    /// durability level of their policies. `progress` receives the numbers of inodes done and found
    /// so far.
    ///
    /// # Errors
    /// Fails if a commit fails, or with `BelowLevel` if a level is not reached and the policy says
    /// to fail.
    pub fn sync(&self, ino: Ino, progress: &mut dyn FnMut(u64, u64)) -> Result<WriteResult> {
        let before_metadata = || ();
        self.syncs.sync_with(ino, &before_metadata, progress)
    }

    /// Returns the files that are open for writing, here or on a node that forwards its writes.
    pub fn files_open_for_writing(&self) -> Vec<Ino> {
        self.shared.handles.written_inodes()
    }

    /// Returns the files that may have data which the metadata does not show yet.
    pub fn files_with_uncommitted_data(&self) -> Vec<Ino> {
        let nodes = self.shared.nodes.all();
        nodes.iter().filter(|node| node.may_be_dirty()).map(|node| node.ino).collect()
    }

    /// Returns the number of open file handles.
    pub fn open_handles(&self) -> u64 {
        self.shared.handles.count()
    }

    /// Returns the number of inodes held in memory because they are open or uncommitted. A lookup
    /// alone adds none.
    pub fn nodes_held(&self) -> u64 {
        self.shared.nodes.count()
    }

    /// Returns the numbers of cached inode records and cached directory CIDs.
    pub fn cached(&self) -> (u64, u64) {
        (self.shared.inode_cache.len() as u64, self.shared.directory_cids.len() as u64)
    }

    /// Returns the number of files waiting to be committed.
    pub fn dirty_files(&self) -> u64 {
        self.shared.nodes.dirty_count()
    }

    /// Commits all dirty files and stops the background threads.
    ///
    /// # Errors
    /// Fails if the final commit or metadata flush fails.
    pub fn close(&self) -> Result<()> {
        if self.base.following.is_following() {
            self.retire();
            return self.write.flusher.persist();
        }

        self.write.interval.stop();
        self.orphans.forget_all();
        if let Err(error) = self.restore_points.close() {
            tracing::warn!(%error, "cannot save the state of the restore points");
        }

        // Every step runs even if an earlier one has failed, and the first failure is returned.
        // Damage that is known already has been reported, and must not fail every later command.
        let damaged = self.write.repair.damaged_files();
        let mut failures = self.write.committer.commit_named_files();
        let is_committed = failures.is_empty();
        failures.retain(|ino, _| !damaged.contains(ino));
        let committed = match failures.pop_first() {
            Some((ino, error)) => Err(self.write.committer.with_path(ino, error)),
            None => self.write.flusher.persist(),
        };

        self.shared.commit_queue.stop();
        self.base.policies.stop_walks();
        // Data that could not be committed is recorded as staged, for the next mount to adopt.
        let recorded =
            if is_committed { Ok(()) } else { self.write.committer.record_uncommitted() };
        self.shared.journal.stop();

        // A chain is a file's series of patches in the journal. Release those that a recovery no
        // longer needs.
        let chains = self.shared.namespace.chains.all();
        let released = self.write.sealer.release_chains(chains, ReleaseCause::Cleanup);

        // No batch limit, so that every pending access time is written.
        let wrote_atimes = self.base.read_times.atimes.write_batches(usize::MAX);
        let wrote_reads = self.base.read_times.last_reads.write_all();

        committed.and(recorded).and(released).and(wrote_atimes).and(wrote_reads)?;
        self.write.flusher.persist()
    }

    /// Simulates a crash: stops the threads without committing.
    #[cfg(any(test, feature = "testing"))]
    pub fn abandon(&self) {
        self.write.interval.stop();
        self.shared.commit_queue.abandon();
        self.shared.journal.stop();
        self.base.policies.stop_walks();
    }

    /// Takes over the kernel's inode references and open files from `old`, which this filesystem
    /// replaces.
    pub(super) fn take_over_from(&self, old: &Self) {
        self.orphans.take_references(&old.orphans);
        if let Some(kernel) = old.base.kernel.kernel_cache() {
            self.base.kernel.set_kernel_cache(kernel);
        }
        self.shared
            .handles
            .take_over(&old.shared.handles, |handle| self.files.reopen(&old.files, handle));

        self.invalidate_changed_files(old);
    }

    /// Drops the kernel's pages of the files whose data may differ from that in `old`. A new leader
    /// may have applied further changes, or lack some.
    fn invalidate_changed_files(&self, old: &Self) {
        for old_node in old.shared.nodes.all() {
            let ino = old_node.ino;
            // Equal CIDs prove equal data only if neither side has changes on top of its content,
            // whether uncommitted writes or journal patches.
            let may_differ = |node: Arc<Node>| {
                node.row().content != old_node.row().content
                    || old_node.pending.get().is_some()
                    || [old, self].iter().any(|vfs| vfs.base.following.patched(ino).is_some())
            };
            if self.shared.nodes.get(ino).is_some_and(may_differ) {
                self.base.kernel.invalidate_data(ino);
            }
        }
    }

    /// Like [`Vfs::set_policy_at`], but updates the existing pins before returning. Returns their
    /// number.
    ///
    /// # Errors
    /// The errors of `set_policy_at`. If the walk fails, it continues in the background.
    pub fn set_policy_now(
        &self,
        ino: Ino,
        rule: &str,
        progress: &mut dyn FnMut(u64),
    ) -> Result<u64> {
        self.base.policies.set_rule(ino, rule)?;
        self.converge(ino, progress)
    }

    /// Gives an inode the rule that it had in an earlier state, but lifts no exclusion of its own.
    #[doc(hidden)]
    pub fn restore_rule(&self, ino: Ino, rule: &str) -> Result<()> {
        self.base.policies.restore_rule(ino, rule)
    }

    /// Returns the files, up to a limit, that only their own rule keeps off a backend.
    #[doc(hidden)]
    pub fn files_excluded_alone(&self) -> Result<Vec<Ino>> {
        Ok(self.base.file_exclusions.list()?.into_iter().collect())
    }

    /// Commits all dirty files, then applies the current policies to the pins under `ino`. Returns
    /// the number of pins.
    ///
    /// # Errors
    /// Fails on a metadata error. A requested walk then continues in the background.
    pub fn converge(&self, ino: Ino, progress: &mut dyn FnMut(u64)) -> Result<u64> {
        let walked =
            self.write.committer.commit_all().and_then(|()| self.base.policies.walk(ino, progress));
        if walked.is_err() {
            self.base.policies.resume_walks();
        }
        walked
    }

    /// Returns the CID of the content at one moment, which is after everything written before the
    /// call. Directory nodes are written to the store. Devices, pipes and sockets are not part of
    /// the `UnixFS` view.
    ///
    /// # Errors
    /// Fails if a commit fails, or with `EINVAL` if `ino` is itself a special file.
    pub fn link_of(self: &Arc<Self>, ino: Ino) -> Result<Link> {
        self.finish(self.cids.link_steps(ino))
    }

    /// Implements `copy_file_range`. Copying a whole clean file into an empty one shares the
    /// content and copies no data. `from` and `to` are each a handle and an offset in bytes.
    ///
    /// # Errors
    /// `EBADF` if the target is not open for writing or is in append mode, or any read or write
    /// error.
    pub fn copy_range(
        self: &Arc<Self>,
        from: (HandleId, u64),
        to: (HandleId, u64),
        len: u64,
    ) -> Result<u64> {
        self.finish(self.copy_steps(from, to, len))
    }

    /// Handles close(2) of one descriptor: commits its writes and, if the policy waits on close,
    /// waits for the required replicas.
    ///
    /// # Errors
    /// `ENOSPC` or `EIO` if the commit fails. `EIO` if the durability level is not reached and the
    /// policy says to fail.
    pub fn flush(self: &Arc<Self>, id: HandleId) -> Result<()> {
        self.finish(self.syncs.flush_steps(id))
    }

    /// Implements `fsync`: makes the file's data and name as durable as the policy's level
    /// requires.
    ///
    /// # Errors
    /// `ENOSPC` or `EIO`. The failure of an earlier commit is reported once.
    pub fn fsync(self: &Arc<Self>, id: HandleId) -> Result<()> {
        self.finish(self.syncs.fsync_steps(id))
    }

    /// Implements `fsyncdir`, which makes the names of the whole filesystem durable.
    ///
    /// # Errors
    /// Fails if the metadata cannot be flushed, or with `EIO` if the durability level is not
    /// reached and the policy says to fail.
    pub fn sync_directory(self: &Arc<Self>, ino: Ino) -> Result<()> {
        self.finish(self.syncs.sync_directory_steps(ino))
    }

    /// Returns the bridge to the async runtime, where requests wait without a thread.
    pub fn bridge(&self) -> &Bridge {
        self.shared.replicator.bridge()
    }

    /// Runs the steps to completion, blocking the current thread.
    #[doc(hidden)]
    pub fn finish<T>(&self, mut step: impl FnMut() -> Result<Step<T, VfsError>>) -> Result<T> {
        loop {
            match step()? {
                Step::Done(value) => return Ok(value),
                Step::Wait(wait) => self.shared.replicator.block_on(wait)?,
            }
        }
    }

    /// Returns the value of an extended attribute. Virtual attributes can be read by name but are
    /// not listed.
    ///
    /// # Errors
    /// `NoAttribute` (`ENODATA`) if there is no such attribute.
    pub fn get_xattr(self: &Arc<Self>, ino: Ino, name: &[u8]) -> Result<Vec<u8>> {
        if name.starts_with(VIRTUAL_PREFIX) {
            return self.finish(self.xattrs.get_xattr_steps(ino, name));
        }
        if !self.base.inodes.record(ino)?.has_xattrs {
            return Err(Errno::NODATA.into());
        }
        Ok(self.shared.namespace.get_xattr(ino, name)?)
    }
}
