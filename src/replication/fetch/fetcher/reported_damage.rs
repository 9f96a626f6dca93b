//! Passes the damage that a node's reads have found to its cluster's leader, which repairs it.

use crate::replication::error::Result;
use crate::replication::fetch::replica_locations::ReplicaLocations;
use crate::replication::replicator::Replicator;
use crate::replication::scrub::suspects::Damage;
use crate::types::{Block, Cid};

/// The number of findings in one report.
const MAX_REPORTED: usize = 64;

impl Replicator {
    /// Passes the next findings to `report`, and keeps them if it fails.
    pub(crate) fn report_damage<E>(
        &self,
        report: impl FnOnce(&[Damage]) -> Result<(), E>,
    ) -> Result<(), E> {
        self.shared.fetcher.suspects.report(MAX_REPORTED, report)
    }

    /// Treats another node's findings as this one's. Each copy is read again before it is replaced.
    pub(crate) fn repair_reported(&self, found: &[Damage]) {
        for damage in found.iter().take(MAX_REPORTED) {
            if let Err(error) = self.repair_one(damage) {
                tracing::error!(%error, backend = %damage.backend, "cannot repair a reported block");
            }
        }
        self.shared.registry.activity().note();
        self.shared.scheduler.notify();
    }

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
