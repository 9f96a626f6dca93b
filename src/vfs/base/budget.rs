//! Accounts for the memory and disk space of data that is not committed yet.
//!
//! Such data is staged until a commit hashes it into leaves. The disk space that those commits will
//! need is *owed*, and a write is admitted only if the disk has space for it on top of that.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cairnfs_base::runtime::{Held, Spool};
use cairnfs_base::types::Ino;
use cairnfs_base::types::macros::component;
use cairnfs_metadata::{Checks, QuotaMeter};
use cairnfs_replication::Replicator;
use cairnfs_store::{LocalStore, Staging, StagingOptions, StoreError};

use crate::error::Result;
use crate::node::{Node, NodeTable};
use crate::node_state::NodeState;
use crate::options::VfsOptions;
use crate::shared::Shared;

/// A new file may be this many times as large in memory as one that is edited, whose old content
/// has to be copied there.
const NEW_FILE_FACTOR: u64 = 8;

/// Returns by how much a file of `len` bytes exceeds its stored size, which is what quotas are
/// charged before the commit. It is negative if the file shrinks.
fn growth_to(state: &NodeState, len: u64) -> i64 {
    // The staging itself rejects a length above its maximum.
    state.growth_at(len.min(Staging::MAX_LEN))
}

component! {
    /// The memory and disk space that all dirty files use. Each file keeps its own share of these
    /// totals in its `NodeState`.
    pub struct DirtyBudget(shared: &Shared) {
        /// Staged data that is in memory.
        memory_bytes: AtomicU64 = AtomicU64::default(),
        /// Disk space that commits will need.
        owed_bytes: AtomicU64 = AtomicU64::default(),
        /// Number of changes to staged data so far.
        changes: AtomicU64 = AtomicU64::default(),
        /// Buffers the data of the writes that have to wait.
        spool: Arc<Spool> = Spool::new(shared.store.root(), shared.options.held_bytes),
        quota_meter: Arc<QuotaMeter> = Arc::clone(&shared.namespace.quota_meter),
        store: Arc<LocalStore> = Arc::clone(&shared.store),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        options: Arc<VfsOptions> = Arc::clone(&shared.options),
        nodes: Arc<NodeTable> = Arc::clone(&shared.nodes),
    }
}

impl DirtyBudget {
    /// Returns a counter that increases with each change to uncommitted data.
    pub fn changes(&self) -> u64 {
        self.changes.load(Ordering::Acquire)
    }

    /// Returns the bytes in the changed leaves of all files, and the bytes that are staged in
    /// memory.
    pub fn dirty_bytes(&self) -> (u64, u64) {
        let leaf_size = u64::from(self.options.profile.chunk_size);
        let staged_bytes = |node: &Arc<Node>| {
            // Skip a locked file: the lock holder is committing it.
            let state = node.state.try_read()?;
            let staging = state.staging()?;
            let leaves: u64 = staging.dirty_runs().iter().map(|run| run.end - run.start).sum();
            Some(staging.len().min(leaves.saturating_mul(leaf_size)))
        };
        let dirty = self.nodes.all().iter().filter_map(staged_bytes).sum();
        (dirty, self.memory_bytes())
    }

    pub(crate) fn memory_bytes(&self) -> u64 {
        self.memory_bytes.load(Ordering::Relaxed)
    }

    /// Returns the disk space that the commits of the dirty files will need.
    pub(crate) fn owed_bytes(&self) -> u64 {
        self.owed_bytes.load(Ordering::Relaxed)
    }

    /// Updates the dirty-memory and disk-space totals from the file's staging.
    pub(crate) fn account_dirty_bytes(&self, state: &mut NodeState) {
        state.account(&self.memory_bytes, &self.owed_bytes);
        self.changes.fetch_add(1, Ordering::Release);
    }

    /// Returns the disk space that a write and its commit need.
    pub(crate) fn cost_of(&self, state: &NodeState, offset: u64, len: u64) -> u64 {
        match state.staging() {
            Some(staging) => staging.cost_of(offset, len),
            None => Staging::first_cost(state.record().size, &self.staging_options(), offset, len),
        }
    }

    /// Fails if the local disk, or a cluster's voting stores, lack the space for a write. The
    /// *voting stores* are the nodes' own disks, of which a majority must store each write.
    pub fn admit(&self, cost: u64) -> Result<()> {
        // A write into a leaf that is already dirty needs no more local space, but its sync still
        // needs some on the voting stores. So they are asked for at least one byte.
        if !self.replicator.voter_space().admits(cost.max(1)) {
            return Err(rustix::io::Errno::NOSPC.into());
        }
        Ok(self.store.admit(cost, self.owed_bytes())?)
    }

    pub(crate) fn staging_options(&self) -> StagingOptions {
        let leaf_size = u64::from(self.options.profile.chunk_size);
        StagingOptions { memory_limit: self.options.memory_file_bytes.min(leaf_size), leaf_size }
    }

    /// Returns the size up to which a new file that is written from start to end stays in memory.
    pub(crate) fn new_file_limit(&self) -> u64 {
        let StagingOptions { memory_limit, leaf_size } = self.staging_options();
        memory_limit.saturating_mul(NEW_FILE_FACTOR).min(leaf_size)
    }

    /// Charges quotas for a file that is about to be `len` bytes long. Fails if that exceeds one,
    /// unless `checks` exempts the change.
    pub(crate) fn reserve_growth(
        &self,
        ino: Ino,
        state: &NodeState,
        len: u64,
        checks: Checks,
    ) -> Result<()> {
        let forced = !checks.enforces_quotas();
        Ok(self.quota_meter.stage_growth(ino, growth_to(state, len), forced)?)
    }

    /// Charges quotas for the size that a file already has, even if that exceeds one.
    pub(crate) fn charge_current_size(&self, ino: Ino, state: &NodeState) -> Result<()> {
        let forced = true;
        Ok(self.quota_meter.stage_growth(ino, growth_to(state, state.record().size), forced)?)
    }

    /// Buffers the data of a write that has to wait, in memory or on disk.
    pub(crate) fn buffer_write(&self, bytes: &[u8]) -> Result<Held> {
        if let Some(held) = self.spool.in_memory(bytes) {
            return Ok(held);
        }
        self.store.admit(bytes.len() as u64, self.owed_bytes())?;
        let held = self.spool.on_disk(bytes);
        Ok(held.map_err(|error| StoreError::io(self.store.root(), error))?)
    }

    /// Returns the bytes of blocked writes that are buffered in memory.
    pub fn held_bytes(&self) -> u64 {
        let (bytes_in_memory, _disk_slots) = self.spool.held();
        bytes_in_memory
    }
}
