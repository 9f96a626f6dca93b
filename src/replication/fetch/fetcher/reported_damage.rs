//! Reports damaged copies to a cluster's leader, which repairs them.
//!
//! Any node can find a corrupt or missing copy while it reads, but only the leader repairs copies
//! on the backends. The other nodes queue each finding as a [`Damage`], and send it to the leader.

use cairnfs_base::types::{Block, Cid};

use crate::error::Result;
use crate::fetch::replica_locations::ReplicaLocations;
use crate::replicator::Replicator;
use crate::scrub::suspects::Damage;

/// The maximum number of findings in one report.
const MAX_REPORTED: usize = 64;

impl Replicator {
    /// Passes the next queued findings to `report`. They stay queued if it fails.
    pub fn report_damage<E>(
        &self,
        report: impl FnOnce(&[Damage]) -> Result<(), E>,
    ) -> Result<(), E> {
        self.shared.fetcher.suspects.report(MAX_REPORTED, report)
    }

    /// On the leader, repairs what another node has reported. Each copy is read again before it is
    /// replaced.
    pub fn repair_reported(&self, found: &[Damage]) {
        for damage in found.iter().take(MAX_REPORTED) {
            if let Err(error) = self.repair_one(damage) {
                tracing::error!(%error, backend = %damage.backend, "cannot repair a reported block");
            }
        }
        self.shared.registry.activity().note();
        self.shared.scheduler.notify();
    }

    /// Queues the verification of a damaged replica, or repairs a single block at once.
    fn repair_one(&self, damage: &Damage) -> Result<()> {
        let fetcher = &self.shared.fetcher;
        let cid: Cid = damage.cid.parse().map_err(std::io::Error::other)?;
        if damage.is_replica {
            fetcher.suspects.add(cid, &damage.backend);
            return Ok(());
        }

        // Only one backend is wanted, so the order of the sources does not matter.
        let bytes = 0;
        let by_cost = false;
        let sources = fetcher.registry.sources(bytes, &ReplicaLocations::default(), by_cost);
        if let Some(source) = sources.into_iter().find(|source| source.id == damage.backend) {
            let block = Block { cid, data: fetcher.block(&cid)? };
            self.bridge().block_on(fetcher.repair(source, block));
        }
        Ok(())
    }
}
