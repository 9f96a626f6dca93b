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
use super::error::VfsError;
use super::handle::Handle;
use super::node::{Node, NodeTable};
use super::options::{VfsOptions, VfsParts};
use super::policy_walker::PolicyWalker;
use super::write::blocked_commits::BlockedCommits;
use super::write::commit_timer::CommitTimer;
use super::write::committer::Committer;
use super::write::hash_queue::HashQueue;
use super::write::retry_schedule::RetrySchedule;
use crate::content::{Link, Zeros};
use crate::metadata::{ContentRecord, InodeRecord, MetadataError, Namespace, SetAttributes};
use crate::replication::{Checkpointer, Policy, Replicator, WriteResult};
use crate::runtime::{Clock, Spool};
use crate::store::LocalStore;
use crate::types::{FileKind, Ino, Name, Timestamp};

/// Locks that directories share.
const STRIPES: usize = 256;

/// What `cairn info` shows.
#[derive(Debug, Clone)]
pub struct FileInfo {
    /// Number.
    pub ino: Ino,
    /// Row.
    pub inode: InodeRecord,
    /// CID of what is written now.
    pub link: Link,
    /// Content record (regular files with content).
    pub content: Option<ContentRecord>,
    /// The policy in force here.
    pub policy: Policy,
}

/// The filesystem.
pub struct Vfs {
    pub(super) namespace: Arc<Namespace>,
    pub(super) store: Arc<LocalStore>,
    pub(super) replicator: Arc<Replicator>,
    pub(super) checkpointer: Arc<Checkpointer>,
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
    /// Files that are being committed or synced.
    pub(super) busy_nodes: AtomicUsize,
    pub(super) directory_cids: DirectoryCidCache,
    pub(super) references: References,
    stripes: Vec<Mutex<()>>,
    pub(super) committer: Committer,
    pub(super) commit_timer: CommitTimer,
    pub(super) may_have_stranded_bytes: AtomicBool,
    /// Changes when a commit is over.
    pub(super) commits_ended: tokio::sync::watch::Sender<u64>,
    pub(super) retries: RetrySchedule,
    pub(super) hash_queue: HashQueue,
    pub(super) memory_bytes: AtomicU64,
    /// Changes of staged bytes so far.
    pub(super) changes: AtomicU64,
    pub(super) owed_bytes: AtomicU64,
    pub(super) hashed_bytes: AtomicU64,
    kernel: RwLock<Option<Arc<dyn KernelCache>>>,
    pub(super) external_creates: ExternalCreates,
    /// The turn to keep blocks that the store has no place for.
    pub(super) keep_blocks_permit: Arc<Semaphore>,
    pub(super) spool: Arc<Spool>,
    pub(super) blocked_commits: BlockedCommits,
}

