//! Persists each backend's usage in the current month across restarts. The usage, also called
//! *spending*, is the number of requests and of downloaded bytes.

use std::collections::BTreeMap;

use cairnfs_base::types::BackendId;
use cairnfs_metadata::Namespace;
use cairnfs_replication::Registry;
use cairnfs_replication::machine::MonthlyUsage;

/// The current month's usage, by backend.
pub(crate) type Spending = BTreeMap<BackendId, MonthlyUsage>;

/// Restores the usage that the previous session saved. Unreadable data resets it to zero.
pub(crate) fn resume(namespace: &Namespace, registry: &Registry) {
    let spent = load(namespace).unwrap_or_else(|error| {
        tracing::warn!(error, "cannot read this month's backend usage; starting from zero");
        Spending::new()
    });
    registry.resume_spending(&spent);
}

/// Saves the usage if it differs from `saved`, and updates `saved` on success.
pub(crate) fn save_if_changed(namespace: &Namespace, registry: &Registry, saved: &mut Spending) {
    // Add the traffic since the last call to the monthly totals.
    registry.settle_spending();
    let spent = registry.backend_table().read().spent();
    if spent == *saved {
        return;
    }

    match store(namespace, &spent) {
        Ok(()) => *saved = spent,
        Err(error) => tracing::warn!(error, "cannot save this month's backend usage"),
    }
}

fn load(namespace: &Namespace) -> Result<Spending, String> {
    match namespace.stored_spending().map_err(|error| error.to_string())? {
        Some(json) => serde_json::from_slice(&json).map_err(|error| error.to_string()),
        None => Ok(Spending::new()),
    }
}

fn store(namespace: &Namespace, spent: &Spending) -> Result<(), String> {
    let json = serde_json::to_vec(spent).map_err(|error| error.to_string())?;
    namespace.store_spending(&json).map_err(|error| error.to_string())
}
