//! Decides how much of a replica the scrub reads from a backend with an egress budget.
//!
//! An *egress budget* limits the bytes that the scrub downloads per month from a backend that
//! charges for them. The scrub reads a random selection of replicas in full, as far as the budget
//! allows, and for the others mostly checks that their blocks exist.

use cairnfs_backends::Scrub;
use cairnfs_base::types::{BackendId, Cid};

use super::audit::SAMPLE_LEAVES;
use crate::error::ReplicationError;
use crate::shared::Shared;

/// The assumed size of a sampled leaf.
const LEAF_BYTES: u64 = 1 << 20;

/// The thoroughness of a replica's verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Depth {
    /// Read and hash every block.
    Full,
    /// Check that every block exists, and read this many leaves.
    Sample(usize),
}

/// A backend's egress budget for the scrub, in bytes.
struct Budget {
    /// The bytes that may be downloaded per month.
    monthly: u64,
    /// The bytes of all downloads in this month.
    spent: u64,
    /// The bytes of all replicas on the backend.
    stored: u64,
}

impl Budget {
    /// Chooses the depth for a replica of `bytes`. Replicas are selected at random, so that each
    /// has the same chance in every scrub period.
    fn depth(&self, bytes: u64, random: &mut fastrand::Rng) -> Depth {
        let remaining = self.monthly.saturating_sub(self.spent);
        // The chance is the share of the stored bytes that one month's budget can read.
        let is_selected = random.u64(..self.stored.max(1)) < self.monthly;
        if is_selected && bytes <= remaining {
            Depth::Full
        } else if is_selected || bytes > self.monthly {
            // The replica is too large for a full read, so sample as many leaves as the budget
            // covers.
            let affordable_leaves = (remaining / LEAF_BYTES) as usize;
            Depth::Sample(SAMPLE_LEAVES.min(affordable_leaves))
        } else {
            Depth::Sample(0)
        }
    }
}

/// Returns how thoroughly to verify the replica of `root` on backend `id`.
pub(super) fn choose_depth(
    shared: &Shared,
    id: &BackendId,
    root: &Cid,
) -> Result<Depth, ReplicationError> {
    let registry = &shared.registry;
    if registry.locations().get(id).is_none_or(|location| location.settings.scrub == Scrub::Full) {
        return Ok(Depth::Full);
    }
    let Some(monthly) = registry.spec_of(id).and_then(|spec| spec.scrub_budget()) else {
        return Ok(Depth::Sample(SAMPLE_LEAVES));
    };

    // Bring this month's usage up to date before reading it.
    registry.settle_spending();
    let spent = registry.backend_table().read().spent().get(id).map_or(0, |spent| spent.bytes_out);
    let stored = shared.namespace.stats().backends.get(id).map_or(0, |(_, bytes)| *bytes);
    let bytes = shared.namespace.content(root)?.map_or(0, |record| record.stored_bytes());
    Ok(Budget { monthly, spent, stored }.depth(bytes, &mut fastrand::Rng::new()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scrub_spreads_the_budget_over_all_replicas() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut budget = Budget { monthly: 1000 << 20, spent: 0, stored: 10_000 << 20 };
        assert_eq!(budget.depth(2000 << 20, &mut random), Depth::Sample(SAMPLE_LEAVES));

        let mut halves = [0, 0];
        for replica in 0..10_000 {
            if budget.depth(1 << 20, &mut random) == Depth::Full {
                budget.spent += 1 << 20;
                halves[replica / 5000] += 1;
            }
        }
        assert!(
            budget.spent <= budget.monthly && halves.iter().all(|read| *read > 400),
            "{halves:?}"
        );

        budget.spent = budget.monthly;
        assert_eq!(budget.depth(2000 << 20, &mut random), Depth::Sample(0));
    }
}