impl Vfs {
    /// Adopts staged files and reaps orphans that a crash left.
    ///
    /// # Errors
    /// Of metadata and store.
    pub fn open(parts: VfsParts) -> Result<Arc<Self>, VfsError> {
        let spool = Spool::new(parts.store.root(), parts.options.held_bytes);
        let vfs = Arc::new(Self {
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
            may_have_stranded_bytes: AtomicBool::new(true),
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
        });
        if !vfs.options.read_only {
            vfs.adopt_staged()?;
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

    /// Whether it was opened without changes.
    pub fn is_read_only(&self) -> bool {
        self.options.read_only
    }

    /// Of a change at these inodes.
    pub(super) fn refuse_read_only(&self, inos: &[Ino]) -> Result<(), VfsError> {
        if self.options.read_only || inos.iter().any(|ino| ino.is_frozen()) {
            return Err(rustix::io::Errno::ROFS.into());
        }
        self.refuse_fenced()
    }

    /// A fenced mount accepts no new data, not even through descriptors that are already open.
    pub(super) fn refuse_fenced(&self) -> Result<(), VfsError> {
        if self.checkpointer.is_fenced() { Err(rustix::io::Errno::ROFS.into()) } else { Ok(()) }
    }

    pub(super) fn stripe(&self, directory: Ino) -> MutexGuard<'_, ()> {
        self.stripes[(directory.0 as usize) % STRIPES].lock()
    }

    /// Two directories' stripes, in a fixed order.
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

    /// Tells the kernel about changes from now on.
    pub fn set_kernel_cache(&self, cache: Arc<dyn KernelCache>) {
        *self.kernel.write() = Some(cache);
    }

    /// The kernel asks for the attributes again.
    pub fn changed_behind(&self, ino: Ino) {
        if let Some(kernel) = self.kernel.read().as_ref() {
            kernel.invalidate_attributes(ino);
        }
    }

    /// The kernel lists a directory anew.
    pub fn names_changed_behind(&self, directory: Ino) {
        if let Some(kernel) = self.kernel.read().as_ref() {
            kernel.invalidate_listing(directory);
        }
    }

    /// The tree below.
    pub fn namespace(&self) -> &Arc<Namespace> {
        &self.namespace
    }

    /// Walks a path of names from the root; follows no symlink.
    ///
    /// # Errors
    /// `NotFound`, `NotADirectory`.
    pub fn resolve(&self, path: &[Name]) -> Result<Ino, VfsError> {
        let mut at = Ino::ROOT;
        for name in path {
            at = self.namespace.lookup(at, name)?.ino;
        }
        Ok(at)
    }

    /// What is known of a file or directory.
    ///
    /// # Errors
    /// Of sealing and metadata.
    pub fn info(self: &Arc<Self>, ino: Ino) -> Result<FileInfo, VfsError> {
        let link = self.link_of(ino)?;
        let inode = self.record(ino)?;
        let content = match &inode.content {
            Some(root) => self.namespace.content(root)?,
            None => None,
        };
        Ok(FileInfo { ino, inode, link, content, policy: self.policy_of(ino)? })
    }

    /// Commits everything that is dirty and waits until all below `ino` has its
    /// policy's level, names included. `progress` gets (done, known).
    ///
    /// # Errors
    /// Of committing; `BelowLevel` when a policy says fail.
    pub fn sync(
        &self,
        ino: Ino,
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
            } else if let Some(root) = &inode.content {
                let reached = self.replicator.wait(root, &self.policy_of(at)?)?;
                worst = worst.max(reached);
            }
            done += 1;
            progress(done, done + stack.len() as u64);
        }
        Ok(worst.max(self.checkpointer.acknowledge(&self.policy_of(ino)?)?))
    }

    /// After an import has filled a directory: sets its times, and the kernel lists
    /// it anew.
    ///
    /// # Errors
    /// `NotFound`.
    pub fn set_times(&self, ino: Ino, times: &SetAttributes) -> Result<(), VfsError> {
        self.namespace.set_attributes(ino, times)?;
        self.names_changed_behind(ino);
        self.reload(&[ino])
    }

    /// Open handles.
    pub fn open_handles(&self) -> u64 {
        self.handles.read().len() as u64
    }

    /// Inodes in memory: open, or not committed. A lookup alone adds none.
    pub fn nodes_held(&self) -> u64 {
        self.nodes.count()
    }

    /// Rows of inodes and CIDs of directories in the caches.
    pub fn cached(&self) -> (u64, u64) {
        (self.inodes.len() as u64, self.directory_cids.len() as u64)
    }

    /// Rises with each change of bytes that wait for a commit.
    #[must_use]
    pub fn changes(&self) -> u64 {
        self.changes.load(Ordering::Acquire)
    }

    /// Bytes that are written and not committed, and how many of them are in
    /// memory.
    pub fn dirty_bytes(&self) -> (u64, u64) {
        let leaf = u64::from(self.options.profile.chunk_size);
        let staged = |node: &Arc<Node>| {
            // Who holds the lock is committing it.
            let state = node.state.try_read()?;
            let staging = state.staging.as_ref()?;
            let leaves: u64 = staging.dirty_runs().iter().map(|run| run.end - run.start).sum();
            Some(staging.len().min(leaves.saturating_mul(leaf)))
        };
        let dirty = self.nodes.all().iter().filter_map(staged).sum();
        (dirty, self.memory_bytes.load(Ordering::Relaxed))
    }

    /// Files that wait to be committed.
    pub fn dirty_files(&self) -> u64 {
        self.nodes.dirty_count()
    }

    /// Bytes of leaves and nodes hashed since the opening.
    pub fn hashed_bytes(&self) -> u64 {
        self.hashed_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn count_hashed(&self, bytes: u64) {
        self.hashed_bytes.fetch_add(bytes, Ordering::Relaxed);
        crate::telemetry::metrics().vfs_hashed_bytes.inc_by(bytes);
    }

    /// Stops the committer's threads after a last commit.
    ///
    /// # Errors
    /// Of that commit.
    pub fn close(&self) -> Result<(), VfsError> {
        self.commit_timer.stop();
        self.forget_all();
        let committed = self.commit_all();
        self.committer.stop();
        self.policy_walker.stop();
        let kept = if committed.is_err() { self.record_uncommitted() } else { Ok(()) };
        let result = committed.and(kept);
        // More than can wait, so that none is left.
        let written = self.write_access_times(usize::MAX);
        result.and(written).and(self.write_reads())?;
        self.persist()
    }

    /// Stops the threads and commits nothing, like a crash.
    #[cfg(test)]
    pub(crate) fn abandon(&self) {
        self.commit_timer.stop();
        self.committer.abandon();
        self.policy_walker.stop();
    }

    pub(super) fn node(&self, ino: Ino) -> Result<Arc<Node>, VfsError> {
        if let Some(node) = self.nodes.get(ino) {
            return Ok(node);
        }
        loop {
            let seen = self.inodes.version(ino);
            let record = self.record(ino)?;
            // Under the lock: nobody meets a row that is another by now.
            let guard = self.inodes.lock(ino);
            if guard.version() == seen {
                return self.nodes.get_or_load(ino, || Ok(record));
            }
        }
    }

    /// The row as readers see it: what is written counts.
    pub(super) fn record(&self, ino: Ino) -> Result<InodeRecord, VfsError> {
        if let Some(node) = self.nodes.get(ino) {
            return Ok(node.row());
        }
        if let Some(record) = self.inodes.get(ino) {
            return Ok(record);
        }
        let seen = self.inodes.version(ino);
        let record = self.namespace.inode(ino)?;
        self.inodes.insert(ino, record.clone(), seen);
        Ok(record)
    }

    /// The rows of these inodes changed in the engine: caches and open state
    /// follow. The row is read under the state's lock: a commit that runs at the
    /// same time is in it, or comes after it.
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

    /// Invalidates the CIDs of a directory and its ancestors.
    pub(super) fn invalidate_directory_cids(&self, directory: Ino) -> Result<(), VfsError> {
        self.directory_cids.invalidate_path(directory, |at| Ok(self.record(at)?.parent))
    }

    /// Directories' CIDs are worked out again when they are asked for, and
    /// their nodes are put into the store again: no row keeps them there.
    pub fn forget_directory_cids(&self) {
        self.directory_cids.invalidate_all();
    }

    /// A file's content changed: the directories with a name for it change too.
    pub(super) fn content_changed(&self, ino: Ino) -> Result<(), VfsError> {
        if self.directory_cids.note_change() {
            for parent in self.namespace.parents(ino)? {
                self.invalidate_directory_cids(parent)?;
            }
        }
        Ok(())
    }
}
