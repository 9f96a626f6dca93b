//! Makes one file durable for a caller that has no handle, and reports the outcome. An upload over
//! HTTP ends with this.

use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{Cid, Ino};
use cairnfs_metadata::Chains;
use cairnfs_replication::{
    Checkpointer, Journal, Policy, Quorum, Receipt, Replicator, Ticket, WaitProgress, WriteResult,
};

use crate::base::Base;
use crate::base::ignoring::Ignoring;
use crate::base::inodes::Inodes;
use crate::base::policies::Policies;
use crate::error::Result;
use crate::journal::sealer::{ReleaseCause, Sealer};
use crate::node::NodeTable;
use crate::shared::Shared;
use crate::write::WritePath;
use crate::write::commit::Committer;
use crate::write::staged::Flusher;

component! {
    /// Waits for the data and the name of single files.
    pub(crate) struct FileSyncs(shared: &Shared, base: &Base, write: &WritePath) {
        chains: Arc<Chains> = Arc::clone(&shared.namespace.chains),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        checkpointer: Arc<Checkpointer> = Arc::clone(&shared.checkpointer),
        journal: Arc<Journal> = Arc::clone(&shared.journal),
        nodes: Arc<NodeTable> = Arc::clone(&shared.nodes),
        inodes: Arc<Inodes> = Arc::clone(&base.inodes),
        policies: Arc<Policies> = Arc::clone(&base.policies),
        ignoring: Arc<Ignoring> = Arc::clone(&base.ignoring),
        flusher: Arc<Flusher> = Arc::clone(&write.flusher),
        committer: Arc<Committer> = Arc::clone(&write.committer),
        sealer: Arc<Sealer> = Arc::clone(&write.sealer),
    }
}

impl FileSyncs {
    /// Returns whether a [`Self::sync`] of the file succeeds even if no backend takes it.
    pub fn accepts_degraded(&self, ino: Ino) -> Result<bool> {
        let wait = WaitProgress { is_on_backend: false, is_late: true };
        let policy = self.policies.policy_of(ino)?;
        Ok(self.replicator.registry().waiter(&policy, wait).accepts_degraded())
    }

    /// Puts a file's data into blocks on the local disk, ahead of a [`Self::sync`].
    pub fn commit(&self, ino: Ino) -> Result<()> {
        let Some(node) = self.nodes.get(ino) else { return Ok(()) };
        node.pending.update(|changes| changes.is_awaited = true);
        self.replicator.block_on(self.committer.begin_commit(&node))
    }

    /// Waits until a file's blocks and its name have the copies that its policy requires. The name
    /// goes into a record if the journal can meet the quorum, which costs far less than a
    /// checkpoint.
    pub fn sync(&self, ino: Ino) -> Result<WriteResult> {
        self.commit(ino)?;
        self.ignoring.settle()?;
        let inode = self.inodes.record(ino)?;
        let quorum = Quorum { policy: self.policies.policy_of(ino)?, with_metadata: true };

        let mut result = WriteResult::TargetAchieved;
        let mut early_record = None;
        if let Some(root) = &inode.protected_content() {
            if self.journal.may_precede_blocks(ino, &quorum) {
                self.replicator.hurry_upload(root);
                early_record = Some(self.write_record()?);
            }
            result = self.await_replicas(root, &quorum.policy, inode.size)?;
        }
        let chain = self.chains.get(ino).map(|chain| (ino, chain));
        self.sealer.release_chains(chain, ReleaseCause::Acknowledgement)?;

        if result <= WriteResult::QuorumAchieved && self.journal.serves(&quorum) {
            let ticket = early_record.map_or_else(|| self.write_record(), Ok)?;
            if self.replicator.block_on(self.journal.wait(ticket, &quorum))? == Receipt::Stored {
                return Ok(result);
            }
        }

        self.flusher.persist()?;
        Ok(result.max(self.checkpointer.acknowledge(&quorum.policy)?))
    }

    fn await_replicas(&self, root: &Cid, policy: &Policy, bytes: u64) -> Result<WriteResult> {
        let result = self.replicator.block_on(self.replicator.level_of_write(root, policy));
        Ok(result.map_err(|error| self.replicator.voter_space().explain(error, policy, bytes))?)
    }

    /// Makes all changes so far durable on the local disk, and sends their record.
    fn write_record(&self) -> Result<Ticket> {
        self.flusher.persisting(|| Ok(self.journal.flush(None)?))
    }
}
