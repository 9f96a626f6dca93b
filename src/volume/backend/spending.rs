//! Persists each backend's read and request usage for the current month across restarts.

use std::collections::BTreeMap;

use crate::metadata::Namespace;
use crate::replication::Registry;
use crate::replication::machine::MonthlyUsage;
use crate::types::BackendId;

/// The current month's usage, by backend.
pub(crate) type Spending = BTreeMap<BackendId, MonthlyUsage>;

/// Restores the usage that the previous session saved. Unreadable data resets it to zero.
pub(crate) fn resume(namespace: &Namespace, registry: &Registry) {
    let stored = namespace.stored_spending().map_err(|error| error.to_string());
    let spent = stored.and_then(|text| match text {
        Some(text) => serde_json::from_slice(&text).map_err(|error| error.to_string()),
        None => Ok(Spending::new()),
    });
    let spent = spent.unwrap_or_else(|error| {
        tracing::warn!(error, "cannot read this month's backend usage; starting from zero");
        Spending::new()
    });
    registry.resume_spending(&spent);
}

/// Saves the usage if it differs from `saved`, and updates `saved` on success.
pub(crate) fn save_if_changed(namespace: &Namespace, registry: &Registry, saved: &mut Spending) {
    registry.settle_spending();
    let spent = registry.backend_table().read().spent();
    if spent == *saved {
        return;
    }

    let stored = serde_json::to_vec(&spent).map_err(|error| error.to_string());
    match stored.and_then(|text| namespace.store_spending(&text).map_err(|e| e.to_string())) {
        Ok(()) => *saved = spent,
        Err(error) => tracing::warn!(error, "cannot save this month's backend usage"),
    }
}
