//! The [`Vfs`] type: its state, opening and closing, and the inode lookups and cache invalidations
//! that all operations share.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::Semaphore;

use super::cache::directory_cids::DirectoryCidCache;
use super::cache::external_creates::ExternalCreates;
use super::cache::inodes::InodeCache;
use super::cache::kernel::KernelCache;
use super::cache::pending_atimes::PendingAtimes;
use super::cache::pending_reads::PendingReads;
use super::cache::references::References;
use super::cut::bursts::Bursts;
use super::cut::state::Cuts;
use super::error::VfsError;
use super::follow::Following;
use super::handle::Handle;
use super::node::{Node, NodeTable};
use super::options::{VfsOptions, VfsParts};
use super::policy_walker::PolicyWalker;
use super::write::backpressure::Backpressure;
use super::write::blocked_commits::BlockedCommits;
use super::write::commit_timer::CommitTimer;
use super::write::committer::Committer;
use super::write::hash_queue::HashQueue;
use super::write::retry_schedule::RetrySchedule;
use super::write::stranded::StrandedFiles;
use crate::content::{Link, Zeros};
use crate::metadata::{ContentRecord, InodeRecord, MetadataError, Namespace, SetAttributes};
use crate::replication::{Checkpointer, Journal, Patience, Policy, Replicator, WriteResult};
use crate::runtime::{Clock, Spool};
use crate::store::LocalStore;
use crate::types::{FileKind, Ino, Name, Timestamp};

/// Number of lock stripes that the directories share.
const STRIPES: usize = 256;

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
    pub(super) namespace: Arc<Namespace>,
    pub(super) store: Arc<LocalStore>,
    pub(super) replicator: Arc<Replicator>,
    pub(super) checkpointer: Arc<Checkpointer>,
    pub(super) journal: Arc<Journal>,
    /// A wait for the sealing of closed files has timed out.
    pub(super) sealing_is_slow: AtomicBool,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) options: VfsOptions,
    pub(super) zeros: Zeros,
    pub(super) policy: RwLock<Policy>,
    pub(super) policy_walker: PolicyWalker,
    pub(super) nodes: NodeTable,
    pub(super) handles: RwLock<HashMap<u64, Arc<Handle>>>,
    pub(super) next_handle: AtomicU64,
    pub(super) inodes: InodeCache,
    pub(super) pending_atimes: PendingAtimes,
    pub(super) pending_reads: PendingReads,
    /// Number of files that are being committed or synced.
    pub(super) busy_nodes: AtomicUsize,
    pub(super) directory_cids: DirectoryCidCache,
    pub(super) references: References,
    stripes: Vec<Mutex<()>>,
    pub(super) committer: Committer,
    pub(super) commit_timer: CommitTimer,
    pub(super) stranded: StrandedFiles,
    /// Incremented whenever a commit ends.
    pub(super) commits_ended: tokio::sync::watch::Sender<u64>,
    pub(super) retries: RetrySchedule,
    pub(super) hash_queue: HashQueue,
    pub(super) memory_bytes: AtomicU64,
    /// Number of changes to staged data so far.
    pub(super) changes: AtomicU64,
    pub(super) owed_bytes: AtomicU64,
    pub(super) hashed_bytes: AtomicU64,
    kernel: RwLock<Option<Arc<dyn KernelCache>>>,
    pub(super) external_creates: ExternalCreates,
    /// Lets one request at a time keep fetched blocks in memory when the store has no space for
    /// them.
    pub(super) keep_blocks_permit: Arc<Semaphore>,
    pub(super) spool: Arc<Spool>,
    pub(super) blocked_commits: BlockedCommits,
    pub(super) backpressure: Backpressure,
    pub(super) cuts: Cuts,
    pub(super) following: Option<Following>,
    /// Changes are refused, as in a fenced session, but pending ones are still replicated.
    frozen: AtomicBool,
}

