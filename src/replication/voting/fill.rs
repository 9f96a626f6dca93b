//! Brings a store up to date, so that it can join the in-sync set while writes continue.
//!
//! The job that brings a store up to date is called a *fill*.
//!
//! A fill copies nothing itself. It asks the replicator for the missing file contents and the
//! checkpointer for the metadata, and waits for both. A first pass waits for the bulk of the data
//! and holds up no write. Then acknowledgements begin to wait for the store, and a second pass
//! covers what was written meanwhile.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_backends::Presence;
use cairnfs_base::content::is_self_contained;
use cairnfs_base::runtime::Shutdown;
use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::ContentRecord;
use uuid::Uuid;

use super::wait::has_good_copy;
use crate::checkpoint::checkpointer::Checkpointer;
use crate::error::{ReplicationError, Result};
use crate::replicator::Replicator;

/// Number of content records that are read at a time.
const PAGE_SIZE: usize = 1024;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The job that brings one store up to date. The keeper runs it on a thread of its own.
pub(super) struct Fill {
    pub replicator: Arc<Replicator>,
    pub checkpointer: Arc<Checkpointer>,
    /// The store's own id, which changes when it is wiped.
    pub store: Uuid,
    /// The backend under which the volume knows the store.
    pub id: BackendId,
    /// Whether the store already votes, and has only dropped out of the in-sync set.
    pub is_voter: bool,
    /// Whether the backend's replica records describe an earlier store that was wiped.
    pub has_stale_records: bool,
    /// Triggered when the store stops responding or accepting writes, or the session ends.
    pub cancel: Shutdown,
}

impl Fill {
    /// Blocks until the store has every earlier write, and new writes wait for it.
    pub fn run(&self) -> Result<()> {
        let shared = &self.replicator.shared;
        // The metadata must not list replicas that the store lacks, or they would not be copied.
        if self.has_stale_records {
            shared.namespace.forget_backend(&self.id)?;
        } else {
            self.forget_absent_replicas()?;
        }

        // First pass. Begin by starting the thread that uploads checkpoints to the store.
        self.checkpointer.start_publishers();
        self.await_checkpoint()?;
        self.replicator.rescan_all();
        self.await_contents()?;

        // From here on, every new write waits for the store. The second pass covers the earlier
        // ones.
        shared
            .registry
            .voting
            .update_roster(|roster| roster.joining.insert(self.store, self.id.clone()));
        self.await_journaled_edits()?;
        self.await_contents()?;
        self.await_checkpoint()
    }

    /// Polls `is_done` until it returns true. Fails with `WentDown` if the fill is cancelled first.
    fn wait_until(&self, mut is_done: impl FnMut() -> Result<bool>) -> Result<()> {
        while !self.cancel.is_triggered() {
            if is_done()? {
                return Ok(());
            }
            // Keep the volume from becoming idle, which would put its background threads to sleep.
            self.replicator.registry().activity().note();
            if self.cancel.wait(POLL_INTERVAL) {
                break;
            }
        }

        Err(ReplicationError::WentDown)
    }

    /// Deletes the records of the replicas that the store lacks. Its id does not reveal every loss:
    /// it may have been wiped before any in-sync set recorded that id, or restored from an older
    /// disk image, which keeps the id.
    fn forget_absent_replicas(&self) -> Result<()> {
        let shared = &self.replicator.shared;
        let (backend, down) =
            shared.registry.get_with_cancel(&self.id).ok_or(ReplicationError::WentDown)?;
        let calls = shared.calls.until(down);
        let mut cursor = None;
        while !self.cancel.is_triggered() {
            let mut page = shared.namespace.contents_page(cursor.as_ref(), PAGE_SIZE)?;
            let Some((last, _)) = page.last() else { break };
            cursor = Some(*last);
            page.retain(|(root, record)| {
                !is_self_contained(root) && record.good_copies().any(|copy| copy.backend == self.id)
            });

            let roots: Vec<_> = page.into_iter().map(|(root, _)| root).collect();
            let presences = calls.wait(backend.presence(&roots))?;
            let absent: Vec<_> = roots
                .into_iter()
                .zip(presences)
                .filter(|(_, presence)| *presence == Presence::Absent)
                .map(|(root, _)| root)
                .collect();
            shared.namespace.update_contents(&absent, &mut |_, record, _| {
                record.copies.retain(|copy| copy.backend != self.id);
            })?;
        }

        Ok(())
    }

    /// Writes a checkpoint, and waits until the store has it.
    fn await_checkpoint(&self) -> Result<()> {
        let checkpointer = &self.checkpointer;
        let sequence = checkpointer.write_local()?;
        self.wait_until(|| {
            Ok(checkpointer.is_reconciled(&self.id)
                && checkpointer.sequence_held_by(&self.id) >= sequence)
        })
    }

    /// Waits until every chain that exists now has ended. A *chain* is a file's edits that are in
    /// the journal but not in a committed content. The store may have missed the start of these.
    fn await_journaled_edits(&self) -> Result<()> {
        let chains = &self.replicator.shared.namespace.chains;
        let mut earlier: HashSet<u64> = chains.all().values().map(|chain| chain.id).collect();
        // Do not wait for chains that were never replayed, because no store has their edits.
        for chain in chains.unreplayed_chains()?.values() {
            earlier.remove(&chain.id);
        }
        // Ask for the files with such edits to be committed, which ends their chains.
        self.checkpointer.streams().request_sealing();
        self.wait_until(|| Ok(chains.all().values().all(|chain| !earlier.contains(&chain.id))))
    }

    /// Returns whether the store lacks a content that can be copied to it.
    fn lacks(&self, root: &Cid, record: &ContentRecord) -> Result<bool> {
        let locations = self.replicator.registry().locations();
        let is_readable =
            |id: &BackendId| locations.get(id).is_some_and(|location| location.readable);
        if record.refs == 0
            || has_good_copy(record, &self.id, &locations)
            || !record.good_copies().any(|copy| is_readable(&copy.backend))
        {
            return Ok(false);
        }

        // An exclusion keeps a new store from becoming a voter. A store that votes already skips
        // the content.
        let is_excluded = self.replicator.machine().policy_of(record).exclude.contains(&self.id);
        if is_excluded && !self.is_voter {
            let text = format!(
                "the policy of {root} excludes it, but a voting store must hold every file"
            );
            return Err(std::io::Error::other(text).into());
        }
        Ok(!is_excluded)
    }

    /// Keeps the contents of `page` that the store lacks, and reloads their records for the next
    /// poll.
    fn retain_lacking(&self, page: &mut Vec<(Cid, ContentRecord)>) -> Result<()> {
        let namespace = &self.replicator.shared.namespace;
        for (root, record) in std::mem::take(page) {
            if self.lacks(&root, &record)?
                && let Some(current) = namespace.content(&root)?
            {
                page.push((root, current));
            }
        }
        Ok(())
    }

    /// Queues the contents that the store lacks, one page at a time, and waits for their copies.
    fn await_contents(&self) -> Result<()> {
        let shared = &self.replicator.shared;
        let mut cursor = None;
        loop {
            let mut page = shared.namespace.contents_page(cursor.as_ref(), PAGE_SIZE)?;
            let Some((last, _)) = page.last() else { return Ok(()) };
            cursor = Some(*last);

            let mut is_submitted = false;
            self.wait_until(|| {
                self.retain_lacking(&mut page)?;
                if !is_submitted {
                    is_submitted = true;
                    shared.submit(&page.iter().map(|(root, _)| *root).collect::<Vec<_>>());
                }
                Ok(page.is_empty())
            })?;
        }
    }
}
