//! Reports how far the scrub of each backend is behind, and how long a round takes.

use cairnfs_base::types::error::Result;
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::operations::status::scrub::ScrubStatus;

const DAYS_PER_MONTH: u64 = 30;

/// Returns the days in which the scrub reads `bytes`, or `None` if it never does.
fn round_days(bytes: u64, monthly_budget: Option<u64>, period_days: u64) -> Option<u64> {
    let budget_days = match monthly_budget {
        Some(0) => return None,
        Some(budget) => bytes.saturating_mul(DAYS_PER_MONTH).div_ceil(budget),
        None => 0,
    };
    Some(budget_days.max(period_days))
}

pub(super) fn scrub_statuses(volume: &Volume) -> Result<Vec<ScrubStatus>> {
    let config = volume.runtime_settings.read().replication.clone();
    let stats = volume.namespace.stats();
    let mut statuses = Vec::new();
    for (id, lag) in volume.replicator.machine().scrub_lags()? {
        let Some(spec) = volume.registry.spec_of(&id) else { continue };
        let budget_bytes = spec.scrub_budget();
        let bytes = stats.backends.get(&id).map_or(0, |(_, bytes)| *bytes);
        statuses.push(ScrubStatus {
            backend: id.to_string(),
            oldest_unread: lag.oldest.seconds,
            unverified: lag.unverified,
            budget_bytes,
            round_days: round_days(bytes, budget_bytes, config.scrub_days)
                .filter(|_| config.automatic),
        });
    }
    Ok(statuses)
}