impl Vfs {
    /// Opens the filesystem. Unless it is read-only, adopts the staged files and reaps the orphans
    /// that a crash left.
    ///
    /// # Errors
    /// Fails if the metadata or the store cannot be accessed.
    pub fn open(parts: VfsParts) -> Result<Arc<Self>, VfsError> {
        let spool = Spool::new(parts.store.root(), parts.options.held_bytes);
        let vfs = Arc::new(Self {
            following: parts.replicator.registry().is_following().then(Following::default),
            frozen: AtomicBool::new(false),
            journal: Journal::new(&parts.replicator, &parts.checkpointer),
            sealing_is_slow: AtomicBool::new(false),
            namespace: parts.namespace,
            store: parts.store,
            replicator: parts.replicator,
            checkpointer: parts.checkpointer,
            clock: parts.clock,
            policy: RwLock::new(parts.options.policy.clone()),
            policy_walker: PolicyWalker::default(),
            zeros: Zeros::new(&parts.options.profile),
            nodes: NodeTable::default(),
            handles: RwLock::default(),
            next_handle: AtomicU64::new(1),
            inodes: InodeCache::new(parts.options.cached_rows),
            pending_atimes: PendingAtimes::new(parts.options.access_times),
            pending_reads: PendingReads::default(),
            busy_nodes: AtomicUsize::new(0),
            directory_cids: DirectoryCidCache::new(parts.options.cached_directories),
            references: References::default(),
            stripes: (0..STRIPES).map(|_| Mutex::new(())).collect(),
            committer: Committer::default(),
            commit_timer: CommitTimer::default(),
            stranded: StrandedFiles::default(),
            commits_ended: tokio::sync::watch::Sender::new(0),
            retries: RetrySchedule::default(),
            hash_queue: HashQueue::default(),
            memory_bytes: AtomicU64::new(0),
            changes: AtomicU64::new(0),
            owed_bytes: AtomicU64::new(0),
            options: parts.options,
            hashed_bytes: AtomicU64::new(0),
            kernel: RwLock::default(),
            external_creates: ExternalCreates::default(),
            keep_blocks_permit: Arc::new(Semaphore::new(1)),
            spool,
            blocked_commits: BlockedCommits::default(),
            backpressure: Backpressure::default(),
            cuts: Cuts::default(),
        });
        if vfs.is_following() {
            vfs.start_committer()?;
            return Ok(vfs);
        }
        vfs.replay_patches()?;
        // A read-only mount must show what a replicated level has acknowledged.
        if !vfs.options.read_only || vfs.namespace.chain_count() > 0 {
            vfs.adopt_staged()?;
        }
        if !vfs.options.read_only {
            for ino in vfs.namespace.orphans()? {
                vfs.namespace.reap(ino)?;
            }
        }
        vfs.start_committer()?;
        vfs.start_write_behind()?;
        if !vfs.options.read_only {
            vfs.start_policy_walker()?;
        }
        Ok(vfs)
    }

    pub(super) fn now(&self) -> Timestamp {
        self.clock.now()
    }

    /// Returns whether the filesystem was opened read-only.
    pub fn is_read_only(&self) -> bool {
        self.options.read_only
    }

    /// Fails with `EROFS` if the mount is read-only or fenced, or if any of `inos` is frozen.
    pub(super) fn refuse_read_only(&self, inos: &[Ino]) -> Result<(), VfsError> {
        if self.options.read_only || inos.iter().any(|ino| ino.is_frozen()) {
            return Err(rustix::io::Errno::ROFS.into());
        }
        self.cuts.bursts.note_request();
        self.refuse_fenced()
    }

    /// A fenced mount accepts no new data, not even through descriptors that are already open.
    pub(super) fn refuse_fenced(&self) -> Result<(), VfsError> {
        if self.is_following() || self.is_frozen() || self.checkpointer.is_fenced() {
            return Err(rustix::io::Errno::ROFS.into());
        }
        Ok(())
    }

    pub(crate) fn is_frozen(&self) -> bool {
        self.frozen.load(Ordering::Acquire)
    }

    /// Refuses changes, or accepts them again.
    pub(crate) fn set_frozen(&self, frozen: bool) {
        self.frozen.store(frozen, Ordering::Release);
    }

    /// Stops the background threads of a filesystem that was replaced, without committing.
    pub(crate) fn retire(&self) {
        self.commit_timer.stop();
        self.committer.stop();
        self.journal.stop();
        self.policy_walker.stop();
    }

    pub(super) fn kernel_cache(&self) -> Option<Arc<dyn KernelCache>> {
        self.kernel.read().clone()
    }

    pub(super) fn stripe(&self, directory: Ino) -> MutexGuard<'_, ()> {
        self.stripes[(directory.0 as usize) % STRIPES].lock()
    }

    /// Locks the stripes of two directories, in a fixed order to avoid deadlock.
    pub(super) fn two_stripes(
        &self,
        a: Ino,
        b: Ino,
    ) -> (MutexGuard<'_, ()>, Option<MutexGuard<'_, ()>>) {
        let (x, y) = ((a.0 as usize) % STRIPES, (b.0 as usize) % STRIPES);
        match x.cmp(&y) {
            std::cmp::Ordering::Equal => (self.stripes[x].lock(), None),
            std::cmp::Ordering::Less => (self.stripes[x].lock(), Some(self.stripes[y].lock())),
            std::cmp::Ordering::Greater => {
                let first = self.stripes[y].lock();
                (self.stripes[x].lock(), Some(first))
            }
        }
    }

    /// Registers the kernel cache that later changes invalidate.
    pub fn set_kernel_cache(&self, cache: Arc<dyn KernelCache>) {
        *self.kernel.write() = Some(cache);
    }

    /// Invalidates the attributes that the kernel has cached for `ino`.
    pub fn changed_behind(&self, ino: Ino) {
        if let Some(kernel) = self.kernel.read().as_ref() {
            kernel.invalidate_attributes(ino);
        }
    }

    /// Invalidates the listing that the kernel has cached for `directory`.
    pub fn names_changed_behind(&self, directory: Ino) {
        if let Some(kernel) = self.kernel.read().as_ref() {
            kernel.invalidate_listing(directory);
        }
    }

    pub(crate) fn bursts(&self) -> &Bursts {
        &self.cuts.bursts
    }

    pub(crate) fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Returns the underlying namespace.
    pub fn namespace(&self) -> &Arc<Namespace> {
        &self.namespace
    }

    /// Resolves a path from the root without following symlinks.
    ///
    /// # Errors
    /// `NotFound` or `NotADirectory` if a component cannot be resolved.
    pub fn resolve(&self, path: &[Name]) -> Result<Ino, VfsError> {
        let mut at = Ino::ROOT;
        for name in path {
            at = self.namespace.lookup(at, name)?.ino;
        }
        Ok(at)
    }

    /// Returns the record, CID and policy of a file or directory.
    ///
    /// # Errors
    /// Fails if pending changes cannot be committed or the metadata cannot be read.
    pub fn info(self: &Arc<Self>, ino: Ino) -> Result<FileInfo, VfsError> {
        let link = self.link_of(ino)?;
        let inode = self.record(ino)?;
        let content = match &inode.content {
            Some(root) => self.namespace.content(root)?,
            None => None,
        };
        Ok(FileInfo { ino, inode, link, content, policy: self.policy_of(ino)? })
    }

    /// Commits all dirty files, then waits until the data and metadata under `ino` reach the
    /// durability level of their policies. `progress` receives the numbers of inodes done and found
    /// so far.
    ///
    /// # Errors
    /// Fails if a commit fails, or with `BelowLevel` if a level is not reached and the policy says
    /// to fail.
    pub fn sync(
        &self,
        ino: Ino,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<WriteResult, VfsError> {
        self.sync_with(ino, Patience::FromStart, progress)
    }

    pub(crate) fn sync_with(
        &self,
        ino: Ino,
        patience: Patience,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<WriteResult, VfsError> {
        self.commit_all()?;
        let mut worst = WriteResult::TargetAchieved;
        let (mut stack, mut done) = (vec![ino], 0);
        while let Some(at) = stack.pop() {
            let inode = self.record(at)?;
            if inode.kind == FileKind::Directory {
                let mut after = 0;
                loop {
                    let page = self.namespace.read_directory(at, after, 1024)?;
                    stack.extend(page.entries.iter().map(|(_, dentry)| dentry.ino));
                    after = page.entries.last().map_or(after, |(_, dentry)| dentry.cookie);
                    if page.last {
                        break;
                    }
                }
            }
            if let Some(root) = &inode.content {
                let level = self.replicator.level_with(root, &self.policy_of(at)?, patience);
                worst = worst.max(self.replicator.block_on(level)?);
            }
            done += 1;
            progress(done, done + stack.len() as u64);
        }
        self.release_chains(self.namespace.chains(), true)?;
        Ok(worst.max(self.checkpointer.acknowledge_with(&self.policy_of(ino)?, patience)?))
    }

    /// Sets the times of a directory that an import has filled, and invalidates the kernel's
    /// listing of it.
    ///
    /// # Errors
    /// `NotFound` if the directory does not exist.
    pub fn set_times(&self, ino: Ino, times: &SetAttributes) -> Result<(), VfsError> {
        self.namespace.set_attributes(ino, times)?;
        self.names_changed_behind(ino);
        self.reload(&[ino])
    }

    /// Returns the number of open file handles.
    pub fn open_handles(&self) -> u64 {
        self.handles.read().len() as u64
    }

    /// Returns the number of inodes held in memory because they are open or uncommitted. A lookup
    /// alone adds none.
    pub fn nodes_held(&self) -> u64 {
        self.nodes.count()
    }

    /// Returns the numbers of cached inode records and cached directory CIDs.
    pub fn cached(&self) -> (u64, u64) {
        (self.inodes.len() as u64, self.directory_cids.len() as u64)
    }

    /// Returns a counter that increases with each change to uncommitted data.
    #[must_use]
    pub fn changes(&self) -> u64 {
        self.changes.load(Ordering::Acquire)
    }

    /// Returns the number of uncommitted bytes, and how many of them are in memory.
    pub fn dirty_bytes(&self) -> (u64, u64) {
        let leaf = u64::from(self.options.profile.chunk_size);
        let staged = |node: &Arc<Node>| {
            // Skip a locked file: the lock holder is committing it.
            let state = node.state.try_read()?;
            let staging = state.staging.as_ref()?;
            let leaves: u64 = staging.dirty_runs().iter().map(|run| run.end - run.start).sum();
            Some(staging.len().min(leaves.saturating_mul(leaf)))
        };
        let dirty = self.nodes.all().iter().filter_map(staged).sum();
        (dirty, self.memory_bytes.load(Ordering::Relaxed))
    }

    /// Returns the number of files waiting to be committed.
    pub fn dirty_files(&self) -> u64 {
        self.nodes.dirty_count()
    }

    /// Returns the bytes of leaves and DAG nodes hashed since the filesystem was opened.
    pub fn hashed_bytes(&self) -> u64 {
        self.hashed_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn count_hashed(&self, bytes: u64) {
        self.hashed_bytes.fetch_add(bytes, Ordering::Relaxed);
        crate::telemetry::metrics().vfs_hashed_bytes.inc_by(bytes);
    }

    /// Commits all dirty files and stops the background threads.
    ///
    /// # Errors
    /// Fails if the final commit or metadata flush fails.
    pub fn close(&self) -> Result<(), VfsError> {
        if self.is_following() {
            self.retire();
            return self.persist();
        }
        self.commit_timer.stop();
        self.forget_all();
        if let Err(error) = self.close_restore_points() {
            tracing::warn!(%error, "cannot save the state of the restore points");
        }
        let committed = self.commit_all();
        self.committer.stop();
        self.policy_walker.stop();
        let kept = if committed.is_err() { self.record_uncommitted() } else { Ok(()) };
        self.journal.stop();
        let result = committed.and(kept).and(self.release_chains(self.namespace.chains(), false));
        // No batch limit, so that every pending access time is written.
        let written = self.write_access_times(usize::MAX);
        result.and(written).and(self.write_reads())?;
        self.persist()
    }

    /// Simulates a crash: stops the threads without committing.
    #[cfg(test)]
    pub(crate) fn abandon(&self) {
        self.commit_timer.stop();
        self.committer.abandon();
        self.journal.stop();
        self.policy_walker.stop();
    }

    pub(super) fn node(&self, ino: Ino) -> Result<Arc<Node>, VfsError> {
        if let Some(node) = self.nodes.get(ino) {
            return Ok(node);
        }
        loop {
            let seen = self.inodes.version(ino);
            let record = self.record(ino)?;
            // Insert under the version lock, so that a stale record is never published.
            let guard = self.inodes.lock(ino);
            if guard.version() == seen {
                return self.nodes.get_or_load(ino, || Ok(record));
            }
        }
    }

    /// Returns the inode record as readers see it, including uncommitted writes.
    pub(super) fn record(&self, ino: Ino) -> Result<InodeRecord, VfsError> {
        if let Some(node) = self.nodes.get(ino) {
            return Ok(node.row());
        }
        if let Some(record) = self.inodes.get(ino) {
            return Ok(record);
        }
        let seen = self.inodes.version(ino);
        let record = self.stored_record(ino)?;
        self.inodes.insert(ino, record.clone(), seen);
        Ok(record)
    }

    /// Refreshes the caches and in-memory state of inodes whose records changed in the engine. Each
    /// record is read under the state lock, so a concurrent commit is either included in it or runs
    /// afterwards.
    pub(super) fn reload(&self, inos: &[Ino]) -> Result<(), VfsError> {
        for ino in inos {
            self.inodes.invalidate(*ino);
            if let Some(node) = self.nodes.get(*ino) {
                let mut state = node.state.write();
                match self.namespace.inode(*ino) {
                    Ok(row) => state.apply_stored_record(row),
                    Err(MetadataError::NotFound) => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
        Ok(())
    }

    /// Waits for the changes of directories that are in progress.
    pub(super) fn await_directory_changes(&self) {
        self.stripes.iter().for_each(|stripe| drop(stripe.lock()));
    }

    /// Invalidates the CIDs of a directory and its ancestors.
    pub(super) fn invalidate_directory_cids(&self, directory: Ino) -> Result<(), VfsError> {
        self.directory_cids.invalidate_path(directory, |at| Ok(self.record(at)?.parent))
    }

    /// Invalidates all cached directory CIDs. The next request recomputes a CID and stores its DAG
    /// nodes again, since no record keeps those in the store.
    pub fn forget_directory_cids(&self) {
        self.directory_cids.invalidate_all();
    }

    /// Invalidates the CIDs of all directories that contain a file whose content changed.
    pub(super) fn content_changed(&self, ino: Ino) -> Result<(), VfsError> {
        if self.directory_cids.note_change() {
            for parent in self.namespace.parents(ino)? {
                self.invalidate_directory_cids(parent)?;
            }
        }
        Ok(())
    }
}
